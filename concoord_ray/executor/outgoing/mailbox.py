"""The mailbox of one object: its calls of other replicated objects, from ``.remote()`` until their answers are back.

The mailbox is a part of the object's data, and has only what the object's code sees: refs, timeouts and blocks.
``calls.object_calls`` follows a call through the log.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, NoReturn, Protocol

from typing_extensions import override

from concoord_ray.errors import CallCancelled, OutcomeUnknown, Overloaded, ResultTooLarge, error_called, inner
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
    decode_plain,
    decode_refusal,
)
from concoord_ray.protocol.execution_marker import MADE_PER_TIMEOUT, MARKER
from concoord_ray.protocol.outgoing import RefResult, ResultKind
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Alarm, AlwaysPicklable, KeepsTimes, Primitive, current
from concoord_ray.runtime.pickling.ray_types.task_errors import errors_of_ray, task_error
from concoord_ray.runtime.pickling.values.exceptions import error_text, load_exception
from concoord_ray.runtime.pickling.values.values import Objects, encode

#: The limit on the ``_room_for`` all open calls of one object. It allows 131,072 small ones.
MOST_BYTES = 512 << 20
#: The limits for the objects of one class together, and for all objects.
MOST_BYTES_OF_CLASS = 768 << 20
MOST_BYTES_OF_ALL = 1024 << 20
_LEAST_BYTES = 4 << 10
#: The most errors that wait to be read. Beyond that the oldest is reported, although its ref may still be awaited.
_MOST_UNREAD = 1000
#: The most acquires outside of blocks that are remembered. Some are never released, as when a semaphore is a signal.
_MOST_ACQUIRES = 1000
#: The result of ``sys.getrefcount`` for a value that only one container has.
_ONE_REFERENCE = 2
_TAKES = int(MethodFlag.TAKES)
_GIVES_BACK = int(MethodFlag.GIVES_BACK)
_CANCELLED = CallCancelled("The call was cancelled.")
_OF_OTHER_PAST = OutcomeUnknown(
    "The calling object has gone back to an earlier state, as by restore or discard_calls, while this call was open. "
    "The call may have been executed. Check the called object before a retry."
)


class Sender(Protocol):
    """The part of the state machine that takes an object's commands to the log."""

    def mailbox_of(self, object_id: int) -> Mailbox:
        """Return an object's mailbox. Raises TypeError if its code may not call other objects."""

    def own_instance(self, object_id: int) -> Objects:
        """Return what turns ``self`` into the object's handle, when arguments are pickled."""

    def send(self, object_id: int, command: Command, after: tuple[int, ...] = ()) -> int:
        """Have a command proposed, and return its seq. Raises FrameTooLarge."""

    def check_room(self, object_id: int, label: str, used_bytes: int, room_bytes: int) -> None:
        """Raise Overloaded if the open calls of all objects, or of this one's class, leave no room for one more."""

    def note_room(self, object_id: int, used_bytes: int) -> None:
        """Record the size of an object's open calls."""

    def note_call(self, object_id: int, call: Call, arguments: Any) -> None:
        """Add a call to the digests by which replicas and replays are compared."""


@stored("CallRef", version=2)
class CallRef(Ref):
    """The ref of a call of a replicated object. Only the object that has made the call can use it."""

    _IF_UNREADABLE = "The called method has run, so a retry would run it again."

    source: Any
    seq = 0
    #: Whether the call is cancelled when the last await of the ref is.
    ends_with_await = False
    #: Whether an error is raised as it is, as by ``.aio()``, and not as one of Ray's.
    is_direct = False

    @override
    def future(self) -> Any:
        future = super().future()
        if self.ends_with_await and self.outcome is None:
            future.add_done_callback(self.cancel_if_given_up, context=Context())
        return future

    as_future = concoord_future = future

    def cancel_if_given_up(self, _future: object = None) -> None:
        """Cancel the call if it ``ends_with_await``, and all awaits so far were cancelled."""
        if self.ends_with_await and self._waiting and not self.is_awaited:
            self.source.give_up(self, _CANCELLED)

    @override
    def _load(self) -> Any:
        assert self.outcome is not None
        return decode_plain(self.outcome.payload) if self.outcome.kind is ResultKind.PLAIN else super()._load()

    @override
    def error(self) -> BaseException:
        assert self.outcome is not None
        if self.outcome.kind is ResultKind.RAISED:
            call = current()
            error = load_exception(self.outcome.payload, partial(call.effects.load_result, call.object_id, self.id))
        else:
            error = super().error()
            if type(error) is CallCancelled and not self.is_direct:
                cancelled: BaseException = errors_of_ray().TaskCancelledError(None, str(error))
                return inner(cancelled)
        if self.is_direct:
            return error
        combined = task_error(self.name, self.outcome.text, error)
        # Some classes allow no subclass, such as pydantic's ValidationError. An ``except`` must still catch them.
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
        of_base, own = state
        super().__setstate__(of_base)
        vars(self).update(own)


@stored("Acquire")
class Acquire(NamedTuple):
    """Names the call that has got a grant. A release is refused if the object has lost all its grants since."""

    era: int
    seq: int


@stored("OpenCall")
@dataclass(slots=True, eq=False)
class OpenCall(KeepsTimes):
    """One call whose answer has not come back."""

    ref: CallRef
    #: The callee's handle, which keeps the callee alive.
    handle: Any
    owner: str
    site: CallSite
    flags: int
    made_ns: int
    room_bytes: int
    timeout: Alarm | None = None
    #: The seq of the call's last ``Cancel``, which may change the answer. 0 if it has none.
    cancel_seq: int = 0
    #: Whether the call acquires something that a later call is to release.
    expects_release: bool = False
    #: Whether the object has cancelled the call, so that an error is no news.
    is_meant_to_fail: bool = False

    @property
    def takes(self) -> bool:
        """Whether the call takes something for the object, such as an item or a lock."""
        return bool(self.flags & _TAKES)

    @override
    def _shift_times(self, by_ns: int) -> None:
        self.made_ns += by_ns


@stored("CallTimeLimit")
class _TimeLimit(Primitive):
    """Cancels a call when its ``timeout`` is over."""

    def __init__(self, mailbox: Mailbox, seq: int) -> None:
        self._mailbox = mailbox
        self._seq = seq

    @override
    def _rings(self, alarm: Alarm) -> None:
        self._mailbox.send_cancel(self._mailbox.calls[self._seq].ref, timed_out=True)


@stored("Mailbox")
class Mailbox(AlwaysPicklable):
    """The open calls of one object, in the order in which they were made."""

    def __init__(self, object_id: int) -> None:
        #: In a copy this stays the id of the original, until ``start_over``.
        self.object_id = object_id
        self.last_seq = 0
        #: Counts the calls of ``start_over``.
        self.era = 0
        self.calls: dict[int, OpenCall] = {}
        #: The calls that have failed, and whose errors no code has read; by the ids of their refs.
        self.unread: dict[str, OpenCall] = {}
        #: The blocks of ``async with`` that are entered: by their handle, then by their task, the innermost last.
        self.blocks: dict[Any, dict[str, list[Any]]] = {}
        #: The handle and the task of each other acquire that is not released yet.
        self._acquires: dict[Acquire, tuple[Any, str]] = {}
        self._used_bytes = 0

    @property
    def used_bytes(self) -> int:
        """The size that the open calls count as."""
        return self._used_bytes

    # For the object's code.

    def call(self, handle: Any, label: str, command: Call, flags: int, releases: Acquire | None) -> OpenCall:
        """Send a call. Raises Overloaded or FrameTooLarge, and then sends nothing."""
        room_bytes = _room_for(command)
        # A release is never refused: the open calls may be waiting for it.
        if self.calls and self._used_bytes + room_bytes > MOST_BYTES and not flags & _GIVES_BACK:
            text = (
                f"This object has {len(self.calls)} open calls of other objects, and no room for more, so {label} was "
                f"not called. Await some of them first, or limit them with an asyncio.Semaphore."
            )
            raise inner(Overloaded(text))
        sender = current().effects.sender()
        # Nor is an object's only call, if it is small. So a flood does not reach those that await their calls in turn.
        if (self.calls or room_bytes > _LEAST_BYTES) and not flags & _GIVES_BACK:
            sender.check_room(self.object_id, label, self._used_bytes, room_bytes)
        after: tuple[int, ...] = ()
        if releases is not None:
            after = (releases.seq if releases.era == self.era else 0,)
        seq = self._send(command, after)
        ref = CallRef(f"{self.object_id:x}_{self.era:x}.{seq}", label)
        ref.source = self
        ref.seq = seq
        site = command.site or CallSite()
        self.calls[seq] = OpenCall(ref, handle, command.owner, site, flags, current().effects.time_ns, room_bytes)
        self._used_bytes += room_bytes
        sender.note_room(self.object_id, self._used_bytes)
        return self.calls[seq]

    def _send(self, command: Command, after: tuple[int, ...] = ()) -> int:
        seq: int = current().effects.sender().send(self.object_id, command, after)
        self.last_seq += 1  # Not ``seq``: that would hide a gap, which has to lead to ``start_over``.
        if not seq % MADE_PER_TIMEOUT:
            MARKER.extend()
        return seq

    def limit_time(self, call: OpenCall, timeout_s: float) -> None:
        """Have a call cancelled if it has no answer in time."""
        call.timeout = current().effects.alarm(_TimeLimit(self, call.ref.seq), timeout_s)

    def take_acquire(self, handle: Any, owner: str) -> Acquire | None:
        """Forget and return the acquire that a release is for: the task's own last one, or else the object's."""
        of_handle = [acquire for acquire, (acquired, _) in self._acquires.items() if acquired == handle]
        own = [acquire for acquire in of_handle if self._acquires[acquire][1] == owner]
        if not of_handle:
            return None
        acquire = (own or of_handle)[-1]
        del self._acquires[acquire]
        return acquire

    def send_cancel(self, ref: CallRef, *, timed_out: bool = False, regains_lock: bool = False) -> None:
        """Cancel a call unless it has ended, or is a release. The log decides whether that is in time."""
        call = self.calls.get(ref.seq)
        if call is not None and call.ref is ref and not call.is_meant_to_fail and not call.flags & _GIVES_BACK:
            call.cancel_seq = self._send(Cancel(ref.seq, timed_out=timed_out, regains_lock=regains_lock))
            call.is_meant_to_fail = regains_lock or not timed_out

    def give_up(self, ref: CallRef, error: Exception) -> None:
        """End a ref with an error, and have its call withdrawn, or its grant given back."""
        self.send_cancel(ref)
        ref.settle(_failure(error))

    # For the refs.

    def cancel(self, ref: Any, keywords: dict[str, bool]) -> None:
        """Do ``ray.cancel``."""
        if keywords["force"]:
            raise ValueError("force=True is not supported for the calls of replicated objects.")
        self.send_cancel(ref)

    def cancel_unless_needed(self, ref: Any) -> None:
        """Cancel a ref's call, unless another task awaits it."""
        if not ref.is_needed:
            self.send_cancel(ref)

    def note_read(self, ref: Ref) -> None:
        """Record that a ref's error need not be reported."""
        self.unread.pop(ref.id, None)

    # For the state machine.

    def accepts(self, seq: int, executed_seq: int) -> bool:
        """Return whether the answer that a call had when ``executed_seq`` was the object's last command is final."""
        return seq not in self.calls or self.calls[seq].cancel_seq <= executed_seq

    def receive(self, answer: Deliver) -> bool:
        """Give a call its answer. Return False if the call stays open, since a cancellation has crossed the answer."""
        call = self.calls.get(answer.seq)
        if call is None:  # The log has the answer twice.
            return True
        call.ref.cancel_if_given_up()  # The callback that does this may have been put off.
        if answer.outcome is Outcome.REFUSED and call.takes and call.ref.outcome is None:
            error = _refusal(answer.payload)
            if isinstance(error, (ResultTooLarge, OutcomeUnknown)):  # The object will never see what it has taken.
                self.give_up(call.ref, error)
        if not self.accepts(answer.seq, answer.executed_seq):
            return False
        if call.expects_release and answer.outcome is Outcome.PLAIN and decode_plain(answer.payload):
            self._note_acquire(call)
        self._finish(call, _result_of(answer))
        return True

    def _note_acquire(self, call: OpenCall) -> None:
        self._acquires[Acquire(self.era, call.ref.seq)] = call.handle, call.owner
        if len(self._acquires) > _MOST_ACQUIRES:
            del self._acquires[next(iter(self._acquires))]

    def _finish(self, call: OpenCall, result: RefResult) -> None:
        ref = call.ref
        del self.calls[ref.seq]
        self._used_bytes -= call.room_bytes
        if call.timeout is not None:
            current().effects.turn_off(call.timeout)
        if ref.outcome is None:
            is_heeded = ref.is_awaited or call.is_meant_to_fail
            ref.settle(result)
            if ref.has_failed and not is_heeded:
                self.unread[ref.id] = call

    def start_over(self, object_id: int, last_seq: int) -> None:
        """Fail the open calls and give up all grants, since the log knows another past of this object."""
        for call in list(self.calls.values()):
            self._finish(call, _failure(_OF_OTHER_PAST))
        self.object_id = object_id
        self.last_seq = last_seq
        self.era += 1
        if last_seq:  # Otherwise the log has nothing of it.
            self._send(CloseSession())

    def find_unheeded(self) -> Iterator[str]:
        """Yield the ids of the refs whose errors are to be reported: mostly those that the object has dropped.

        Replicas may differ in when Python frees a value. So this may only lead to a proposal.
        """
        n_too_many = len(self.unread) - _MOST_UNREAD
        for index, (ref_id, call) in enumerate(self.unread.items()):
            if index < n_too_many or sys.getrefcount(call.ref) <= _ONE_REFERENCE:
                yield ref_id


def _room_for(command: Call) -> int:
    """Return the size that a call counts as. It is a power of two, since equal values' pickles may differ a little."""
    return max(_LEAST_BYTES, 1 << len(command.args).bit_length())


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
