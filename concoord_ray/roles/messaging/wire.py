"""The list of all messages between processes (``WireMessage``), and their encoding.

A new message must be added to that list. Those of consensus are defined in ``paxos.messages``, those between clients
and replicas in ``protocol.client_messages``, and those about the directory in ``member_directory``. The messages
between a client and its gateway are here, because pickles name this module.
"""

from __future__ import annotations

from typing import TypeVar, Union

import msgspec
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.paxos.messages import (
    Behind,
    CatchUp,
    Decisions,
    Following,
    Heartbeat,
    Member,
    NewerView,
    P1a,
    P1b,
    P2a,
    P2b,
    Ping,
    Pong,
    Progress,
    SnapshotChunk,
    SnapshotComing,
    SnapshotPull,
    TakeOver,
)
from concoord_ray.protocol.client_messages import (
    Burst,
    Busy,
    HandingOver,
    HeldUp,
    KeepAlive,
    Leading,
    LeaseRenewed,
    NotLeader,
    Read,
    Reply,
    Request,
    ServiceMessage,
    ShowOutput,
)
from concoord_ray.protocol.commands import LARGE_BYTES, Outcome
from concoord_ray.protocol.executor_results import Differences
from concoord_ray.protocol.net.frames import Attached, Payload
from concoord_ray.protocol.user_code_faults import FaultRecord
from concoord_ray.roles.messaging.member_directory import AskDirectory, Directory, Moved, Report


class WatchProcess(msgspec.Struct, frozen=True, array_like=True, tag=42, tag_field="type"):
    """Client to its node's gateway: watch this process, and end this session if the process dies.

    The message replaces any earlier ``WatchProcess`` of the same client.
    """

    session: int
    pid: int
    #: The process's start time, in clock ticks since the machine's boot.
    started: int


class Result(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The outcome of a call, for the readers of its ObjectRef."""

    outcome: Outcome
    payload: bytes
    #: The caller's ``client.calls.make_handle``, pickled: a reader may not have imported the package yet.
    make_handle: bytes = b""


class Post(msgspec.Struct, frozen=True, array_like=True, tag=43, tag_field="type", gc=False):
    """Client to gateway: resolve the ObjectRef with this key."""

    key: str
    result: Result


class RefUpdate(msgspec.Struct, frozen=True, array_like=True, tag=45, tag_field="type"):
    """Client to gateway, sent regularly: which ObjectRefs still wait for a result.

    ``pending`` has the keys of new refs, whose results the client will ``Post``. ``resolved`` has the keys of refs that
    have resolved.
    """

    pending: list[str]
    resolved: list[str]


#: The name of a gateway's ``collect`` task that returns a receipt too (``caller.gateway_refs``).
WITH_RECEIPT = "collect_with_receipt"


class Serving(msgspec.Struct, frozen=True, array_like=True, tag=46, tag_field="type"):
    """Gateway to client: I will not retire while you are connected."""

    #: The replica that the gateway sends its requests to.
    leader: Member | None = None
    #: That replica's announcement.
    leading: Leading | None = None


class ShuttingDown(msgspec.Struct, frozen=True, array_like=True, tag=47, tag_field="type"):
    """Gateway to client: the ensemble is being shut down, so end your calls."""

    #: The id of the ensemble that takes its name; empty if none does.
    following: str = ""


WireMessage = Union[
    P1a, P1b, P2a, P2b, Ping, Pong, Decisions, Heartbeat, Progress, CatchUp, Behind, Following, TakeOver,
    NewerView, SnapshotPull, SnapshotChunk, SnapshotComing, Differences, FaultRecord,
    Request, Read, KeepAlive, LeaseRenewed, Reply, ShowOutput, NotLeader, Leading, Busy, HeldUp, HandingOver, Burst,
    Report, Directory, AskDirectory, Moved, WatchProcess, Post, RefUpdate, Serving, ShuttingDown,
]  # fmt: skip

#: Messages that overtake large values in the send queue: heartbeats, and small messages on which the progress of
#: consensus depends.
URGENT = frozenset((P1a, P2b, Ping, Pong, Heartbeat, Progress, CatchUp, Following, NewerView, KeepAlive, LeaseRenewed))

encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(WireMessage).decode


def to_payload(message: WireMessage) -> Payload:
    """Encode a message. If it carries a large command or batch, attach that without copying it."""
    if type(message) is Request or type(message) is Read:
        value = message.entry.command
    elif type(message) is P2a:
        value = message.value
    elif type(message) is Decisions and message.values:
        value = message.values[-1]
    else:
        value = b""
    return encode(message) if len(value) <= LARGE_BYTES else Attached(encode(_with_value(message, b"")), value)


def from_attached(payload: Attached) -> WireMessage:
    """Decode a message with an attached value. Raises ValueError, as ``decode`` does."""
    return _with_value(decode(payload.head), payload.value)


def _with_value(message: WireMessage, value: bytes) -> WireMessage:
    if type(message) is Request or type(message) is Read:
        return replace(message, entry=replace(message.entry, command=value))
    if type(message) is P2a:
        return replace(message, value=value)
    if type(message) is Decisions and message.values:
        return replace(message, values=(*message.values[:-1], value))
    raise ValueError(f"nothing can be attached to this {type(message).__name__}")


_To = TypeVar("_To")
#: The maximum size of a ``Burst``, and an upper bound for the size of a message without its command or payload.
_BURST_BYTES = 16 << 10
_MESSAGE_BYTES = 36
_SEQ_BYTES = 9  # The maximum size of one seq in ``Entry.after``, which lists the calls that must execute first.


def in_bursts(messages: list[tuple[_To, ServiceMessage]], config: Config) -> list[tuple[_To, ServiceMessage]]:
    """Combine consecutive small calls or replies for one receiver into ``Burst`` messages, to save frames."""
    joined: list[tuple[_To, ServiceMessage]] = []
    limit_bytes = min(_BURST_BYTES, config.max_payload_bytes - _MESSAGE_BYTES)
    burst: list[Request | Read | Reply] = []
    receiver = None
    free_bytes = 0
    for to, message in messages:
        if type(message) is Reply:
            size_bytes = _MESSAGE_BYTES + len(message.payload) + len(message.output)
        elif (type(message) is Request or type(message) is Read) and not message.entry.acks:
            size_bytes = _MESSAGE_BYTES + len(message.entry.command) + _SEQ_BYTES * len(message.entry.after)
        else:  # Other messages are sent alone, as are calls with acks of replies, whose size is not estimated here.
            joined.append((to, message))
            free_bytes = 0  # End the current burst, so that the messages stay in order.
            continue
        free_bytes -= size_bytes
        if free_bytes < 0 or to != receiver:  # This message is sent alone, unless the next message joins it.
            joined.append((to, message))
            burst = []
            receiver = to
            free_bytes = limit_bytes - size_bytes
        elif len(burst) == 1:
            joined[-1] = to, Burst(burst)  # The ``Burst`` shares the list, so it gets the later messages too.
        burst.append(message)
    return joined
