"""Handles of Ray actors in replicated state, and in a caller that is not in their cluster."""

from __future__ import annotations

from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.runtime.pickling.ray_types.actor_handles import ActorHandle
from tests.executor.state_machine.restored import AlwaysRestoredLog


def handle(number: int, data: bytes = b"of Ray") -> ActorHandle:
    return ActorHandle(bytes([number]) * 16, "Server", "a former cluster", data)


class Balancer:
    def __init__(self, *servers: Any) -> None:
        self.loads = dict.fromkeys(servers, 0)

    def use(self, server: Any) -> tuple[int, list[Any]]:
        self.loads[server] += 1
        return self.loads[server], list(set(self.loads))


def test_handles_are_keys_by_their_actor_in_every_snapshot() -> None:
    client = AlwaysRestoredLog().open()
    balancer = client.create(Balancer, handle(1), handle(2))
    client.call(balancer, "use", handle(1))
    load, servers = client.call(balancer, "use", handle(1, b"other bytes"))
    assert (load, set(servers)) == (2, {handle(1), handle(2)})


@pytest.mark.usefixtures("concoord_local")
def test_a_handle_of_a_former_cluster_fails_only_when_it_is_called() -> None:
    servers = concoord.Map.remote({"old": handle(1), "method": handle(1).ping, "beside": 1})
    found = dict(servers.items())
    assert found == {"old": handle(1), "method": handle(1).ping, "beside": 1}
    with pytest.raises(ray.exceptions.ActorDiedError, match=r"Actor\(Server, 0101.*not in this process's Ray cluster"):
        ray.get(found["old"].ping.options(name="call").remote())
    with pytest.raises(ray.exceptions.ActorDiedError, match="another Ray cluster"):
        ray.get(servers.alter_and_get("old", lambda server: server.ping.remote()), timeout=60)


@pytest.mark.usefixtures("concoord_local")
def test_ray_client_is_told_to_use_a_task(monkeypatch: pytest.MonkeyPatch) -> None:
    servers = concoord.Map.remote({"stored": handle(1)})
    of_client = type("ClientActorHandle", (), {"__module__": "ray.util.client.common"})()  # The real one needs gRPC.
    with pytest.raises(TypeError, match="Use a task"):
        servers.set("new", of_client)
    monkeypatch.setattr("concoord_ray.on_ray.ray_private.actor_handles.is_ray_client", lambda: True)
    with pytest.raises(TypeError, match="Use a task"):
        servers["stored"].ping.remote()
