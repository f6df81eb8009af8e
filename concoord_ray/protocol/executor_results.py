"""An executor's results that leave its replica: sizes and load for the status, and divergences from the leader."""

from __future__ import annotations

import msgspec

from concoord_ray.errors import FrameTooLarge
from concoord_ray.protocol.user_code_faults import FaultRecord

#: The utilization of a limit from which the status warns. The alert rules use the same threshold.
NEAR_LIMIT = 0.8


class Differences(msgspec.Struct, frozen=True, array_like=True, tag=15, tag_field="type"):
    """Follower to leader: after the slots below ``slot``, the follower diverges from the logged digests (Rule R26)."""

    slot: int
    #: What the log should report, as in ``Batch.differences``; and the objects of which only the replies diverge.
    faults: tuple[FaultRecord, ...]
    replies: tuple[int, ...]


class Divergence(msgspec.Struct, frozen=True, array_like=True, tag=30, tag_field="type"):
    """A status warning about ``subject``, an object that diverges or is no longer compared, as of ``slot``."""

    slot: int
    subject: str
    text: str
    #: Whether the replicas' replies have diverged too.
    answers_differ: bool = False


class TimedNotice(msgspec.Struct, frozen=True):
    """A status notice that applies from the ensemble time ``from_ns`` on, unless the state changes."""

    text: str
    from_ns: int = 0


class Usage(msgspec.Struct, frozen=True):
    """The utilization of the replicated state's limits, and the status notices about that state."""

    #: By the name of a setting, the fraction of that limit that is in use.
    shares: dict[str, float] = {}
    #: The ensemble time at which all idempotency keys have expired. Only the next calls remove them.
    keys_until_ns: int = 0
    notes: tuple[TimedNotice, ...] = ()
    #: Warnings about the limits on objects' outgoing calls. Only the executor can name the class that uses the most.
    warnings: tuple[str, ...] = ()

    def notices_at(self, time_ns: int) -> tuple[str, ...]:
        """Return the texts of the notices that apply at a later ensemble time, if there have been no calls since."""
        return tuple(note.text for note in self.notes if time_ns >= note.from_ns)

    def at(self, time_ns: int) -> dict[str, float]:
        """Return the ``shares`` at a later ensemble time, if there have been no calls since."""
        return self.shares if time_ns < self.keys_until_ns else self.shares | {"max_idempotency_keys": 0.0}


def too_large_error(seq: int, subject: str, size_bytes: int, limit_bytes: int) -> FrameTooLarge:
    """Return the error for a call, or the result of a read, that is too large to be sent."""
    return FrameTooLarge(
        f"Call {seq}: {subject} has {size_bytes} bytes, at most {limit_bytes} fit. Nothing has changed. Pass large "
        f"data by reference, as a path or a key, or raise max_frame_bytes with concoord.restart(ENSEMBLE, ...)."
    )


class ObjectSize(msgspec.Struct, frozen=True):
    """The size of an object in a snapshot, with all objects that share its state; or of a family, with all its keys."""

    #: 0 stands for the system state: classes with their globals and caches, sessions and idempotency keys.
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
    """The execution time of one method, as listed in ``ExecutorLoad.methods``.

    Examples:
        ```py
        for each in concoord.status().load.methods:
            print(each.method, each.share)
        ```
    """

    #: "Class.method", or a description of other user code, such as a timer.
    method: str
    #: The fraction of the period that the method ran for, from 0 to 1.
    share: float
    #: The duration of its longest call in seconds, if a call was slower than ``slow_method_s``. Otherwise 0.
    longest_s: float


class ExecutorLoad(msgspec.Struct, frozen=True):
    """The recent load of a replica's executor, the process that runs all methods, one call at a time.

    Examples:
        ```py
        print(f"busy for {concoord.status().load.busy:.0%} of the time")
        ```
    """

    #: The length of the measured period in seconds, about half a minute.
    period_s: float = 0.0
    #: The fraction of the period in which the executor was busy, from 0 to 1.
    busy: float = 0.0
    #: The methods that took most of the period, the largest share first: at most five, each with 1 % or more.
    methods: tuple[MethodTime, ...] = ()
    #: The five objects whose calls took the most time, as (description, fraction of the period).
    objects: tuple[tuple[str, float], ...] = ()
    #: The five processes whose calls took the most time, as (description, fraction of the period).
    callers: tuple[tuple[str, float], ...] = ()
