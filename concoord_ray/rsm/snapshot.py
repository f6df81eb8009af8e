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
import sys
from collections.abc import Callable, Collection, Iterable
from typing import Any

import msgspec

from concoord_ray.errors import StorageError
from concoord_ray.paxos.membership import Size
from concoord_ray.rsm import format6
from concoord_ray.rsm.codec import ChunkedBytes
from concoord_ray.rsm.command import About, Hold, ObjectInfo, Outcome, encode_message
from concoord_ray.rsm.context import Scope, is_out_of_memory
from concoord_ray.rsm.digest import ReplyDigests, address
from concoord_ray.rsm.group_data import Reader, Writer
from concoord_ray.rsm.groups import Deleted, Frozen, Group, Host, Record, Stub, Ties, owner_of
from concoord_ray.rsm.library import PYTHON, Code, Library, StoredCode
from concoord_ray.rsm.objects import ObjectTable
from concoord_ray.rsm.pickling import SnapshotFailed, raised_in, told, without_collections
from concoord_ray.rsm.sessions import Answer, EndedSessions, Intervals, Keepers, Ranges, Session
from concoord_ray.rsm.wait_queue import Primitive, Timers

__all__ = ["STATE_FORMAT", "SnapshotFailed", "SnapshotHeader", "SnapshotUnusable", "header"]

STATE_FORMAT = 7
_MAGIC = b"CCRS"
#: Magic, format, and length of the header in bytes.
_PREFIX = struct.Struct(">4sHI")
_CORE_LENGTH = struct.Struct(">Q")

#: The attributes of an executor, by name.
State = dict[str, Any]
#: The id of an object, and the index of a tie in its group's data.
_Tie = tuple[int, int]


class SnapshotUnusable(StorageError):
    """The bytes are no snapshot of this ensemble that this process can restore. Nothing was changed."""


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True):
    """The part of a snapshot that can be read without unpickling it."""

    ensemble: str
    #: The snapshot has the effects of every slot below this one.
    next_slot: int
    #: Data added by the replica, such as the next view.
    extra: bytes = b""
    #: The Python version that took it.
    python: tuple[int, int] = sys.version_info[:2]


_decode_header = msgspec.msgpack.Decoder(SnapshotHeader).decode


class _Session(msgspec.Struct, array_like=True):
    id: int
    nonce: int
    ttl_ns: int
    description: str
    last_slot: int
    #: By seq, with their grants.
    answers: dict[int, tuple[Outcome, bytes, list[_Tie]]]
    acknowledged: Ranges
    parked: dict[int, _Tie]
    ended_tasks: list[str]
    #: By task.
    holdings: dict[str, list[_Tie]]


class _Object(msgspec.Struct, array_like=True):
    id: int
    name: str | None
    #: Index in ``_Core.interfaces``.
    interface: int
    given: dict[str, str]
    version: int
    #: None if the object is deleted.
    code: bytes | None = None
    history: tuple[tuple[bytes, str], ...] = ()


class _Group(msgspec.Struct, array_like=True):
    objects: list[_Object]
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
    sessions: list[_Session]
    ended_sessions: tuple[dict[int, tuple[Ranges, Ranges]], bool]
    keepers: tuple[list[int], list[tuple[int, Hold, bool]]]
    #: With their deadlines, in the order in which they come due.
    timers: list[tuple[int, _Tie]]
    #: Of parked calls, by session and seq.
    grants: list[tuple[int, int, list[_Tie]]]
    #: The running digests of replies, by their keys.
    replies: list[tuple[tuple[Any, ...], int]]
    next_object: int
    #: The objects in which guarded calls wait.
    waiting: list[int]
    groups: list[_Group]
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
        timers=[(each.deadline_ns, draft.tie(each)) for each in state["_timers"].live()],
        grants=[(*call, draft.ties(grants)) for call, grants in state["_grants"].items()],
        replies=list(state["_replies"]._running.items()),
        next_object=table.next_id,
        waiting=table.may_be_ready(None),
        groups=[draft.group(each) for each in table.groups()],  # After all ties, and before interfaces and codes.
        interfaces=draft.interfaces,
        codes=draft.codes(table.library.codes.values()),
    )
    first, second = encode_message(head), encode_message(core)
    prefix = _PREFIX.pack(_MAGIC, STATE_FORMAT, len(first)) + first + _CORE_LENGTH.pack(len(second))
    return ChunkedBytes((prefix, second, *draft.pieces))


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
        #: The ties of each group with their indexes, by address.
        self._ties: dict[Group | None, dict[int, tuple[int, Any]]] = {}
        self._interfaces: dict[tuple[str, int, int], int] = {}
        #: For each code, a group that needs it.
        self._users: dict[Code, Group] = {}
        self._instances: set[int] = set()
        self.interfaces: list[_Interface] = []
        self.pieces: list[bytes] = []

    def tie(self, tie: Any) -> _Tie:
        object_id = owner_of(tie)
        group = self._table.group(object_id)
        if type(tie) is Stub and group is not None:
            return object_id, tie.index
        ties = self._ties.setdefault(group, {})  # Those without a group are restored as stubs.
        return object_id, ties.setdefault(address(tie), (len(ties), tie))[0]

    def ties(self, ties: Iterable[Any]) -> list[_Tie]:
        return list(map(self.tie, ties))

    def session(self, session: Session) -> _Session:
        return _Session(
            session.id,
            session.nonce,
            session.ttl_ns,
            session.description,
            session.last_slot,
            {seq: (each.outcome, each.payload, self.ties(each.grants)) for seq, each in session.answers.items()},
            session.acknowledged.ranges(),
            {seq: self.tie(waiter) for seq, waiter in session.parked.items()},
            list(session.ended_tasks),
            {scope.task: self.ties(held) for scope, held in session.holdings.items()},
        )

    def group(self, group: Group) -> _Group:
        frozen = None if group.frozen is None else group.frozen.replaced(self.tie)
        data, is_omitted = group.data, not self._omit.isdisjoint(group.members)
        if data is None:
            ties = [tie for _, tie in self._ties.get(group, {}).values()]
            data = ChunkedBytes() if is_omitted else self._writer.write(group, ties)
        self.pieces += data.pieces
        for code in group.codes if data.pieces and not is_omitted else ():
            self._users.setdefault(code, group)
        objects = [self._object(each.info) for each in group.deleted.values()]
        for record in group.members.values():
            objects.append(self._object(record.info, record.code.id, record.history))
            self._instances.add(address(record.instance))
        codes = [code.id for code in group.codes]
        return _Group(objects, codes, group.installed, len(data), frozen, group.until_search, group.unreached)

    def _object(self, info: ObjectInfo, *more: Any) -> _Object:
        key = info.class_name, address(info.methods), address(info.about)
        if key not in self._interfaces:
            self._interfaces[key] = len(self.interfaces)
            self.interfaces.append((info.class_name, info.methods, info.about))
        return _Object(info.object_id, info.name, self._interfaces[key], info.given, info.version, *more)

    def codes(self, codes: Iterable[Code]) -> list[StoredCode]:
        def is_of_group(obj: Any) -> bool:
            return address(obj) in self._instances or issubclass(type(obj), Primitive)

        users, write = self._users, self._writer.write_code
        return [write(code, users[code], is_of_group) if code in users else code.stored for code in codes]


# Reading.


def header(data: bytes | ChunkedBytes) -> SnapshotHeader:
    """Return the header of a snapshot. Raises SnapshotUnusable."""
    return _split(ChunkedBytes.of(data))[0]


def _split(chunks: ChunkedBytes) -> tuple[SnapshotHeader, int, int]:
    """Return the header, the format, and where the rest begins."""
    prefix = chunks.cut(0, _PREFIX.size)
    if len(prefix) < _PREFIX.size or not prefix.startswith(_MAGIC):
        raise SnapshotUnusable("These bytes are not a snapshot.")
    _, version, size = _PREFIX.unpack(prefix)
    if not format6.FORMAT <= version <= STATE_FORMAT:
        raise SnapshotUnusable(
            f"The snapshot has format {version}, and this release reads formats {format6.FORMAT} to {STATE_FORMAT}."
        )
    body = _PREFIX.size + size
    try:
        return _decode_header(chunks.cut(_PREFIX.size, size)), version, body
    except msgspec.MsgspecError as error:
        raise SnapshotUnusable(f"The header of the snapshot is damaged: {error}") from error


@without_collections()
def read(data: bytes | ChunkedBytes, ensemble: str, host: Host) -> State:
    """Return the state in a snapshot; ``load`` loads its groups. Raises SnapshotUnusable."""
    chunks = ChunkedBytes.of(data)
    head, version, at = _split(chunks)
    if head.ensemble != ensemble:
        raise SnapshotUnusable(f"This is a snapshot of the ensemble {head.ensemble}, not of {ensemble}.")
    if version == format6.FORMAT:
        return _read_format6(head, chunks, at, host)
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


def _read_format6(head: SnapshotHeader, chunks: ChunkedBytes, at: int, host: Host) -> State:
    if head.python != PYTHON:
        raise SnapshotUnusable(
            f"This snapshot has format 6, which only the Python that took it can read. Restore it under Python "
            f"{head.python[0]}.{head.python[1]} and take a new backup: every Python can read that."
        )
    try:
        return format6.read(chunks.reader(at), head.ensemble, host)
    except MemoryError:
        raise
    except BaseException as error:  # Damaged bytes or user code may raise anything.
        raise SnapshotUnusable(
            f"The snapshot of slot {head.next_slot} cannot be restored: {told(error)}{raised_in(error)}. It has format "
            f"6, which is read as a whole: give this node the libraries and files that it was taken with."
        ) from error


def _group(stored: _Group, data: ChunkedBytes, interfaces: list[_Interface], library: Library) -> Group:
    codes = tuple(library.codes[code_id] for code_id in stored.codes)
    frozen = None if stored.frozen is None else stored.frozen.replaced(lambda tie: Stub(*tie))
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
    """Return all of the state but the objects, with stubs for ties."""
    stubs: dict[_Tie, Any] = {}

    def stub(tie: _Tie) -> Any:
        return stubs.get(tie) or stubs.setdefault(tie, Stub(*tie))

    sessions = {}
    for each in core.sessions:
        session = sessions[each.id] = Session(each.id, each.nonce, each.ttl_ns, each.description)
        session.last_slot, session.acknowledged = each.last_slot, Intervals(each.acknowledged)
        for seq, (outcome, payload, grants) in each.answers.items():
            session.keep(seq, Answer(outcome, payload, tuple(map(stub, grants))))
        session.parked = {seq: stub(tie) for seq, tie in each.parked.items()}
        session.ended_tasks = dict.fromkeys(each.ended_tasks)
        for task, held in each.holdings.items():
            session.holdings[Scope(each.id, task)] = dict.fromkeys(map(stub, held))
    timers, ended, keepers, replies = Timers(), EndedSessions(), Keepers(), ReplyDigests()
    for deadline_ns, tie in core.timers:
        timer = stub(tie)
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
    ties: dict[Group | None, list[Any]] = {}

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
            ties[group] = loaded

    def loaded_tie(tie: Any) -> Any:
        group = table.group(owner_of(tie))
        return ties[group][tie.index] if group in ties else tie

    Ties(state["_sessions"], state["_timers"], state["_grants"]).replace(loaded_tie)
    return dict(sorted((member, reason) for group, reason in failures.items() for member in group.members))
