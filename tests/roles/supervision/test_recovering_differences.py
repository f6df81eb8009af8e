"""An object that differs between the replicas comes through a recovery."""

from __future__ import annotations

import pytest

from concoord_ray.paxos.messages import Role
from tests.executor.state_machine.log import calling
from tests.integration.waiting import until
from tests.support.members import Members, members


class Tickets:
    """Stores addresses, which differ from process to process, and also gives them to its callers."""

    def __init__(self) -> None:
        self.issued: list[tuple[int, object]] = []

    def issue(self) -> int:
        ticket: list[int] = []
        self.issued.append((id(ticket), ticket))
        return id(ticket)

    def count(self) -> int:
        return len(self.issued)


def is_reported(ensemble: Members) -> bool:
    return all(report.divergences for report in ensemble.directory().members if report.member.role is Role.REPLICA)


@pytest.mark.parametrize("source", ["leader", "follower"])
def test_any_replica_that_is_left_gives_a_state_in_which_the_object_works(source: str) -> None:
    with members(replicas=2) as old:
        tickets = old.create(Tickets).object_id
        old.client.call(calling(tickets, "issue"))
        until(lambda: is_reported(old))
        for _ in range(3):  # The follower is not repaired again so soon.
            old.client.call(calling(tickets, "issue"))
        slot = max(old.applied_slots())
        until(lambda: min(old.applied_slots()) >= slot)
        replicas = [report for report in old.directory().members if report.member.role is Role.REPLICA]
        (kept,) = (report.member.index for report in replicas if report.is_leader == (source == "leader"))
        old.stop(Role.ACCEPTOR, 0)
        old.stop(Role.REPLICA, 1 - kept)
        old.roles[Role.REPLICA, 0] = old.roles.pop((Role.REPLICA, kept))  # The new members take the first one's state.
        until(lambda: old.roles[Role.REPLICA, 0]._core.announcer.leadership.leader_index is None)

        with members(replicas=2, after=old, is_recovery=True) as new:
            new.client.call(calling(tickets, "issue"))
            assert new.client.call(calling(tickets, "count")) == 5
            until(lambda: is_reported(new))
