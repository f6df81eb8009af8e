"""The value of one slot of the log: a batch of entries, with the leader's timestamps and digests.

Time enters the replicated state only through a batch's timestamps: ``stamp_ns`` is ensemble time, which decides
deadlines. It advances from the last applied timestamp at the rate of the leader's monotonic clock. ``wall_ns`` is only
a label, for ``concoord.now()`` and for point-in-time restores (``protocol.clocks``).
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from concoord_ray.protocol.commands import Entry, encode_message
from concoord_ray.protocol.user_code_faults import FaultRecord, may_follow_from_divergence

#: The version of the rules by which commands are executed. Each release increments it. It is also the format number of
#: everything that a release stores.
#:
#: A later release replays this one's log, and must give the same replies and reach the same state. So a changed rule
#: keeps its old meaning for old slots. The ways to change one are, in order of preference:
#:
#: 1. Check in the caller, before a command is sent. The log then never has the refused call.
#: 2. Add a field to the command or to the object, whose absence means the old rule.
#: 3. Compare ``Effects.rules_version``, which is that of the executing slot, with the version that changed the rule.
RULES_VERSION = 14
#: The oldest version whose slots this release executes. It stays the same in every later release.
OLDEST_RULES_VERSION = 13
#: The size of ``Batch.entropy``.
ENTROPY_BYTES = 32


class SlotDigests(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The digests of the replies in one slot, and of the states that were compared after it (Rule R25)."""

    slot: int
    #: One digest of all replies of an object, by its id.
    by_object: dict[int, int]
    #: By object id: the versions of the packages on which its digest depends, because it has read their pickles.
    versions: dict[int, dict[str, str]]
    #: By object id: the budget with which its state was sampled, and the digest. Other keys stand for variables and for
    #: counters (``tables.comparison_keys``).
    states: dict[int, tuple[int, bytes]] = {}


class Batch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The value of one slot."""

    stamp_ns: int
    wall_ns: int
    entries: tuple[Entry, ...]
    #: The slot's value if it is a stop-sign; the batch is then otherwise empty.
    stop_sign: bytes = b""
    #: Backpressure: the calls of these sessions in this slot are refused, since they have too many unacknowledged
    #: results. The leader decides for all replicas, since the pickled sizes of equal results differ between replicas.
    crowded: tuple[int, ...] = ()
    #: The leader had executed every slot below this one.
    applied_below: int = 0
    fault_records: tuple[FaultRecord, ...] = ()
    #: The leader's results, which a replay must reproduce (Rule R24). ``last_token`` is the last fencing token issued
    #: before slot ``applied_below``, or the first token of the leader's generation if that is higher. ``raised`` lists
    #: (slot, object id) of each call that raised in the last ``checked_slots`` slots before ``applied_below``.
    last_token: int = 0
    checked_slots: int = 0
    raised: tuple[tuple[int, int], ...] = ()
    #: The leader's ``RULES_VERSION``.
    rules_version: int = RULES_VERSION
    #: Fresh random bytes from the leader, which seed all random values of user code in this slot.
    entropy: bytes = b""
    #: Whether the replicas compare their states after this slot (Rule R25). The leader decides it, so that even
    #: replicas that have diverged report on the same slot.
    compares: bool = False
    #: The leader's digests of earlier slots, in order.
    digests: tuple[SlotDigests, ...] = ()
    #: Deadlines after this time are deferred to later slots, even if due, so that a burst of them does not delay other
    #: calls. None defers nothing. The leader decides, so that no object's timers depend on those of other objects.
    horizon_ns: int | None = None
    #: The objects that get a full checksum after this slot, because a replica's reply for them has diverged.
    checksums: tuple[int, ...] = ()
    #: The reports of objects that diverge between replicas (Rule R26). A fault of the kind ``STATE`` names the
    #: attribute, and any other kind names a method whose replies diverge.
    differences: tuple[FaultRecord, ...] = ()
    #: This slot's time slice (Rule R28): each object id fires that object's earliest repeated timer. With None, all due
    #: timers fire, as in a local ensemble, whose time stands still meanwhile. An unstamped batch has no time slice.
    time_slice: tuple[int, ...] | None = None


#: The value that fills a gap in the log.
NOOP = encode_message(Batch(stamp_ns=0, wall_ns=0, entries=()))


def has_raised(fault: FaultRecord, later: Iterable[Batch]) -> bool | None:
    """Return whether the leader saw a call raise in the fault's slot and on the fault's object.

    The leader records this in the ``later`` batches. Returns None if they do not cover that slot.
    """
    for batch in later:
        if batch.applied_below > fault.slot:  # The first batch that the leader made after executing that slot.
            is_covered = fault.slot >= batch.applied_below - batch.checked_slots
            return (fault.slot, fault.objects[0]) in batch.raised if is_covered else None
    return None


def is_reported(fault: FaultRecord, later: Iterable[Batch]) -> bool:
    """Return whether a call raised only on this replica, and a ``later`` batch reports its object (Rule R24)."""
    if not may_follow_from_divergence(fault):
        return False
    return any(report.objects == fault.objects for batch in later for report in batch.differences)
