"""A family's blueprint: what each key is constructed with, and which objects count as new."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

import concoord_ray as concoord
from concoord_ray.client.pagination import list_all
from concoord_ray.executor.state_machine.inspection.object_listings import list_page
from concoord_ray.objects import Barrier, Counter, Map, Queue
from concoord_ray.objects.locks import Lock
from concoord_ray.objects.semaphores import Semaphore
from concoord_ray.protocol.commands import Acknowledge, ListObjects
from concoord_ray.protocol.family_keys import CONFIGURE, CONTAINS, IDLE_TTL
from tests.executor.state_machine.families.test_families import ask, family, id_of, idle, names, of_key
from tests.executor.state_machine.lifecycle.test_reinstate import copy_of, reinstated
from tests.executor.state_machine.log import Client, Handle, Log, calling, creation, error, result
from tests.executor.state_machine.restored import AlwaysRestoredLog


@pytest.fixture
def client() -> Client:
    return AlwaysRestoredLog().open()


class Note:
    def __init__(self, lines: Any = None, counter: Any = None) -> None:
        self.lines, self.counter, self.key = lines, counter, concoord.key()

    async def write(self) -> tuple[list[int], int]:
        self.lines.append(self.key)
        return self.lines, await self.counter.increment.remote()

    @concoord.readonly
    def whose(self) -> Any:
        return concoord.key()


def test_each_key_has_its_own_copy_of_the_arguments_and_their_handles_name_one_object(client: Client) -> None:
    notes = family(client, Note, [], Handle(client.create(Counter)))
    assert [client.finish(of_key(notes, key, "write")) for key in (1, 2, 1)] == [([1], 1), ([2], 2), ([1, 1], 3)]
    client.call(notes, CONFIGURE, [0], counter=Handle(client.create(Counter, 10, name="other")))
    assert [client.finish(of_key(notes, key, "write")) for key in (2, 3, 4)] == [
        ([2, 2], 4),
        ([0, 3], 11),
        ([0, 4], 12),
    ]


def test_keys_know_their_names_and_are_found_without_being_created(client: Client) -> None:
    notes = family(client, Note)
    client.create(Counter, name="no key")
    assert [ask(client, notes, key, "whose") for key in (1, 2, 3)] == [1, 2, 3]
    assert [result(client.read(notes, CONTAINS, key)) for key in (1, 4)] == [True, False]
    assert isinstance(error(client.read(notes, CONTAINS, "1")), TypeError)
    read_page = partial(list_page, client.log.machines[0].objects)
    assert [key for _, key in list_all(read_page, ListObjects(family=notes))] == list("123")
    assert isinstance(error(client.ask(calling(id_of(client.log, "no key"), CONTAINS, 1))), AttributeError)


@pytest.mark.parametrize(("cls", "bad", "kind"), [(Note, (1, 2, 3), TypeError), (Barrier, (0,), ValueError)])
def test_bad_arguments_are_refused_before_any_key_is_called(client: Client, cls: type, bad: Any, kind: type) -> None:
    assert isinstance(error(client.ask(replace(creation(cls, *bad, name="all"), is_family=True))), kind)
    assert isinstance(error(client.ask(calling(family(client, cls, 1), CONFIGURE, *bad))), kind)


def test_an_object_goes_when_it_is_like_a_new_one_of_its_own_time_unless_it_was_given_settings(client: Client) -> None:
    class Later(Semaphore):
        def _is_as_new(self, new: Any) -> bool:
            return super()._is_as_new(new)

    semaphores = family(client, Semaphore, 1, idle_ttl_s=800)
    for key in range(3):
        ask(client, semaphores, key, "acquire")
    for value in (2, 3):
        client.call(semaphores, CONFIGURE, value)
    client.upgrade(semaphores, Later)
    record = client.log.machines[1].objects[semaphores]
    assert record.info.given == {"value": "3", "holders_only": "False", IDLE_TTL: "800"}
    assert record.instance.idle_ttl_s == 800
    ask(client, semaphores, 1, "resize", 1)
    for key in range(3):
        ask(client, semaphores, key, "release")
    assert [ask(client, semaphores, key, "value") for key in range(3)] == [3, 1, 3]
    assert names(client.log) == ["all", "all[1]"]
    keyed = client.log.machines[0].state.keyed_objects
    keyed.pin({pinned := id_of(client.log, "all[1]")})
    assert keyed.template(99) is keyed.unused_instance(99) is keyed.unused_instance(pinned) is None


def test_a_users_constructor_runs_only_for_a_key_whose_object_must_be_picklable(client: Client) -> None:
    class Lazy:
        def __init__(self) -> None:
            self.rows = (each for each in range(int(concoord.key())))

    assert "generator" in str(error(client.ask(of_key(family(client, Lazy), 1, "any"))))


def test_a_map_that_begins_with_items_stays_when_it_is_empty_and_its_copy_is_listed(client: Client) -> None:
    ask(client, family(client, Map, {1: 1}), 1, "clear")
    assert ask(client, reinstated(client, copy_of(client.log, "all")), 1, "size") == 0
    assert names(client.log) == ["all", "all[1]", "copy", "copy[1]"]


def test_a_subclass_stays_unless_it_says_itself_when_it_is_as_new(client: Client) -> None:
    class Counting(Lock):
        count = 0

        def note(self, by: int) -> None:
            self.count += by

    class Declaring(Counting):
        def _is_as_new(self, new: Any) -> bool:
            return self.count == 0 and super()._is_as_new(new)

    for cls in (Counting, Declaring):
        locks = family(client, cls, name=cls.__name__)
        for by in (0, 1):
            ask(client, locks, by, "note", by)
    assert names(client.log) == ["Counting", "Counting[0]", "Counting[1]", "Declaring", "Declaring[1]"]


def test_idle_keys_that_refer_only_to_each_other_go_together() -> None:
    client = Log().open()
    ask(client, family(client, Queue, idle_ttl_s=8), 1, "put", given=(2,))
    client.ask(Acknowledge(), (1, client.seq))
    assert idle(client.log, 10) == []
