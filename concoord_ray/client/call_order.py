"""FIFO client order, as in ZooKeeper: decide when each call may be sent, so that calls take effect in order (Rule R8).

Order matters only after a *pipelined* call, whose caller continues without the reply, as after ``.remote()``. A
blocking call ends before its caller makes the next, and runs concurrently with the calls of other threads. A pipelined
call precedes all later calls of the process, as with a Ray actor, since its thread may start the thread that makes the
next. A call's ``position`` is its rank in the order in which the process made its calls.

A call is *applied* once it has been executed, even if it then parks (waits in its object, as for a lock). A *release*
is a call that releases a lock or permit. Reads bypass the log, so each kind of pair needs a different mechanism:

- **Write, then write.** Both are sent at once. The second names the first in ``Entry.after`` (``request_retries``), and
  the state machine executes it only after the first.
- **Write, then read.** The read waits here until the write has been applied. Only a pipelined read of a user-defined
  method is sent optimistically, naming the write in ``Entry.after``. If the leader refuses it as too early, it waits
  too.
- **Read, then write.** The write waits here for the read's reply, so a caller that alternates between the two pays a
  round trip for each pair. A still-queued read of a built-in class avoids that by going through the log. A user-defined
  read never does: it may write a file, which every replica would then do.
- **Read, then read.** Both are sent at once. If the second is answered first, it may have seen an older state, and is
  retried when the first is answered. The order of replies is meaningful only if both come from one leader, so the reads
  get new seqs for each new leader.

This module does no I/O. It runs on the client's loop. On the *fast path*, a blocked thread sends its call itself.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict

from concoord_ray.client.pending_call import MAY_SAVE, PARKS, RELEASES, PendingCall
from concoord_ray.protocol.commands import Call, MethodFlag

#: A set of calls in order. Unlike a dict, it finds its first item quickly after many were removed from the front.
_Calls = OrderedDict[PendingCall, None]


class CallOrder:
    """The calls that wait to be sent, and the pipelined calls that were sent and may not have been applied."""

    def __init__(self) -> None:
        #: True if no call is queued and no pipelined call is in flight, so a new call need not wait. Thread-safe.
        self.is_clear = True
        self._last_made = 0  # The position of the newest call.
        #: The position of the last write or pipelined read that was sent. Internal commands that skip the queue, such
        #: as the cancellation of a call, reuse this position, so that they rank before all queued calls.
        self._last_sent = 0
        #: The calls that wait to be sent in order, by position.
        self._queue: dict[int, PendingCall] = {}
        #: A heap of those positions, with lazy deletion.
        self._positions: list[int] = []
        #: The pipelined reads of built-in classes behind the last queued pipelined write. They may go through the log.
        self._trailing_reads: _Calls = OrderedDict()
        #: The unsent reads whose callers block. No call has to follow them, so they wait outside ``_queue``.
        self._blocking_reads: _Calls = OrderedDict()
        #: The pipelined reads that await their replies, and the pipelined writes that may not have been applied.
        self._reads: _Calls = OrderedDict()
        self._writes: _Calls = OrderedDict()

    @property
    def has_unsent(self) -> bool:
        """Whether any call waits to be sent."""
        return bool(self._queue or self._blocking_reads)

    @property
    def has_writes(self) -> bool:
        """Whether a pipelined write was sent that may not have been applied."""
        return bool(self._writes)

    def unsent(self) -> list[PendingCall]:
        """Return the calls that wait to be sent."""
        return [*self._queue.values(), *self._blocking_reads]

    def sent_reads(self) -> list[PendingCall]:
        """Return the pipelined reads that were sent and are not answered."""
        return list(self._reads)

    def reads_before_writes(self) -> list[PendingCall]:
        """Return the pipelined reads, sent or not, if any write waits to be sent."""
        if all(call.readonly for call in self._queue.values()):
            return []
        return [*self._reads, *(call for call in self._queue.values() if call.readonly)]

    def admit(self, call: PendingCall) -> bool:
        """Assign a new call its position. Return True if it may be sent now; otherwise queue it for ``pop_ready``."""
        self._last_made = call.position = self._last_made + 1
        if self.is_clear:
            return True
        # The fast path has sent the call already. No call was outstanding then, so it has overtaken nothing.
        if call.sent_by_fast_path:
            return True
        if call.readonly and not call.is_pipelined:  # No call has to wait for a blocking read: keep it apart.
            self._blocking_reads[call] = None
            return False
        if not self._queue and self._may_send(call):
            return True
        self._enqueue(call)
        if call.readonly:
            if _is_builtin(call):  # Only such a read is safe to send through the log later.
                self._trailing_reads[call] = None
        elif call.is_pipelined and not call.flags & RELEASES:  # Releases are too rare to be worth logging reads for.
            while self._trailing_reads:  # Route these reads through the log, so that this write need not await them.
                read, _ = self._trailing_reads.popitem()
                read.send_through_log()
        return False

    def admit_ahead(self, call: PendingCall) -> None:
        """Assign a position to an internal command that bypasses the queue, such as ``Cancel``."""
        call.position = self._last_sent

    def requeue(self, call: PendingCall) -> None:
        """Requeue a call at its original position, because it could not be sent, or had no effect and is retried."""
        if call.readonly and not call.is_pipelined:
            self._blocking_reads[call] = None
            self._blocking_reads.move_to_end(call, last=False)
        else:
            self._enqueue(call)
        self.is_clear = False
        self._reads.pop(call, None)
        self._writes.pop(call, None)

    def pop_ready(self) -> PendingCall | None:
        """Dequeue a call that may be sent now, or return None. Pass the call to ``sent``, ``requeue`` or ``remove``."""
        head = self._head()  # The earliest queued call.
        if self._blocking_reads:  # They wait outside the queue, since no call has to follow them.
            read = _first(self._blocking_reads)
            if not self._has_call_before(read, head):  # Every earlier call has been applied.
                del self._blocking_reads[read]
                return read
        if head is None or not self._may_send(head):
            return None
        del self._queue[head.position]
        self._trailing_reads.pop(head, None)  # It is too late now to route it through the log.
        return head

    def sent(self, call: PendingCall) -> None:
        """Record that a call was submitted to the request sender."""
        if call.is_pipelined:
            self.is_clear = False
            (self._reads if call.readonly else self._writes)[call] = None
            self._last_sent = call.position
        elif not self.is_clear:
            if not call.readonly:
                self._last_sent = call.position
            self._update_is_clear()

    def is_early(self, read: PendingCall) -> bool:
        """Return whether a pipelined read has got its reply while an earlier call has not."""
        if read not in self._reads:
            return False
        first = self._head()
        return _first(self._reads) is not read or (first is not None and first.position < read.position)

    def executed(self, write: PendingCall) -> None:
        """Record that a write was applied, which implies that all the writes sent before it were applied too."""
        writes = self._writes  # The pipelined writes in flight, in the order of sending.
        if write in writes:  # Search by identity: an internal command reuses the position of the call sent before it.
            removed = None
            while removed is not write:
                removed, _ = writes.popitem(last=False)
        else:  # A blocking write is not tracked here, but it also follows the pipelined writes before it.
            while writes and _first(writes).position < write.position:
                writes.popitem(last=False)
        if not writes:
            self._update_is_clear()

    def remove(self, call: PendingCall) -> None:
        """Stop tracking a call that has ended."""
        if self._queue.get(call.position) is call:
            del self._queue[call.position]
        for calls in (self._trailing_reads, self._blocking_reads, self._reads, self._writes):
            calls.pop(call, None)
        self._update_is_clear()

    def needs_barrier(self, *, is_late: bool) -> bool:
        """Return whether unsent calls wait for a write that may be parked, and so may not be answered for a long time.

        The reply to any later write (a barrier) then proves that the parked write was applied. With ``is_late``, assume
        that any method may park, because a handle does not know if an upgrade has made a method blocking. The exception
        is a release, which waits only in an object with ``max_concurrency``.
        """
        if not self._writes or not self.has_unsent:
            return False
        flags = next(reversed(self._writes)).flags
        return bool(flags & PARKS) or (is_late and bool(flags & MethodFlag.LIMITED or not flags & RELEASES))

    def _has_call_before(self, read: PendingCall, head: PendingCall | None) -> bool:
        """Return whether a call that was made before this read is still queued or in flight."""
        if head is not None and head.position < read.position:
            return True
        return any(sent and _first(sent).position < read.position for sent in (self._reads, self._writes))

    def _may_send(self, call: PendingCall) -> bool:
        """Return whether ``call`` can be sent now without overtaking the pipelined calls in flight."""
        if call.readonly:
            # A read that was answered out of order once (``was_early``) could be so on every retry, and a read that
            # writes a file (``MAY_SAVE``) must not run twice. Both therefore wait until nothing is in flight.
            if call.was_early or call.flags & MAY_SAVE:
                return not (self._writes or self._reads)
            if not self._writes:
                return True
            # Send only one read optimistically: if it is too early, any reads behind it would be wasted.
            return not self._reads and not _is_builtin(call)
        if self._reads:  # A write could overtake a read in flight, which would then see its effect.
            return False
        # A requeued call waits for later writes that are in flight, so that ``_writes`` stays sorted.
        return not self._writes or next(reversed(self._writes)).position <= call.position

    def _enqueue(self, call: PendingCall) -> None:
        self._queue[call.position] = call
        heapq.heappush(self._positions, call.position)

    def _head(self) -> PendingCall | None:
        while self._positions and self._positions[0] not in self._queue:
            heapq.heappop(self._positions)
        return self._queue[self._positions[0]] if self._positions else None

    def _update_is_clear(self) -> None:
        self.is_clear = not (self._writes or self._reads or self._queue or self._blocking_reads)


def _is_builtin(call: PendingCall) -> bool:
    """Return whether a call is to a method of a built-in class. Only user-defined methods have a help text."""
    return call.about is not None and type(call.command) is Call and call.command.method not in call.about.about.help


def _first(calls: _Calls) -> PendingCall:
    return next(iter(calls))
