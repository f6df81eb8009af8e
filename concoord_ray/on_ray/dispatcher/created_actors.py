"""Track the Ray actors that a dispatcher has created for replicated methods. ``outgoing.actors`` is the replicas' side.

The dispatcher is the actor that calls Ray on behalf of the replicated objects of one Ray job, and a **term** is one
period in which it does so. Creating an actor is one outgoing call with two results for the log: the handle, and later
the actor's death. If a term ends before that death, the next term gets the call again, as a **repeat**.

The dispatcher owns the actors, so Ray kills them when it dies. Otherwise it stops each actor explicitly instead of
dropping the handle, because a task or a caller that has borrowed the handle must not keep the actor alive. An actor
that the replicated state no longer references is asked to exit, so that it closes its files as it would in Ray. All
other actors are killed.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import Any, Protocol

import ray

from concoord_ray.on_ray.caller.stored_refs import as_error_of_ray, value_of
from concoord_ray.on_ray.dispatcher.exchange_buffer import ExchangeBuffer
from concoord_ray.on_ray.dispatcher.ref_store import RefStore
from concoord_ray.on_ray.dispatcher.results import encode_error
from concoord_ray.protocol.outgoing import (
    CallSpec,
    DispatchRequest,
    RefKey,
    RefResult,
    ResultKind,
    SentRef,
    key_of_result,
)
from concoord_ray.runtime.pickling.interface.values import ActorHandle, AwaitedActor, encode

logger = logging.getLogger(__name__)

_ENDED = RefResult(ResultKind.VALUE, encode(None))
#: An actor is killed if it takes longer than this to exit. Ray uses the same grace period.
_EXIT_S = 30.0


class ActorBackend(Protocol):
    """The part of the ``Backend`` that actors need."""

    def put(self, value: Any) -> Any:
        """Return a ref with this value. If the value is a Ray error, reading the ref raises it."""

    def rebuild(self, sent: SentRef) -> Any:
        """Return Ray's ref for a ref from the replicated state."""

    def kill(self, actor: Any, *, no_restart: bool) -> None:
        """Do ``ray.kill``."""

    def is_dead(self, actor: Any) -> bool:
        """Return whether an actor is known to be permanently dead."""


@dataclass
class _Actor:
    object_id: int
    call_id: str
    #: Ray's handle, or the error that prevented the actor's creation.
    outcome: Any
    has_ended: bool = False
    #: The deadline for killing the actor. Set once it has been asked to exit.
    kill_at_s: float | None = None


def died(text: str) -> BaseException:
    """Return an ``ActorDiedError`` with this text."""
    error: BaseException = ray.exceptions.ActorDiedError()
    error.error_msg = text  # type: ignore[attr-defined]
    return error


def limit_restarts(call: CallSpec, defaults: dict[str, Any], options: dict[str, Any]) -> None:
    """Charge each lost dispatcher against a recreated actor's ``max_restarts``, by lowering that in ``options``.

    An actor dies with the dispatcher that owns it, so creating it again is a restart. Raises ActorDiedError if no
    restart is left. ``defaults`` are the options of the actor's class.
    """
    if not call.is_repeat:  # No earlier dispatcher can have created the actor.
        return
    restarts = (defaults | options).get("max_restarts") or 0
    if 0 <= restarts < max(1, call.n_losses):  # -1 is unlimited. 0 forbids any repeat, even if no dispatcher crashed.
        raise died(
            f"The actor {call.name} has ended with its cluster, or with the process that had created it for a "
            f"replicated object. That counts as a restart, and it has none left. Let a method create a new actor, "
            f"with a higher max_restarts."
        )
    options["max_restarts"] = max(-1, restarts - call.n_losses)


class CreatedActors:
    """The actors of one term, by the key of their handle's result. All methods run on the dispatcher's thread."""

    def __init__(self, ensemble: str, exchanges: ExchangeBuffer, ref_store: RefStore, backend: ActorBackend) -> None:
        self._ensemble = ensemble
        self._exchanges = exchanges
        self._ref_store = ref_store
        self._backend = backend
        #: A dead actor stays until the state has dropped it, since calls for it may still arrive.
        self._actors: dict[str, _Actor] = {}

    @property
    def keys(self) -> list[str]:
        """The keys of all tracked actors, for asking the ensemble which of them are still referenced."""
        return list(self._actors)

    def _key_of(self, request: DispatchRequest) -> str:
        return key_of_result(self._exchanges.job, self._ensemble, request.object_id, f"{request.call_id}.0")

    def create(self, request: DispatchRequest, call: CallSpec, submit: Callable[[], Any]) -> None:
        """Create an actor by calling ``submit``, and queue its handle or the error as the call's result for the log."""
        try:
            if request.cancel is not None:  # A method has killed the actor before it was created.
                raise died(f"The actor {call.name} was killed by ray.kill.")  # noqa: TRY301
            outcome = submit()
            result = RefResult(ResultKind.VALUE, encode(outcome))
        except BaseException as error:  # Unpickling runs user code, which may raise anything.
            if request.cancel is None:
                logger.warning("the actor %s of a replicated object is not created: %s", call.name, error)
            outcome = as_error_of_ray(error)
            result = encode_error(outcome)
        key = self._key_of(request)
        self._actors[key] = _Actor(request.object_id, request.call_id, outcome)
        # The method may have returned the actor to its caller already, whose handle waits on this ref for Ray's handle.
        self._ref_store.pin(key, self._backend.put(outcome))
        self._exchanges.add_result(request.object_id, request.call_id, 0, result)  # Result 0 is the handle.
        if result.kind is not ResultKind.VALUE:
            self._end(key)  # Also report result 1, the actor's death.

    def find(self, sent: SentRef) -> Any:
        """Return Ray's handle for an actor that a replicated method created, to call the actor or pass it to a call.

        ``sent`` is the ref of the creation's result. If another job's dispatcher has yet to create the actor, return a
        handle that waits for it. Raises the creation's error, or ActorDiedError if the actor cannot be reached.
        """
        if sent.key in self._actors:
            found = self._actors[sent.key].outcome
        elif sent.result is not None:  # Another dispatcher or term has created the actor, and logged its handle.
            found = value_of(sent.result)
        elif RefKey.parse(sent.key).job != self._exchanges.job:
            found = AwaitedActor("Actor", self._backend.rebuild(sent))
        else:  # This dispatcher has yet to create it, and waiting would block the only thread that can.
            found = died("The actor is not created yet, since it is another object's. Await one of its calls first.")
        if type(found) is ActorHandle:  # A logged handle decodes to this package's class if Ray cannot rebuild it.
            found = died(f"{found!r} has ended with its job, or was in another Ray cluster.")
        if issubclass(type(found), BaseException):
            raise found.with_traceback(None)
        return found

    def cancel(self, request: DispatchRequest) -> None:
        """Kill the actor that a cancelled call has created, if it has created one."""
        if self._actors and (key := self._key_of(request)) in self._actors:
            self._end(key)

    def end_all(self, object_ids: Container[int] | None = None) -> None:
        """Kill the actors of these deleted objects, or with None all actors, at the end of the term."""
        for key, actor in self._actors.items():
            if object_ids is None or actor.object_id in object_ids:
                self._end(key)

    def sweep(self, in_use: Container[str], now_s: float) -> None:
        """Stop the actors whose keys are not ``in_use`` by the state, and report those that Ray will not restart.

        An unreferenced actor is first asked to exit, and is killed after a grace period.
        """
        for key, actor in list(self._actors.items()):
            is_overdue = actor.kill_at_s is not None and now_s >= actor.kill_at_s
            if actor.has_ended:  # Its death is reported, but calls for it may arrive while the state references it.
                if key not in in_use:
                    del self._actors[key]
            elif is_overdue or self._backend.is_dead(actor.outcome):
                self._end(key)  # Kill it, and queue its death for the log.
            elif key not in in_use and actor.kill_at_s is None:
                actor.kill_at_s = now_s + _EXIT_S
                # If its ``max_pending_calls`` is used up, as while its constructor runs, the later kill stops it.
                with contextlib.suppress(ray.exceptions.PendingCallsLimitExceeded):
                    actor.outcome.__ray_terminate__.remote()  # ``outcome`` is Ray's handle.

    def _end(self, key: str) -> None:
        actor = self._actors[key]
        if actor.has_ended:
            return
        actor.has_ended = True
        if not issubclass(type(actor.outcome), BaseException):
            self._backend.kill(actor.outcome, no_restart=True)
        self._ref_store.add({key: self._ref_store.get(key)})
        self._exchanges.add_result(actor.object_id, actor.call_id, 1, _ENDED)
