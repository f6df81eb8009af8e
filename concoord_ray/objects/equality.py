"""Reject the keys and values of a ``Map``, ``Set`` or ``AtomicReference`` that ``==`` could never match.

Each call receives unpickled copies of its arguments. A NaN does not equal a copy of itself, and nor does an instance of
a class without ``__eq__``. Such a key would be stored repeatedly, and a loop around ``replace_if_same`` would never
end. A container in an attribute of a user's object is exempt: methods pass it their values without copying.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable
from typing import Any

from concoord_ray.runtime.context import executing
from concoord_ray.runtime.pickling.interface.values import builtin_pickle, make_opaque, opened

_EQUAL_THEIR_COPIES = frozenset({str, int, bytes, bool, type(None)})


def check_keys(container: object, keys: Iterable[Any]) -> None:
    """Raise TypeError for a key that no later call could find."""
    to_check = [key for key in keys if type(key) not in _EQUAL_THEIR_COPIES]
    if to_check and _gets_copies(container):
        copies = set(_round_tripped(to_check))
        for key in to_check:
            if key not in copies:
                raise TypeError(
                    f"This {type(key).__name__} does not equal a copy of itself, so no call could find it in the "
                    f"{type(container).__name__}. Nothing has changed. Use a string or a number in its place; or give "
                    f"each class in it __eq__ and __hash__, as @dataclass(frozen=True) does, and write None for a NaN."
                )


def comparable(container: object, value: Any) -> Any:
    """Unpickle and return an argument for comparison with stored values. Raises TypeError if none could equal it."""
    value = opened(value)
    if type(value) in _EQUAL_THEIR_COPIES or not _gets_copies(container):
        return value
    copy = _round_tripped(value)
    cause = None
    try:
        if copy == value:
            return value
    except (TypeError, ValueError, RuntimeError) as error:  # ``==`` has no truth value for arrays, tables and tensors.
        cause = error
    raise TypeError(
        f"The {type(container).__name__} compares by ==, and this {type(value).__name__} does not equal a copy of "
        f"itself. Nothing has changed. Give each class in it an __eq__, as @dataclass does, and use None in place of a "
        f"NaN, and a list in place of an array. Or change the value by alter_and_get, which compares nothing."
    ) from cause


def _gets_copies(container: object) -> bool:
    """Return whether a container is the called object, and so gets copies, unlike a container in a user's attribute."""
    call = executing()
    # ``Effects.is_object`` would not know an object whose constructor is running.
    info = None if call is None else call.effects.find_object(call.object_id)
    return info is not None and info.class_name == type(container).__name__


def _round_tripped(value: Any) -> Any:
    """Copy a value by pickling, as a call does. ``deepcopy`` would reuse a NaN, which a list matches by identity."""
    data = builtin_pickle(value)
    return opened(make_opaque(value)) if data is None else pickle.loads(data)
