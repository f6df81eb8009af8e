"""Sets of sequence numbers as sorted, disjoint, inclusive ranges. They serve as selective acknowledgements."""

from __future__ import annotations

from bisect import bisect_right

Ranges = tuple[tuple[int, int], ...]


class Intervals:
    """A set of integers as sorted, disjoint, non-adjacent ranges [first, last]."""

    __slots__ = ("_firsts", "_lasts")

    def __init__(self, ranges: Ranges = ()) -> None:
        self._firsts = [first for first, _ in ranges]
        self._lasts = [last for _, last in ranges]

    def __contains__(self, number: int) -> bool:
        if not self._lasts or number > self._lasts[-1]:  # The usual case: a new call has the highest number.
            return False
        index = bisect_right(self._firsts, number) - 1
        return index >= 0 and number <= self._lasts[index]

    def add(self, first: int, last: int) -> None:
        """Add every number from ``first`` to ``last``, merging ranges that overlap or touch."""
        if self._lasts and first == self._lasts[-1] + 1:  # The usual case: replies are acknowledged in order.
            self._lasts[-1] = last
            return
        # Range i is from ``_firsts[i]`` to ``_lasts[i]``. The ranges in ``low:high`` merge with the new range.
        low = bisect_right(self._lasts, first - 2)  # The first range that ends at ``first - 1`` or later.
        high = bisect_right(self._firsts, last + 1)  # The first range that begins after ``last + 1``.
        if low < high:
            first = min(first, self._firsts[low])
            last = max(last, self._lasts[high - 1])
        self._firsts[low:high] = [first]
        self._lasts[low:high] = [last]

    def ranges(self) -> Ranges:
        """Return the ranges in order."""
        return tuple(zip(self._firsts, self._lasts, strict=True))
