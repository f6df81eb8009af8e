"""Fault records: which user code has crashed, hung or diverged between replicas, and where in the log.

A fault does not by itself decide a call's outcome (Rule R20). Only a fault record in the log does, by quarantining the
object on every replica (Rule R21).
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from concoord_ray.paxos.messages import Member

#: Values of ``FaultRecord.entry`` for faults before a slot's first entry, while timers fire, and after its last entry.
BEFORE_ENTRIES = -1
AFTER_ENTRIES = 1 << 31
#: ``FaultRecord.slot`` of a fault in a read or a snapshot. The leader sets the real slot when it proposes the record.
OUTSIDE_LOG = -1
#: The prefix of the ``cause`` of a call that has raised on this replica, but not on the leader.
RAISES_IN_REPLAY = "returned when it was called, and raises when it is replayed"
#: The ``method`` of an upgrade that has raised on this replica, but not on the leader.
THE_UPGRADE = "the upgrade"


class FaultKind(IntEnum):
    """The kind of user code that a fault record blames. The kind determines how the fault record is applied."""

    #: A method, a timer, or anything else that no longer runs once its object is suspended.
    OTHER = 0
    #: A constructor. If it is skipped, the object does not exist, so no quarantine can report the fault to callers.
    CONSTRUCTOR = 1
    #: ``__del__``. The object must never be finalized.
    FINALIZER = 2
    #: ``__getstate__``, or other code that pickling runs. Snapshots must omit the object's data.
    PICKLING = 3
    #: Loading the object's data from a snapshot. It must not be retried before the object is resumed.
    UNPICKLING = 4
    #: Replaying the retained calls of a quarantined object. The object stays quarantined.
    REPLAY = 5
    #: A hook of a primitive, such as the one for an ended session. Hooks stop running only if the group is frozen.
    HOOK = 6
    #: A method that has completed, but whose reply and resulting state both diverge from the leader's (Rule R27).
    REPLY = 7
    #: A ``functools`` cache with a result that cannot be saved. The result is evicted, and the object keeps serving.
    CACHE = 8
    #: An object's state diverges from the leader's. That quarantines nothing: see ``Batch.differences``. The record's
    #: ``method`` is the divergent attribute, as in "self.model", or empty if unknown.
    STATE = 9
    #: Digesting a result or a state, to compare replicas. The check is abandoned, and the object keeps serving.
    CHECK = 10
    #: Unpickling an outgoing call's result. Its await raises, and the object keeps serving: see ``fails_only_ref``.
    RESULT = 11


class FaultRecord(msgspec.Struct, frozen=True, array_like=True, tag=17, tag_field="type"):
    """A record of a fault in user code. Once it is in the log, it quarantines ``objects``.

    The quarantine takes effect just before the entry at fault, which has the index ``entry`` in the slot ``slot``. That
    slot may be earlier than the slot that carries the fault record (Rule R21).
    """

    objects: tuple[int, ...]
    #: For people to read: the code at fault, as in "Account.pay", and what it did, as in "crashed its process".
    method: str
    cause: str
    slot: int = OUTSIDE_LOG
    entry: int = BEFORE_ENTRIES
    kind: FaultKind = FaultKind.OTHER
    #: Whether the fault is missing code or data, which another replica may have, or this one had before a restart.
    is_missing_code: bool = False
    #: Calls from ``slot`` up to this slot may have been answered before the fault was found.
    answered_below: int = 0
    #: Whether those calls were probably answered. They are then retained, and run when the objects resume (Rule R22).
    keeps_calls: bool = False
    #: The replica whose state all others restore (Rule R23), or None.
    source: Member | None = None
    #: The number of the task whose step is at fault; 0 for all other code.
    task: int = 0

    def __str__(self) -> str:
        where = "" if self.slot == OUTSIDE_LOG else f" in slot {self.slot}"
        return f"{self.method} of object {', '.join(map(str, self.objects[:8]))}{where} {self.cause}"


def fails_only_ref(fault: FaultRecord) -> bool:
    """Return whether a fault is in unpickling a call's result, on which no reply or outgoing call can depend yet."""
    return fault.kind is FaultKind.RESULT and not fault.answered_below and fault.source is None


def may_follow_from_divergence(fault: FaultRecord) -> bool:
    """Return whether a fault is a method or timer that raised only on this replica, perhaps due to divergent state."""
    is_of_call = fault.kind is FaultKind.OTHER and fault.method not in ("__init__", THE_UPGRADE)
    return is_of_call and fault.cause.startswith(RAISES_IN_REPLAY)
