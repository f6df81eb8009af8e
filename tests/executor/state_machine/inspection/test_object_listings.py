"""Listings of the objects, page by page."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from concoord_ray.client.pagination import count_keys, list_all
from concoord_ray.objects import Counter
from concoord_ray.protocol.callers import Creator
from concoord_ray.protocol.commands import (
    Delete,
    ListObjects,
    decode_plain,
)
from concoord_ray.protocol.reports import ListedObject
from tests.executor.state_machine.families.test_families import ask, family
from tests.executor.state_machine.log import Client, Log, creation, result


def test_a_listing_has_each_lasting_object_once_while_others_come_and_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.executor.state_machine.inspection.object_listings._PAGE_IDS", 3)
    monkeypatch.setattr("concoord_ray.executor.state_machine.tables.object_table._SPARE_IDS", 3)
    log = Log()
    client = log.open()
    ids = {str(number): client.create(Counter, name=str(number)) for number in range(20)}
    kept = []

    def read_page(command: Any) -> Any:
        page = result(log.look(command))
        for name in [str(number) for number in range(20) if number % 4]:
            client.ask(Delete(ids[name]))
            kept.append(len(log.machines[0].objects._ids))
            ids[name] = client.create(Counter, name=name)
        return page

    assert [int(name) for _, name in list_all(read_page, ListObjects())] == [0, 1, 2, 4, 8, 12, 16]
    assert (min(kept), max(kept)) == (19, 2 * 19 + 3), "the ids of deleted objects are dropped, but many at a time"


def test_the_age_and_the_creator_of_an_object_survive_a_snapshot(log: Log, client: Client) -> None:
    log.pass_time(2.0)
    client.ask(msgspec.structs.replace(creation(Counter), creator=Creator("session/07", "night.py", 12)))
    log.pass_time(5.0)
    log.machines[0].restore(log.machines[1].snapshot())
    ((_, row),) = list_all(lambda command: result(log.look(command)), ListObjects(unnamed=True, details=True))
    assert msgspec.convert(row, ListedObject) == ListedObject(1, None, "Counter", 3.0, "07", "night.py", 12)


def test_a_page_ends_with_the_name_that_fills_it(log: Log, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.executor.state_machine.inspection.object_listings._PAGE_CHARACTERS", 2)
    for name in ("d", None, "b", "c", "a"):
        client.create(Counter, name=name)
    commands = ListObjects(), ListObjects(True, 1, 4), ListObjects(after=4), ListObjects(after=5)
    pages = (decode_plain(result(log.look(each))) for each in commands)
    expected = [([1, 3, 4], 4, 6), ([2, 3], 0, 4), ([5], 0, 6), ([], 0, 6)]
    assert [([each for each, _ in found], after, below) for found, after, below in pages] == expected


def test_a_listing_can_be_limited_to_a_text_in_the_name_or_class(log: Log, client: Client) -> None:
    for name in ("Hits", "misses", None):
        client.create(Counter, name=name)

    def ids_with(text: str) -> list[int]:
        listed = list_all(lambda command: result(log.look(command)), ListObjects(unnamed=True, containing=text))
        return [object_id for object_id, _ in listed]

    assert (ids_with("hiT"), ids_with("counter"), ids_with("none")) == ([1], [1, 2, 3], [])


@pytest.mark.parametrize("page_ids", [1, 3, 7, 100])
@pytest.mark.parametrize("counts", [True, False], ids=["counted", "listed by an older ensemble"])
def test_the_keys_of_a_family_are_counted_in_pages(
    log: Log, client: Client, monkeypatch: pytest.MonkeyPatch, page_ids: int, counts: bool
) -> None:
    monkeypatch.setattr("concoord_ray.executor.state_machine.inspection.object_listings._COUNTED_IDS", page_ids)
    families = [family(client, Counter, name=name) for name in ("few", "many", "none")]
    for key in range(9):
        ask(client, families[key % 3 > 0], key, "increment")
        client.ask(Delete(client.create(Counter)))

    def read_page(command: ListObjects) -> Any:
        return result(log.look(msgspec.structs.replace(command, counts=counts)))

    assert [count_keys(read_page, each) for each in families] == [3, 6, 0]
