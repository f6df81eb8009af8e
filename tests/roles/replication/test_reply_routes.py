"""Which clients get a reply, and whether there is room for it."""

from __future__ import annotations

from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import ShowOutput
from concoord_ray.roles.replication.reply_routes import ClientOutbox, ReplyRoutes

CLIENT = Member(Role.CLIENT, 0, 1)
GATEWAY = Member(Role.GATEWAY, 0, 2)


def test_there_is_room_for_a_reply_unless_all_of_its_clients_are_crowded() -> None:
    outbox = ClientOutbox()
    routes = ReplyRoutes(outbox)
    routes.by_call.update({(1, 1): [CLIENT], (1, 2): [CLIENT, GATEWAY], (1, 3): []})
    outbox.congested.add(CLIENT)
    assert [routes.has_capacity_for((1, seq)) for seq in (1, 2, 3)] == [False, True, True]


def test_a_client_that_connects_again_is_in_none_of_its_old_routes() -> None:
    routes = ReplyRoutes(ClientOutbox())
    routes.by_call.update({(1, seq): [CLIENT, GATEWAY] for seq in range(1000)})
    routes.disconnected(CLIENT)
    assert routes.departed == {CLIENT}, "one client is not worth reading so many routes"
    routes.connected(CLIENT)
    assert routes.departed == set()
    assert list(routes.by_call.values()) == [[GATEWAY]] * 1000


def test_output_is_queued_only_for_a_client_that_is_connected_and_has_room() -> None:
    outbox = ClientOutbox()
    output = ShowOutput(b"text")
    assert not outbox.try_send(CLIENT, output)
    outbox.clients[CLIENT] = None
    assert outbox.try_send(CLIENT, output)
    outbox.congested.add(CLIENT)
    assert not outbox.try_send(CLIENT, output)
    assert outbox.messages == [(CLIENT, output)]
