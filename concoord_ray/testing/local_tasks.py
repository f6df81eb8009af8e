"""Thread-based emulation of the Ray tasks that replicated methods start in an in-process test ensemble.

The dispatcher, which submits methods' outgoing calls for one Ray job and reports their results, is the production
class. ``LocalTasks`` is its backend in place of Ray. A task is the test's function, with the test's globals and mocks,
because tasks, refs and actors are **pickled by identity**: as keys that load as the original objects. A task runs
outside the sandbox, so it sees the real clock. The supported Ray options are ``num_returns``, and ``retry_exceptions``
with ``max_retries``. ``local_actors`` emulates the actors that methods create. Any other actor needs Ray.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import queue
import secrets
import threading
import traceback
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future, InvalidStateError
from functools import partial
from typing import Any
from unittest import mock

import ray
from typing_extensions import override

from concoord_ray.client.calls import unpack
from concoord_ray.on_ray.caller.stored_refs import lost_error, value_of
from concoord_ray.on_ray.dispatcher.loop import Dispatcher
from concoord_ray.on_ray.dispatcher.poison_calls import CrashCounts
from concoord_ray.on_ray.dispatcher.ref_store import RefStore
from concoord_ray.on_ray.dispatcher.submitter import TASK_RETRIES
from concoord_ray.on_ray.ray_private.actor_handles import failed_call, fields_of, handle_of
from concoord_ray.on_ray.ray_private.remote_functions import parts_of
from concoord_ray.protocol.commands import Command, Entry, OpenSession, encode_message
from concoord_ray.protocol.outgoing import RefKey, RefResult, ResultKind, SentRef
from concoord_ray.runtime.pickling.interface.values import AwaitedActor
from concoord_ray.runtime.ray_objects import ray_actors, ray_refs, remote_code
from concoord_ray.testing.clock import Clock
from concoord_ray.testing.local_actors import LOCAL, LocalActor, LocalMethod, TaskHelpers
from concoord_ray.testing.object_refs import LocalRef
from concoord_ray.testing.replica import InProcessReplica

#: The maximum number of concurrent tasks.
_THREADS = 64
_FOR_EVER_NS = 1 << 62


class LocalTaskRef(LocalRef):
    """The ObjectRef of a result of a local task."""

    def __init__(self, clock: Clock) -> None:
        ray.ObjectRef.__init__(self, os.urandom(ray.ObjectRef.size()), skip_adding_local_ref=True)
        self.clock = clock
        self._future = Future()
        self._future.set_running_or_notify_cancel()
        #: The futures of all results of the same call.
        self.siblings = [self._future]

    @override
    def __await__(self) -> Generator[Any, None, Any]:
        return asyncio.wrap_future(self._future).__await__()

    @override
    def future(self) -> Future[Any]:
        return self._future

    settled_future = future

    @override
    def cancel(self) -> None:
        """Fail the call. A running task continues, since a thread cannot be stopped."""
        for future in self.siblings:
            _settle(future, ray.exceptions.TaskCancelledError())

    @override
    def read(self) -> Any:
        self._future.result()  # This raises the task's error.
        return self.copy_of_result()

    @override
    def copy_of_result(self) -> Any:
        return self._future.result()

    @override
    def wait_if_answered(self) -> None:
        """Do nothing: the result needs no decoding."""


def _settle(future: Future[Any], value: Any) -> None:
    """Resolve a future with a value or a Ray error, unless it is already done."""
    with contextlib.suppress(InvalidStateError):
        if isinstance(value, ray.exceptions.RayError):
            of_task: Any = value
            future.set_exception(of_task.as_instanceof_cause() if type(value) is ray.exceptions.RayTaskError else value)
        else:
            future.set_result(value)


class _LocalLink:
    """The dispatcher's ``EnsembleLink`` to a local ensemble. It has a dedicated session, which never expires."""

    def __init__(self, replica: InProcessReplica) -> None:
        self.ensemble = replica.client.boot.ensemble
        self.config = replica.client.boot.config
        self._replica = replica
        self._session = 0
        self._seqs = itertools.count(1)

    def find_site(self) -> str:
        return "local"

    def find_environment(self, job: str) -> None:
        return None

    def call(self, command: Command, *, readonly: bool = False) -> Any:
        if not self._session:
            opening = encode_message(OpenSession(_FOR_EVER_NS, "the dispatcher"))
            self._session = self._decide(Entry(0, secrets.randbits(62) + 1, (), opening))
        seq = next(self._seqs)
        entry = Entry(self._session, seq, ((0, seq - 1),), encode_message(command))
        return unpack(self._replica.read(entry)) if readonly else self._decide(entry)

    def _decide(self, entry: Entry) -> Any:
        replies = self._replica.decide(entry)
        return unpack(next(reply for reply in replies if (reply.session, reply.seq) == (entry.session, entry.seq)))


class LocalTasks:
    """The dispatchers of one ``local()`` block, and their ``Backend``."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.crashes = CrashCounts()  # The dispatcher's backend must have these, though nothing crashes here.
        #: The dispatchers, and their stores of submitted calls' refs, by ensemble and Ray job.
        self._dispatchers: dict[tuple[str, str], Dispatcher] = {}
        self._ref_stores: dict[tuple[str, str], RefStore] = {}
        #: The tasks, refs and actors that were pickled by identity, by their keys. They live until ``local()`` ends.
        self._tasks: dict[bytes, Any] = {}
        self._refs: dict[str, Any] = {}
        self._actors: dict[bytes, LocalActor] = {}
        #: The tasks to run. None stops a thread.
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._n_threads = 0
        self._is_closed = False
        # The clock asks whether a call is running, so that ``advance`` can wait for it.
        clock.has_work = lambda: any(dispatcher.is_busy for dispatcher in self._dispatchers.copy().values())

    @contextlib.contextmanager
    def replacing_ray(self) -> Iterator[None]:
        """Patch the picklers so that tasks, refs and local actors are pickled by identity, and patch ``ray.kill``.

        On exit, kill all local actors and stop the worker threads.
        """
        # ``of_ray`` holds each pickler's hooks into Ray. ``deposit`` keeps refs alive, which local refs do not need.
        for_tasks = remote_code.TaskFunctions(parts_of, self._dump_task, self.load_task)
        for_refs = ray_refs.RefFunctions(self.describe, self.rebuild, deposit=lambda *_: None)
        for_actors = ray_actors.RayFunctions(fields_of, self.load_actor, failed_call)
        try:
            with (
                mock.patch.object(remote_code, "of_ray", for_tasks),
                mock.patch.object(ray_refs, "of_ray", for_refs),
                mock.patch.object(ray_actors, "of_ray", for_actors),
                mock.patch.object(ray, "kill", partial(_kill, ray.kill)),
            ):
                yield
        finally:
            self._is_closed = True
            for actor in list(self._actors.values()):
                actor.concoord_kill(no_restart=True)
            for _ in range(_THREADS):
                self._work.put(None)

    def wake(self, replica: InProcessReplica, job: str) -> None:
        """Wake a Ray job's dispatcher to fetch its pending requests, starting the dispatcher on first use."""
        key = replica.client.boot.ensemble, job
        dispatcher = self._dispatchers.get(key)  # Its thread removes it when the ensemble ends.
        if dispatcher is None:
            self._ref_stores[key] = RefStore()
            dispatcher = self._dispatchers[key] = Dispatcher(job, _LocalLink(replica), self._ref_stores[key], self)
            threading.Thread(target=self._serve, args=(replica, key), name="concoord-dispatcher", daemon=True).start()
        dispatcher.wake()

    def _serve(self, replica: InProcessReplica, key: tuple[str, str]) -> None:
        while not (self._is_closed or replica.client.is_closed):
            self._dispatchers[key].run_once()
        del self._dispatchers[key]

    # Tasks.

    def _dump_task(self, task: Any) -> bytes:
        code = b"%d" % id(task)
        self._tasks[code] = task
        return code

    def load_task(self, code: bytes) -> Any:
        """Return the test's original task, given the key that ``_dump_task`` produced."""
        return self._tasks[code]

    def submit(self, callee: Any, args: Any, kwargs: Any, options: dict[str, Any]) -> Any:
        """Submit a call for the dispatcher: run a task on a thread, create a local actor, or call an actor."""
        chosen = callee.options(**options) if options else callee  # Ray validates the options.
        if type(chosen) is LocalMethod:
            return chosen.remote(*args, **kwargs)
        if not remote_code.is_task_of_ray(type(callee)):  # A real actor's method. Ray does not know local refs.
            return _call_with_values(chosen.remote, args, kwargs)
        function, options = parts_of(chosen)  # The plain function or class inside the ``@ray.remote`` wrapper.
        if isinstance(function, type):
            actor = LocalActor(function, args, kwargs, options, TaskHelpers(self._new_refs, _run_task, _settle))
            self._actors[actor.concoord_id()] = actor
            return actor
        refs = self._new_refs(options.get("num_returns") or 1)  # The ``siblings`` of each ref are the futures of all.
        self._work.put(partial(_run_task, function, args, kwargs, options, refs[0].siblings))
        if self._n_threads < _THREADS:
            self._n_threads += 1
            threading.Thread(target=self._run_tasks, name="concoord-task", daemon=True).start()
        return refs

    def cancel(self, ref: Any, **keywords: bool) -> None:
        """Cancel a local call, or the call of a real actor."""
        if isinstance(ref, LocalRef):
            ref.cancel()  # The block may have ended, and ``ray.cancel`` would then start Ray.
        else:
            ray.cancel(ref, **keywords)

    def _new_refs(self, count: int) -> list[LocalTaskRef]:
        refs = [LocalTaskRef(self._clock) for _ in range(count)]
        futures = [ref.future() for ref in refs]
        for ref in refs:
            ref.siblings = futures
        return refs

    def _run_tasks(self) -> None:
        while (run := self._work.get()) is not None and not self._is_closed:
            run()

    # Actors.

    def load_actor(self, cluster: str, data: bytes) -> Any:
        """Return the handle of a local actor, or of a real one."""
        return self._actors.get(data) if cluster == LOCAL else handle_of(cluster, data)

    def kill(self, actor: Any, *, no_restart: bool) -> None:
        """Kill a local actor, or a real one."""
        _kill(ray.kill, actor, no_restart=no_restart)

    def is_dead(self, actor: LocalActor) -> bool:
        """Return whether a local actor is permanently dead."""
        return actor.concoord_is_dead()

    # Refs.

    def put(self, value: Any) -> LocalTaskRef:
        """Return a ref that is already resolved with a value or a Ray error."""
        ref = LocalTaskRef(self._clock)
        _settle(ref.future(), value)
        return ref

    def measure(self, ref: Any, then: Callable[[int], None]) -> None:
        """Report every result's size as 0. The result is already in this process, and is measured when pickled."""
        ref.future().add_done_callback(lambda _: then(0))

    def fetch(self, ref: Any, then: Callable[[Future[Any]], None]) -> None:
        """Call ``then`` with the future of a ref, once that future is done."""
        ref.future().add_done_callback(then)

    def flush(self) -> None:
        """Do nothing: a local task can be cancelled at any moment."""

    def describe(self, ref: Any) -> SentRef:
        """Return a ref as the replica stores it."""
        key = str(RefKey("", "", ref.hex()))
        self._refs[key] = ref
        return SentRef(key, RefResult(ResultKind.STORED, b"", key))

    def rebuild(self, sent: SentRef) -> Any:
        """Unpickle a ref that a method has returned or passed on. ``sent`` has its key, and its result if there is one.

        If the ref is unknown here and has no result yet, return a new ref that resolves when the dispatcher's ref does.
        """
        if sent.key in self._refs:
            return self._refs[sent.key]
        if sent.result is not None:
            return self.put(value_of(sent.result))
        job, ensemble, _ = RefKey.parse(sent.key)
        ref = self._refs[sent.key] = LocalTaskRef(self._clock)

        def follow(found: Any) -> None:
            source = self.put(lost_error(sent.key)) if found is None else found
            source.future().add_done_callback(lambda done: _settle(ref.future(), done.exception() or done.result()))

        if (submitted := self._ref_stores[ensemble, job].get(sent.key)) is not None:
            follow(submitted)  # Follow it now: this may be the dispatcher's thread, about to block on the ref.
        self._dispatchers[ensemble, job].hand_out(sent.key, follow)  # Calls back with the ref, or None if it is lost.
        return ref


def _kill(original: Callable[..., None], actor: Any, *, no_restart: bool = True) -> None:
    if type(actor) is AwaitedActor:
        actor = actor.concoord_handle()
    if type(actor) is LocalActor:
        actor.concoord_kill(no_restart=no_restart)
    else:
        original(actor, no_restart=no_restart)


def _call_with_values(function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    def fill(argument: Any) -> Any:
        return argument.future().result() if isinstance(argument, ray.ObjectRef) else argument

    return function(*map(fill, args), **{name: fill(argument) for name, argument in kwargs.items()})


def _run_task(function: Any, args: Any, kwargs: Any, options: dict[str, Any], futures: list[Future[Any]]) -> None:
    """Run a task, retrying as Ray's options specify, and resolve ``futures`` with its results or its error."""
    retried = options.get("retry_exceptions") or ()
    retries = options.get("max_retries", TASK_RETRIES)
    while not futures[0].done():  # A cancellation ends the retries.
        try:
            returned = _call_with_values(function, args, kwargs)
            outcomes = list(zip(futures, [returned] if len(futures) == 1 else returned, strict=True))
        except BaseException as error:  # The task may raise anything.
            if retries and isinstance(error, Exception if retried is True else tuple(retried)):
                retries -= 1  # -1 never reaches 0: as in Ray, it means unlimited retries.
                continue
            cause = error.cause if isinstance(error, ray.exceptions.RayTaskError) else error  # Ray does not nest these.
            failure = ray.exceptions.RayTaskError(function.__name__, traceback.format_exc(), cause)
            outcomes = [(future, failure) for future in futures]
        for future, outcome in outcomes:
            _settle(future, outcome)
