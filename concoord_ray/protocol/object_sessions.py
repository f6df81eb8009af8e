"""The sessions of replicated objects, which call each other as clients of their own ensemble (Rule R29)."""

from __future__ import annotations

#: An object's session is this number plus the object's id. The sessions of processes count from 1, and stay below it.
OBJECT_SESSIONS = 10**12
#: A deleted object's sequence numbers are retained for this many slots, to deduplicate its entries. No duplicate can
#: come later, since a leader never proposes such an entry this far ahead of the slots that it has executed.
REMEMBERED_SLOTS = 10_000


def session_of(object_id: int) -> int:
    """Return the session in which an object makes its calls."""
    return OBJECT_SESSIONS + object_id


def object_of(session: int) -> int:
    """Return the id of the object that owns a session; 0 if the session belongs to a process."""
    return max(0, session - OBJECT_SESSIONS)
