"""Refuse the keys and values that ``==`` could never find.

Each call brings copies of its arguments. A NaN equals no copy of itself, and nor does an instance of a class without
``__eq__``. So such a key would be stored again and again, and a loop around ``replace_if_same`` would never end.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable
from typing import Any

from concoord_ray.runtime.context import executing
from concoord_ray.runtime.pickling.values.opaque_values import make_opaque, opened
from concoord_ray.runtime.pickling.values.values import builtin_pickle

_EQUAL_THEIR_COPIES = frozenset({str, int, bytes, bool, type(None)})


def check_keys(container: object, keys: Iterable[Any]) -> None:
    """Raise TypeError for a key that no later call could find."""
    doubtful = [key for key in keys if type(key) not in _EQUAL_THEIR_COPIES]
    if doubtful and _gets_copies(container):
        copies = set(_sent_again(doubtful))
        for key in doubtful:
            if key not in copies:
                raise TypeError(
                    f"This {type(key).__name__} does not equal a copy of itself, so no call could find it in the "
                    f"{type(container).__name__}. Nothing has changed. Use a string or a number in its place; or give "
                    f"each class in it __eq__ and __hash__, as @dataclass(frozen=True) does, and write None for a NaN."
                )


def comparable(container: object, value: Any) -> Any:
    """Return an argument that stored values are to be compared with. Raises TypeError if none could equal it."""
    value = opened(value)
    if type(value) in _EQUAL_THEIR_COPIES or not _gets_copies(container):
        return value
    copy = _sent_again(value)
    cause = None
    try:
        if copy == value:
            return value
    except (TypeError, ValueError, RuntimeError) as error:  # Arrays, tables and tensors do not say.
        cause = error
    raise TypeError(
        f"The {type(container).__name__} compares by ==, and this {type(value).__name__} does not equal a copy of "
        f"itself. Nothing has changed. Give each class in it an __eq__, as @dataclass does, and use None in place of a "
        f"NaN, and a list in place of an array. Or change the value by alter_and_get, which compares nothing."
    ) from cause


def _gets_copies(container: object) -> bool:
    """Return whether a container is the called object. One in a user's attribute gets the values themselves."""
    call = executing()
    # ``Effects.is_object`` would not know an object whose constructor is running.
    info = None if call is None else call.effects.find_object(call.object_id)
    return info is not None and info.class_name == type(container).__name__


def _sent_again(value: Any) -> Any:
    """Return a value as another call would bring it. ``copy.deepcopy`` would keep the very NaN, which a list finds."""
    data = builtin_pickle(value)
    return opened(make_opaque(value)) if data is None else pickle.loads(data)
