"""The keys of a family (a collection with one replicated object per key), and the names of its objects.

The object for the key 17 of the family "users" is the named object ``users[17]``, and that for "17" is ``users['17']``.
Commands carry the text between the brackets, the *key text*.
"""

from __future__ import annotations

import operator
import re
import zlib
from collections.abc import Callable
from numbers import Real
from typing import Any

from concoord_ray.errors import ConfigurationError, ObjectExists
from concoord_ray.inputs.quoting import quoted

#: The id of a family and the text of one of its keys. Unlike an id, it stays valid while the key has no object.
FamilyKey = tuple[int, str]

#: The methods of a family itself. No class has methods of these names.
CONTAINS = "family.contains"
CONFIGURE = "family.configure"
#: The name of a family's ``idle_ttl`` in ``ObjectInfo.given``. No parameter has this name.
IDLE_TTL = "option idle_ttl"
#: The maximum length of a new object's name, and of a key. A listing sends thousands of names in one message.
MAX_NAME_LENGTH = 4096

_KEYED_NAME = re.compile(r"(.+?)\[(0|-?[1-9][0-9]*|'.*')\]", re.DOTALL)


def text_of_key(key: Any, quote: Callable[[object], str] = quoted, *, advises_int: bool = True) -> str:
    """Return the text of a key. Raises TypeError, or ValueError for a string that has no UTF-8 encoding.

    ``advises_int`` is False in an earlier release's slot, whose error advised ``str`` even for a whole float.
    """
    if isinstance(key, str):
        str.encode(key)  # Only to validate. A subclass may have overridden the methods, so use those of ``str``.
        return f"'{str.__str__(key)}'"  # Not ``repr``, which depends on the version of Unicode.
    if type(key).__name__ in ("bool", "bool_") or not hasattr(key, "__index__"):  # True, also NumPy's, would be 1.
        is_whole = advises_int and type(key) is not bool and isinstance(key, Real) and key % 1 == 0
        advice = "int(key)" if is_whole else "str(key)"  # ``str(44.0)`` would be neither 44 nor "44".
        raise TypeError(f"a key is a string or an integer, and {quote(key)} is a {type(key).__name__}: write {advice}")
    return str(int(operator.index(key)))


def key_of(key_text: str) -> str | int:
    """Return the key that has this text."""
    return key_text[1:-1] if key_text.startswith("'") else int(key_text)


def shard_of(key_text: str, ensembles: tuple[str, ...]) -> str:
    """Return the ensemble that hosts a key's shard. Stored keys depend on this hash, so it must never change."""
    return ensembles[zlib.crc32(key_text.encode()) % len(ensembles)]


def keyed_name(family_name: str | None, key_text: str) -> str:
    """Return the name of the object for a key."""
    return f"{family_name}[{key_text}]"


def shorten_name(name: str | None) -> str | None:
    """Return a name for a listing. Only names that are too long to be given to a new object are truncated."""
    max_keyed_length = 2 * MAX_NAME_LENGTH + len("['']")
    if name is None or len(name) <= max_keyed_length:
        return name
    return f"{name[:MAX_NAME_LENGTH]}..."


def split_name(name: str) -> tuple[str, str]:
    """Return the family's name and the key text in a name. Both are empty if no key can have that name."""
    match = _KEYED_NAME.fullmatch(name)
    return ("", "") if match is None else (match[1], match[2])


def other_ensembles_error(name: str | None, created: tuple[str, ...], asked: tuple[str, ...]) -> ConfigurationError:
    """Return the error for a family that is asked for with another list of ensembles. Empty means one ensemble."""
    existing = list(created) or "one ensemble"
    requested = list(asked) or "one ensemble"
    return ConfigurationError(
        f"The family {name!r} was created for {existing}, and is asked for with {requested}. Its list of ensembles "
        f"cannot be changed, since a key would then have two objects. Give the same ensemble=, in the same order, or "
        f"use another name."
    )


def name_is_taken(name: str) -> ObjectExists:
    """Return the error for a copy whose name another object has."""
    advice = "Give another name as to= (--to), or overwrite its present data with replace=True (--replace)."
    return ObjectExists(f"An object called {name!r} exists. {advice}")
