"""Dependency resolution: hold back calls whose ``ObjectRef`` arguments are not ready, and calls that must follow them.

As with a Ray actor, such a call blocks its process's later calls to the same object, from any thread. It blocks no
calls to other objects, since the ref may depend on one of those: ``h.add.remote(q.get.remote()); q.put.remote(1)``. A
call enters the process's FIFO order (``call_order``) only once it is no longer held.

A ``__ray_terminate__``, which deletes its object, is held in the same way until its caller's earlier calls to that
object have ended. The ensemble cannot enforce that itself, since it has not seen the calls that are held here.

This module does no I/O. It runs on the client's event loop, except for the methods that any thread may call.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Iterator

from concoord_ray.client.calls import is_refused_as
from concoord_ray.client.pending_call import PARKS, RELEASES, PendingCall
from concoord_ray.client.request_retries import CallOutcome, Failed
from concoord_ray.errors import OutcomeUnknown, SessionExpired
from concoord_ray.protocol.callers import IN_TASK
from concoord_ray.protocol.commands import Call, MethodFlag, ObjectInfo, WatchLoop

_NOT_DELETED = (
    "The object is not deleted: this process has lost track of an earlier call, which may still be under way. Check "
    "the object, and then repeat __ray_terminate__."
)


def allows_out_of_order(info: ObjectInfo) -> bool:
    """Return whether calls to an object may overtake a call whose arguments are not ready.

    The class's option ``allow_out_of_order_execution`` decides. By default they may if any method can wait, as with
    Ray's async actors. A ``watch()`` method, which streams changes, does not count: a class that waits only for that,
    such as the built-in ``Map``, is used like a plain actor.
    """
    is_watched = any(type(declared) is WatchLoop for declared in info.about.in_caller.values())
    flags = 0
    for name, method_flags in info.methods.items():
        if not (is_watched and name == "changes"):  # ``changes`` is the long poll behind ``watch()``.
            flags |= method_flags
    if flags & MethodFlag.IN_ORDER:  # The option is False. ``OUT_OF_ORDER``: it is True. ``PARKS``: a method can wait.
        return False
    return bool(flags & (MethodFlag.OUT_OF_ORDER | MethodFlag.PARKS))


class HeldCalls:
    """The held calls of one process, in one queue for each object."""

    def __init__(self) -> None:
        #: Empty if no call is held. Any thread may test that.
        self.queues: dict[Hashable, OrderedDict[PendingCall, None]] = {}
        self._key_of: dict[PendingCall, Hashable] = {}
        #: The keys of the queues whose first call may have become ready.
        self.changed: list[Hashable] = []
        #: The calls that will be held but have not reached the loop yet, with the keys of their queues.
        self._expected: dict[PendingCall, Hashable] = {}
        #: The keys of the queues that contain a ``__ray_terminate__``.
        self._terminating: set[Hashable] = set()

    def __iter__(self) -> Iterator[PendingCall]:
        return iter(self._key_of)

    def __contains__(self, call: PendingCall) -> bool:
        return call in self._key_of

    def holds_back(self, call: PendingCall) -> bool:
        """Return whether a new call has to wait behind a held call. Any thread may ask."""
        key = _queue_key(call)
        return key in self.queues and not (key in self._terminating and _overtakes_terminate(call))

    def wait_for_earlier(
        self, terminate: PendingCall, unfinished: Iterable[PendingCall], cancel: Callable[..., None]
    ) -> set[PendingCall]:
        """Make a ``__ray_terminate__`` depend on its caller's earlier calls to the object that are held or may block.

        Return the live set of those calls, from which each is removed when it ends. If one ends with an unknown
        outcome, its method may still be running, so ``cancel`` cancels the deletion. Other earlier calls need no such
        wait: FIFO order already has them finish before the deletion.
        """
        key = _queue_key(terminate)  # It identifies the calling Ray task and the object.
        # Only pipelined (non-blocking) calls count: an unfinished blocking call must belong to another thread or task.
        waiting = (call for call in unfinished if call.is_pipelined and (call.flags & PARKS or call in self))
        earlier = {call for call in waiting if call.outcome is None and _queue_key(call) == key}
        terminate.awaits_dependencies = bool(earlier)

        def ended(call: PendingCall) -> None:
            earlier.remove(call)
            terminate.awaits_dependencies = bool(earlier)
            self.completed(terminate)  # Have ``pop_ready`` check the deletion again.
            if _may_still_run(call.outcome):
                cancel(terminate, OutcomeUnknown(_NOT_DELETED))

        for call in earlier:
            call.end_listeners += (ended,)
        return earlier

    def expect(self, call: PendingCall) -> None:
        """Register a call with unready arguments before the loop can ``add`` it. Any thread may call this."""
        key = _queue_key(call)
        if key is not None and not _may_be_overtaken(call):
            self._expected[call] = key

    def will_hold_back(self, call: PendingCall) -> bool:
        """Return whether a new call has to wait behind a held or expected call. Any thread may ask."""
        if self._expected and _queue_key(call) in self._expected.copy().values():  # First: these move to ``queues``.
            return True
        return bool(self.queues) and self.holds_back(call)

    def add(self, call: PendingCall) -> None:
        """Hold a call that awaits dependencies, or that must wait behind such a call."""
        key = _queue_key(call)
        if key is None or (key not in self.queues and _may_be_overtaken(call)):
            key = call  # A private queue, which no later call joins.
        if call.is_terminate:
            self._terminating.add(key)
        self._key_of[call] = key
        self.queues.setdefault(key, OrderedDict())[call] = None
        self._expected.pop(call, None)

    def completed(self, call: PendingCall) -> None:
        """Record that a call's dependencies may now be ready."""
        if call in self._key_of:
            self.changed.append(self._key_of[call])

    def remove(self, call: PendingCall) -> None:
        """Stop holding a call, if it is held, and mark its queue as changed so that the next call is checked."""
        self._expected.pop(call, None)  # The calls that will be held, but have not reached the event loop yet.
        key = self._key_of.pop(call, None)  # There is one queue for each object and calling Ray task.
        if key is None:
            return
        if call.is_terminate:
            self._terminating.discard(key)  # The keys of the queues that contain a ``__ray_terminate__``.
        del self.queues[key][call]
        if self.queues[key]:
            self.changed.append(key)
        else:
            del self.queues[key]

    def pop_ready(self) -> Iterator[PendingCall]:
        """Yield the calls that need not be held any longer, in order.

        Each call leaves its queue only after the consumer has processed it. Otherwise another thread could find the
        call neither here nor in ``call_order``, and overtake it by sending its own call directly (the fast path).
        """
        while self.changed:  # The keys of the queues whose first call may have become ready.
            queue = self.queues.get(self.changed.pop())
            call = next(iter(queue)) if queue else None
            if call is not None and not call.awaits_dependencies:
                yield call
                self.remove(call)  # This marks the queue as changed again, so its next call is checked too.


def _may_be_overtaken(call: PendingCall) -> bool:
    """Return whether later calls may overtake a held call. After a blocking call, they come from other callers."""
    return not call.is_pipelined or call.about is None or allows_out_of_order(call.about)


def _may_still_run(outcome: CallOutcome | None) -> bool:
    """Return whether a call's method may still be running despite this outcome, as after an outage or an expiry."""
    if isinstance(outcome, Failed):
        return isinstance(outcome.error, (OutcomeUnknown, SessionExpired))
    return outcome is not None and is_refused_as(outcome, OutcomeUnknown)


def _overtakes_terminate(call: PendingCall) -> bool:
    """Return whether a call is a read, or a command such as ``delete``, which must not wait for an endless method."""
    return call.readonly if type(call.command) is Call else not call.is_pipelined


def _queue_key(call: PendingCall) -> Hashable:
    """Return the key of a call's queue. Return None for a release, and for a command that is for no object."""
    if call.about is None or call.flags & RELEASES:
        return None
    # Queue per Ray task: tasks share a worker only by chance, and the next task may be the one that produces the ref.
    _, _, ray_task = call.caller.partition(IN_TASK)
    # Prefer the name, which distinguishes the keys of a family and is all that ``inspect`` knows.
    return ray_task, call.about.name or call.about.object_id
