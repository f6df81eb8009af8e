"""Methods that cannot be repeated, in real executor processes: the leader's state counts, and everybody is told."""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Iterator
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.errors import ConcoordError, Quarantined
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import DescribeObject, Resume
from concoord_ray.protocol.decoding import decode_batch
from concoord_ray.protocol.reports import decode_report
from concoord_ray.protocol.user_code_faults import RAISES_IN_REPLAY
from concoord_ray.roles.replication.repair_backoff import RepairBackoff
from concoord_ray.runtime.methods import readonly
from tests.executor.sandbox.test_captured_stdout import caller
from tests.executor.state_machine.families.test_families import of_key
from tests.executor.state_machine.log import calling, creation, upgrading
from tests.executor.test_quarantine import QUICK, call, leader_of, others_unharmed, quarantined
from tests.integration.waiting import until
from tests.support.members import Members, members

#: For tests without an election. On a busy machine, a pause must not change the leader.
STEADY: dict[str, Any] = QUICK | {"election_timeout_s": 5.0}
_VERSIONS = count()


class Pids:
    """Each executor process stores and tells other values."""

    def __init__(self) -> None:
        self.pids: list[int] = []
        self.calls = 0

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

    @readonly
    def look_up(self) -> None:
        self.store()

    @readonly
    def read(self) -> list[int]:
        return self.pids


@cache
def first_pid() -> int:
    return os.getpid()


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


def create(here: Members, *args: Any, name: str | None = None, **fields: Any) -> int:
    """Create an object of a version of the class that no other test uses."""
    cls = type(f"Pids{next(_VERSIONS)}", (Pids,), {})
    return int(here.client.call(replace(creation(cls, *args, name=name), **fields)).object_id)


def log_of(here: Members, first_slot: int = 0) -> list[bytes]:
    learner = here.roles[Role.REPLICA, leader_of(here)]._core.replica.learner
    return [each.value for each in learner.page(first_slot, 1 << 40)]


def await_checks(here: Members) -> None:
    """Wait until the calls so far are compared, and every replica has executed the reports of differences."""

    async def is_done() -> bool:
        cores = [each._core for key, each in here.roles.items() if key[0] is Role.REPLICA]
        are_at_rest = all(core.is_quiescent(time.monotonic()) for core in cores)
        return are_at_rest and len({each.applied_slot for each in cores}) == 1

    until(lambda: here._run(is_done()))


def followers_object(here: Members, object_id: int) -> Any:
    """Return the follower's instance of an object, as soon as that replica has no repair to wait for."""
    await_checks(here)
    index = 1 - leader_of(here)
    until(lambda: not here.roles[Role.REPLICA, index]._core.state.differs_from_leader)
    return here.state(index, load=True).objects[object_id].instance


def warning_on(here: Members, name: str) -> str:
    return str(decode_report(here.client.call(DescribeObject(name, 1), readonly=True)).difference)


def is_alerting(here: Members, name: str) -> bool:
    warnings = (warning for report in here.directory().members for warning in report.divergences)
    return any(warning.answers_differ for warning in warnings if repr(name) in warning.subject)


@pytest.fixture(scope="module")
def here() -> Iterator[Members]:
    """Two replicas whose repairs make hardly any pauses."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("concoord_ray.roles.replication.repair_backoff.MAX_TIME_SHARE", 1.0)
        patch.setattr("concoord_ray.roles.replication.repair_backoff._MAX_PAUSE_S", 0.1)
        with members(replicas=2, **STEADY) as made, others_unharmed(made):
            yield made
            assert quarantined(made) == [set()] * 2


def test_another_answer_with_the_same_state_is_not_reported(here: Members) -> None:
    pids = create(here, name="telling")
    for _ in range(3):
        call(here, pids, "tell")
    await_checks(here)
    assert warning_on(here, "telling") == ""


def test_the_warning_names_the_attribute_and_an_alert_needs_another_answer_too(here: Members) -> None:
    pids = create(here, name="storing")
    call(here, pids, "store")
    assert followers_object(here, pids).pids == call(here, pids, "read")
    assert "called 'storing' differs between the replicas in self.pids. The leader's" in warning_on(here, "storing")
    assert not is_alerting(here, "storing")

    call(here, pids, "take")
    until(lambda: is_alerting(here, "storing"))
    assert ".take. The leader's" in warning_on(here, "storing")
    assert followers_object(here, pids).pids == call(here, pids, "read")


def test_each_caller_is_warned_once_also_of_the_other_keys_of_a_family(here: Members) -> None:
    family = create(here, name="all", is_family=True)
    here.client.call(of_key(family, 0, "store"))
    await_checks(here)
    for _ in range(2):
        with caller(here) as (client, lines):
            for key in range(3):
                client.call(of_key(family, key, "store"))
        (line,) = lines
        assert re.search(r"Warning: .* called 'all' differs between the replicas in self\.pids", line)


def test_a_caller_that_only_reads_is_warned_once(here: Members) -> None:
    pids = create(here, name="reading")
    call(here, pids, "store")
    followers_object(here, pids)
    with caller(here) as (client, lines):
        for _ in range(2):
            assert len(client.call(calling(pids, "read"), readonly=True)) == 1
    (line,) = lines
    assert "called 'reading' differs between the replicas" in line


def test_an_upgrade_that_changes_nothing_leaves_the_warning(here: Members) -> None:
    pids = here.client.call(creation(Pids, name="declared")).object_id
    followers_object(here, pids)
    call(here, pids, "store")
    followers_object(here, pids)
    here.client.call(upgrading(pids, Pids))  # As each start of a program may do. It has removed no cause.
    assert "in self.pids" in warning_on(here, "declared")


def test_a_read_that_changes_its_object_is_found_at_the_next_call(here: Members) -> None:
    pids = create(here, name="looking")
    here.client.call(calling(pids, "look_up"), readonly=True)
    call(here, pids, "count")
    assert len(followers_object(here, pids).pids) == 1
    assert "in self.pids" in warning_on(here, "looking")


def test_a_call_that_raises_only_in_a_state_that_differs_is_reported_like_that_state(
    here: Members, caplog: pytest.LogCaptureFixture
) -> None:
    pids = create(here, name="confirming")
    followers_object(here, pids)
    follower = here.roles[Role.REPLICA, 1 - leader_of(here)]._supervisor
    # A follower stops at a call only if its log already says that the call has returned. So this one has to lag.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(follower, "_next_job", lambda: None)
        call(here, pids, "confirm", call(here, pids, "take"))
        call(here, pids, "store")
        slot = max(here.applied_slots())
        until(lambda: follower.rollback.slot + len(follower.rollback.log) >= slot)
    call(here, pids, "tell")
    until(lambda: is_alerting(here, "confirming"))
    assert RAISES_IN_REPLAY in caplog.text
    assert vars(followers_object(here, pids)) == {"pids": call(here, pids, "read"), "calls": 1}


def test_an_upgrade_ends_the_warning_although_a_follower_still_differs(
    here: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    pids = create(here, name="mended")
    with monkeypatch.context() as patch:
        patch.setattr(RepairBackoff, "begin_if_due", lambda *_: False)
        call(here, pids, "store")
        until(lambda: warning_on(here, "mended"))
        here.client.call(upgrading(pids, Pids))
        call(here, pids, "count")
        await_checks(here)
    assert followers_object(here, pids).pids == call(here, pids, "read")
    assert warning_on(here, "mended") == ""
    call(here, pids, "store")
    until(lambda: warning_on(here, "mended"))


def test_a_follower_that_differs_gives_no_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RepairBackoff, "begin_if_due", lambda *_: False)
    with members(replicas=2, **STEADY) as two:
        call(two, create(two), "store")
        await_checks(two)
        with pytest.raises(ConcoordError, match="the leader's state counts"):
            two.state(1 - leader_of(two))


def test_an_object_that_was_reported_goes_on_when_a_replay_contradicts_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RepairBackoff, "begin_if_due", lambda *_: False)
    monkeypatch.setattr("concoord_ray.roles.replication.snapshot_schedule.SnapshotSchedule.is_due", lambda *_: False)
    with members(replicas=2, **QUICK) as here, others_unharmed(here):
        pids = create(here, name="taking")
        for _ in range(2):
            call(here, pids, "confirm", call(here, pids, "take"))
            until(lambda: is_alerting(here, "taking"))
        here.restart(Role.REPLICA)
        call(here, pids, "confirm", call(here, pids, "take"))
        assert quarantined(here) == [set()] * 2
        assert "differs between the replicas" in warning_on(here, "taking")


def test_a_replay_quarantines_only_the_contradictions_of_unreported_objects_and_all_of_them_in_one_slot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("concoord_ray.roles.replication.snapshot_schedule.SnapshotSchedule.is_due", lambda *_: False)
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
        assert "in self.pids" in warning_on(here, "storing")
        with pytest.raises(Quarantined, match=r"\.take answers differently.*force=True"):
            here.client.call(of_key(family, 0, "count"))
        with pytest.raises(Quarantined, match=r"stays quarantined.*\.take answers differently"):
            here.client.call(Resume(records[0].objects[0]))


def test_an_orderly_stop_leaves_no_difference_unrepaired(tmp_path: Path) -> None:
    with members(replicas=2, storage=str(tmp_path), **QUICK) as here:
        pids, index = create(here), leader_of(here)
        call(here, pids, "take")
        first = followers_object(here, pids).pids  # A long pause follows this repair.
        told, roles = call(here, pids, "take"), [here.roles[Role.REPLICA, each] for each in range(2)]

        async def stop() -> None:
            slot = max([role.stop_serving() for role in roles])
            await asyncio.gather(*(role.save(slot) for role in roles))

        here._run(stop())
        for each in range(2):
            here.stop(Role.REPLICA, each)
        here.start(Role.REPLICA, 1 - index)
        assert call(here, pids, "read") == [*first, told]


@pytest.mark.parametrize("method", ["in_cache", "silently"])
def test_what_the_leader_has_in_a_cache_or_a_class_attribute_stays_true(
    method: str, caplog: pytest.LogCaptureFixture
) -> None:
    with members(replicas=2, **STEADY) as two:
        remembering = two.client.call(creation(Remembering)).object_id
        call(two, remembering, method)
        told = two.client.call(calling(remembering, "tell"), readonly=True)

        cls = type(followers_object(two, remembering))
        assert told in (cls.pid, *cls.in_cache.__globals__["first_pid"].entries.values())
        assert caplog.text.count(" has differed between executions") == 1
        assert quarantined(two) == [set()] * 2
