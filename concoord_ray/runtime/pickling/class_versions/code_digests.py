"""Digest a piece of user code, or one of its constants or variables: for a class's version, and to detect changes.

Snapshots store these digests, and callers send them. If a release changed a digest, an unedited class would count as
another version, and an untouched global as modified by a method. So the rule for an object's *parts* (the values to
hash for it) is frozen. It is coarser than ``value_parts.parts_of``: it ignores the ``maxlen`` of a deque, for example.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from typing_extensions import override

from concoord_ray.runtime.pickling.sampled_walk import SampledWalk
from concoord_ray.runtime.pickling.value_parts import (
    Substitute,
    TypeInfo,
    describe_type,
    has_slot_values,
    is_attribute_dict,
    name_parts,
    split_reduction,
)
from concoord_ray.runtime.safe_repr import type_name
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

#: The budget with which the initial value of a variable is digested.
FULL_BUDGET = 200_000
#: For each array type, a function that returns the array's items as a flat sequence.
_FLAT_ITEMS: dict[str, Callable[[Any], Any]] = {
    "numpy.ndarray": lambda array: array.flat,
    "torch.Tensor": lambda tensor: tensor.detach().flatten(),
    # The pickles of these types include caches, which a read may have filled on one replica only.
    "numpy.ma.MaskedArray": lambda array: array.data.flat,
    "pandas._libs.arrays.NDArrayBacked": lambda array: array._ndarray.flat,
}


def digest(value: Any, *, budget: int, seed: int, substitute: Substitute = lambda _: None) -> bytes:
    """Return a 16-byte hash of a value. Beyond ``budget`` items it covers only a sample, which ``seed`` chooses.

    Classes, functions and modules are hashed by name. ``substitute`` may return the values to digest in place of an
    object; for a class it returns one value, the name. Raises MemoryError if this process has no memory left.
    """

    def describe(cls: type) -> TypeInfo:
        (name,) = substitute(cls) or (type_name(cls),)
        return describe_type(cls, str(name))

    return _CodeWalk(seed, describe, substitute).digest(value, budget)


class _CodeWalk(SampledWalk):
    @override
    def _parts(self, value: Any, info: TypeInfo, budget: int) -> list[Any]:
        if info.pickled_by in _FLAT_ITEMS:  # Only these parts depend on the budget.
            return self._parts_or_nothing(value, info, budget)
        return self._memoized(self._parts_or_nothing, value, info, budget)

    def _parts_or_nothing(self, value: Any, info: TypeInfo, budget: int) -> list[Any]:
        return cast("list[Any]", call_or_empty(self._read_parts, value, info, budget))

    def _read_parts(self, value: Any, info: TypeInfo, budget: int) -> list[Any]:
        """Return the values to hash for an object: its name, an array sample, or the contents of its pickle."""
        if issubclass(type(value), type):
            return [type_name(value)]
        name = name_parts(value)  # Functions, modules and enum members are hashed by name too.
        if name is not None:
            return name
        if info.pickled_by in _FLAT_ITEMS:  # An array or a tensor, which may be too large to read in full.
            items = _FLAT_ITEMS[info.pickled_by](value)
            sample = self._sample(len(items), budget, lambda start, stop: items[start:stop].tolist())
            return [str(value.dtype), *value.shape, sample]
        if info.container is not None:  # A subclass of list, dict or the like. The caller hashes its items separately.
            get_state = getattr(type(value), "__getstate__", vars)  # Python 3.10 has no object.__getstate__.
            return _state_parts(get_state(value), info)

        reduced = info.reduce(value)
        if isinstance(reduced, str):  # The name of a global.
            return [reduced]
        arguments, state, *iterators = split_reduction(reduced)
        return [*arguments, *_state_parts(state, info), *(list(items) for items in iterators if items is not None)]


def _state_parts(state: Any, info: TypeInfo) -> list[Any]:
    """Return the parts of a pickled state: one string with the sorted attribute names, followed by their values."""
    if state is None:
        return []
    if has_slot_values(state):
        in_dict, in_slots = state
        return _state_parts(in_dict, info) + _state_parts(in_slots, info)
    if not is_attribute_dict(state):
        return [state]
    names = sorted(state.keys() - info.cached)
    return [" ".join(names), *map(state.__getitem__, names)] if names else []
