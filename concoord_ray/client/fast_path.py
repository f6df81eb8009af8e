"""The fast path: a thread that blocks for a call sends it and reads the reply itself, so no other thread has to wake.

It is only an optimization. If the reply is late, or anything unexpected happens, the client's event loop (the *loop*)
takes over the ``PendingCall`` and resends the same entry, which is safe because the replicas deduplicate by session and
seq (Rule R2). A call that may *park* (wait in the ensemble, as for a lock) is expected to be late at times. The fast
path has one dedicated connection to the leader, and is not used with TLS, nor through Ray Client.
"""

from __future__ import annotations

import contextlib
import logging
import math
import secrets
import select
import socket
import struct
import time
import weakref
from collections import deque
from collections.abc import Callable

from concoord_ray.client.call_tracker import CallTracker
from concoord_ray.client.caller_names import is_resident
from concoord_ray.client.pending_call import MAY_SAVE, PARKS, PendingCall
from concoord_ray.client.sleep_and_wake import HOLD_CPU_S
from concoord_ray.config import Config
from concoord_ray.errors import ConcoordError
from concoord_ray.interpreter.background import in_background
from concoord_ray.paxos.messages import Member
from concoord_ray.protocol.client_messages import Burst, Busy, NotLeader, Read, Reply, Request
from concoord_ray.protocol.commands import REFUSED, Entry
from concoord_ray.protocol.net.blocking_connection import BlockingConnection
from concoord_ray.protocol.net.connection import HANDSHAKE_TIMEOUT_S
from concoord_ray.protocol.net.frames import pack_length
from concoord_ray.protocol.net.handshake import Address, ConnectorHandshake, PeerIdentity
from concoord_ray.roles.messaging.wire import decode, encode

logger = logging.getLogger(__name__)

#: The largest command for the fast path. The client's loop sends larger ones in pieces, so that urgent frames can pass.
_MAX_BYTES = 128 << 10
#: A connection is opened after this many calls without one.
_OPEN_AFTER_CALLS = 3
#: The pause before a new connection is opened, after one has failed.
_OPEN_AGAIN_S = 1.0
#: How long a thread waits for its reply. Then the loop takes over, which handles timeouts and changes of leader.
REPLY_TIMEOUT_S = 0.1
#: ``end_if_late`` shuts the connection down if a call has waited on it for this long.
_LATE_S = 2 * REPLY_TIMEOUT_S


class FastConnection(BlockingConnection):
    """A connection to the leader on which one exchange costs two system calls: one to send, and one to read."""

    def __init__(self, identity: PeerIdentity, secret: bytes, leader: Member, address: Address, config: Config) -> None:
        """Connect to the leader, and set the read timeout. Raises OSError, or ConcoordError if the handshake fails."""
        self.leader = leader
        self.max_command_bytes = min(_MAX_BYTES, config.max_payload_bytes)
        self._late_at_s = math.inf  # When the client's loop may shut the socket down, because a reply is overdue.
        handshake = ConnectorHandshake(identity, secret, leader)
        super().__init__(address, handshake, config.max_frame_bytes, HANDSHAKE_TIMEOUT_S)
        # From now on the kernel times out the reads. Python's socket timeout would cost an extra system call per read.
        self._sock.settimeout(None)
        # A Ray task (not a "resident" driver or actor) cannot release its CPU while it blocks here: time out sooner.
        read_s = REPLY_TIMEOUT_S if is_resident() else HOLD_CPU_S
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 0, int(read_s * 1e6)))
        self._readable = select.poll()  # For waits that are shorter than that timeout.
        self._readable.register(self._sock, select.POLLIN)

    def exchange(
        self, entry: Entry, *, readonly: bool, may_park: bool = False, wait_s: float | None = None
    ) -> Reply | Busy | None:
        """Send an entry and return its reply; ``Busy`` if the replica refused the entry, None if the reply is late.

        The reply is late after ``REPLY_TIMEOUT_S``. If ``may_park`` is set and the caller is a Ray task, it is late
        after only ``HOLD_CPU_S``, so that the task can release its CPU. A shorter ``wait_s`` replaces both.

        Raises OSError if the connection fails, or if the replica says that it does not lead. The entry may still be
        executed then, since the replica may have accepted it while it was the leader.
        """
        began_s = time.monotonic()
        self._late_at_s = began_s + _LATE_S  # The loop then aborts the read, whose timeout every signal restarts.
        request = encode(Read(entry) if readonly else Request(entry))
        self._sock.sendall(pack_length(len(request)) + request)
        while True:
            try:
                payloads = self._read() if wait_s is None else self._read_until(began_s + wait_s)
            except BlockingIOError:  # The read timed out.
                # In a Ray task the socket's timeout is only ``HOLD_CPU_S``, so a call that cannot park reads again.
                if may_park or wait_s is not None or time.monotonic() - began_s > REPLY_TIMEOUT_S - HOLD_CPU_S:
                    return None
                continue
            for payload in payloads:
                message = decode(payload)
                if type(message) is Burst:  # Several replies in one frame.
                    message = next((part for part in message.messages if _is_reply_to(part, entry)), message)
                if type(message) is Reply or type(message) is Busy:
                    # Any other reply is stale: it is for an earlier call that the loop has taken over.
                    if message.seq == entry.seq and message.session == entry.session:
                        return message
                elif isinstance(message, NotLeader):
                    raise ConnectionAbortedError("the replica does not lead")

    def _read_until(self, until_s: float) -> list[bytes]:
        """Read at least one payload. At ``until_s``, raise BlockingIOError, or ConnectionAbortedError in mid-reply.

        This polls because the socket's timeout is too coarse: the kernel rounds it up by several milliseconds.
        """
        error: type[OSError] = BlockingIOError
        while (left_s := until_s - time.monotonic()) > 0 and self._readable.poll(left_s * 1e3):
            if payloads := self._read():
                return payloads
            error = ConnectionAbortedError  # The reply is large. Do not fetch it twice: the loop gets it too.
        raise error

    def end_if_late(self) -> None:
        """Shut the socket down if a reply is overdue, which wakes the thread that waits for the reply.

        The socket's own timeout is not enough, because every signal restarts that timeout.
        """
        if time.monotonic() > self._late_at_s:
            with contextlib.suppress(OSError):  # The socket is already closed.
                self._sock.shutdown(socket.SHUT_RDWR)


def _is_reply_to(message: Request | Read | Reply, entry: Entry) -> bool:
    return isinstance(message, Reply) and message.seq == entry.seq and message.session == entry.session


class FastPath:
    """Opens, lends and replaces the one ``FastConnection`` of a client. Thread-safe."""

    def __init__(self, tracker: CallTracker, on_loop: Callable[..., None]) -> None:
        self._tracker = tracker  # The client's state: its session, its calls and the leader.
        self._on_loop = on_loop  # Schedules a function on the client's loop.
        #: The one connection, while no call uses it. A thread borrows it with an atomic ``pop``, and so needs no lock.
        self._free: deque[FastConnection] = deque()
        #: A weak reference to the connection. If an interrupted call drops the connection, it is freed and so closed.
        self.connection: Callable[[], FastConnection | None] = lambda: None
        #: No connection is opened before this time: a pause after a failure.
        self._open_at_s = 0.0
        #: Calls that found no free connection since the last attempt to open one. It is opened after a few such calls.
        self._calls_without = 0
        self._is_closed = False

    def attempt(self, call: PendingCall, wait_s: float | None = None) -> None:
        """Try to send a ``NEW`` call and read its reply on the calling thread, waiting for at most ``wait_s``.

        If ``call.outcome`` is still None afterwards, the call has to be passed to the client's event loop.
        """
        tracker = self._tracker
        if call.deadline_s is not None and call.deadline_s - time.monotonic() < REPLY_TIMEOUT_S:
            return  # Only the loop has a timer for the deadline.
        if not self._free:  # The connection is in use, or not open. It is opened only after several calls.
            self._calls_without += 1
            if self._calls_without >= _OPEN_AFTER_CALLS and self._may_open():
                self._on_loop(self._open)
            return
        try:
            connection = self._free.pop()
        except IndexError:  # Another thread was faster.
            return
        is_usable = False
        try:
            is_usable = tracker.leader == connection.leader and self._exchange(connection, call, wait_s)
        finally:
            if is_usable:
                self._free.append(connection)
            else:
                connection.close()
        if not is_usable:
            self._open_at_s = time.monotonic() + _OPEN_AGAIN_S

    def _exchange(self, connection: FastConnection, call: PendingCall, wait_s: float | None) -> bool:
        """Send a call and read its reply. Return whether the connection can be used for the next call.

        The call ends only if it was executed and its reply came in time. In any other case it is left to the loop.
        """
        requests = self._tracker.requests
        if requests.is_other_release and requests.refusal_of(call.command) is not None:
            return True  # The leader's package version does not accept this command. The loop reports that.
        entry = self._tracker.assign_seq(call)
        if entry is None or len(entry.command) > connection.max_command_bytes:
            return True  # There is no usable session, or the command is so large that it must be sent in pieces.
        if not call.readonly:
            call.sent_by_fast_path = True  # From now on the write may have been executed, even without a reply.
        elif call.flags & MAY_SAVE:  # This read may write a file, so it must not run again if the loop takes over.
            return True
        may_park = call.flags & PARKS != 0
        try:
            reply = connection.exchange(entry, readonly=call.readonly, may_park=may_park, wait_s=wait_s)
        except (OSError, ConcoordError, ValueError):  # The connection failed. The loop retries the call.
            return False
        if reply is None:  # A late reply indicates a bad connection only if the full timeout has elapsed.
            return may_park or wait_s is not None
        if not isinstance(reply, Reply):  # The leader is ``Busy``, and has not accepted the entry.
            call.sent_by_fast_path = False
            return False  # Pause the fast path, and leave the backoff to the loop.
        if reply.outcome is not REFUSED:  # Leave refusals to the loop, which resends the call and gets the same reply.
            self._tracker.answered(call, reply)
        return True

    def tick(self) -> None:
        """Wake the thread that is using the connection, if its reply is overdue."""
        connection = self.connection()
        if connection is not None and not self._free:
            connection.end_if_late()

    def close(self) -> None:
        """Close the connection, unless a call uses it."""
        self._is_closed = True
        with contextlib.suppress(IndexError):
            self._free.pop().close()

    def _may_open(self) -> bool:
        # A library such as gevent replaces the class of sockets with one that only its creating thread can use.
        is_plain_tcp = self._tracker.messenger.peers.is_plain_tcp and socket.socket.__module__ == "socket"
        return is_plain_tcp and self.connection() is None and time.monotonic() >= self._open_at_s

    def _open(self) -> None:
        leader = self._tracker.leader_address()
        if leader is not None and self._may_open():
            self._open_at_s = math.inf  # One attempt at a time.
            self._calls_without = 0
            in_background(self._connect, *leader)

    def _connect(self, leader: Member, address: Address) -> None:
        """Open the fast path's connection to the leader. This blocks, so it runs on a background thread."""
        boot = self._tracker.messenger.boot
        # Use a random incarnation: under the client's own identity, the leader would close the loop's connection.
        identity = PeerIdentity(boot.ensemble, Member(boot.role, boot.index, secrets.randbits(63)))
        try:
            connection = FastConnection(identity, boot.secret, leader, address, boot.config)
        except (OSError, ConcoordError) as error:
            logger.info("no fast path to %s: %s", leader, error)
            self._open_at_s = time.monotonic() + _OPEN_AGAIN_S
            return
        self._free.append(connection)
        self.connection = weakref.ref(connection)  # Weak, so that it is closed if an interrupted call drops it.
        self._open_at_s = 0.0  # It was infinite while this thread connected, to prevent concurrent attempts.
        if self._is_closed:  # The client was closed while this thread connected.
            self.close()
