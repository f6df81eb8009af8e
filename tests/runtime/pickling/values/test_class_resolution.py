"""Within a group a class is its name, whichever release sends it; and stored objects stay alive."""

from __future__ import annotations

from typing import Any

import pytest

from concoord_ray.api.objects.creation import ReplicatedClass
from concoord_ray.executor.state_machine.quarantine.quarantine import CannotExecute
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.executor.state_machine.tables.groups import FIRST_SEARCH
from concoord_ray.objects import AtomicReference, Condition, Counter, Lock, Map, Queue, Set
from concoord_ray.protocol.commands import Acknowledge, Delete, Entry, ReferenceChange, UpdateReferences, encode_message
from concoord_ray.runtime.packages.pinned import pin
from concoord_ray.runtime.pickling.values import caller_classes
from tests.executor.state_machine.log import Client, Handle, Log, calling, creation, error, refused, result
from tests.executor.state_machine.restored import AlwaysRestoredLog, RestoredLog
from tests.runtime.pickling.releases import Load, forget

FIRST = """
import enum
from dataclasses import dataclass
from typing import NamedTuple

@dataclass(frozen=True)
class Key:
    n: int
    # more

@dataclass(frozen=True, slots=True)
class Slotted:
    n: int
    # more

class Pair(NamedTuple):
    n: int
    # more

class Plain:
    def __init__(self, n): self.n = n
    def __eq__(self, other): return type(other) is Plain and other.n == self.n
    def __hash__(self): return self.n
    def __repr__(self): return str(self.n)
    # more

class State(enum.Enum):
    RUN = enum.auto()
    # member
    DONE = enum.auto()

class Colour(enum.IntEnum):
    RED = 1
    # member

class Right(enum.Flag):
    READ = enum.auto()
    # member

class Service:
    def __init__(self, table=None): self.table = table
    def look(self, n): self.found = self.table.get.remote(Key(n))
    def seen(self): return self.found.result()
    def is_key(self, key): return isinstance(key, Key)
"""
SECOND = FIRST.replace("# more", "def twice(self): return 2 * self.n").replace("# member", "NEW = enum.auto()")
WIDER = FIRST.replace("# more", "zone: int = 0")


@pytest.fixture
def client() -> Client:
    return AlwaysRestoredLog().open()


@pytest.mark.parametrize("key", ["Key(1)", "Slotted(1)", "Pair(1)", "Plain(1)", "State.DONE", "Right.READ"])
def test_a_later_release_finds_what_an_earlier_one_has_stored(client: Client, load: Load, key: str) -> None:
    old = eval(key, vars(load(FIRST)))
    table, members, cell = client.create(Map, {old: 7}), client.create(Set, [old]), client.create(AtomicReference, old)
    new = eval(key, vars(load(SECOND)))
    assert result(client.read(table, "get", new)) == 7
    assert client.call(table, "keys") == [new]
    client.call(members, "add", new)
    assert client.call(members, "size") == 1
    assert client.call(cell, "compare_and_set", client.call(cell, "get"), 2) is True


@pytest.mark.parametrize("name", ["State", "Colour", "Right"])
def test_a_new_member_of_an_enum_is_stored_and_passes_through_old_readers(
    client: Client, load: Load, name: str
) -> None:
    table = client.create(Map, dict.fromkeys(getattr(load(FIRST), name), "old"))
    client.call(table, "set", getattr(load(SECOND), name).NEW, "new")
    old = getattr(load(FIRST), name)
    *known, unknown = client.call(table, "keys")
    assert (known, unknown.name) == (list(old), "NEW")
    assert client.call(table, "get", unknown) == "new"
    new = getattr(load(SECOND), name)
    assert dict(client.call(table, "items")) == {**dict.fromkeys(new, "old"), new.NEW: "new"}


def test_a_renamed_member_is_found_by_its_value(client: Client, load: Load) -> None:
    table = client.create(Map, {load(FIRST).State.DONE: 1})
    assert client.call(table, "get", load(FIRST.replace("DONE", "FINISHED")).State.FINISHED) == 1


def test_flags_keep_their_meaning_when_they_are_renumbered(client: Client, load: Load) -> None:
    source = "import enum\nRight = enum.Flag('Right', {!r}, module=__name__)"
    old = load(source.format("READ WRITE")).Right
    table = client.create(Map, {old.READ | old.WRITE: "both"})
    new = load(source.format("LIST READ WRITE")).Right
    assert client.call(table, "get", new.READ | new.WRITE) == "both"
    assert client.call(table, "get", new.LIST | new.READ) is None
    client.call(table, "set", new.LIST | new.READ, "other")
    assert client.call(table, "keys") == [new.READ | new.WRITE, new.LIST | new.READ]


@pytest.mark.parametrize("name", ["Key", "Slotted", "Pair"])
def test_a_new_field_counts_unless_it_is_at_its_default(client: Client, load: Load, name: str) -> None:
    table = client.create(Map, {getattr(load(FIRST), name)(1): "old"})
    for source in (WIDER, WIDER.replace("zone: int = 0", "zone: int = 0\n    def more(self): pass"), WIDER):
        key = getattr(load(source), name)
        client.call(table, "update", {key(1, 2): "two", key(1, 3): "three"})
        assert [result(client.read(table, "get", key(1, zone))) for zone in range(4)] == ["old", None, "two", "three"]
        assert client.call(table, "keys") == [key(1), key(1, 2), key(1, 3)]
        if source != WIDER:
            client.upgrade(table, Map, None, key)
    old = getattr(load(FIRST), name)
    assert client.call(table, "get", old(1)) == "old"
    first, *others = client.call(table, "keys")
    assert first == old(1)
    assert [client.call(table, "get", each) for each in others] == ["two", "three"]


def test_a_value_that_does_not_fit_the_objects_code_is_refused_until_the_upgrade(client: Client, load: Load) -> None:
    service = client.create(load(FIRST).Service)
    new = load(WIDER)
    assert "concoord.upgrade" in str(error(client.ask(calling(service, "is_key", new.Key(1, 2)))))
    client.upgrade(service, new.Service)
    assert client.call(service, "is_key", new.Key(1, 2)) is True
    assert client.call(service, "is_key", load(FIRST).Key(1)) is True


def test_classes_of_one_name_in_other_groups_and_in_reads_do_not_count(client: Client, load: Load) -> None:
    ours, theirs = client.create(AtomicReference), client.create(Map)
    key = load(FIRST).Key(1)
    client.call(theirs, "set", key, 1)
    assert isinstance(error(client.read(ours, "get", key)), TypeError)
    client.call(ours, "set", load(SECOND).Key(4))
    assert client.call(ours, "apply", lambda key: key.twice()) == 8


@pytest.mark.parametrize("folder", ["/somewhere", "/site-packages"])
def test_an_object_finds_a_key_of_another_version_in_a_map(client: Client, load: Load, folder: str) -> None:
    module = load(FIRST, folder=folder)
    table = client.create(Map, {module.Key(1): "found"})
    if folder == "/somewhere":
        module = load(SECOND)
    pin(module.__name__)
    create, get = creation(module.Service, Handle(table), name="a"), calling(table, "get", module.Key(1))
    forget(module.__name__)  # Replicas pin nothing.
    assert result(client.ask(get)) == "found"
    service = result(client.ask(create)).object_id
    client.finish(calling(service, "look", 1))
    assert client.call(service, "seen") == "found"
    assert client.call(table, "get", module.Key(1)) == "found"


def test_a_missing_library_is_named(client: Client, load: Load) -> None:
    call = calling(client.create(Queue), "put", load(FIRST, folder="/site-packages").Key(1))
    load("", folder="/site-packages")
    with pytest.raises(CannotExecute, match=r"a_users_module\.Key"):
        client.ask(call)


def test_an_installed_class_is_replayed_with_the_code_that_it_was_created_with(load: Load) -> None:
    source = "class Sum:\n n = 0\n def add(self): self.n += {}\n def get(self): return self.n"
    log = RestoredLog()
    client = log.open()
    total = result(client.ask(as_sent(load(source.format(1), folder="/site-packages").Sum))).object_id
    for _ in range(3):
        client.call(total, "add")
    load(source.format(100), folder="/site-packages")
    restarted = StateMachine("here")
    for slot, batch in enumerate(log.batches):
        restarted.apply(slot, batch)
    assert restarted.objects[total].instance.get() == 3


@pytest.mark.parametrize("body", ["lock = DLock()", "every = []\n def __init__(self): self.every.append(self)"])
def test_state_in_class_attributes_that_no_snapshot_could_keep_is_refused(
    client: Client, load: Load, body: str
) -> None:
    cls = load(f"from concoord_ray.threadingobject import DLock\nclass Odd:\n {body}").Odd
    assert "keep it in an attribute of self" in str(error(client.ask(as_sent(cls))))


def as_sent(cls: type) -> Any:
    return ReplicatedClass[..., Any](cls, name="one")._build_command((), {})


# Objects that others store.


def nameless(client: Client, cls: type, *args: Any) -> int:
    return int(result(client.ask(creation(cls, *args))).object_id)


def drop_handles(client: Client) -> None:
    client.log.decide(Entry(0, 0, (), encode_message(UpdateReferences(client.session, ReferenceChange.REMOVE))))


def stored(client: Client, table: int, key: Any) -> int:
    """Return the id in the handle that a map returns."""
    return int(caller_classes.decode(client.ask(calling(table, "get", key)).payload, lambda _, info: info.object_id))


class _Log(RestoredLog):
    """Compares replies as bytes, since they have handles, and restores now and then."""

    def decide(self, *entries: Entry, **fields: Any) -> Any:
        if self._slot % 10 == 3:
            self.restore()
        return Log.decide(self, *entries, **fields)


def test_a_stored_object_lives_until_nothing_refers_to_it() -> None:
    client = _Log().open()
    table = client.create(Map)
    for key in ("kept", *["replaced"] * 4 * FIRST_SEARCH):
        client.call(table, "set", key, Handle(nameless(client, Counter)))
        drop_handles(client)
        client.send(Acknowledge(), (1, client.seq))
    assert [client.call(stored(client, table, "kept"), "increment") for _ in range(3)] == [1, 2, 3]
    client.log.pass_time(61)
    client.log.pass_time(61)
    assert len(client.log.machines[1].objects) <= 2 * FIRST_SEARCH + 3
    client.ask(Delete(table))
    assert len(client.log.machines[1].objects) == 0


def test_a_stored_object_that_was_deleted_is_no_copy() -> None:
    client = _Log().open()
    counter = client.create(Counter)
    table = client.create(Map, {"c": Handle(counter)})
    client.ask(Delete(counter))
    assert refused(client.ask(calling(stored(client, table, "c"), "increment"))) == "NoSuchObject"


def test_a_group_forgets_deleted_members_of_which_it_has_nothing() -> None:
    client = RestoredLog().open()
    lock = client.create(Lock)
    condition = client.create(Condition, Handle(lock))
    second = client.create(Lock)
    client.call(second, "acquire_all", [Handle(lock)])
    client.ask(calling(second, "release_all", [Handle(lock)]), (1, client.seq))
    client.ask(Delete(lock))
    for _ in range(2 * FIRST_SEARCH):
        client.ask(Delete(client.create(Condition, Handle(second))))
    table = client.log.machines[0].objects
    assert table.ids_in_group(lock) == (condition, second)
    assert table.ids_in_group(second + 1) == ()
