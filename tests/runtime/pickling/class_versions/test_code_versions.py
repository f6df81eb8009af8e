"""Versions of classes: equal in every process, and new after an edit."""

from __future__ import annotations

import functools
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import cloudpickle
import msgspec
import pytest

from concoord_ray.runtime.methods import readonly
from concoord_ray.runtime.pickling.class_versions.code_versions import required_packages, version_of
from concoord_ray.runtime.pickling.function_caches import make_replicable
from concoord_ray.runtime.pickling.values import caller_classes, values
from tests.executor.state_machine.log import Client, Handle, Log, calling, error, no_handles, refused, result
from tests.executor.state_machine.restored import AlwaysRestoredLog, RestoredLog
from tests.runtime.pickling.releases import Load

ROOT = Path(__file__).resolve().parents[4]

#: Classes of every kind, and module state that differs between processes.
MODEL = """
import abc, collections, enum, logging, pydantic, random, re
from dataclasses import dataclass, field
from typing import Annotated, Any, Generic, Literal, NamedTuple, Protocol, TypedDict, TypeVar, runtime_checkable

T = TypeVar("T")
log = logging.getLogger(__name__)
LIMITS = {"a": 1, "b": [1, 2]}
NAMES = {"x", "yy", "zzz", "abc"}
PATTERN = re.compile("a+b")
MISSING = object()
_seen = {}

def helper(n):
    log.info("%s", n)
    _seen[n] = random.random()
    return [y for y in LIMITS if y in {"p", "q", "rr"}] or recursive(n)

def recursive(n):
    return helper(n - 1) if n else Node(n)

@dataclass(frozen=True)
class Key:
    name: str
    tags: frozenset = frozenset({"a", "bb", "ccc"})

@dataclass(frozen=True, slots=True)
class SlotKey:
    name: str
    extra: list = field(default_factory=list, metadata={"a": 1})

class State(enum.Enum):
    RUN = 1
    DONE = 2
    def other(self):
        return State.DONE if self is State.RUN else State.RUN

class Rights(enum.IntFlag):
    READ = enum.auto()
    WRITE = enum.auto()

class Colour(str, enum.Enum):
    RED = "red"
    def __str__(self):
        return self.value

class Refused(Exception):
    def __init__(self, code, *, why):
        super().__init__(code)
        self.code = code

class Order:
    class NotFound(Exception): pass

class User:
    class NotFound(Exception): pass
    class Address:
        def owner(self):
            return User

class Point(NamedTuple):
    x: int
    y: int = 3

Row = collections.namedtuple("Row", "a b")

class Box(Generic[T]):
    __slots__ = ("value",)
    def __init__(self, value: T): self.value = value

class IntBox(Box[int]): pass

class Shape(abc.ABC):
    @abc.abstractmethod
    def area(self): ...

class Square(Shape):
    def area(self): return helper(self)

@runtime_checkable
class Named(Protocol):
    name: str
    def spell(self) -> int: ...

class Options(TypedDict):
    a: int

class Node:
    made = 0
    all = []
    def __init__(self, n):
        self.n = n
        Node.made += 1
        self.all.append(self)
    @property
    def text(self): return PATTERN, MISSING, NAMES

class Meta(type):
    def __new__(meta, name, bases, namespace):
        made = super().__new__(meta, name, bases, namespace)
        made.fields = sorted(name for name in namespace if name[0] != "_")
        return made

class Model(metaclass=Meta):
    a = 1
    b: int = 2

class Line(pydantic.BaseModel):
    sku: str = pydantic.Field(pattern="a+", alias="SKU")
    unit: Literal["kg", "m"] = "kg"
    count: Annotated[int, pydantic.AfterValidator(helper)] = pydantic.Field(1, gt=0, strict=True)
    _notes: list = pydantic.PrivateAttr(default_factory=lambda: [])

class Bill(pydantic.BaseModel):
    lines: "list[Line] | None" = None
    state: State = State.RUN
    earlier: "Bill | None" = None

def make(n):
    class Local:
        def f(self): return n
    class Gone(Exception): pass
    class LocalPoint(NamedTuple):
        x: int
    return Local, Gone, LocalPoint

for n in range(random.randrange(9)):
    Node(helper(n))
CLASSES = [Key, SlotKey, State, Rights, Colour, Refused, Order, Order.NotFound, User, User.NotFound, User.Address,
           Point, Row, Box, IntBox, Shape, Square, Named, Options, Node, Model, Line, Bill, *make(1), *make(2)]
"""
#: Scripts of other processes: they import the classes, or load copies made by Ray's cloudpickle.
OWN = """
import json, pickle, sys
sys.path.insert(0, {path!r})
import model
from concoord_ray.runtime.pickling.class_versions.code_versions import version_of
print(json.dumps([version_of(cls).id.hex() for cls in model.CLASSES]))
import ray.cloudpickle
ray.cloudpickle.register_pickle_by_value(model)
[cls.__doc__ and pickle.dumps(cls) for cls in model.CLASSES[:20]]  # Python keeps notes on classes that it has pickled.
open({path!r} + "/copies", "wb").write(ray.cloudpickle.dumps(model.CLASSES))
"""
COPIES = """
import json
import ray.cloudpickle
from concoord_ray.runtime.pickling.class_versions.code_versions import version_of
classes = ray.cloudpickle.loads(open({path!r} + "/copies", "rb").read())
print(json.dumps([version_of(cls).id.hex() for cls in reversed(classes)][::-1]))
"""


def test_class_ids_are_equal_in_all_processes(tmp_path: Path) -> None:
    (tmp_path / "model.py").write_text(MODEL)

    def ask(source: str) -> list[str]:
        told = subprocess.run(
            [sys.executable, "-c", source.format(path=str(tmp_path))],
            env={**os.environ, "PYTHONPATH": str(ROOT)}, capture_output=True, text=True, timeout=100, check=False,
        )  # fmt: skip
        assert told.returncode == 0, told.stderr
        ids: list[str] = json.loads(told.stdout)
        return ids

    own = ask(OWN)
    assert ask(OWN) == own
    assert ask(COPIES) == own
    # Equal classes from two calls of ``make`` have one id.
    assert len(set(own)) == len(own) - 2


CLASS = '''
LIMIT = 5
PRICES = {"a": 1}
OTHER = 7
def helper(n):
    """Help."""
    return n * LIMIT
class Base:
    pass
class Account(Base):
    """An account."""
    rate = 3
    made = 0
    def __init__(self, n=1):
        Account.made += 1
        self.n = n
    def total(self):
        """All of it."""
        return helper(self.n) + PRICES["a"]
    def label(self):
        return "open"[1:3]
'''


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("\nLIMIT", "\n\n# It stands elsewhere.\nLIMIT"),
        ('"""An account."""', '"""My account."""'),
        ('"""All of it."""', ""),
        ('"""Help."""', '"""Of help."""'),
        ("OTHER = 7", "OTHER = 8"),
        ("made = 0", "made = 3"),
    ],
)
def test_edits_without_effect_keep_the_version(load: Load, old: str, new: str) -> None:
    assert old in CLASS
    before = version_of(load(CLASS).Account)
    assert version_of(load(CLASS.replace(old, new)).Account) == before


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("n * LIMIT", "n + LIMIT"),
        ("LIMIT = 5", "LIMIT = 6"),
        ('{"a": 1}', '{"a": 2}'),
        ("rate = 3", "rate = 4"),
        ("rate = 3", "rate = 3\n    limit = None"),
        ("n=1", "n=2"),
        ("class Base:\n    pass", "class Base:\n    x = 1"),
        ('PRICES["a"]', 'PRICES["b"]'),
        ("def total", "def sum"),
        ('"open"', '"shut"'),
        ("[1:3]", "[1:4]"),
        ("Account.made += 1", "pass"),
    ],
)
def test_edits_of_behaviour_change_the_version(load: Load, old: str, new: str) -> None:
    assert old in CLASS
    before = version_of(load(CLASS).Account)
    assert version_of(load(CLASS.replace(old, new)).Account).id != before.id


def test_a_class_in_an_annotation_counts_for_the_version(load: Load) -> None:
    def id_with(annotation: str) -> bytes:
        source = CLASS.replace("n=1", f"n: {annotation} = 1")
        return version_of(load("class Unit: pass" + source, evaluates_annotations=True).Account).id

    plain = version_of(load(CLASS, evaluates_annotations=True).Account).id
    assert id_with("int") == id_with("Base") == plain  # The code uses Base anyway.
    assert id_with("Unit") != plain


def test_replacing_a_method_changes_the_version(load: Load) -> None:
    account = load(CLASS).Account
    before = version_of(account)
    account.made = 100
    assert version_of(account) == before
    account.total = lambda self: 0
    assert version_of(account).id != before.id


# Versions of one class in calls to one object.

JOBS = """
import enum
from dataclasses import dataclass

@dataclass(frozen=True)
class Key:
    name: str

@dataclass(frozen=True)
class Urgent(Key):
    def rank(self):
        return State.DONE

class State(enum.Enum):
    RUN = 1
    DONE = 2

class Refused(Exception):
    def __init__(self, *, why):
        super().__init__(why)

class Jobs:
    def __init__(self):
        self.jobs = {}
    def put(self, key, state):
        self.jobs[key] = state
        return isinstance(key, Key), state is State.DONE
    def size(self):
        return len(self.jobs)
    def last(self):
        return list(self.jobs.items())[-1]
    def rank(self, urgent):
        return urgent.rank() is State.DONE
    def refuse(self):
        raise Refused(why="full")

class Store:
    def __init__(self):
        self.kept = set()
    def put(self, *items):
        self.kept.update(items)
        return len(self.kept)
"""


def jobs_of(client: Client, module: Any, name: str = "Jobs") -> int:
    return client.create(getattr(module, name))


def test_arguments_from_two_processes_have_one_class(load: Load) -> None:
    client = Log().open()
    module = load(JOBS)
    jobs, store = jobs_of(client, module), jobs_of(client, module, "Store")
    for _ in range(3):
        assert client.call(jobs, "put", module.Key("a"), module.State.DONE) == (True, True)
        assert client.call(store, "put", module.Key("a"), module.State.DONE, module.Urgent("b")) == 3
        module = load(JOBS)
    assert client.call(jobs, "size") == 1


def test_results_have_the_readers_own_class(load: Load) -> None:
    client = Log().open()
    module = load(JOBS)
    jobs = jobs_of(client, module)
    client.call(jobs, "put", module.Key("a"), module.State.DONE)
    for source in (JOBS, JOBS.replace("name: str", "name: str\n    rank: int = 0")):
        module = load(source)
        key, state = client.call(jobs, "last")
        assert type(key) is module.Key
        assert state is module.State.DONE
        with pytest.raises(module.Refused, match="full"):
            raise error(client.ask(calling(jobs, "refuse")))


EDITED = JOBS.replace("    DONE = 2\n", "    DONE = 2\n    LATE = 3\n").replace(
    "name: str", "name: str\n    n: int = 0"
)


def test_arguments_of_an_edited_class_are_converted_to_the_objects_version(load: Load) -> None:
    """An actor that has imported the older module does the same."""
    client = Log().open()
    old = load(JOBS)
    jobs, store = jobs_of(client, old), jobs_of(client, old, "Store")
    client.call(jobs, "put", old.Key("a"), old.State.RUN)
    client.call(store, "put", old.Key("a"))
    new = load(EDITED)
    assert client.call(jobs, "put", new.Key("a"), new.State.DONE) == (True, True)
    assert client.call(jobs, "size") == 1
    assert client.call(jobs, "rank", new.Urgent("b")) is True
    assert client.call(store, "put", new.Key("a")) == 1


def test_objects_of_the_old_and_the_edited_class_run_their_own_code(load: Load) -> None:
    client = Log().open()
    old = jobs_of(client, load(JOBS))
    new = jobs_of(client, load(JOBS.replace("return len(self.jobs)", "return -1")))
    assert (client.call(old, "size"), client.call(new, "size")) == (0, -1)


# A Ray worker has copies of its driver's classes, which are in no module.


def test_readers_find_copied_classes_that_no_module_has(load: Load) -> None:
    client = Log().open()
    module = load(JOBS)
    jobs = jobs_of(client, module)
    client.call(jobs, "put", module.Key("a"), module.State.DONE)
    copies = [copied(module, "Key State Refused") for _ in range(2)]
    del sys.modules[module.__name__].Key, sys.modules[module.__name__].State, sys.modules[module.__name__].Refused
    key, state = client.call(jobs, "last")
    assert type(key) is copies[-1][0]  # The latest copy, as when a notebook cell runs again.
    assert state is copies[-1][1].DONE
    assert type(error(client.ask(calling(jobs, "refuse")))) is copies[-1][2]
    assert client.call(jobs, "put", copies[0][0]("a"), copies[0][1].DONE) == (True, True)
    assert client.call(jobs, "size") == 1


def copied(module: Any, names: str) -> list[Any]:
    """Copy classes as another process's cloudpickle does."""
    encoded = cloudpickle.dumps([getattr(module, name) for name in names.split()])
    cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.clear()  # noqa: TID251
    classes: list[Any] = cloudpickle.loads(encoded)
    return classes


LOCAL = (
    JOBS
    + """
def local():
    class Refused(Exception): pass
    class Marker(Exception): pass
    return Refused, Marker
Busy, Marked = local()

class Raiser:
    def refuse(self, marked):
        raise (Marked if marked else Busy)("local")
"""
)


def test_readers_find_copies_of_local_classes(load: Load) -> None:
    client = Log().open()
    module = load(LOCAL)
    raiser = jobs_of(client, module, "Raiser")
    busy, marked = copied(module, "Busy Marked")
    del sys.modules[module.__name__].Refused, sys.modules[module.__name__].Busy, sys.modules[module.__name__].Marked
    assert type(error(client.ask(calling(raiser, "refuse", True)))) is marked
    assert type(error(client.ask(calling(raiser, "refuse", False)))) is busy


def test_copies_of_an_edited_class_are_converted_to_the_objects_version(load: Load) -> None:
    """Ray tasks of a script that was edited and runs again send such copies."""
    client = Log().open()
    jobs = jobs_of(client, load(JOBS))
    module = load(EDITED)
    key, state = copied(module, "Key State")
    del sys.modules[module.__name__].Key, sys.modules[module.__name__].State
    sys.modules["elsewhere"] = sys.modules.pop(module.__name__)
    try:
        assert client.call(jobs, "put", key("a"), state.DONE) == (True, True)
    finally:
        sys.modules[module.__name__] = sys.modules.pop("elsewhere")


def test_a_class_unknown_to_the_reader_is_built_once(load: Load) -> None:
    module = load(JOBS)
    encoded = values.encode(module.Key("a"))
    del sys.modules[module.__name__].Key
    del module
    first, second = (caller_classes.decode(encoded, no_handles) for _ in range(2))
    assert type(first) is type(second)
    assert first == second


def test_a_class_is_sent_with_the_functions_it_uses_of_uninstalled_modules(load: Load) -> None:
    """Even if the module has a lock, and if the modules import each other."""
    prices = load(
        """
import threading
LOCK = threading.Lock()
RATE = 3
def of(n):
    return n * RATE if n else users_shop.Shop.least()
""",
        "users_prices",
    )
    shop = load(
        """
import users_prices
class Shop:
    def price(self, n):
        return users_prices.of(n)
    @staticmethod
    def least():
        return users_prices.RATE
""",
        "users_shop",
    )
    vars(prices)["users_shop"] = shop
    client = Log().open()
    object_id = client.create(shop.Shop)
    assert [client.call(object_id, "price", n) for n in (0, 2)] == [3, 6]


@pytest.mark.parametrize(
    ("source", "told"),
    [
        ("class A:\n    local = threading.local()", "the attribute A.local of the module"),
        ("class A:\n    def f(self): return LOCK", ", which A.f uses, is a _thread.lock"),
        ("class A:\n    locks = [LOCK]", "has a _thread.lock at A.locks[0]"),
        ("class A:\n    def f(self, locks={'a': LOCK}): pass", "A.f has a _thread.lock at locks['a']"),
        ("CONSOLE = [LOCK, threading.local()]\nclass A:\n    def f(self): return CONSOLE", "_local at CONSOLE[1]"),
        ("import weakref\nclass A:\n    all = weakref.WeakValueDictionary()", "the attribute A.all of the module"),
    ],
)
def test_the_error_for_a_class_that_cannot_be_pickled_names_the_cause(load: Load, source: str, told: str) -> None:
    module = load(f"import threading\nLOCK = threading.Lock()\n{source}")
    with pytest.raises(TypeError, match=r"The class A cannot go to replicas: .* cannot be pickled") as caught:
        values.encode_class(module.A)
    assert told in str(caught.value)
    assert "neither sent nor scanned" in str(caught.value)


_SETTINGS = """
import logging, os, threading
class Settings:
    def __init__(self): self.lock = threading.Lock()
class Audit:
    def __init__(self): self.handlers = [logging.FileHandler(os.devnull, delay=True)]
SETTINGS = Settings()
AUDIT = Audit()
def rate(): return SETTINGS
def audit(): return AUDIT
"""


@pytest.mark.parametrize(
    ("expression", "told"),
    [
        ("rate()", r"'SETTINGS' of the module own_settings, which rate uses, has a _thread.lock at SETTINGS.lock,"),
        ("settings.rate()", r"'SETTINGS' of the module own_settings, which rate uses"),
        ("settings.SETTINGS", r"'SETTINGS' of the module own_settings, which A.f uses"),
        ("audit()", r"'AUDIT' of the module own_settings, which audit uses, has a .* at AUDIT.handlers\[0\].lock,"),
    ],
)
def test_the_error_names_the_global_of_a_helper_and_its_module(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, load: Load, expression: str, told: str
) -> None:
    (tmp_path / "own_settings.py").write_text(_SETTINGS)
    monkeypatch.syspath_prepend(tmp_path)
    imports = "import own_settings as settings\nfrom own_settings import audit, rate"
    try:
        module = load(f"{imports}\nclass A:\n    def f(self): return {expression}")
        with pytest.raises(TypeError, match=told):
            values.encode_class(module.A)
    finally:
        del sys.modules["own_settings"]


# ``functools``' caches on replicated classes: the same on every replica, also after a restore.


@functools.cache
def fibonacci(n: int) -> int:
    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)


@functools.singledispatch
def size(value: Any) -> int:
    return 1


@size.register
def _(value: list) -> int:
    return sum(map(size, value))


class Ledger:
    """Has one of each cache, and counts the runs of ``total``."""

    def __init__(self) -> None:
        self.amounts: list[int] = []
        self.runs = 0

    def add(self, amount: int) -> int:
        self.amounts.append(amount)
        return self.total()

    @functools.lru_cache  # noqa: B019
    def total(self) -> int:
        self.runs += 1
        return sum(self.amounts)

    def twice(self) -> int:
        return self.total() + self.total()

    def count(self) -> int:
        return self.runs

    @functools.cached_property
    def index(self) -> dict[str, int]:
        return {"made with": len(self.amounts)}

    def note(self, key: str) -> dict[str, int]:
        self.index[key] = len(self.amounts)
        return self.index

    @readonly
    def look(self) -> dict[str, int]:
        return self.index

    @functools.singledispatchmethod
    def describe(self, value: Any) -> str:
        return f"something {len(self.amounts)}"

    @describe.register
    def _(self, value: int) -> str:
        return f"the int {value}"

    @functools.cache  # noqa: B019
    def fibonacci(self, n: int) -> int:
        return fibonacci(n)

    def size(self, value: Any) -> int:
        return size(value)


def test_cached_methods_do_the_same_on_a_restored_replica() -> None:
    log = RestoredLog()
    client = log.open()
    ledger = client.create(Ledger)
    answers = [client.call(ledger, "add", 1), client.call(ledger, "add", 2)]
    log.restore()
    assert [*answers, client.call(ledger, "twice"), client.call(ledger, "count")] == [1, 1, 2, 1]
    assert client.call(ledger, "fibonacci", 90) == 2880067194370816120, "caches work within a command"


def test_an_upgrade_empties_only_the_caches_of_edited_functions(load: Load) -> None:
    source = """
import functools
RATE = {}
price, names = functools.cache(lambda n: n * RATE), functools.cache(lambda: [])
class Shop:
    def sell(self): names().append("x"); return price(2), len(names())
"""
    client = RestoredLog().open()
    shop = client.create(load(source.format(10)).Shop)
    assert client.call(shop, "sell") == (20, 1)
    client.upgrade(shop, load(source.format(11)).Shop)
    assert client.call(shop, "sell") == (22, 2)


def test_objects_share_the_results_for_plain_arguments_and_cache_info_gives_no_wrong_counts(load: Load) -> None:
    source = """import concoord_ray, functools, struct
runs = []
run = functools.cache(lambda key: runs.append(1) or len(runs))
class Stats:
    def __init__(self, other=None): self.other = other
    def call(self, key): return run(key or struct.Struct("i")), run.cache_info().currsize
    def counts(self): return run.cache_info()[:2]
    @concoord_ray.readonly
    def peek(self, key): return run(key)
"""
    client, cls = AlwaysRestoredLog().open(), load(source).Stats
    one = client.create(cls)
    two = client.create(cls, Handle(one))
    told = [client.call(each, "call", key) for key in ((1, "a"), range(1), None) for each in (one, two, one)]
    assert told == [(1, 1), (1, 1), (1, 1), (2, 2), (3, 2), (2, 2), (4, 2), (5, 2), (6, 2)]  # No Struct is kept.
    assert client.call(one, "counts") == (None, None)
    assert result(client.read(one, "peek", range(1))) == 2
    assert refused(client.read(one, "peek", 9)) == "ProtocolViolation", "a miss has to be stored by a command"


def test_a_cached_result_that_cannot_be_pickled_is_warned_of_and_not_kept(load: Load) -> None:
    source = "import functools, struct\nform = functools.cache(lambda: struct.Struct('i'))\n"
    log = RestoredLog()
    client = log.open()
    packer = client.create(load(f"{source}class Packer:\n    def size(self): return form().size").Packer)
    with pytest.warns(RuntimeWarning, match="runs again in every call, since its Struct") as caught:
        assert client.call(packer, "size") == 4
    assert caught[0].lineno == 2
    log.restore()
    assert client.call(packer, "size") == 4


@pytest.mark.parametrize("options", ["2", "2, True", "None"])
@pytest.mark.parametrize("where", ["function", "self.method", "self.made"])
def test_a_cache_that_is_restored_before_each_call_hits_as_pythons_does(load: Load, options: str, where: str) -> None:
    source = f"""
        import functools
        RUNS = []
        def run(*args, **kwargs): RUNS.append(1); return len(RUNS)
        function = functools.lru_cache({options})(run)
        class Cached:
            def __init__(self): self.made = functools.lru_cache({options})(run)
            @functools.lru_cache({options})
            def method(self, *args, **kwargs): return run()
            def call(self, *args, **kwargs): return {where}(*args, **kwargs)
            def clear(self): {where}.cache_clear()
    """
    client = AlwaysRestoredLog().open()
    ours, pythons = client.create(load(source).Cached), load(source).Cached()
    for args in ((1,), (2,), (1,), (3,), (1,), (2,), (1, 2), (1.0, 2), ("n", 1), (), (1,), ()):
        kwargs = {} if args else {"n": 1}
        assert client.call(ours, "call", *args, **kwargs) == pythons.call(*args, **kwargs)
    assert client.call(ours, "clear") is pythons.clear()
    assert client.call(ours, "call", 1) == pythons.call(1)


def test_a_replicated_cache_also_works_outside_of_any_call() -> None:
    cached = make_replicable(functools.cache(lambda n: [n]))
    assert (cached(1), cached.cache_clear(), cached.entries) == ([1], None, {})


def test_cached_properties_are_stored_by_commands_and_a_read_asks_to_become_one() -> None:
    log = RestoredLog()
    client = log.open()
    ledger = client.create(Ledger)
    assert refused(client.read(ledger, "look")) == "ProtocolViolation"
    client.call(ledger, "add", 1)
    assert client.call(ledger, "note", "a") == {"made with": 1, "a": 1}
    log.restore()
    client.call(ledger, "add", 1)
    assert client.call(ledger, "note", "b") == {"made with": 1, "a": 1, "b": 2}
    assert result(client.read(ledger, "look")) == {"made with": 1, "a": 1, "b": 2}


@pytest.mark.parametrize("restores", [False, True])
def test_single_dispatch_works_in_replicated_methods(restores: bool) -> None:
    log = RestoredLog()
    client = log.open()
    ledger = client.create(Ledger)
    if restores:
        log.restore()
    assert client.call(ledger, "describe", 5) == "the int 5"
    assert client.call(ledger, "describe", "x") == "something 0"
    assert client.call(ledger, "size", [1, [2, 3]]) == 3


def test_the_packages_that_a_class_requires_are_found_through_its_helpers_and_imports() -> None:
    def helper(decode: Any = msgspec.json.Decoder) -> Any:
        return lambda: pytest.approx(decode)

    class Model:
        def run(self) -> Any:
            import pandas as pd

            return helper(), pd, sys.argv

    assert required_packages(Model) == {"builtins", "msgspec", "pandas", "pytest", "sys"}
    assert required_packages(msgspec.Struct) == {"msgspec"}
