"""Digest the state of a replicated object, so that replicas can detect divergence.

A ``Sampler`` reads a sample, limited by a *budget*, for the periodic comparisons. It collects *tokens* (byte strings to
hash), and each ``_add`` method returns the budget that it used. ``digest_graph`` computes a full checksum, for an
object whose result has diverged: it hashes *plain* values (numbers, strings, bytes, None) inline, and every other value
as a graph node. Both decompose objects into *parts* (``value_parts``), and define equality as ``sampled_walk`` does.
``Items`` is an array's lazy sequence: ``cut`` reads a slice, and ``per_unit`` items cost one unit, like a plain value.
Only replicas of the same release compare these digests, so a new release may change them.

A ``Sampler`` walks a large state twice: for a random sample, and then in a *tail pass* for the newest items of its
containers, which recent calls have probably added, and which a random sample would miss.

**The costs in this module determine replicated state.** ``Sampler.work`` sets the time of the next comparison, which
every replica stores (``tables.comparison_schedule``), and the budget determines what a logged digest covers. So costs
are counted, never timed. They may change only together with ``RULES_VERSION``, and thus not in a patch release.
"""

from __future__ import annotations

import marshal
import math
import re
import zlib
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Any, NamedTuple, cast

import msgspec
from typing_extensions import override

from concoord_ray.interpreter.garbage_collector import gc_disabled
from concoord_ray.protocol.checksums import checksum_of, hash_tokens
from concoord_ray.runtime.context import CallContext
from concoord_ray.runtime.pickling.digests.array_and_table_parts import (
    REPLICA_READERS,
    Items,
    counts_as,
    read_small_array,
    reader_of,
)
from concoord_ray.runtime.pickling.paths import attributes_of
from concoord_ray.runtime.pickling.sampled_walk import SampledWalk, can_read_in_order
from concoord_ray.runtime.pickling.value_parts import (
    PLAIN,
    SHORT_ROW,
    LongTexts,
    TypeInfo,
    TypeInfos,
    are_short_and_plain,
    describe_type,
    is_attribute_dict,
    members_of_type,
    parts_of,
    without_caches,
)
from concoord_ray.runtime.safe_repr import identity, type_name
from concoord_ray.runtime.seeded_samples import random_index
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty, is_out_of_memory

#: The fixed cost of reading items of an array, however few, in units of the budget.
_CUT_COST = 16
#: The cost of the sampler's steps, in equivalent plain values: entering a container or object, decomposing an object,
#: and asking a library for the parts or items of an array or table. ``python -m tests.bench.comparisons`` checks them.
_ENTERING_WORK = 4
_PARTS_WORK = 6
_LIBRARY_WORK = 35
#: Describing a class takes as long as decomposing this many of its instances.
_DESCRIBING_FACTOR = 6
#: The second pass over a large state covers this many items at the tail of each container.
_LAST_ITEMS = 32
#: To identify a divergent attribute, up to this many top-level parts of an object each get a short checksum.
_MAX_CHECKSUMS = 40
_CHECKSUM_BYTES = 2
#: The size of a digest, which the checksums follow.
_DIGEST_BYTES = 16
#: ``digest_graph`` aborts after this much work, which takes a few seconds. A plain value costs one unit.
_MAX_WORK = 20_000_000
_WORK_PER_NODE = 20
#: The digest of a node that leads to a cycle covers what is at most this many references away.
_MAX_ROUNDS = 8
#: Matches the names of libraries' custom cached-property decorators, such as PyTorch's ``lazy_property``.
_LAZY_PROPERTY = re.compile(r"(cached|lazy)_?property$", re.IGNORECASE)

#: The flag of a class that was created at run time (``Py_TPFLAGS_HEAPTYPE``). Other classes never change or go away.
_HEAP_TYPE = 1 << 9
#: By identity and name: the static classes that have a reader. Describing ``ndarray`` takes longer than hashing 1 MB.
_static_infos: dict[tuple[int, str], TypeInfo] = {}

_encode_sorted = msgspec.msgpack.Encoder(order="sorted").encode


def describe_on_replica(cls: type, name: str) -> TypeInfo:
    """Return the ``TypeInfo`` of a class, such that neither a snapshot nor a read changes the parts of an instance."""
    key = identity(cls), name
    info = _static_infos.get(key) or _describe_uncached(cls, name)
    if info.read is not None and not cls.__flags__ & _HEAP_TYPE:
        _static_infos[key] = info
    return info


def _describe_uncached(cls: type, name: str) -> TypeInfo:
    name = name.replace("LongLongDType", "Int64DType")  # Restoring a snapshot turns the first dtype into the second.
    info = describe_type(cls, name, reader_of(cls, REPLICA_READERS))
    lazy_names = set() if info.read else members_of_type(cls, lambda kind: _LAZY_PROPERTY.search(type_name(kind)))
    return info._replace(cached=info.cached | lazy_names) if lazy_names else info


def _describe(cls: type) -> TypeInfo:
    return describe_on_replica(cls, type_name(counts_as(cls)))


def _parts_in_state(value: Any, info: TypeInfo) -> list[Any]:
    """Return ``parts_of`` an object, or an empty list if it cannot be pickled."""
    if type(value) is CallContext:  # It leads to the whole state machine, which a snapshot only refers to.
        return [value.session, value.seq]
    return cast("list[Any]", call_or_empty(parts_of, value, info))


class Sampler(SampledWalk):
    """Digests samples of values. The seed chooses the samples, and must be the same on all replicas."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, _describe)
        self._is_tail_pass = False
        #: The cost of the last ``digest_of_state``, in equivalent plain values.
        #: It sets the pause after a comparison, so it must not depend on what is shared, nor on the order of a set.
        self.work = 0
        #: The token of each class whose description has been counted as work.
        self._described: set[bytes] = set()
        #: (identity, checksum) of each top-level part of the object that ``digest_of_state`` read last.
        self._top_parts: list[tuple[int, int]] = []
        self._texts = LongTexts(checksum_of)

    def digest_of_state(self, instance: Any, budget: int) -> bytes:
        """Return a sampled digest of an object: a random sample and, if the object is large, a tail pass."""
        self.work = 0
        self._top_parts = []  # The walk adds a checksum per attribute, to identify one that diverges.
        used = self._walk(instance, budget)
        is_large = 2 * used >= budget
        if is_large:
            sample = self.tokens
            self._is_tail_pass = True
            self._walk(instance, budget)
            self._is_tail_pass = False
            self.tokens = sample + self.tokens
        self.work += len(self.tokens)
        return hash_tokens(self.tokens)

    def attribute_checksums(self, instance: Any) -> tuple[bytes, tuple[str, ...]]:
        """Return the checksums of the parts of the object that ``digest_of_state`` has just read, and their names.

        A name is empty for a part that is not an attribute, such as a value that ``__getstate__`` created.
        """
        names: dict[int, str] = {}
        for accessor, value in attributes_of(instance):
            known = names.get(identity(value))  # Two attributes may have one value, such as the same small number.
            names[identity(value)] = f"{known} or self{accessor}" if known else f"self{accessor}"
        checksums = b"".join(checksum.to_bytes(4, "big")[:_CHECKSUM_BYTES] for _, checksum in self._top_parts)
        return checksums, tuple(names.get(part, "") for part, _ in self._top_parts)

    @override
    def _parts(self, value: Any, info: TypeInfo, budget: int) -> list[Any]:
        work = _PARTS_WORK if info.read is None else _LIBRARY_WORK
        if info.token not in self._described:
            self._described.add(info.token)
            self.work += _DESCRIBING_FACTOR * work
        if not budget:
            return []
        self.work += work
        return self._memoized(_parts_in_state, value, info)

    @override
    def _member_tokens(self, members: list[Any]) -> list[bytes]:
        if not are_short_and_plain(members):
            members = list(map(self._texts.shortened, members))
        return super()._member_tokens(members)

    @override
    def _add(self, value: Any, budget: int) -> int:
        """Add a value and count the work. Also checksum each top-level part, to identify a divergent attribute."""
        if type(value) is Items:
            return self._add_window(value, budget)
        first_token = len(self.tokens)
        if identity(type(value)) in PLAIN:
            used = self._add_plain(value, budget)
        elif small := read_small_array(value, budget):
            token, used = small
            self.tokens.append(token)
            self.work += used
        else:
            self.work += _ENTERING_WORK
            used = super()._add(value, budget)
        is_top_part = len(self._on_path) == 1  # The value's only ancestor is the replicated object.
        if is_top_part and len(self._top_parts) < _MAX_CHECKSUMS:
            self._top_parts.append((identity(value), zlib.crc32(b"".join(self.tokens[first_token:]))))
        return used

    def _add_window(self, items: Items, budget: int) -> int:
        """Add as many consecutive items of an array or a table as the budget allows."""
        self.tokens.append(b"%d:" % items.size)
        count = min(items.size, math.ceil(budget * items.per_unit))
        self.work += _LIBRARY_WORK + int(2 * count / items.per_unit)  # Doubled, as strided items must be copied first.
        last_start = items.size - count
        if self._is_tail_pass:
            start = last_start
        else:
            # The random window may overhang either end, and is then clamped. This way the first and last items are
            # sampled as often as the others.
            drawn = random_index(self._seed, len(self.tokens), items.size + count) - count
            start = max(0, min(drawn, last_start))
        used = self._add(call_or_empty(items.cut, start, start + count, checksum_of), budget) if budget > 1 else 1
        return min(budget, max(used + _CUT_COST, math.ceil(count / items.per_unit)))  # ``used`` omits bulk hashing.

    @override
    def _add_items(self, container: Any, value: Any, budget: int) -> int:
        """Add a container's items: the newest in the tail pass, if their order is reliable, or else a random sample."""
        last_items = _last_items(container, value) if self._is_tail_pass else None
        if last_items is None:
            return super()._add_items(container, value, budget)
        left = budget
        # The objects share the budget equally. A plain value may use as much as one additional object would.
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


def find_divergent_attribute(local: bytes, leaders: bytes, names: Sequence[str]) -> str:
    """Return the name of the first attribute whose checksum differs from the leader's, or "" if that is unknown.

    ``local`` and ``leaders`` are each a digest followed by per-attribute checksums, in the order of ``names``. Only the
    first mismatch is meaningful, because it shifts the budgets and samples of all later attributes.
    """
    if len(local) != len(leaders):  # The objects have different attributes, so their checksums do not correspond.
        return ""
    for index, name in enumerate(names):
        start = _DIGEST_BYTES + index * _CHECKSUM_BYTES
        if local[start : start + _CHECKSUM_BYTES] != leaders[start : start + _CHECKSUM_BYTES]:
            return name
    return ""


def _last_items(container: Any, value: Any) -> list[Any] | None:
    """Return the last items of a container, the newest first. None for a set, which has no order."""
    if container in (set, frozenset, OrderedDict):  # A snapshot changes the order of the dict inside an OrderedDict.
        return None
    if container is dict:
        return list(chain.from_iterable(islice(reversed(dict.items(value)), _LAST_ITEMS)))
    if container is tuple:
        return list(reversed(tuple.__getitem__(value, slice(-_LAST_ITEMS, None))))
    return list(islice(container.__reversed__(value), _LAST_ITEMS))


@gc_disabled()
def digest_graph(value: Any) -> bytes | None:
    """Return a 16-byte checksum of an entire value, or None if it is too large. MemoryError propagates."""
    try:
        return _GraphHasher().digest(value)
    except _TooMuchWork:
        return None
    except BaseException as error:  # A user's metaclass raised.
        if is_out_of_memory(error):
            raise
        return hash_tokens([type_name(type(error)).encode()])


class _TooMuchWork(Exception):
    pass


class _GraphNode(NamedTuple):
    """A value that is not plain, as a node of a graph."""

    #: The hash of its class and its plain contents.
    label: bytes
    #: The other nodes that it refers to: in order, and as the members of a set.
    ordered: list[Any]
    unordered: list[Any]


class _GraphHasher:
    """Digests one value, and reads each object in it once, however many paths lead there.

    A node's digest combines its label with its children's digests, as in a Merkle tree. Nodes that lead to a cycle are
    digested by colour refinement, as in the Weisfeiler-Leman test. Neither method depends on the order of the walk,
    which follows the order of sets, or on whether equal values are shared.
    """

    def __init__(self) -> None:
        self._types = TypeInfos(_describe)
        self._texts = LongTexts(checksum_of)
        #: All values that were read. Holding them prevents reuse of their identities.
        self._read_values: list[Any] = []
        #: The digest of each node, by identity. Initially it is the node's label.
        self._digests: dict[int, bytes] = {}
        #: By identity: the nodes that are being walked, and those that lead to a cycle.
        self._unsettled: dict[int, _GraphNode] = {}
        self._work = 0

    def digest(self, value: Any) -> bytes:
        """Return the Merkle hash of a value, computed by an iterative depth-first walk, then refined for cycles."""
        root = [value]  # The wrapper gives even a plain value a node.
        path = [self._enter(root)]
        while path:
            key, children = path[-1]
            for child in children:
                if identity(child) not in self._digests:
                    path.append(self._enter(child))
                    break
            else:
                path.pop()
                self._leave(key)  # Combine its children's digests, unless it leads to a cycle.
        # Nodes that lead to a cycle are rehashed from their children for a few rounds (colour refinement). That may not
        # carry a distant difference to the root, so their digests count too.
        in_cycles = self._refine()
        return hash_tokens([self._digests[identity(root)], *sorted(in_cycles)])

    def _enter(self, value: Any) -> tuple[int, Iterator[Any]]:
        """Read a value, and return its identity and its children."""
        key = identity(value)
        node = self._read(value)
        self._read_values.append(value)
        self._digests[key] = node.label
        self._unsettled[key] = node
        return key, chain(node.ordered, node.unordered)

    def _leave(self, key: int) -> None:
        """Give a node its final digest, unless it leads to a cycle."""
        node = self._unsettled[key]
        children = node.ordered + node.unordered
        if self._unsettled.keys().isdisjoint(map(identity, children)):
            del self._unsettled[key]
            if children:
                self._digests[key] = self._combine(node)

    def _refine(self) -> set[bytes]:
        """Run colour refinement on the nodes that lead to a cycle, until it stabilizes. Return their digests."""
        distinct: set[bytes] = set()
        for _ in range(_MAX_ROUNDS):
            refined = {key: self._combine(node) for key, node in self._unsettled.items()}
            self._digests.update(refined)
            n_before = len(distinct)
            distinct = set(refined.values())
            if len(distinct) == n_before:
                break
        return distinct

    def _combine(self, node: _GraphNode) -> bytes:
        self._spend(_WORK_PER_NODE // 4 + len(node.ordered) + len(node.unordered))
        digest_of = self._digests.__getitem__
        members = sorted(map(digest_of, map(identity, node.unordered)))
        return hash_tokens([node.label, *map(digest_of, map(identity, node.ordered)), *members])

    def _spend(self, work: int) -> None:
        self._work += work
        if self._work > _MAX_WORK:
            raise _TooMuchWork

    # Reading one node.

    def _read(self, value: Any) -> _GraphNode:
        """Turn a value into a graph node: a label that hashes its class and plain contents, plus its other children."""
        self._spend(_WORK_PER_NODE)  # Raises once the work limit is exceeded.
        if type(value) is Items:
            self._spend(int(value.size / value.per_unit))
            value = [value.size, call_or_empty(value.cut, 0, value.size, checksum_of)]
        info = self._types.of(type(value))
        ordered: list[Any] = []  # ``_split`` returns the plain values, and appends the others to these lists.
        unordered: list[Any] = []
        contents = [] if info.has_only_items else [self._split(self._parts(value, info), ordered)]
        container = info.container
        if container is set or container is frozenset:
            contents.append(self._split_members(list(container.__iter__(value)), unordered))
        elif container is OrderedDict and not can_read_in_order(value):  # Iterating would run a user's ``__hash__``.
            contents.append(self._split_members(list(dict.items(value)), unordered))
        elif container is dict or container is OrderedDict:
            contents.append(self._split(list(container.keys(value)), ordered))
            contents.append(self._split(list(container.values(value)), ordered))
        elif container is not None:
            contents.append(self._split(list(container.__iter__(value)), ordered))
        return _GraphNode(hash_tokens([info.token, encode_plain_tree(contents)]), ordered, unordered)

    def _parts(self, value: Any, info: TypeInfo) -> list[Any]:
        if not (info.has_only_dict and is_attribute_dict(vars(value))):
            return _parts_in_state(value, info)
        attributes = without_caches(value, info, vars(value))
        return list(chain.from_iterable(sorted(attributes.items())))

    def _split(self, values: list[Any], children: list[Any]) -> list[Any]:
        """Return the plain values to hash inline. Move each other value to ``children``, leaving ``()`` behind."""
        self._spend(len(values))
        if are_short_and_plain(values):
            return values
        if len(values) > SHORT_ROW and (rows := self._encode_rows(values)) is not None:  # Inline small records in bulk.
            return rows
        plain = []
        for value in values:
            if identity(type(value)) in PLAIN:
                plain.append(self._texts.shortened(value))  # A long string is replaced by its hash.
            else:
                plain.append(())
                children.append(value)
        return plain

    def _split_members(self, members: list[Any], children: list[Any]) -> list[bytes]:
        return sorted(map(encode_plain_tree, self._split(members, children)))

    def _encode_rows(self, items: list[Any]) -> list[bytes] | None:
        """Encode tuples, lists, or ordinary objects of one class in bulk, if each has only a few plain values.

        Return None for any other items. This fast path matters: large states are mostly such rows, and calls block
        while a state is being read.
        """
        cls = type(items[0])
        if len(set(map(identity, map(type, items)))) > 1:
            return None
        info = self._types.of(cls)
        if cls is tuple or cls is list:
            rows = items
        elif info.has_only_dict:
            rows = [without_caches(item, info, vars(item)) for item in items]
        else:
            return None
        if max(map(len, rows)) > SHORT_ROW:
            return None
        self._spend(sum(map(len, rows)))
        fields = list(chain.from_iterable(rows if rows is items else map(dict.values, rows)))
        if not are_short_and_plain(fields):
            return None
        try:
            return list(map(info.token.__add__, map(_encode_sorted, rows)))
        except (OverflowError, UnicodeEncodeError, TypeError):  # A huge int, a surrogate, or a name that is no string.
            return None


def encode_plain_tree(plain: Any) -> bytes:
    """Return the bytes to hash for a plain value, for nested lists of them, or for one dict of them by name."""
    try:
        return _encode_sorted(plain)
    except (OverflowError, UnicodeEncodeError):  # MessagePack cannot express a huge int, nor a lone surrogate.
        in_order = sorted(plain.items()) if type(plain) is dict else plain
        return marshal.dumps(in_order, 2)  # Later versions of this format show which parts are shared.
