"""Without ``storage=``, an ensemble survives the end of all its members, also after their directory was removed."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path

import pytest

from concoord_ray.objects import Counter
from concoord_ray.paxos.messages import Role
from tests.integration.waiting import until
from tests.machine.log import calling
from tests.support.members import Members, members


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


class Spoiled:
    def spoil(self) -> None:
        self.numbers = (number for number in range(3))


@pytest.mark.slow
def test_lost_acceptors_are_replaced_again_and_again_although_an_object_cannot_be_pickled() -> None:
    """A view change is complete only when snapshots have reached it, so the object must not prevent snapshots."""
    with members(acceptors=3, replicas=3) as here:
        increment, spoiled = calling(here.create(Counter).object_id, "increment"), here.create(Spoiled).object_id
        here.client.call(calling(spoiled, "spoil"))
        for index in range(3):
            here.stop(Role.ACCEPTOR, index)
            shutil.rmtree(here.boot(Role.ACCEPTOR, index).data_directory(here.scratch.name))
            here.start(Role.ACCEPTOR, index)
            until(partial(votes, here, index))
            assert here.client.call(increment) == index + 1
        assert {each.object_id for report in here.directory().members for each in report.quarantined} == {spoiled}


def votes(here: Members, index: int) -> bool:
    """Return whether an acceptor has joined a view."""
    return here.roles[Role.ACCEPTOR, index].participant.own_report().view is not None
