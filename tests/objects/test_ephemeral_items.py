"""An ephemeral item of a map or set ends as a lock of its writer would."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray import Change, IdempotencyError, ObjectHeld
from concoord_ray.objects import Map, Set, values
from concoord_ray.protocol.applied import TimerRaised
from concoord_ray.protocol.commands import CallKey, CloseSession
from concoord_ray.runtime.methods import blocking, readonly
from concoord_ray.runtime.timer import call_later
from tests.executor.state_machine.families.test_families import ask, family, names
from tests.executor.state_machine.log import Log, calling, error
from tests.objects.calls import RestoredStory, Story


def holdings(story: Story) -> int:
    return sum(len(session.holdings) for session in story.log.machines[0].state.sessions.values())


@pytest.mark.parametrize(
    ("cls", "before", "write"),
    [
        *((Map, {}, (method, "k", 1)) for method in ("set", "put", "put_if_absent", "setdefault")),
        (Map, {}, ("update", {"k": 1})),
        (Map, {"k": 0}, ("replace", "k", 1)),
        (Map, {"k": 0}, ("replace_if_same", "k", 0, 1)),
        (Map, {"k": 0}, ("set_ttl", "k", None)),
        (Map, {}, ("alter_and_get", "k", abs, 1)),
        (Set, (), ("add", "k")),
        (Set, (), ("add_if_absent", "k")),
        (Set, (), ("update", ["k"])),
    ],
)
def test_every_write_that_takes_a_ttl_can_be_ephemeral(cls: type, before: Any, write: tuple[Any, ...]) -> None:
    story = RestoredStory(cls, before)
    story.call("server", *write, ephemeral=True)
    assert story.read("size") == 1
    story.ends("server")
    assert story.read("size") == 0


@pytest.mark.parametrize(("cls", "items"), [(Map, {"k": 1}), (Set, ["k"])])
def test_a_constructors_items_end_with_the_creator(cls: type, items: Any) -> None:
    story = RestoredStory(cls, items, ephemeral=True)
    story.call("creator", "update", {"later": 1})
    story.ends("creator")
    assert list(story.read("__iter__")) == ["later"]


def test_an_item_ends_with_its_ray_task_and_watchers_see_a_deletion() -> None:
    story = RestoredStory(Map)
    for caller in ("main", "1@one", "1@two"):
        story.does(f"server:{caller}", "set", caller, 1, ephemeral=True)
    story.does("router", "changes", 3)
    assert story.end("server", "one") == {"router": [Change(4, "1@one", None, deleted=True)]}
    story.does("server:1@one", "set", "late", 1, ephemeral=True)
    assert story.read("keys") == ["main", "1@two"]


@pytest.mark.parametrize("is_ephemeral", [False, True])
def test_a_later_write_takes_the_key_over(is_ephemeral: bool) -> None:
    story = RestoredStory(Map)
    story.call("old", "set", "k", "old", ephemeral=True)
    story.call("new", "set", "k", "new", ephemeral=is_ephemeral)
    assert holdings(story) == is_ephemeral
    story.ends("old")
    assert story.read("values") == ["new"]
    story.ends("new")
    assert story.read("values") == ([] if is_ephemeral else ["new"])


def test_an_add_takes_no_element_from_its_owner() -> None:
    story = RestoredStory(Set, ["permanent"])
    story.call("dead", "add", "orphan", ephemeral=True)
    story.ends("dead")
    story.call("winner", "add", "expired", 1, ephemeral=True)
    story.call("winner", "update", ["port", "handed over"], ephemeral=True)
    for task in ("1@one", "1@two"):  # The worker may not have reported the end of its first task yet.
        assert story.does(f"worker:{task}", "add", "reused", ephemeral=True) == {f"worker:{task}": task == "1@one"}
    story.passes(1)
    added = [story.call("loser", "add", each, ephemeral=True) for each in ("new", "new", "orphan", "expired")]
    assert added == [True, False, True, True]
    for member, options in ("permanent", {"ephemeral": True}), ("port", {"ephemeral": True}), ("port", {"ttl": 1}):
        assert type(story.fails("loser", "add", member, **options)) is ObjectHeld
    assert story.call("loser", "add_if_absent", "port", ephemeral=True) is False
    story.call("loser", "update", ["handed over"], ephemeral=True)
    story.ends("loser")
    story.passes(2)
    assert story.read("members") == {"permanent", "port", "reused"}


@pytest.mark.parametrize("call", [("put_if_absent", "k", 5), ("setdefault", "k"), ("alter_and_get", "k", abs)])
def test_an_item_keeps_its_writer_if_it_is_altered_or_not_written(call: tuple[Any, ...]) -> None:
    story = Story(Map)
    story.call("server", "set", "k", 1, ephemeral=True)
    story.call("other", *call)
    story.ends("other")
    assert story.read("size") == 1
    story.ends("server")
    assert story.read("size") == 0


@pytest.mark.parametrize("removal", [("clear",), ("pop", "k"), ("size",)], ids=["clear", "pop", "ttl"])
def test_a_writer_holds_nothing_once_its_item_is_gone(removal: tuple[Any, ...]) -> None:
    story = Story(Map)
    story.call("server", "set", "k", 1, ttl=5 if removal == ("size",) else None, ephemeral=True)
    story.call("other", *removal)
    story.passes(6)
    assert (holdings(story), story.read("size")) == (0, 0)


class Registry:
    def __init__(self) -> None:
        self.servers = values.Map[str, int]()

    def join(self, name: str) -> None:
        self.servers.set(name, 1, ephemeral=True)

    def join_later(self, name: str) -> None:
        call_later(1, self.join, name)

    @readonly
    def sneak_in(self) -> None:
        self.join("a read")

    @blocking
    def next_change(self) -> Any:
        return self.servers.changes(self.servers.version(), None)

    def count(self) -> int:
        return len(self.servers)


def test_a_map_in_a_users_class_has_the_methods_caller_as_its_writer() -> None:
    story = RestoredStory(Registry)
    story.call("server", "join", "a")
    story.waits("router", "next_change")
    assert [change.key for change in story.ends("server")["router"]] == ["a"]
    assert story.call("router", "count") == 0


def test_a_timer_a_read_and_an_idempotent_call_write_no_ephemeral_item() -> None:
    story = Story(Registry)
    client = story.session("server")
    story.call("server", "join_later", "a")
    story.passes(1)
    assert "has none" in story.log.applied.events_of(TimerRaised)[0].traceback
    assert isinstance(error(client.read(story.object_id, "sneak_in")), TypeError)
    with_key = replace(calling(story.object_id, "join", "a"), key=CallKey("once", b""))
    assert isinstance(error(client.ask(with_key)), IdempotencyError)
    assert story.call("router", "count") == 0
    story.call("server", "join", "a")


def test_the_object_of_a_key_stays_as_long_as_its_ephemeral_item() -> None:
    log = Log()
    creator, server = log.open(), log.open()
    sets = family(creator, Set, idle_ttl_s=8)
    ask(server, sets, 1, "add", "a", ephemeral=True)
    for _ in range(30):
        log.pass_time(1.001)
    assert ask(creator, sets, 1, "members") == {"a"}
    server.send(CloseSession())
    assert ask(creator, sets, 1, "members") == set()
    assert "all[1]" not in names(log)


class Checked(values.Map[str, int]):
    def update(self, items: Any, ttl: float | None = None) -> None:
        super().update(items, ttl)


def test_a_subclass_need_not_know_the_keyword() -> None:
    assert Story(Checked, {"a": 1}).read("size") == 1
