"""Keep alive the unnamed objects that handles refer to."""

from __future__ import annotations

import atexit
import itertools
import logging
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any
from weakref import WeakSet

from concoord_ray.client.calls import GIVES_BACK, PendingCall
from concoord_ray.client.client import Client, Finalizer
from concoord_ray.cluster.attachment import Attachment, attachments
from concoord_ray.errors import QuorumLost
from concoord_ray.protocol.commands import OWN, HandleRef, Keep, Keeping
from concoord_ray.protocol.messages import Reply
from concoord_ray.ray_private import before_disconnect, counts_references, new_token

logger = logging.getLogger(__name__)

#: Time that an ending process waits for others to keep the objects whose handles it has sent them.
_GIVEN_WITHIN_S = 0.5
_LOOK_AGAIN_S = 0.002

_numbers = itertools.count(1)
#: Objects whose tokens other processes may still have.
_giving: set[HandleRef] = set()


class Lifeline:
    """Keeps an unnamed object alive. Shared by the object's handle, the handle's methods, and calls in flight.

    A process that has used a handle keeps the object until its last handle is gone; the log records who keeps what
    (``store.sessions``). The creator keeps its object from the beginning, at no extra cost.

    When Ray pickles a handle, a **token** goes with it: an ObjectRef owned by the sending process. The receiver holds
    the token until it keeps the object itself. Ray counts tokens, also in pending tasks and stored objects, and tells
    the sender when none is left, which may then let go. If the sender dies before, the object is kept until it is
    deleted.

    Handles that are pickled in another way, to a file or with the code of a remote function, are not counted, nor are
    those of a process that forks. Their objects too are kept until they are deleted.
    """

    __slots__ = ("__weakref__", "_asked", "_given", "_hold", "_is_for_good", "_lock", "_pid", "_token", "_watch")

    def __init__(self, object_id: int, token: Any = None) -> None:
        self._hold = HandleRef(object_id, 0 if token is None else next(_numbers))
        #: The token that the handle came with, until this process keeps the object itself.
        self._token = token
        self._asked: PendingCall | None = None
        #: The token that this process sends to others.
        self._given: Any = None
        self._is_for_good = False
        self._watch: Finalizer | None = None
        self._pid = os.getpid()
        self._lock = threading.RLock()  # A finalizer may use the same handle.
        _lifelines.add(self)

    @classmethod
    def of_creator(cls, object_id: int, client: Client) -> Lifeline:
        """Return the lifeline of an object that this process has just created."""
        lifeline = cls(object_id)
        lifeline._watch = client.finalize(lifeline, partial(client.caller.unused.append, lifeline._hold))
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
            if self._asked is None and (at_once or client.caller.session_id):
                self._watch = client.finalize(self, partial(client.caller.unused.append, self._hold))
                self._asked = _keep(client, Keeping.KEEPS, (self._hold,))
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
        if not _is_heard(_keep(client, what, (self._hold,)), timeout_s):
            raise QuorumLost(
                f"There has been no leader in ensemble {client.boot.name!r} for {timeout_s:.1f} s. Until there is "
                f"one, the handle of an unnamed object cannot be given to others, since nobody would keep the object "
                f"for them."
            )
        if token is not None:
            _giving.add(self._hold)
            before_disconnect(_give_up)
            client.finalizers.discard(self._watch)
            self._watch = None
        self._given, self._is_for_good, self._token = token, token is None, None


def _keep(client: Client, what: Keeping, holds: tuple[HandleRef, ...]) -> PendingCall:
    """Tell the ensemble what this process does with objects that it holds. The call ends when that is confirmed."""
    call = PendingCall(Keep(OWN, what, holds), flags=GIVES_BACK)
    client.begin(call)
    return call


def _is_heard(call: PendingCall, timeout_s: float) -> bool:
    call.wait(timeout_s)
    return isinstance(call.ending, Reply)


_lifelines: WeakSet[Lifeline] = WeakSet()


def _has_given(client: Client, hold: HandleRef) -> None:
    """Let go of an object: no token or handle of it is left here, and every receiver keeps the object itself."""
    _keep(client, Keeping.LETS_GO, (hold,))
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
        if not _is_heard(_keep(client, Keeping.FOR_GOOD, holds), client.boot.config.cancel_timeout_s):
            logger.warning("a forked child may lose objects without a name: nobody leads %r", client.boot.name)


def _forget_in_child() -> None:
    """Forget all lifelines in a forked child, which must not touch Ray's references."""
    _lifelines.clear()
    _giving.clear()


atexit.register(_give_up)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_parent=_keep_for_child, after_in_child=_forget_in_child)
