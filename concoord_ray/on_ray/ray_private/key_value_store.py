"""Assumptions about the key-value store in Ray's GCS, which holds the records that a whole cluster shares."""

from __future__ import annotations

from typing import Any

from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.ray_private import find, signs_of_change
from concoord_ray.on_ray.ray_private.worker import is_forked

#: The namespace of the package's records in Ray's key-value store.
_NAMESPACE = "concoord"


class Records:
    """A key-value store for the whole cluster, as durable as Ray's GCS. Each call asks GCS, and blocks."""

    def __init__(self, get: Any, put: Any, delete: Any, keys: Any) -> None:
        self._get = get
        self._put = put
        self._delete = delete
        self._keys = keys

    def get(self, key: str) -> bytes | None:
        """Return the value of a key, None if it has none."""
        value: bytes | None = self._get(key, namespace=_NAMESPACE)
        return value

    def put(self, key: str, value: bytes, *, overwrite: bool) -> bool:
        """Set a key, and return whether it existed before. Without ``overwrite``, this is an atomic put-if-absent."""
        return bool(self._put(key, value, overwrite=overwrite, namespace=_NAMESPACE))

    def delete(self, key: str) -> None:
        """Remove a key, if it exists."""
        self._delete(key, namespace=_NAMESPACE)

    def keys(self, prefix: str) -> list[str]:
        """Return the keys that begin with ``prefix``."""
        return [key.decode() for key in self._keys(prefix, namespace=_NAMESPACE)]


def records() -> Records:
    """Return the store for the package's cluster-wide records: Ray's internal key-value store.

    Raises ConfigurationError in a fork, where any request would hang.

    If Ray's internals change: raise ConfigurationError. Ray Serve and Ray Jobs depend on the same store.
    """
    if is_forked():
        raise ConfigurationError(
            "This process was forked from one that uses Ray, so it can call only the ensembles of which its parent had "
            "a handle at the fork, and none through Ray Client. Get a handle before you fork, or start the process by "
            "'spawn' or 'forkserver'."
        )
    names = ("_internal_kv_get", "_internal_kv_put", "_internal_kv_del", "_internal_kv_list")
    try:
        return Records(*(find("ray.experimental.internal_kv", name) for name in names))
    except signs_of_change() as error:
        raise ConfigurationError("This version of Ray has no internal key-value store: update concoord_ray.") from error
