"""The conversions of ``time`` and ``datetime`` between instants and local time, for an object's own time zone.

One executor runs objects of several zones, and a local ensemble shares its process with a test. So the zone of the
process never changes. Native code that asks the C library, as SQLite's ``localtime`` does, gets the zone of its node.
"""

from __future__ import annotations

import calendar
import math
import time
from datetime import datetime, timedelta, timezone, tzinfo
from typing import Any

from concoord_ray.executor.sandbox.sandbox_scope import calling_code
from concoord_ray.interpreter.time_zones import load_zone
from concoord_ray.runtime.context import CallContext

UTC = timezone.utc
#: The attributes of ``time`` that describe the local zone.
_CONSTANTS = "timezone", "altzone", "daylight", "tzname"
_HOUR = timedelta(hours=1)
# The real methods, which the sandbox replaces in their class.
_from_timestamp = vars(datetime)["fromtimestamp"]
_timestamp = vars(datetime)["timestamp"]


def zone_of(call: CallContext) -> tzinfo:
    """Return the zone of the object whose code a call runs."""
    text = call.effects.sandboxing(call.object_id).time_zone
    return load_zone(text) if text else UTC


def fixed_zone(zone: tzinfo, seconds: float) -> timezone:
    """Return the offset and the name that a zone has at an instant, as ``astimezone()`` does."""
    if zone is UTC:
        return UTC
    moment = _from_timestamp(datetime, seconds, zone)
    return timezone(moment.utcoffset(), moment.tzname())


def naive_time(zone: tzinfo, cls: type[datetime], seconds: float) -> Any:
    """Return ``cls.fromtimestamp(seconds)``."""
    # A fixed offset, since a ``ZoneInfo`` would convert with the arithmetic of a subclass.
    moment = _from_timestamp(cls, seconds, fixed_zone(zone, seconds)).replace(tzinfo=None)
    is_repeated = zone is not UTC and _from_timestamp(datetime, seconds, zone).fold
    return datetime.replace(moment, fold=1) if is_repeated else moment


def aware_time(zone: tzinfo, moment: datetime) -> datetime:
    """Return a naive time as one in ``zone``, and any other unchanged."""
    return datetime.replace(moment, tzinfo=zone) if moment.utcoffset() is None else moment


def localtime(zone: tzinfo, seconds: float) -> time.struct_time:
    """Return ``time.localtime(seconds)``."""
    if zone is UTC:
        return time.gmtime(seconds)
    moment = _from_timestamp(datetime, math.floor(seconds), zone)
    return time.struct_time((*moment.timetuple(), moment.tzname(), int(moment.utcoffset().total_seconds())))


def mktime(zone: tzinfo, fields: Any) -> float:
    """Return ``time.mktime(fields)``. As in C, a field may be out of its range, and ``tm_isdst`` selects the offset."""
    if zone is UTC:
        return float(calendar.timegm(fields))
    year, month, day, hour, minute, second, _, _, is_dst = fields
    years, month = divmod(month - 1, 12)
    moment: Any = datetime(year + years, month + 1, 1, tzinfo=zone)
    moment += timedelta(days=day - 1, hours=hour, minutes=minute, seconds=second)
    for candidate in (moment, moment.replace(fold=1)):
        if is_dst < 0 or bool(candidate.dst()) == bool(is_dst):
            return float(_timestamp(candidate))
    return float(_timestamp(moment + (-_HOUR if is_dst else moment.dst())))


def _constants_of(zone: tzinfo, year: int) -> dict[str, Any]:
    """Return the ``_CONSTANTS``. Like ``time.tzset``, this compares January with July."""
    seasons: list[Any] = [datetime(year, month, 1, tzinfo=zone) for month in (1, 7)]
    winter, summer = sorted(seasons, key=datetime.utcoffset)  # type: ignore[arg-type]
    west_s, summer_west_s = (-int(moment.utcoffset().total_seconds()) for moment in (winter, summer))
    values = west_s, summer_west_s, int(west_s != summer_west_s), (winter.tzname(), summer.tzname())
    return dict(zip(_CONSTANTS, values, strict=True))


class ZoneConstants:
    """A patch that gives ``time.timezone`` and the like, which dateutil reads, the values for an object's zone."""

    def __init__(self) -> None:
        self._real: dict[str, Any] = {}

    def apply(self) -> None:
        """Replace the attributes by a ``__getattr__`` of the module."""
        members = vars(time)
        self._real = {name: members[name] for name in _CONSTANTS}
        members["__getattr__"] = self._get
        for name in _CONSTANTS:
            del members[name]

    def undo(self) -> None:
        """Restore the attributes, unless ``time.tzset`` has set them meanwhile."""
        members = vars(time)
        for name, value in self._real.items():
            members.setdefault(name, value)
        del members["__getattr__"]

    def _get(self, name: str) -> Any:
        if name not in self._real:
            raise AttributeError(f"module 'time' has no attribute {name!r}")
        call, _ = calling_code()
        if call is None or (zone := zone_of(call)) is UTC:
            return self._real[name]
        return _constants_of(zone, time.gmtime().tm_year)[name]
