"""The names and ids of objects."""

from __future__ import annotations

import msgspec

from concoord_ray.objects import Counter, Lock
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    Delete,
    Lookup,
    ObjectInfo,
    decode_refusal,
)
from concoord_ray.runtime.methods import method_flags
from tests.executor.state_machine.log import Client, Log, creation, error, refused, result
from tests.executor.state_machine.samples import Register


def test_an_object_is_found_by_its_name_until_it_is_deleted(log: Log, client: Client) -> None:
    counter = client.create(Counter, 5, name="hits")
    found = result(log.look(Lookup("hits")))
    assert found == ObjectInfo(counter, "hits", "Counter", method_flags(Counter), about=found.about)
    client.send(Delete(counter))
    assert refused(log.look(Lookup("hits"))) == "NoSuchObject"
    assert client.create(Counter, name="hits") > counter


def test_names_are_unique(client: Client) -> None:
    counter = client.create(Counter, 5, name="hits")
    assert refused(client.ask(creation(Counter, name="hits"))) == "ObjectExists"
    info = result(client.ask(creation(Counter, 99, name="hits", get_if_exists=True)))
    assert info.object_id == counter
    assert client.call(counter, "increment") == 6


def test_get_if_exists_finds_other_versions_of_a_class_but_no_other_class(client: Client) -> None:
    client.create(Counter, 5, name="hits")

    def ask(origin: str) -> Reply:
        asked = creation(Lock, name="hits", get_if_exists=True)
        return client.ask(msgspec.structs.replace(asked, class_id=b"another version", origin=origin))

    module = Counter.__module__
    for same in (f"{module}.Counter", "__main__.Counter", ""):
        assert result(ask(same)).class_name == "Counter"
    for other in (f"{module}.Lock", "elsewhere.Counter", "__main__.Lock", f"{module}.Outer.Counter", "Counter"):
        reply = ask(other)
        assert refused(reply) == "ObjectExists"
        assert f"'hits' is a {module}.Counter, not a {other}" in decode_refusal(reply.payload).message
    client.send(Delete(1))
    assert result(ask(f"{module}.Lock")).class_name == "Lock"


def test_object_ids_are_never_reused(client: Client) -> None:
    seen = set()
    for _ in range(3):
        one = client.create(Counter)
        assert error(client.ask(creation(Register, "fail"))).args == ("no such register",)
        client.send(Delete(one))
        seen.add(one)
    assert len(seen) == 3
