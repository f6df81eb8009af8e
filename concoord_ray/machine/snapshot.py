"""Snapshots: the whole replicated state at one slot as bytes, and back.

A snapshot has four parts: magic and format; a header; the **core**; and the data of each group (``group_data``). Header
and core are MessagePack, in the schemas of this module, and reading them runs no user code. The core has sessions,
timers, the objects' names, and the pickles of their code (``library``). A group that cannot be loaded keeps its bytes,
and later snapshots carry them unchanged. The caller checks the integrity of the bytes.

Every release reads all formats from 6 on. Fields with defaults may be added to the end of a schema; for any other
change raise ``STATE_FORMAT``, keep a reader of the last one, and add files to ``tests/formats``.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Iterable
from typing import Any

import msgspec

from concoord_ray.machine.reply_digests import ReplyDigests
from concoord_ray.paxos.membership import Size
from concoord_ray.pickling.state import raised_in, without_collections
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import About, HandleRef, ObjectInfo, Outcome, encode_message
from concoord_ray.protocol.intervals import Intervals, Ranges
from concoord_ray.protocol.owners import Scope
from concoord_ray.protocol.snapshots import (
    SnapshotHeader,
    SnapshotUnusable,
    encode_header,
    split_header,
)
from concoord_ray.runtime.context import Primitive
from concoord_ray.runtime.introspection import identity, told
from concoord_ray.runtime.limits import is_out_of_memory
from concoord_ray.store.code import Code, Library, StoredCode
from concoord_ray.store.deadlines import Deadlines
from concoord_ray.store.group_data import Reader, Writer
from concoord_ray.store.groups import Deleted, Frozen, Group, Host, InboundReferences, Record, Stub, owner_of
from concoord_ray.store.sessions import Answer, EndedSessions, Keepers, Session
from concoord_ray.store.table import ObjectTable

_CORE_LENGTH = struct.Struct(">Q")

#: The attributes of an executor, by name.
State = dict[str, Any]
#: The id of an object, and the index of a target in its group's data.
_TargetKey = tuple[int, int]


class _StoredSession(msgspec.Struct, array_like=True):
    id: int
    nonce: int
    ttl_ns: int
    description: str
    last_slot: int
    #: By seq, with their grants.
    answers: dict[int, tuple[Outcome, bytes, list[_TargetKey]]]
    acknowledged: Ranges
    parked: dict[int, _TargetKey]
    ended_tasks: list[str]
    #: By task.
    holdings: dict[str, list[_TargetKey]]


class _StoredObject(msgspec.Struct, array_like=True):
    id: int
    name: str | None
    #: Index in ``_Core.interfaces``.
    interface: int
    given: dict[str, str]
    version: int
    #: None if the object is deleted.
    code: bytes | None = None
    history: tuple[tuple[bytes, str], ...] = ()


class _StoredGroup(msgspec.Struct, array_like=True):
    objects: list[_StoredObject]
    codes: list[bytes]
    installed: tuple[str, ...]
    size_bytes: int
    frozen: Frozen | None
    until_search: int
    unreached: tuple[int, ...]


#: Class name, flags of the methods, and description.
_Interface = tuple[str, dict[str, int], About]


class _Core(msgspec.Struct, kw_only=True):
    time_ns: int
    wall_ns: int
    next_session: int
    tokens: int
    checkpoint_slot: int
    size: Size | None
    resized_slot: int
    stop_sign: bytes
    quarantine: bytes
    sessions: list[_StoredSession]
    ended_sessions: tuple[dict[int, tuple[Ranges, Ranges]], bool]
    keepers: tuple[list[int], list[tuple[int, HandleRef, bool]]]
    #: With their deadlines, in the order in which they come due.
    timers: list[tuple[int, _TargetKey]]
    #: Of parked calls, by session and seq.
    grants: list[tuple[int, int, list[_TargetKey]]]
    #: The running digests of replies, by their keys.
    replies: list[tuple[tuple[Any, ...], int]]
    next_object: int
    #: The objects in which guarded calls wait.
    waiting: list[int]
    groups: list[_StoredGroup]
    interfaces: list[_Interface]
    codes: list[StoredCode]
    #: Of the ended sessions.
    idle_sessions: list[int] = []


#: The fields of ``_Core`` that are attributes of the executor as they are, with the names of these.
_ATTRIBUTES = {
    **{name: name for name in ("time_ns", "wall_ns", "size", "resized_slot", "stop_sign")},
    **{name: f"_{name}" for name in ("next_session", "tokens", "checkpoint_slot")},
    "quarantine": "quarantine_state",
}
_decode_core = msgspec.msgpack.Decoder(_Core).decode


# Writing.


@without_collections()
def write(head: SnapshotHeader, state: State, host: Host, omit: Collection[int] = ()) -> ChunkedBytes:
    """Take a snapshot, without the data of loaded groups that have a member in ``omit``. Raises SnapshotFailed."""
    table: ObjectTable = state["_objects"]
    draft = _Draft(table, host, omit)
    core = _Core(
        **{field: state[attribute] for field, attribute in _ATTRIBUTES.items()},
        sessions=[draft.session(each) for each in state["_sessions"].values()],
        ended_sessions=state["_ended"].stored(),
        idle_sessions=list(state["_ended"].idle),
        keepers=state["_keepers"].stored(),
        timers=[(each.deadline_ns, draft.target_key(each)) for each in state["_timers"].live()],
        grants=[(*call, draft.target_keys(grants)) for call, grants in state["_grants"].items()],
        replies=list(state["_replies"]._running.items()),
        next_object=table.next_id,
        waiting=table.may_be_ready(None),
        groups=[draft.group(each) for each in table.groups()],  # After all targets, and before interfaces and codes.
        interfaces=draft.interfaces,
        codes=draft.codes(table.library.codes.values()),
    )
    encoded = encode_message(core)
    return ChunkedBytes((encode_header(head) + _CORE_LENGTH.pack(len(encoded)), encoded, *draft.pieces))


def copy_of(group: Group, table: ObjectTable, host: Host) -> Group:
    """Return a frozen group as a snapshot would restore it, for another executor. Raises SnapshotFailed."""
    draft = _Draft(table, host, ())
    stored = draft.group(group)
    return _group(stored, ChunkedBytes(draft.pieces), draft.interfaces, Library(draft.codes(group.codes)))


class _Draft:
    """A snapshot that is being written."""

    def __init__(self, table: ObjectTable, host: Host, omit: Collection[int]) -> None:
        self._table = table
        self._omit = frozenset(omit)
        self._writer = Writer(table.library, host)
        #: The targets of each group with their indexes, by identity.
        self._targets: dict[Group | None, dict[int, tuple[int, Any]]] = {}
        self._interfaces: dict[tuple[str, int, int], int] = {}
        #: For each code, a group that needs it.
        self._users: dict[Code, Group] = {}
        self._instances: set[int] = set()
        self.interfaces: list[_Interface] = []
        self.pieces: list[bytes] = []

    def target_key(self, target: Any) -> _TargetKey:
        object_id = owner_of(target)
        group = self._table.group(object_id)
        if type(target) is Stub and group is not None:
            return object_id, target.index
        targets = self._targets.setdefault(group, {})  # Those without a group are restored as stubs.
        return object_id, targets.setdefault(identity(target), (len(targets), target))[0]

    def target_keys(self, targets: Iterable[Any]) -> list[_TargetKey]:
        return list(map(self.target_key, targets))

    def session(self, session: Session) -> _StoredSession:
        return _StoredSession(
            session.id,
            session.nonce,
            session.ttl_ns,
            session.description,
            session.last_slot,
            {seq: (each.outcome, each.payload, self.target_keys(each.grants)) for seq, each in session.answers.items()},
            session.acknowledged.ranges(),
            {seq: self.target_key(waiter) for seq, waiter in session.parked.items()},
            list(session.ended_tasks),
            {scope.task: self.target_keys(held) for scope, held in session.holdings.items()},
        )

    def group(self, group: Group) -> _StoredGroup:
        frozen = None if group.frozen is None else group.frozen.replaced(self.target_key)
        data, is_omitted = group.data, not self._omit.isdisjoint(group.members)
        if data is None:
            targets = [target for _, target in self._targets.get(group, {}).values()]
            data = ChunkedBytes() if is_omitted else self._writer.write(group, targets)
        self.pieces += data.pieces
        for code in group.codes if data.pieces and not is_omitted else ():
            self._users.setdefault(code, group)
        objects = [self._object(each.info) for each in group.deleted.values()]
        for record in group.members.values():
            objects.append(self._object(record.info, record.code.id, record.history))
            self._instances.add(identity(record.instance))
        codes = [code.id for code in group.codes]
        return _StoredGroup(objects, codes, group.installed, len(data), frozen, group.until_search, group.unreached)

    def _object(self, info: ObjectInfo, *more: Any) -> _StoredObject:
        key = info.class_name, identity(info.methods), identity(info.about)
        if key not in self._interfaces:
            self._interfaces[key] = len(self.interfaces)
            self.interfaces.append((info.class_name, info.methods, info.about))
        return _StoredObject(info.object_id, info.name, self._interfaces[key], info.given, info.version, *more)

    def codes(self, codes: Iterable[Code]) -> list[StoredCode]:
        def is_of_group(obj: Any) -> bool:
            return identity(obj) in self._instances or issubclass(type(obj), Primitive)

        users, write = self._users, self._writer.write_code
        return [write(code, users[code], is_of_group) if code in users else code.stored for code in codes]


# Reading.


@without_collections()
def read(data: bytes | ChunkedBytes, ensemble: str, host: Host) -> State:
    """Return the state in a snapshot; ``load`` loads its groups. Raises SnapshotUnusable."""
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
    table = ObjectTable(ensemble, host, Library(core.codes))
    records: list[Record] = []
    for stored in core.groups:
        group = _group(stored, chunks.section(at, stored.size_bytes), core.interfaces, table.library)
        records += group.members.values()
        at += stored.size_bytes
        for code in group.codes:
            table.library.retain(code)
    if at != len(chunks):
        raise SnapshotUnusable(f"The snapshot of slot {head.next_slot} has {len(chunks)} bytes instead of {at}.")
    table.restore(records, core.next_object, core.waiting)
    return {**_calls(core), "_objects": table, "next_slot": head.next_slot}


def _group(stored: _StoredGroup, data: ChunkedBytes, interfaces: list[_Interface], library: Library) -> Group:
    codes = tuple(library.codes[code_id] for code_id in stored.codes)
    frozen = None if stored.frozen is None else stored.frozen.replaced(lambda target: Stub(*target))
    group = Group({}, {}, codes, stored.installed, data, frozen, stored.until_search, stored.unreached)
    for each in stored.objects:
        class_name, methods, about = interfaces[each.interface]
        info = ObjectInfo(each.id, each.name, class_name, methods, each.given, about, each.version)
        if each.code is None:
            group.deleted[each.id] = Deleted.of(info)
        else:
            group.members[each.id] = Record(info, library.codes[each.code], group, history=each.history)
    return group


def _calls(core: _Core) -> State:
    """Return all of the state but the objects, with stubs for targets."""
    stubs: dict[_TargetKey, Any] = {}

    def stub(target: _TargetKey) -> Any:
        return stubs.get(target) or stubs.setdefault(target, Stub(*target))

    sessions = {}
    for each in core.sessions:
        session = sessions[each.id] = Session(each.id, each.nonce, each.ttl_ns, each.description)
        session.last_slot, session.acknowledged = each.last_slot, Intervals(each.acknowledged)
        for seq, (outcome, payload, grants) in each.answers.items():
            session.keep(seq, Answer(outcome, payload, tuple(map(stub, grants))))
        session.parked = {seq: stub(target) for seq, target in each.parked.items()}
        session.ended_tasks = dict.fromkeys(each.ended_tasks)
        for task, held in each.holdings.items():
            session.holdings[Scope(each.id, task)] = dict.fromkeys(map(stub, held))
    timers, ended, keepers, replies = Deadlines(), EndedSessions(), Keepers(), ReplyDigests()
    for deadline_ns, target in core.timers:
        timer = stub(target)
        timer.deadline_ns = deadline_ns
        timers.set(timer)
    ended.restore(*core.ended_sessions)
    ended.idle = dict.fromkeys(core.idle_sessions)
    keepers.restore(*core.keepers)
    replies._running.update(core.replies)
    return {
        **{attribute: getattr(core, field) for field, attribute in _ATTRIBUTES.items()},
        "_sessions": sessions,
        "_nonces": {session.nonce: session.id for session in sessions.values()},
        "_parked": sum(len(session.parked) for session in sessions.values()),
        "_kept_bytes": sum(session.kept_bytes for session in sessions.values()),
        "_grants": {(session, seq): list(map(stub, grants)) for session, seq, grants in core.grants},
        "_timers": timers,
        "_ended": ended,
        "_keepers": keepers,
        "_replies": replies,
    }


@without_collections()
def load(state: State, host: Host, skip: Collection[int]) -> dict[int, str]:
    """Load the groups that are not frozen, and have no member in ``skip``. Returns why others are not, by member."""
    table: ObjectTable = state["_objects"]
    reader, skipped = Reader(table.library, host), frozenset(skip)
    groups = [group for group in table.groups() if group.frozen is None and group.data is not None]
    crashed = "the last attempt to load it crashed or did not end"
    failures = {group: crashed for group in groups if not skipped.isdisjoint(group.members)}
    targets: dict[Group | None, list[Any]] = {}

    def attempt(group: Group, step: Callable[..., Any], *args: Any) -> Any:
        try:
            return None if group in failures else step(group, *args)
        except BaseException as error:  # User code may raise anything.
            if is_out_of_memory(error):
                raise
            failures[group] = told(error) + raised_in(error)
            return None

    users = {code: group for group in reversed(groups) if group not in failures for code in group.codes}
    for code in table.library.codes.values():  # In order of arrival: a class has the globals of its first code.
        if code in users and code.is_runnable and users[code].data:
            attempt(users[code], reader.load_code, code)
    for group in groups:
        if loaded := attempt(group, table.load, reader):
            targets[group] = loaded

    def loaded_target(target: Any) -> Any:
        group = table.group(owner_of(target))
        return targets[group][target.index] if group in targets else target

    InboundReferences(state["_sessions"], state["_timers"], state["_grants"]).replace(loaded_target)
    return dict(sorted((member, reason) for group, reason in failures.items() for member in group.members))
