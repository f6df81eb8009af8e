"""Without ``storage=``, an ensemble survives the end of all its members, also after their directory was removed."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from concoord_ray.objects import Counter
from concoord_ray.paxos.messages import Role
from tests.integration.waiting import until
from tests.machine.log import calling
from tests.support.members import members


@pytest.mark.parametrize("is_removed", [False, True])
def test_all_members_restart_with_their_data(is_removed: bool) -> None:
    with members(acceptors=3, replicas=2, snapshot_log_bytes=1000, truncate_slots=5, disk_retry_s=0.05) as here:
        increment, scratch = calling(here.create(Counter).object_id, "increment"), Path(here.scratch.name)
        for _ in range(100):
            here.client.call(increment)
        until(lambda: any(report.dropped_below for report in here.directory().members))
        if is_removed:
            shutil.rmtree(next(scratch.iterdir()).rename(scratch / "removed"), ignore_errors=True)
            until(lambda: len([*scratch.glob("*/*/journal"), *scratch.glob("*/*/snapshot-*[0-9]")]) == 5)
        everybody = [key for key in here.roles if key[0] is not Role.REGISTRY]
        for member in everybody:
            here.stop(*member)
        for member in everybody:
            here.start(*member)
        assert here.client.call(increment) == 101
        assert not any(report.data_fault for report in here.directory().members)


def test_an_acceptor_that_lost_its_journal_does_not_find_its_incarnation_in_another_directory() -> None:
    with members() as here:
        first = here.boot(Role.ACCEPTOR, 1).data_directory(here.scratch.name)
        second = first.with_name(f"{first.name}.2")
        for empty in (first, second):
            empty.mkdir()
        here.start(Role.ACCEPTOR, 1)
        before = here.roles[Role.ACCEPTOR, 1].participant.me
        here.stop(Role.ACCEPTOR, 1)
        shutil.rmtree(second)  # The later directory was the one in use.
        here.start(Role.ACCEPTOR, 1)
        assert here.roles[Role.ACCEPTOR, 1].participant.me != before
