"""Pickle the handles in a ``durable_map``'s function and items, so that the map keeps their unnamed objects alive.

Those pickles are opaque to the ensemble. Pickled as usual, a handle would pin its unnamed object for ever.
"""

from __future__ import annotations

from typing import Any

from concoord_ray.api.names import or_default
from concoord_ray.on_ray.caller.handle import Handle, received


class HeldHandles:
    """Collects the handles of unnamed objects during pickling. The map must hold them before it gets the pickle."""

    def __init__(self) -> None:
        self._ensemble_name = or_default()
        self._found: dict[Handle[Any], None] = {}

    def reduce(self, value: Any) -> Any:
        """Return how to pickle a handle that the map can hold; None for any other value."""
        if not issubclass(type(value), Handle):
            return None
        info = value.concoord_info()
        if info.name is not None or value.concoord_ensemble_name() != self._ensemble_name:
            return None
        self._found[value] = None
        ensemble, _ = value.concoord_reference()
        return received, (ensemble, info, (self._ensemble_name, "", None))  # The receiver registers its own reference.

    def take(self) -> tuple[Handle[Any], ...]:
        """Return the handles that were found since the last call."""
        found = tuple(self._found)
        self._found.clear()
        return found
