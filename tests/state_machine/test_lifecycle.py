"""Nobody loses an object while holding it, and reads tell which objects exist and who uses them."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from concoord_ray.client.pagination import all_uses
from concoord_ray.objects import Lock
from concoord_ray.protocol.commands import RULES_0_1, RULES_0_2, Construct, Delete, EndSession, ListObjects, ListUses
from concoord_ray.protocol.reports import decode_session_uses, decode_uses
from tests.state_machine.log import Client, Handle, Log, describe, refused, result


@pytest.mark.parametrize("rules_version", [RULES_0_1, RULES_0_2])
def test_a_held_lock_is_replaced_or_deleted_only_by_force_or_in_a_log_of_the_first_release(
    monkeypatch: pytest.MonkeyPatch, rules_version: int
) -> None:
    monkeypatch.setattr("tests.state_machine.log.RULES_VERSION", rules_version)
    client, is_first = Log().open(), rules_version == RULES_0_1
    free, held, other = (client.create(Lock) for _ in range(3))
    for each in (held, other):
        client.call(each, "acquire")
    commands = Construct(free, "main", b""), Delete(held, force=False), Construct(other, "main", b"")
    assert ["ObjectHeld" in describe(client.ask(each)) for each in commands] == [False, True, not is_first]
    client.park(free, "acquire_all", [Handle(held)])
    assert [refused(each) for each in client.send(Delete(held))[:-1]] == ["NoSuchObject"] * (not is_first)
    assert refused(client.ask(Delete(held))) == refused(client.log.look(ListObjects(family=held))) == "NoSuchObject"


def test_a_report_has_the_uses_of_all_sessions_or_of_one(log: Log, client: Client, other: Client) -> None:
    for each in (client, other, other):
        each.call(each.create(Lock), "acquire")
    report: Any = partial(all_uses, lambda command: result(log.look(command)))
    own = report(ListUses(9, other.session), decode_session_uses)
    whole = report(ListUses(9), decode_uses)
    assert [[use.object_id for use in each.used] for each in (whole, own)] == [[1, 2, 3], [2, 3]]
    assert decode_session_uses(result(client.ask(EndSession(other.session, 9)))) == own
    assert refused(log.look(ListUses(9, other.session))) == "ConfigurationError"
