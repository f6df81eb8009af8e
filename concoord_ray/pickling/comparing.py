"""Tell whether values in different processes are equal: replicas' states and results, and idempotent calls' arguments.

Both kinds of digest read an object by one rule, ``_ContentWalk.contents``. An object consists of all that its pickle
would carry, with two exceptions. A cached property is no part of it. And an array, a table or a tensor consists of its
items and labels, however they are stored (``array_digests``).

They differ in which mistake is the worse one:

- A ``Sampler`` must never find equal values different, since copies or a quarantine would follow. So it leaves out
  whatever it cannot read, or a snapshot does not keep exactly, such as the code of a function. It also has a budget,
  which a ``ResultHasher`` has not.
- ``fingerprint`` must never find different arguments equal, since a call would be dropped. So it leaves out only what
  ``==`` ignores too, and raises if there is something that it cannot read.
"""

from __future__ import annotations

import copy
import copyreg
import dis
import enum
import functools
import hashlib
import marshal
import math
import re
import sys
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from itertools import chain, islice
from types import CodeType, FunctionType
from typing import Any

import cloudpickle
from typing_extensions import override

from concoord_ray.pickling.array_digests import READERS, SAMPLE_READERS, Items, counts_as
from concoord_ray.pickling.cloudpickle_private import slot_names
from concoord_ray.pickling.code_versions import goes_by_value, name_of
from concoord_ray.pickling.digest import COLLECTIONS, PLAIN, Instead, TypeInfo, Walk, WholeWalk, is_iterator, spread
from concoord_ray.protocol.commands import PLAIN_TYPES, encode_plain
from concoord_ray.runtime.context import CallContext
from concoord_ray.runtime.safe_repr import identity, summary_of, type_name
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory, or_nothing

#: A budget that no value exhausts.
WHOLE = 1 << 60
_CONTAINERS_PER_PROGRESS = 10_000
#: The fixed cost of reading items of an array, however few, in units of the budget.
_CUT_COST = 16
#: The look at the ends of a large state covers this many of the last items of each container.
_LAST_ITEMS = 32
#: The parts of a result count down to this depth.
_RESULT_DEPTH = 24
#: Of more objects than this in one container of a result, only so many count, since each costs microseconds.
_RESULT_ITEMS = 10_000
#: A larger set or dict counts by its length, unless its keys are strings or integers: it has no order to sample by.
_RESULT_ENTRIES = 100_000
_PICKLING = frozenset({"__reduce__", "__reduce_ex__", "__getstate__"})
_SPECIAL = _PICKLING | {"__getnewargs__", "__getnewargs_ex__", "__getattribute__", "__slots__"}
#: The size of an instance that has no state in C.
_ORDINARY_BYTES = type("Ordinary", (), {}).__basicsize__
#: Where pydantic 2 and 1 note which fields were given.
_FIELDS_SET = frozenset({"__pydantic_fields_set__", "__fields_set__"})
_UNROUNDED = Context(MAX_PREC, Emin=MIN_EMIN, Emax=MAX_EMAX, traps=[])
_LAZY = re.compile(r"(cached|lazy)_?property$", re.IGNORECASE)
_PRIVATE = re.compile(r"_[^_]")


class Unreadable(ValueError):
    """A part of a value cannot be read for a fingerprint."""


class _ContentWalk(Walk):
    """A walk that reads objects by the rule of this module."""

    #: The function of ``array_digests`` for each class that was met, by the identity of the class.
    _readers: dict[int, Callable[[Any], list[Any]] | None]
    _readers_by_name = READERS

    def contents(self, value: Any, kind: TypeInfo) -> list[Any]:
        """Return the values that an object consists of, except for a container's items. Raises as pickle would."""
        cls = type(value)
        if (name := self._by_name(value)) is not None:
            return name
        if identity(cls) not in self._readers:
            self._readers[identity(cls)] = _reader_of(counts_as(cls), self._readers_by_name)
        if (read := self._readers[identity(cls)]) is not None:
            return read(value)
        if kind.base in COLLECTIONS:
            return [_setting(value), *self._attributes(value, _state_of_container(value), kind)]
        reduced = self._reduced(value, kind)
        if isinstance(reduced, str):  # The name of a global.
            return [getattr(value, "__module__", None), reduced]
        function, args, state, *entries = (*reduced, None, None, None)[:5]
        made = args[1:] if function is copyreg.__newobj__ else (function, *args)  # type: ignore[attr-defined]
        items = [] if entries == [None, None] else [[list(each or ()) for each in entries]]
        return [2 * len(made) + len(items), *made, *items, *self._attributes(value, state, kind)]

    def _reduced(self, value: Any, kind: TypeInfo) -> Any:
        return kind.reduce(value)

    def _attributes(self, value: Any, state: Any, kind: TypeInfo) -> list[Any]:
        """Return the names in an object's pickled state, sorted and as one text, and then their values.

        A state that is not a dict of attributes is returned as a single value.
        """
        if type(state) is tuple and len(state) == 2 and type(state[1]) is dict:  # Attributes and slots.
            return [*self._attributes(value, state[0], kind), *self._attributes(value, state[1], kind)]
        if state is not None and (type(state) is not dict or any(type(name) is not str for name in state)):
            return [None, state]
        state = state or {}
        if type(state.get("__dict__")) is dict:  # As pydantic has it.
            others = {name: each for name, each in state.items() if name != "__dict__"}
            return self._attributes(value, (state["__dict__"], others), kind)
        caches = {name for name in kind.cached if name in state and self._is_cache(value, name, state[name])}
        if "_cache" in state and type_name(type(value)).startswith("pandas."):  # It keeps its cached properties there.
            caches.add("_cache")
        names = sorted(state.keys() - caches)
        return [repr(names), *map(state.__getitem__, names)] if names else [""]

    def _is_cache(self, value: Any, name: str, stored: Any) -> bool:
        """Return whether to leave out the stored value of a cached property."""
        return True


def _reader_of(cls: type, readers: dict[str, Callable[[Any], list[Any]]]) -> Callable[[Any], list[Any]] | None:
    """Return the reader in ``array_digests`` for a class. None if it has none, or a user's subclass pickles itself."""
    pickled_by: set[str] = set()
    for base in cls.__mro__:
        package, _, name = type_name(base).partition(".")
        read = readers.get(f"{package}.{name.rpartition('.')[2]}" if name else f"builtins.{package}")
        if read is not None:
            return read if pickled_by <= {package} else None
        if not _PICKLING.isdisjoint(vars(base)):
            pickled_by.add(package)
    return None


def _setting(container: Any) -> Any:
    """Return what a container was given besides its items."""
    if issubclass(type(container), deque):
        return container.maxlen
    return container.default_factory if issubclass(type(container), defaultdict) else None


def _state_of_container(value: Any) -> Any:
    """Return the attributes of a container, as ``__getstate__`` does, which ``object`` lacks in Python 3.10."""
    if hasattr(type(value), "__getstate__"):
        return value.__getstate__()
    slots = {name: getattr(value, name) for name in slot_names(type(value)) if hasattr(value, name)}
    return getattr(value, "__dict__", None), slots


def _hash(tokens: list[bytes]) -> bytes:
    return hashlib.blake2b(b"".join(tokens), digest_size=16).digest()


class Sampler(_ContentWalk):
    """Computes the digests that replicas compare. ``digest.digest`` explains the budget, the seed and what counts."""

    _readers_by_name = SAMPLE_READERS

    def __init__(self, seed: int) -> None:
        super().__init__(seed, lambda _: None)
        self._readers = {}
        self._looks_at_ends = False

    def digest(self, value: Any, budget: int) -> bytes:
        """Return the hash of a value, or of a sample of it. Raises MemoryError if this process has no memory left."""
        self._walk(value, budget)
        return _hash(self.tokens)

    def digest_of_state(self, instance: Any, budget: int) -> bytes:
        """Return ``digest``, but spend the budget a second time on a large object: on the ends of all its containers.

        That is where a call usually adds something, and a random sample of a large container would miss it.
        """
        if 2 * self._walk(instance, budget) < budget:
            return _hash(self.tokens)
        sample = self.tokens
        self._looks_at_ends = True
        self._walk(instance, budget)
        self._looks_at_ends = False
        self.tokens[:0] = sample
        return _hash(self.tokens)

    def _walk(self, value: Any, budget: int) -> int:
        self.tokens = []
        self._open = {}
        try:
            return self.add(value, max(1, budget))
        except BaseException as error:  # A user's metaclass raised. The tokens so far may depend on the order of a set.
            if is_out_of_memory(error):
                raise
            self.tokens = [type_name(type(error)).encode()]
            return 0

    @override
    def _name(self, cls: type) -> str:
        return _as_unpickled(type_name(counts_as(cls)))

    @override
    def add(self, value: Any, budget: int) -> int:
        if type(value) is not Items:
            return super().add(value, budget)
        size, cut, per_unit = value
        self.tokens.append(b"%d:" % size)
        count = min(size, math.ceil(budget * per_unit))
        # A window that would reach over an end is moved there, so that the first and last items are seen as often.
        start = size if self._looks_at_ends else spread(self._seed, len(self.tokens), size + count) - count
        start = max(0, min(start, size - count))
        used = self.add(or_nothing(cut, start, start + count), budget) if budget > 1 else 1
        return min(budget, max(used + _CUT_COST, math.ceil(count / per_unit)))

    @override
    def _state(self, value: Any, kind: TypeInfo, budget: int) -> list[Any]:
        if type(value) is CallContext:  # It leads to the whole state machine, which a snapshot only refers to.
            return [value.session, value.seq]
        return or_nothing(self.contents, value, kind) if budget else []

    @override
    def _attributes(self, value: Any, state: Any, kind: TypeInfo) -> list[Any]:
        """Leave out also the cached properties that a library makes with a decorator of its own, as PyTorch does."""
        for members in map(vars, type(value).__mro__[:-1]) if type(state) is dict else ():
            for name in state.keys() & members.keys():
                if _LAZY.search(type_name(type(members[name]))):
                    kind = kind._replace(cached=kind.cached | {name})
        return super()._attributes(value, state, kind)

    @override
    def _add_entries(self, base: str, value: Any, budget: int) -> int:
        ends = _last_items(base, value) if self._looks_at_ends else None
        if ends is None:
            return super()._add_entries(base, value, budget)
        left = budget
        unread = sum(identity(type(each)) not in PLAIN for each in ends)
        for each in ends:
            if not left:
                break
            left -= self.add(each, max(1, left // (unread + 1) if identity(type(each)) in PLAIN else left // unread))
            unread -= identity(type(each)) not in PLAIN
        return budget - left


class WholeHasher(Sampler):
    """Hashes all of a state, with the budget ``WHOLE``. Calls wait meanwhile, so common values take short cuts."""

    def __init__(self, seed: int, on_progress: Callable[[], None]) -> None:
        """``on_progress`` is called now and then, so that a long walk is not taken for a hang."""
        super().__init__(seed)
        self._on_progress = on_progress
        self._containers = 0
        #: By the identity of a class: whether its instances consist of their ``__dict__`` alone.
        self._is_ordinary: dict[int, bool] = {}

    @override
    def _state(self, value: Any, kind: TypeInfo, budget: int) -> list[Any]:
        cls = type(value)
        if identity(cls) not in self._is_ordinary:
            self._is_ordinary[identity(cls)] = _is_ordinary(cls)
        if self._is_ordinary[identity(cls)]:
            names = or_nothing(sorted, vars(value).keys() - kind.cached)
            return [*names, *map(vars(value).__getitem__, names)]
        return super()._state(value, kind, budget)

    @override
    def _add_entries(self, base: str, value: Any, budget: int) -> int:
        self._containers += 1
        if not self._containers % _CONTAINERS_PER_PROGRESS:
            self._on_progress()
        if type(value) is list or type(value) is tuple:
            items = value
        elif base in ("dict", "collections.defaultdict"):
            items = [*dict.keys(value), *dict.values(value)]
        else:
            return super()._add_entries(base, value, budget)
        if PLAIN.issuperset(map(identity, map(type, items))):
            self.tokens.append(_encoded(items))
        else:
            self.tokens.append(b"%d:" % len(items))
            for item in items:
                self.add(item, budget)
        return 0


def _is_ordinary(cls: type) -> bool:
    """Return whether a class is written in Python, and has no say in how its instances are pickled or cached."""
    bases = cls.__mro__[:-1]
    if type(cls) is not type or not bases or cls in copyreg.dispatch_table or cls.__basicsize__ != _ORDINARY_BYTES:
        return False
    if not cls.__dictoffset__ or cls.__itemsize__ or type_name(cls).startswith(("pandas.", "concoord_ray.")):
        return False
    members = [(name, type_name(type(member))) for base in bases for name, member in vars(base).items()]
    return not any(name in _SPECIAL or _LAZY.search(kind) for name, kind in members)


class ResultHasher(Sampler):
    """Hashes all of a result. The hash goes into the log, and may be compared years later with other libraries.

    An object is suspect if equal results get different hashes. So neither the order of a dict counts, nor the
    module of a class, nor the private attributes of a library's object, which are often caches.

    A result is read as a tree that ends at ``_RESULT_DEPTH``, so cycles and shared parts make no difference. Each part
    is read once for each depth at which it occurs.
    """

    def __init__(self, seed: int, replicated: Iterable[Any]) -> None:
        """``replicated`` are the objects that reach the caller as handles, so that their state does not count."""
        super().__init__(seed)
        self._replicated = replicated
        #: The versions of the packages whose pickles were read. With other versions, equal values may look different.
        self.versions: dict[str, str] = {}
        #: By identity and depth: a part, which is kept so that its identity is not used again, and its hash.
        self._hashes: dict[tuple[int, int], tuple[Any, bytes]] = {}

    def hashed(self, value: Any, depth: int = 0) -> bytes:
        """Return the hash of a value that is at this depth in the result."""
        if type(value) in PLAIN_TYPES:
            return _encoded(value)
        if type(value) is Items:
            return self.hashed([value.size, or_nothing(value.cut, 0, value.size)], depth)
        at = identity(value), depth
        if at not in self._hashes:
            kind = self._kind(type(value))
            parts = or_nothing(self._parts, value, kind, depth + 1) if depth < _RESULT_DEPTH else []
            self._hashes[at] = value, b"%b%d" % (kind.token, zlib.crc32(_encoded(parts)))
        return self._hashes[at][1]

    def _parts(self, value: Any, kind: TypeInfo, depth: int) -> list[Any]:
        """Return what an object consists of, and then its items, as plain values and hashes."""
        cls = type(value)
        if cls is list or cls is tuple:
            return [self._in_order(value, depth)]
        if cls is not dict and identity(value) in self._handles:
            return []
        own = [] if cls is dict else self._in_order(self.contents(value, kind), depth)
        if kind.base not in COLLECTIONS:
            return own
        is_dict = issubclass(cls, dict)
        if kind.base in ("list", "tuple", "collections.deque", "collections.OrderedDict"):
            return [own, self._in_order(list(value.items() if is_dict else value), depth)]
        if set(map(type, dict.keys(value) if is_dict else value)) not in ({str}, {int}):
            entries = dict.items(value) if is_dict else value
            if len(entries) > _RESULT_ENTRIES:
                return [own, len(entries)]
            return [own, sorted(self.hashed(each, depth) for each in entries)]
        if not is_dict:
            return [own, sorted(value)]
        keys, values = zip(*sorted(dict.items(value)), strict=True)
        return [own, keys, self._in_order(values, depth)]

    def _in_order(self, items: Sequence[Any], depth: int) -> Any:
        """Return items as plain values and hashes. Plain values and rows of them cost no Python call each."""
        types = set(map(type, items))
        if types <= PLAIN_TYPES:
            return items
        if types <= {list, tuple} and PLAIN_TYPES.issuperset(map(type, chain.from_iterable(items))):
            return items
        is_by_name = types == {dict} and set(map(type, chain.from_iterable(items))) == {str}
        if is_by_name and PLAIN_TYPES.issuperset(map(type, chain.from_iterable(map(dict.values, items)))):
            return list(map(sorted, map(dict.items, items)))
        step = 1 + (len(items) - 1) // _RESULT_ITEMS
        return [len(items), *[self.hashed(each, depth) for each in items[self._seed % step :: step]]]

    @functools.cached_property
    def _handles(self) -> set[int]:
        return set(map(identity, self._replicated))

    @functools.cached_property
    def _versions_of(self) -> Callable[[Any], dict[str, str]]:
        return functools.cache(_versions_of)

    @override
    def _name(self, cls: type) -> str:
        return _as_unpickled(counts_as(cls).__name__)

    @override
    def contents(self, value: Any, kind: TypeInfo) -> list[Any]:
        found = super().contents(value, kind)
        versions = self._versions_of(type(value))
        if self._readers.get(identity(type(value))) is None:
            self.versions.update(versions)
        elif "pandas" in versions:  # Its major versions store texts and times in other types.
            self.versions["pandas major"] = versions["pandas"].partition(".")[0]
        return found

    @override
    def _attributes(self, value: Any, state: Any, kind: TypeInfo) -> list[Any]:
        versions = self._versions_of(type(value))
        if type(state) is dict and any(version for package, version in versions.items() if package != "python"):
            kind = kind._replace(cached=kind.cached.union(filter(_PRIVATE.match, map(str, state))))
        return super()._attributes(value, state, kind)


def _as_unpickled(class_name: str) -> str:
    """Return the name of the class that a value has after a snapshot. It is another for two of NumPy's dtypes."""
    return class_name.replace("LongLongDType", "Int64DType")


def _encoded(plain: Any) -> bytes:
    """Return the bytes for a plain value, or for nested lists of them."""
    try:
        return encode_plain(plain)
    except (OverflowError, UnicodeEncodeError):  # MessagePack cannot express these.
        return marshal.dumps(plain, 2)  # Later versions of this format show which parts are shared.


def _versions_of(cls: type) -> dict[str, str]:
    """Return the versions of the packages that define a class and its bases. The standard library is "python".

    A version is empty if the package has none, or is not imported here, as when its class has come by value.
    """
    versions = {}
    for package in {str(base.__module__).partition(".")[0] for base in cls.__mro__[:-1]}:
        if package in sys.stdlib_module_names:
            versions["python"] = str(sys.version_info.minor)
        else:
            version = getattr(sys.modules.get(package), "__version__", "")
            versions[package] = version if type(version) is str else ""
    return dict(sorted(versions.items()))


def _last_items(base: str, value: Any) -> list[Any] | None:
    """Return the last items of a container, the newest first. None for a set, which has no order."""
    if base in ("set", "frozenset", "collections.OrderedDict"):  # A snapshot changes the order of the dict inside.
        return None
    if issubclass(type(value), dict):
        return [each for item in islice(reversed(dict.items(value)), _LAST_ITEMS) for each in item]
    if base == "tuple":
        return list(reversed(tuple.__getitem__(value, slice(-_LAST_ITEMS, None))))
    newest_first = deque.__reversed__(value) if base == "collections.deque" else list.__reversed__(value)
    return list(islice(newest_first, _LAST_ITEMS))


def fingerprint(value: Any, instead: Instead) -> bytes:
    """Return a hash of a whole value, however large. Idempotency keys store it, so it must never change.

    The order of a dict's items does not count. ``instead`` is as for ``digest``. Raises TooTangled or Unreadable.
    """
    walk = _EqualWalk(instead)
    found = walk.hashed([value])
    return found if walk.is_all_builtin else _hash([found])


class ExactWalk(_ContentWalk, WholeWalk):
    """Walks over all of a value."""

    def __init__(self, instead: Instead) -> None:
        WholeWalk.__init__(self, lambda value: None if isinstance(value, type) else instead(value))
        self._readers = {}
        self._name_of = instead
        #: Whether the value has only plain values, builtin containers and handles.
        self.is_all_builtin = True

    @override
    def _name(self, cls: type) -> str:
        cls = counts_as(cls)
        (name,) = self._name_of(cls) or (cls.__name__,)
        if name != cls.__name__:
            return str(name)
        module = str(cls.__module__).replace("__mp_main__", "__main__")  # A script has that name in multiprocessing.
        nested = name_of(cls).partition(":")[2] if goes_by_value(cls) else cls.__qualname__
        return f"{module}.{nested}"

    @override
    def _state(self, value: Any, kind: TypeInfo, budget: int) -> list[Any]:
        self.is_all_builtin = False
        cls = type(value)
        try:
            if issubclass(cls, type):
                return [self._name(value), value.__name__]
            if cls is CodeType:
                return [value.co_code, value.co_consts, value.co_names, *_parameters(value)]
            parts = self.contents(value, kind)
            if cls is FunctionType and ("<" in value.__qualname__ or (value.__closure__ and goes_by_value(value))):
                parts += _captured(value)  # Its name is not unique.
            return [[each.size, each.cut(0, each.size)] if type(each) is Items else each for each in parts]
        except Exception as error:  # User code may raise anything.
            if is_out_of_memory(error):
                raise
            raise Unreadable(f"reading a {type_name(cls)} has raised {summary_of(error)}") from error

    @override
    def _reduced(self, value: Any, kind: TypeInfo) -> Any:
        if is_iterator(type(value)):
            return value.__reduce__()
        return cloudpickle.Pickler.dispatch_table.get(type(value), kind.reduce)(value)

    @override
    def _is_cache(self, value: Any, name: str, stored: Any) -> bool:
        """Return whether a cached property gives its stored value again. If not, that was assigned, or changed."""
        compute = getattr(getattr(type(value), name, None), "func", None)
        if compute is None:  # The hash that attrs stores.
            return True
        return self.hashed([stored]) == self.hashed(or_nothing(lambda: [compute(copy.copy(value))]))


class _EqualWalk(ExactWalk):
    """Leaves out what tells a request from the equal one that was read back from its JSON, as by a retry."""

    @override
    def contents(self, value: Any, kind: TypeInfo) -> list[Any]:
        if type_name(type(value)) not in ("datetime.datetime", "datetime.time", "uuid.UUID", "decimal.Decimal"):
            return super().contents(value, kind)
        # The text of a time has its offset, and not the class of its zone.
        return [value.normalize(_UNROUNDED).as_tuple()[:] if type(value) is Decimal else str(value)]

    @override
    def _attributes(self, value: Any, state: Any, kind: TypeInfo) -> list[Any]:
        if type(state) is dict and not _FIELDS_SET.isdisjoint(state) and type(state.get("__dict__")) is dict:
            state = {name: each for name, each in state.items() if name not in _FIELDS_SET}
            state["__dict__"] = _plainly(state["__dict__"])
        return super()._attributes(value, state, kind)


def _plainly(value: Any) -> Any:
    """Return a model's fields with 1 for 1.0 and "a" for ``Kind.A``: pydantic validates JSON, but not defaults."""
    if type(value) is dict:
        return {key: _plainly(each) for key, each in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_plainly, value))
    if isinstance(value, enum.Enum) and isinstance(value, (str, int)):
        return value._value_
    return int(value) if type(value) is float and value.is_integer() else value


def _parameters(code: CodeType) -> tuple[Any, ...]:
    return code.co_argcount, code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]


def _captured(function: FunctionType) -> list[Any]:
    """Return a function's code, and all values that are sent with it."""
    known = function.__globals__ if goes_by_value(function) else {}
    used = {name: known[name] for name in _global_names(function.__code__) if name in known}
    return [function.__code__, function.__defaults__, function.__kwdefaults__, function.__closure__, used]


def _global_names(code: CodeType) -> Iterator[str]:
    yield from (step.argval for step in dis.get_instructions(code) if step.opname in ("LOAD_GLOBAL", "LOAD_NAME"))
    for inner in code.co_consts:
        if type(inner) is CodeType:
            yield from _global_names(inner)
