"""The keys of the things that replicas compare, in ``SlotDigests.states``. Each is one integer, to keep the log small.

The key of an object's state is the object's id, which is positive.
"""

from __future__ import annotations

#: The key of the counters that belong to no object: the time, the last fencing token, the number of sessions and so on.
COUNTERS = 0


def key_of_variable(name_digest: bytes) -> int:
    """Return the key of a variable, or of one item of it, given a digest of its object's id and its name."""
    return -int.from_bytes(name_digest[:7], "big")  # Seven bytes fit into a signed 64-bit number.


def is_of_object(key: int) -> bool:
    """Return whether a key is that of an object's state."""
    return key > 0
