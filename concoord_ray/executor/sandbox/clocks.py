"""Deterministic replacements for the functions of ``time`` and ``datetime``, as replicated code sees them.

The wall clock is that of ``concoord.now()``, and the monotonic clocks are ensemble time. Both stand still during a
call, and are later in the next call. The local time zone is the object's own (``local_time``).

Each replacement takes the call, the real function, and then that function's own arguments.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterator
from datetime import date, datetime, tzinfo
from functools import partial
from types import BuiltinFunctionType, ClassMethodDescriptorType, MethodType
from typing import Any

from concoord_ray.executor.sandbox.local_time import (
    UTC,
    ZoneConstants,
    aware_time,
    fixed_zone,
    localtime,
    mktime,
    naive_time,
    zone_of,
)
from concoord_ray.executor.sandbox.sandbox_scope import only_for_calls
from concoord_ray.interpreter.cpython.stdlib_patches import Assignment, Patch, Redirect
from concoord_ray.protocol.clocks import UPTIME_NS
from concoord_ray.runtime.context import CallContext, clock_readings

_from_timestamp = vars(datetime)["fromtimestamp"]


def _cached(read: Callable[[CallContext], Any]) -> Callable[..., Any]:
    """Return the replacement for a clock. It calls ``read`` only once in each piece of user code."""

    def clock(call: CallContext, _: Any = None) -> Any:
        readings = clock_readings.get(call)
        if readings is None:
            return read(call)
        if read not in readings:
            readings[read] = read(call)
        return readings[read]

    return clock


#: The wall time in whole microseconds, as ``datetime`` has it.
_timestamp = _cached(lambda call: call.wall_ns // 1000 / 1e6)
_local_now = _cached(lambda call: naive_time(zone_of(call), datetime, _timestamp(call)))


def _local(call: CallContext, seconds: float | None) -> time.struct_time:
    return localtime(zone_of(call), call.wall_ns / 1e9 if seconds is None else seconds)


def _gmtime(call: CallContext, real: Any, seconds: float | None = None, /) -> Any:
    return real(call.wall_ns / 1e9 if seconds is None else seconds)


#: The replacements for the functions of ``time``.
_TIME: dict[str, Callable[..., Any]] = {
    "time": _cached(lambda call: call.wall_ns / 1e9),
    "time_ns": _cached(lambda call: call.wall_ns),
    **dict.fromkeys(("monotonic", "perf_counter"), _cached(lambda call: (call.monotonic_ns + UPTIME_NS) / 1e9)),
    **dict.fromkeys(("monotonic_ns", "perf_counter_ns"), _cached(lambda call: call.monotonic_ns + UPTIME_NS)),
    "gmtime": _gmtime,
    "localtime": lambda call, _, seconds=None: _local(call, seconds),
    "ctime": lambda call, _, seconds=None: time.asctime(_local(call, seconds)),
    "asctime": lambda call, real, fields=None: real(fields or _local(call, None)),
    "strftime": lambda call, real, form, fields=None: real(form, fields or _local(call, None)),
    "mktime": lambda call, _, fields: mktime(zone_of(call), fields),
}


def _fromtimestamp(call: CallContext, _: Any, cls: type[datetime], timestamp: float, tz: tzinfo | None = None) -> Any:
    return naive_time(zone_of(call), cls, timestamp) if tz is None else _from_timestamp(cls, timestamp, tz)


def _now(call: CallContext, real: Any, cls: type[datetime], tz: tzinfo | None = None) -> Any:
    if cls is datetime and tz is None:
        return _local_now(call).replace()  # A new object, as the real method returns.
    return _fromtimestamp(call, real, cls, _timestamp(call), tz)


def _astimezone(call: CallContext, real: Any, moment: datetime, tz: tzinfo | None = None) -> Any:
    zone = zone_of(call)
    moment = aware_time(zone, moment)
    if tz is None:
        tz = UTC if zone is UTC else fixed_zone(zone, _REAL[datetime, "timestamp"](moment))
    return real(moment, tz)


#: The replacements for methods. After the real method they take the class or the instance.
_METHODS: dict[tuple[type, str], Callable[..., Any]] = {
    (datetime, "now"): _now,
    (datetime, "utcnow"): lambda call, _, cls: naive_time(UTC, cls, _timestamp(call)),
    (datetime, "fromtimestamp"): _fromtimestamp,
    (datetime, "timestamp"): lambda call, real, moment: real(aware_time(zone_of(call), moment)),
    (datetime, "astimezone"): _astimezone,
    (date, "today"): lambda call, _, cls: cls.fromtimestamp(_timestamp(call)),
    (date, "fromtimestamp"): lambda call, _, cls, timestamp: cls(*localtime(zone_of(call), timestamp)[:3]),
}
_REAL = {(cls, name): vars(cls)[name] for cls, name in _METHODS}


class _BoundReplacement(partial[Any]):
    """A replaced method after it was looked up. It is pickled as the real one is: as an attribute of ``__self__``."""

    __slots__ = ("__name__", "__self__")
    __self__: Any
    __name__: str

    def __get__(self, instance: Any, _: type | None = None) -> Any:
        """As a class attribute, bind only if not bound yet. The behaviour of ``partial`` varies by Python version."""
        is_bound = len(self.args) > 1  # The first is the real method.
        return self if instance is None or is_bound else MethodType(self, instance)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self.__self__, self.__name__)


class _ReplacedMethod:
    """A descriptor that stands for a method or class method of ``datetime`` or ``date``."""

    def __init__(self, real: Any, replacement: Callable[..., Any]) -> None:
        self._real = real
        self._choose = only_for_calls(replacement)
        self._name = real.__name__
        self._is_of_class = type(real) is ClassMethodDescriptorType
        self._class = real.__objclass__
        #: The usual lookup of a class method, as in ``datetime.now``.
        self._of_class = self._bind(None, self._class) if self._is_of_class else None

    def __get__(self, instance: Any, cls: type) -> _BoundReplacement:
        return (cls is self._class and self._of_class) or self._bind(instance, cls)

    def _bind(self, instance: Any, cls: type) -> _BoundReplacement:
        target = cls if self._is_of_class else instance
        if target is None:  # An unbound method, as in ``datetime.timestamp(moment)``.
            method = _BoundReplacement(self._choose, self._real)
            method.__self__ = cls
        else:
            method = _BoundReplacement(self._choose, self._real, target)
            method.__self__ = target
        method.__name__ = self._name
        return method


#: The builtin functions to redirect, by module and name, each with its replacement.
CLOCK_FUNCTIONS = {(time, name): only_for_calls(replacement) for name, replacement in _TIME.items()}


def clock_patches() -> list[Patch]:
    """Return the patches of the classes ``datetime`` and ``date``, and of the constants in ``time``."""
    methods = (
        Assignment(cls, name, _ReplacedMethod(_REAL[cls, name], replacement))
        for (cls, name), replacement in _METHODS.items()
    )
    return [*methods, ZoneConstants()]


def bound_clocks() -> Iterator[Any]:
    """Yield the clock methods that are already bound, as after ``Field(default_factory=datetime.now)``.

    Patching their classes does not affect them. This scans all objects of the process.
    """
    for referrer in gc.get_referrers(datetime, date):
        if type(referrer) is BuiltinFunctionType and referrer.__name__ in ("now", "utcnow", "today"):
            yield referrer


def bound_clock_patch(method: Any) -> Patch:
    """Return the patch for one of the ``bound_clocks``."""
    cls = method.__self__
    replacement = _METHODS[date if method.__name__ == "today" else datetime, method.__name__]

    def bound_replacement(call: CallContext, real: Any, /, *args: Any, **kwargs: Any) -> Any:
        return replacement(call, real, cls, *args, **kwargs)

    return Redirect(method, only_for_calls(bound_replacement))
