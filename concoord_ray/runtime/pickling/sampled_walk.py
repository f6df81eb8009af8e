"""Hash a value with a bounded amount of work: all of a small value, and a sample of a large one.

The walk turns the value into *tokens*, the byte strings that are hashed. A *budget* limits the work. Each value costs
one unit, as do every 64 characters of a string. A container that exceeds the budget contributes its size, and as many
consecutive items as the budget allows. A *seed* chooses where the sample starts. A *plain* value is a number, string,
bytes or None. Each ``_add`` method appends to ``tokens``, and returns how much of its budget it used.

Equal values have equal digests in every process, given the same budget and seed:

- The order of sequences and dicts matters. The order of sets and attributes does not. Floats are compared bit by bit.
- An object whose pickling raises, such as a lock, contributes only its type.
- It does not matter whether two references lead to one object or to equal copies. A replica that executed the log may
  share a constant between its code and its state, where a replica restored from a snapshot has a copy.

``code_digests`` (class versions) and ``state_digests`` (comparing replicas) use this walk. Code digests are stored, so
the tokens, their order and the division of the budget must never change.
"""

from __future__ import annotations

import functools
from collections import OrderedDict
from collections.abc import Callable
from itertools import chain
from typing import Any, TypeVar

from concoord_ray.protocol.checksums import hash_tokens
from concoord_ray.protocol.commands import encode_plain
from concoord_ray.runtime.pickling.value_parts import (
    MAX_DEPTH,
    MAX_SCAN_ITEMS,
    PLAIN,
    Substitute,
    TypeInfo,
    TypeInfos,
    are_plain,
    cycle_token,
    items_between,
    plain_token,
)
from concoord_ray.runtime.safe_repr import identity, type_name
from concoord_ray.runtime.seeded_samples import random_index
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory

#: The number of characters of a string that cost one unit of the budget.
_CHARACTERS_PER_UNIT = 64
#: A set has no order, so it cannot be sampled. It is digested in full if it fits into the remaining budget, and
#: otherwise contributes only its size. A set of plain values may exceed the budget by this factor.
_SET_FACTOR = 16
_NUMBERS = frozenset(map(identity, (int, float, bool, type(None))))
_TEXTS = frozenset(map(identity, (str, bytes)))

_T = TypeVar("_T")


class SampledWalk:
    """Walks a value as a tree and collects its tokens. A subclass defines what the parts of an object are."""

    def __init__(self, seed: int, describe: Callable[[type], TypeInfo], substitute: Substitute | None = None) -> None:
        self.tokens: list[bytes] = []
        self._seed = seed
        self._types = TypeInfos(describe)
        self._substitute = substitute
        #: The nesting level of each object on the current path, by identity.
        self._on_path: dict[int, int] = {}
        #: For ``_memoized``: (value, result) by (function, identity). Holding the value prevents reuse of its identity.
        self._results: dict[tuple[Any, int], tuple[Any, Any]] = {}

    def digest(self, value: Any, budget: int) -> bytes:
        """Return 16 bytes for a value, or for a sample of it. Raises MemoryError if this process has no memory left."""
        self._walk(value, budget)
        return hash_tokens(self.tokens)

    def _parts(self, value: Any, info: TypeInfo, budget: int) -> list[Any]:
        """Return the values that an object consists of, except for a container's items. Empty if reading them fails."""
        raise NotImplementedError

    def _memoized(self, read: Callable[..., _T], value: Any, *more: Any) -> _T:
        """Return ``read(value, *more)``, computed once per walk because the budget does not cover its cost."""
        key = read, identity(value)
        if key not in self._results:
            self._results[key] = value, read(value, *more)
        result: _T = self._results[key][1]
        return result

    def _walk(self, value: Any, budget: int) -> int:
        """Replace ``tokens`` with a value's tokens, or on an error with the error's type. Return the budget used."""
        self.tokens = []
        self._on_path = {}  # The objects that enclose the current value, to detect cycles.
        try:
            return self._add(value, max(1, budget))
        except BaseException as error:  # A user's metaclass raised. The tokens so far may depend on the order of a set.
            if is_out_of_memory(error):  # Other replicas may have enough memory, so this must not affect a digest.
                raise
            self.tokens = [encode_plain(type_name(type(error)))]
            return 0
        finally:
            self._results.clear()  # The memo of ``_memoized`` is valid for one walk only.

    def _add(self, value: Any, budget: int) -> int:
        """Add the tokens of any value, recursively. ``budget`` must be at least 1, and is never exceeded."""
        if identity(type(value)) in PLAIN:
            return self._add_plain(value, budget)
        key = identity(value)
        depth = len(self._on_path)
        if key in self._on_path:  # A cycle: the value encloses itself. Hash how many levels up it is.
            self.tokens.append(cycle_token(depth - self._on_path[key]))
            return 1
        info = self._types.of(type(value))
        self.tokens.append(info.token)
        if depth == MAX_DEPTH:
            return 1

        self._on_path[key] = depth
        left = budget - 1
        # An optional hook returns values to hash instead. For a class's version, it replaces a function with its name.
        replacement = None if self._substitute is None else self._substitute(value)
        if replacement is not None:
            left -= self._add_items(list, replacement, left)
        elif info.has_only_items:  # An exact list, tuple, dict or set, which has no attributes.
            left -= self._add_items(info.container, value, left)
        elif info.container is None:  # An ordinary object. Its parts are what its pickle would contain.
            left -= self._add_items(list, self._parts(value, info, left), left)
        else:  # The attributes get at most half, so that they cannot crowd out the items.
            left -= self._add_items(list, self._parts(value, info, left), left // 2)
            left -= self._add_items(info.container, value, left)
        del self._on_path[key]
        return budget - left

    def _add_plain(self, value: Any, budget: int) -> int:
        """Add a plain value. A string or bytes that exceeds the budget contributes its length and a sample."""
        cost = 1
        if identity(type(value)) in _TEXTS and len(value) > _CHARACTERS_PER_UNIT:
            cost = min(budget, 1 + len(value) // _CHARACTERS_PER_UNIT)
            affordable = cost * _CHARACTERS_PER_UNIT
            if len(value) > affordable:
                text = value
                self.tokens.append(encode_plain(len(text)))
                value = self._sample(len(text), affordable, lambda start, stop: text[start:stop])
        self.tokens.append(plain_token(value))
        return cost

    def _add_items(self, container: Any, value: Any, budget: int) -> int:
        """Add a container's size and a sample of its items, read through its builtin base class ``container``."""
        size = container.__len__(value)
        if container is set or container is frozenset:
            return self._add_unordered(container, value, budget)
        # Iterating over an ``OrderedDict`` hashes its keys, which may run user code. Checking for that reads all keys.
        if container is OrderedDict and (size > _SET_FACTOR * budget or not self._memoized(can_read_in_order, value)):
            return self._add_unordered(container, value, budget)

        self.tokens.append(encode_plain(size))
        # A dict or deque has no random access, so only its newest ``reach`` items are sampled from.
        reach = size if container is list or container is tuple else min(size, max(budget, MAX_SCAN_ITEMS))
        # The slice is for dicts, which give two values for each index.
        items = self._sample(reach, budget, functools.partial(items_between, container, value))[:budget]
        if _NUMBERS.issuperset(map(identity, map(type, items))):  # A fast path, with the same result as the loop.
            self.tokens += map(plain_token, items)
            return len(items)
        left = budget
        n_later = len(items)
        for item in items:
            if not left:
                break
            n_later -= 1
            # Reserve one unit for each later item, so that no item is omitted if the budget suffices for all of them.
            left -= self._add(item, max(1, left // 2, left - n_later))
        return budget - left

    def _add_unordered(self, container: Any, value: Any, budget: int) -> int:
        """Add a container whose iteration order may differ between processes, such as a set.

        Each member gets an equal budget and the members' tokens are sorted, so the order cannot affect the digest. No
        sample would be the same in all processes, so a container that exceeds the budget contributes only its size.
        """
        size: int = container.__len__(value)
        self.tokens.append(encode_plain(size))
        if size > _SET_FACTOR * budget:
            return 0
        members, plain_tokens = self._memoized(self._read_members, value, container)
        if plain_tokens is not None:  # All members are plain and so cheap: allow ``_SET_FACTOR`` times the budget.
            self.tokens += plain_tokens
            return min(size, budget)
        if size > budget:
            return 0
        start = len(self.tokens)
        cost = 0
        member_tokens = []
        for member in members:
            cost += self._add(member, budget // size)
            member_tokens.append(b"".join(self.tokens[start:]))
            del self.tokens[start:]
        self.tokens += sorted(member_tokens)
        return cost

    def _read_members(self, value: Any, container: Any) -> tuple[list[Any], list[bytes] | None]:
        """Return the members of a set or the pairs of a dict, and their tokens if all are plain."""
        members = list(dict.items(value) if container is OrderedDict else container.__iter__(value))
        return members, self._member_tokens(members) if are_plain(members) else None

    def _member_tokens(self, members: list[Any]) -> list[bytes]:
        return sorted(map(plain_token, members))

    def _sample(self, size: int, count: int, cut: Callable[[int, int], Any]) -> Any:
        """Return up to ``count`` consecutive items out of ``size``, wrapping around. The seed chooses the start."""
        start = random_index(self._seed, len(self.tokens), size)
        n_wrapped = max(0, min(start, start + count - size))
        return cut(start, start + count) + cut(0, n_wrapped)


def can_read_in_order(ordered: OrderedDict[Any, Any]) -> bool:
    """Return whether all keys are plain values or tuples of them.

    Iterating over an ``OrderedDict`` hashes its keys, so other keys would run a user's ``__hash__``.
    """
    return are_plain(chain.from_iterable(key if type(key) is tuple else (key,) for key in dict.keys(ordered)))
