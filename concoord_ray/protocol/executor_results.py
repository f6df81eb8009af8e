"""The results that an executor reports to its replica after executing slots: replies, deadlines, and digests."""

from __future__ import annotations

import msgspec

from concoord_ray.errors import FrameTooLarge
from concoord_ray.paxos.membership import Size
from concoord_ray.protocol.batches import SlotDigests, StateCopy
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Quarantine
from concoord_ray.protocol.printed_text import LooseOutput
from concoord_ray.protocol.user_code_faults import FaultRecord


class Differences(msgspec.Struct, frozen=True, array_like=True, tag=15, tag_field="type"):
    """Follower to leader: with all slots below ``slot``, I differ from your digests in the log (Rule R26)."""

    slot: int
    #: A fault of the kind ``STATE`` for each object whose state differs; and the objects that have replied otherwise.
    states: tuple[FaultRecord, ...]
    replies: tuple[int, ...]


class Divergence(msgspec.Struct, frozen=True, array_like=True, tag=30, tag_field="type"):
    """A note for the status on ``subject``, an object that has differed between replicas, as of ``slot``."""

    slot: int
    subject: str
    text: str
    #: Whether the object's values may change in a failover.
    is_warning: bool = False


class Expiry(msgspec.Struct, frozen=True):
    """A session that ended because its process died or was silent, with its numbers of holdings and parked calls."""

    session: int
    process: str
    has_died: bool
    holds: int
    waiters: int


class Usage(msgspec.Struct, frozen=True):
    """How near the replicated state is to its limits."""

    #: By the name of a setting, the share of that limit that is in use.
    shares: dict[str, float] = {}
    #: The ensemble time at which all idempotency keys have expired. Only the next calls remove them.
    keys_until_ns: int = 0

    def at(self, time_ns: int) -> dict[str, float]:
        """Return the ``shares`` at a later ensemble time, if there have been no calls since."""
        return self.shares if time_ns < self.keys_until_ns else self.shares | {"max_idempotency_keys": 0.0}


class Applied(msgspec.Struct, array_like=True, gc=False):
    """The results of applying slots."""

    #: Every slot below this one is applied.
    next_slot: int = 0
    #: The ensemble time of the state after them.
    time_ns: int = 0
    #: The ensemble time of the next deadline; None if there is none.
    next_deadline_ns: int | None = None
    replies: list[Reply] = []
    #: The numbers of acceptors and replicas that the last ``Resize`` asked for. None if there was no ``Resize``.
    size: Size | None = None
    #: The slot of the last ``Resize``, -1 if there was none.
    resized_slot: int = -1
    #: Sessions opened or given a new lease, as (id, lease in ns), and sessions ended.
    opened: list[tuple[int, int]] = []
    ended: list[int] = []
    #: For monitoring: the number of parked calls, the durations of waits and holds that have ended, and the expiries.
    waiters: int = 0
    waited_s: list[float] = []
    held_s: list[float] = []
    expired: list[Expiry] = []
    #: Sessions with too many unacknowledged results.
    crowded: tuple[int, ...] = ()
    #: The fault records that these slots carry, and whether this replica had already executed calls that one of them
    #: skips.
    fault_records: tuple[FaultRecord, ...] = ()
    is_late: bool = False
    #: One fault record for each command that raised. It applies only if the command did not raise on the leader (Rule
    #: R24).
    raised: list[FaultRecord] = []
    #: The last fencing token that the state has issued.
    last_token: int = 0
    #: The result of the last ``Flush`` among these slots; 0 if there was none.
    flushed_slot: int = 0
    #: All quarantined objects; None if they have not changed.
    quarantined: tuple[Quarantine, ...] | None = None
    #: Whether the next deadline is an alarm's. An alarm must ring on time, while a timeout may wait for the next tick.
    is_alarm_next: bool = False
    #: How many callbacks of timers have raised. For those that are to be logged: the timer's name, and the traceback.
    timer_errors: int = 0
    tracebacks: list[tuple[str, str]] = []
    #: The wall time that goes with ``time_ns``; 0 before the first stamp.
    wall_ns: int = 0
    #: The ensemble time at which the replicas should compare their states; None if no user's object waits for that.
    compare_at_ns: int | None = None
    #: The first slot whose states wait for that comparison.
    uncompared_slot: int = 0
    #: This replica's digests of these slots, and the first slot whose digests are not in the log yet.
    digests: list[SlotDigests] = []
    unchecked_slot: int = 0
    #: For the next ``Batch.horizon_ns``.
    horizon_ns: int | None = None
    #: For the leader's log: the session and seq of each deletion, upgrade and the like, and who has done what.
    audited: list[tuple[int, int, str]] = []
    #: The objects that have just been found to have replied otherwise than the leader's.
    other_replies: tuple[int, ...] = ()
    #: All differences from the leader's states that the log lacks yet: see
    #: ``state_machine.divergence_checks.list_differences``.
    differences: tuple[FaultRecord, ...] = ()
    #: The large objects that have waited longest for a repair, as (object id, size).
    unrepaired: tuple[tuple[int, int], ...] = ()
    #: The slot after one at which sessions, tokens, time or variables have differed from the leader's; else 0.
    rest_differs_at: int = 0
    #: The names of the variables that have differed.
    other_variables: tuple[str, ...] = ()
    #: The copy that the executor has made of the last slot, and the checksum of the last one that its state has.
    copy: StateCopy | None = None
    last_copy: bytes = b""
    #: The replies that must wait until all copies so far are committed, and further objects that depend on those.
    held: tuple[Reply, ...] = ()
    uncommitted: tuple[int, ...] = ()
    #: The status's notes on objects that have differed; None if they have not changed.
    notes: tuple[Divergence, ...] | None = None
    #: The text that user code has printed in these slots, unless a reply has it.
    output: tuple[LooseOutput, ...] = ()


def too_large_error(seq: int, subject: str, size_bytes: int, limit_bytes: int) -> FrameTooLarge:
    """Return the error for a call, or the result of a read, that is too large to be sent."""
    return FrameTooLarge(
        f"Call {seq}: {subject} has {size_bytes} bytes, at most {limit_bytes} fit. Nothing has changed. Pass large "
        f"data by reference, as a path or a key, or raise max_frame_bytes with concoord.restart()."
    )


class ObjectSize(msgspec.Struct, frozen=True):
    """The size of an object in a snapshot, with all objects that share its state; or of a family, with all its keys."""

    #: 0 stands for what belongs to no object: classes with their globals and caches, sessions and idempotency keys.
    object_id: int
    name: str | None
    class_name: str
    size_bytes: int
    #: How many objects ``size_bytes`` covers.
    n_objects: int


class Sizes(msgspec.Struct, frozen=True):
    """The largest objects and families in a snapshot, the largest first."""

    #: The Unix time of the snapshot's last slot; 0 if there is no snapshot.
    at_s: float = 0.0
    largest: tuple[ObjectSize, ...] = ()


class MethodTime(msgspec.Struct, frozen=True):
    """The time that one method has taken in an executor."""

    #: "Class.method", or a description of other user code, such as a timer.
    method: str
    #: Its share of the period, from 0 to 1.
    share: float
    #: Its longest call in seconds, if a call was slower than ``slow_method_s``; else 0.
    longest_s: float


class ExecutorLoad(msgspec.Struct, frozen=True):
    """The load of an executor in about the last half minute. It executes one call at a time."""

    period_s: float = 0.0
    #: The share of the period in which it had work, from 0 to 1.
    busy: float = 0.0
    #: The methods that took most of the period, the largest share first: at most five, each with 1 % or more.
    methods: tuple[MethodTime, ...] = ()
    #: The five objects and the five processes whose calls took most of the period, as (description, share).
    objects: tuple[tuple[str, float], ...] = ()
    callers: tuple[tuple[str, float], ...] = ()
