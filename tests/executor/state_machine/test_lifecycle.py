"""Nobody loses an object while holding it, and reads tell which objects exist and who uses them."""

from __future__ import annotations

from functools import partial
from typing import Any

from concoord_ray.client.pagination import read_lock_table
from concoord_ray.objects import Lock
from concoord_ray.protocol.commands import Construct, Delete, EndSession, ListLockTable, ListObjects
from concoord_ray.protocol.reports import decode_lock_table, decode_session_lock_table
from tests.executor.state_machine.log import Client, Handle, Log, describe, refused, result


def test_a_held_lock_is_replaced_or_deleted_only_by_force() -> None:
    client = Log().open()
    free, held, other = (client.create(Lock) for _ in range(3))
    for each in (held, other):
        client.call(each, "acquire")
    commands = Construct(free, "main", b""), Delete(held, force=False), Construct(other, "main", b"")
    assert ["ObjectHeld" in describe(client.ask(each)) for each in commands] == [False, True, True]
    client.park(free, "acquire_all", [Handle(held)])
    assert [refused(each) for each in client.send(Delete(held))[:-1]] == ["NoSuchObject"]
    assert refused(client.ask(Delete(held))) == refused(client.log.look(ListObjects(family=held))) == "NoSuchObject"


def test_a_report_has_the_uses_of_all_sessions_or_of_one(log: Log, client: Client, other: Client) -> None:
    for each in (client, other, other):
        each.call(each.create(Lock), "acquire")
    report: Any = partial(read_lock_table, lambda command: result(log.look(command)))
    own = report(ListLockTable(9, other.session), decode_session_lock_table)
    whole = report(ListLockTable(9), decode_lock_table)
    assert [[use.object_id for use in each.used] for each in (whole, own)] == [[1, 2, 3], [2, 3]]
    assert decode_session_lock_table(result(client.ask(EndSession(other.session, 9)))) == own
    assert refused(log.look(ListLockTable(9, other.session))) == "ConfigurationError"
