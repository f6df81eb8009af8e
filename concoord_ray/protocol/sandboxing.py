"""The sandbox's settings for one object. Its creator chooses them, and the keys of a family inherit them."""

from __future__ import annotations

import msgspec

#: The ``RULES_VERSION`` that introduced the settings. An older ensemble ignored them in a ``Create``.
SANDBOXING_SINCE = 14


class Sandboxing(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How an object's code runs. The defaults apply to every object whose ``Create`` lacked this record."""

    #: The local time zone, as ``interpreter.time_zones`` writes it. Empty for UTC.
    time_zone: str = ""
    #: Whether to refuse a side effect that each replica would repeat, and a constructor's seed that has no effect.
    is_strict: bool = False


DEFAULT_SANDBOXING = Sandboxing()
