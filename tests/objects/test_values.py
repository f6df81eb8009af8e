"""Values and collections: Counter, AtomicLong, AtomicReference, Map and Set."""

from __future__ import annotations

from collections import deque
from typing import Any

import pytest

from concoord_ray.objects import (
    AtomicLong,
    AtomicReference,
    Counter,
    Map,
    Set,
)
from tests.objects.calls import Story


def test_a_counter_counts_up_and_down() -> None:
    story = Story(Counter, 10)
    assert [story.call("a", "increment"), story.call("b", "increment", 5)] == [11, 16]
    assert [story.call("a", "decrement"), story.call("b", "decrement", by=15)] == [15, 0]
    assert story.read("getvalue") == Story(Counter).read("getvalue") == 0


@pytest.mark.parametrize("by", [0.5, 1.0, "x", None])
@pytest.mark.parametrize("method", ["increment", "decrement"])
def test_a_counter_refuses_a_step_that_is_no_integer(method: str, by: object) -> None:
    story = Story(Counter, 1)
    assert type(story.fails("a", method, by)) is TypeError
    assert story.read("getvalue") == 1


class Byte:
    """An integer of another library, as NumPy's."""

    def __index__(self) -> int:
        return 127


def test_a_counter_accepts_integers_of_other_types() -> None:
    story = Story(Counter, Byte())
    assert story.call("a", "increment", Byte()) == 254
    with pytest.raises(AssertionError, match="TypeError"):
        Story(Counter, 0.5)


def test_a_counter_works_outside_of_an_ensemble() -> None:
    counter = Counter(1)
    counter.increment()
    assert repr(counter) == "<Counter value=2>"


def test_an_atomic_long_returns_the_value_before_or_after_an_addition() -> None:
    story = Story(AtomicLong, 10)
    assert [story.call("a", "add_and_get", 5), story.call("a", "get_and_add", 5)] == [15, 15]
    assert [story.call("a", "increment_and_get"), story.call("a", "get_and_increment")] == [21, 21]
    assert [story.call("a", "decrement_and_get"), story.call("a", "get_and_decrement")] == [21, 21]
    assert story.read("get") == 20


@pytest.mark.parametrize(
    ("method", "args"),
    [
        ("set", (0.5,)),
        ("get_and_set", ("1",)),
        ("add_and_get", (0.5,)),
        ("compare_and_set", (10, None)),
        ("alter_and_get", (float,)),
        ("get_and_alter", (str,)),
    ],
)
def test_an_atomic_long_refuses_a_value_that_is_no_integer(method: str, args: Any) -> None:
    story = Story(AtomicLong, 10)
    assert isinstance(story.fails("a", method, *args), TypeError)
    assert story.read("get") == 10


@pytest.mark.parametrize(("cls", "one", "other"), [(AtomicLong, 1, 2), (AtomicReference, ["a"], {"b": None})])
def test_compare_and_set_replaces_only_the_expected_value(cls: type, one: Any, other: Any) -> None:
    story = Story(cls, one)
    assert story.call("a", "compare_and_set", other, other) is False
    assert story.read("get") == one
    assert story.call("a", "compare_and_set", one, other) is True
    assert story.call("a", "get_and_set", one) == other
    assert story.call("a", "set", other) is None
    assert story.read("get") == other


def test_an_atomic_reference_is_changed_by_a_function() -> None:
    story = Story(AtomicReference, (1,))
    assert story.call("a", "alter_and_get", lambda value: (*value, 2)) == (1, 2)
    assert story.call("a", "get_and_alter", lambda value: (*value, 3)) == (1, 2)
    assert story.call("a", "apply", len) == 3
    assert Story(AtomicReference).read("get") is None


def test_a_function_alters_an_item_of_a_map_and_leaves_its_time_to_live() -> None:
    story = Story(Map, {"brief": 5}, ttl=10)
    assert [story.call("x", "alter_and_get", "new", lambda n: n + 1, 0) for _ in range(2)] == [1, 2]
    story.passes(9)
    assert story.call("x", "alter_and_get", "brief", abs) == 5
    story.passes(1)
    assert story.call("x", "alter_and_get", "brief", repr) == "None"
    story.call("x", "set_ttl", "brief", 0.001)
    story.passes(0.002)  # It has expired, but is not removed yet.
    assert story.call("x", "alter_and_get", "brief", repr) == "None"
    story.passes(60)
    assert story.read("items") == [("new", 2), ("brief", "None")]


@pytest.mark.parametrize("kind", [list, deque])
def test_a_function_changes_neither_the_history_of_a_map_nor_an_item_that_it_fails_on(kind: Any) -> None:
    story = Story(Map, {"a": kind([1]), "b": None})
    story.call("x", "version")
    for bad in (1, lambda items: items.append(9) + 1, lambda items: (each for each in items)):
        assert story.does("x", "alter_and_get", "a", bad, []) == {"x": TypeError}
    assert "give a function" in str(story.fails("x", "alter_and_get", "a", 1))
    story.call("x", "alter_and_get", "a", lambda items: items.append(2) or items)
    assert [each.value for each in story.call("x", "changes", 0)] == [kind([1]), None, kind([1, 2])]


def test_a_map_has_the_methods_of_dict() -> None:
    story = Story(Map, {"a": 1})
    story.call("x", "update", [("b", 2), ("c", 3)])
    assert story.call("x", "setdefault", "a", 9) == 1
    assert story.call("x", "setdefault", "d") is None
    assert story.call("x", "pop", "c") == 3
    assert story.call("x", "pop", "c", "gone") == "gone"
    assert isinstance(story.fails("x", "pop", "c"), KeyError)
    assert isinstance(story.fails("x", "set", [], 1), TypeError)
    assert story.read("keys") == ["a", "b", "d"]
    assert story.read("values") == [1, 2, None]
    assert story.read("items") == [("a", 1), ("b", 2), ("d", None)]
    assert story.read("size") == 3
    story.call("x", "clear")
    assert story.read("items") == []


def test_a_map_has_the_operators_of_dict() -> None:
    story = Story(Map, {"a": 1})
    story.call("x", "__setitem__", "b", 2)
    story.call("x", "__delitem__", "a")
    assert (story.call("x", "__getitem__", "b"), story.call("x", "__contains__", "a")) == (2, False)
    assert (story.read("__len__"), list(story.read("__iter__"))) == (1, ["b"])
    assert isinstance(story.fails("x", "__getitem__", "a"), KeyError)
    assert isinstance(story.fails("x", "__delitem__", "a"), KeyError)


def test_a_map_writes_an_entry_on_condition_of_its_old_value() -> None:
    story = Story(Map)
    assert story.call("x", "replace", "a", 1) is None
    assert story.call("x", "put_if_absent", "a", 1) is None
    assert story.call("x", "put_if_absent", "a", 2) == 1
    assert story.call("x", "replace", "a", 3) == 1
    assert story.call("x", "put", "a", 4) == 3
    assert story.call("x", "replace_if_same", "a", 3, 5) is False
    assert story.call("x", "replace_if_same", "a", 4, 5) is True
    assert story.read("items") == [("a", 5)]


def test_an_expired_entry_of_a_map_is_gone_for_reads_and_writes() -> None:
    story = Story(Map, {"stays": 0})
    story.call("x", "set", "a", 1, ttl=10)
    story.log.pass_time(9.9)
    assert story.session("x").call(story.object_id, "get", "a") == 1
    story.log.pass_time(0.1)
    assert [story.read(what) for what in ("keys", "values", "items", "size")] == [["stays"], [0], [("stays", 0)], 1]
    assert story.call("x", "get", "a", "gone") == "gone"
    assert story.call("x", "contains", "a") is False
    assert story.call("x", "set_ttl", "a", 10) is False
    assert isinstance(story.fails("x", "pop", "a"), KeyError)
    assert story.call("x", "replace", "a", 2) is None
    assert story.call("x", "put_if_absent", "a", 3) is None
    assert story.read("keys") == ["stays", "a"]


@pytest.mark.parametrize("method", ["set", "put", "replace"])
def test_each_write_of_a_map_entry_sets_its_time_to_live_anew(method: str) -> None:
    story = Story(Map, {"a": 1, "b": 1, "c": 1}, ttl=10)
    story.call("x", method, "a", 2, ttl=20)
    story.call("x", method, "b", 2)
    story.call("x", "set_ttl", "c", 30)
    story.log.pass_time(19)
    assert story.read("keys") == ["a", "b", "c"]
    story.log.pass_time(1)
    assert story.read("keys") == ["b", "c"]
    story.log.pass_time(100)
    assert story.read("keys") == ["b"]


@pytest.mark.parametrize("ttl", [0, -1, float("nan")])
def test_a_map_refuses_a_time_to_live_that_is_not_positive(ttl: float) -> None:
    story = Story(Map)
    assert isinstance(story.fails("x", "set", "a", 1, ttl=ttl), ValueError)
    assert story.read("size") == 0


@pytest.mark.parametrize("removal", [("clear",), ("pop", "a"), ("set", "a", 2)], ids=lambda removal: removal[0])
def test_a_time_to_live_ends_with_its_item(removal: tuple[Any, ...]) -> None:
    story = Story(Map, {"a": 1}, ttl=10)
    story.call("x", *removal)
    story.passes(11)
    assert story.log.applied.next_deadline_ns is None
    assert story.read("size") == (removal[0] == "set")


def test_a_map_entry_that_is_written_often_takes_no_more_memory() -> None:
    story = Story(Map)
    for n in range(100):
        story.call("x", "set", "heartbeat", n, ttl=1_000_000)
    instance = story.log.machines[0].objects.instances()[0][1]
    assert (len(instance._items), len(instance._expiry)) == (1, 1)


def test_a_set_has_members_that_may_expire() -> None:
    story = Story(Set, ["a"])
    assert [story.call("x", "add", "a"), story.call("x", "add", "b", ttl=5)] == [False, True]
    assert story.read("members") == {"a", "b"}
    assert [story.call("x", "discard", "a"), story.call("x", "discard", "a")] == [True, False]
    assert (story.call("x", "contains", "b"), story.read("size")) == (True, 1)
    story.log.pass_time(5)
    assert (story.call("x", "contains", "b"), story.read("size")) == (False, 0)
    story.call("x", "add", "c")
    story.call("x", "clear")
    assert story.read("members") == set()


def test_a_map_has_the_methods_of_hazelcasts_map() -> None:
    story = Story(Map, {"a": 1})
    story.call("x", "put_all", {"b": 2, "c": 3})
    assert [story.call("x", "contains_key", "b"), story.call("x", "contains_value", 9)] == [True, False]
    assert story.call("x", "get_all", ["a", "z"]) == {"a": 1}
    assert [story.call("x", "remove", "a"), story.call("x", "remove", "a")] == [1, None]
    assert [story.call("x", "remove_if_same", "b", 1), story.call("x", "remove_if_same", "b", 2)] == [False, True]
    assert (story.read("key_set"), story.read("entry_set"), story.read("is_empty")) == (["c"], [("c", 3)], False)
    story.call("x", "set", "c", 3, ttl=5)
    story.log.pass_time(5)
    assert story.read("is_empty") is True
    assert story.call("x", "remove_if_same", "c", 3) is False


def test_removing_an_unknown_member_of_a_set_raises() -> None:
    story = Story(Set)
    story.call("x", "update", ["a", "b"])
    story.call("x", "remove", "a")
    assert isinstance(story.fails("x", "remove", "a"), KeyError)
    assert story.read("members") == {"b"}


def test_a_map_looks_at_one_key_to_say_that_it_is_not_empty() -> None:
    hashed = set()

    class Key(int):
        def __hash__(self) -> int:
            hashed.add(int(self))
            return int(self)

    items = Map({Key(n): n for n in range(10)})
    hashed.clear()
    assert not items.is_empty()
    assert len(hashed) <= 1
