"""Read and quote the arguments of a call as ``inputs`` does, but by the rules of the executing slot.

Code that may run in a replicated method uses these functions, so that an earlier release's slots keep their replies.
"""

from __future__ import annotations

from typing import Any

from concoord_ray.inputs.durations import as_seconds
from concoord_ray.inputs.quoting import quoted
from concoord_ray.runtime.context import executing

#: From this version on a duration may be a ``timedelta``, a delay may be negative, the ``ttl`` of an item has the same
#: limit as that of a grant, no new name ends in a carriage return, and errors shorten the values that they quote.
INPUT_RULES_VERSION = 14


def has_input_rules() -> bool:
    """Return whether the rules of ``INPUT_RULES_VERSION`` apply. They always do outside of a replicated method."""
    call = executing()
    return call is None or call.effects.rules_version >= INPUT_RULES_VERSION


def seconds_in(duration: object) -> Any:
    """Return a ``timedelta`` in seconds. Any other value is returned unchanged, for the caller to check."""
    seconds = as_seconds(duration)
    return seconds if seconds is duration or has_input_rules() else duration


def shown(value: object) -> str:
    """Return a value as an error message quotes it."""
    return quoted(value) if has_input_rules() else repr(value)
