"""Replace the ``ObjectRef`` arguments of a non-blocking call by their values, as Ray does for a task.

If all refs are ready, this happens at once. Otherwise the call is held back in the client until they are ready
(``client.calls_awaiting_refs``). If a ref has an error, the call is not sent, and fails with that error.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Any, cast

import ray
from msgspec.structs import replace

from concoord_ray.client.pending_call import PendingCall
from concoord_ray.executor.outgoing.call_arguments import with_advice
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Call, CallKey, Outcome
from concoord_ray.runtime.pickling.interface.values import encode, encode_exception
from concoord_ray.runtime.ray_objects.ray_refs import deposit_refs
from concoord_ray.runtime.references import check_ensemble, family_keys

#: Maps the values of the refs to their wire form, and to the call's idempotency key.
Prepare = Callable[[list[Any]], tuple[list[Any], "CallKey | None"]]


class RefArguments:
    """The refs among the arguments of one call, whose command has a ``Placeholder`` for each."""

    def __init__(
        self, connection: EnsembleConnection, refs: list[ray.ObjectRef[Any]], handles: list[Any], prepare: Prepare
    ) -> None:
        """Wrap one call's unresolved ``refs``. ``prepare`` maps their values to (wire form, idempotency key)."""
        #: Whether ``fill`` succeeded or ``begin_when_ready`` ran. After Ctrl-C, this tells the caller whether it must
        #: still queue a call that releases a lock.
        self.is_used = False
        self._connection = connection
        self._refs = refs
        self._handles = handles  # They keep the call's objects alive. Handles found in the refs' values are added.
        self._prepare = prepare
        #: The error of a ref, or that of pickling a value.
        self._error: BaseException | None = None

    async def run_async(self, call: PendingCall) -> Any:
        """Start the call, and await its result. The error of a ref is raised as ``await ref`` would raise it."""
        try:
            return await self._connection.client.run_async(call, self._begin)
        except Exception:
            if self._error is None:
                raise
        raise self._error

    def _begin(self, call: PendingCall) -> None:
        if self.fill(call):
            self._connection.client.begin(call)
        else:
            self.begin_when_ready(call)

    def fill(self, call: PendingCall) -> bool:
        """Put the refs' values into the call's command. Return False if a ref is not ready, or has an error."""
        if not self._connection.are_ready(self._refs):
            return False
        try:
            # In an async actor, ``ray.get`` would warn about blocking, even though the values are ready.
            is_on_loop = asyncio._get_running_loop() is not None
            values = [ref.future().result() for ref in self._refs] if is_on_loop else ray.get(self._refs)
            call.command = self._with_values(call, values)
        except Exception as error:  # Whatever the task raised, or the pickling of its value.
            self._error = error
            return False
        self.is_used = True
        return True

    def begin_when_ready(self, call: PendingCall) -> None:
        """Queue a call for which ``fill`` returned False. It is sent once its refs are ready, or gets their error."""
        client = self._connection.client
        self.is_used = True
        if self._error is not None:  # Fail the call without queueing it, so that it delays no later call.
            client.on_loop(client.tracker.complete, call, _as_reply(self._error))
            return
        client.tracker.await_arguments(call)  # So ``begin`` only fixes the call's place in the order of calls.
        client.begin(call)
        futures = [ref.future() for ref in self._refs]
        n_futures = len(futures)
        done = itertools.count(1)

        def complete() -> None:
            outcome: Call | Reply  # The command to send, now with its values, or an error reply that ends the call.
            try:
                outcome = self._with_values(call, [future.result() for future in futures])
            except BaseException as error:  # A task's or a pickling error. No Ctrl-C reaches this thread.
                self._error = error
                outcome = _as_reply(error)
            futures.clear()  # Free the values now: the futures' callbacks refer back to this list.
            client.on_loop(client.tracker.complete, call, outcome)

        def count_done(_: object) -> None:
            if next(done) == n_futures:  # Ray may call this on several threads, and ``next`` is atomic.
                client.off_loop(complete)  # On a background thread, since pickling the values runs user code.

        for future in tuple(futures):  # A copy, since ``complete`` may clear the list before this loop is over.
            future.add_done_callback(count_done)

    def _with_values(self, call: PendingCall, values: list[Any]) -> Call:
        to_send, key = with_advice(self._prepare, values)
        encoded = tuple(with_advice(encode, value, self._handles) for value in to_send)
        check_ensemble(self._handles, self._connection.client.boot.name)
        deposit_refs(self._handles, self._connection.client.boot.name)
        command = cast("Call", call.command)
        needed_keys = family_keys(self._handles, call.about.methods if call.about else {}, command.family_keys)
        return replace(command, values=encoded, key=key, family_keys=needed_keys)


def _as_reply(error: BaseException) -> Reply:
    cause = error.cause if isinstance(error, ray.exceptions.RayTaskError) else error
    return Reply(0, 0, Outcome.RAISED, encode_exception(cause))
