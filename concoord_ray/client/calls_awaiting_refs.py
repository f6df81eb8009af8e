"""Hold back the calls whose ``ObjectRef`` arguments are not ready, and the calls that have to follow them.

As with an actor, such a call holds back its process's later calls to the same object, from whichever thread. It holds
back no others, since one of them may be what the ref waits for: ``h.add.remote(q.get.remote()); q.put.remote(1)``. A
call joins the order of the process (``call_order``) only when it leaves here.

A ``__ray_terminate__`` is held in the same way, as if its caller's unfinished calls to the object were its arguments.
The ensemble could not do that, since it has not heard of the calls that are held here.

This module does no I/O. It runs on the client's loop, except for the methods that any thread may call.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Iterator

from concoord_ray.client.calls import is_refused_as
from concoord_ray.client.pending_call import GIVES_BACK, PARKS, PendingCall
from concoord_ray.client.request_retries import Ending, Failed
from concoord_ray.errors import OutcomeUnknown, SessionExpired
from concoord_ray.protocol.callers import IN_TASK
from concoord_ray.protocol.commands import Call, MethodFlag, ObjectInfo, WatchLoop

_NOT_DELETED = (
    "The object is not deleted: this process has lost track of an earlier call, which may still be under way. Check "
    "the object, and then repeat __ray_terminate__."
)


def allows_out_of_order(info: ObjectInfo) -> bool:
    """Return whether an object's calls may pass one whose arguments are not ready.

    The option ``allow_out_of_order_execution`` decides that. Without it they may if a method can wait, as with Ray's
    async actors. The wait of ``watch()`` does not count: a ``Map`` is used like a plain actor, whoever watches it.
    """
    is_watched = any(type(declared) is WatchLoop for declared in info.about.in_caller.values())
    flags = 0
    for name, method_flags in info.methods.items():
        if not (is_watched and name == "changes"):
            flags |= method_flags
    if flags & MethodFlag.IN_ORDER:
        return False
    return bool(flags & (MethodFlag.OUT_OF_ORDER | MethodFlag.PARKS))


class HeldCalls:
    """The held calls of one process, in one queue for each object."""

    def __init__(self) -> None:
        #: Empty if no call is held. Any thread may test that.
        self.queues: dict[Hashable, OrderedDict[PendingCall, None]] = {}
        self._key_of: dict[PendingCall, Hashable] = {}
        #: The keys of the queues whose first call may be free to go.
        self.changed: list[Hashable] = []
        #: The calls that will hold back others, and are still on their way to the loop. With the keys of their queues.
        self._expected: dict[PendingCall, Hashable] = {}
        #: The keys of the queues that have a call which ``is_last``.
        self._ending: set[Hashable] = set()

    def __iter__(self) -> Iterator[PendingCall]:
        return iter(self._key_of)

    def __contains__(self, call: PendingCall) -> bool:
        return call in self._key_of

    def holds_back(self, call: PendingCall) -> bool:
        """Return whether a new call has to wait behind a held one. Any thread may ask."""
        key = _queue_key(call)
        return key in self.queues and not (key in self._ending and _passes_last_call(call))

    def follow_earlier(
        self, last: PendingCall, unfinished: Iterable[PendingCall], cancel: Callable[..., None]
    ) -> set[PendingCall]:
        """Let a call lack its arguments until those of its caller's calls to the object that may wait have ended.

        Return the set of those calls. Each leaves it when it ends.
        """
        key = _queue_key(last)
        # A call that is waited for is another thread's, or another task's.
        waiting = (call for call in unfinished if call.is_pipelined and (call.flags & PARKS or call in self))
        earlier = {call for call in waiting if call.ending is None and _queue_key(call) == key}
        last.lacks_arguments = bool(earlier)

        def ended(call: PendingCall) -> None:
            earlier.remove(call)
            last.lacks_arguments = bool(earlier)
            self.completed(last)
            if _may_go_on(call.ending):
                cancel(last, OutcomeUnknown(_NOT_DELETED))

        for call in earlier:
            call.followers += (ended,)
        return earlier

    def expect(self, call: PendingCall) -> None:
        """Note that the loop is going to ``add`` a call that lacks arguments. Any thread may call this."""
        key = _queue_key(call)
        if key is not None and not _may_be_passed(call):
            self._expected[call] = key

    def will_hold_back(self, call: PendingCall) -> bool:
        """Return whether a new call has to wait behind one that is held or expected. Any thread may ask."""
        if self._expected and _queue_key(call) in self._expected.copy().values():  # First: calls move on from there.
            return True
        return bool(self.queues) and self.holds_back(call)

    def add(self, call: PendingCall) -> None:
        """Hold a call that lacks arguments, or that another one ``holds_back``."""
        key = _queue_key(call)
        if key is None or (key not in self.queues and _may_be_passed(call)):
            key = call  # A queue of its own, which no later call joins.
        if call.is_last:
            self._ending.add(key)
        self._key_of[call] = key
        self.queues.setdefault(key, OrderedDict())[call] = None
        self._expected.pop(call, None)

    def completed(self, call: PendingCall) -> None:
        """Note that a call has got its arguments."""
        if call in self._key_of:
            self.changed.append(self._key_of[call])

    def remove(self, call: PendingCall) -> None:
        """Stop holding a call, if it is held."""
        self._expected.pop(call, None)
        key = self._key_of.pop(call, None)
        if key is None:
            return
        if call.is_last:
            self._ending.discard(key)
        del self.queues[key][call]
        if self.queues[key]:
            self.changed.append(key)
        else:
            del self.queues[key]

    def take_free(self) -> Iterator[PendingCall]:
        """Yield the calls that need not be held any longer, in order.

        Each leaves its queue only after the loop's body has run. Otherwise its caller's thread could find it neither
        here nor in the order of the process, and overtake it on the fast path.
        """
        while self.changed:
            queue = self.queues.get(self.changed.pop())
            call = next(iter(queue)) if queue else None
            if call is not None and not call.lacks_arguments:
                yield call
                self.remove(call)


def _may_be_passed(call: PendingCall) -> bool:
    """Return whether later calls may pass one that lacks arguments. If it is waited for, they are other callers'."""
    return not call.is_pipelined or call.about is None or allows_out_of_order(call.about)


def _may_go_on(ending: Ending | None) -> bool:
    """Return whether a call's method may outlast this ending, as after an outage or the end of the session."""
    if isinstance(ending, Failed):
        return isinstance(ending.error, (OutcomeUnknown, SessionExpired))
    return ending is not None and is_refused_as(ending, OutcomeUnknown)


def _passes_last_call(call: PendingCall) -> bool:
    """Return whether a call is a read, or a command such as ``delete``. Those must not wait for an endless method."""
    return call.readonly if type(call.command) is Call else not call.is_pipelined


def _queue_key(call: PendingCall) -> Hashable:
    """Return the key of a call's queue. Return None for a release, and for a command that is for no object."""
    if call.about is None or call.flags & GIVES_BACK:
        return None
    # Ray tasks share a worker only by chance, and the next one may be the very task that the ref waits for.
    _, _, ray_task = call.caller.partition(IN_TASK)
    # The name tells the keys of a family apart, and is all that ``inspect`` knows.
    return ray_task, call.about.name or call.about.object_id
