"""User code that crashes, hangs or cannot be loaded, in real executor processes: it costs one object."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import functools
import gc
import importlib
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest

from concoord_ray.api.objects.upgrading import confirm_upgrade
from concoord_ray.errors import NoSuchObject, Quarantined
from concoord_ray.executor.state_machine.tables.quarantine_cases import QuarantineState
from concoord_ray.objects import Counter, Map, Queue
from concoord_ray.objects.locks import Lock
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import Delete, DescribeObject, DiscardCalls, Lookup, Resume
from concoord_ray.roles.process.memory_monitor import MemoryUse
from concoord_ray.roles.process.memory_monitor import memory_use as real_memory_use
from concoord_ray.roles.supervision import executor_process
from concoord_ray.runtime.methods import readonly
from tests.executor.state_machine.log import Handle, calling, creation, upgrading
from tests.integration.waiting import until
from tests.support.members import PATIENCE_S, Members, members

QUICK: dict[str, Any] = {"heartbeat_interval_s": 0.05, "election_timeout_s": 0.5}


def borrow(megabytes: int) -> int:
    """Take memory slowly enough for the supervisor to see it, and go on after a MemoryError."""
    pieces = []
    for _ in range(megabytes):
        with contextlib.suppress(MemoryError):
            pieces.append(b"x" * (1 << 20))
        time.sleep(0.01)
    return len(pieces)


def strike(bug: str) -> bool:
    if bug == "crash":
        ctypes.string_at(0)
    if bug == "exit":
        os._exit(3)
    if bug == "native hang":
        sum(range(1 << 62))  # It never releases the interpreter lock.
    if bug == "greed":
        borrow(500)
    while bug == "hang":
        pass
    return False


class Buggy:
    """Has a bug wherever it is told to."""

    def __init__(self, bug: str = "") -> None:
        self.total, self.bugs = 0, {"": ""}
        strike(bug)

    def add(self, bug: str = "", *_: Any) -> int:
        self.total += 1
        strike(bug)
        return self.total

    @readonly
    def read(self, bug: str = "") -> int:
        strike(bug)
        return self.total

    def arm(self, where: str, bug: str = "crash") -> None:
        self.bugs[where] = bug

    def litter(self) -> None:
        """Leave a cycle with a deadly finalizer to the garbage collector."""
        garbage: Any = Buggy()
        garbage.itself, garbage.bugs["del"] = garbage, "crash"

    def misbehave(self, how: str) -> None:
        if how == "collect":
            self.litter()
            gc.collect()
        elif how == "signal":
            os.kill(0, signal.SIGTERM)
        elif os.fork() == 0:
            sys.exit(0)

    def use_library(self, name: str) -> int:
        self.total += getattr(importlib.import_module("renamed_library"), name)(1).n
        return self.total

    def borrow(self, megabytes: int) -> int:
        return borrow(megabytes)

    def churn(self) -> int:
        return len([[each] for each in range(300_000)])

    def drain(self, size: int) -> bytes:
        self.total = -1
        return bytes(size)

    def __repr__(self) -> str:
        return str(strike(self.bugs.get("repr", "")))

    def __getstate__(self) -> Any:
        strike(self.bugs.get("getstate", ""))
        return vars(self)

    def __del__(self) -> None:
        strike(self.bugs.get("del", ""))


def call(here: Members, object_id: int, method: str, *args: Any, **kwargs: Any) -> Any:
    command = calling(object_id, method, *args, **kwargs)
    return here.client.call(command, readonly=method == "read", timeout_s=3 * PATIENCE_S)


def quarantined(here: Members) -> list[set[int]]:
    """Return the quarantined objects of each replica."""
    reports = [each for each in here.directory().members if each.member.role is Role.REPLICA]
    return [{each.object_id for each in report.quarantined} for report in reports]


@contextlib.contextmanager
def others_unharmed(here: Members) -> Iterator[None]:
    """Check that a counter, the holder of a lock and its waiter outlive the block."""
    counter, lock = here.create(Counter, 41).object_id, here.create(Lock).object_id
    call(here, lock, "acquire")
    waiter = here.client.submit(calling(lock, "acquire", owner="another"))
    until(lambda: call(here, lock, "inspect").waiting)
    yield
    assert call(here, counter, "increment") == 42
    assert not waiter.done()
    call(here, lock, "release")
    assert waiter.result(PATIENCE_S) is True


@pytest.fixture(scope="module", params=[1, 3], ids="{} replicas".format)
def shared(request: pytest.FixtureRequest) -> Iterator[Members]:
    with members(replicas=request.param, method_timeout_s=3.0, max_frame_bytes=1 << 20, **QUICK) as made:
        yield made


@pytest.fixture
def here(shared: Members) -> Iterator[Members]:
    with others_unharmed(shared):
        yield shared


@pytest.mark.parametrize(
    ("method", "bug", "cause"),
    [
        ("add", "crash", "Segmentation fault"),
        ("read", "crash", "Segmentation fault"),
        ("add", "exit", "ended its process"),
        ("add", "native hang", "method_timeout_s=3"),
        ("read", "hang", "method_timeout_s=3"),
    ],
)
def test_a_bad_method_is_undone_and_its_object_resumed(here: Members, method: str, bug: str, cause: str) -> None:
    bad = here.create(Buggy).object_id
    assert call(here, bad, "add") == 1
    with pytest.raises(Quarantined, match=rf"Buggy\.{method} .*{cause}.*upgrade.*resume.*delete"):
        call(here, bad, method, bug)
    with pytest.raises(Quarantined):
        call(here, bad, "add")
    until(lambda: all(bad in each for each in quarantined(here)))
    here.client.call(Resume(bad))
    assert call(here, bad, "add") == 2
    until(lambda: not any(bad in each for each in quarantined(here)))


def test_an_upgrade_cancels_only_the_task_that_has_crashed(here: Members) -> None:
    class Base:
        def __init__(self) -> None:
            self.woken = asyncio.Event()
            self.tasks = [asyncio.create_task(self._loop(bug)) for bug in ("", "crash")]

        async def _loop(self, bug: str) -> None:
            await self.woken.wait()

        def wake(self) -> list[bool]:
            self.woken.set()
            return [task.cancelled() for task in self.tasks]

    class Looping(Base):
        async def _loop(self, bug: str) -> None:
            await self.woken.wait()
            strike(bug)

    bad = here.create(Looping).object_id
    with pytest.raises(Quarantined, match=r"Looping\._loop "):
        call(here, bad, "wake")
    here.client.call(upgrading(bad, Base))
    assert call(here, bad, "wake") == [False, True]


def leave_memory(monkeypatch: pytest.MonkeyPatch, megabytes: int) -> None:
    """Let each executor seem to be alone on a node with so much memory left, and to grow 20 times as fast."""
    first: dict[int, int] = {}

    def memory_use(pid: int) -> MemoryUse | None:
        use = real_memory_use(pid)
        if use is None:
            return None
        taken_bytes = 20 * max(0, use.used_bytes - first.setdefault(pid, use.used_bytes))
        return MemoryUse(use.used_bytes + taken_bytes, (megabytes << 20) - taken_bytes)

    monkeypatch.setattr(executor_process, "memory_use", memory_use)


@pytest.mark.skipif(sys.platform != "linux", reason="memory is measured only on Linux")
@pytest.mark.parametrize("method", ["add", "read"])
def test_a_method_that_takes_too_much_memory_is_undone(
    here: Members, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    leave_memory(monkeypatch, 1000)
    bad = here.create(Buggy).object_id
    with pytest.raises(Quarantined, match=rf"Buggy\.{method} took too much memory"):
        call(here, bad, method, "greed")
    here.client.call(Resume(bad))
    assert call(here, bad, "add") == 1


@pytest.mark.skipif(sys.platform != "linux", reason="memory is measured only on Linux")
def test_a_node_that_is_full_gets_a_warning_and_no_object_is_blamed(
    here: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not any(each.memory_warning for each in here.directory().members)
    leave_memory(monkeypatch, 0)
    assert call(here, here.create(Buggy).object_id, "borrow", 30) == 30
    assert any("are left on its node" in each.memory_warning for each in here.directory().members)


def test_calls_before_the_bad_one_in_its_slot_stay(here: Members) -> None:
    bad = here.create(Buggy).object_id
    futures = [here.client.submit(calling(bad, "add", "crash" * (number == 20))) for number in range(40)]
    answered = [future.result() for future in futures if future.exception(PATIENCE_S) is None]
    here.client.call(Resume(bad))
    assert answered == list(range(1, 21))
    assert call(here, bad, "read") == 20


def test_objects_that_have_the_handle_of_a_bad_one_go_on(here: Members) -> None:
    bad, other, lock, table = (here.create(cls).object_id for cls in (Buggy, Buggy, Lock, Map))
    for each in (bad, other):
        call(here, each, "add", "", Handle(lock, here.ensemble))
        call(here, table, "set", each, Handle(each, here.ensemble))
    call(here, lock, "acquire")
    with pytest.raises(Quarantined):
        call(here, bad, "add", "crash")
    assert (call(here, lock, "locked"), call(here, other, "add"), call(here, table, "size")) == (True, 2, 2)
    here.client.call(Resume(bad))
    assert call(here, bad, "read") == 1


class Sticky(Lock):
    """Crashes when it is released, and when a waiting call leaves."""

    def release(self, token: int | None = None) -> None:
        strike("exit")

    def _gone(self, waiter: Any) -> None:
        strike("exit")


def test_a_release_that_crashes_is_refused(here: Members) -> None:
    sticky = here.create(Sticky).object_id
    call(here, sticky, "acquire")
    for _ in range(2):
        with pytest.raises(Quarantined, match=r"Sticky\.release ended"):
            call(here, sticky, "release")
    here.client.call(Resume(sticky))
    assert call(here, sticky, "locked") is True


def test_a_hook_that_crashes_while_its_object_is_suspended_freezes_the_group(here: Members) -> None:
    sticky = here.create(Sticky).object_id
    call(here, sticky, "acquire")
    waiter = here.client.submit(calling(sticky, "acquire", owner="another"))
    until(lambda: call(here, sticky, "inspect").waiting)
    here.client.call(calling(sticky, "release"), timeout_s=PATIENCE_S)  # It is kept.
    with pytest.raises(Quarantined, match=r"Sticky\.gone ended"):
        waiter.result(PATIENCE_S)


def test_a_constructor_that_crashes_creates_nothing(here: Members) -> None:
    with pytest.raises(Quarantined, match=r"Buggy\.__init__ crashed.*nothing has changed"):
        here.create(Buggy, "crash", name="never")
    with pytest.raises(NoSuchObject):
        here.client.call(Lookup("never"), readonly=True)


class Trap:
    def __init__(self) -> None:
        self.armed = asyncio.Event()

    async def wait(self) -> None:
        await self.armed.wait()
        strike("crash")

    def arm(self) -> None:
        self.armed.set()


def test_a_woken_call_that_crashes_fails_with_the_call_that_has_woken_it(here: Members) -> None:
    bad = here.create(Trap).object_id
    waiter = here.client.submit(calling(bad, "wait"))
    for each in (here.client.submit(calling(bad, "arm")), waiter):
        with pytest.raises(Quarantined, match=r"Trap\.wait crashed"):
            each.result(PATIENCE_S)


def test_a_repr_that_crashes_quarantines(here: Members) -> None:
    bad = here.create(Buggy, name="shown").object_id
    call(here, bad, "arm", "repr")
    assert b"quarantined" in here.client.call(DescribeObject("shown", 1), readonly=True)
    with pytest.raises(Quarantined, match="__repr__"):
        call(here, bad, "add")


def test_an_object_whose_finalizer_crashes_can_be_deleted(here: Members) -> None:
    bad = here.create(Buggy).object_id
    call(here, bad, "arm", "del")
    here.client.call(Delete(bad))
    with pytest.raises(NoSuchObject):
        call(here, bad, "add")


def test_the_method_that_collects_deadly_garbage_is_not_blamed(here: Members) -> None:
    call(here, here.create(Buggy).object_id, "litter")
    assert call(here, here.create(Buggy).object_id, "churn") == 300_000


@pytest.mark.parametrize("how", ["collect", "signal", "fork"])
def test_a_method_that_meddles_with_its_process_harms_no_other_object(here: Members, how: str) -> None:
    with pytest.raises(Quarantined) if how == "collect" else contextlib.nullcontext():
        call(here, here.create(Buggy).object_id, "misbehave", how)
    counter = here.create(Counter).object_id
    assert [call(here, counter, "increment") for _ in range(5)] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("victim", ["_executor", "rollback.standby"])
def test_killing_an_executor_process_quarantines_nothing(here: Members, victim: str) -> None:
    counter, supervisor = here.create(Counter).object_id, here.roles[Role.REPLICA, 0]._supervisor
    for number in range(1, 4):
        process = until(lambda: supervisor.rollback.standby and attrgetter(victim)(supervisor))
        with contextlib.suppress(ProcessLookupError):  # The standby has just been renewed.
            os.kill(process.pid, signal.SIGKILL)
        until(lambda: not process.is_open)  # noqa: B023
        assert call(here, counter, "increment") == number


def test_a_result_that_is_larger_than_a_frame_arrives(here: Members) -> None:
    rows = here.create(Buggy).object_id
    assert call(here, rows, "drain", 2 << 20) == bytes(2 << 20)
    assert call(here, rows, "read") == -1


def test_a_getstate_that_crashes_does_not_stop_snapshots() -> None:
    with members(**QUICK) as here, others_unharmed(here):
        bad = here.create(Buggy).object_id
        call(here, bad, "arm", "getstate")
        saved = here.state(load=True)
        # The comparison of the replicas calls __getstate__ too. If it came first, the object is quarantined already.
        causes = {each.object_id: each.cause for each in saved.quarantined} or saved.state.unreadable
        assert "crashed" in causes[bad]
        until(lambda: quarantined(here) == [{bad}])
        assert [each.object_id for each in here.state().quarantined] == [bad]


class Tickets:
    """Stores what it draws from a cached generator, so a replay must lose the generator where the leader has."""

    def __init__(self) -> None:
        self.drawn: list[int] = []

    @staticmethod
    @functools.cache
    def _source() -> list[Iterator[int]]:
        return []

    def draw(self) -> list[int]:
        source = self._source()
        source += () if source else [(number for number in range(10**6))]
        self.drawn.append(next(source[0]))
        return self.drawn


def test_a_cached_value_that_gets_a_generator_is_dropped_and_costs_no_object(tmp_path: Path) -> None:
    with members(replicas=3, storage=str(tmp_path), **QUICK) as here:
        tickets = here.create(Tickets).object_id
        until(lambda: call(here, tickets, "draw")[-2:] == [0, 0])
        told = call(here, tickets, "draw")
        assert not any(each.divergences for each in here.directory().members)
        here.restart(Role.REPLICA)
        assert call(here, tickets, "draw") == [*told, 0]
        assert not any(quarantined(here))
        assert not list(tmp_path.rglob("before-quarantine*"))


class Spoilt:
    def __init__(self) -> None:
        self.rows = [1, 2]

    def spoil(self) -> None:
        self.cursor = (row for row in self.rows)


class Mended(Spoilt):
    def show(self) -> Any:
        return self.rows, self.cursor


@pytest.mark.parametrize("is_stored", [False, True])
def test_objects_that_cannot_be_pickled_do_not_keep_replicas_from_being_replaced(
    tmp_path: Path, is_stored: bool
) -> None:
    storage = str(tmp_path) if is_stored else None
    with members(replicas=3, truncate_slots=5, storage=storage, **QUICK) as here, others_unharmed(here):
        large, spoilt = here.create(Map).object_id, [here.create(Spoilt).object_id for _ in range(10)]
        call(here, large, "set", "a", bytes(2 << 20))
        for future in [here.client.submit(calling(each, "spoil")) for each in spoilt]:
            future.exception(PATIENCE_S)
        for index in range(3):
            here.stop(Role.REPLICA, index)
            shutil.rmtree(here.boot(Role.REPLICA, index).data_directory(here.temp_dir.name))
            here.start(Role.REPLICA, index)
            until(lambda: call(here, large, "set", "b", 0) or quarantined(here) == [set(spoilt)] * 3)
        with pytest.raises(Quarantined, match=r"self\.cursor \(generator\).*None in place"):
            call(here, spoilt[0], "spoil")
        here.client.call(upgrading(spoilt[0], Mended))
        assert call(here, spoilt[0], "show") == ([1, 2], None)
        assert len(call(here, large, "get", "a")) == 2 << 20


# The leader is lost.


def leader_of(here: Members) -> int:
    return until(lambda: [each.member for each in here.directory().members if each.is_leader])[0].index


def crash_after(file: Path, _: Any = None) -> None:
    """End the process as soon as a file exists."""
    while not file.exists():
        time.sleep(0.01)
    os._exit(3)


class Stillborn(Buggy):
    def __init__(self, file: Path) -> None:
        crash_after(file)


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_constructor_or_migration_that_crashes_is_only_undone_when_the_leader_is_lost(
    tmp_path: Path, is_stored: bool
) -> None:
    with members(replicas=3, storage=str(tmp_path) if is_stored else None, **QUICK) as here:
        old = here.create(Buggy).object_id
        first_loss, second_loss = tmp_path / "first loss", tmp_path / "second loss"
        for loss, command in (
            (first_loss, creation(Stillborn, first_loss, name="never")),
            (second_loss, upgrading(old, Stillborn, functools.partial(crash_after, second_loss))),
        ):
            index = leader_of(here)
            future, supervisor = here.client.submit(command), here.roles[Role.REPLICA, index]._supervisor
            until(lambda: supervisor._executor.position().method in ("Stillborn.__init__", "migrate"))  # noqa: B023
            here.stop(Role.REPLICA, index)
            loss.touch()
            with pytest.raises(Quarantined, match="nothing has changed"):
                future.result(PATIENCE_S)
            here.start(Role.REPLICA, index)
        assert here.create(Buggy, name="never").name == "never"
        assert call(here, old, "add") == 1


class Picky(Buggy):
    def add_only_in(self, pid: int) -> None:
        self.add("" if os.getpid() == pid else "exit")


class Tolerant(Buggy):
    def add_only_in(self, _: int) -> None:
        self.add()


def test_the_fixed_class_gets_the_calls_that_only_a_lost_leader_has_survived() -> None:
    with members(replicas=3, election_timeout_s=5.0) as here:  # Later, the followers would fetch the leader's state.
        picky, index = here.create(Picky).object_id, leader_of(here)
        call(here, picky, "add_only_in", here.roles[Role.REPLICA, index]._supervisor._executor.pid)
        futures = [here.client.submit(calling(picky, "add")) for _ in range(2000)]
        assert futures[-1].result(PATIENCE_S) == 2001
        until(lambda: sum(bool(each.stopped) for each in here.directory().members) == 2)
        here.stop(Role.REPLICA, index)
        with pytest.raises(Quarantined, match="all answered calls are kept"):
            call(here, picky, "add")
        here.client.call(upgrading(picky, Tolerant))
        assert call(here, picky, "add") == 2002


class Leaking(Buggy):
    def spoil(self) -> None:
        self.cursor = (row for row in range(2))


class Sealed(Leaking):
    def spoil(self) -> None: ...


@pytest.mark.parametrize("loses_leader", [False, True])
def test_an_object_is_resumed_whose_unpicklable_value_only_the_leader_still_has(loses_leader: bool) -> None:
    with members(replicas=3, truncate_slots=1, election_timeout_s=3.0) as here, others_unharmed(here):
        leaking, index = here.create(Leaking).object_id, leader_of(here)
        assert call(here, leaking, "add") == 1
        call(here, leaking, "spoil")
        spoilt_below = max(here.applied_slots())
        until(lambda: any(each.dropped_below >= spoilt_below for each in here.directory().members))
        for follower in {0, 1, 2} - {index}:
            here.stop(Role.REPLICA, follower)
            here.start(Role.REPLICA, follower)
            until(lambda: quarantined(here) == [{leaking}] * 3)
        here.client.call(Resume(leaking))
        assert call(here, leaking, "add") == 2
        until(lambda: sum(bool(each.stopped) for each in here.directory().members) == 2)
        if loses_leader:
            here.stop(Role.REPLICA, index)
        until(lambda: all(quarantined(here)) and not any(each.stopped for each in here.directory().members))
        with pytest.raises(Quarantined, match=r"self\.cursor \(generator\)"):
            call(here, leaking, "add")
        here.client.call(upgrading(leaking, Sealed))
        assert call(here, leaking, "add") == 3


def test_an_upgrade_that_only_a_lost_leader_has_survived_is_not_confirmed() -> None:
    with members(replicas=3, election_timeout_s=5.0) as here:
        picky, index = here.create(Picky).object_id, leader_of(here)
        pid = here.roles[Role.REPLICA, index]._supervisor._executor.pid
        info, *_ = here.client.call(upgrading(picky, Tolerant, lambda _: os.getpid() == pid or os._exit(3)))
        here.stop(Role.REPLICA, index)
        with pytest.raises(Quarantined, match="has its old class"):
            confirm_upgrade(here.client, info)
        confirm_upgrade(here.client, here.client.call(upgrading(picky, Tolerant))[0])


# A library changes between two starts.


class Library:
    """An installed module with one class, which can be renamed."""

    def __init__(self, folder: Path) -> None:
        self._file = folder / "renamed_library.py"
        self.release("Row")
        self.row: Any = importlib.import_module(self._file.stem).Row

    def release(self, name: str, bug: str = "pass") -> None:
        self._file.write_text(
            f"import os\nclass {name}:\n    def __init__(self, n): self.n = n\n"
            f"    def __setstate__(self, state): {bug}; vars(self).update(state)\n"
            "from concurrent.futures import ThreadPoolExecutor\npool = ThreadPoolExecutor(1)\n"
            f"def pooled(n): return pool.submit({name}, n).result()\n"
            "class Pooled:\n    def __getstate__(self):\n"
            "        import warnings; warnings.warn('unclosed loop, which says nothing of data', ResourceWarning)\n"
            "        warnings.warn('the hook is dropped'); return {'n': pooled(1).n}\n"
            "def kept(n): pooled(n); return Pooled()\n"
            f"def scaled(n): return {name}(n * {len(name)})\n"
        )


@pytest.fixture
def library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Library]:
    (folder := tmp_path / "site-packages").mkdir()
    monkeypatch.syspath_prepend(folder)
    yield Library(folder)
    del sys.modules["renamed_library"]


def test_an_argument_of_a_class_that_replicas_lack_fails_only_its_call(library: Library) -> None:
    library.release("Renamed")
    with members(**QUICK) as here:
        rows = here.create(Map).object_id
        with pytest.raises(ModuleNotFoundError, match=r"renamed_library.*not executed"):
            call(here, rows, "set", "a", library.row(1))
        library.release("Row")
        here.restart(Role.REPLICA)
        assert call(here, rows, "keys") == [], "the replay has executed a call that was refused"


@pytest.mark.parametrize(("is_saved", "replicas"), [(False, 1), (False, 3), (True, 3)])
@pytest.mark.parametrize(
    "release", [("Renamed",), ("Row", "os.abort()"), ("Row", "1 / 0")], ids=["renamed", "crashes", "raises"]
)
def test_answered_calls_outlive_a_library_that_is_broken_for_a_while(
    library: Library, tmp_path: Path, release: tuple[str, ...], is_saved: bool, replicas: int
) -> None:
    with members(replicas=replicas, storage=str(tmp_path / "data"), **QUICK) as here, others_unharmed(here):
        jobs, counter = here.create(Queue).object_id, here.create(Counter).object_id
        for number in range(2):
            call(here, jobs, "put", library.row(number))
        if is_saved:
            here.state()
        assert call(here, jobs, "get").n == 0
        call(here, jobs, "put", Handle(counter, here.ensemble))
        made = here.create(Map, {"a": library.row(7)}, name="made").object_id
        assert call(here, counter, "increment") == 1
        library.release(*release)
        here.restart(Role.REPLICA)
        assert call(here, counter, "getvalue") == 1
        for each in (jobs, made):
            with pytest.raises(Quarantined):
                call(here, each, "qsize")
        with pytest.raises(Quarantined, match="stays quarantined"):
            here.client.call(Resume(jobs))
        library.release("Row")
        here.restart(Role.REPLICA)
        here.client.call(Resume(jobs))
        here.client.call(Resume(made))
        assert (call(here, jobs, "get").n, call(here, jobs, "qsize")) == (1, 1)
        assert (call(here, counter, "increment"), call(here, made, "get", "a").n) == (2, 7)
        assert here.state().state.quarantines == QuarantineState()


def test_calls_that_cannot_be_replayed_are_dropped_only_on_request(library: Library) -> None:
    with members(**QUICK) as here:
        rows = here.create(Map).object_id
        for key, value in (("a", 1), ("b", library.row(2)), ("c", 3)):
            call(here, rows, "set", key, value)
        library.release("Renamed")
        here.restart(Role.REPLICA)
        with pytest.raises(Quarantined, match=r"2 answered calls.*renamed_library.*discard_calls"):
            here.client.call(Resume(rows))
        assert here.client.call(DiscardCalls(rows)) == 2
        here.client.call(Resume(rows))
        assert call(here, rows, "keys") == ["a"]


def test_a_replay_with_faults_keeps_ids_and_tokens(library: Library) -> None:
    with members(**QUICK) as here:
        with pytest.raises(TypeError):
            here.create(Map, library.row(0), name="rows")
        rows = here.create(Map, {"a": library.row(1)}, name="rows").object_id
        counter, stored, lock = (here.create(cls).object_id for cls in (Counter, Lock, Lock))
        call(here, rows, "set", "b", [Handle(each, here.ensemble) for each in (counter, stored)])
        call(here, counter, "increment", 5)
        token = [call(here, each, "acquire_fenced") for each in (stored, lock)][-1]
        library.release("Renamed")
        here.restart(Role.REPLICA)
        assert call(here, lock, "inspect").holders[0].token == token
        here.client.call(Delete(rows))
        library.release("Row")
        here.restart(Role.REPLICA)
        assert call(here, counter, "increment") == 6


class Keeper:
    def __init__(self) -> None:
        self.library, self.total = importlib.import_module("renamed_library"), 0
        self.kept = self.library.kept(1)

    def add(self) -> int:
        self.total += self.library.pooled(1).n
        return self.total


@pytest.mark.usefixtures("library")
def test_an_object_that_needs_a_librarys_threads_outlives_snapshots_and_rollbacks() -> None:
    with members(**QUICK) as here:
        keeper, bad = here.create(Keeper).object_id, here.create(Buggy).object_id
        supervisor = here.roles[Role.REPLICA, 0]._supervisor
        until(lambda: supervisor._snapshots.fork_misses_threads)
        os.kill(supervisor._executor.pid, signal.SIGKILL)  # No snapshot has shown yet that it needs the threads.
        for total in (1, 3):
            assert call(here, keeper, "add") == total
            here.state()
            assert call(here, keeper, "add") == total + 1
        (warning,) = supervisor.pickling_warnings()
        assert "Keeper, object 1 may be incomplete: the hook is dropped" in warning
        with pytest.raises(Quarantined):
            call(here, bad, "add", "crash")
        assert call(here, keeper, "add") == 5
        assert quarantined(here) == [{bad}]


@pytest.mark.usefixtures("library")
def test_a_leader_whose_forks_lack_threads_does_not_keep_the_log_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.roles.supervision.rollback_point._STANDBY_LOG_BYTES", 1)
    with members(replicas=3, **QUICK) as here:
        pooled, bad = here.create(Buggy).object_id, here.create(Buggy).object_id
        assert call(here, pooled, "use_library", "pooled") == 1
        slot, supervisor = max(here.applied_slots()), here.roles[Role.REPLICA, leader_of(here)]._supervisor
        until(lambda: supervisor.rollback.slot >= slot)
        with pytest.raises(Quarantined):
            call(here, bad, "add", "crash")
        assert call(here, pooled, "use_library", "pooled") == 2


def test_a_library_with_other_results_does_not_change_the_past(library: Library, tmp_path: Path) -> None:
    with members(replicas=3, storage=str(tmp_path / "data"), **QUICK) as here:
        user = here.create(Buggy).object_id
        assert call(here, user, "use_library", "scaled") == 3
        slot, roles = max(here.applied_slots()), [here.roles[Role.REPLICA, index] for index in range(3)]
        until(lambda: all(role._core.replica.progress.durable_slot >= slot for role in roles))
        call(here, user, "add")
        library.release("Renamed")
        here.restart(Role.REPLICA)
        assert call(here, user, "read") == 4
