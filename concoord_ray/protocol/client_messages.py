"""The messages between clients (or gateways) and replicas. ``messaging.wire`` lists them with all other messages."""

from __future__ import annotations

from typing import Union

import msgspec

from concoord_ray.protocol.commands import Entry, Outcome
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE


class _ServiceMessage(msgspec.Struct, frozen=True, array_like=True, tag_field="type", gc=False):
    """Base of the messages between a client and a replica."""


class Request(_ServiceMessage, frozen=True, array_like=True, tag=20):
    """Client to leader: append this entry to the log. May be retried, to any leader, any number of times."""

    entry: Entry


class Read(_ServiceMessage, frozen=True, array_like=True, tag=21):
    """Client to leader: a linearizable read that bypasses the log. (session, seq) only identifies the reply."""

    entry: Entry


class KeepAlive(_ServiceMessage, frozen=True, array_like=True, tag=22):
    """Client to leader: renew the lease of this session. ``sent_ns`` is on the client's own clock, and is echoed.

    With session 0, which gateways use too, it only asks whether the leader is alive.
    """

    session: int
    sent_ns: int
    #: The client's release, for the status.
    release: str = RELEASE
    #: The utilization, from 0 to 1, of each limit on the client's in-flight calls, for the status.
    limits: dict[str, float] = {}


class LeaseRenewed(_ServiceMessage, frozen=True, array_like=True, tag=27):
    """Leader to client: the heartbeat's ack. The lease was renewed at some moment after the client sent ``sent_ns``."""

    session: int
    sent_ns: int


class Reply(_ServiceMessage, frozen=True, array_like=True, omit_defaults=True, tag=23):
    """Replica to client: the outcome of (session, seq)."""

    session: int
    seq: int
    outcome: Outcome
    payload: bytes
    #: The text that the call has printed (``protocol.printed_text``).
    output: bytes = b""


class ShowOutput(_ServiceMessage, frozen=True, array_like=True, tag=35):
    """Leader to client: show what a timer, or a call that still waits, has printed (``protocol.printed_text``)."""

    output: bytes


class NotLeader(_ServiceMessage, frozen=True, array_like=True, tag=24):
    """Replica to client: this replica does not lead; ``leader`` is the index of the probable leader, if known.

    A replica sends this message in answer to a request, and whenever one of its fields changes. ``has_quorum`` is False
    when this replica knows no leader and reaches no majority of acceptors.
    """

    leader: int | None
    has_quorum: bool
    #: Whether no replica serves because the archive accepts no writes.
    awaits_archive: bool = False


class Leading(_ServiceMessage, frozen=True, array_like=True, tag=25):
    """Replica to client: this replica leads. Send it every unanswered call."""

    #: The replica's release, and the oldest one whose callers it serves.
    release: str = RELEASE
    oldest_caller: str = LAST_RELEASE
    #: Whether the archive has each call before its reply is sent.
    archives_synchronously: bool = False


class Busy(_ServiceMessage, frozen=True, array_like=True, tag=26):
    """Leader to client: backpressure. The queue is full and (session, seq) was not accepted, so retry shortly."""

    session: int
    seq: int


class HeldUp(_ServiceMessage, frozen=True, array_like=True, tag=29):
    """Leader to client: calls are blocked behind the slow ``method``. An empty ``method`` ends that condition.

    The client names the method in the errors of calls that time out.
    """

    method: str


class HandingOver(_ServiceMessage, frozen=True, array_like=True, tag=31):
    """Replica to client, in reply to a ``KeepAlive``: the ensemble is moving to another cluster, so keep waiting.

    The old run serves no more calls. At ``as_of_ns``, on the client's clock, the hand-over was making progress, and the
    next run had not claimed the archive. So no lease expires until a full lease period after that moment.
    """

    as_of_ns: int

    @classmethod
    def answering(cls, probe: KeepAlive, age_s: float) -> HandingOver:
        """Return the reply to ``probe`` from a replica that last confirmed the hand-over's state ``age_s`` ago."""
        return cls(probe.sent_ns - int(age_s * 1e9))


class Burst(_ServiceMessage, frozen=True, array_like=True, tag=28):
    """Small calls, or their replies, coalesced into one frame. It is equivalent to its messages in sequence."""

    messages: list[Request | Read | Reply]


ServiceMessage = Union[
    Request, Read, KeepAlive, LeaseRenewed, Reply, ShowOutput, NotLeader, Leading, Busy, HeldUp, HandingOver, Burst
]
