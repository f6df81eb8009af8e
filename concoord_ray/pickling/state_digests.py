"""Digest the state of a replicated object, so that replicas can find out whether they differ.

A ``Sampler`` reads a bounded sample, for the regular comparisons. A ``WholeHasher`` reads everything, to examine an
object that has answered differently. Both take objects apart by ``value_parts``, and count as equal what
``sampled_walk`` does. Only replicas of one release compare these digests, so a new release may change them.
"""

from __future__ import annotations

import copyreg
import marshal
import math
import re
from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import chain, islice
from types import FunctionType, GetSetDescriptorType, MethodDescriptorType
from typing import Any, cast

import msgspec
from typing_extensions import override

from concoord_ray.pickling.array_and_table_parts import REPLICA_READERS, Items, counts_as, reader_of
from concoord_ray.pickling.sampled_walk import SampledWalk, can_read_in_order, hash_tokens, spread
from concoord_ray.pickling.value_parts import (
    MAX_DEPTH,
    PLAIN,
    TypeInfo,
    TypeInfos,
    are_plain,
    cycle_token,
    describe_type,
    is_attribute_dict,
    parts_of,
    without_caches,
)
from concoord_ray.runtime.context import CallContext
from concoord_ray.runtime.safe_repr import identity, type_name
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory, or_nothing

#: The budget that is logged with the digest of a ``WholeHasher``. Only digests with equal budgets are compared.
WHOLE = 1 << 60
#: The fixed cost of reading items of an array, however few, in units of the budget.
_CUT_COST = 16
#: The look at the ends of a large state covers this many of the last items of each container.
_LAST_ITEMS = 32
#: A ``WholeHasher`` reports progress each time that it has read about so many values.
_VALUES_PER_PROGRESS = 10_000
#: A ``WholeHasher`` replaces a longer token by its hash. Otherwise each enclosing level would copy it again.
_LONGEST_TOKEN = 256
#: A ``WholeHasher`` reads an object once for each path to it, and the paths through a graph are countless. So it gives
#: up after this many references to enclosing objects, and digests a sample with this budget.
_MOST_CYCLES = 1_000_000
_TANGLED_BUDGET = 100_000
#: Matches the names of decorators by which libraries make their own cached properties, as PyTorch's ``lazy_property``.
_LAZY_PROPERTY = re.compile(r"(cached|lazy)_?property$", re.IGNORECASE)
#: The types of most members of a class, by identity. Skipping them saves matching hundreds of names for a tensor.
_USUAL_MEMBERS = PLAIN.union(map(identity, (FunctionType, MethodDescriptorType, GetSetDescriptorType, dict, tuple)))
#: A class with one of these members has a say in how its instances are pickled.
_PICKLING_HOOKS = frozenset(
    {"__reduce__", "__reduce_ex__", "__getstate__", "__getnewargs__", "__getnewargs_ex__", "__getattribute__"}
    | {"__slots__"}
)
#: The size of an instance that has no state in C.
_ORDINARY_BYTES = type("Ordinary", (), {}).__basicsize__

_encode_sorted = msgspec.msgpack.Encoder(order="sorted").encode


def describe_on_replica(cls: type, name: str) -> TypeInfo:
    """Return the ``TypeInfo`` of a class, such that neither a snapshot nor a read changes the parts of an instance."""
    name = name.replace("LongLongDType", "Int64DType")  # A snapshot turns the one of NumPy's dtypes into the other.
    info = describe_type(cls, name, reader_of(cls, REPLICA_READERS))
    lazy_names = {
        attribute
        for base in cls.__mro__[:-1]
        for attribute, member in vars(base).items()
        if identity(type(member)) not in _USUAL_MEMBERS and _LAZY_PROPERTY.search(type_name(type(member)))
    }
    return info._replace(cached=info.cached | lazy_names) if lazy_names else info


def _describe(cls: type) -> TypeInfo:
    return describe_on_replica(cls, type_name(counts_as(cls)))


def _parts_in_state(value: Any, info: TypeInfo) -> list[Any]:
    """Return ``parts_of`` an object, or an empty list if it cannot be pickled."""
    if type(value) is CallContext:  # It leads to the whole state machine, which a snapshot only refers to.
        return [value.session, value.seq]
    return cast("list[Any]", or_nothing(parts_of, value, info))


class Sampler(SampledWalk):
    """Digests samples of values. The seed chooses the samples, and must be the same on all replicas."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, _describe)
        self._looks_at_ends = False
        #: The budget that the last ``digest_of_state`` has spent on arrays, of which a whole window is one token.
        self._spent_on_arrays = 0

    @property
    def n_values(self) -> int:
        """How much work the last ``digest_of_state`` was, as a number of values."""
        return max(len(self.tokens), self._spent_on_arrays)

    def digest_of_state(self, instance: Any, budget: int) -> bytes:
        """Return ``digest``, but spend the budget a second time on a large object: on the ends of all its containers.

        That is where a call usually adds something, and a random sample of a large container would miss it.
        """
        self._spent_on_arrays = 0
        used = self._walk(instance, budget)
        is_large = 2 * used >= budget
        if is_large:
            sample = self.tokens
            self._looks_at_ends = True
            self._walk(instance, budget)
            self._looks_at_ends = False
            self.tokens = sample + self.tokens
        return hash_tokens(self.tokens)

    @override
    def _parts(self, value: Any, info: TypeInfo, budget: int) -> list[Any]:
        return _parts_in_state(value, info) if budget else []

    @override
    def _add(self, value: Any, budget: int) -> int:
        if type(value) is Items:
            return self._add_window(value, budget)
        return super()._add(value, budget)

    def _add_window(self, items: Items, budget: int) -> int:
        """Add as many consecutive items of an array or a table as the budget allows."""
        self.tokens.append(b"%d:" % items.size)
        count = min(items.size, math.ceil(budget * items.per_unit))
        if items.per_unit > 1:
            self._spent_on_arrays += int(count / items.per_unit)
        last_start = items.size - count
        if self._looks_at_ends:
            start = last_start
        else:
            # The window may be drawn over an end, and is then moved inside. So the first and last items are seen as
            # often as the others.
            drawn = spread(self._seed, len(self.tokens), items.size + count) - count
            start = max(0, min(drawn, last_start))
        used = self._add(or_nothing(items.cut, start, start + count), budget) if budget > 1 else 1
        return min(budget, max(used + _CUT_COST, math.ceil(count / items.per_unit)))

    @override
    def _add_items(self, container: Any, value: Any, budget: int) -> int:
        last_items = _last_items(container, value) if self._looks_at_ends else None
        if last_items is None:
            return super()._add_items(container, value, budget)
        left = budget
        # The objects share the budget equally. A plain value may take as much as one more object would.
        n_objects_left = sum(identity(type(item)) not in PLAIN for item in last_items)
        for item in last_items:
            if not left:
                break
            if identity(type(item)) in PLAIN:
                share = left // (n_objects_left + 1)
            else:
                share = left // n_objects_left
                n_objects_left -= 1
            left -= self._add(item, max(1, share))
        return budget - left


def _last_items(container: Any, value: Any) -> list[Any] | None:
    """Return the last items of a container, the newest first. None for a set, which has no order."""
    if container in (set, frozenset, OrderedDict):  # A snapshot changes the order of the dict inside an OrderedDict.
        return None
    if container is dict:
        return list(chain.from_iterable(islice(reversed(dict.items(value)), _LAST_ITEMS)))
    if container is tuple:
        return list(reversed(tuple.__getitem__(value, slice(-_LAST_ITEMS, None))))
    return list(islice(container.__reversed__(value), _LAST_ITEMS))


class _TooManyCycles(Exception):
    pass


class WholeHasher:
    """Digests all of a state. Calls wait meanwhile, so plain values and ordinary objects are encoded in bulk.

    Each object is replaced by a *token*: that of its class, and the MessagePack of its parts and items, in which the
    objects are tokens again.
    """

    def __init__(self, on_progress: Callable[[], None]) -> None:
        """``on_progress`` is called now and then, so that a long walk is not taken for a hang."""
        self._on_progress = on_progress
        self._values_since_progress = 0
        self._types = TypeInfos(_describe)
        #: The answers of ``_consists_of_dict``, by the identity of the class.
        self._ordinary: dict[int, bool] = {}
        #: The nesting level of each object that is being walked, by identity.
        self._open: dict[int, int] = {}
        self._n_cycles = 0

    def digest(self, value: Any) -> bytes:
        """Return 16 bytes for a value. Raises MemoryError if this process has no memory left."""
        self._open = {}
        self._n_cycles = 0
        try:
            token = encode_plain_tree(self._with_tokens([value]))
        except _TooManyCycles:  # Their number does not depend on the order of a set, so all replicas give up alike.
            return Sampler(seed=0).digest_of_state(value, _TANGLED_BUDGET)
        except BaseException as error:  # A user's metaclass raised.
            if is_out_of_memory(error):
                raise
            token = type_name(type(error)).encode()
        return hash_tokens([token])

    def _with_tokens(self, values: Iterable[Any]) -> list[Any]:
        """Return the values, with each one that is not plain replaced by its token."""
        return [value if identity(type(value)) in PLAIN else self._token(value) for value in values]

    def _token(self, value: Any) -> bytes:
        if type(value) is Items:
            return self._token([value.size, or_nothing(value.cut, 0, value.size)])
        key = identity(value)
        depth = len(self._open)
        if key in self._open:
            self._n_cycles += 1
            if self._n_cycles > _MOST_CYCLES:
                raise _TooManyCycles
            return cycle_token(depth - self._open[key])
        info = self._types.of(type(value))
        if depth == MAX_DEPTH:
            return info.token

        self._open[key] = depth
        contents: Any
        if info.has_only_items:
            contents = self._items(info.container, value)
        elif self._is_ordinary(type(value)) and is_attribute_dict(vars(value)):
            attributes = without_caches(value, info, vars(value))
            contents = dict(zip(attributes, self._with_tokens(attributes.values()), strict=True))
        else:
            contents = self._with_tokens(_parts_in_state(value, info))
            if info.container is not None:
                contents.append(self._items(info.container, value))
        del self._open[key]
        self._count_progress(1)
        return _shortened(info.token + encode_plain_tree(contents))

    def _items(self, container: Any, value: Any) -> list[Any]:
        """Return the items of a container as plain values and tokens. Those without an order are sorted."""
        if container is set or container is frozenset:
            return self._unordered(list(container.__iter__(value)))
        if container is OrderedDict and not can_read_in_order(value):
            return self._unordered(list(dict.items(value)))
        if container is dict or container is OrderedDict:
            return [self._in_order(list(container.keys(value))), self._in_order(list(container.values(value)))]
        return self._in_order(list(container.__iter__(value)))

    def _unordered(self, members: list[Any]) -> list[bytes]:
        return sorted(map(encode_plain_tree, self._in_order(members)))

    def _in_order(self, items: list[Any]) -> list[Any]:
        """Do what ``_with_tokens`` does, but quickly for a long list."""
        if are_plain(items):
            return items
        replaced: list[Any] = []
        for start in range(0, len(items), _VALUES_PER_PROGRESS):
            chunk = items[start : start + _VALUES_PER_PROGRESS]
            replaced += self._tokens_of_rows(chunk) or self._with_tokens(chunk)
            self._count_progress(len(chunk))
        return replaced

    def _tokens_of_rows(self, items: list[Any]) -> list[bytes] | None:
        """Return the tokens of tuples, lists, or ordinary objects of one class, if they hold only plain values.

        Return None for any other items. The tokens are those of ``_token``, so it does not matter which members of a
        set happen to share a chunk.
        """
        cls = type(items[0])
        if len(set(map(identity, map(type, items)))) > 1 or identity(cls) in PLAIN or len(self._open) == MAX_DEPTH:
            return None
        info = self._types.of(cls)
        if cls is tuple or cls is list:
            rows = items
            fields = chain.from_iterable(rows)
        elif self._is_ordinary(cls):
            rows = list(map(vars, items))
            if not info.cached.isdisjoint(chain.from_iterable(rows)):
                return None
            fields = chain.from_iterable(map(dict.values, rows))
        else:
            return None
        if not are_plain(fields):
            return None
        try:
            return list(map(_shortened, map(info.token.__add__, map(_encode_sorted, rows))))
        except (OverflowError, UnicodeEncodeError, TypeError):  # A huge int, a surrogate, or a name that is no string.
            return None

    def _is_ordinary(self, cls: type) -> bool:
        key = identity(cls)
        if key not in self._ordinary:
            self._ordinary[key] = _consists_of_dict(cls)
        return self._ordinary[key]

    def _count_progress(self, n_values: int) -> None:
        self._values_since_progress += n_values
        if self._values_since_progress >= _VALUES_PER_PROGRESS:
            self._values_since_progress = 0
            self._on_progress()


def _consists_of_dict(cls: type) -> bool:
    """Return whether the ``__dict__`` of an instance is all that ``parts_of`` would find."""
    bases = cls.__mro__[:-1]
    is_written_in_python = type(cls) is type and cls.__basicsize__ == _ORDINARY_BYTES and not cls.__itemsize__
    if not (is_written_in_python and bases and cls.__dictoffset__):
        return False
    # Some classes of these two packages have a reader, or caches of their own.
    if cls in copyreg.dispatch_table or type_name(cls).startswith(("pandas.", "concoord_ray.")):
        return False
    return all(_PICKLING_HOOKS.isdisjoint(vars(base)) for base in bases)


def _shortened(token: bytes) -> bytes:
    return token if len(token) <= _LONGEST_TOKEN else hash_tokens([token])


def encode_plain_tree(plain: Any) -> bytes:
    """Return the bytes to hash for a plain value, for nested lists of them, or for one dict of them by name."""
    try:
        return _encode_sorted(plain)
    except (OverflowError, UnicodeEncodeError):  # MessagePack cannot express a huge int, nor a lone surrogate.
        in_order = sorted(plain.items()) if type(plain) is dict else plain
        return marshal.dumps(in_order, 2)  # Later versions of this format show which parts are shared.
