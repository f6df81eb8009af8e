"""Tell whether code has changed a value in place.

The answer decides replies and state, so it must be the same on every replica and in every replay. It therefore rests on
``fingerprints``, which never change, and not on pickles, which differ with what a value shares.
"""

from __future__ import annotations

import contextlib
import re
from typing import Any

from concoord_ray.runtime.context import AlwaysPicklable, CallContext, executing
from concoord_ray.runtime.pickling.digests.fingerprints import ExactHasher, NoFingerprint, qualified_name
from concoord_ray.runtime.pickling.values.values import builtin_pickle
from concoord_ray.runtime.primitives import Primitive
from concoord_ray.runtime.references import Reference

#: Matches the pickle of each NaN, which equals no copy of itself.
_NAN = re.compile(rb"G[\x7f\xff][\xf0-\xff]")


def is_shared(value: Any) -> bool:
    """Return whether a value is the running object, a handle or the like: no part of the values that refer to it."""
    if issubclass(type(value), (Reference, Primitive, CallContext, AlwaysPicklable)):
        return True
    call = executing()
    return call is not None and call.effects.is_object(call.object_id, value)


def contents_hash(value: Any) -> bytes | None:
    """Return a hash of all that a value's pickle would contain. None if the value cannot be read."""
    hasher = ExactHasher(qualified_name, substitute=lambda part: [] if is_shared(part) else None)
    try:
        return hasher.hashed([value])
    except NoFingerprint:
        return None


def has_changed(value: Any, copy: Any) -> bool:
    """Return whether a value differs from an earlier deep copy of it. A value that cannot be read may have changed."""
    data = builtin_pickle(value)
    if data is not None and (earlier := builtin_pickle(copy)) is not None:  # This is many times faster than the hash.
        with contextlib.suppress(RecursionError):  # ``==`` cannot compare cycles.
            if data == earlier or value == copy:
                return False
            if not _NAN.search(data):
                return True
    now = contents_hash(value)
    return now is None or now != contents_hash(copy)
