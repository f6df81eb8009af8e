"""A **lineage** is an ensemble together with all ensembles that were recovered from it, directly or indirectly.

After a crash or a recovery, the state continues in an ensemble with a new id, whose first half is that of the old id.
So any process can decide locally whether a handle belongs to the lineage of the running ensemble.

An object's id is never used twice in a lineage (``StateMachine.moved_to``). So a handle reaches either its own object
or none, even if the object was created after the state that was recovered.
"""

from __future__ import annotations

import zlib

_SHARED_DIGITS = 16


def lineage_of(ensemble: str) -> str:
    """Return the prefix of an ensemble's id that its whole lineage shares."""
    return ensemble[:_SHARED_DIGITS]


def hash_seed_of(ensemble: str) -> int:
    """Return the ``PYTHONHASHSEED`` of an ensemble's executors, so that a string has one hash in all of them.

    The seed is derived from the lineage, so it is random, exists for every state, and follows the state through
    recoveries. The derivation must never change: objects may have stored hashes.
    """
    return zlib.crc32(lineage_of(ensemble).encode()) or 1  # 0 would turn off the randomization.


def are_related(ensemble: str, other: str) -> bool:
    """Return whether two ensembles are the same, or of one lineage."""
    return ensemble[:_SHARED_DIGITS] == other[:_SHARED_DIGITS]


def is_recovery(before: str, after: str) -> bool:
    """Return whether a change from one ensemble to another is a recovery: the lineage stays, and the id does not."""
    return before != after and are_related(before, after)


def recovered_id(ensemble: str, random_id: str) -> str:
    """Return the id for a new ensemble that starts from a state of ``ensemble``, given 32 random hexadecimal digits."""
    return lineage_of(ensemble) + random_id[_SHARED_DIGITS:]
