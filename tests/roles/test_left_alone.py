"""Members that were stopped, but whose actors Ray has not killed."""

from __future__ import annotations

import asyncio

import pytest

from concoord_ray.on_ray.cluster import actors
from concoord_ray.on_ray.cluster.actors import RoleActor
from concoord_ray.paxos.messages import Member, Role, View
from concoord_ray.roles.acceptor import AcceptorRole
from concoord_ray.roles.registry import RegistryRole
from concoord_ray.roles.replica import ReplicaRole
from tests.support.roles import NoDiscovery, boot, process_info

PATIENCE_S = 10.0


class Silent(NoDiscovery):
    """Implements ``messaging.member_directory.Discovery``: finds neither members nor a view."""

    async def view(self) -> View:
        await asyncio.Event().wait()
        raise AssertionError("it is cancelled")


@pytest.mark.parametrize("of", [AcceptorRole, ReplicaRole, RegistryRole])
def test_a_stopped_member_ends_its_process_if_it_is_not_killed(
    monkeypatch: pytest.MonkeyPatch, of: type[AcceptorRole] | type[ReplicaRole] | type[RegistryRole]
) -> None:
    """It can take part again only as a new process, since its connections are closed."""
    ended: list[Member] = []
    role = {AcceptorRole: Role.ACCEPTOR, ReplicaRole: Role.REPLICA, RegistryRole: Role.REGISTRY}[of]

    async def leave() -> Member:
        stopped = asyncio.Event()

        def end(member: Member, error: BaseException) -> None:
            ended.append(member)
            stopped.set()

        monkeypatch.setattr(actors, "exit_broken", end)
        monkeypatch.setattr(actors, "_KILLED_WITHIN_S", 0.25)
        actor = object.__new__(RoleActor)
        actor._role = of(boot(role), process_info(), Silent())
        await actor._role.start()
        await actor.stop()
        assert not ended
        await asyncio.wait_for(stopped.wait(), PATIENCE_S)
        return actor._role.messenger.me

    assert [asyncio.run(leave())] == ended
