"""The *settings* of objects: the arguments and options that ``get_if_exists`` refuses to ignore.

Initial contents, such as a counter's value, are no settings, and neither are the arguments of users' classes. Settings
are compared as texts, like all arguments (``constructor_arguments``).
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from decimal import Decimal
from numbers import Integral, Real
from typing import Any

import msgspec

from concoord_ray.executor.creation.constructor_arguments import arguments_by_name, is_hashed
from concoord_ray.runtime.class_members import is_builtin

_OF_SEMAPHORE = {"value": "resize", "holders_only": ""}
#: By the name of a built-in class: its settings, each with the method that changes it, if there is one.
BUILTIN_SETTINGS: dict[str, dict[str, str]] = {
    "Barrier": {"parties": "", "timeout": ""},
    "BoundedSemaphore": _OF_SEMAPHORE,
    "Condition": {"lock": ""},
    "CountDownLatch": {"count": ""},
    "LifoQueue": {"maxsize": ""},
    "PriorityQueue": {"maxsize": ""},
    "Queue": {"maxsize": ""},
    "RateLimiter": {"rate": "set_rate", "burst": "set_rate"},
    "Semaphore": _OF_SEMAPHORE,
    "WorkQueue": dict.fromkeys(
        ("max_attempts", "visibility_timeout", "maxsize", "retry_delay", "max_retry_delay"), "configure"
    ),
}
#: The rules version since which the replicas keep track of settings.
TRACKS_SETTINGS_SINCE = 14
#: The length of each list in a ``SettingsHistory``. An adaptive rate changes all the time.
_MAX_HISTORY = 64


def settings_among(cls: type, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return the settings among a constructor's arguments, by name."""
    names = BUILTIN_SETTINGS.get(cls.__name__, {}) if is_builtin(cls) else {}
    arguments = arguments_by_name(cls, args, kwargs) if names and (args or kwargs) else {}
    return {name: value for name, value in arguments.items() if name in names}


def with_plain_settings(texts: dict[str, str], settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the texts of arguments, with a plain number for each setting such as a ``timedelta`` or NumPy's 2."""
    return texts | {name: text for name, text in setting_texts(settings).items() if is_hashed(texts.get(name, ""))}


def setting_texts(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the texts of those values that are numbers, durations, bools or None. Equal numbers get equal texts."""
    texts = {}
    for name, value in values.items():
        number = value.total_seconds() if hasattr(value, "total_seconds") else value  # A timedelta.
        if number is None or isinstance(number, bool):
            texts[name] = repr(number)
        elif isinstance(number, (Real, Decimal)):
            with contextlib.suppress(TypeError, ValueError):  # The constructor would refuse it.
                texts[name] = repr(int(number) if isinstance(number, Integral) else float(number)).removesuffix(".0")
    return texts


class SettingsHistory(msgspec.Struct, frozen=True, array_like=True):
    """The values that an object's settings have had, as (name, text). Workers with older code still ask for them."""

    replaced: tuple[tuple[str, str], ...] = ()
    #: The first values, and those with which ``get_if_exists`` has found the object. Changes never evict these.
    requested: tuple[tuple[str, str], ...] = ()
    #: Whether the history began with the object. An earlier release has recorded none.
    is_complete: bool = False

    def values_of(self, name: str) -> list[str]:
        """Return the texts of the values that a setting has had."""
        return [text for setting, text in (*self.replaced, *self.requested) if setting == name]

    def adding(
        self, *, replaced: Iterable[tuple[str, str]] = (), requested: Iterable[tuple[str, str]] = ()
    ) -> SettingsHistory:
        """Return this history with further values."""
        replaced, requested = _latest((*self.replaced, *replaced)), _latest((*self.requested, *requested))
        return SettingsHistory(replaced, requested, self.is_complete)


#: Objects share these until a setting changes. The second is for named objects that are tracked from their creation.
NO_SETTINGS_HISTORY = SettingsHistory()
NEW_SETTINGS_HISTORY = SettingsHistory(is_complete=True)
#: The key in ``ObjectInfo.given`` that reports a ``max_concurrency`` which the object may have had, but lacks now.
IGNORED_LIMIT = "ignored max_concurrency"


def _latest(values: tuple[tuple[str, str], ...]) -> tuple[tuple[str, str], ...]:
    return tuple(dict.fromkeys(reversed(values)))[:_MAX_HISTORY][::-1]
