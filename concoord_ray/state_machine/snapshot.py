"""Snapshots: the whole replicated state at one slot as bytes, and back.

A snapshot has four parts: the magic and the format's number; a header (``protocol.snapshots``); the **core**; and the
pickled data of each group (``tables.group_data``). Header and core are MessagePack, so reading them runs no user code.
The core has the ``StoredState``, the objects' names, and the pickles of their classes (``tables.user_code``). A group
that cannot be loaded stays pickled, and later snapshots carry its bytes unchanged. Whoever stores or sends a snapshot
checks that its bytes are intact.

A group that cannot be pickled does not fail the snapshot. It is stored with a **gap**: with None in place of values
such as generators, or else without data. A group with a gap is never loaded as it is, but an upgrade can start from it.

A release reads its own format and that of the last release, of which ``tests/formats`` has files. Fields with defaults
may be added to the end of a schema. Any other change needs a reader of the last format.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, TypeVar

import msgspec

from concoord_ray.pickling.state import raised_in, without_collections
from concoord_ray.protocol.callers import Creator
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import About, FaultKind, FaultRecord, ObjectInfo, encode_message
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.executor_results import ObjectSize, Sizes
from concoord_ray.protocol.family_keys import keyed_name
from concoord_ray.protocol.reports import TimerFailure
from concoord_ray.protocol.snapshots import (
    SnapshotFailed,
    SnapshotHeader,
    SnapshotUnusable,
    encode_header,
    split_header,
)
from concoord_ray.runtime.context import Primitive
from concoord_ray.runtime.safe_repr import identity, summary_of
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory
from concoord_ray.state_machine.state import ReplicatedState, StoredState, TargetKey
from concoord_ray.state_machine.tables.group_data import Reader, Writer
from concoord_ray.state_machine.tables.groups import Deleted, Frozen, Group, Record, Stub, Suspension, object_id_of
from concoord_ray.state_machine.tables.holders_and_waiters import names_of
from concoord_ray.state_machine.tables.object_table import ObjectTable, TableEffects
from concoord_ray.state_machine.tables.user_code import Code, Library, StoredCode

_CORE_LENGTH = struct.Struct(">Q")
#: The header names at most this many gaps, and the reason for one is at most this long.
_GAPS_IN_HEADER = 16
_GAP_CHARACTERS = 1000
_SIZES_IN_HEADER = 50
#: ``FaultRecord.method`` of a group that pickle has refused with an exception, as opposed to a crash or a hang.
REFUSED_BY_PICKLE = "pickling"
#: One fault record has at most this many groups swept, since calls wait meanwhile.
_SWEPT_GROUPS = 1000
_SWEPT = (
    "has cached a result, or has left a value to the event loop, that cannot be pickled. That is dropped, and the new "
    "results of a cache are kept for one call only."
)
_T = TypeVar("_T")


class _StoredObject(msgspec.Struct, array_like=True):
    id: int
    name: str | None
    #: Index in ``_Core.interfaces``.
    interface: int
    given: dict[str, str]
    version: int
    #: None if the object is deleted.
    code: bytes | None = None
    past_classes: tuple[tuple[bytes, str], ...] = ()
    timer_failure: TimerFailure | None = None
    suspension: Suspension | None = None
    family: int = 0
    key_text: str = ""
    ensembles: tuple[str, ...] = ()
    shards: tuple[tuple[str, int], ...] = ()
    is_closed: bool = False
    created_ns: int = 0
    creator: Creator | None = None


class _StoredGroup(msgspec.Struct, array_like=True):
    objects: list[_StoredObject]
    codes: list[bytes]
    installed: tuple[str, ...]
    size_bytes: int
    frozen: Frozen | None
    until_search: int
    unreached: tuple[int, ...]
    gap: str = ""


#: (class name, flags by method, ``About``), which is stored once for all objects of a class.
_Interface = tuple[str, dict[str, int], About]


class _Core(msgspec.Struct, kw_only=True):
    state: StoredState
    next_object: int
    #: The objects in which guarded calls wait.
    waiting: list[int]
    groups: list[_StoredGroup]
    interfaces: list[_Interface]
    codes: list[StoredCode]


class _ExportedGroup(msgspec.Struct, array_like=True):
    group: _StoredGroup
    interfaces: list[_Interface]
    codes: list[StoredCode]
    data: bytes
    #: For a family: the other groups of its keys, each with its data.
    others: list[tuple[_StoredGroup, bytes]] = []


_decode_exported = msgspec.msgpack.Decoder(_ExportedGroup).decode
_decode_core = msgspec.msgpack.Decoder(_Core).decode


# Writing.


class Written(NamedTuple):
    """A snapshot's bytes, and a fault for each group that is not frozen and would not load from those bytes.

    A fault of the kind ``CACHE`` comes last. Its groups do load, but lack results that other replicas still have.
    """

    data: ChunkedBytes
    faults: list[FaultRecord]


@without_collections()
def write(
    state: ReplicatedState, effects: TableEffects, extra: bytes = b"", omit: Sequence[FaultRecord] = ()
) -> Written:
    """Take a snapshot. Loaded groups that a fault record in ``omit`` blames get no data, and their code is not run."""
    table = state.objects
    draft = _Draft(table, effects, omit)
    try:
        # The order matters. ``to_stored`` collects the targets that each group's data must include, ``add``
        # collects the codes that the groups use, and ``stored`` collects their interfaces.
        stored_state = state.to_stored(draft.target_key)
        for group in table.groups():
            draft.add(group)
        codes = draft.codes(table.library.codes.values())
    finally:
        mark(0, "")
    groups = list(map(draft.stored, draft.data))
    core = _Core(
        state=stored_state,
        next_object=table.next_id,
        waiting=state.guards.may_be_ready(None),
        groups=groups,
        interfaces=draft.interfaces,
        codes=codes,
    )
    gaps = tuple(islice(dict.fromkeys(each.gap for each in groups if each.gap), _GAPS_IN_HEADER))
    encoded = encode_message(core)
    pieces = (piece for data in draft.data.values() for piece in data.pieces)
    sizes = Sizes(state.wall_ns / 1e9, draft.largest(len(encoded)))
    head = encode_header(SnapshotHeader(state.ensemble, state.next_slot, extra, gaps=gaps, sizes=sizes))
    faults = [fault for group, fault in draft.faults.items() if group.frozen is None]
    if swept := draft.writer.sweeper.swept:
        faults.append(FaultRecord((*islice(swept, _SWEPT_GROUPS),), min(swept.values()), _SWEPT, kind=FaultKind.CACHE))
    return Written(ChunkedBytes((head + _CORE_LENGTH.pack(len(encoded)), encoded, *pieces)), faults)


def fault_of(error: SnapshotFailed, group: Group) -> FaultRecord:
    """Return the fault of a group that pickle has refused."""
    text = str(error).removeprefix("Pickling ")[:_GAP_CHARACTERS].encode(errors="backslashreplace").decode()
    blamed = error.object_id if error.object_id in group.objects else next(iter(group.objects))
    return FaultRecord((blamed,), REFUSED_BY_PICKLE, text, kind=FaultKind.PICKLING)


def copy_group(group: Group, table: ObjectTable, effects: TableEffects) -> Group:
    """Return a copy of a frozen group for another state machine. The copy is still pickled, as after ``read``."""
    draft = _Draft(table, effects, ())
    draft.add(group)
    library = Library(draft.codes(group.codes))
    return _group(draft.stored(group), draft.data[group], draft.interfaces, library)


def export_groups(groups: Sequence[Group], table: ObjectTable, effects: TableEffects) -> bytes:
    """Return frozen groups with their code as bytes, for ``import_groups``."""
    draft = _Draft(table, effects, ())
    for group in groups:
        draft.add(group)
    codes = draft.codes(dict.fromkeys(code for group in groups for code in group.codes))
    (first, data), *others = ((draft.stored(group), bytes(draft.data[group])) for group in groups)
    return encode_message(_ExportedGroup(first, draft.interfaces, codes, data, others))


def import_groups(data: bytes, first_id: int, former_id: int, name: str) -> list[Group]:
    """Decode the result of ``export_groups`` to frozen groups that are not loaded. Raises ValueError or LookupError.

    The objects get new ids, from ``first_id`` on. The one that had ``former_id`` is called ``name``. If it is a family,
    the objects for its keys belong to it again. All other objects get no name.
    """
    found = _decode_exported(data)
    parts = [(found.group, found.data), *found.others]
    library = Library(found.codes)
    groups = []
    objects = [each for stored, _ in parts for each in stored.objects]
    if not any(each.id == former_id and each.code is not None for each in objects):
        raise ValueError("it lacks the object")
    all_ids = {each.id: object_id for object_id, each in enumerate(objects, first_id)}
    for stored, pickled in parts:
        if stored.frozen is None:
            raise ValueError("it is not frozen")
        new_ids = {each.id: all_ids[each.id] for each in stored.objects}
        for each in stored.objects:
            each.family, each.key_text = (all_ids[former_id], each.key_text) if each.family == former_id else (0, "")
            each.name = keyed_name(name, each.key_text) if each.key_text else name if each.id == former_id else None
            each.id = new_ids[each.id]
            each.shards = ()
        stored.frozen = stored.frozen.replaced(partial(_renumbered, new_ids))
        stored.frozen.new_ids = new_ids
        stored.frozen.grants = []
        stored.unreached = ()
        groups.append(_group(stored, ChunkedBytes.of(pickled), found.interfaces, library))
    return groups


def _renumbered(new_ids: dict[int, int], target: TargetKey) -> TargetKey:
    return new_ids.get(target[0], next(iter(new_ids.values()))), target[1]


class _Draft:
    """A snapshot that is being written."""

    def __init__(self, table: ObjectTable, effects: TableEffects, omit: Sequence[FaultRecord]) -> None:
        self._table = table
        self.writer = Writer(table.library, effects)
        #: For each group: (index, target) by the identity of the target.
        self._targets: dict[Group | None, dict[int, tuple[int, Any]]] = {}
        self._frozen: dict[Group, Frozen] = {}
        self._interfaces: dict[tuple[str, int, int], int] = {}
        #: For each code, the groups that use it. They all get a gap if the code cannot be pickled.
        self._users: dict[Code, list[Group]] = {}
        self._instances: set[int] = set()
        self.interfaces: list[_Interface] = []
        self.data: dict[Group, ChunkedBytes] = {}
        #: The fault of each group that could not be pickled, or whose pickle could not be loaded again.
        self.faults = {
            group: fault for fault in omit if (group := table.group(fault.objects[0])) and group.data is None
        }
        self._with_gaps = set(self.faults)

    def target_key(self, target: Any) -> TargetKey:
        object_id = object_id_of(target)
        group = self._table.group(object_id)
        if type(target) is Stub and group is not None:
            return object_id, target.index
        targets = self._targets.setdefault(group, {})  # Targets whose group is gone are restored as stubs.
        return object_id, targets.setdefault(identity(target), (len(targets), target))[0]

    def add(self, group: Group) -> None:
        """Pickle a group's data."""
        if group.frozen is not None:
            self._frozen[group] = group.frozen.replaced(self.target_key)
        data = group.data
        if data is None and group not in self.faults:
            targets = [target for _, target in self._targets.get(group, {}).values()]
            data = self._as_far_as_possible(partial(self.writer.write, group, targets), [group])
        self.data[group] = data or ChunkedBytes()
        for code in group.codes if data else ():
            self._users.setdefault(code, []).append(group)
        self._instances.update(identity(record.instance) for record in group.objects.values())

    def _as_far_as_possible(self, write: Callable[..., _T], groups: list[Group]) -> _T | None:
        """Return ``write()``. If that fails, record a fault for ``groups``, and try ``write(drops=True)``.

        The second attempt writes None in place of values that cannot be pickled. Returns None if it fails too.
        """
        try:
            return write()
        except SnapshotFailed as error:
            for group in groups:
                self.faults.setdefault(group, fault_of(error, group))
        self.writer.dropped.clear()
        try:
            written = write(drops=True)
        except SnapshotFailed:
            written = None
        if written is None or self.writer.dropped:  # Otherwise nothing is missing: only unpickling has failed.
            self._with_gaps.update(groups)
        return written

    def stored(self, group: Group) -> _StoredGroup:
        """Return the entry in the snapshot's core for a group that was passed to ``add``. Call this after ``codes``."""
        objects = [self._object(each.info) for each in group.deleted.values()]
        for each in group.objects.values():
            stored = self._object(each.info, each.code.id, each.past_classes, each.timer_failure, each.suspension)
            stored.created_ns = each.created_ns
            stored.creator = each.creator
            objects.append(stored)
        codes = [code.id for code in group.codes]
        frozen = self._frozen.get(group)
        size_bytes = len(self.data[group])
        gap = str(self.faults[group]) if group in self._with_gaps else group.gap
        return _StoredGroup(
            objects, codes, group.installed, size_bytes, frozen, group.until_search, group.unreached, gap
        )

    def _object(self, info: ObjectInfo, *more: Any) -> _StoredObject:
        key = info.class_name, identity(info.methods), identity(info.about)
        if key not in self._interfaces:
            self._interfaces[key] = len(self.interfaces)
            self.interfaces.append((info.class_name, info.methods, info.about))
        stored = _StoredObject(info.object_id, info.name, self._interfaces[key], info.given, info.version, *more)
        stored.family = info.family
        stored.key_text = info.key_text
        stored.ensembles = info.ensembles
        stored.shards = info.shards
        stored.is_closed = info.is_closed
        return stored

    def largest(self, core_bytes: int) -> tuple[ObjectSize, ...]:
        """Return the largest groups and families. A group counts for its family, or else for its first named object."""
        sizes = Counter({0: core_bytes})
        counts = Counter[int]()
        for group, data in self.data.items():
            info = max((each.info for each in group.objects.values()), key=lambda it: (it.is_family, bool(it.name)))
            for object_id in filter(None, dict.fromkeys((info.family, info.object_id))):
                sizes[object_id] += len(data)
                counts[object_id] += len(group.objects) - info.is_family
        found = ((each, self._table.info(each), size) for each, size in sizes.most_common(_SIZES_IN_HEADER))
        return tuple(ObjectSize(each, *names_of(info), size, counts[each]) for each, info, size in found)

    def codes(self, codes: Iterable[Code]) -> list[StoredCode]:
        """Pickle code. Call this after all groups were added."""
        return [self._code(code, self._users[code]) if code in self._users else code.stored for code in codes]

    def _code(self, code: Code, users: list[Group]) -> StoredCode:
        def is_of_group(obj: Any) -> bool:
            return identity(obj) in self._instances or issubclass(type(obj), Primitive)

        loaded = [group for group in users if group.data is None]
        stored = self._as_far_as_possible(
            partial(self.writer.write_code, code, (loaded or users)[0], is_of_group), loaded
        )
        if stored is None:  # The data may refer to variables that the code, as it was last stored, does not have.
            self.data.update((group, ChunkedBytes()) for group in loaded)
        return stored or code.stored


# Reading.


@without_collections()
def read(data: bytes | ChunkedBytes, ensemble: str, effects: TableEffects) -> ReplicatedState:
    """Return the state in a snapshot, with all groups still pickled. Raises SnapshotUnusable."""
    chunks = ChunkedBytes.of(data)
    head, at = split_header(chunks)
    if head.ensemble != ensemble:
        raise SnapshotUnusable(f"This is a snapshot of the ensemble {head.ensemble}, not of {ensemble}.")
    try:
        (size,) = _CORE_LENGTH.unpack(chunks.cut(at, _CORE_LENGTH.size))
        core = _decode_core(chunks.cut(at + _CORE_LENGTH.size, size))
    except (struct.error, ValueError) as error:  # ValueError: also msgspec's errors.
        raise SnapshotUnusable(f"The snapshot of slot {head.next_slot} is damaged: {error}") from error
    at += _CORE_LENGTH.size + size
    table = ObjectTable(ensemble, effects, Library(core.codes))
    records: list[Record] = []
    for stored in core.groups:
        group = _group(stored, chunks.section(at, stored.size_bytes), core.interfaces, table.library)
        records += group.objects.values()
        at += stored.size_bytes
        for code in group.codes:
            table.library.retain(code)
    if at != len(chunks):
        raise SnapshotUnusable(f"The snapshot of slot {head.next_slot} has {len(chunks)} bytes instead of {at}.")
    table.restore(records, core.next_object)
    state = ReplicatedState.from_stored(core.state, table)
    state.guards.restore(core.waiting)
    return state


def _group(stored: _StoredGroup, data: ChunkedBytes, interfaces: list[_Interface], library: Library) -> Group:
    codes = tuple(library.codes[code_id] for code_id in stored.codes)
    frozen = None if stored.frozen is None else stored.frozen.replaced(lambda target: Stub(*target))
    group = Group({}, {}, codes, stored.installed, data, stored.gap, frozen, stored.until_search, stored.unreached)
    for each in stored.objects:
        class_name, methods, about = interfaces[each.interface]
        of_family = each.family, each.key_text, each.ensembles, each.shards, each.is_closed
        info = ObjectInfo(each.id, each.name, class_name, methods, each.given, about, each.version, *of_family)
        if each.code is None:
            group.deleted[each.id] = Deleted.of(info)
        else:
            record = group.objects[each.id] = Record(info, library.codes[each.code], group)
            record.past_classes = each.past_classes
            record.created_ns = each.created_ns
            record.creator = each.creator
            record.timer_failure = each.timer_failure
            record.suspension = each.suspension
    return group


@without_collections()
def load(state: ReplicatedState, effects: TableEffects, skip: Collection[int]) -> None:
    """Unpickle the groups that are not frozen.

    If a group fails to load, or has an object in ``skip``, its objects are listed in ``state.unreadable``.
    """
    table = state.objects
    reader = Reader(table.library, effects)
    skipped = frozenset(skip)
    groups = [group for group in table.groups() if group.frozen is None and group.data is not None]
    crashed = "the last attempt to load it crashed or did not end"
    failures = {group: crashed for group in groups if not skipped.isdisjoint(group.objects)}
    targets: dict[Group | None, list[Any]] = {}

    def attempt(group: Group, step: Callable[..., Any], *args: Any) -> Any:
        try:
            return None if group in failures else step(group, *args)
        except BaseException as error:  # User code may raise anything.
            if is_out_of_memory(error):
                mark(0, "")  # Blame no object: the state did fit into the memory of the replica that took the snapshot.
                raise
            failures[group] = summary_of(error) + raised_in(error)
            return None

    users = {code: group for group in reversed(groups) if group not in failures for code in group.codes}
    # Load codes in their order of arrival. A class that is in several codes then gets its globals from the first of
    # them, as it did when the codes arrived.
    for code in table.library.codes.values():
        if code in users and code.is_runnable and users[code].data:
            attempt(users[code], reader.load_code, code)
    for group in groups:
        if loaded := attempt(group, reader.load_in_place):
            targets[group] = loaded
    mark(0, "")

    def loaded_target(target: Any) -> Any:
        group = table.group(object_id_of(target))
        return targets[group][target.index] if group in targets else target

    state.inbound.replace(loaded_target)
    state.unreadable = dict(sorted((member, reason) for group, reason in failures.items() for member in group.objects))
