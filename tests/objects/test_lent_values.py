"""No change in place to a container's value is lost, half made, or hidden from watchers. Old slots keep their rules."""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.objects import AtomicReference, Lock, Map, Set
from concoord_ray.protocol.batches import OLDEST_RULES_VERSION, Batch
from concoord_ray.protocol.family_keys import CONFIGURE, CONTAINS, text_of_key
from concoord_ray.runtime.methods import readonly
from tests.executor.state_machine import log
from tests.executor.state_machine.families.test_families import family
from tests.executor.state_machine.restored import AlwaysRestoredLog
from tests.objects.calls import RestoredStory, Story, outcome


def history(story: Story) -> list[Any]:
    return [change.value for change in story.call("watcher", "changes", 0)]


@pytest.mark.parametrize(
    ("value", "function"),
    [
        ([1], lambda items: items.append(2)),
        ({1}, lambda items: items.add(1)),
        (deque([1]), lambda items: deque.append(items, 2)),
        ([float("inf")], list.clear),
    ],
)
def test_a_function_that_changes_its_argument_and_returns_none_is_refused(value: Any, function: Any) -> None:
    table, reference = Story(Map, {"k": value}), Story(AtomicReference, value)
    assert "returns None" in str(table.fails("a", "alter_and_get", "k", function))
    for method in ("alter_and_get", "get_and_alter"):
        assert "returns None" in str(reference.fails("a", method, function))
    assert table.read("values") == [value] == [reference.read("get")]


@pytest.mark.parametrize("value", [[1], [float("nan")], deque([1])])
def test_a_function_may_return_none_on_purpose(value: Any) -> None:
    story = Story(AtomicReference, value)
    assert story.call("a", "apply", len) == 1
    assert story.call("a", "alter_and_get", lambda old: None if old else old) is None


def test_a_reference_returns_the_old_value_and_rolls_back() -> None:
    story = RestoredStory(AtomicReference, [1])
    story.call("watcher", "version")
    assert story.call("a", "get_and_alter", lambda items: items.append(2) or items) == [1]
    for method in ("alter_and_get", "get_and_alter", "apply"):
        assert type(story.fails("a", method, lambda items: items.append(9) or 1 / 0)) is ZeroDivisionError
    assert [story.call("a", "apply", len), story.call("a", "apply", list.pop)] == [2, 2]
    assert (story.read("get"), history(story)) == ([1], [[1], [1, 2], [1]])


def test_alter_and_get_gives_its_ttl_only_to_a_new_key() -> None:
    story = Story(Map)
    counts = []
    for _ in range(5):
        counts.append(story.call("a", "alter_and_get", "user", lambda n: n + 1, 0, ttl=10))
        story.passes(6)
    story.passes(4)
    assert (counts, story.read("size")) == ([1, 2, 1, 2, 1], 0)


def test_put_if_absent_never_returns_none_for_a_present_key() -> None:
    story = Story(Map, {"empty": None})
    for key, value in ("new", None), ("empty", 1):
        assert type(story.fails("a", "put_if_absent", key, value)) is ValueError
    assert story.read("items") == [("empty", None)]


@pytest.mark.parametrize(("method", "n_added"), [("add", 1), ("add_if_absent", 4)])
def test_only_add_renews_a_ttl(method: str, n_added: int) -> None:
    story = Story(Set)
    added = []
    for _ in range(8):
        added.append(story.call("a", method, "alert", 3600))
        story.passes(1800)
    assert sum(added) == n_added


class Tags(Map[str, Any]):
    def tag(self, user: str, tag: str) -> None:
        self[user].append(tag)

    def start(self, user: str) -> None:
        self.setdefault(user, []).append("new")

    def tag_all_and_fail(self) -> None:
        for tags in self.values():
            tags.append("all")
        raise KeyError

    def look(self, user: str) -> int:
        return len(self[user])

    @readonly
    def count(self, user: str) -> int:
        return len(self[user])

    async def tag_slowly(self, user: str) -> None:
        tags = self[user]
        tags.append("first")
        await asyncio.sleep(1)
        tags.append("second")


@pytest.mark.parametrize("kind", [list, deque])
def test_watchers_hear_of_a_subclasss_changes_in_place(kind: Any) -> None:
    story = RestoredStory(Tags, {"ada": kind()})
    version = story.call("watcher", "version")
    story.does("watcher", "changes", version, key="ada")
    assert [story.call("a", "look", "ada"), story.call("a", "count", "ada")] == [0, 0]
    assert [change.value for change in story.does("a", "tag", "ada", "admin")["watcher"]] == [kind(["admin"])]
    story.call("a", "start", "bob")
    story.fails("a", "tag_all_and_fail")
    assert list(map(list, history(story))) == [[], ["admin"], [], ["new"], ["admin", "all"], ["new", "all"]]


def test_watchers_hear_of_changes_before_and_after_an_await() -> None:
    story = RestoredStory(Tags, {"ada": []})
    story.call("watcher", "version")
    story.waits("a", "tag_slowly", "ada")
    assert history(story) == [[], ["first"]]
    story.passes(2)
    assert history(story) == [[], ["first"], ["first", "second"]]


def used_key(client: log.Client, family_id: int, key: Any) -> Any:
    call = replace(log.calling(family_id, "locked"), family_keys=((family_id, text_of_key(key)),))
    return outcome(client.ask(call))


@pytest.mark.parametrize(("first", "other"), [(42, "42"), ("42", 42)])
def test_a_family_keeps_the_type_of_its_first_key(first: Any, other: Any) -> None:
    client = AlwaysRestoredLog().open()
    locks = family(client, Lock)
    assert used_key(client, locks, first) is False
    client.call(locks, CONFIGURE)
    assert [used_key(client, locks, other), used_key(client, locks, first)] == [TypeError, False]
    assert outcome(client.read(locks, CONTAINS, other)) is TypeError


@pytest.mark.parametrize(("key", "advice"), [(44.0, "int"), (44.5, "str"), (float("inf"), "str"), (True, "str")])
def test_a_whole_float_as_a_key_is_advised_to_become_an_integer(key: Any, advice: str) -> None:
    with pytest.raises(TypeError, match=rf"write {advice}\(key\)"):
        text_of_key(key)


def test_old_slots_keep_their_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "Batch", partial(Batch, rules_version=OLDEST_RULES_VERSION))
    tags = Story(Tags, {"ada": []})
    tags.call("watcher", "version")
    tags.call("a", "tag", "ada", "admin")
    assert tags.call("a", "alter_and_get", "ada", lambda items: items.append(1)) is None
    assert tags.call("a", "put_if_absent", "k", None) is None
    assert history(tags) == [["admin"], None, None]
    reference = Story(AtomicReference, [1])
    assert reference.call("a", "get_and_alter", lambda items: items.append(2) or items) == [1, 2]
    reference.fails("a", "apply", lambda items: items.append(3) or 1 / 0)
    assert reference.read("get") == [1, 2, 3]
    ports = Story(Set, [8000])
    assert ports.call("a", "add", 8000, ephemeral=True) is False
    client = log.Log().open()
    locks = family(client, Lock)
    monkeypatch.undo()
    client.call(locks, CONFIGURE)
    assert [used_key(client, locks, key) for key in (42, "42")] == [False, False]
