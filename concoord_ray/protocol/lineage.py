"""A **lineage** is an ensemble together with all that were recovered from it, or from one another.

After a sudden loss or a recovery the state goes on in an ensemble with a new id. The first half of that id is the old
one's. So any process can tell, without asking, whether a handle belongs to the lineage of the ensemble that runs now.

An object's id is never used twice in a lineage (``StateMachine.moved_to``). So a handle reaches either its own object
or none, even if the object was created after the state that was recovered.
"""

from __future__ import annotations

import zlib

_SHARED_DIGITS = 16


def lineage_of(ensemble: str) -> str:
    """Return the part of an ensemble's id that its whole lineage has."""
    return ensemble[:_SHARED_DIGITS]


def hash_seed_of(ensemble: str) -> int:
    """Return the ``PYTHONHASHSEED`` of an ensemble's executors, so that a string has one hash in all of them.

    The seed follows from the lineage. So it is random, every state has one, and it goes wherever the state goes. It
    must never be derived otherwise: objects may have stored hashes.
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
