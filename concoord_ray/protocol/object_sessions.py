"""The sessions of replicated objects, which call each other as clients of their own ensemble (Rule R29)."""

from __future__ import annotations

#: An object's session is this number plus the object's id. The sessions of processes count from 1, and stay below it.
OBJECT_SESSIONS = 10**12
#: The numbers of a deleted object are remembered for so many slots, to recognize a second copy of one of its entries.
#: No copy can come later, since a leader proposes none this far ahead of the slots that it has executed.
REMEMBERED_SLOTS = 10_000


def session_of(object_id: int) -> int:
    """Return the session in which an object makes its calls."""
    return OBJECT_SESSIONS + object_id


def object_of(session: int) -> int:
    """Return the id of the object that has a session; 0 if the session is a process's."""
    return max(0, session - OBJECT_SESSIONS)
