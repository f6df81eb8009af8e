"""Read durations: a number of seconds, a ``timedelta``, or a text such as "10 minutes"."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import TypeAlias, TypeVar

T = TypeVar("T")

#: A number of seconds, or a ``timedelta``.
Duration: TypeAlias = float | timedelta

#: The spellings of each unit, by its length in seconds.
_UNITS = {
    0.001: "ms millisecond milliseconds",
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3600: "h hr hrs hour hours",
    86400: "d day days",
    604800: "w week weeks",
}
_TERM = r"(\d+(?:\.\d+)?) ?([a-z]+) ?"


def as_seconds(duration: T | timedelta) -> T | float:
    """Return a ``timedelta`` in seconds, and any other value unchanged.

    A negative ``timedelta``, the time until a deadline that has passed, is 0. As -1 it would make a lock wait forever.
    """
    return max(0.0, duration.total_seconds()) if isinstance(duration, timedelta) else duration


def parse_seconds(text: str) -> float:
    """Return the seconds in a text such as "90", "1.5h", "1h30m" or "10 minutes". Raises ValueError."""
    terms = text.strip()
    if not re.fullmatch(f"(?:{_TERM})+", terms, re.IGNORECASE) or not terms[-1].isalpha():
        return float(text)
    return sum(float(number) * _length_of(unit) for number, unit in re.findall(_TERM, terms, re.IGNORECASE))


def _length_of(unit: str) -> float:
    for seconds, spellings in _UNITS.items():
        if unit.lower() in spellings.split() and unit != "M":  # "M" often means months.
            return seconds
    raise ValueError(f"{unit} is no unit of time")
