"""The Ray actor that hosts a dispatcher, which submits Ray tasks and actor calls on behalf of replicated methods.

There is one dispatcher per Ray job and ensemble. It fetches call requests from the replicated state, and logs the
results. It also holds the ``ObjectRef``s that the state contains, each under a string key, so that Ray keeps their
values.

Processes of the next release call the actor by name, so its class must stay in this module, and keep its method names.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import logging
import os
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any

import ray
from ray.util.placement_group import PlacementGroup, placement_group_table

import concoord_ray.on_ray.caller.handle  # noqa: F401  # It registers the picklers' factories for handles.
from concoord_ray.client.pending_call import PARKS
from concoord_ray.config import Config
from concoord_ray.errors import ConcoordError, NoSuchObject, SessionExpired
from concoord_ray.on_ray.caller import stored_refs
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection, connection_to
from concoord_ray.on_ray.cluster.dispatchers import (
    delete_dispatcher_records,
    environment_of_dispatcher,
    find_ended,
    own_environment,
    read_crashes,
    save_crashes,
)
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.dispatcher.loop import RETRY_S, Dispatcher
from concoord_ray.on_ray.dispatcher.poison_calls import CrashCounts
from concoord_ray.on_ray.dispatcher.ref_store import RefStore
from concoord_ray.on_ray.ray_private import remote_functions
from concoord_ray.on_ray.ray_private.actor_handles import handle_of, is_actor_dead
from concoord_ray.on_ray.ray_private.object_locations import sizes_of
from concoord_ray.protocol.callers import JobEnvironment
from concoord_ray.protocol.commands import AwaitRequests, Command, Exchange
from concoord_ray.protocol.outgoing import RefKey, ResultKind, SentRef
from concoord_ray.roles.process.process_priority import raise_priority
from concoord_ray.runtime.ray_objects import ray_refs
from concoord_ray.runtime.ray_objects.remote_code import is_task_of_ray

logger = logging.getLogger(__name__)

#: The duration of one wait for unawaited results: a base time, plus a time per ref. New refs join the next wait.
_MEASURE_S = 0.02
_MEASURE_S_PER_REF = 2e-5
#: A dispatcher restarts if one result takes this long to unpickle. Unpickling may have to import a large library.
_UNPICKLING_S = 60
#: How often a dispatcher checks whether it is still needed, and whether unpickling is stuck.
_HEALTH_CHECK_S = 10.0


class _RayBackend:
    """The ``Backend`` of a real ensemble."""

    load_task = staticmethod(remote_functions.loads)
    load_actor = staticmethod(handle_of)
    is_dead = staticmethod(is_actor_dead)

    def __init__(self, job: str, ensemble: str, ref_store: RefStore) -> None:
        self.crashes = CrashCounts(read_crashes(job, ensemble), functools.partial(save_crashes, job, ensemble))
        self._job = job
        self._ref_store = ref_store
        self._to_measure: queue.SimpleQueue[tuple[Any, Callable[[int], None]]] = queue.SimpleQueue()
        self._measuring: dict[Any, list[Callable[[int], None]]] = {}
        #: A marker. A future of this ref passes through Ray's submission queue, and then through its unpickling queue.
        self._probe = ray.put(None)
        self._n_fetched = 0
        self._known_groups: set[Any] = set()

    def submit(self, callee: Any, args: Any, kwargs: Any, options: dict[str, Any]) -> Any:
        defaults = remote_functions.parts_of(callee)[1] if is_task_of_ray(type(callee)) else {}
        self._check_placement_group(defaults | options)
        returned = (callee.options(**options) if options else callee).remote(*args, **kwargs)
        if isinstance(returned, ray.actor.ActorHandle):  # Ray reports an actor's death only to its past callers.
            returned.__ray_ready__.remote().future()
        return returned

    def _check_placement_group(self, options: dict[str, Any]) -> None:
        """Raise for a placement group that never existed in this cluster, since Ray would wait for it for ever."""
        group = getattr(options.get("scheduling_strategy"), "placement_group", options.get("placement_group"))
        if not isinstance(group, PlacementGroup) or group.is_empty or group.id in self._known_groups:
            return
        if not placement_group_table(group):  # Ray's table also lists removed groups.
            text = (
                f"The placement group {group.id.hex()} is not in this Ray cluster, so the call was not made. It has "
                f"ended with an earlier cluster. Create another one, and give it to the replicated object."
            )
            raise ray.exceptions.RayTaskError("", text, ray.exceptions.TaskPlacementGroupRemoved())
        self._known_groups.add(group.id)  # Cache the answer, to spare later calls a request to the GCS.

    def cancel(self, ref: Any, **keywords: bool) -> None:
        ray.cancel(ref, **keywords)

    def kill(self, actor: Any, *, no_restart: bool) -> None:
        ray.kill(actor, no_restart=no_restart)

    def put(self, value: Any) -> Any:
        return ray.put(value)

    def describe(self, ref: Any) -> SentRef:
        return stored_refs.describe(ref, self._job)

    def rebuild(self, sent: SentRef) -> Any:
        # A result in the log takes precedence, even if a later execution of its call has produced another.
        is_in_log = sent.result is not None and sent.result.kind is not ResultKind.STORED
        ref = None if is_in_log else self._ref_store.get(sent.key)
        is_stored_result = bool(sent.result_id) and sent.result is not None and not is_in_log
        if ref is None and is_stored_result and RefKey.parse(sent.key).job == self._job:
            return ray.put(stored_refs.lost_error(sent.key))  # Ray's own error would not explain the remedy.
        return stored_refs.rebuild(sent) if ref is None else ref

    def fetch(self, ref: Any, then: Callable[[Future[Any]], None]) -> None:
        def count(outcome: Future[Any]) -> None:
            self._n_fetched += 1
            then(outcome)

        ref.future().add_done_callback(count)

    def flush(self) -> None:
        """Wait until Ray has processed all submissions. Raises TimeoutError if a hung unpickling blocks all results."""
        probe = self._probe.future()
        n_fetched = self._n_fetched
        stuck_s = 0
        while wait([probe], timeout=1).not_done:  # A pause of the whole process counts as one second.
            stuck_s = stuck_s + 1 if n_fetched == self._n_fetched else 0
            n_fetched = self._n_fetched
            if stuck_s > _UNPICKLING_S:
                raise TimeoutError(f"unpickling the result of a call has taken over {_UNPICKLING_S} s")

    def measure(self, ref: Any, then: Callable[[int], None]) -> None:
        self._to_measure.put((ref, then))

    def measure_some(self) -> None:
        """Wait briefly for unawaited results, and report their sizes. Ray's callbacks would fetch the values."""
        while not (self._measuring and self._to_measure.empty()):
            ref, then = self._to_measure.get()
            self._measuring.setdefault(ref, []).append(then)
        refs = list(self._measuring)
        wait_s = _MEASURE_S + _MEASURE_S_PER_REF * len(refs)
        ready, _ = ray.wait(refs, num_returns=len(refs), timeout=wait_s, fetch_local=False)
        for ref, size_bytes in zip(ready, sizes_of(ready), strict=True):
            for then in self._measuring.pop(ref):
                then(size_bytes)


class _RayLink:
    """The ``EnsembleLink`` of a real ensemble: this process's ordinary connection."""

    def __init__(self, name: str, ensemble: str) -> None:
        self._name = name
        self.ensemble = ensemble

    def _connection(self) -> EnsembleConnection:
        connection = connection_to(self._name, self.ensemble)
        if connection.plan.ensemble != self.ensemble:
            raise NoSuchObject(f"Another ensemble has taken the name {self._name!r}.")
        return connection

    @property
    def config(self) -> Config:
        return self._connection().client.tracker.messenger.boot.config

    def find_site(self) -> str | None:
        try:
            run = gcs.find_record(self._name).run
        except ray.exceptions.RayError as error:  # The GCS is down.
            logger.info("cannot tell whether this cluster has %r: %r", self._name, error)
            return None
        return None if run is None or run.is_guest else run.plan.first_run_id

    def find_environment(self, job: str) -> JobEnvironment | None:
        # Prefer the recorded environment: this process may have inherited the reconciler's files, which are no job's.
        return environment_of_dispatcher(job, self.ensemble) or own_environment()

    def is_gone(self) -> bool:
        """Return whether the ensemble has ended in this cluster."""
        plan = gcs.find_plan(self._name)
        return plan is None or plan.ensemble != self.ensemble

    def call(self, command: Command, *, readonly: bool = False) -> Any:
        client = self._connection().client
        result = client.call(command, readonly=readonly, flags=PARKS if type(command) is AwaitRequests else 0)
        if type(command) is Exchange and client.tracker.may_have_expired():
            raise SessionExpired("This process has paused, so another dispatcher may have these orders by now.")
        return result


class DispatcherActor:
    """Runs a ``Dispatcher`` on dedicated threads. Its methods serve the processes that store and read refs."""

    def __init__(self, name: str, ensemble: str, job: str) -> None:
        """Start four threads: the main loop, the long poll for requests, sizing of results, and the health check."""
        raise_priority()  # Ray gives its workers a lower CPU priority, and has them killed first if memory runs out.
        gc.freeze()  # Later collections need not scan the objects from start-up.
        self._job = job
        self._link = _RayLink(name, ensemble)  # ``ensemble`` is the id of the ensemble called ``name``.
        self._ref_store = RefStore()
        self._backend = backend = _RayBackend(job, ensemble, self._ref_store)
        # Install the hooks by which pickling converts ObjectRefs to and from their form in the replicated state.
        ray_refs.of_ray = ray_refs.RefFunctions(backend.describe, backend.rebuild, stored_refs.deposit)
        self._dispatcher = Dispatcher(job, self._link, self._ref_store, backend)
        #: The number of running ``result_of`` calls. This actor must not retire while there are any.
        self._n_readers = 0
        self._self_handle = ray.get_runtime_context().current_actor  # For killing itself when it retires.
        for step in (self._dispatcher.run_once, self._await_orders, backend.measure_some, self._check_up):
            threading.Thread(target=_repeat, args=(step,), name="concoord-dispatcher", daemon=True).start()

    async def keep(self, refs: dict[str, Any]) -> None:
        """Hold these refs, given by their keys, while the replicated state contains them."""
        self._ref_store.add(refs)

    async def lend(self, wanted: set[str], leased: set[str]) -> dict[str, Any]:
        """Renew the refs with any of these keys, and return the ``wanted`` refs that this dispatcher holds."""
        self._ref_store.renew(wanted | leased)
        return {key: ref for key in wanted if (ref := self._ref_store.get(key)) is not None}

    async def result_of(self, key: str) -> Any:
        """Return the result of a call that a replicated method has made, or raise its error.

        A process that reads an unfinished call's ref from the state gets the ref of this method's call as a stand-in.
        """
        found: Future[Any] = Future()
        found.set_running_or_notify_cancel()  # Prevent cancellation, after which ``set_result`` would raise.
        self._dispatcher.hand_out(key, found.set_result)  # It calls back with Ray's ref once the call is submitted.
        self._n_readers += 1  # A waiting reader keeps this actor from retiring.
        try:
            ref = await asyncio.wrap_future(found)
            if ref is None:  # The call will never be submitted here.
                raise stored_refs.lost_error(key)
            return await ref
        finally:
            self._n_readers -= 1

    async def leave(self) -> None:
        """Stop making calls, since the ensemble is being shut down."""
        has_left: Future[None] = Future()
        self._dispatcher.leave(functools.partial(has_left.set_result, None))
        await asyncio.wrap_future(has_left)

    async def ping(self) -> int:
        """Return the id of this process."""
        return os.getpid()

    def _await_orders(self) -> None:
        """Long-poll the ensemble, and wake the dispatcher when another caller's command or a timer creates requests."""
        self._dispatcher.wake().wait()
        try:
            if term := self._dispatcher.term:
                self._link.call(AwaitRequests(self._job, term))
                return
        except ConcoordError as error:
            logger.info("the dispatcher of job %s waits again: %s", self._job, error)
        time.sleep(RETRY_S)

    def _check_up(self) -> None:
        time.sleep(_HEALTH_CHECK_S)
        self._backend.flush()
        self._retire_if_unused()

    def _retire_if_unused(self) -> None:
        """Kill this actor permanently if its ensemble is gone, or if its job has ended and left nothing to serve."""
        try:
            if not self._link.is_gone():
                # ``is_needed`` is a cached answer to whether the state has objects or refs of this job.
                is_needed = self._dispatcher.is_needed or self._n_readers
                if is_needed or not find_ended([self._job]):
                    return
                if self._dispatcher.has_objects():  # Ask afresh: the job may have just created a replicated object.
                    return
            delete_dispatcher_records(self._job, self._link.ensemble)  # Its entries in the GCS.
            ray.kill(self._self_handle, no_restart=True)
        except Exception as error:  # Ray raises various errors while its GCS is down.
            logger.info("the dispatcher of job %s cannot tell whether it is needed: %r", self._job, error)


def _repeat(step: Callable[[], None]) -> None:
    """Run a step for ever. If it raises, exit the process, so that Ray restarts the dispatcher."""
    try:
        while True:
            step()
    except BaseException:
        logger.critical("the dispatcher has failed, and restarts", exc_info=True)
        os._exit(1)
