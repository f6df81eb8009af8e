"""Validate the names of ensembles, namespaces and objects, and resolve the name of the default ensemble."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Sequence
from typing import Any

import ray

from concoord_ray.errors import ConfigurationError
from concoord_ray.inputs.quoting import quoted
from concoord_ray.on_ray.cluster.records import gcs_entries
from concoord_ray.on_ray.cluster.records.settings import read_variable
from concoord_ray.on_ray.ray_private.worker import is_forked, is_worker

_NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")


def or_default(name: str | None = None) -> str:
    """Return ``name``, or the name of the default ensemble if ``name`` is None."""
    if name is not None:
        return name
    # Workers do not see the variables that a test sets in its driver, so the fixtures also store the name in the GCS.
    asks_gcs = is_worker() and not is_forked() and _may_be_in_test()
    test_ensemble = _find_job_default() if asks_gcs else None
    return test_ensemble or read_variable("ensemble") or "default"


def _find_job_default() -> str | None:
    """Return the name of the default ensemble that the pytest fixtures have set for this Ray job's current test."""
    return gcs_entries.find_job_default(ray.get_runtime_context().get_job_id())


@functools.cache
def _may_be_in_test() -> bool:
    """Return whether this worker may be running a test's tasks. Cached, to avoid a GCS request on every call."""
    return "PYTEST_VERSION" in os.environ or _find_job_default() is not None


def ensembles_in(option: Any) -> tuple[str, ...]:
    """Return the names in the option ``ensemble``, which may be None, a name or a list. Raises ConfigurationError."""
    if option is None or isinstance(option, str):
        return (or_default(option),)
    if isinstance(option, Sequence):
        for name in option:
            check_name(name)
        if len(option) > 0 and len(set(option)) == len(option):
            return tuple(option)
    raise ConfigurationError(f"ensemble={quoted(option)}: give a name, or a list of different names.")


def check_name(name: Any) -> None:
    """Raise ConfigurationError unless ``name`` is a valid name for an ensemble."""
    if not isinstance(name, str) or not _NAME.fullmatch(name) or name in (".", ".."):  # It becomes a part of paths.
        text = "use 1 to 64 letters, digits, dots, dashes and underscores, but not '.' or '..'"
        raise ConfigurationError(f"ensemble={quoted(name)}: {text}.")


def name_prefix(namespace: Any) -> str:
    """Return the prefix of the full names in a namespace, "namespace/". Raises ConfigurationError."""
    if namespace is None:
        return ""
    if not isinstance(namespace, str) or not namespace or "/" in namespace:
        raise ConfigurationError(
            f"namespace={quoted(namespace)}: give a string that is not empty and has no '/', or None."
        )
    return checked_object_name(f"{namespace}/")


def full_name(name: Any, namespace: Any) -> str:
    """Return an object's name with the prefix "namespace/", which is added if missing. Raises ConfigurationError."""
    prefix = name_prefix(namespace)
    return prefix + checked_object_name(name).removeprefix(prefix)


def checked_object_name(name: Any) -> str:
    """Return ``name``. Raises ConfigurationError unless it is a valid name for an object."""
    if not isinstance(name, str) or not name:
        raise ConfigurationError(f"name={quoted(name)}: an object's name is a string with at least one character.")
    try:
        name.encode()
    except UnicodeEncodeError as error:
        raise ConfigurationError(f"name={quoted(name)}: this string cannot be encoded as UTF-8: {error}.") from error
    return name
