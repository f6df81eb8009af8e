"""Tell whether an object has changed between two moments, and in which attributes.

Equal pickles prove that nothing has changed, and are quick to make. But equal values may have different pickles, so a
difference is confirmed with the digests that replicas use to compare their states.
"""

from __future__ import annotations

import io
from operator import length_hint
from typing import Any

from concoord_ray.runtime.pickling.cloudpickle_private import slot_names
from concoord_ray.runtime.pickling.digests.state_digests import digest_graph
from concoord_ray.runtime.pickling.state.probe_pickling import SingleObjectPickler
from concoord_ray.runtime.pickling.user_code.inner_values import values_in
from concoord_ray.runtime.pickling.value_parts import is_iterator


class ObjectPickle:
    """The pickle of an object at one moment."""

    def __init__(self, instance: Any) -> None:
        file = io.BytesIO()
        self._pickler = SingleObjectPickler(file, instance, {})
        self._pickler.dump(instance)
        self.data = file.getvalue()

    def is_equal_to(self, other: ObjectPickle) -> bool:
        """Return whether another pickle is of an equal object."""
        return self.data == other.data or _digest(self._copy()) == _digest(other._copy())

    def digest_attributes(self) -> dict[str, object]:
        """Return a digest of each attribute, by its name."""
        instance = self._copy()
        in_slots = {name: getattr(instance, name, None) for name in slot_names(type(instance))}
        return {name: _digest(value) for name, value in (getattr(instance, "__dict__", {}) | in_slots).items()}

    def _copy(self) -> Any:
        return self._pickler.unpickler(io.BytesIO(self.data)).load()


def _digest(copy: Any) -> tuple[bytes | None, bytes | None]:
    """Return digests of a copy and of its iterators' positions, which replica digests omit. Advances the iterators."""
    iterators = [value for value in values_in([copy]) if is_iterator(type(value))]
    return digest_graph(copy), digest_graph([(length_hint(iterator), next(iterator, None)) for iterator in iterators])
