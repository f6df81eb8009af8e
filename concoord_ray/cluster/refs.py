"""Watch the ObjectRefs of ``.remote()`` calls, and keep alive the unnamed objects that handles refer to.

Only this process knows that it has a call's result: Ray may run the gateway's method again after it has answered. So
this process, not the gateway, acknowledges replies in the log.

- Calls that cannot wait are polled in batches when later calls are made, less often the longer they take. There is no
  polling thread: Ray's core ends the process if it is used while ``ray.shutdown`` stops it.
- For calls that may wait for hours, or that release something, Ray runs a callback at the end. Ray hides from the
  gateway whether a cancelled call was granted, so this process cancels it in the log; a cancelled release is carried
  out instead.
- The number of unfinished calls is limited (``client.calls.Admissions``). At the limit a new call waits for some of the
  oldest; it is refused if it runs on an event loop, which must not block, or may itself wait.
"""

from __future__ import annotations

import asyncio
import atexit
import heapq
import itertools
import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakSet

import ray

from concoord_ray.client.calls import BlockingCall, for_reader
from concoord_ray.client.client import Client, ObjectWatch
from concoord_ray.client.gateway import with_values
from concoord_ray.client.session import Ending
from concoord_ray.cluster.attachment import Attachment, attachments
from concoord_ray.cluster.ray_private import before_disconnect, counts_references, new_token, on_end
from concoord_ray.errors import FrameTooLarge, OutcomeUnknown, Overloaded, QuorumLost
from concoord_ray.rsm.command import OWN, Entry, Hold, Keep, Keeping, MethodFlag, Reply

logger = logging.getLogger(__name__)

_FIRST_LOOK_S = 0.1
_LAST_LOOK_S = 10.0
_LOOK_AT_ONCE = 1000


#: Maximum number of calls to wait for at a time, and the longest wait.
_ENDS_AT_ONCE = 100
_WAIT_S = 1.0

#: Errors after which the caller does not know what the call was granted.
_UNSEEN = (ray.exceptions.TaskCancelledError, FrameTooLarge, OutcomeUnknown, QuorumLost, Overloaded)
#: Ray's errors that are a call's result, or come from unpickling it here. Some are also ``_UNSEEN``, which decides.
_SEEN = (ray.exceptions.RayTaskError, ray.exceptions.RaySystemError)

#: Time that an ending process waits for others to keep the objects whose handles it has sent them.
_GIVEN_WITHIN_S = 0.5
_LOOK_AGAIN_S = 0.002

_numbers = itertools.count(1)
#: Objects whose tokens other processes may still have.
_giving: set[Hold] = set()


def value_for_ref(method: str, ending: Ending) -> Any:
    """Return a call's result as Ray stores it for the readers of an ObjectRef."""
    try:
        return for_reader(ending)
    except Exception as error:
        return ray.exceptions.RayTaskError(method, str(error), error)


class _Poll(NamedTuple):
    at_s: float
    order: int
    after_s: float
    ref: Any
    client: Client
    #: None if there is nothing to acknowledge.
    entry: Entry | None
    lifelines: Sequence[object]


class RefWatcher:
    """The unfinished ``.remote()`` calls of this process. Thread-safe."""

    def __init__(self) -> None:
        self._looks: list[_Poll] = []
        self._orders = itertools.count()
        self._lock = threading.Lock()
        self._next_look_s = 0.0

    def watch(
        self,
        ref: Any,
        client: Client,
        entry: Entry,
        flags: MethodFlag,
        timeout_s: float | None = None,
        values: Sequence[ray.ObjectRef[Any]] = (),
        lifelines: Sequence[object] = (),
    ) -> None:
        """Acknowledge the entry when the call has ended; cancel it if the call was cancelled, or timed out.

        A call that releases something is carried out instead of cancelled. ``values`` are the ObjectRefs among its
        arguments. ``lifelines`` keep the objects that it uses alive until it has ended.
        """
        if timeout_s is not None and not flags & MethodFlag.GIVES_BACK:
            client.time_out(entry, timeout_s)
        client.travelling.of(may_park=bool(flags & MethodFlag.PARKS)).enter(len(entry.command))
        if flags & (MethodFlag.PARKS | MethodFlag.GIVES_BACK):
            call = _WatchedCall(client, entry, flags, values, lifelines)
            on_end(ref, call.ended, call.dropped if flags & MethodFlag.TAKES else None)
            return
        self._watch(ref, client, entry, lifelines)

    def hold(self, ref: Any, client: Client, lifelines: Sequence[object]) -> None:
        """Keep the objects that a read uses alive until it has ended."""
        self._watch(ref, client, None, lifelines)

    def _watch(self, ref: Any, client: Client, entry: Entry | None, lifelines: Sequence[object]) -> None:
        now_s = time.monotonic()
        with self._lock:
            look = _Poll(now_s + _FIRST_LOOK_S, next(self._orders), _FIRST_LOOK_S, ref, client, entry, lifelines)
            heapq.heappush(self._looks, look)
            due = self._take_due(now_s) if now_s >= self._next_look_s else []
        if due:
            self._look(due, now_s)

    def _take_due(self, now_s: float) -> list[_Poll]:
        due: list[_Poll] = []
        while self._looks and self._looks[0].at_s <= now_s and len(due) < _LOOK_AT_ONCE:
            look = heapq.heappop(self._looks)
            if not look.client.is_closed:  # Otherwise session and ref are of an older connection to Ray.
                due.append(look)
        if len(due) < _LOOK_AT_ONCE:  # Otherwise the next call continues.
            self._next_look_s = now_s + _FIRST_LOOK_S
        return due

    def make_room(self, client: Client, *, may_park: bool) -> None:
        """Wait until this process may make another call to the client's ensemble. Raises Overloaded if it may not."""
        admissions = client.travelling
        if may_park:
            admissions.check(may_park=True)
        elif admissions.plain.is_full:
            patience_s = 0.0 if asyncio._get_running_loop() is not None else client.boot.config.quorum_timeout_s
            until_s = time.monotonic() + patience_s
            self._await_some(0.0)
            while admissions.plain.is_full:
                left_s = until_s - time.monotonic()
                if left_s <= 0:
                    raise admissions.refusal(may_park=False)
                self._await_some(min(left_s, _WAIT_S))

    def _await_some(self, timeout_s: float) -> None:
        """Wait until some of the oldest calls have ended."""
        with self._lock:
            looks = sorted(self._looks, key=lambda look: look.order)
            oldest, self._looks = looks[:_LOOK_AT_ONCE], looks[_LOOK_AT_ONCE:]
            heapq.heapify(self._looks)
        if not oldest:  # Other threads are polling them.
            time.sleep(min(timeout_s, _FIRST_LOOK_S))
            return
        self._look(oldest, time.monotonic(), min(len(oldest), _ENDS_AT_ONCE), timeout_s)

    def _look(self, due: list[_Poll], now_s: float, count: int | None = None, timeout_s: float = 0.0) -> None:
        refs = [look.ref for look in due]
        count = len(refs) if count is None else count
        try:
            ready = set(ray.wait(refs, num_returns=count, timeout=timeout_s, fetch_local=False)[0])
        except BaseException:  # Ctrl-C: the calls are still unfinished.
            with self._lock:
                for look in due:
                    if not look.client.is_closed:
                        heapq.heappush(self._looks, look)
            raise
        ended: dict[Client, list[Entry]] = {}
        with self._lock:
            for look in due:
                if look.ref not in ready:
                    after_s = min(2 * look.after_s, _LAST_LOOK_S)
                    again = look._replace(at_s=now_s + after_s, order=next(self._orders), after_s=after_s)
                    heapq.heappush(self._looks, again)
                elif look.entry is not None:
                    look.client.travelling.plain.leave(len(look.entry.command))
                    ended.setdefault(look.client, []).append(look.entry)
        for client, entries in ended.items():
            client.acknowledge(entries)


class _WatchedCall(NamedTuple):
    """A call whose end Ray reports, on a thread of its own."""

    client: Client
    entry: Entry
    flags: MethodFlag
    values: Sequence[ray.ObjectRef[Any]]
    lifelines: Sequence[object] = ()

    def ended(self, error: BaseException | None) -> None:
        """Handle the end of the call, with its error if there is one."""
        client, entry = self.client, self.entry
        client.travelling.of(may_park=bool(self.flags & MethodFlag.PARKS)).leave(len(entry.command))
        if not _is_unseen(error):
            client.acknowledge([entry])
        elif not self.flags & MethodFlag.GIVES_BACK:
            client.cancel(entry)
        elif not self.values:
            client.finish(entry)
        else:
            self._finish_with_values()

    def dropped(self) -> None:
        """Handle that no reference to the result is left, and the call has not ended as far as this process knows."""
        self.client.drop(self.entry)

    def _finish_with_values(self) -> None:
        """Finish a release with the values of its ObjectRefs, as the gateway would have done."""
        found: dict[int, Any] = {}

        def take(place: int, future: Future[Any]) -> None:
            if future.exception() is None:  # Otherwise Ray does not run the call either.
                found[place] = future.result()
            if len(found) == len(self.values):
                self.client.finish(with_values(self.entry, tuple(found[n] for n in range(len(found)))))

        for place, ref in enumerate(self.values):
            ref.future().add_done_callback(partial(take, place))


def _is_unseen(error: BaseException | None) -> bool:
    """Return whether a call has ended without its caller knowing what it was granted."""
    return isinstance(error, _UNSEEN) or (isinstance(error, ray.exceptions.RayError) and not isinstance(error, _SEEN))


WATCHER = RefWatcher()


# Unnamed objects.


class Lifeline:
    """Keeps an unnamed object alive. Shared by the object's handle, the handle's methods, and calls under way.

    A process that has used a handle keeps the object until its last handle is gone; the log records who keeps what
    (``rsm.sessions``). The creator keeps its object from the beginning, at no extra cost.

    When Ray pickles a handle, a **token** goes with it: an ObjectRef owned by the sending process. The receiver holds
    the token until it keeps the object itself. Ray counts tokens, also in pending tasks and stored objects, and tells
    the sender when none is left, which may then let go. If the sender dies before, the object is kept until it is
    deleted.

    Handles that are pickled in another way, to a file or with the code of a remote function, are not counted, nor are
    those of a process that forks. Their objects too are kept until they are deleted.
    """

    __slots__ = ("__weakref__", "_asked", "_given", "_hold", "_is_for_good", "_lock", "_pid", "_token", "_watch")

    def __init__(self, object_id: int, token: Any = None) -> None:
        self._hold = Hold(object_id, 0 if token is None else next(_numbers))
        #: The token that the handle came with, until this process keeps the object itself.
        self._token = token
        self._asked: BlockingCall | None = None
        #: The token that this process sends to others.
        self._given: Any = None
        self._is_for_good = False
        self._watch: ObjectWatch | None = None
        self._pid = os.getpid()
        self._lock = threading.Lock()
        _lifelines.add(self)

    @classmethod
    def of_creator(cls, object_id: int, client: Client) -> Lifeline:
        """Return the lifeline of an object that this process has just created."""
        lifeline = cls(object_id)
        lifeline._watch = client.watch_object(lifeline, lifeline._hold)
        return lifeline

    def __reduce__(self) -> tuple[Any, ...]:
        return Lifeline, (self._hold.object_id, self._given)

    def hold(self, client: Client, *, at_once: bool = False) -> None:
        """Have this process keep the object, if it does not yet. Called before each call; does not wait.

        The first call of a process only opens its session, so a task that makes a single call causes no extra command;
        unless it must be ``at_once``, since no token keeps the object meanwhile.
        """
        if self._token is None or self._pid != os.getpid():
            return
        with self._lock:
            if self._asked is None and (at_once or client.is_open):
                self._watch = client.watch_object(self, self._hold)
                self._asked = client.keep(Keep(OWN, Keeping.KEEPS, (self._hold,)))
            elif self._asked is not None and isinstance(self._asked.ending, Reply):
                self._token = None

    def passed_on(self, attachment: Callable[[], Attachment]) -> Lifeline | None:
        """Return what goes into a pickle of the handle: None if the object is kept until it is deleted.

        Waits until the ensemble has recorded it. Raises QuorumLost if there is no leader: then the handle cannot be
        passed on.
        """
        if self._pid != os.getpid():  # In a forked child: the parent has kept the object for good.
            return None
        is_counted = counts_references()
        if not self._is_for_good and (self._given is None or not is_counted):
            with ThreadPoolExecutor(1) as apart:  # Attaching may make Ray pickle, which it does once per thread.
                client = apart.submit(attachment).result().client
            with self._lock:
                if self._given is None or not is_counted:
                    self._give(client, is_counted=is_counted)
        return None if self._is_for_good else self

    def _give(self, client: Client, *, is_counted: bool) -> None:
        token = new_token(partial(_has_given, client, self._hold)) if is_counted else None
        timeout_s = client.boot.config.quorum_timeout_s
        client.wait_until_open(timeout_s)  # Its session keeps the object.
        what = Keeping.FOR_GOOD if token is None else Keeping.GIVES
        if not _is_heard(client.keep(Keep(OWN, what, (self._hold,))), timeout_s):
            raise QuorumLost(
                f"Nobody has led ensemble {client.boot.name!r} for {timeout_s:.1f} s. Until somebody does, the handle "
                f"of an object without a name cannot be given to others, since nobody would keep the object for them."
            )
        if token is not None:
            _giving.add(self._hold)
            before_disconnect(_give_up)
            client.unwatch_object(self._watch)
            self._watch = None
        self._given, self._is_for_good, self._token = token, token is None, None


def _is_heard(call: BlockingCall, timeout_s: float) -> bool:
    call.wait(timeout_s)
    return isinstance(call.ending, Reply)


_lifelines: WeakSet[Lifeline] = WeakSet()


def _has_given(client: Client, hold: Hold) -> None:
    """Let go of an object: no token or handle of it is left here, and every receiver keeps the object itself."""
    client.keep(Keep(OWN, Keeping.LETS_GO, (hold,)))
    _giving.discard(hold)


def _give_up() -> None:
    """Before the connection to Ray ends, drop all tokens, and wait for receivers that are about to keep objects."""
    for lifeline in tuple(_lifelines):
        lifeline._given = lifeline._token = None
    until_s = time.monotonic() + _GIVEN_WITHIN_S
    while _giving and time.monotonic() < until_s:
        time.sleep(_LOOK_AGAIN_S)
    _giving.clear()


def _keep_for_child() -> None:
    """Keep the objects of all handles for good, since a forked child has the handles too."""
    holds = tuple(lifeline._hold for lifeline in tuple(_lifelines))
    for attachment in attachments() if holds else ():
        client = attachment.client
        if not _is_heard(client.keep(Keep(OWN, Keeping.FOR_GOOD, holds)), client.boot.config.withdrawal_grace_s):
            logger.warning("a forked child may lose objects without a name: nobody leads %r", client.boot.name)


def _forget_in_child() -> None:
    """Forget all lifelines in a forked child, which must not touch Ray's references."""
    _lifelines.clear()
    _giving.clear()


atexit.register(_give_up)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_parent=_keep_for_child, after_in_child=_forget_in_child)
