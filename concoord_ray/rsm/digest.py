"""Digests, by which replicas notice that they have diverged, and repair the minority.

Every replica sends digests of its replies and state to the leader, which compares them. A replica that a majority of
all replicas contradicts restores a snapshot of the majority; a contradicted leader steps down first. Without a majority
the objects that differ are quarantined, and all take over the state of the leader, whose replies the callers have seen.

A ``DigestReport`` has a replica's digests at one slot: of the replies since the last report, by object
and method; of each object; and of the rest (sessions, fencing tokens, time). Replicas that executed the same log have
equal reports. Where they differ, ``compare`` says which replicas are wrong, which methods' replies differ, and
which objects' states do.

A replica is wrong if it differs from a strict majority of **all** replicas, not only of those that have reported: the
others could still outvote these.

What ``ReplyDigests`` has gathered since the last report is part of the replicated state: a replica restored from a
snapshot between two reports has to continue from there.
"""

from __future__ import annotations

import copyreg
import enum
import functools
import hashlib
import logging
import re
import zlib
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from itertools import chain, islice
from types import FunctionType, ModuleType
from typing import Any, NamedTuple, TypeVar

import msgspec

from concoord_ray.paxos.messages import Member, View
from concoord_ray.rsm.command import PLAIN_TYPES, Outcome, Verdict, encode_plain
from concoord_ray.rsm.context import is_out_of_memory

logger = logging.getLogger(__name__)

#: Characters of a text that cost as much as one node.
NODE_LENGTH = 64
#: Objects that are nested deeper count by their type.
MAX_DEPTH = 100
#: A set has no order, so it cannot be sampled. It counts as a whole if it fits into the room that is left (for a set of
#: plain values: into this multiple of the room), else by its size.
SET_FACTOR = 16
#: A dict or deque is sampled among so many of its newest entries. To skip an entry writes to its reference count, which
#: copies a page that the standby shares: a million entries would pause all calls for up to a second.
REACH = 10_000

address = id  # Tells types and objects apart: comparing or hashing them may run code of users.
PLAIN = frozenset(map(address, PLAIN_TYPES))
_NUMBERS = frozenset(map(address, (int, float, bool, type(None))))
_TEXTS = frozenset(map(address, (str, bytes)))
#: First byte of each token that is not MessagePack, which never uses it.
_MARK = b"\xc1"

Instead = Callable[[Any], "list[Any] | None"]

#: Budget, in nodes, of the digest of a result that is not a plain value, or of an exception's arguments.
REPLY_NODES = 64

M = TypeVar("M", bound=Hashable)
_T = TypeVar("_T")
#: The most names listed in a message.
_NAMED = 8
#: Reads the attribute itself, past whatever a user's class puts in its place.
_ARGS: Any = vars(BaseException)["args"]
_ADDRESS = re.compile(r"\b0x[0-9a-fA-F]{6,}")


#: Number of slots whose reports are kept for late reports.
_REMEMBERED = 8


def digest(value: Any, *, budget: int, seed: int, instead: Instead = lambda _: None) -> bytes:
    """Return 16 bytes: equal for equal graphs, different for others, unless they differ only in what was not sampled.

    ``budget`` is the number of nodes to look at; a value is one node, and so are 64 characters of a text. ``seed`` must
    be the same on all replicas. ``instead`` may return parts for an object to count by, else None. Raises MemoryError
    if this process has no memory left.

    Pickles cannot be compared: equal values pickle to different bytes. So the graph is walked as a tree, and an object
    counts by the name of its type and by what a snapshot keeps of it:

    - The order of sequences and dicts counts, that of sets and attributes does not. Floats count by their bits.
    - Classes, functions and modules count by name, and what cannot be pickled (a generator, a lock) by its type.
    - Sharing does not count: a replica that executed the log may share a constant of the code with its state, where one
      that was restored from a snapshot has a copy.

    The only methods of users that run are those that pickle calls, such as ``__getstate__``. If one raises, its object
    counts by its type.

    A graph with more nodes than the budget is sampled: an object counts by its size and by as many parts as there is
    room for, beginning at a place that the seed chooses.
    """
    walk = _Walk(seed, instead)
    try:
        walk.add(value, max(1, budget))
    except BaseException as error:  # A user's metaclass raised: only that counts, since sets come in any order.
        if is_out_of_memory(error):
            raise
        walk.tokens = [encode_plain(type_name(type(error)))]
    return hashlib.blake2b(b"".join(walk.tokens), digest_size=16).digest()


def spread(seed: int, salt: int, size: int) -> int:
    """Return a position below ``size``. Seeds that grow by any step reach all positions evenly. (SplitMix64.)"""
    mixed = (seed * 0x9E3779B97F4A7C15 + salt * 0xD1B54A32D192ED03) & 0xFFFFFFFFFFFFFFFF
    mixed = ((mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9) & 0xFFFFFFFFFFFFFFFF
    mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) & 0xFFFFFFFFFFFFFFFF
    return ((mixed ^ (mixed >> 31)) * size) >> 64


def type_name(kind: type) -> str:
    """Return module and qualified name, bypassing the metaclass; of builtins the name alone."""
    module, name = vars(type)["__module__"].__get__(kind), vars(type)["__qualname__"].__get__(kind)
    return name if module == "builtins" else f"{module if isinstance(module, str) else '?'}.{name}"


# How to read an object's contents, by the name of its type or of the nearest base. No method of a subclass runs.


def _items(base: Any) -> Callable[[Any, int, int], list[Any]]:
    def cut(value: Any, start: int, stop: int) -> list[Any]:
        items = base.items(value)
        return list(chain.from_iterable(islice(reversed(items) if len(items) > REACH else items, start, stop)))

    return cut


def _queued(value: Any, start: int, stop: int) -> list[Any]:
    entries = deque.__reversed__(value) if deque.__len__(value) > REACH else deque.__iter__(value)
    return list(islice(entries, start, stop))


#: Functions that return the length, and the entries from one position to another: the newest first beyond ``REACH``.
_CONTAINERS: dict[str, tuple[Callable[[Any], int], Callable[[Any, int, int], list[Any]]]] = {
    "list": (list.__len__, lambda value, start, stop: list.__getitem__(value, slice(start, stop))),
    "tuple": (tuple.__len__, lambda value, start, stop: list(tuple.__getitem__(value, slice(start, stop)))),
    "dict": (dict.__len__, _items(dict)),
    "collections.Counter": (dict.__len__, _items(dict)),
    "collections.defaultdict": (dict.__len__, _items(dict)),
    "collections.OrderedDict": (dict.__len__, _items(OrderedDict)),
    "collections.deque": (deque.__len__, _queued),
}
_SETS: dict[str, Any] = {"set": set, "frozenset": frozenset}
#: Functions that return all items in one dimension.
_ARRAYS: dict[str, Callable[[Any], Any]] = {
    "numpy.ndarray": lambda array: array.flat,
    "torch.Tensor": lambda tensor: tensor.detach().flatten(),
    # These pickle what a read has cached, too.
    "numpy.ma.MaskedArray": lambda array: array.data.flat,
    "pandas._libs.arrays.NDArrayBacked": lambda array: array._ndarray.flat,
}
_KNOWN = frozenset({*_CONTAINERS, *_SETS, *_ARRAYS})
_ITERATORS = frozenset({"builtins", "itertools", "_collections"})


class _Kind(NamedTuple):
    token: bytes
    #: The nearest base that is in ``_KNOWN`` or has its own ``__reduce__``.
    base: str
    reduce: Callable[[Any], Any]
    #: Names of cached properties, and of the hash that attrs caches. These are not state: a read may have stored one on
    #: a single replica.
    cached: frozenset[str]


def _kind_of(cls: type, name: str) -> _Kind:
    bases = [(type_name(base), vars(base)) for base in cls.__mro__]
    reducers = {address(each): reducer for each, reducer in copyreg.dispatch_table.items()}
    reduce = reducers.get(address(cls), lambda value: value.__reduce_ex__(4))
    if hasattr(cls, "__next__") and cls.__module__ in _ITERATORS:
        name, reduce = "iterator", lambda _: ""  # A restored one may have another type.
    members = chain.from_iterable(own.items() for _, own in bases)
    return _Kind(
        _MARK + encode_plain(name),
        next((base for base, _ in bases if base in _SETS), None)  # Its own ``__reduce__`` may list it in any order.
        or next(base for base, own in bases if base in _KNOWN or "__reduce__" in own or "__reduce_ex__" in own),
        reduce,
        frozenset(member for member, value in members if issubclass(type(value), functools.cached_property))
        | {"_attrs_cached_hash"},
    )


_BUILTIN = {address(cls): _kind_of(cls, type_name(cls)) for cls in (list, tuple, dict, set, frozenset)}


def _attributes(state: Any, kind: _Kind) -> list[Any]:
    """Return names and values in the order of the names; a state of another form as it is."""
    if state is None:
        return []
    if type(state) is tuple and len(state) == 2 and type(state[1]) is dict:  # Attributes and slots.
        return [*_attributes(state[0], kind), *_attributes(state[1], kind)]
    if type(state) is not dict or any(type(name) is not str for name in state):
        return [state]
    names = sorted(state.keys() - kind.cached)
    return names and [" ".join(names), *map(state.__getitem__, names)]


def _plain(value: Any) -> bytes:
    """Return the token of a value of one of ``PLAIN_TYPES``."""
    try:
        return encode_plain(value)
    except OverflowError:  # An int of more than 64 bits.
        return _MARK + b"i" + encode_plain(value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True))
    except UnicodeEncodeError:
        return _MARK + b"s" + encode_plain(value.encode("utf-8", "surrogatepass"))


def _are(types: frozenset[int], values: Iterable[Any]) -> bool:
    return types.issuperset(map(address, map(type, values)))


class _Walk:
    """One walk over one graph."""

    def __init__(self, seed: int, instead: Instead) -> None:
        self.tokens: list[bytes] = []
        self._seed = seed
        self._instead = instead
        self._kinds = _BUILTIN.copy()
        #: The depth of each object that is being walked.
        self._open: dict[int, int] = {}

    def add(self, value: Any, room: int) -> int:
        """Add the tokens of a value. Returns the nodes that it took: at most ``room``, which is at least one."""
        if address(type(value)) in PLAIN:
            return self._add_plain(value, room)
        at, depth = address(value), len(self._open)
        if at in self._open:  # A cycle.
            self.tokens.append(_MARK + b"^" + encode_plain(depth - self._open[at]))
            return 1
        cls, left = type(value), room - 1
        kind = self._kinds.get(address(cls))
        if kind is None:
            (name,) = self._instead(cls) or (type_name(cls),)
            kind = self._kinds[address(cls)] = _kind_of(cls, name)
        self.tokens.append(kind.token)
        if depth == MAX_DEPTH:
            return 1
        self._open[at] = depth
        instead = self._instead(value)
        if instead is not None:
            left -= self._add_entries("list", instead, left)
        elif address(cls) in _BUILTIN:
            left -= self._add_entries(kind.base, value, left)
        else:
            is_container = kind.base in _CONTAINERS or kind.base in _SETS
            left -= self._add_entries("list", self._state(value, kind, left), left // 2 if is_container else left)
            if is_container:
                left -= self._add_entries(kind.base, value, left)
        del self._open[at]
        return room - left

    def _state(self, value: Any, kind: _Kind, room: int) -> list[Any]:
        """Return what a snapshot keeps of an object, but for the entries of a container."""
        cls = type(value)
        try:
            if issubclass(cls, type):
                return [type_name(value)]
            if issubclass(cls, FunctionType):
                return [value.__module__, value.__qualname__]
            if issubclass(cls, ModuleType):
                return [value.__name__]
            if issubclass(cls, enum.Enum):
                return [value._name_ or value._value_]
            if kind.base in _ARRAYS:
                items = _ARRAYS[kind.base](value)
                sample = self._sample(len(items), room, lambda start, stop: items[start:stop].tolist())
                return [str(value.dtype), *value.shape, sample]
            if kind.base in _KNOWN:  # Python 3.10 has no object.__getstate__.
                return _attributes(getattr(cls, "__getstate__", vars)(value), kind)
            reduced = kind.reduce(value)
            if isinstance(reduced, str):
                return [reduced]
            function, args, state, *entries = (*reduced, None, None, None)[:5]
            made = args[1:] if function is copyreg.__newobj__ else (function, *args)  # type: ignore[attr-defined]
            return [*made, *_attributes(state, kind), *(list(each) for each in entries if each is not None)]
        except BaseException as error:  # User code may raise anything.
            if is_out_of_memory(error):
                raise
            return []

    def _sample(self, size: int, room: int, cut: Callable[[int, int], Any]) -> Any:
        """Return as many of ``size`` entries as there is room for. After the last one follows the first."""
        start = spread(self._seed, len(self.tokens), size)
        return cut(start, start + room) + cut(0, max(0, min(start, start + room - size)))

    def _add_plain(self, value: Any, room: int) -> int:
        cost = 1
        if address(type(value)) in _TEXTS and len(value) > NODE_LENGTH:
            cost = min(room, 1 + len(value) // NODE_LENGTH)
            if len(value) > cost * NODE_LENGTH:
                self.tokens.append(encode_plain(len(value)))
                value = self._sample(len(value), cost * NODE_LENGTH, lambda start, stop: value[start:stop])
        self.tokens.append(_plain(value))
        return cost

    def _add_entries(self, base: str, value: Any, room: int) -> int:
        if base in _SETS:
            return self._add_set(_SETS[base].__len__(value), _SETS[base].__iter__(value), room)
        measure, cut = _CONTAINERS[base]
        size = measure(value)
        if base == "collections.OrderedDict":  # Iterating in its order hashes the keys.
            keys = chain.from_iterable(key if type(key) is tuple else (key,) for key in dict.keys(value))
            if size > SET_FACTOR * room or not _are(PLAIN, keys):
                return self._add_set(size, iter(dict.items(value)), room)
        self.tokens.append(encode_plain(size))
        reach = size if base in ("list", "tuple") else min(size, max(room, REACH))
        parts = self._sample(reach, room, functools.partial(cut, value))[:room]
        if _are(_NUMBERS, parts):
            self.tokens += map(_plain, parts)
            return len(parts)
        left = room
        for later, part in zip(reversed(range(len(parts))), parts, strict=True):
            if not left:
                break
            left -= self.add(part, max(1, left // 2, left - later))  # If there is room for all, all count.
        return room - left

    def _add_set(self, size: int, elements: Iterable[Any], room: int) -> int:
        """Add elements that come in another order on each replica."""
        self.tokens.append(encode_plain(size))
        found = list(elements) if size <= SET_FACTOR * room else []
        if _are(PLAIN, found):
            self.tokens += sorted(map(_plain, found))
            return min(len(found), room)
        if size > room:
            return 0
        start, cost, added = len(self.tokens), 0, []
        for element in found:
            cost += self.add(element, room // size)
            added.append(b"".join(self.tokens[start:]))
            del self.tokens[start:]
        self.tokens += sorted(added)
        return cost


# Reports, and their comparison.


class ReplyDigest(msgspec.Struct, frozen=True, array_like=True):
    """A digest of all replies of one object's method, in order. The names are empty for those beyond the limit."""

    class_name: str
    method: str
    digest: int
    object_id: int = 0


class ObjectDigest(msgspec.Struct, frozen=True, array_like=True):
    """The digest of one object's state."""

    object_id: int
    class_name: str
    digest: bytes


class DigestReport(msgspec.Struct, frozen=True, array_like=True, tag=15, tag_field="type"):
    """One replica's digests at one slot, sent to the leader.

    Every slot below ``slot`` is applied; ``since`` is the slot of the last report.
    """

    slot: int
    since: int
    objects: tuple[ObjectDigest, ...]
    replies: tuple[ReplyDigest, ...]
    #: Digest of everything else: sessions, fencing tokens, time.
    rest: bytes


class ReplyDigests:
    """Running digests of the replies of up to ``limit`` methods; all other methods share one."""

    def __init__(self, limit: int = 4096) -> None:
        self._limit = limit
        #: By class, method and object. Keys from snapshots of format 6 have no object.
        self._running: dict[tuple[Any, ...], int] = {}

    def add(self, class_name: str, method: str, reply: bytes, object_id: int = 0) -> None:
        """Add a reply: what ``reply_digest`` returned."""
        running = self._running
        kind = class_name, method, object_id
        if len(running) >= self._limit and kind not in running:
            kind = "", "", 0
        running[kind] = zlib.crc32(reply, running.get(kind, 0))

    def take(self) -> tuple[ReplyDigest, ...]:
        """Return the digests in the order of names, and start anew."""
        running, self._running = self._running, {}
        return tuple(ReplyDigest(kind[0], kind[1], running[kind], *kind[2:]) for kind in sorted(running))


def reply_digest(outcome: Outcome, payload: bytes, result: Any, *, seed: int) -> bytes:
    """Return the digest of a reply. It never depends on the bytes of a pickle, which differ between equal values.

    ``result`` is what a method returned (``Outcome.VALUE``) or raised (``Outcome.RAISED``); other outcomes ignore it.
    ``seed`` chooses the sample of a large one. Memory addresses in the text of an exception do not count: they come
    from a default ``repr``, and say nothing about the state.
    """
    if outcome is Outcome.PLAIN or outcome is Outcome.REFUSED:
        return payload
    if outcome is Outcome.RAISED and issubclass(type(result), BaseException):
        args = [_ADDRESS.sub("0x", arg) if type(arg) is str else arg for arg in _ARGS.__get__(result)]
        result = [type_name(type(result)), args]
    return digest(result, budget=REPLY_NODES, seed=seed)


def in_turn(objects: Sequence[_T], seed: int, limit: int) -> list[_T]:
    """Return at most ``limit`` objects, different ones for each seed, so that all have their turn before long."""
    if len(objects) <= limit:
        return list(objects)
    start = spread(seed, 0, len(objects))
    return [*objects[start : start + limit], *objects[: max(0, start + limit - len(objects))]]


def compare(reports: Mapping[M, DigestReport], total: int) -> tuple[tuple[M, ...], str] | None:
    """Return the replicas that a majority of all contradicts, and a text that says what differs.

    There are no such replicas if no majority agrees. Returns None while all agree, and while missing reports may
    still make a majority. ``reports`` are those of one slot, by replica; ``total`` counts the ensemble's replicas.
    """
    camps: dict[DigestReport, list[M]] = {}
    for member, report in reports.items():
        camps.setdefault(report, []).append(member)
    if len(camps) < 2:
        return None
    largest = max(camps, key=lambda each: len(camps[each]))
    size = len(camps[largest])
    where = f"at slot {largest.slot}: {_difference(largest, camps)}"
    if 2 * size > total:
        minority = tuple(member for camp in camps if camp != largest for member in camps[camp])
        return minority, f"{_listed(minority)} differs from a majority of the replicas {where}"
    if 2 * (size + total - len(reports)) > total:
        return None
    return (), f"The replicas {_listed(reports)} disagree, and no majority of the {total} agrees, {where}"


def _difference(largest: DigestReport, reports: Collection[DigestReport]) -> str:
    """Say what is not equal in all reports, and which methods may have caused it. ``largest`` is the commonest."""
    methods = sorted({_method(each) for each in _not_in_all(each.replies for each in reports)})
    objects = sorted({(each.object_id, each.class_name) for each in _not_in_all(each.objects for each in reports)})
    since = f"in slots {largest.since} to {largest.slot - 1}"
    parts = []
    if methods:
        parts.append(f"replies of {_listed(methods)} {since}")
    if objects:
        parts.append("the state of " + _listed(f"object {number} ({name})" for number, name in objects))
    if len({each.rest for each in reports}) > 1:
        parts.append("sessions, tokens or time")
    told = f"{'; '.join(parts)}. "
    if objects and not methods:
        classes = {name for _, name in objects}
        called = _listed(sorted({_method(each) for each in largest.replies if each.class_name in classes}))
        called = called or "a method of that class"
        told += f"All replies agree, so one of the methods called {since} is to blame: {called}. "
    return told + (
        "Methods must do the same on every replica: take time from concoord.now(), random numbers from "
        "concoord.random(), sort what comes out of a set, and pass everything else as arguments."
    )


def _not_in_all(groups: Iterable[tuple[_T, ...]]) -> set[_T]:
    first, *others = map(set, groups)
    return first.union(*others) - first.intersection(*others)


def _method(reply: ReplyDigest) -> str:
    return f"{reply.class_name}.{reply.method}" if reply.method else "one of many methods"


def _listed(names: Iterable[Any]) -> str:
    texts = [str(name) for name in names]
    more = len(texts) - _NAMED
    return ", ".join(texts[:_NAMED]) + (f" and {more} more" if more > 0 else "")


class Reinstall(msgspec.Struct, frozen=True, array_like=True, tag=16, tag_field="type"):
    """Leader to replica: your state at ``slot`` is not the majority's. Restore a snapshot of one of ``sources``."""

    slot: int
    sources: tuple[Member, ...]


class Comparison:
    """The reports of all replicas, on the leader."""

    def __init__(self) -> None:
        self._by_slot: dict[int, dict[Member, DigestReport]] = {}
        self._told: set[tuple[int, Member]] = set()
        self._void_to = 0

    def begin_after(self, slot: int) -> None:
        """Ignore reports up to this slot: a verdict has settled, or changed, what they are about."""
        self._void_to = max(self._void_to, slot)

    def add(self, replica: Member, report: DigestReport, view: View) -> list[tuple[Member, Reinstall]] | Verdict:
        """Add a replica's report. Return the orders for a minority, each once; a verdict if there is no majority."""
        if report.slot <= self._void_to:
            return []
        known = self._by_slot.setdefault(report.slot, {})
        known[replica] = report
        for slot in sorted(self._by_slot)[:-_REMEMBERED]:
            del self._by_slot[slot]
            self._told = {(of, member) for of, member in self._told if of != slot}
        latest = {member.index: member for member in known if member.index in view.replicas}
        found = compare({member: known[member] for member in latest.values()}, len(view.replicas))
        if found is None:
            return []
        minority, text = found
        if not minority:
            logger.critical("replicas have diverged: %s", text)
            self.begin_after(report.slot)
            return _verdict([known[member] for member in latest.values()])
        sources = tuple(member for member in latest.values() if member not in minority)
        wrong = [member for member in minority if (report.slot, member) not in self._told]
        self._told.update((report.slot, member) for member in wrong)
        if wrong:
            logger.critical("replicas have diverged: %s", text)
        return [(member, Reinstall(report.slot, sources)) for member in wrong]


def _verdict(reports: Sequence[DigestReport]) -> Verdict:
    """Return the verdict on the objects whose states or replies differ."""
    replies = _not_in_all(each.replies for each in reports)
    # Replicas that differ in which objects exist have sampled different ones.
    sampled = set.intersection(*({each.object_id for each in report.objects} for report in reports))
    states = {each.object_id for each in _not_in_all(each.objects for each in reports)} & sampled
    objects = (states | {each.object_id for each in replies}) - {0}
    suspects = replies or {each for each in reports[0].replies if each.object_id in objects}
    methods = " or ".join(sorted(set(map(_method, suspects)))[:_NAMED]) or "a method"
    cause = "is not deterministic: the replicas have diverged. Use concoord.now() and concoord.random(), and sort sets"
    return Verdict(tuple(sorted(objects)), methods, cause)
