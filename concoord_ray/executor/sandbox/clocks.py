"""Deterministic replacements for the functions of ``time`` and ``datetime``, as replicated code sees them.

The wall clock is that of ``concoord.now()``, and the monotonic clocks are ensemble time. Both stand still during a
call, and are later in the next call. The local time zone is UTC, since the replicas may be in different zones.

Each replacement takes the call, the real function, and then that function's own arguments.
"""

from __future__ import annotations

import calendar
import gc
import time
from collections.abc import Callable, Iterator
from datetime import date, datetime, timezone, tzinfo
from functools import partial
from types import BuiltinFunctionType, ClassMethodDescriptorType, MethodType
from typing import Any

from concoord_ray.executor.sandbox.sandbox_scope import calling_code
from concoord_ray.executor.sandbox.stdlib_patches import Assignment, Patch, Redirect
from concoord_ray.protocol.clocks import UPTIME_NS
from concoord_ray.runtime.context import CallContext

_UTC = timezone.utc
_from_timestamp = vars(datetime)["fromtimestamp"]


def _in_utc(call: CallContext, seconds: float | None) -> time.struct_time:
    return time.gmtime(call.wall_ns / 1e9 if seconds is None else seconds)


def _gmtime(call: CallContext, real: Any, seconds: float | None = None, /) -> Any:
    return real(call.wall_ns / 1e9 if seconds is None else seconds)


#: The replacements for the functions of ``time``.
_TIME: dict[str, Callable[..., Any]] = {
    "time": lambda call, _: call.wall_ns / 1e9,
    "time_ns": lambda call, _: call.wall_ns,
    **dict.fromkeys(("monotonic", "perf_counter"), lambda call, _: (call.monotonic_ns + UPTIME_NS) / 1e9),
    **dict.fromkeys(("monotonic_ns", "perf_counter_ns"), lambda call, _: call.monotonic_ns + UPTIME_NS),
    "gmtime": _gmtime,
    "localtime": lambda call, _, seconds=None: _in_utc(call, seconds),
    "ctime": lambda call, _, seconds=None: time.asctime(_in_utc(call, seconds)),
    "asctime": lambda call, real, fields=None: real(fields or _in_utc(call, None)),
    "strftime": lambda call, real, form, fields=None: real(form, fields or _in_utc(call, None)),
    "mktime": lambda _call, _, fields: float(calendar.timegm(fields)),
}


def _fromtimestamp(_call: CallContext, _: Any, cls: type[datetime], timestamp: float, tz: tzinfo | None = None) -> Any:
    moment = _from_timestamp(cls, timestamp, _UTC if tz is None else tz)
    return moment.replace(tzinfo=None) if tz is None else moment


def _now(call: CallContext, real: Any, cls: type[datetime], tz: tzinfo | None = None) -> Any:
    return _fromtimestamp(call, real, cls, call.wall_ns // 1000 / 1e6, tz)


def _aware(moment: datetime) -> datetime:
    """Return a naive time as one in UTC, and any other unchanged."""
    return datetime.replace(moment, tzinfo=_UTC) if moment.utcoffset() is None else moment


#: The replacements for methods. After the real method they take the class or the instance.
_METHODS: dict[tuple[type, str], Callable[..., Any]] = {
    (datetime, "now"): _now,
    (datetime, "utcnow"): _now,
    (datetime, "fromtimestamp"): _fromtimestamp,
    (datetime, "timestamp"): lambda _, real, moment: real(_aware(moment)),
    (datetime, "astimezone"): lambda _, real, moment, tz=None: real(_aware(moment), _UTC if tz is None else tz),
    (date, "today"): lambda call, _, cls: cls.fromtimestamp(call.wall_ns // 1000 / 1e6),
    (date, "fromtimestamp"): lambda _call, _, cls, timestamp: cls(*time.gmtime(timestamp)[:3]),
}
_REAL = {(cls, name): vars(cls)[name] for cls, name in _METHODS}


def _only_for_calls(replacement: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that runs ``replacement`` for replicated code, and else the real function."""

    def choose(real: Any, /, *args: Any, **kwargs: Any) -> Any:
        call, _ = calling_code()
        return real(*args, **kwargs) if call is None else replacement(call, real, *args, **kwargs)

    return choose


class _BoundReplacement(partial[Any]):
    """A replaced method after it was looked up. It is pickled as the real one is: as an attribute of ``__self__``."""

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
        self._choose = _only_for_calls(replacement)

    def __get__(self, instance: Any, cls: type) -> _BoundReplacement:
        target = cls if type(self._real) is ClassMethodDescriptorType else instance
        if target is None:  # An unbound method, as in ``datetime.timestamp(moment)``.
            method = _BoundReplacement(self._choose, self._real)
            method.__self__ = cls
        else:
            method = _BoundReplacement(self._choose, self._real, target)
            method.__self__ = target
        method.__name__ = self._real.__name__
        return method


#: The builtin functions to redirect, by module and name, each with its replacement.
CLOCK_FUNCTIONS = {(time, name): _only_for_calls(replacement) for name, replacement in _TIME.items()}


def clock_patches() -> list[Patch]:
    """Return the patches of the classes ``datetime`` and ``date``."""
    return [
        Assignment(cls, name, _ReplacedMethod(_REAL[cls, name], replacement))
        for (cls, name), replacement in _METHODS.items()
    ]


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

    return Redirect(method, _only_for_calls(bound_replacement))
