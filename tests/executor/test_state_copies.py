"""Methods that cannot be repeated, in real executor processes: what callers were told stays true."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import closing
from functools import cache, cached_property
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.errors import Quarantined
from concoord_ray.objects import Counter, Map
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.commands import Call, CallKey, Delete, DescribeObject, Resume
from concoord_ray.protocol.decoding import command_of, decode_batch
from concoord_ray.protocol.reports import decode_report
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.user_code_faults import RAISES_IN_REPLAY
from concoord_ray.roles.replay import replay
from concoord_ray.runtime.methods import readonly
from concoord_ray.runtime.timer import call_later
from concoord_ray.state_machine.state_machine import StateMachine
from tests.executor.test_quarantine import QUICK, call, leader_of, others_unharmed, quarantined
from tests.integration.waiting import until
from tests.state_machine.log import Handle, calling, creation, upgrading
from tests.state_machine.test_families import of_key
from tests.support.members import PATIENCE_S, Members, members

pytestmark = pytest.mark.slow

#: For tests without an election. On a busy machine, a pause must not change the leader, or make a follower take a
#: snapshot in place of a copy.
STEADY: dict[str, Any] = QUICK | {"election_timeout_s": 5.0}
_VERSIONS = count()


class Pids:
    """Each executor process stores and tells other values."""

    def __init__(self, ballast_bytes: int = 0) -> None:
        self.pids: list[int] = []
        self.ballast, self.calls = bytes(ballast_bytes), 0

    def tell(self) -> int:
        return os.getpid()

    def store(self) -> None:
        self.pids.append(os.getpid())

    def take(self) -> int:
        self.store()
        return self.pids[-1]

    def confirm(self, pid: int) -> None:
        self.pids.remove(pid)
        self.calls += 1

    def count(self) -> int:
        self.calls += 1
        return self.calls

    def store_later(self, seconds: float) -> None:
        call_later(seconds, self.store)

    def keep_storing(self) -> None:
        self.store()
        call_later(0, self.keep_storing)

    def store_in(self, other: Any) -> None:
        other["pid"] = os.getpid()

    async def wait(self) -> int:
        while not self.pids:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return self.take()

    def grow(self) -> None:
        self.ballast = bytes(5 << 20)

    @readonly
    def look_up(self) -> None:
        self.store()

    def spoil(self) -> None:
        self.rows = (each for each in self.pids)

    @readonly
    def read(self) -> list[int]:
        return self.pids


@cache
def first_pid() -> int:
    return os.getpid()


@cache
def listed(key: int) -> list[int]:
    return [key, os.getpid()]


class Remembering:
    """Keeps what differs outside of its own attributes."""

    pid = 0

    def in_cache(self) -> int:
        return first_pid()

    def in_class(self) -> int:
        Remembering.pid = Remembering.pid or os.getpid()
        return Remembering.pid

    @readonly
    def tell(self) -> int:
        return os.getpid()

    def silently(self) -> None:
        self.in_class()

    def hold_results(self) -> list[Any]:
        self.results = [listed(os.getpid()), listed(0)]
        return self.results

    def held(self) -> tuple[list[Any], bool]:
        return self.results, all(each is listed(each[0]) for each in self.results)


def create(here: Members, *args: Any, name: str | None = None, **fields: Any) -> int:
    """Create an object of a version of the class that no other test uses."""
    cls = type(f"Pids{next(_VERSIONS)}", (Pids,), {})
    return int(here.client.call(replace(creation(cls, *args, name=name), **fields)).object_id)


def log_of(here: Members, first_slot: int = 0) -> list[bytes]:
    learner = here.roles[Role.REPLICA, leader_of(here)]._core.replica.learner
    return [each.value for each in learner.page(first_slot, 1 << 40)]


def copies_of(here: Members, object_id: int) -> list[int]:
    """Return the size of each copy of an object in the log."""
    batches: Iterator[Batch] = map(decode_batch, log_of(here))
    return [it.size_bytes for each in batches for it in each.copies if object_id in it.objects and not it.offset]


def await_checks(here: Members) -> None:
    """Wait until the calls so far are compared, and every replica has executed the copies that repair differences."""

    async def is_done() -> bool:
        cores = [each._core for key, each in here.roles.items() if key[0] is Role.REPLICA]
        # A follower forgets a difference as soon as it has made its own copy, which may be before the leader has.
        are_committed = all(core.anti_entropy.copies.first_own is None for core in cores)
        are_at_rest = all(core.is_at_rest(time.monotonic()) for core in cores)
        return are_committed and are_at_rest and len({each.applied_slot for each in cores}) == 1

    until(lambda: here._run(is_done()))


def stored_by_each(here: Members, object_id: int) -> list[list[int]]:
    indexes = [index for role, index in here.roles if role is Role.REPLICA]
    return [here.state(index, load=True).objects[object_id].instance.pids for index in indexes]


def note_on(here: Members, name: str) -> str:
    return str(decode_report(here.client.call(DescribeObject(name, 1), readonly=True)).replicated_by_state)


def notes_on(here: Members, name: str) -> list[bool]:
    """Return whether it is a warning, for each replica's note on an object."""
    notes = (note for report in here.directory().members for note in report.divergences)
    return [note.is_warning for note in notes if repr(name) in note.subject]


@pytest.fixture(scope="module")
def here() -> Iterator[Members]:
    """Two replicas that keep their whole log."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("concoord_ray.paxos.truncation._TRUNCATE_LOG_BYTES", 1 << 40)
        with members(replicas=2, max_frame_bytes=1 << 20, **STEADY) as made, others_unharmed(made):
            yield made
            assert quarantined(made) == [set()] * 2


def test_another_answer_with_the_same_state_costs_nothing(here: Members) -> None:
    pids = create(here, name="telling")
    for _ in range(3):
        call(here, pids, "tell")
    await_checks(here)
    assert (copies_of(here, pids), note_on(here, "telling")) == ([], "")


def test_a_state_that_differs_once_costs_one_copy_and_a_second_difference_switches_it(here: Members) -> None:
    pids = create(here, name="storing")
    call(here, pids, "store")
    for _ in range(20):
        call(here, pids, "count")
    await_checks(here)
    assert (len(copies_of(here, pids)), note_on(here, "storing")) == (1, "")
    call(here, pids, "store")
    await_checks(here)
    assert "is replicated by state, because it has differed" in note_on(here, "storing")
    call(here, pids, "store_later", 0.01)
    until(lambda: len(call(here, pids, "read")) == 3)
    assert stored_by_each(here, pids) == [call(here, pids, "read")] * 2
    assert notes_on(here, "storing") == [False] * 2


def test_a_difference_in_an_object_among_the_arguments_is_repaired(here: Members) -> None:
    pids, other = create(here), here.create(Map).object_id
    call(here, pids, "store_in", Handle(other, here.ensemble))
    await_checks(here)
    assert len(copies_of(here, other)) == 1


def test_a_read_that_changes_a_large_object_costs_one_copy(here: Members) -> None:
    pids = create(here, 100_000, name="looking")
    here.client.call(calling(pids, "look_up"), readonly=True)
    for _ in range(20):
        call(here, pids, "count")
        await_checks(here)
    assert (len(copies_of(here, pids)), note_on(here, "looking"), notes_on(here, "looking")) == (1, "", [])


def test_a_large_object_that_keeps_differing_has_a_warning_and_stops_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.replication.repairs.SHARE", 1e-9)
    with members(replicas=2, **STEADY | {"election_timeout_s": 1.0}) as here, others_unharmed(here):
        pids = create(here, 100_000, name="large")
        call(here, pids, "take")
        await_checks(here)
        call(here, pids, "confirm", call(here, pids, "take"))
        until(lambda: notes_on(here, "large") == [True] * 2)
        call(here, pids, "confirm", call(here, pids, "take"))
        assert here.state(1 - leader_of(here)).next_slot, "a follower takes snapshots"
        assert (len(copies_of(here, pids)), note_on(here, "large")) == (1, "")
        here.restart(Role.REPLICA)
        call(here, pids, "take")
        assert (quarantined(here), True in notes_on(here, "large")) == ([set()] * 2, True)


def test_a_call_that_makes_a_state_too_large_is_undone(here: Members) -> None:
    pids = create(here, by_state=True)
    told = call(here, pids, "take")
    with pytest.raises(Quarantined, match=r"\.grow leaves a state of .* allows at most 4,194,304"):
        call(here, pids, "grow")
    here.client.call(Resume(pids))
    assert call(here, pids, "read") == [told]


def test_a_call_that_raises_only_in_a_state_that_differs_is_repaired_like_that_state(
    here: Members, caplog: pytest.LogCaptureFixture
) -> None:
    pids, follower = create(here, name="confirming"), here.roles[Role.REPLICA, 1 - leader_of(here)]._supervisor
    # A follower stops at a call only if its log already says that the call has returned. So this one has to lag.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(follower, "_next_job", lambda: None)
        call(here, pids, "confirm", call(here, pids, "take"))
        call(here, pids, "store")
        slot = max(here.applied_slots())
        until(lambda: follower.rollback.slot + len(follower.rollback.log) >= slot)
    call(here, pids, "tell")
    until(lambda: copies_of(here, pids))
    assert RAISES_IN_REPLAY in caplog.text
    await_checks(here)
    machine = StateMachine(here.ensemble)
    saved = SavedState(here.ensemble, values=tuple(log_of(here)))
    machine.restore(asyncio.run(replay(here.boot(Role.REPLICA, 0), saved)))
    assert (machine.quarantined, machine.objects[pids].instance.calls) == ((), 1)
    assert stored_by_each(here, pids) == [machine.objects[pids].instance.pids] * 2 == [call(here, pids, "read")] * 2


def test_a_read_that_fills_a_cache_is_followed_by_a_copy(here: Members) -> None:
    class Lazy:
        @cached_property
        def _pid(self) -> int:
            return os.getpid()

        @readonly
        def read(self) -> int:
            return self._pid

    lazy = here.client.call(replace(creation(Lazy), by_state=True)).object_id
    told = here.client.call(calling(lazy, "read"), readonly=True)
    await_checks(here)
    assert [here.state(index, load=True).objects[lazy].instance._pid for index in range(2)] == [told] * 2


def test_a_follower_takes_a_snapshot_although_every_slot_needs_a_copy(here: Members) -> None:
    pids, follower = create(here, by_state=True), here.roles[Role.REPLICA, 1 - leader_of(here)]
    call(here, pids, "keep_storing")
    until(lambda: len(call(here, pids, "read")) >= 20)
    try:
        assert here._run(asyncio.wait_for(follower.snapshot(max(here.applied_slots())), 15))
    finally:
        here.client.call(Delete(pids))


def test_the_slots_that_carry_copies_fire_no_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Or each copy of several pieces would lead to several more."""
    monkeypatch.setattr("concoord_ray.config.Config.copy_piece_bytes", 1000)
    with members(**STEADY) as here:
        pids = create(here, 5000, by_state=True)
        call(here, pids, "keep_storing")
        until(lambda: len(call(here, pids, "read")) >= 10)
        assert not any(batch.wall_ns for batch in map(decode_batch, log_of(here)) if batch.copies)


def test_a_read_does_not_wait_for_the_copies_of_later_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    with members(**STEADY) as here, closing(here.another_client()) as reader:
        reader.call(calling(create(here), "count"))  # This opens its session.
        pids, role = create(here, by_state=True), here.roles[Role.REPLICA, 0]
        supervisor, learner = role._supervisor, role._core.replica.learner
        futures: list[Any] = []

        def count_logged_calls() -> int:
            """On a busy machine the log also has retries, and the reader's acknowledgement."""
            entries = (entry for value in log_of(here, first) for entry in decode_batch(value).entries)
            return len({entry.seq for entry in entries if type(command_of(entry)) is Call})

        def submit_and_await_slot() -> None:
            futures.append(here.client.submit(calling(pids, "take")))
            until(lambda: count_logged_calls() == len(futures))

        await_checks(here)
        first = learner.next_slot
        with monkeypatch.context() as patch:
            patch.setattr(supervisor, "_next_job", lambda: None)
            submit_and_await_slot()
            read = reader.submit(calling(pids, "read"), readonly=True)
            until(lambda: supervisor._reads.waiting)
            for _ in range(2):
                submit_and_await_slot()
        assert call(here, pids, "count") == 1
        assert len(read.result(PATIENCE_S)) == 1


def test_calls_and_reads_wait_for_the_copy_and_those_of_other_objects_do_not(
    here: Members, request: pytest.FixtureRequest
) -> None:
    pids, counter = create(here, by_state=True), here.create(Counter).object_id
    reader = here.another_client()  # The later calls of the same client would wait for its read, to keep their order.
    request.addfinalizer(reader.close)
    reader.call(calling(counter, "getvalue"), readonly=True)  # This opens its session.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("concoord_ray.replication.uncommitted_copies.Copies.take_pieces", lambda *_: ())
        patch.setattr("concoord_ray.replication.proposing.Batcher._may_propose_copy", lambda _: False)
        # Once a second a leader forks a standby, and for that all calls wait until its copies are committed.
        patch.setattr("concoord_ray.roles.supervisor.Supervisor._has_to_fork", lambda _: False)
        taken = here.client.submit(calling(pids, "take"))
        assert call(here, counter, "increment") == 1
        read = reader.submit(calling(pids, "read"), readonly=True)
        assert here.client.call(calling(counter, "getvalue"), readonly=True) == 1
        assert call(here, counter, "increment") == 2
        assert (taken.done(), read.done()) == (False, False)
    assert read.result(PATIENCE_S) == [taken.result(PATIENCE_S)]


def test_a_log_that_is_cut_after_a_call_has_what_its_caller_was_told(here: Members) -> None:
    pids = create(here, by_state=True)
    told = [call(here, pids, "take") for _ in range(2)]
    values = log_of(here)
    _, second, _ = (it.slot for each in map(decode_batch, values) for it in each.copies if pids in it.objects)
    saved = SavedState(here.ensemble, values=tuple(values)).below(second + 1)
    machine = StateMachine(here.ensemble)
    machine.restore(asyncio.run(replay(here.boot(Role.REPLICA, 0), saved)))
    assert machine.objects[pids].instance.pids == told[:1]


def test_a_state_larger_than_a_frame_is_copied_while_other_calls_go_on(here: Members) -> None:
    pids, counter = create(here, 2 << 20, by_state=True), here.create(Counter).object_id
    futures = []
    for number in range(1, 6):
        futures.append(here.client.submit(calling(pids, "take")))
        assert call(here, counter, "increment") == number
    told = [each.result(PATIENCE_S) for each in futures]
    call(here, pids, "keep_storing")
    until(lambda: len(call(here, pids, "read")) >= 8)
    here.client.call(replace(upgrading(pids, Pids, lambda it: it.__dict__.update(ballast=b"", keep_storing=int))))
    assert [each[:5] for each in stored_by_each(here, pids)] == [told] * 2


def test_timers_tasks_and_keys_agree_with_a_leader_that_dies_at_once() -> None:
    with members(replicas=3, **QUICK) as here, others_unharmed(here):
        pids = create(here, by_state=True)
        waiting, keyed = (
            here.client.submit(calling(pids, "wait")),
            replace(calling(pids, "take"), key=CallKey("a", b"")),
        )
        call(here, pids, "store_later", 0.01)
        woken, taken = waiting.result(PATIENCE_S), here.client.call(keyed)
        here.stop(Role.REPLICA, leader_of(here))
        assert (here.client.call(keyed), call(here, pids, "read")) == (taken, [woken, woken, taken])
        here.restart(Role.REPLICA)
        assert (here.client.call(keyed), call(here, pids, "read")) == (taken, [woken, woken, taken])


def test_a_state_that_cannot_be_pickled_is_quarantined_at_once() -> None:
    with members(replicas=2, **QUICK) as here, others_unharmed(here):
        pids = create(here, by_state=True)
        call(here, pids, "spoil")
        with pytest.raises(Quarantined, match=r"self\.rows \(generator\)"):
            call(here, pids, "count")
        here.client.call(upgrading(pids, Pids))
        assert call(here, pids, "count") == 1


def test_an_orderly_stop_leaves_no_difference_unrepaired(tmp_path: Path) -> None:
    with members(replicas=2, storage=str(tmp_path), **QUICK) as here:
        pids, index = create(here), leader_of(here)
        told, roles = call(here, pids, "take"), [here.roles[Role.REPLICA, each] for each in range(2)]

        async def stop() -> None:
            slot = max([role.stop_serving() for role in roles])
            await asyncio.gather(*(role.save(slot) for role in roles))

        here._run(stop())
        for each in range(2):
            here.stop(Role.REPLICA, each)
        here.start(Role.REPLICA, 1 - index)
        assert call(here, pids, "read") == [told]


def test_without_a_copy_only_contradictions_are_quarantined_and_all_of_them_in_one_slot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("concoord_ray.replication.snapshot_schedule.SnapshotSchedule.is_due", lambda *_: False)
    with members(**QUICK) as here, others_unharmed(here):
        telling, storing, family = create(here), create(here, name="storing"), create(here, name="all", is_family=True)
        call(here, telling, "tell")
        call(here, storing, "store")
        await_checks(here)
        for key in range(30):
            here.client.call(of_key(family, key, "take"))
        await_checks(here)
        here.restart(Role.REPLICA)
        assert (call(here, telling, "count"), call(here, storing, "count")) == (1, 1)
        (records,) = (each.fault_records for each in map(decode_batch, log_of(here)) if each.fault_records)
        assert quarantined(here) == [{each.objects[0] for each in records}]
        assert len(records) == 30
        assert copies_of(here, storing)
        with pytest.raises(Quarantined, match=r"\.take answers differently.*replicate="):
            here.client.call(of_key(family, 0, "count"))
        with pytest.raises(Quarantined, match=r"stays quarantined.*\.take answers differently"):
            here.client.call(Resume(records[0].objects[0]))


def test_a_copy_has_the_cached_results_that_its_object_holds() -> None:
    with members(**QUICK) as here:
        remembering = here.client.call(replace(creation(Remembering), by_state=True)).object_id
        told = call(here, remembering, "hold_results")
        here.restart(Role.REPLICA)
        assert (call(here, remembering, "held"), quarantined(here)) == ((told, True), [set()])


@pytest.mark.parametrize(("method", "by_state"), [("in_cache", False), ("in_cache", True), ("silently", False)])
def test_what_the_leader_has_in_a_cache_or_a_class_attribute_stays_true(
    method: str, by_state: bool, caplog: pytest.LogCaptureFixture
) -> None:
    with members(replicas=2, **STEADY) as two:
        remembering, old = two.client.call(replace(creation(Remembering), by_state=by_state)).object_id, leader_of(two)
        call(two, remembering, method)
        told, follower = two.client.call(calling(remembering, "tell"), readonly=True), two.roles[Role.REPLICA, 1 - old]

        def is_repaired() -> bool:
            cls = type(two.state(1 - old, load=True).objects[remembering].instance)
            return told in (cls.pid, *cls.in_cache.__globals__["first_pid"].entries.values())

        until(is_repaired)
        until(lambda: not follower._core.state.differs_at)
        assert caplog.text.count(" has differed between executions") == 1
        assert quarantined(two) == [set()] * 2
