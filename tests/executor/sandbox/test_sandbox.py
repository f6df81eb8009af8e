"""Ordinary Python takes its time and its random numbers from the log."""

from __future__ import annotations

import asyncio
import datetime as dt
import hashlib
import importlib
import logging
import os
import pickle
import random
import secrets
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import choice
from random import random as fraction
from secrets import randbits
from time import monotonic
from typing import Any

import numpy as np
import pytest
from numpy.random import rand

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.executor.sandbox.sandbox import SANDBOX, Sandbox
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects.values import Counter
from concoord_ray.protocol.batches import ENTROPY_BYTES, Batch
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Entry, Resume
from concoord_ray.protocol.user_code_faults import FaultRecord
from concoord_ray.runtime.context import current
from concoord_ray.runtime.pickling.values.opaque_values import make_opaque
from concoord_ray.testing import local
from tests.executor.state_machine.log import SECOND_NS, Client, Log, calling, result
from tests.executor.state_machine.restored import comparable
from tests.support.members import members

#: 2020-09-13 12:26:40 UTC, at ensemble time 0.
BEGAN_NS = 1_600_000_000 * SECOND_NS


def new_machine() -> StateMachine:
    return StateMachine("here", on_user_code=SANDBOX.seed_generators)


class SandboxedLog(Log):
    """Executes in the sandbox. The second state machine is restored from a snapshot of the first before every slot."""

    def __init__(self, secret: str = "a") -> None:
        super().__init__()
        self.machines = [new_machine(), new_machine()]
        self.batches: list[Batch] = []
        self._secret = secret

    def decide(self, *entries: Entry, fault_records: Sequence[FaultRecord] = ()) -> list[Reply]:
        slot = len(self.batches)
        entropy = hashlib.sha256(f"{self._secret}{slot}".encode()).digest()
        wall_ns = BEGAN_NS + self.time_ns
        self.batches.append(Batch(self.time_ns, wall_ns, entries, fault_records=tuple(fault_records), entropy=entropy))
        with SANDBOX:
            snapshot = bytes(self.machines[0].snapshot())
            assert b"concoord_ray.executor" not in snapshot
            self.machines[1].restore(snapshot)
            for machine in self.machines:
                machine.apply_batch(slot, self.batches[-1], fault_records)
        first, second = (machine.take_applied().replies for machine in self.machines)
        assert comparable(first) == comparable(second)
        return first

    def read(self, object_id: int, method: str) -> Any:
        """Read from the first state machine only, as from a leader."""
        with SANDBOX:
            reply = self.machines[0].read(Client(self, 0).entry(calling(object_id, method)))
        assert reply is not None
        return result(reply)


class Runner:
    def run(self, function: Callable[[], Any]) -> Any:
        return function()


def runner(secret: str = "a") -> Callable[[Callable[[], Any]], Any]:
    """Return a function that runs its argument in a method, on two replicas that must agree."""
    client = SandboxedLog(secret).open()
    object_id = client.create(Runner)
    return lambda function: client.call(object_id, "run", function)


def at_a_full_second(function: Callable[[], Any]) -> Any:
    """Run a function in the first call of the log's first second."""
    log = SandboxedLog()
    log.time_ns = 0
    client = log.open()
    object_id = client.create(Runner)
    log.time_ns = SECOND_NS
    return client.call(object_id, "run", function)


def drawn() -> list[Any]:
    """Return a value of each source of random numbers."""
    return [
        uuid.uuid4().hex,
        uuid.uuid1().hex,
        secrets.token_hex(),
        randbits(64),
        os.urandom(9),
        random.SystemRandom().random(),
        random.random(),
        random.getrandbits(64),
        random.gauss(0, 1),  # It keeps a second number for the next call.
        choice(range(1 << 60)),
        fraction(),
        random.Random().random(),
        concoord.random().random(),
        float(np.random.rand()),
        float(np.random.normal()),
        float(rand()),
        float(np.random.default_rng().random()),
        float(np.random.RandomState().rand()),
    ]


def are_distinct(*lists: Sequence[Any]) -> bool:
    values = [value for each in lists for value in each]
    return len(set(values)) == len(values)


def test_random_values_agree_on_replicas_and_differ_between_calls_and_between_logs() -> None:
    run, again, other = runner(), runner(), runner("b")
    first = run(drawn)
    assert are_distinct(first, run(drawn), other(drawn), run(lambda: drawn() + drawn()))
    assert again(drawn) == first


def test_leaders_give_each_slot_new_entropy_which_real_executors_use() -> None:
    def token() -> tuple[str, float, bytes]:
        return secrets.token_hex(), time.time() - concoord.now(), current().effects.seed(current())[:ENTROPY_BYTES]

    with members() as here:
        object_id = here.create(Runner).object_id
        first, second = (here.client.call(calling(object_id, "run", token)) for _ in range(2))
    assert first[1] == second[1] == 0
    assert first[0] != second[0]
    assert sum(a != b for a, b in zip(first[2], second[2], strict=True)) > ENTROPY_BYTES // 2


@pytest.fixture
def far_east(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "EAST-13")
        time.tzset()
        yield
    time.tzset()


CLOCKS = {
    "time.time()": 1_600_000_001.0,
    "time.time_ns()": BEGAN_NS + SECOND_NS,
    "time.time() - concoord.now()": 0.0,
    "time.monotonic()": 1_000_001.0,
    "monotonic()": 1_000_001.0,
    "time.perf_counter_ns() - time.monotonic_ns()": 0,
    "time.strftime('%d %H')": "13 12",
    "time.ctime()": "Sun Sep 13 12:26:41 2020",
    "time.asctime()": "Sun Sep 13 12:26:41 2020",
    "time.mktime(time.localtime())": 1_600_000_001.0,
    "time.gmtime()[:4] + time.localtime(0)[:4]": (2020, 9, 13, 12, 1970, 1, 1, 0),
    "str(dt.datetime.now())": "2020-09-13 12:26:41",
    "str(dt.datetime.utcnow())": "2020-09-13 12:26:41",
    "str(dt.datetime.today())": "2020-09-13 12:26:41",
    "str(dt.datetime.now(tz=dt.timezone(dt.timedelta(hours=2))))": "2020-09-13 14:26:41+02:00",
    "str(dt.datetime.now().astimezone())": "2020-09-13 12:26:41+00:00",
    "dt.datetime.now().timestamp()": 1_600_000_001.0,
    "list(map(dt.datetime.timestamp, [dt.datetime.fromtimestamp(5.5)]))": [5.5],
    "str(dt.date.today())": "2020-09-13",
    "str(dt.date.fromtimestamp(86399))": "1970-01-01",
}


@pytest.mark.usefixtures("far_east")
def test_clocks_show_the_time_of_the_log_in_utc() -> None:
    assert at_a_full_second(eval(f"lambda: [{', '.join(CLOCKS)}]", globals())) == list(CLOCKS.values())


def test_a_replaced_method_can_be_a_class_attribute() -> None:
    def seconds() -> float:
        members = {"clock": dt.datetime.now, "seconds": dt.datetime.timestamp}
        moment = type("Moment", (dt.datetime,), members)(1970, 1, 2)
        return float(moment.clock().timestamp() - moment.seconds())

    assert at_a_full_second(seconds) == 1_600_000_001 - 86_400


def test_wrong_arguments_raise_as_usual() -> None:
    def errors() -> list[str]:
        found = []
        calls: list[Any] = [(os.urandom, -1), (os.urandom, "wrong"), (dt.datetime.now, "wrong")]
        for function, argument in calls:
            try:
                function(argument)
            except (TypeError, ValueError) as error:
                found.append(type(error).__name__)
        return found

    assert runner()(errors) == errors() == ["ValueError", "TypeError", "TypeError"]


def test_a_seed_gives_the_usual_numbers_until_its_call_ends() -> None:
    def seeded() -> list[float]:
        random.seed(1)
        np.random.seed(1)
        state = random.getstate()
        first = random.random()
        random.setstate(state)
        return [first, random.random(), float(np.random.rand())]

    run, other = runner(), runner("b")
    usual = [random.Random(1).random()] * 2 + [np.random.RandomState(1).rand()]
    assert run(seeded) == other(seeded) == usual
    assert are_distinct(run(drawn), other(drawn))


class Drawing:
    """A value that draws when it is unpickled."""

    def __reduce__(self) -> Any:
        return drawn, ()


class Diary:
    def __init__(self) -> None:
        self.pages = [drawn()]
        self.is_long = asyncio.Event()
        self.generators: list[Any] = [random.Random(), np.random.default_rng(), vars(np.random.mtrand)["_rand"], random]
        self.generators.append(random.SystemRandom())
        self.clocks: list[Any] = [time.time, dt.datetime.now, monotonic]

    def write(self, *given: list[Any]) -> list[Any]:
        self.pages += [*given, drawn(), [float(each.random()) for each in self.generators]]
        if len(self.pages) > 3:
            self.is_long.set()
        return [str(clock()) for clock in self.clocks]

    def write_later(self) -> None:
        concoord.call_later(1, self.write)
        concoord.call_later(1, self.write)

    async def write_when_long(self) -> None:
        await self.is_long.wait()
        self.write()

    def all(self) -> list[list[Any]]:
        return self.pages

    @concoord.readonly
    def peek(self) -> list[Any]:
        return [uuid.uuid4().hex, random.random(), float(np.random.rand()), time.time()]


def test_constructors_arguments_tasks_timers_and_migrations_draw_from_the_log() -> None:
    log = SandboxedLog()
    client = log.open()
    diary = client.create(Diary)
    client.park(diary, "write_when_long")
    log.time_ns += SECOND_NS
    assert client.call(diary, "write", Drawing()) == ["1600000002.0", "2020-09-13 12:26:42", "1000002.0"]
    client.call(diary, "write_later")
    log.pass_time(2)
    client.upgrade(diary, Diary, lambda self: self.write(), force=True)
    pages = client.call(diary, "all")
    assert len(pages) == 12
    assert are_distinct(*pages)


def test_reads_draw_fresh_values_and_shift_nothing() -> None:
    log = SandboxedLog()
    client = log.open()
    diary = client.create(Diary)
    first, second = log.read(diary, "peek"), log.read(diary, "peek")
    assert first.pop() == second.pop() == pytest.approx(1_600_000_001.0, abs=1e-5)
    client.call(diary, "write")
    assert are_distinct(first, second, *client.call(diary, "all"))


class Expiring:
    """Reads the clocks when it is pickled and unpickled, as ``cachetools.TTLCache`` does."""

    def __init__(self) -> None:
        self.ends = [time.time() + 600, time.monotonic() + 600]

    def __getstate__(self) -> list[float]:
        return [self.ends[0], self.ends[1] - time.monotonic(), time.time()]

    def __setstate__(self, state: list[float]) -> None:
        self.ends = [state[0] if time.time() < state[0] else 0.0, state[1] + time.monotonic()]

    def left(self) -> list[float]:
        return [self.ends[0] - time.time(), self.ends[1] - time.monotonic()]


def test_the_clocks_of_a_replica_do_not_reach_a_snapshot_an_upgrade_or_a_comparison() -> None:
    log = SandboxedLog()
    client = log.open(ttl_s=600)
    expiring = client.create(Expiring)
    log.pass_time(100)
    assert client.call(expiring, "left") == pytest.approx([500, 500], abs=1e-5)
    client.upgrade(expiring, Expiring, lambda _: None, force=True)
    assert client.call(expiring, "left") == pytest.approx([500, 500], abs=1e-5)
    with SANDBOX:
        for machine in log.machines:
            machine.apply_batch(machine.next_slot, Batch(0, 0, (), compares=True))
    first, second = (machine.take_applied().digests for machine in log.machines)
    assert first == second
    assert expiring in first[0].states


class Fickle:
    """A value that draws when it is compared."""

    def __init__(self) -> None:
        self.pages: list[Any] = []

    def __eq__(self, other: object) -> bool:
        self.pages.append(drawn())
        return False

    __hash__ = None

    def __repr__(self) -> str:
        return repr(self.pages)


def test_shipped_objects_seed_nothing_unless_they_have_code_of_a_users() -> None:
    class Tickets(Counter):
        def ticket(self) -> list[Any]:
            return drawn()

    log, seeded = SandboxedLog(), list[Any]()
    client = log.open()
    tickets, mixed, plain = client.create(Tickets), client.create(objects.Map), client.create(objects.Map)
    client.call(mixed, "set", "drawing", Drawing())
    client.call(mixed, "set", "fickle", Fickle())
    client.call(mixed, "replace_if_same", "fickle", 1, 2)
    (compared,) = client.call(mixed, "get", "fickle").pages
    assert are_distinct(compared, client.call(mixed, "get", "drawing"), client.call(tickets, "ticket"))
    client.call(client.create(objects.AtomicReference), "alter_and_get", lambda _: drawn())
    cell = client.create(objects.AtomicReference, make_opaque(Fickle()))
    client.call(cell, "compare_and_set", 1, 2)
    assert are_distinct(compared, *client.call(cell, "get").pages)
    log.machines[0].effects.on_user_code = seeded.append
    client.call(plain, "set", "plain", 2)
    client.call(plain, "set", "pickled", 1j)
    assert seeded == []


@pytest.mark.parametrize("keeps_calls", [False, True])
def test_a_fault_record_on_one_object_shifts_no_values(*, keeps_calls: bool) -> None:
    log = SandboxedLog()
    client = log.open()
    blamed, other = client.create(Diary), client.create(Diary)
    slot = len(log.batches)
    for method in ("write", "write_later"):
        log.decide(*(client.entry(calling(each, method)) for each in (blamed, other, blamed, other)))
    log.pass_time(2)
    answered = [client.call(each, "all") for each in (blamed, other)]

    below = len(log.batches) if keeps_calls else 0
    fault = FaultRecord((blamed,), "it", "crashed", slot, 0, answered_below=below, keeps_calls=keeps_calls)
    log.machines[0] = machine = new_machine()
    with SANDBOX:
        for batch in log.batches:
            machine.apply_batch(machine.next_slot, batch, [fault])
    machine.take_applied()
    log.decide(fault_records=[fault])
    client.ask(Resume(blamed))
    assert client.call(other, "all") == answered[1]
    assert client.call(blamed, "all") == (answered[0] if keeps_calls else answered[0][:1])


LIBRARY = """
import functools, os, random, time, uuid
import numpy as np

LOADED = time.time(), uuid.uuid4(), random.random(), np.random.rand()
random.seed(5)
np.random.seed(5)
GENERATORS = python, numpy, legacy = random.Random(), np.random.default_rng(), np.random.RandomState(5)
salt = functools.cache(lambda: os.urandom(8))
"""


def test_an_import_or_a_cache_on_one_replica_shifts_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first state machine imports the library and fills its cache. The second finds both done."""
    (tmp_path / "a_drawing_library.py").write_text(LIBRARY, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)

    def use() -> list[Any]:
        before = drawn()
        library = importlib.import_module("a_drawing_library")
        library.salt()
        return [*before, *(float(each.random()) for each in library.GENERATORS), *drawn()]

    run = runner()
    assert are_distinct(run(use), run(use))
    assert sys.modules.pop("a_drawing_library").LOADED[0] > BEGAN_NS / 1e9 + 1e6


FIRST_IMPORT = """
import importlib, sys
from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.batches import Batch
from tests.executor.state_machine.log import Log

class Sandboxed(Log):
    def decide(self, *entries):
        batch = Batch(1, 1, entries, entropy=bytes(32))
        for machine in self.machines:
            machine.apply_batch(machine.next_slot, batch)
        first, second = (machine.take_applied().replies for machine in self.machines)
        assert first == second
        return first

class Model:
    def draw(self, module):
        return str(importlib.import_module(module).rand(4).tolist())

with SANDBOX:
    log = Sandboxed()
    log.machines = [StateMachine("here", on_user_code=SANDBOX.seed_generators) for _ in range(2)]
    client = log.open()
    model = client.create(Model)
    assert sys.argv[1] not in sys.modules
    assert client.call(model, "draw", sys.argv[1]) != client.call(model, "draw", sys.argv[1])
"""


@pytest.mark.parametrize("module", ["numpy.random", "torch"])
def test_a_global_generator_is_seeded_even_if_the_call_imports_it(module: str) -> None:
    if importlib.util.find_spec(module) is None:
        pytest.skip(f"{module} is not installed")
    subprocess.run([sys.executable, "-c", FIRST_IMPORT, module], check=True, timeout=100, cwd=Path(__file__).parents[3])


def test_pytorch_draws_from_the_log_with_more_than_32_bits_of_seed() -> None:
    torch = pytest.importorskip("torch")

    def weights() -> list[float]:
        return [*torch.nn.Linear(2, 2).weight.flatten().tolist(), *torch.randn(3).tolist()]

    def is_from_short_seed() -> bool:
        return bool(torch.rand(4).equal(torch.rand(4, generator=torch.Generator().manual_seed(torch.initial_seed()))))

    run, state = runner(), torch.get_rng_state()
    assert are_distinct(run(weights), run(weights), runner("b")(weights))
    assert not run(is_from_short_seed)
    assert run(lambda: torch.manual_seed(1) and is_from_short_seed())
    assert torch.get_rng_state().equal(state)


# In a local ensemble.


def is_redirected(function: Any) -> bool:
    return function.__self__ is not time


def test_a_function_that_one_test_has_mocked_is_redirected_in_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    sandbox, real = Sandbox(), time.time
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: 5.0)
        with sandbox:
            assert not is_redirected(real)
    with sandbox:
        assert is_redirected(real)


def test_the_constructors_and_the_method_of_one_command_draw_different_values() -> None:
    with local():
        diaries = concoord.replicated(Diary).options(name="diaries").keyed()
        diaries["a"].write()
        diaries["b"].write()
        assert are_distinct(*diaries["a"].all(), *diaries["b"].all())


@pytest.mark.parametrize(
    ("module", "is_replicated"),
    [("ray.rllib.env.single_agent_episode", True), ("ray.tune.schedulers.pbt", True), ("ray.util.metrics", False)],
)
def test_rllib_and_tune_get_the_logs_clock_unlike_the_rest_of_ray(module: str, is_replicated: bool) -> None:
    with local() as here:
        run = concoord.replicated(Runner).remote().run
        here.advance(1e6)
        seen = run(lambda: eval("time.time()", {"__name__": module, "time": time}))
        assert (seen > time.time() + 1e5) == is_replicated


def test_a_local_ensemble_moves_the_clocks_of_methods_and_leaves_the_test_alone(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def look() -> list[float]:
        logging.getLogger("a method").warning("here")
        drawn()
        seen = [time.time(), sys.modules["an_installed_model"].now().timestamp(), monotonic()]
        thread = threading.Thread(target=lambda: seen.extend((time.time(), random.random())))
        thread.start()
        thread.join()
        return seen

    with monkeypatch.context() as patch:  # The sandbox has last seen just as many modules.
        patch.setitem(sys.modules, "another_model", type(sys)("another_model"))
        with local():
            concoord.replicated(Runner).remote()
    model = type(sys)("an_installed_model")
    vars(model)["now"] = dt.datetime.now
    monkeypatch.setitem(sys.modules, model.__name__, model)
    with local() as here:
        run = concoord.replicated(Runner).remote().run
        before = run(look)
        here.advance(1e6)
        expected, numpys, pickled = random.Random(), pickle.dumps(np.random.get_state()), pickle.dumps(time.time)
        expected.setstate(random.getstate())
        now, bound_now, later, on_thread, drawn_on_thread = run(look)
        assert [now, bound_now, before[0] + 1e6] == pytest.approx([here.now] * 3, abs=1e-5)
        assert 1e6 < later - before[2] < 1e6 + 1e-5
        assert max(on_thread, caplog.records[-1].created) <= time.time() < now - 1e5
        assert [drawn_on_thread, random.random()] == [expected.random(), expected.random()]
        assert pickle.dumps(np.random.get_state()) == numpys
        assert run(lambda: pickle.dumps(time.time)) == pickled
    assert not is_redirected(time.time)
