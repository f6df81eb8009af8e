"""Without ``storage=``, an ensemble survives the end of all its members, also after a fault of their disk."""

from __future__ import annotations

import contextlib
import errno
import shutil
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from concoord_ray.errors import OutcomeUnknown, Overloaded
from concoord_ray.objects import Counter
from concoord_ray.paxos.messages import Role
from concoord_ray.storage.disk import vote_log
from concoord_ray.storage.disk.durable_writes import replace_file
from tests.executor.state_machine.log import calling
from tests.integration.waiting import until
from tests.support.members import PATIENCE_S, Members, members

QUICK: dict[str, Any] = {"snapshot_log_bytes": 1000, "truncate_slots": 5, "heartbeat_interval_s": 0.02}


@pytest.mark.parametrize("is_removed", [False, True])
def test_all_members_restart_with_their_data(is_removed: bool) -> None:
    with members(acceptors=3, replicas=2, snapshot_log_bytes=1000, truncate_slots=5, disk_retry_s=0.05) as here:
        increment, temp_dir = calling(here.create(Counter).object_id, "increment"), Path(here.temp_dir.name)
        for _ in range(100):
            here.client.call(increment)
        until(lambda: any(report.dropped_below for report in here.directory().members))
        if is_removed:
            shutil.rmtree(next(temp_dir.iterdir()).rename(temp_dir / "removed"), ignore_errors=True)
            until(lambda: len([*temp_dir.glob("*/*/tail"), *temp_dir.glob("*/*/snapshot-*[0-9]")]) == 5)
        here.restart(Role.ACCEPTOR, Role.REPLICA)
        assert here.client.call(increment) == 101
        assert not any(report.data_fault for report in here.directory().members)


@contextlib.contextmanager
def no_snapshot_is_written(fault: str) -> Iterator[None]:
    has_ended = threading.Event()

    def write(*arguments: Any, **more: Any) -> None:
        if fault == "full":
            raise OSError(errno.ENOSPC, "No space left on device")
        assert has_ended.wait(PATIENCE_S)
        replace_file(*arguments, **more)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("concoord_ray.storage.disk.temp_snapshots.replace_file", write)
        patch.setattr("concoord_ray.storage.disk.temp_storage._STALLED_S", 0.05)
        try:
            yield
        finally:
            has_ended.set()


def test_the_log_is_kept_for_a_disk_that_is_briefly_full() -> None:
    with members(**QUICK) as here:
        increment = calling(here.create(Counter).object_id, "increment")
        with no_snapshot_is_written("full"):
            for _ in range(50):
                here.client.call(increment)
            until(lambda: any(report.data_fault for report in here.directory().members))
            assert not any(report.durable_slot for report in here.directory().members)
            here.restart(Role.ACCEPTOR, Role.REPLICA)
        assert here.client.call(increment) == 51


@pytest.mark.parametrize("fault", ["full", "stalled"])
def test_writes_are_refused_before_the_log_that_the_snapshots_need_is_dropped(fault: str) -> None:
    with members(**QUICK, disk_retry_s=0.01, max_log_bytes=4000, quorum_timeout_s=2.0) as here:
        increment = calling(here.create(Counter).object_id, "increment")
        with no_snapshot_is_written(fault):
            answers = call_until_refused(here, increment, Overloaded)
            assert has_enough_snapshots(here)
        until(lambda: not any(report.data_fault for report in here.directory().members))
        assert here.client.call(increment) == answers + 1


def test_a_full_disk_stops_calls_and_loses_none_that_was_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.roles.acceptor.ring_bytes_in", lambda _: 3000)
    with members(acceptors=3, quorum_timeout_s=2.0) as here:
        increment = calling(here.create(Counter).object_id, "increment")
        for is_killed in (False, True):
            before = here.client.call(increment)
            with monkeypatch.context() as patch:
                patch.setattr(vote_log, "write_at", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
                answered = before + call_until_refused(here, increment, OutcomeUnknown)
                assert any("No space" in report.data_fault for report in here.directory().members)
                if is_killed:
                    here.restart(Role.ACCEPTOR, Role.REPLICA)
            until(lambda: any(report.is_leader for report in here.directory().members))
            assert here.client.call(increment) - answered in (1, 2)


def call_until_refused(here: Members, command: Any, error: type[Exception]) -> int:
    """Return how many calls were answered."""
    for n_answered in range(500):
        try:
            here.client.call(command)
        except error:
            return n_answered
    raise AssertionError("no call was refused")


def has_enough_snapshots(here: Members) -> bool:
    """Return whether a snapshot on disk covers the part of the log that was dropped."""
    reports = here.directory().members
    return max(each.durable_slot for each in reports) >= max(each.dropped_below for each in reports)


def test_an_acceptor_that_lost_its_journal_does_not_find_its_incarnation_in_another_directory() -> None:
    with members() as here:
        first = here.boot(Role.ACCEPTOR, 1).data_directory(here.temp_dir.name)
        second = first.with_name(f"{first.name}.2")
        for empty in (first, second):
            empty.mkdir()
        here.start(Role.ACCEPTOR, 1)
        before = here.roles[Role.ACCEPTOR, 1].messenger.me
        here.stop(Role.ACCEPTOR, 1)
        shutil.rmtree(second)  # The later directory was the one in use.
        here.start(Role.ACCEPTOR, 1)
        assert here.roles[Role.ACCEPTOR, 1].messenger.me != before


class Spoiled:
    def spoil(self) -> None:
        self.numbers = (number for number in range(3))


def test_lost_acceptors_are_replaced_again_and_again_although_an_object_cannot_be_pickled() -> None:
    """A view change is complete only when snapshots have reached it, so the object must not prevent snapshots."""
    with members(acceptors=3, replicas=3) as here:
        increment, spoiled = calling(here.create(Counter).object_id, "increment"), here.create(Spoiled).object_id
        here.client.call(calling(spoiled, "spoil"))
        for index in range(3):
            here.stop(Role.ACCEPTOR, index)
            shutil.rmtree(here.boot(Role.ACCEPTOR, index).data_directory(here.temp_dir.name))
            here.start(Role.ACCEPTOR, index)
            until(partial(votes, here, index))
            assert here.client.call(increment) == index + 1
        assert {each.object_id for report in here.directory().members for each in report.quarantined} == {spoiled}


def votes(here: Members, index: int) -> bool:
    """Return whether an acceptor has joined a view."""
    return here.roles[Role.ACCEPTOR, index].messenger.local_report().view is not None
