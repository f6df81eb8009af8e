"""Compute the digest of any Python value: 16 bytes that are equal for equal values, in every process.

A *budget* limits the work for one digest, so only a sample of a large value is hashed.

The digests of this module are stored: as the version of a class, for the variables of its code, and for idempotency
keys. So they must never change. ``comparing`` builds on these walks, and reads objects more exactly.
"""

from __future__ import annotations

import copyreg
import enum
import functools
import hashlib
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple, TypeVar, cast

import cloudpickle
from typing_extensions import override

from concoord_ray.pickling import random_generators
from concoord_ray.protocol.commands import PLAIN_TYPES, encode_plain
from concoord_ray.runtime.safe_repr import identity, type_name
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory, or_nothing

#: The number of characters of a text that cost one unit of the budget.
CHARACTERS_PER_UNIT = 64
#: Objects that are nested more deeply contribute only their type.
MAX_DEPTH = 100
#: A set has no order, so it cannot be sampled. It is digested whole if it fits into the remaining budget, and otherwise
#: contributes only its size. A set of plain values may exceed the budget by this factor.
SET_FACTOR = 16
#: The sample of a dict or deque is taken from this many of its newest items. Getting to the sample means iterating over
#: the items before it. That writes to their reference counts, which copies memory pages that are shared with the
#: standby process. Iterating over a million items would pause all calls for up to a second.
REACH = 10_000

PLAIN = frozenset(map(identity, PLAIN_TYPES))
_NUMBERS = frozenset(map(identity, (int, float, bool, type(None))))
_TEXTS = frozenset(map(identity, (str, bytes)))
#: The first byte of each token (see ``Walk``) that is not MessagePack. No MessagePack value begins with this byte.
_MARK = b"\xc1"

#: ``WholeWalk`` walks an object that is part of a cycle once for each path that leads to it. The paths through a
#: graph are countless, so it gives up after this many repeated visits.
_MAX_REPEATS = 200_000

Instead = Callable[[Any], "list[Any] | None"]
_T = TypeVar("_T")


class TooTangled(ValueError):
    """A value is nested too deeply, or has too many cycles, to be walked whole."""


def digest(value: Any, *, budget: int, seed: int, instead: Instead = lambda _: None) -> bytes:
    """Return a 16-byte hash of a value. Equal values have equal hashes, in every process.

    Different values have different hashes, unless the value is so large that the difference is outside the sample.

    ``budget`` limits the work. Each value costs one unit, and so do every 64 characters of a text. ``seed`` chooses the
    sample, and must be the same on all replicas. ``instead`` may return a list of values to digest in place of an
    object, or else None. Raises MemoryError if this process has no memory left.

    Pickles cannot be compared, because equal values can pickle to different bytes. So the value is walked as a tree.
    Each object contributes the name of its type, and the state that a snapshot would save of it:

    - The order of sequences and dicts matters. The order of sets and attributes does not. Floats are compared bit by
      bit.
    - Classes, functions and modules contribute their names. An unpicklable object, such as a lock, contributes its
      type.
    - It does not matter whether two references lead to one object or to equal copies. A replica that executed the log
      may share a constant between its code and its state, where a replica restored from a snapshot has a copy.

    The only user code that runs is the code that pickle would call, such as ``__getstate__``. If it raises, the object
    contributes only its type.

    A container that exceeds the budget contributes its size and as many consecutive items as the budget allows. The
    seed chooses where these items start.
    """
    walk = Walk(seed, instead)
    try:
        walk.add(value, max(1, budget))
    except BaseException as error:  # A user's metaclass raised. The tokens so far may depend on the order of a set.
        if is_out_of_memory(error):
            raise
        walk.tokens = [encode_plain(type_name(type(error)))]
    return hashlib.blake2b(b"".join(walk.tokens), digest_size=16).digest()


def spread(seed: int, salt: int, size: int) -> int:
    """Return a pseudo-random index below ``size``, by SplitMix64. Evenly spaced seeds cover all indexes evenly."""
    mixed = (seed * 0x9E3779B97F4A7C15 + salt * 0xD1B54A32D192ED03) & 0xFFFFFFFFFFFFFFFF
    mixed = ((mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9) & 0xFFFFFFFFFFFFFFFF
    mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) & 0xFFFFFFFFFFFFFFFF
    return ((mixed ^ (mixed >> 31)) * size) >> 64


# How to read an object's contents, by the name of its type or of the nearest base. No method of a subclass runs.


def _items(base: Any) -> Callable[[Any, int, int], list[Any]]:
    def cut(value: Any, start: int, stop: int) -> list[Any]:
        items = base.items(value)
        return list(chain.from_iterable(islice(reversed(items) if len(items) > REACH else items, start, stop)))

    return cut


def _queued(value: Any, start: int, stop: int) -> list[Any]:
    entries = deque.__reversed__(value) if deque.__len__(value) > REACH else deque.__iter__(value)
    return list(islice(entries, start, stop))


#: For each container: a function that returns its length, and one that returns its items between two indexes. A dict or
#: deque with more than ``REACH`` items is read from its newest item backwards.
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
#: For each array type, a function that returns the array's items as a flat sequence.
_ARRAYS: dict[str, Callable[[Any], Any]] = {
    "numpy.ndarray": lambda array: array.flat,
    "torch.Tensor": lambda tensor: tensor.detach().flatten(),
    # The pickles of these types include caches, which a read may have filled on one replica only.
    "numpy.ma.MaskedArray": lambda array: array.data.flat,
    "pandas._libs.arrays.NDArrayBacked": lambda array: array._ndarray.flat,
}
#: The types whose items a walk reads by itself.
COLLECTIONS = frozenset({*_CONTAINERS, *_SETS})
_KNOWN = frozenset({*COLLECTIONS, *_ARRAYS})
_ITERATORS = frozenset({"builtins", "itertools", "_collections"})


class TypeInfo(NamedTuple):
    """A walk's record of one class."""

    token: bytes
    #: The nearest base that is in ``_KNOWN`` or has its own ``__reduce__``.
    base: str
    reduce: Callable[[Any], Any]
    #: Names of cached properties, and of the hash that attrs caches. These are not state: a read may have stored one on
    #: a single replica.
    cached: frozenset[str]


def is_iterator(cls: type) -> bool:
    """Return whether a class is one of Python's own iterators."""
    return hasattr(cls, "__next__") and cls.__module__ in _ITERATORS


def _kind_of(cls: type, name: str) -> TypeInfo:
    bases = [(type_name(base), vars(base)) for base in cls.__mro__]
    reducers = {identity(each): reducer for each, reducer in copyreg.dispatch_table.items()}
    reduce = reducers.get(identity(cls), lambda value: value.__reduce_ex__(4))
    if is_iterator(cls):
        name, reduce = "iterator", lambda _: ""  # A restored iterator may have another type.
    members = chain.from_iterable(own.items() for _, own in bases[:-1])  # The last is ``object``.
    return TypeInfo(
        _MARK + encode_plain(name),
        next((base for base, _ in bases if base in _SETS), None)  # Its own ``__reduce__`` has no fixed order.
        or next(base for base, own in bases if base in _KNOWN or "__reduce__" in own or "__reduce_ex__" in own),
        reduce,
        frozenset(member for member, value in members if issubclass(type(value), functools.cached_property))
        | {"_attrs_cached_hash"},
    )


_BUILTIN = {identity(cls): _kind_of(cls, type_name(cls)) for cls in (list, tuple, dict, set, frozenset)}


def _attributes(state: Any, kind: TypeInfo) -> list[Any]:
    """Return the names and values in a pickled state, sorted by name.

    A state that is not a dict of attributes is returned as a single value.
    """
    if state is None:
        return []
    if type(state) is tuple and len(state) == 2 and type(state[1]) is dict:  # Attributes and slots.
        return [*_attributes(state[0], kind), *_attributes(state[1], kind)]
    if type(state) is not dict or any(type(name) is not str for name in state):
        return [state]
    names = sorted(state.keys() - kind.cached)
    return names and [" ".join(names), *map(state.__getitem__, names)]


def _plain(value: Any) -> bytes:
    """Return the bytes to hash for a value whose type is in ``PLAIN_TYPES``."""
    try:
        return encode_plain(value)
    except OverflowError:  # An int of more than 64 bits.
        return _MARK + b"i" + encode_plain(value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True))
    except UnicodeEncodeError:
        return _MARK + b"s" + encode_plain(value.encode("utf-8", "surrogatepass"))


def _are(types: frozenset[int], values: Iterable[Any]) -> bool:
    """Return whether the type of every value is in ``types``, which holds the identity of each allowed type."""
    return types.issuperset(map(identity, map(type, values)))


class Walk:
    """Walks over one value, and collects the *tokens*: the byte strings that are hashed to make the digest."""

    def __init__(self, seed: int, instead: Instead) -> None:
        self.tokens: list[bytes] = []
        self._seed = seed
        self._instead = instead
        self._kinds = _BUILTIN.copy()
        #: The nesting level of each object that is being walked, by identity.
        self._open: dict[int, int] = {}

    def add(self, value: Any, budget: int) -> int:
        """Append the bytes to hash for a value to ``tokens``, and return how much of the budget that used.

        ``budget`` must be at least 1, and is never exceeded.
        """
        if identity(type(value)) in PLAIN:
            return self._add_plain(value, budget)
        at = identity(value)
        depth = len(self._open)
        if at in self._open:  # A cycle.
            self.tokens.append(_MARK + b"^" + encode_plain(depth - self._open[at]))
            return 1
        cls = type(value)
        left = budget - 1
        kind = self._kind(cls)
        self.tokens.append(kind.token)
        if depth == MAX_DEPTH:
            return 1
        self._open[at] = depth
        instead = self._instead(value)
        if instead is not None:
            left -= self._add_entries("list", instead, left)
        elif identity(cls) in _BUILTIN:
            left -= self._add_entries(kind.base, value, left)
        else:
            is_container = kind.base in COLLECTIONS
            left -= self._add_entries("list", self._state(value, kind, left), left // 2 if is_container else left)
            if is_container:
                left -= self._add_entries(kind.base, value, left)
        del self._open[at]
        return budget - left

    def _kind(self, cls: type) -> TypeInfo:
        return self._kinds.get(identity(cls)) or self._kinds.setdefault(identity(cls), _kind_of(cls, self._name(cls)))

    def _name(self, cls: type) -> str:
        """Return the name that stands for the type of a value."""
        (name,) = self._instead(cls) or (type_name(cls),)
        return str(name)

    def _state(self, value: Any, kind: TypeInfo, budget: int) -> list[Any]:
        """Return the state that a snapshot would save of an object, except for the items of a container."""
        return cast("list[Any]", or_nothing(self._read, value, kind, budget))

    def _by_name(self, value: Any) -> list[Any] | None:
        """Return the name of a value that counts by its name, such as a class or a shared generator, or else None."""
        cls = type(value)
        if issubclass(cls, type):
            return [type_name(value)]
        if issubclass(cls, FunctionType):
            return [value.__module__, value.__qualname__]
        if issubclass(cls, ModuleType):
            return [value.__name__]
        if issubclass(cls, enum.Enum):
            return [value._name_ or value._value_]
        if cls.__name__ in random_generators.TYPE_NAMES and (place := random_generators.place_of(value)):
            return [place]
        return None

    def _read(self, value: Any, kind: TypeInfo, budget: int) -> list[Any]:
        if (name := self._by_name(value)) is not None:
            return name
        if kind.base in _ARRAYS:
            items = _ARRAYS[kind.base](value)
            sample = self._sample(len(items), budget, lambda start, stop: items[start:stop].tolist())
            return [str(value.dtype), *value.shape, sample]
        if kind.base in _KNOWN:  # Python 3.10 has no object.__getstate__.
            return _attributes(getattr(type(value), "__getstate__", vars)(value), kind)
        reduced = kind.reduce(value)
        if isinstance(reduced, str):
            return [reduced]
        function, args, state, *entries = (*reduced, None, None, None)[:5]
        made = args[1:] if function is copyreg.__newobj__ else (function, *args)  # type: ignore[attr-defined]
        return [*made, *_attributes(state, kind), *(list(each) for each in entries if each is not None)]

    def _sample(self, size: int, budget: int, cut: Callable[[int, int], Any]) -> Any:
        """Return up to ``budget`` consecutive items out of ``size``, wrapping around. The seed chooses the start."""
        start = spread(self._seed, len(self.tokens), size)
        return cut(start, start + budget) + cut(0, max(0, min(start, start + budget - size)))

    def _add_plain(self, value: Any, budget: int) -> int:
        cost = 1
        if identity(type(value)) in _TEXTS and len(value) > CHARACTERS_PER_UNIT:
            cost = min(budget, 1 + len(value) // CHARACTERS_PER_UNIT)
            if len(value) > cost * CHARACTERS_PER_UNIT:
                self.tokens.append(encode_plain(len(value)))
                value = self._sample(len(value), cost * CHARACTERS_PER_UNIT, lambda start, stop: value[start:stop])
        self.tokens.append(_plain(value))
        return cost

    def _add_entries(self, base: str, value: Any, budget: int) -> int:
        if base in _SETS:
            return self._add_set(_SETS[base].__len__(value), _SETS[base].__iter__(value), budget)
        measure, cut = _CONTAINERS[base]
        size = measure(value)
        if base == "collections.OrderedDict":  # Iterating in its order hashes the keys.
            keys = chain.from_iterable(key if type(key) is tuple else (key,) for key in dict.keys(value))
            if size > SET_FACTOR * budget or not _are(PLAIN, keys):
                return self._add_set(size, iter(dict.items(value)), budget)
        self.tokens.append(encode_plain(size))
        reach = size if base in ("list", "tuple") else min(size, max(budget, REACH))
        parts = self._sample(reach, budget, functools.partial(cut, value))[:budget]
        if _are(_NUMBERS, parts):
            self.tokens += map(_plain, parts)
            return len(parts)
        left = budget
        for later, part in zip(reversed(range(len(parts))), parts, strict=True):
            if not left:
                break
            left -= self.add(part, max(1, left // 2, left - later))  # If the budget suffices, no item is left out.
        return budget - left

    def _add_set(self, size: int, elements: Iterable[Any], budget: int) -> int:
        """Add the elements of a set, and return how much of the budget that used.

        The order of a set may differ between processes, so the bytes of its elements are sorted.
        """
        self.tokens.append(encode_plain(size))
        found = list(elements) if size <= SET_FACTOR * budget else []
        if _are(PLAIN, found):
            self.tokens += sorted(map(_plain, found))
            return min(len(found), budget)
        if size > budget:
            return 0
        start = len(self.tokens)
        cost = 0
        added = []
        for element in found:
            cost += self.add(element, budget // size)
            added.append(b"".join(self.tokens[start:]))
            del self.tokens[start:]
        self.tokens += sorted(added)
        return cost


class WholeWalk(Walk):
    """A walk that ignores its budget, and treats the items of a dict as a set. Each object contributes one hash."""

    def __init__(self, instead: Instead) -> None:
        super().__init__(0, instead)
        #: (object, hash) for each object that was walked, by its identity. The hash is None if the object leads to a
        #: cycle, since it then depends on the path. The object is stored so that its identity cannot be reused.
        self._walked: dict[int, tuple[Any, bytes | None]] = {}
        self._cycles = self._repeats = 0

    def hashed(self, value: Any) -> bytes:
        """Return the hash of ``value``, or its encoding if it is of a plain type. ``tokens`` is left unchanged."""
        if identity(type(value)) in PLAIN:
            return _plain(value)
        at = identity(value)
        start = len(self.tokens)
        cycles = self._cycles
        if at in self._walked:
            if known := self._walked[at][1]:
                return known
            self._repeats += 1
        if self._repeats > _MAX_REPEATS:
            raise TooTangled("they have too many cycles")
        if len(self._open) == MAX_DEPTH:
            raise TooTangled(f"they are nested about {MAX_DEPTH} levels deep, or more")
        self._cycles += at in self._open
        self.add(value, 1)
        found = _MARK + b"#" + hashlib.blake2b(b"".join(self.tokens[start:]), digest_size=16).digest()
        del self.tokens[start:]
        self._walked[at] = value, found if self._cycles == cycles else None
        return found

    @override
    def _state(self, value: Any, kind: TypeInfo, budget: int) -> list[Any]:
        cls = type(value)
        if kind.base == "numpy.ndarray" and value.dtype.kind in "biufc":  # Far quicker than item by item.
            return [value.dtype.str, *value.shape, value.tobytes()]
        if kind.base == "numpy.ma.MaskedArray":
            return [value.data, value.mask]
        if cls is FunctionType and "<" in value.__qualname__:  # A lambda or local function: the name is not unique.
            return [value.__code__, value.__defaults__, value.__kwdefaults__, value.__closure__]
        if cls is CodeType:
            return [value.co_code, value.co_consts, value.co_names]
        if is_iterator(cls):
            return list(value.__reduce__()[1:])
        state = super()._state(value, kind, budget)
        if not state and cls in cloudpickle.Pickler.dispatch_table:  # Needs cloudpickle, like ``dict.keys()``.
            return list(cloudpickle.Pickler.dispatch_table[cls](value)[1:])
        return state

    @override
    def _sample(self, size: int, budget: int, cut: Callable[[int, int], Any]) -> Any:
        return cut(0, size)

    @override
    def _add_entries(self, base: str, value: Any, budget: int) -> int:
        if base in _SETS:
            parts = sorted(map(self.hashed, _SETS[base].__iter__(value)))
        elif issubclass(type(value), dict) and base != "collections.OrderedDict":
            parts = sorted(self.hashed(key) + self.hashed(item) for key, item in dict.items(value))
        else:
            measure, cut = _CONTAINERS[base]
            parts = list(map(self.hashed, cut(value, 0, measure(value))))
        self.tokens += (encode_plain(len(parts)), *parts)
        return 0


# Choosing the objects to digest.


def in_turn(objects: Sequence[_T], seed: int, limit: int) -> list[_T]:
    """Return at most ``limit`` of the objects.

    Different seeds select different objects, so every object is selected before long.
    """
    if len(objects) <= limit:
        return list(objects)
    start = spread(seed, 0, len(objects))
    return [*objects[start : start + limit], *objects[: max(0, start + limit - len(objects))]]
