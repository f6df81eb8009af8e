"""Warn that an object will not run as its creator expects: with other arguments, or other libraries."""

from __future__ import annotations

import re
import sys
import warnings
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from concoord_ray.api.ensembles.ensemble import has_ray
from concoord_ray.executor.creation.constructor_arguments import differing_fields, is_field, texts_differ
from concoord_ray.executor.creation.object_settings import IGNORED_LIMIT
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection
from concoord_ray.on_ray.cluster.environment import mismatched_libraries
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.protocol.family_keys import IDLE_TTL
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.packages.class_names import found_at
from concoord_ray.runtime.pickling.interface.classes import required_packages


class EditedClassWarning(UserWarning):
    """A warning that an upgrade has left suspended calls with their old code, or has cancelled them."""


class ArgumentsIgnored(UserWarning):
    """A warning that ``get_if_exists=True`` has returned an existing object with different constructor arguments.

    The handle works, and the object is unchanged.
    """


class LibraryMismatch(UserWarning):
    """A warning that a class uses a library that the members lack, or have with a different version or settings."""


#: The settings of a process that change what a library computes, each with a test for its default.
_SETTINGS: dict[str, Callable[[Any], bool]] = {
    "decimal.getcontext": lambda context: (context.prec, context.rounding) == (28, "ROUND_HALF_EVEN"),
    "calendar.firstweekday": lambda day: day == 0,
    "numpy.geterr": lambda actions: "raise" not in actions.values(),
    "sklearn.get_config": lambda config: config.get("transform_output", "default") == "default",
    "torch.get_default_dtype": lambda dtype: str(dtype) == "torch.float32",
}
#: ``ArgumentsIgnored`` names at most this many of the arguments and fields that differ.
_MAX_SHOWN_FIELDS = 5
#: For each class, the ``run_id`` of the last ensemble that was checked for the libraries that the class uses.
_compared: WeakKeyDictionary[type, str] = WeakKeyDictionary()


def warn_of_other_arguments(info: ObjectInfo, texts: dict[str, str]) -> None:
    """Warn if ``get_if_exists`` found an object with other constructor arguments. ``texts`` has ours as strings."""
    existing = {IDLE_TTL: "None", **info.given}  # The option ``idle_ttl`` is compared like an argument.
    # ``texts`` also has entries for the fields of large arguments, such as "config.retries", to show where they differ.
    arguments = {name: text for name, text in texts.items() if not is_field(name)}
    differing = [name for name, text in arguments.items() if texts_differ(existing.get(name, text), text)]
    if differing:  # Values may be secrets, and so may the keys of a dict. So name only arguments and their attributes.
        fields = (field for name in differing for field in differing_fields(name, existing, texts) or [name])
        shown = list(dict.fromkeys(re.split(r"\[['\"]", field)[0] for field in fields))[:_MAX_SHOWN_FIELDS]
        text = (
            f"The {info.class_name} called {info.name!r} exists, and was created with another value for "
            f"{', '.join(shown)}. The value in this call is ignored."
        )
        if info.is_family and differing != [IDLE_TTL]:  # ``configure`` cannot change ``idle_ttl``.
            text += " The family's configure(...) changes the arguments for its next objects."
        warn_caller(text, ArgumentsIgnored)
    if (limit := info.given.get(IGNORED_LIMIT)) is not None:
        text = (
            f"The {info.class_name} called {info.name!r} exists with max_concurrency={int(limit) or None}, which only "
            f"concoord.upgrade changes. The value in this call is ignored."
        )
        warn_caller(text, ArgumentsIgnored)


def warn_of_settings(cls: type, location: str) -> None:
    """Warn if this process changed a setting of a library that the class uses, since replicas run with the default."""
    for setting, is_default in _SETTINGS.items():
        library, getter_name = setting.split(".")
        getter = found_at(library, getter_name)  # None if the library is not imported.
        is_changed = getter and not is_default(getter())
        if is_changed and library in required_packages(cls):
            text = (
                f"{cls.__name__} ({location}) runs with the default of {setting}(), which this process has "
                f"changed. Give its methods that setting in a with block, or as an argument such as dtype=."
            )
            warn_caller(text, LibraryMismatch)


def has_compared_libraries(connection: EnsembleConnection, cls: type) -> bool:
    """Return whether ``warn_of_libraries`` has checked this class against this run, so that it will not block."""
    return _compared.get(cls) == connection.plan.run_id


def warn_of_libraries(connection: EnsembleConnection, cls: type) -> None:
    """Warn, once per class and ensemble start, if the members lack a library of the class or have another version."""
    if has_compared_libraries(connection, cls):
        return
    plan = connection.plan
    differences = mismatched_libraries(plan, cls) if has_ray() else []  # Local tests and forks cannot ask Ray.
    if differences:
        text = (
            f"{cls.__name__} runs in the environment of the ensemble {plan.name!r}, not in this job's: "
            f"{'; '.join(differences)}. Install the same on every node, or call concoord.restart({plan.name!r}, "
            f"runtime_env=...)."
        )
        warn_caller(text, LibraryMismatch)
    _compared[cls] = plan.run_id


def warn_caller(text: str, category: type[Warning]) -> None:
    """Issue a warning that points at the line which called into ``concoord_ray.api``."""
    frame = sys._getframe(1)
    stacklevel = 2
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith(f"{PACKAGE}.api."):
        frame = frame.f_back
        stacklevel += 1
    warnings.warn(text, category, stacklevel=stacklevel)
