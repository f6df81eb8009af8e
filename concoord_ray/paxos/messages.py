"""The data types of Paxos: members, views, ballots, messages, durable records and ``Outputs``.

Message names follow *Paxos Made Moderately Complex* (p1a, p1b, p2a, p2b, decision). Messages may be lost, duplicated,
reordered and late: each must be safe to receive any number of times, at any time. Every message carries its epoch. The
ensemble and incarnation of the sender are not in the message, since the connection's handshake has authenticated both
(``net.handshake``).

The ``value`` of a slot is an encoded ``protocol.batches.Batch`` or a stop-sign (``stop_sign``). It stays bytes on its
way from the leader to the executor.
"""

from __future__ import annotations

import math
from collections.abc import Container
from enum import Enum
from typing import NamedTuple, Union

import msgspec

from concoord_ray.errors import ProtocolViolation


class Role(str, Enum):
    """A process's role in an ensemble."""

    ACCEPTOR = "acceptor"
    REPLICA = "replica"
    REGISTRY = "registry"
    GATEWAY = "gateway"
    CLIENT = "client"

    def __str__(self) -> str:
        return self.value


#: A member that moves to another node is replaced by a successor, whose index is higher by this much.
SUCCESSOR_STEP = 100


def ordinal_of(index: int) -> int:
    """Return the ordinal that a member shares with its successors: 2 for the indices 2, 102 and 202."""
    return index % SUCCESSOR_STEP


class Member(NamedTuple):
    """Identifies one incarnation of a member, such as acceptor 2. ``incarnation`` is a random number.

    An acceptor that has lost its promises restarts as a different member (Rule P3).
    """

    role: Role
    index: int  # type: ignore[assignment]  # Shadows tuple.index, which nobody calls on a member.
    incarnation: int

    def __str__(self) -> str:
        return f"{self.role.value}{self.index}#{self.incarnation & 0xFFFF:04x}"


class View(msgspec.Struct, frozen=True, array_like=True):
    """The membership of one epoch, which begins at ``first_slot`` and ends with its stop-sign.

    Acceptors are named by incarnation, because an acceptor that has lost its promises and votes must not vote again.
    Replicas do not vote, so they are named by index alone, and any incarnation that has caught up with the log will do.
    """

    epoch: int
    acceptors: tuple[Member, ...]
    replicas: tuple[int, ...]
    first_slot: int = 0
    #: Whether the run ends with this view. Its leaders serve no client, so the state at ``first_slot`` is final.
    is_last: bool = False

    def __str__(self) -> str:
        acceptors = ", ".join(str(acceptor.index) for acceptor in self.acceptors)
        return f"view {self.epoch}: acceptors {acceptors}; replicas {', '.join(map(str, self.replicas))}"

    @property
    def quorum(self) -> int:
        """The size of a majority of the acceptors."""
        return len(self.acceptors) // 2 + 1

    def has(self, member: Member) -> bool:
        """Return whether ``member`` is an acceptor or a replica of this view."""
        return member in self.acceptors or (member.role is Role.REPLICA and member.index in self.replicas)

    def replica_at(self, ordinal: int) -> int | None:
        """Return the index of the view's replica that has this ordinal, or None if there is none."""
        return next((index for index in self.replicas if ordinal_of(index) == ordinal), None)


class ThriftyQuorum(msgspec.Struct, frozen=True):
    """Splits the acceptors into ``asked`` (at least a majority) and ``reserve`` (asked only if a reply is late).

    This is the thrifty mode of *There Is More Consensus in Egalitarian Parliaments* (Moraru et al., 2013).
    """

    asked: tuple[Member, ...]
    reserve: tuple[Member, ...] = ()

    @classmethod
    def of(cls, view: View, quickest: Container[Member]) -> ThriftyQuorum:
        """Return a quorum that asks the ``quickest`` acceptors first, and holds the view's others in reserve."""
        asked = tuple(acceptor for acceptor in view.acceptors if acceptor in quickest)
        spared = tuple(acceptor for acceptor in view.acceptors if acceptor not in quickest)
        return cls(asked, spared)


#: The first byte of a stop-sign. No MessagePack value begins with this byte, so no batch of commands does.
_STOP_SIGN = b"\xc1"
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(View).decode


def stop_sign(following: View) -> bytes:
    """Return the slot value that ends an epoch (Rule P6). The view ``following`` applies from the next slot on."""
    return _STOP_SIGN + _encode(following)


def is_stop_sign(value: bytes) -> bool:
    """Return whether a slot's value is a stop-sign."""
    return value.startswith(_STOP_SIGN)


def following_view(value: bytes) -> View | None:
    """Return the view that follows a slot with this value, or None if the value is not a stop-sign."""
    if not is_stop_sign(value):
        return None
    try:
        return _decode(value[1:])
    except msgspec.MsgspecError as error:
        raise ProtocolViolation(f"a stop-sign of {len(value)} bytes cannot be decoded: {error}") from error


class Ballot(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """The totally ordered name of one leadership: compared by round, then replica index, then incarnation.

    It is the ballot of *Paxos Made Moderately Complex* (section 2.2), plus the leader's incarnation (Rule P1).
    """

    round: int
    replica: int
    incarnation: int

    def __str__(self) -> str:
        return f"{self.round}.{self.replica}.{self.incarnation & 0xFFFF:04x}"


#: Below every ballot that a leader can issue: an acceptor's initial promise.
BOTTOM = Ballot(-1, -1, 0)


class PValue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A value accepted for a slot in a ballot."""

    ballot: Ballot
    slot: int
    value: bytes


class _Message(msgspec.Struct, frozen=True, array_like=True, tag_field="type", gc=False):
    """Base of all messages between acceptors and replicas."""


class P1a(_Message, frozen=True, array_like=True, tag=1):
    """Scout to acceptor: promise ``ballot``, and report what you accepted from ``from_slot`` on.

    It carries the view, so that the acceptor can check that the view names it (Rule P3).
    """

    view: View
    ballot: Ballot
    from_slot: int


class P1b(_Message, frozen=True, array_like=True, tag=2):
    """Acceptor to the scout of ``ballot``: the ballot that I have promised, and the values that I have accepted.

    If ``promised`` is not ``ballot``, the scout is preempted, and ``accepted`` is empty. A long answer is split into
    several messages, called pages. Each lists values in slot order, starting at ``from_slot``. The next page starts at
    ``next_slot``, which is None in the last page. Slots below ``truncated_below`` are not reported, even if something
    was accepted for them.

    ``ballot`` is repeated because the refusal of an earlier p1a of the same replica, arriving late, would otherwise
    look like a promise with nothing accepted.
    """

    epoch: int
    ballot: Ballot
    promised: Ballot
    from_slot: int
    accepted: tuple[PValue, ...]
    next_slot: int | None
    truncated_below: int


class P2a(_Message, frozen=True, array_like=True, tag=3):
    """Commander to acceptor: accept ``value`` for ``slot`` in ``ballot``."""

    epoch: int
    ballot: Ballot
    slot: int
    value: bytes


class P2b(_Message, frozen=True, array_like=True, tag=4):
    """Acceptor to commander: I accepted ``slot`` if ``promised`` equals ``ballot``; otherwise you are preempted.

    ``ballot`` is repeated because the refusal of an earlier p2a, arriving late, would otherwise look like an
    acceptance.
    """

    epoch: int
    ballot: Ballot
    promised: Ballot
    slot: int


class Ping(_Message, frozen=True, array_like=True, tag=5):
    """Replica to acceptor: are you there, and what have you promised? The pong returns ``nonce``.

    Candidates and leaders use pings to check that they reach a majority. Leaders also use them to confirm reads. Slots
    below ``truncate_below`` may be dropped (Rule P13).
    """

    epoch: int
    nonce: int
    truncate_below: int


class Pong(_Message, frozen=True, array_like=True, tag=6):
    """Acceptor to replica: the answer to a ping.

    The acceptor has dropped its accepted values for all slots below ``truncated_below``.
    """

    epoch: int
    promised: Ballot
    nonce: int
    truncated_below: int


class Decisions(_Message, frozen=True, array_like=True, tag=7):
    """Replica to replica: these values were chosen for ``first_slot`` and the slots that follow it.

    The sender's log has no gap before these slots, so the values are final, whichever epoch decided them. The sender
    knows the decisions of all slots below ``decided``; this message may carry only some of them.
    """

    epoch: int
    first_slot: int
    values: tuple[bytes, ...]
    decided: int


class Heartbeat(_Message, frozen=True, array_like=True, tag=8):
    """Leader to replica: I lead with ``ballot``, every slot below ``decided`` is decided.

    The log may be truncated below ``truncate_below``. ``time_ns`` is the leader's ensemble time, from which the next
    leader continues. The timestamps in the log already prevent ensemble time from going backwards; ``time_ns`` only
    prevents it from standing still across a change of leader.
    """

    epoch: int
    ballot: Ballot
    decided: int
    truncate_below: int
    time_ns: int = 0
    #: The leader has applied every slot below this one.
    applied_slot: int = 0
    #: Whether the leader's latency to a majority of the acceptors is high. The followers then measure their latencies.
    is_far: bool = False
    #: The leader's ``applied_slot`` a few heartbeats ago.
    recent_slot: int = 0
    #: Whether ensemble time stands still at ``time_ns``.
    is_time_stopped: bool = False


class Progress(_Message, frozen=True, array_like=True, tag=11):
    """Replica to leader, in answer to a heartbeat: my progress in ``epoch``.

    Slots below ``applied_slot`` are applied, and those below ``durable_slot`` are in a snapshot on disk.
    """

    epoch: int
    applied_slot: int
    durable_slot: int
    #: Whether the replica's state contradicts a fault record. It can then neither lead nor give others a snapshot.
    contradicts_log: bool = False
    #: How long the replica usually takes to reach a majority of the acceptors. Infinite if unknown, or if it lags.
    majority_s: float = math.inf
    #: The maximum fraction of the time for which the leader's executor should work, so that this replica can catch up.
    pace: float = 1.0
    #: Whether the replica had reached the heartbeat's ``recent_slot`` on its arrival, regardless of network delay.
    keeps_up: bool = False
    #: Whether the replica still lags although it has exhausted its budget for slowing the leader down.
    is_slow: bool = False


class Behind(_Message, frozen=True, array_like=True, tag=12):
    """Replica to replica, in answer to a CatchUp: I have dropped ``from_slot`` from my log, so you need a snapshot."""

    epoch: int
    from_slot: int


class Following(_Message, frozen=True, array_like=True, tag=18):
    """Replica to replica, in answer to a CatchUp: I have just heard from the leader with ``ballot`` in this epoch."""

    epoch: int
    ballot: Ballot


class TakeOver(_Message, frozen=True, array_like=True, tag=39):
    """Leader to one replica: I have stopped leading with ``ballot``; become a candidate now (Raft's TimeoutNow)."""

    epoch: int
    ballot: Ballot


class CatchUp(_Message, frozen=True, array_like=True, tag=9):
    """Replica to replica: send me the decisions from ``from_slot`` on."""

    epoch: int
    from_slot: int


class SnapshotPull(_Message, frozen=True, array_like=True, tag=13):
    """Replica to replica: send me a chunk of your snapshot ``number``, from ``offset`` on.

    If ``number`` is -1, any snapshot whose ``slot`` is greater than ``above`` will do.
    """

    above: int
    number: int
    offset: int


class SnapshotChunk(_Message, frozen=True, array_like=True, tag=14):
    """Replica to replica: one chunk of a snapshot, starting at byte ``offset``.

    The snapshot has ``size_bytes`` in all, and covers the slots below ``slot``. ``number`` distinguishes the snapshots
    of one replica, since two snapshots of the same slot may differ in their bytes.
    """

    slot: int
    number: int
    offset: int
    size_bytes: int
    data: bytes


class SnapshotComing(_Message, frozen=True, array_like=True, tag=19):
    """Replica to replica, in answer to the SnapshotPull with the same field ``above``: a snapshot is being taken."""

    above: int


class NewerView(_Message, frozen=True, array_like=True, tag=10):
    """Answer to a message from an epoch that has ended: this is the newest view that I know (Rule P7)."""

    view: View


AcceptorRequest = Union[P1a, P2a, Ping]
ReplicaMessage = Union[
    P1b, P2b, Pong, Decisions, Heartbeat, Progress, CatchUp, Behind, Following, TakeOver, NewerView,
    SnapshotPull, SnapshotChunk, SnapshotComing,
]  # fmt: skip
Message = Union[AcceptorRequest, ReplicaMessage]


class Joined(msgspec.Struct, frozen=True, array_like=True, tag_field="type", tag=1):
    """Durable record: this acceptor takes part in the view."""

    view: View


class Promised(msgspec.Struct, frozen=True, array_like=True, tag_field="type", tag=2):
    """Durable record: no ballot below ``ballot`` is accepted in this epoch any more."""

    epoch: int
    ballot: Ballot


class Accepted(msgspec.Struct, frozen=True, array_like=True, tag_field="type", tag=3, gc=False):
    """Durable record: ``pvalue`` was accepted in ``epoch``. The record also counts as a promise of its ballot."""

    epoch: int
    pvalue: PValue


class Truncated(msgspec.Struct, frozen=True, array_like=True, tag_field="type", tag=4):
    """Durable record: slots below ``below`` are dropped in every epoch, and epochs before ``first_epoch`` entirely."""

    below: int
    first_epoch: int


Record = Union[Joined, Promised, Accepted, Truncated]


class Send(msgspec.Struct, frozen=True, gc=False):
    """A request to send one message to one or more members. The message is encoded only once."""

    to: tuple[Member, ...]
    message: Message


class Decided(msgspec.Struct, frozen=True, gc=False):
    """The value of a slot, to be executed."""

    slot: int
    value: bytes


class Outputs(msgspec.Struct, gc=False):
    """The writes, messages and decisions that all steps since the last ``take`` have asked for.

    A core is stepped with one event after another, and appends to its ``Outputs``. The role then takes the outputs and
    carries them out: **everything in ``persist`` must be durable before anything in ``send`` of the same or a later
    step is sent** (Rule P2). There must be no await between stepping and taking, so that outputs stay in order.
    """

    persist: list[Record] = []
    send: list[Send] = []
    #: In slot order, without gaps, each slot once.
    decisions: list[Decided] = []

    def take(self) -> Outputs:
        """Return the requests collected so far, and start empty."""
        taken = Outputs(self.persist, self.send, self.decisions)
        self.persist = []
        self.send = []
        self.decisions = []
        return taken
