"""The mailbox of one replicated object: its **open** (unanswered) calls of other replicated objects.

The object is a client with its own session: each call is a command with a ``seq``, and its reply returns through the
log as a ``Deliver`` (``calls.object_calls``). The mailbox is part of the object's replicated data, and holds only what
the object's code sees: refs, timeouts, and the ``async with`` blocks in which it holds a **grant**, such as a lock.

Nothing is acquired for nobody. If no code waits for the reply to an acquire, as after ``asyncio.wait`` has returned for
another ref, the call stays open and unacknowledged: it is **unclaimed**. Reading its ref claims it. If the object drops
the ref instead, the leader notices that and proposes a ``DropCall``, which cancels the call and so undoes its grant.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, NoReturn, Protocol

from typing_extensions import override

from concoord_ray.errors import (
    CallCancelled,
    OutcomeUnknown,
    Overloaded,
    ResultTooLarge,
    UnreadableValue,
    error_called,
    inner,
)
from concoord_ray.executor.outgoing.refs import Ref
from concoord_ray.protocol.callers import CallSite
from concoord_ray.protocol.commands import (
    Call,
    Cancel,
    CloseSession,
    Command,
    Deliver,
    MethodFlag,
    Outcome,
    ResultPiece,
    decode_plain,
    decode_refusal,
    plain_arguments,
)
from concoord_ray.protocol.execution_marker import MADE_PER_TIMEOUT, MARKER
from concoord_ray.protocol.outgoing import RefResult, ResultKind
from concoord_ray.protocol.result_pieces import ReceivedPieces, add_piece, next_offset
from concoord_ray.protocol.sent_exceptions import error_text
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime import coroutines
from concoord_ray.runtime.context import AlwaysPicklable, current
from concoord_ray.runtime.pickling.interface.values import encode, load_exception, task_error
from concoord_ray.runtime.primitives import Alarm, Primitive, StoresTimes
from concoord_ray.runtime.ray_objects.remote_code import errors_of_ray
from concoord_ray.runtime.read_only_effects import ReadOnlyEffects
from concoord_ray.runtime.references import Objects
from concoord_ray.runtime.wait_limits import max_wait_s

#: The quota for the ``_charged_bytes`` of all open calls of one object. It allows 131,072 small calls.
MAX_BYTES = 512 << 20
#: The quotas for the objects of one class together, and for all objects.
MAX_CLASS_BYTES = 768 << 20
MAX_TOTAL_BYTES = 1024 << 20
_MIN_CHARGE_BYTES = 4 << 10
#: The maximum number of unread errors. Beyond that the oldest is reported, although its ref may still be awaited.
_MAX_UNREAD = 1000
#: The maximum number of tracked acquires outside of blocks. Some are never released, as when a semaphore is a signal.
_MAX_ACQUIRES = 1000
#: How many of the newest waiting acquires each poll checks for a dropped ref. The others are checked when granted.
_MAX_CHECKED = 64
#: The rules version from which an acquire is undone if nobody reads its result.
_UNDOES_UNREAD = 14
#: The result of ``sys.getrefcount`` for a value that only one container references.
_ONE_REFERENCE = 2
_ACQUIRES = int(MethodFlag.ACQUIRES)
_RELEASES = int(MethodFlag.RELEASES)
_CANCELLED = CallCancelled("The call was cancelled.")
_NOT_GATHERED = CallCancelled("A gather of this ref was cancelled or has failed, so what the call took was given back.")
_ROLLED_BACK = OutcomeUnknown(
    "The calling object has gone back to an earlier state, as by restore or discard_calls, while this call was open. "
    "The call may have been executed. Check the called object before a retry."
)


class Sender(Protocol):
    """The part of the state machine that submits an object's commands to the log."""

    def mailbox_of(self, object_id: int) -> Mailbox:
        """Return an object's mailbox. Raises TypeError if its code may not call other objects."""

    def self_as_handle(self, object_id: int) -> Objects:
        """Return the substitution that turns ``self`` into the object's handle when arguments are pickled."""

    def send(self, object_id: int, command: Command, after: tuple[int, ...] = ()) -> int:
        """Queue a command for the leader to propose, and return its seq. Raises FrameTooLarge."""

    def check_quota(self, object_id: int, label: str, used_bytes: int, call_bytes: int) -> None:
        """Raise Overloaded if one more call would exceed the quota of all objects, or of this object's class."""

    def record_usage(self, object_id: int, used_bytes: int) -> None:
        """Record the total size of an object's open calls."""

    def mark_changed(self, object_id: int) -> None:
        """Have the leader check what it should propose for an object."""

    def record_call(self, object_id: int, call: Call, arguments: Any) -> None:
        """Add a call to the digests by which replicas and replays are compared."""


@stored("CallRef", version=3)
class CallRef(Ref):
    """The ref of a call of a replicated object. Only the object that has made the call can use it."""

    _IF_UNREADABLE = "The called method has run, so a retry would run it again."

    #: For ``coroutines.changed_results``.
    concoord_returns_copy = True

    source: Any
    seq = 0
    #: Whether cancelling the last await of the ref also cancels the call.
    ends_with_await = False
    #: Whether an error is raised directly, as by ``.aio()``, and not wrapped in one of Ray's errors.
    is_direct = False
    #: Whether the ref has a result that no code has seen, and that a ``Cancel`` can still undo.
    is_unclaimed = False
    #: What has arrived so far of a result that comes in pieces.
    pieces: ReceivedPieces | None = None

    @override
    def future(self) -> Any:
        future = super().future()
        if self.ends_with_await and self.outcome is None:
            future.add_done_callback(self.cancel_if_given_up, context=Context())
        if self.is_acquire and self.outcome is None:
            self.source.undo_if_unread(self)
        self.claim()
        return future

    as_future = concoord_future = future

    @override
    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        self.claim()
        super().add_done_callback(callback)

    @override
    def done(self) -> Any:
        self.claim()
        return super().done()

    @override
    def result(self) -> Any:
        self.claim()
        return super().result()

    @override
    def exception(self) -> Any:
        self.claim()
        return super().exception()

    def claim(self) -> None:
        """Make the grant final, because some code has looked at the result."""
        if self.is_unclaimed and not isinstance(current().effects, ReadOnlyEffects):  # A read may run on one replica.
            self.source.claim(self)

    def settle_unclaimed(self, result: RefResult) -> None:
        """Set the result of an acquire. Claim it if some code will see it, or once a ``gather`` has returned it."""
        pending = [future for future in self._waiting if not future.done()]
        # Python 3.10's ``asyncio.wait`` returns futures in place of refs. Any other future is kept in order to be read.
        left = [future for future in pending if future is self._shared or future.was_left]
        readers = [future for future in pending if future not in left or future.wakes_other_than(self)]
        gathered = self._gather_behind(readers[0]) if len(readers) == 1 else None
        self.is_unclaimed = True
        self.settle(result)
        for future in left:
            if future is not self._shared:  # Only the ref reads that one, and a cycle would hide that it was dropped.
                future.unclaimed = self
        if gathered is not None:
            gathered.add_done_callback(self.claim_if_gathered, context=Context())
        elif readers:
            self.claim()

    def _gather_behind(self, future: Any) -> Any:
        """Return the ``gather`` that alone reads this future of the ref, or the task of its ``.aio()``; or None."""
        for callback in coroutines.waking_callbacks(future) if self.is_direct else ():
            task = getattr(callback, "__self__", None)
            if task is not self and len(getattr(task, "frames", ())) == 1:  # It runs no code but ``.aio()`` itself.
                return coroutines.owning_gather(task)
        return coroutines.owning_gather(future)

    def claim_if_gathered(self, gathered: Any) -> None:
        """Claim the result, or give it back if its ``gather`` has failed or was cancelled, and so has discarded it."""
        if not gathered.cancelled() and coroutines.state_of(gathered).exception is None:
            self.claim()
        elif self.is_unclaimed and (self.is_direct or _is_builtin(self.source.calls[self.seq].handle)):
            self.discard_futures()
            self.source.give_back(self, _NOT_GATHERED)  # A user's method may have no grant to undo, so its ref stays.

    def count_own_references(self) -> int | None:
        """Return how often the ref's pending futures refer to it, or None if other code may still use one of them."""
        count = 0
        for index in range(len(self._waiting)):  # A variable for the future would add a reference to it.
            if self._waiting[index].done():
                continue
            n_expected = _ONE_REFERENCE + (self._waiting[index] is self._shared)
            if sys.getrefcount(self._waiting[index]) > n_expected or self._waiting[index].wakes_other_than(self):
                return None
            count += (self._waiting[index].ref is self) + len(coroutines.waking_callbacks(self._waiting[index]))
        return count

    def discard_futures(self) -> None:
        """Forget the futures before the result is given back. They would keep it, or report the error as unread."""
        self._waiting = []
        self._shared = None

    def cancel_if_given_up(self, _future: object = None) -> None:
        """Cancel the call if it ``ends_with_await``, and all awaits so far were cancelled."""
        if self.ends_with_await and self._waiting and not self.is_awaited:
            self.source.abandon(self, _CANCELLED)

    @override
    def _load(self) -> Any:
        assert self.outcome is not None
        if self.outcome.kind is ResultKind.PLAIN:
            return decode_plain(self.outcome.payload)
        try:
            return super()._load()
        except UnreadableValue as error:
            if not self.is_unclaimed or self.has_failed:  # A value that has crashed the replicas must not come again.
                raise
            returned = UnreadableValue(f"{error} Items that it took from a queue go back there.")
            self.source.give_back(self, returned)
            raise returned from None

    @override
    def error(self) -> BaseException:
        """Return the exception to raise: unwrapped if ``is_direct``, otherwise in the form that ``ray.get`` raises."""
        assert self.outcome is not None
        if self.outcome.kind is ResultKind.RAISED:  # The called method has raised. ``is_direct`` is set by ``.aio()``.
            call = current()
            error = load_exception(self.outcome.payload, partial(call.effects.load_result, call.object_id, self.id))
        else:  # The call was refused or cancelled.
            error = super().error()
            if type(error) is CallCancelled and not self.is_direct:
                cancelled: BaseException = errors_of_ray().TaskCancelledError(None, str(error))
                return inner(cancelled)  # Marked, so that it is not mistaken for a cancellation of the outer call.
        if self.is_direct:
            return error
        combined = task_error(self.name, self.outcome.text, error)  # A RayTaskError that also has the error's class.
        # Some classes cannot be subclassed, such as pydantic's ValidationError. An ``except`` must still catch them.
        # Only a StopIteration always stays wrapped, since it cannot be set on a future.
        return combined if isinstance(combined, type(error)) or isinstance(error, StopIteration) else error

    @override
    def to_send(self) -> NoReturn:
        raise TypeError(
            f"The ref of {self.name} cannot leave the object that has made the call. Await it, and pass the value on: "
            f"value = await ref"
        )

    @override
    def reduce_to_store(self) -> tuple[Any, ...]:
        _, arguments, state = super().reduce_to_store()
        return CallRef, arguments, (state, vars(self))

    @override
    def __setstate__(self, state: tuple[Any, ...]) -> None:
        base_state, attributes = state
        super().__setstate__(base_state)
        vars(self).update(attributes)


@stored("Acquire")
class Acquire(NamedTuple):
    """Identifies the call that acquired a grant. A release is refused if the mailbox was reset since (``era``)."""

    era: int
    seq: int


@stored("OpenCall")
@dataclass(slots=True, eq=False)
class OpenCall(StoresTimes):
    """One call whose reply has not arrived."""

    ref: CallRef
    #: The callee's handle, which keeps the callee alive.
    handle: Any
    owner: str
    site: CallSite
    flags: int
    made_ns: int
    room_bytes: int
    timeout: Alarm | None = None
    #: The seq of the call's last ``Cancel``, which may change the reply. 0 if it has none.
    cancel_seq: int = 0
    #: Whether the call acquires something that a later call is to release.
    expects_release: bool = False
    #: Whether the object has cancelled the call, so that an error is expected, and is not reported.
    is_meant_to_fail: bool = False

    @property
    def acquires(self) -> bool:
        """Whether the call acquires something for the object, such as an item or a lock."""
        return bool(self.flags & _ACQUIRES)

    @override
    def _shift_times(self, by_ns: int) -> None:
        self.made_ns += by_ns


@stored("CallTimeLimit")
class _TimeLimit(Primitive):
    """Cancels a call when its ``timeout`` expires."""

    def __init__(self, mailbox: Mailbox, seq: int) -> None:
        self._mailbox = mailbox
        self._seq = seq

    @override
    def _on_alarm(self, alarm: Alarm) -> None:
        self._mailbox.send_cancel(self._mailbox.calls[self._seq].ref, timed_out=True)


@stored("Mailbox", version=2)
class Mailbox(AlwaysPicklable):
    """The open calls of one object, in the order in which they were made."""

    #: The seqs of the open acquires that are undone if their refs are dropped unread, the oldest first.
    undoable: dict[int, None] | None = None

    def __init__(self, object_id: int) -> None:
        #: The id of the mailbox's object. In a copy of that object it remains the original's id, until ``reset``.
        self.object_id = object_id
        self.last_seq = 0  # If this disagrees with the session in the log, as after a rollback, the mailbox is reset.
        #: The mailbox's epoch. Each ``reset`` increments it, and abandons all grants. The name is saved in snapshots.
        self.era = 0
        self.calls: dict[int, OpenCall] = {}  # By seq.
        #: The calls that have failed, and whose errors no code has read; by the ids of their refs.
        self.unread: dict[str, OpenCall] = {}
        #: The entered ``async with`` blocks: by their handle, then by their task, the innermost last.
        self.blocks: dict[Any, dict[str, list[Any]]] = {}
        #: The handle and the task of each acquire outside of a block that is not released yet.
        self._acquires: dict[Acquire, tuple[Any, str]] = {}
        self._used_bytes = 0  # The size of the open calls, which quotas limit.

    @property
    def used_bytes(self) -> int:
        """The total size that the open calls are charged against the quotas."""
        return self._used_bytes

    # For the object's code.

    def call(self, handle: Any, label: str, command: Call, flags: int, releases: Acquire | None) -> OpenCall:
        """Send a call and track it as open; or send nothing, and raise Overloaded (over a quota) or FrameTooLarge.

        A release carries the seq of its acquire (``releases``), so that it is refused if that grant has been revoked.
        Seq 0 always counts as revoked, and stands for an acquire from an earlier epoch (``era``) of the mailbox.
        """
        call_bytes = _charged_bytes(command)
        # A release is never refused: the open calls may be waiting for it.
        if self.calls and self._used_bytes + call_bytes > MAX_BYTES and not flags & _RELEASES:
            text = (
                f"This object has {len(self.calls)} open calls of other objects, and no room for more, so {label} was "
                f"not called. Await some of them first, or limit them with an asyncio.Semaphore."
            )
            raise inner(Overloaded(text))
        sender = current().effects.sender()
        # The quotas that objects share also exempt an object's only call, if small, so others' floods do not block it.
        if (self.calls or call_bytes > _MIN_CHARGE_BYTES) and not flags & _RELEASES:
            sender.check_quota(self.object_id, label, self._used_bytes, call_bytes)
        after: tuple[int, ...] = ()
        if releases is not None:
            after = (releases.seq if releases.era == self.era else 0,)
        seq = self._send(command, after)
        ref = CallRef(f"{self.object_id:x}_{self.era:x}.{seq}", label)
        ref.source = self
        ref.seq = seq
        site = command.site or CallSite()
        self.calls[seq] = OpenCall(ref, handle, command.owner, site, flags, current().effects.time_ns, call_bytes)
        self._used_bytes += call_bytes
        sender.record_usage(self.object_id, self._used_bytes)
        is_of_block = command.block is not None and command.block.is_named
        if flags & _ACQUIRES and not is_of_block and current().effects.rules_version >= _UNDOES_UNREAD:
            ref.is_acquire = True
            if _may_wait_for_item(handle, command):
                self.undo_if_unread(ref)
        return self.calls[seq]

    def _send(self, command: Command, after: tuple[int, ...] = ()) -> int:
        seq: int = current().effects.sender().send(self.object_id, command, after)
        self.last_seq += 1  # Not ``seq``: that would hide a gap, which must trigger ``reset``.
        if not seq % MADE_PER_TIMEOUT:
            MARKER.extend()
        return seq

    def limit_time(self, call: OpenCall, timeout_s: float) -> None:
        """Set an alarm that cancels a call unless it is answered in time."""
        call.timeout = current().effects.alarm(_TimeLimit(self, call.ref.seq), timeout_s)

    def pop_acquire(self, handle: Any, owner: str) -> Acquire | None:
        """Remove and return the acquire that a release matches: the task's latest, or else the object's latest."""
        of_handle = [acquire for acquire, (acquired, _) in self._acquires.items() if acquired == handle]
        of_task = [acquire for acquire in of_handle if self._acquires[acquire][1] == owner]
        if not of_handle:
            return None
        acquire = (of_task or of_handle)[-1]
        del self._acquires[acquire]
        return acquire

    def send_cancel(self, ref: CallRef, *, timed_out: bool = False, regains_lock: bool = False) -> None:
        """Cancel a call unless it has ended, or is a release. The log order decides whether that is in time."""
        call = self.calls.get(ref.seq)
        if ref.is_unclaimed:  # The ref has its result, so the call has ended as far as any code can tell.
            return
        if call is not None and call.ref is ref and not call.is_meant_to_fail and not call.flags & _RELEASES:
            call.cancel_seq = self._send(Cancel(ref.seq, timed_out=timed_out, regains_lock=regains_lock))
            call.is_meant_to_fail = regains_lock or not timed_out
            if call.is_meant_to_fail and self.undoable:
                self.undoable.pop(ref.seq, None)

    def abandon(self, ref: CallRef, error: Exception) -> None:
        """Fail a ref with ``error``, and cancel its call, so that it leaves its queue or its grant is released."""
        self.send_cancel(ref)
        ref.settle(_failure(error))

    # For the refs.

    def cancel(self, ref: Any, keywords: dict[str, bool]) -> None:
        """Implement ``ray.cancel``."""
        if keywords["force"]:
            raise ValueError("force=True is not supported for the calls of replicated objects.")
        self.send_cancel(ref)

    def cancel_unless_needed(self, ref: Any) -> None:
        """Cancel a ref's call, unless another task awaits it."""
        if not ref.is_needed:
            self.send_cancel(ref)

    def mark_read(self, ref: Ref) -> None:
        """Record that a ref's error need not be reported."""
        self.unread.pop(ref.id, None)

    def undo_if_unread(self, ref: CallRef) -> None:
        """Have an open acquire undone if the object drops its ref without reading it."""
        if not self.calls[ref.seq].is_meant_to_fail:
            self.undoable = self.undoable or {}
            self.undoable[ref.seq] = None

    def keep_if_unread(self, ref: CallRef) -> None:
        """Let an acquire keep its effect although its ref is dropped."""
        if self.undoable:
            self.undoable.pop(ref.seq, None)

    def claim(self, ref: CallRef) -> None:
        """Close an unclaimed call. The next ``Deliver`` for it acknowledges its reply, which makes its grant final."""
        self._close(self.calls[ref.seq])
        current().effects.sender().mark_changed(self.object_id)

    def give_back(self, ref: CallRef, error: Exception) -> None:
        """Like ``abandon``, but also for an unclaimed call, whose result ``error`` replaces."""
        ref.is_unclaimed = False
        self.abandon(ref, error)

    # For the state machine.

    def is_dropped(self, seq: int) -> bool:
        """Return whether the object has dropped an open call's ref. Like ``find_unhandled``, it is not replicated."""
        n_own = self.calls[seq].ref.count_own_references()
        return n_own is not None and sys.getrefcount(self.calls[seq].ref) <= _ONE_REFERENCE + n_own

    def find_dropped(self) -> Iterator[int]:
        """Yield the seqs of the newest ``undoable`` calls whose refs the object has dropped."""
        return filter(self.is_dropped, islice(reversed(self.undoable or {}), _MAX_CHECKED))

    def drop(self, seq: int) -> None:
        """Cancel an ``undoable`` call whose ref was dropped. Idempotent."""
        if self.undoable and seq in self.undoable:
            self.calls[seq].ref.discard_futures()
            self.give_back(self.calls[seq].ref, _CANCELLED)

    def accepts(self, seq: int, executed_seq: int) -> bool:
        """Return whether a reply is final: the call has no ``Cancel`` after ``executed_seq``, which could change it."""
        return seq not in self.calls or self.calls[seq].cancel_seq <= executed_seq

    def received_bytes(self, seq: int) -> int | None:
        """Return how much of a call's large result has arrived, or None if the call does not wait for a result."""
        call = self.calls.get(seq)
        return None if call is None or call.ref.outcome is not None else next_offset(call.ref.pieces or {})

    def receive_piece(self, seq: int, piece: ResultPiece) -> bytes | None:
        """Store a piece of a call's large result. Return the whole payload if that was the last piece."""
        if self.received_bytes(seq) is None:
            return None
        ref = self.calls[seq].ref
        ref.pieces = ref.pieces or {}
        return add_piece(ref.pieces, piece)

    def receive(self, answer: Deliver) -> bool:
        """Deliver a reply to its open call. Return False if the call stays open, since a ``Cancel`` may follow."""
        call = self.calls.get(answer.seq)
        if call is None:  # A duplicate ``Deliver``.
            return True
        if call.ref.is_unclaimed:
            return False
        call.ref.cancel_if_given_up()  # If all awaits were cancelled, cancel now: their callback may not have run yet.
        if answer.outcome is Outcome.REFUSED and call.acquires and call.ref.outcome is None:
            error = _refusal(answer.payload)
            if isinstance(error, (ResultTooLarge, OutcomeUnknown)):  # The acquire may have run, so undo its grant.
                self.abandon(call.ref, error)
        if not self.accepts(answer.seq, answer.executed_seq):  # The reply predates a ``Cancel`` of this call.
            return False
        if call.expects_release and answer.outcome is Outcome.PLAIN and decode_plain(answer.payload):
            self._record_acquire(call)  # A lock was acquired outside of a block. Its release will name this call.
        if self.undoable and answer.seq in self.undoable and answer.outcome in (Outcome.PLAIN, Outcome.VALUE):
            call.ref.settle_unclaimed(_result_of(answer))
            return answer.seq not in self.calls
        self._finish(call, _result_of(answer))
        return True

    def _record_acquire(self, call: OpenCall) -> None:
        self._acquires[Acquire(self.era, call.ref.seq)] = call.handle, call.owner
        if len(self._acquires) > _MAX_ACQUIRES:
            del self._acquires[next(iter(self._acquires))]

    def _finish(self, call: OpenCall, result: RefResult) -> None:
        """Close a call and settle its ref. Retain an error that no code awaits or expects, so it can be reported."""
        ref = call.ref
        self._close(call)
        if ref.outcome is None:  # An abandoned call's ref has failed already.
            is_handled = ref.is_awaited or call.is_meant_to_fail  # The latter: the object has cancelled the call.
            ref.settle(result)
            if ref.has_failed and not is_handled:
                self.unread[ref.id] = call

    def _close(self, call: OpenCall) -> None:
        ref = call.ref
        del self.calls[ref.seq]
        self._used_bytes -= call.room_bytes  # The call's charge against the quotas.
        vars(ref).pop("pieces", None)
        vars(ref).pop("is_unclaimed", None)
        if self.undoable:
            self.undoable.pop(ref.seq, None)
        if call.timeout is not None:
            current().effects.cancel_alarm(call.timeout)

    def reset(self, object_id: int, last_seq: int) -> None:
        """Fail the open calls and abandon all grants, since the object's state no longer matches its logged session."""
        for call in list(self.calls.values()):
            self._finish(call, _failure(_ROLLED_BACK))
        self.object_id = object_id
        self.last_seq = last_seq
        self.era += 1
        if last_seq:  # Otherwise the log has no entry of this session.
            self._send(CloseSession())

    def find_unhandled(self) -> Iterator[str]:
        """Yield the ids of the refs whose errors should be reported: mostly refs that the object has dropped.

        Replicas may differ in when Python frees a value. So the result may only lead to a proposal, not change state.
        """
        n_too_many = len(self.unread) - _MAX_UNREAD
        for index, (ref_id, call) in enumerate(self.unread.items()):
            if index < n_too_many or sys.getrefcount(call.ref) <= _ONE_REFERENCE:
                yield ref_id


def _is_builtin(handle: Any) -> bool:
    info = handle.concoord_info()
    return info is not None and not info.about.module


def _may_wait_for_item(handle: Any, command: Call) -> bool:
    """Return whether an acquire is like a queue's ``get``, and so is useless if its ref is never even awaited.

    In contrast, ``get_nowait.remote()`` discards an item, and a lock may be acquired and released without an await.
    """
    info = handle.concoord_info()
    if info is None or not info.about.stores:
        return False
    args, kwargs = (command.args and plain_arguments(command.args)) or ((), {})
    return max_wait_s(info, command.method, args, kwargs) != 0


def _charged_bytes(command: Call) -> int:
    """Return the size charged for a call, rounded up to a power of two, since equal values' pickles may differ."""
    return max(_MIN_CHARGE_BYTES, 1 << len(command.args).bit_length())


def _refusal(payload: bytes) -> Exception:
    refusal = decode_refusal(payload)
    return error_called(refusal.error)(refusal.message)


def _failure(error: Exception) -> RefResult:
    return RefResult(ResultKind.FAILED, encode(error), f"{type(error).__name__}: {error}")


def _result_of(answer: Deliver) -> RefResult:
    if answer.outcome is Outcome.PLAIN:
        return RefResult(ResultKind.PLAIN, answer.payload)
    if answer.outcome is Outcome.VALUE:
        return RefResult(ResultKind.VALUE, answer.payload)
    if answer.outcome is Outcome.RAISED:
        return RefResult(ResultKind.RAISED, answer.payload, error_text(answer.payload))
    return _failure(_refusal(answer.payload))
