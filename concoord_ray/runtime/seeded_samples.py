"""Choose samples by a seed, so that every replica chooses the same."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

_T = TypeVar("_T")


def random_index(seed: int, salt: int, size: int) -> int:
    """Return a pseudo-random index below ``size``, using SplitMix64. Evenly spaced seeds cover all indexes evenly."""
    mixed = (seed * 0x9E3779B97F4A7C15 + salt * 0xD1B54A32D192ED03) & 0xFFFFFFFFFFFFFFFF
    mixed = ((mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9) & 0xFFFFFFFFFFFFFFFF
    mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) & 0xFFFFFFFFFFFFFFFF
    return ((mixed ^ (mixed >> 31)) * size) >> 64


def rotating_sample(objects: Sequence[_T], seed: int, limit: int) -> list[_T]:
    """Return at most ``limit`` consecutive objects. The seed chooses the start, so all are eventually selected."""
    if len(objects) <= limit:
        return list(objects)
    start = random_index(seed, 0, len(objects))
    n_wrapped = max(0, start + limit - len(objects))
    return [*objects[start : start + limit], *objects[:n_wrapped]]
