"""Decorating a class refuses code that makes replicas differ, and warns of code that may."""

# The code in here is wrong on purpose.
# ruff: noqa: A001, C416, DTZ001, F401, ICN001, PLW0603, SIM112, SIM905, UP041

from __future__ import annotations

import asyncio
import bisect
import calendar
import collections
import concurrent.futures
import contextlib
import csv
import dataclasses
import datetime
import decimal
import enum
import fractions
import functools
import heapq
import itertools
import json
import logging
import math
import multiprocessing
import operator
import os
import pathlib
import random
import re
import secrets
import socket
import subprocess
import threading
import time
import types
import urllib.request
import uuid
import warnings
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from os import environ
from time import process_time as clock
from typing import Any, Generic, NamedTuple, Protocol, TypeVar
from uuid import getnode as draw

import numpy as np
import numpy.random
import pytest
import ray

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.api.class_checks.determinism import Determinism, NondeterminismWarning
from concoord_ray.api.class_checks.determinism_rules import SHARED_STATE
from concoord_ray.api.class_checks.determinism_scan import Finding
from concoord_ray.api.class_checks.determinism_scan import findings as _findings
from concoord_ray.protocol.commands import WaitLoop
from concoord_ray.runtime.methods import in_caller, method_flags

T = TypeVar("T")

REGISTRY: dict[str, int] = {}
TOTAL = 0
log = logging.getLogger(__name__)
settings = types.SimpleNamespace(level=1)
work: Any = ray.remote(lambda: 1)


def findings(cls: type) -> list[Finding]:
    return _findings(cls, method_flags(cls))


def found(method: Callable[..., Any], **members: Any) -> list[tuple[str, bool]]:
    """Return the findings in a class with this one method, and whether they are certain."""
    cls = type("Ledger", (), {"__module__": __name__, "act": method, **members})
    return [(finding.code_text, finding.rule.is_certain) for finding in _findings(cls, {"act": 0})]


# Certain errors.


def deeper() -> float:
    return time.process_time()


def helper() -> float:
    return deeper()


def rank(item: Any) -> float:
    return uuid.getnode()


class Helper:
    def __init__(self) -> None:
        self.pid = os.getpid()


class Reader:
    def read(self) -> str:
        return os.getlogin()


READER = Reader()


def timed(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return method(*args, **kwargs), time.thread_time()

    return wrapper


def wrapped(method: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(method)(lambda *args: [method(*args)])


def enclosing() -> Callable[..., Any]:
    now = time.process_time
    return lambda self: now()


def imports(self: Any) -> float:
    import time as timer

    return timer.process_time()


def imports_name(self: Any) -> float:
    from time import thread_time

    return thread_time()


#: The expected finding is the text before the bracket.
CALLS = """
    time.process_time() time.thread_time_ns() time.clock_gettime(0) time.sleep(1) uuid.getnode()
    threading.Thread(target=print) threading.Timer(1,print) threading.Condition()
    threading.get_ident() multiprocessing.Process(target=print) multiprocessing.Queue()
    concurrent.futures.thread.ThreadPoolExecutor(1) asyncio.to_thread(self) asyncio.run(self)
    open("x") input() socket.socket() socket.gethostname() socket.create_connection(("x",1))
    subprocess.run(["x"]) urllib.request.urlopen("x") os.remove("x") os.listdir() os.path.exists("x") os.getpid()
    os.getenv("x") os.system("x") pathlib.Path.cwd() weakref.finalize(self,print)
    ray.get(self) ray.put(1) ray.wait([self]) concoord.delete("x")
""".split()


@pytest.mark.parametrize("call", CALLS)
def test_forbidden_calls_are_found(call: str) -> None:
    what = call.partition("(")[0].replace("concoord.", "concoord_ray.") + "()"
    assert found(eval(f"lambda self: {call}", globals())) == [(what, True)]


FROM_THE_LOG = """
    time.time() time.monotonic() time.perf_counter_ns() time.localtime() time.strftime("%H") datetime.datetime.now()
    datetime.date.today() datetime.datetime.fromtimestamp(5) random.random() random.seed(1) random.Random()
    random.SystemRandom() uuid.uuid4() os.urandom(8) secrets.token_bytes() np.random.default_rng() np.datetime64("2020")
""".split()


@pytest.mark.parametrize("call", FROM_THE_LOG)
def test_the_time_and_random_numbers_are_allowed(call: str) -> None:
    assert found(eval(f"lambda self: {call}", globals())) == []


CERTAIN: list[tuple[Callable[..., Any], str]] = [
    (lambda self: clock(), "time.process_time()"),
    (lambda self: draw(), "uuid.getnode()"),
    (lambda self: np.datetime64("now"), "numpy.datetime64('now')"),
    (lambda self: pathlib.Path("x").read_text(), "pathlib.Path.read_text()"),
    (lambda self: os.environ["x"], "os.environ"),
    (lambda self: environ.get("x"), "os.environ"),
    (imports, "time.process_time()"),
    (imports_name, "time.thread_time()"),
    # Code in other functions.
    (lambda self: helper(), "time.process_time()"),
    (lambda self, items: sorted(items, key=rank), "uuid.getnode()"),
    (lambda self, items: sorted(items, key=lambda item: uuid.getnode()), "uuid.getnode()"),
    (lambda self, items: [time.process_time() for _ in items], "time.process_time()"),
    (lambda self, items: sum(time.process_time() for _ in items), "time.process_time()"),
    (lambda self: Helper(), "os.getpid()"),
    (lambda self, x: Helper() if isinstance(x, int) else None, "os.getpid()"),
    (lambda self: READER.read(), "os.getlogin()"),
    (wrapped(lambda self: uuid.getnode()), "uuid.getnode()"),
    (timed(lambda self: 1), "time.thread_time()"),
    (enclosing(), "time.process_time()"),
    # Among other arguments, and in branches.
    (lambda self, at=None: at if at is not None else time.process_time(), "time.process_time()"),
    (lambda self, x: x.append(1, time.process_time() if x else 0), "time.process_time()"),
    (lambda self, x: x.append(x or 1, *x, at=time.process_time(), **x), "time.process_time()"),
    # With arguments of every form.
    (lambda self, x: time.sleep(x.a(1) if x else len(x) or 2), "time.sleep()"),
    (lambda self, x: subprocess.run([str(y) for y in x if y], check=0 < x < 2), "subprocess.run()"),
    (lambda self, x: open(f"{x!r:>{x}}", *x), "open()"),  # noqa: SIM115
    (lambda self, x: socket.socket(*x, **x), "socket.socket()"),
    (lambda self, x: os.getenv(x[1:], default=lambda: x), "os.getenv()"),
]


def test_all_of_a_method_with_many_exception_handlers_is_read() -> None:
    block = "    with x as y: y()\n    try: y()\n    except KeyError: uuid.getnode()\n"
    made: dict[str, Any] = {}
    exec(f"def method(self, x):\n{block * 30}    return time.process_time()\n", globals(), made)
    assert {what for what, _ in found(made["method"])} == {"uuid.getnode()", "time.process_time()"}
    assert len(found(made["method"])) == 31


@pytest.mark.parametrize(("method", "what"), CERTAIN)
def test_certain_errors_are_found(method: Callable[..., Any], what: str) -> None:
    assert found(method) == [(what, True)]


# Possible errors.


def stores_global(self: Any) -> None:
    global TOTAL
    TOTAL += 1


def changes_setting(self: Any) -> None:
    settings.level = 2


def changes_logger(self: Any) -> None:
    log.propagate = False


def test_a_change_of_a_global_is_certain() -> None:
    assert found(stores_global) + found(changes_setting) == [("the global TOTAL", True), ("the global settings", True)]


STOP, MISSING = "stop", math.nan
UNCERTAIN: list[tuple[Callable[..., Any], str]] = [
    (lambda self, x, seen: id(x) in seen, "id()"),
    (lambda self, name: globals().setdefault(name), "globals()"),
    (lambda self, item: item is STOP, "is STOP"),
    (changes_logger, ".propagate = ..."),
]


@pytest.mark.parametrize(("method", "what"), UNCERTAIN)
def test_possible_errors_are_found_as_such(method: Callable[..., Any], what: str) -> None:
    assert found(method) == [(what, False)]


def test_the_advice_for_a_nan_is_not_to_compare_it() -> None:
    cls = type("Ledger", (), {"__module__": __name__, "act": lambda self, value: value is MISSING})
    (finding,) = _findings(cls, {"act": 0})
    assert "math.isnan" in str(finding)


# Correct code.


class Own:
    """Has the names of what is forbidden."""

    def time(self) -> int:
        return 1

    process_time = random = sleep = remote = open = now = time


def own_time() -> int:
    return 1


def shadowed(self: Any, time: Any, uuid: Any) -> Any:
    open = self.open
    id = uuid.id
    return time.process_time(), uuid.getnode(), open("x"), id(1)


def own_names(self: Any) -> Any:
    time, datetime, print = Own(), Own(), Own()
    return time.process_time(), datetime.now(), print.open()


def catches(self: Any, x: Any) -> Any:
    try:
        return x.act()
    except (socket.timeout, subprocess.CalledProcessError, asyncio.TimeoutError, threading.BrokenBarrierError):
        raise concurrent.futures.CancelledError("x") from None


def two_kinds_of_clock(self: Any, x: Any) -> Any:
    if x is None:
        x = time
    return x.time()


def only_names(self: Any, x: Any) -> Any:
    match x:
        case subprocess.CompletedProcess(returncode=0) | Helper():
            return 1
    self.sleep = x or time.sleep
    return len(x)


FINE: list[Callable[..., Any]] = [
    # To name something is not to call it.
    only_names,
    lambda self: (Helper, {"threads": concurrent.futures.ThreadPoolExecutor}, len(self)),
    lambda self, x: x is open or x in (input, print) or x.kind is Helper,
    lambda self, x: (x(time.sleep), x.add(time.sleep), x(time.sleep, x()), x(at=os.getpid), os.getpid.__name__.upper()),
    lambda self, x: isinstance(x, (dict if x else list, socket.socket)),
    lambda self, job: (pathlib.Path(job.script).name, job.cwd, job.user.home, job.is_dir()),
    shadowed,
    own_names,
    catches,
    two_kinds_of_clock,
    lambda self: own_time(),
    lambda self: (threading.Lock(), threading.RLock()),
    lambda self: Own().sleep(),
    lambda self: (concoord.now(), concoord.random().random()),
    lambda self: random.Random(7).random(),
    lambda self, seed: random.Random(seed).shuffle([1]),
    lambda self, x: random.Random(*x),
    lambda self: (time.gmtime(5), calendar.timegm(time.gmtime(5))),
    lambda self: time.strftime("%H", time.gmtime(0)),
    lambda self: datetime.datetime.fromtimestamp(0, datetime.timezone.utc),
    lambda self: datetime.datetime.fromtimestamp(0, tz=datetime.timezone.utc),
    lambda self, x: (x.timestamp(), x.astimezone()),
    lambda self: datetime.datetime(2024, 1, 1) - datetime.timedelta(1),
    lambda self: uuid.UUID(int=1),
    lambda self: uuid.uuid5(uuid.NAMESPACE_DNS, "x"),
    lambda self, a, b: secrets.compare_digest(a, b),
    lambda self: os.path.join("a", os.fspath("b")),
    lambda self: pathlib.PurePath("a") / "b",
    lambda self, x: isinstance(x, (threading.Thread, random.Random, asyncio.Future, types.ModuleType)),
    lambda self, x: isinstance(x, Helper) or type(x) is threading.Thread,
    lambda self: Helper.__name__,
    lambda self, x: (x.exists(), x.rename(pathlib.Path(x).stem), x.open()),
    lambda self, x: x.read_text(),
    lambda self, x: x.remote,
    lambda self, other: (other.work.remote(1), work.remote()),
    lambda self, x: (hash(x), list(set(x)), {1, 2}.pop()),
    lambda self, at=time.process_time: at,
    lambda self, x: [y for y in dict.fromkeys(x)],
    lambda self, x: x.random() + x.time() + self.open() + self.now(),
    lambda self, x: (x.pop(), self.items.pop(), self.items.append(x)),
    lambda self, x: REGISTRY.get(x),
    lambda self: settings.level,
    lambda self: logging.getLogger("x").name,
    lambda self: self.remote(),
    lambda self, x: (getattr(self, x), getattr(math, x)(1), vars(x), self.__dict__, type(self).__dict__),
    lambda self: undefined_name.time(),  # noqa: F821
]


@pytest.mark.parametrize("method", FINE)
def test_nothing_is_found_in_correct_code(method: Callable[..., Any]) -> None:
    assert found(method) == []


class Suit(enum.Enum):
    HEARTS = "h"


class Library:
    """Much of the standard library, as methods use it."""

    def __init__(self) -> None:
        self.heap: list[tuple[int, str]] = []
        self.names = collections.OrderedDict[str, int]()
        self.recent = collections.deque[str](maxlen=8)
        self.tally = collections.Counter[str]()
        self.total = decimal.Decimal(0)
        self.word = re.compile(r"(\w+)")

    def schedule(self, at: int, what: str) -> str:
        heapq.heappush(self.heap, (at, what))
        self.recent.append(f"{at:>5} {what!r}")
        self.names[what] = self.names.setdefault(what, 0) + 1
        self.names.move_to_end(what)
        return f"{heapq.nsmallest(1, self.heap)} {self.recent} {self.tally}"

    def words(self, text: str) -> str:
        self.tally.update(match.group(1) for match in self.word.finditer(text))
        found = re.sub(r"\s+", lambda match: f"{match.group(0)!s:.1}", text)
        return json.dumps({"found": found, "top": self.tally.most_common(3)}, sort_keys=True, default=str)

    def pay(self, amount: str, parts: int) -> tuple[str, str]:
        with decimal.localcontext() as context:
            context.prec = 12
            self.total += decimal.Decimal(amount).quantize(decimal.Decimal("0.01"))
        return str(self.total), f"{fractions.Fraction(1, parts)} {self.total:.2f}"

    def due(self, day: str, days: int) -> str:
        due = datetime.date.fromisoformat(day) + datetime.timedelta(days=days)
        at = datetime.datetime(2024, 1, 1, tzinfo=datetime.timezone.utc)
        return f"{due} {due:%d.%m.} {at} {at.timestamp()} {at + datetime.timedelta(hours=1)!r}"

    def suits(self, value: str) -> str:
        ranks = sorted(range(5), key=operator.neg)
        bisect.insort(ranks, 3)
        groups = {str(key): list(group) for key, group in itertools.groupby(ranks)}
        return f"{Suit(value)} {Suit.HEARTS!r} {groups} {functools.reduce(operator.add, ranks)} {math.sqrt(2):.3f}"


@pytest.mark.parametrize(
    ("code", "what"),
    [
        ("decimal.getcontext().rounding = decimal.ROUND_UP", "decimal.getcontext()"),
        ("decimal.getcontext().prec += 2", "decimal.getcontext()"),
        ("context = decimal.getcontext(); context.prec = 3", "decimal.getcontext()"),
        ("self.digits = decimal.getcontext().prec", None),
        ("context = decimal.getcontext(); self.digits = context.prec; context.copy().prec = 3", None),
        ("decimal.setcontext(self.context)", "decimal.setcontext()"),
        ("np.seterr(all='raise')", "numpy.seterr()"),
        ("self.__dict__ = REGISTRY", "__dict__ = ..."),
        ("self.__dict__ = self", "__dict__ = ..."),
        ("random.seed(1); self.n = random.random()", None),
        ("with decimal.localcontext() as context: context.prec = 3", None),
        ("self.new = np.setdiff1d(self.a, self.b); setattr(self, 'a', 1); self.b.setflags(write=False)", None),
        ("logging.getLogger().level = 1; self.__dict__ = dict(self.saved)", None),
    ],
)
def test_what_would_not_last_until_the_next_call_is_warned_of(code: str, what: str | None) -> None:
    made: dict[str, Any] = {}
    exec(f"def act(self):\n    {code}", globals(), made)
    assert found(made["act"]) == ([(what, False)] if what else [])


def test_turning_gradients_off_is_warned_of_unless_a_block_turns_them_on_again() -> None:
    torch = pytest.importorskip("torch")

    def for_good(self: Any) -> None:
        torch.set_grad_enabled(False)

    def for_a_block(self: Any) -> None:
        with torch.set_grad_enabled(self.trains), torch.no_grad():
            self.step()

    assert found(for_good) == [("torch.set_grad_enabled()", False)]
    assert not found(for_a_block)


def test_a_setting_that_only_the_caller_has_is_warned_of_if_the_class_uses_that_library() -> None:
    @concoord.replicated
    class Third:
        @concoord.readonly
        def get(self) -> decimal.Decimal:
            return decimal.Decimal(1) / 3

    settings = decimal.localcontext(decimal.Context(prec=5))
    with concoord.testing.local(), settings, np.errstate(all="raise"), pytest.warns(concoord.LibraryMismatch) as caught:
        Third.remote()
    assert [("decimal.getcontext()" in str(warning.message), warning.filename) for warning in caught] == [
        (True, __file__)
    ]


def test_nothing_is_found_in_the_use_of_the_standard_library() -> None:
    assert [str(finding) for finding in findings(Library)] == []


def test_the_shipped_objects_are_clean() -> None:
    shipped = [getattr(objects, name) for name in objects.__all__]
    assert len(shipped) > 10
    # The scan takes the rest of the package for their helpers, and that has globals, such as the stack of calls.
    all_findings = (each for cls in shipped for each in findings(cls))
    assert [str(each) for each in all_findings if each.rule is not SHARED_STATE or "/objects/" in each.file] == []


# Classes.


class Base:
    def inherited(self) -> float:
        return time.process_time()

    def _private(self) -> float:
        return time.process_time()


class Bank(Base):
    count = 0

    def __init__(self, items: Any) -> None:
        self.helper = Helper()

    def use_super(self) -> float:
        return super()._private()

    def share(self) -> None:
        Bank.count += 1
        self.count += 1

    @property
    def now(self) -> int:
        return time.process_time_ns()

    @functools.cached_property
    def begun(self) -> float:
        return time.thread_time()

    @staticmethod
    def fixed() -> bytes:
        return os.getcwdb()

    @classmethod
    def of_class(cls) -> str:
        return f"{cls} {os.getcwd()}"

    async def coroutine(self) -> None:
        return None


def test_all_code_that_a_method_reaches_is_read() -> None:
    told: dict[str, list[str]] = {}
    for finding in findings(Bank):
        told.setdefault(finding.method, []).append(finding.code_text)
    assert told == {
        "Bank.__init__": ["os.getpid()"],
        "Bank.begun": ["time.thread_time()"],
        "Bank.fixed": ["os.getcwdb()"],
        "Bank.inherited": ["time.process_time()"],
        "Bank.now": ["time.process_time_ns()"],
        "Bank.of_class": ["os.getcwd()"],
        "Bank.share": ["the class attribute Bank.count"],
        "Bank.use_super": ["time.process_time()"],
    }


class Free:
    """Reads clocks where it may."""

    @concoord.readonly
    def age(self) -> float:
        id("x")
        return self._age()

    def _age(self) -> float:
        return time.process_time()

    @in_caller(WaitLoop())
    def wait_for(self) -> None:
        time.sleep(1)

    def __repr__(self) -> str:
        return f"<{id(self)}>"

    def __hash__(self) -> int:
        return hash(("a", 1))

    def act(self) -> str:
        return f"{len({self})}"


def test_methods_that_run_on_one_replica_or_in_the_caller_are_not_read() -> None:
    assert findings(Free) == []


def test_a_readonly_method_is_read_if_another_method_calls_it() -> None:
    class Less(Free):
        def check(self) -> float:
            return self.age()

    assert {finding.code_text for finding in findings(Less)} == {"time.process_time()", "id()"}


@dataclasses.dataclass
class Record:
    made: float = dataclasses.field(default_factory=time.process_time)

    def get(self) -> float:
        return self.made


class Adjustable:
    """Has defaults that its objects replace."""

    clock: Any = time.process_time
    environ = os.environ

    def __init__(self, clock: Any) -> None:
        self.clock = clock
        self.environ = {}

    def act(self) -> Any:
        return self.clock(), self.environ["x"]


def test_a_default_that_objects_replace_is_no_error() -> None:
    assert findings(Adjustable) == []


def test_the_constructor_of_a_dataclass_is_read() -> None:
    assert [finding.code_text for finding in findings(Record)] == ["time.process_time()"]


# Odd classes.


class Pair(NamedTuple):
    a: int
    b: int


class Shape(Protocol): ...


class Box(Generic[T]):
    def __init__(self, value: T) -> None:
        self.value = value


class Meta(type):
    def __eq__(cls, other: object) -> bool:
        raise AssertionError("compared")

    __hash__ = None


class OfMeta(metaclass=Meta):
    def act(self) -> int:
        self.thing = 1
        return self.missing.more

    def tell(self) -> float:
        return time.process_time()


class Slotted:
    __slots__ = ("x",)

    def act(self) -> None:
        self.x = 1


class Descriptor:
    def __get__(self, obj: Any, cls: Any) -> Any:
        return self

    def __getattr__(self, name: str) -> Any:
        raise RuntimeError(name)


class Described:
    thing = Descriptor()
    worse: Any = type("Worse", (), {"__call__": len, "__getattr__": Descriptor.__getattr__})()

    def act(self) -> Any:
        return self.thing.act(), self.thing

    partial = functools.partialmethod(act)

    @contextlib.contextmanager
    def context(self) -> Iterator[float]:
        yield 1.0


def test_odd_classes_raise_nothing() -> None:
    made = type("Made", (dict,), {"act": len, "other": Pair, "third": functools.partial(max, 1)})
    exec_made: dict[str, Any] = {}
    exec("class NoSource:\n    def act(self): return [x for x in self.y if x > 1]\n", exec_made)
    for any_class in (object, int, dict, ValueError, datetime.datetime, threading.Thread):
        findings(any_class)
    for cls in (Pair, Shape, Box, Suit, Slotted, made, exec_made["NoSource"]):
        assert findings(cls) == []
    assert _findings(Described, {"act": 0, "worse": 0, "partial": 0, "context": 0, "missing": 0}) == []
    assert [finding.code_text for finding in findings(OfMeta)] == ["time.process_time()"]


# Decorating.


class Clock:
    def look(self) -> float:
        return helper()

    def tell(self) -> None:
        id(self)


def test_a_class_with_certain_errors_is_refused_with_what_to_do() -> None:
    with pytest.raises(concoord.NotDeterministic) as caught:
        concoord.replicated(Clock)
    line = deeper.__code__.co_firstlineno + 1
    assert str(caught.value).startswith(
        f"Clock.look reads a clock of its own process: time.process_time() at {__file__}:{line}. "
        "Use time.monotonic() or time.time().\n"
    )
    assert "id()" not in str(caught.value)
    assert 'determinism="warn"' in str(caught.value)


def test_certain_errors_may_be_warned_of_instead() -> None:
    with pytest.warns(NondeterminismWarning) as caught:
        concoord.replicated(determinism="warn")(Clock)
    assert ["time.process_time()" in str(warning.message) for warning in caught] == [True, False]
    assert {warning.filename for warning in caught} == {__file__}
    assert caught[0].lineno == deeper.__code__.co_firstlineno + 1


def test_possible_errors_are_warned_of() -> None:
    class Teller:
        def tell(self) -> None:
            id(self)

    with pytest.warns(NondeterminismWarning, match="Teller.tell asks for an address"):
        concoord.replicated(Teller)


def test_errors_may_be_ignored_with_the_other_options() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        made = concoord.replicated(name="clock", determinism="ignore")(Clock)
    assert type(Clock) is type(made)
    assert made.__name__ == "Clock"


def test_an_unknown_option_is_refused() -> None:
    wrong: Any = "maybe"
    policy: Determinism = wrong
    with pytest.raises(concoord.ConfigurationError, match="determinism='maybe'"):
        concoord.replicated(determinism=policy)(type("Empty", (), {}))


def test_a_refusal_for_a_helper_says_how_else_to_keep_a_logger() -> None:
    def get_logger() -> logging.Logger:
        return logging.getLogger(os.environ["LOGGER"])

    class Helped:
        def work(self) -> None:
            get_logger().info("working")

    class Direct:
        def work(self) -> None:
            logging.getLogger(os.environ["LOGGER"]).info("working")

    with pytest.raises(concoord.NotDeterministic, match=r"neither sent nor scanned.*be deterministic.*getLogger"):
        concoord.replicated(Helped)
    with pytest.raises(concoord.NotDeterministic, match=r'determinism="warn"\)\.$'):
        concoord.replicated(Direct)
