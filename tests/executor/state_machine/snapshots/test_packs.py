"""Small objects that a snapshot writes together come back as if each had been written alone."""

from __future__ import annotations

import dataclasses
import datetime as dt
import mimetypes
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from decimal import Decimal
from typing import Any, ClassVar
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from concoord_ray import objects
from concoord_ray.executor.creation.object_settings import NO_SETTINGS_HISTORY
from concoord_ray.executor.state_machine.snapshots import packs, snapshot
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.executor.state_machine.tables.groups import Group, Record, Suspension
from concoord_ray.executor.state_machine.tables.upgrade_history import UpgradeHistory
from concoord_ray.protocol.callers import Creator
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import About, ObjectInfo, Outcome
from concoord_ray.protocol.reports import TimerFailure
from concoord_ray.protocol.sandboxing import Sandboxing
from concoord_ray.protocol.snapshots import header
from concoord_ray.runtime.hash_numbers import assign_number, number_of
from concoord_ray.runtime.pickling.python_types.dropped_attributes import state_of
from concoord_ray.runtime.pickling.user_code.user_code import Library
from concoord_ray.runtime.primitives import Primitive
from tests.executor.state_machine.log import Client, Log, calling, creation, result

N_OBJECTS = 12
#: The classes behind ``concoord.Lock`` and ``concoord.Semaphore``.
Lock, Semaphore = objects.SUBCLASSES[objects.Lock], objects.SUBCLASSES[objects.Semaphore]


@dataclasses.dataclass
class Point:
    x: int = 1


class Account:
    defaults: ClassVar[list[int]] = [1, 2]
    helper = Point

    def __init__(self) -> None:
        self.value: Any = None

    def keep(self, value: Any) -> Any:
        before, self.value = self.value, value
        return before


class Savings(Account):
    def rate(self) -> Any:
        return self.value


def worn_set() -> set[int]:
    """Return a set that pickle alone would bring back in another order."""
    numbers = set(range(100))
    numbers -= set(range(100)) - {7, 64, 33}
    return numbers


def twice(value: Any) -> list[Any]:
    return [value, value]


def with_attribute(value: Any) -> Any:
    value.note = "kept"
    return value


def with_own_dict(value: Any) -> list[Any]:
    return [value, vars(value)]


def second_instance(own: Any) -> Any:
    """Return a blank instance of an object's class. A primitive knows its object, as each does that a call has made."""
    other = object.__new__(type(own))
    if isinstance(other, Primitive):
        other.object_id = own.object_id
    return other


_SHARED_TUPLE = (1, [2])
#: Each makes a value for an object. The first are plain.
PLAIN: list[Callable[[Any], Any]] = [
    lambda _: [1, 2.5, "text", b"bytes", None, True, 1 << 70],
    lambda _: {"a": [{}], (1, 2): ()},
    lambda _: OrderedDict(b=1, a=[OrderedDict()]),
    lambda _: deque([1, [2]], maxlen=3),
    lambda _: defaultdict(list, a=[1]),
    lambda _: (dt.datetime(2026, 1, 1, tzinfo=dt.timezone.utc), dt.date.min, dt.timedelta(1), Decimal("1.10")),
]
OTHERS: list[Callable[[Any], Any]] = [
    lambda _: worn_set(),
    lambda _: frozenset(worn_set()),
    lambda _: mimetypes.knownfiles,
    lambda _: _SHARED_TUPLE,
    lambda _: twice([]),
    lambda _: with_attribute(Counter("aab")),
    lambda _: with_attribute(OrderedDict()),
    lambda _: with_own_dict(OrderedDict()),
    lambda _: dt.datetime(2026, 1, 1, tzinfo=dt.timezone.utc).astimezone(ZoneInfo("UTC")),
    lambda _: bytearray(3),
    lambda _: bytes(100_000),
    lambda _: (number for number in range(3)),
    lambda own: own,
    vars,
    type,
    second_instance,
    lambda own: assign_number(own, 17),
    lambda own: getattr(own, "defaults", None),
    lambda own: getattr(own, "helper", int)(),
]
MAKERS = st.lists(st.sampled_from(PLAIN) | st.sampled_from(OTHERS), max_size=2)


def create_all(client: Client, cls: type, *, is_family: bool = False) -> list[int]:
    """Create objects of a class, or keys of a family, and return their ids."""
    if not is_family:
        return [client.create(cls, name=f"{cls.__name__} {n}") for n in range(N_OBJECTS)]
    family = result(client.ask(replace(creation(cls, name="family"), is_family=True))).object_id
    for key in range(N_OBJECTS):
        client.log.time_ns += 1000
        result(client.ask(replace(calling(family, "keep", key), family_keys=((family, str(key)),))))
    return list(range(family + 1, family + 1 + N_OBJECTS))


def save_alone(machine: StateMachine) -> snapshot.Written:
    with patch.object(packs, "_MIN_GROUPS", sys.maxsize):
        return machine.save()


def n_in_packs(data: ChunkedBytes) -> int:
    core, _ = snapshot._read_core(data, snapshot._decode_core)
    return sum(1 + len(group.pack) for group in core.groups if group.pack is not None)


def restored(data: ChunkedBytes, skip: Any = (), *, load: bool = True) -> StateMachine:
    machine = StateMachine("here")
    machine.restore(data, skip, load=load)
    return machine


def shape_of(value: Any, seen: dict[int, tuple[int, Any]]) -> Any:
    """Return all of a value, with the order of its sets, and with a number for each part that was seen before."""
    if isinstance(value, type):
        return value.__qualname__
    if not (isinstance(value, (list, dict, deque, set, frozenset, tuple, bytearray)) or state_of(value)):
        return type(value).__name__ if hasattr(value, "__dict__") or hasattr(value, "__slots__") else repr(value)
    if type(value) is not tuple:
        if id(value) in seen:
            return seen[id(value)][0]
        seen[id(value)] = len(seen), value
    parts = [getattr(value, name, None) for name in ("__dict__", "maxlen", "default_factory")]
    parts += [getattr(value, name, None) for name in getattr(value, "__slots__", ())]
    if isinstance(value, (list, dict, deque, set, frozenset, tuple, bytearray)):
        parts += value.items() if isinstance(value, dict) else value
    return type(value).__name__, number_of(value), [shape_of(part, seen) for part in parts]


def state_in(machine: StateMachine) -> Any:
    """Return the objects of a machine with their records and groups, for a comparison."""
    codes = machine.objects.library.codes.values()
    seen: dict[int, tuple[int, Any]] = {}
    found: list[Any] = [(code.id, code.users, shape_of(getattr(code.cls, "defaults", None), seen)) for code in codes]
    for object_id, record in machine.objects.by_id.items():
        group = record.group
        assert group.objects == {object_id: record}
        found += [shape_of(group.deleted, seen), group.is_running, record.code.id, [code.id for code in group.codes]]
        for owner in (record, group):
            left_out = "instance", "code", "codes", "group", "objects", "state"
            found += [getattr(owner, field.name) for field in dataclasses.fields(owner) if field.name not in left_out]
        if not record.info.is_family:
            found.append(shape_of(record.instance, seen))
    return found, machine.state.unreadable


@settings(max_examples=40, deadline=None, phases=[Phase.generate])
@given(
    kind=st.sampled_from([(Account, True), (Account, False), (Lock, False), (Semaphore, False)]),
    usual=st.sampled_from(PLAIN),
    unusual=st.dictionaries(st.integers(0, N_OBJECTS - 1), MAKERS, max_size=4),
    common=st.none() | st.sampled_from(OTHERS),
    skipped=st.sets(st.integers(0, N_OBJECTS - 1), max_size=1),
)
def test_objects_come_back_as_if_each_had_been_saved_alone(
    kind: Any, usual: Any, unusual: dict[int, list[Any]], common: Any, skipped: set[int]
) -> None:
    log = Log()
    cls, is_family = kind
    ids = create_all(log.open(), cls, is_family=is_family)
    machine, _ = log.machines
    for index, object_id in enumerate(ids):
        instance = machine.objects[object_id].instance
        makers = [usual, *unusual.get(index, ()), *([common] if common and index % 5 == 0 else ())]
        instance.value = [make(instance) for make in makers]
    together, alone = machine.save(), save_alone(machine)
    assert (together.faults, n_in_packs(alone.data)) == (alone.faults, 0)
    if not (common or unusual):
        assert n_in_packs(together.data) == N_OBJECTS

    skip = [ids[index] for index in skipped]
    assert state_in(restored(together.data, skip)) == state_in(restored(alone.data, skip))
    expected = state_in(restored(alone.data))
    for passing_on in (restored(together.data, skip), restored(together.data, load=False)):
        assert state_in(restored(passing_on.save().data)) == expected


@pytest.mark.parametrize("make", OTHERS)
def test_objects_that_are_not_plain_leave_the_others_their_pack(log: Log, client: Client, make: Any) -> None:
    ids = create_all(client, Account)
    machine, _ = log.machines
    for object_id in ids[3:5]:
        machine.objects[object_id].instance.value = make(machine.objects[object_id].instance)
    data, _ = machine.save()
    assert state_in(restored(data)) == state_in(restored(save_alone(machine).data))
    is_shared = make(machine.objects[ids[3]].instance) in (mimetypes.knownfiles, _SHARED_TUPLE)
    assert n_in_packs(data) == N_OBJECTS - 2 or is_shared


#: Another value for each field that the core of a snapshot stores.
OTHER_VALUES: dict[type, dict[str, Any]] = {
    ObjectInfo: {
        "name": "another",
        "class_name": "Another",
        "methods": {"another": 0},
        "given": {"limit": "2"},
        "about": About(place="another"),
        "version": 2,
        "family": 99,
        "key_text": "another",
        "ensembles": ("another",),
        "shards": (("another", 1),),
        "is_closed": True,
    },
    Record: {
        "past_classes": ((b"id", "another"),),
        "timer_failure": TimerFailure(1, 2.0, "another"),
        "migrations": (b"id",),
        "suspension": Suspension(Outcome.REFUSED, b"", runs_releases=True),
        "history": UpgradeHistory(past=(b"id",)),
        "max_concurrency": 2,
        "settings_history": NO_SETTINGS_HISTORY.adding(replaced=[("value", "2")], requested=[("value", "3")]),
        "created_ns": 17,
        "creator": Creator("another"),
        "sandboxing": Sandboxing(" JST-9", is_strict=True),
    },
    Group: {
        "deleted": {99: None},
        "installed": ("another",),
        "until_search": 1,
        "unreached": frozenset({99}),
        "next_search_ns": 5,
    },
}
#: The fields that tie these three together, that are in the pickled data, or that no snapshot has.
NOT_IN_CORE: dict[type, set[str]] = {
    ObjectInfo: {"object_id"},
    Record: {"info", "code", "group", "instance", "caches", "tasks", "last_caller"},
    Group: {"objects", "codes", "state", "has_user_code"},
}


@pytest.mark.parametrize("owner", OTHER_VALUES)
@pytest.mark.parametrize("changed", [slice(5, 6), slice(None)], ids=["one", "all"])
def test_every_field_of_a_record_is_restored(owner: Any, changed: slice) -> None:
    """If this fails for a new field, store that in ``snapshot.py``, and give it a value above."""
    names = owner.__struct_fields__ if owner is ObjectInfo else [field.name for field in dataclasses.fields(owner)]
    assert set(names) - NOT_IN_CORE[owner] == OTHER_VALUES[owner].keys()

    def values_in(machine: StateMachine, name: str) -> list[Any]:
        records = machine.objects.by_id.values()
        return [getattr({Record: each, Group: each.group, ObjectInfo: each.info}[owner], name) for each in records]

    for name, value in OTHER_VALUES[owner].items():
        log = Log()
        machine, _ = log.machines
        for object_id in create_all(log.open(), Account)[changed]:
            record = machine.objects[object_id]
            if owner is ObjectInfo:
                record.info = replace(record.info, **{name: value})
            else:
                setattr(record if owner is Record else record.group, name, value)
        assert values_in(restored(machine.snapshot()), name) == values_in(machine, name), name


@pytest.mark.skipif((3, 12) <= sys.version_info < (3, 12, 3), reason="these patches have a lower limit of their own")
def test_a_deep_object_comes_back_and_the_others_are_still_packed(log: Log, client: Client) -> None:
    machine, _ = log.machines
    deep_id = create_all(client, Account)[2]
    deep = machine.objects[deep_id].instance
    deep.value = "innermost"
    for _ in range(1500):
        deep.value = [deep.value]
    data = machine.snapshot()
    assert n_in_packs(data) >= N_OBJECTS - 1  # Python 3.14 pickles this depth without help, and packs that object too.
    value = restored(data).objects[deep_id].instance.value
    for _ in range(1500):
        (value,) = value
    assert value == "innermost"


def test_a_held_lock_and_its_waiter_go_on_among_idle_ones(log: Log, client: Client) -> None:
    locks = create_all(client, Lock)
    client.call(locks[4], "acquire")
    waiter = log.open()
    waiter.park(locks[4], "acquire")
    data = log.machines[0].snapshot()
    assert n_in_packs(data) == N_OBJECTS - 1
    for machine in log.machines:
        machine.restore(data)
    assert result(waiter.only(client.send(calling(locks[4], "release"))))
    assert client.call(locks[5], "acquire")
    assert log.machines[1].objects[locks[5]].instance.object_id == locks[5]


def test_keys_go_on_and_are_upgraded_after_a_restore(log: Log, client: Client) -> None:
    keys = create_all(client, Account, is_family=True)
    data = log.machines[0].snapshot()
    largest = header(data).sizes.largest
    assert [size.n_objects for size in largest if size.name == "family"] == [N_OBJECTS]
    for machine in log.machines:
        machine.restore(data)
    assert client.call(keys[3], "keep", "new") == 3
    client.upgrade(keys[0] - 1, Savings)
    assert [client.call(key, "rate") for key in keys[2:5]] == [2, "new", 4]


def test_objects_whose_class_cannot_be_loaded_keep_their_data_one_by_one(log: Log, client: Client) -> None:
    ids = create_all(client, Account)
    client.call(ids[7], "keep", [7])
    with patch.object(Library, "load", side_effect=ImportError("no such module")):
        broken = restored(log.machines[0].snapshot())
    assert list(broken.state.unreadable) == ids
    assert state_in(restored(broken.save().data)) == state_in(restored(save_alone(log.machines[0]).data))


def test_objects_whose_class_cannot_be_saved_each_get_a_fault(log: Log, client: Client) -> None:
    ids = create_all(client, Account)
    machine, _ = log.machines
    machine.objects[ids[0]].code.cls.defaults.append(number for number in range(3))
    together, alone = machine.save(), save_alone(machine)
    assert [fault.objects for fault in together.faults] == [(object_id,) for object_id in ids]
    assert bytes(together.data) == bytes(alone.data)
