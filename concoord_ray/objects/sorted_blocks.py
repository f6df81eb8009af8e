"""A sorted sequence whose changes take about the same time at any length, as in the leaves of a B-tree.

A heap would compare items when it removes the smallest, and so raise one caller's error in another caller's ``get``.
Here only a search compares items, and it finishes before anything is modified. The blocks are saved as they are, so
loading compares nothing, and every replica makes the same comparisons afterwards.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, Generic, TypeVar

from concoord_ray.protocol.tags import stored

T = TypeVar("T")

#: A block is split into two of this length. Shifting so many items takes about as long as one comparison of tuples.
_HALF_BLOCK = 512


@stored("SortedBlocks")
class SortedBlocks(Generic[T]):
    """Items in ascending order. Each search is given the ``key`` that the items are sorted by."""

    __slots__ = ("_blocks", "_length")

    def __init__(self, sorted_items: Iterable[T] = ()) -> None:
        items = list(sorted_items)
        #: No block is empty.
        self._blocks = [items[start : start + _HALF_BLOCK] for start in range(0, len(items), _HALF_BLOCK)]
        self._length = len(items)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self._blocks)

    def last(self) -> T:
        """Return the largest item."""
        return self._blocks[-1][-1]

    def popleft(self) -> T:
        """Remove and return the smallest item."""
        return self._pop(0, 0)

    def appendleft(self, item: T) -> None:
        """Add an item at the front, without a comparison."""
        self._insert(0, 0, item)

    def add(self, item: T, key: Callable[[T], Any]) -> None:
        """Add an item after all items that are not larger. If a comparison raises, nothing changes."""
        self._insert(*self._position_behind(item, key), item)

    def discard(self, item: T, key: Callable[[T], Any]) -> bool:
        """Remove an item whose key is unique, and return whether the search has found it."""
        block, index = self._position_behind(item, key)
        if index == 0 or self._blocks[block][index - 1] != item:
            return False
        self._pop(block, index - 1)
        return True

    def remove(self, item: T) -> None:
        """Remove an item by a linear search, which needs no key."""
        block = next(number for number, items in enumerate(self._blocks) if item in items)
        self._pop(block, self._blocks[block].index(item))

    def _position_behind(self, item: T, key: Callable[[T], Any]) -> tuple[int, int]:
        """Return the block and the index just after the last item that is not larger."""
        if not self._blocks:
            return 0, 0
        wanted = key(item)
        block = bisect_right(self._blocks, wanted, 1, key=lambda items: key(items[0])) - 1
        return block, bisect_right(self._blocks[block], wanted, key=key)

    def _insert(self, block: int, index: int, item: T) -> None:
        if not self._blocks:
            self._blocks.append([])
        items = self._blocks[block]
        items.insert(index, item)
        self._length += 1
        if len(items) == 2 * _HALF_BLOCK:
            self._blocks[block : block + 1] = items[:_HALF_BLOCK], items[_HALF_BLOCK:]

    def _pop(self, block: int, index: int) -> T:
        item = self._blocks[block].pop(index)
        self._length -= 1
        if not self._blocks[block]:
            del self._blocks[block]
        return item
