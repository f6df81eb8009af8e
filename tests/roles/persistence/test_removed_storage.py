"""With ``storage=``, members write their files again if these are removed, and report it if they cannot."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from concoord_ray.objects import Counter
from concoord_ray.paxos.messages import Role
from concoord_ray.roles import acceptor
from concoord_ray.roles.persistence import log_writer
from concoord_ray.storage.disk.decided_log_files import read_saved
from tests.executor.state_machine.log import calling
from tests.integration.waiting import until
from tests.support.members import Members, members


@pytest.fixture(autouse=True)
def _quick_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acceptor, "_CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(log_writer, "WRITE_INTERVAL_S", 0.05)


def faults(here: Members) -> list[str]:
    return [report.data_fault for report in here.directory().members if report.data_fault]


def reach(directory: Path) -> int:
    saved = read_saved(directory) if directory.exists() else None
    return 0 if saved is None else saved.next_slot


def test_an_ensemble_restarts_from_files_that_it_has_written_again(tmp_path: Path) -> None:
    storage = tmp_path / "storage"
    with members(acceptors=3, replicas=2, storage=str(storage), snapshot_log_bytes=1000, truncate_slots=5) as here:
        increment = calling(here.create(Counter).object_id, "increment")
        for _ in range(50):
            here.client.call(increment)
        until(lambda: any(report.dropped_below for report in here.directory().members))
        voters = [here.roles[Role.ACCEPTOR, index].messenger.me for index in range(3)]
        with here.paused():
            shutil.rmtree(storage.rename(tmp_path / "removed"))
        for _ in range(50):
            here.client.call(increment)
        slot = max(here.applied_slots())
        until(lambda: all(reach(here.boot(Role.REPLICA, index).data_directory()) >= slot for index in range(2)))
        until(lambda: len(list(storage.glob("*/*/acceptor-?/watermark"))) == 3 and not faults(here))
        here.restart(Role.ACCEPTOR, Role.REPLICA)
        assert here.client.call(increment) == 101
        assert [here.roles[Role.ACCEPTOR, index].messenger.me for index in range(3)] == voters


def test_members_report_a_directory_that_they_cannot_make_again_and_go_on(tmp_path: Path) -> None:
    storage = tmp_path / "storage"
    with members(storage=str(storage)) as here:
        increment = calling(here.create(Counter).object_id, "increment")
        with here.paused():
            shutil.rmtree(storage)
            storage.touch()
        until(lambda: len(faults(here)) == 2)
        assert all(str(storage) in fault for fault in faults(here))
        assert here.client.call(increment) == 1
        storage.unlink()
        slot = max(here.applied_slots())
        until(lambda: not faults(here) and reach(here.boot(Role.REPLICA, 0).data_directory()) >= slot)


def test_an_acceptor_makes_no_second_copy_of_data_that_were_only_moved(tmp_path: Path) -> None:
    """One of the copies would forget promises."""
    with members(storage=str(tmp_path)) as here:
        here.create(Counter)
        directory = here.boot(Role.ACCEPTOR, 0).data_directory()
        directory.rename(tmp_path / "moved")
        assert until(lambda: faults(here)) == [f"{directory} was moved, or other files have taken its place"]
        assert not directory.exists()
        (tmp_path / "moved").rename(directory)
        until(lambda: not faults(here))
