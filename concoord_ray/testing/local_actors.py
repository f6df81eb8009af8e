"""Thread-based emulation of the Ray actors that replicated methods create in an in-process test ensemble.

Each actor is an instance of the test's class. As in Ray, a plain actor runs one call at a time, in order, and an async
actor has an event loop. The supported Ray options are ``max_concurrency``, ``num_returns``, and ``max_restarts`` after
a ``ray.kill`` with ``no_restart=False``.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import queue
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

import ray

from concoord_ray.on_ray.dispatcher.created_actors import died
from concoord_ray.runtime.pickling.interface.values import ActorHandle
from concoord_ray.runtime.ray_objects.ray_actors import is_method_name

#: Replaces the cluster's name in the handle of a local actor.
LOCAL = "local"
#: Ray's default for the ``max_concurrency`` of an async actor.
_ASYNC_CALLS = 1000
#: The methods that Ray adds to every actor.
_METHODS_OF_RAY = ("__ray_ready__", "__ray_terminate__")


class TaskHelpers(NamedTuple):
    """The functions of ``local_tasks`` that actors need too."""

    #: Returns the given number of new refs, for the results of one call.
    new_refs: Callable[[int], list[Any]]
    #: Runs a function with its args and kwargs, and resolves the futures with its results or its error.
    run: Callable[[Any, Any, Any, dict[str, Any], list[Future[Any]]], None]
    #: Resolves a future with a value or a Ray error, unless it is already done.
    settle: Callable[[Future[Any], Any], None]


class _Process:
    """One incarnation of an actor: an instance of its class, from construction until it is killed."""

    def __init__(self, cls: type, args: Any, kwargs: Any, options: dict[str, Any], helpers: TaskHelpers):
        """Start constructing the instance on a new thread. For an async actor, also start an event loop."""
        self._helpers = helpers  # Functions shared with ``local_tasks``, which run calls and resolve their futures.
        self._class_name = cls.__name__
        is_async = any(inspect.iscoroutinefunction(member) for _, member in inspect.getmembers(cls))
        self._loop = asyncio.new_event_loop() if is_async else None
        self._max_threads = options.get("max_concurrency") or (_ASYNC_CALLS if is_async else 1)
        self._n_threads = 0
        #: The calls to run. None stops the worker threads.
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._unfinished: set[Future[Any]] = set()  # The results that must fail if the actor dies.
        self._instance: Any = None
        self._is_constructed = threading.Event()
        #: The cause of death, or "" while the actor is alive.
        self.death = ""
        if self._loop is not None:
            _start_thread(self._run_loop, self._loop)
        _start_thread(self._construct, cls, args, kwargs)

    def _construct(self, cls: type, args: Any, kwargs: Any) -> None:
        def construct(*values: Any, **keywords: Any) -> None:
            self._instance = self._invoke(outcome, cls, *values, **keywords)

        outcome: Future[Any] = Future()
        self._helpers.run(construct, args, kwargs, {}, [outcome])
        if (error := outcome.exception()) is not None:
            self.end("".join(["has raised in its constructor:\n", *traceback.format_exception_only(error)]))
        self._is_constructed.set()

    @staticmethod
    def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
        loop.run_forever()
        tasks = asyncio.all_tasks(loop)
        for task in tasks:
            task.cancel()
        if tasks:
            loop.run_until_complete(asyncio.wait(tasks, timeout=1))
        loop.close()

    def _invoke(self, outcome: Future[Any], function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Run a function, on the actor's event loop if it has one. There it is cancelled once ``outcome`` is done."""
        if self._loop is None:
            return function(*args, **kwargs)

        async def on_loop() -> Any:
            returned = function(*args, **kwargs)
            return await returned if inspect.iscoroutine(returned) else returned

        with self._lock:
            if self.death:  # The loop is stopping, and the actor's death fails the call, so no result is needed.
                return None
            running = asyncio.run_coroutine_threadsafe(on_loop(), self._loop)
        outcome.add_done_callback(lambda _: running.cancel())  # ``outcome`` ends early on a cancel or a kill.
        return running.result()

    def call(self, name: str, args: Any, kwargs: Any, futures: list[Future[Any]]) -> None:
        """Queue a method call whose results resolve ``futures``, starting a worker thread if concurrency allows."""

        def method(*values: Any, **keywords: Any) -> Any:
            self._is_constructed.wait()
            if name == "__ray_terminate__" and not self.death:
                self._exit()
            instance = self._instance
            if self.death or name == "__ray_ready__":  # After a death the call fails, and this result is ignored.
                return True
            return self._invoke(futures[0], getattr(instance, name), *values, **keywords)

        method.__name__ = name  # A ``RayTaskError`` names the function.
        with self._lock:
            self._unfinished.update(futures)
            needs_thread = self._n_threads < min(self._max_threads, len(self._unfinished))
            self._n_threads += needs_thread
        for future in futures:
            future.add_done_callback(self._unfinished.discard)
        if self.death:  # Test this after registering the futures, so that a concurrent kill cannot miss them.
            self._fail_calls()
            return
        self._calls.put(partial(self._helpers.run, method, args, kwargs, {}, futures))
        if needs_thread:
            _start_thread(self._run_calls)

    def _exit(self) -> None:
        """Exit gracefully, and release the instance so that its files are closed."""
        try:
            if hasattr(self._instance, "__ray_shutdown__"):
                self._instance.__ray_shutdown__()
        finally:
            self.end("has ended by __ray_terminate__.")
            self._instance = None

    def _run_calls(self) -> None:
        while (run := self._calls.get()) is not None:
            run()
        self._calls.put(None)

    def end(self, how: str) -> None:
        """Mark the actor dead and fail all its calls. A running call continues, since a thread cannot be stopped."""
        with self._lock:
            if self.death:
                return
            self.death = f"The actor {self._class_name} {how}"
            if self._loop is not None:
                self._loop.call_soon_threadsafe(self._loop.stop)
        self._fail_calls()
        self._calls.put(None)

    def _fail_calls(self) -> None:
        for future in self._unfinished.copy():
            self._helpers.settle(future, died(self.death))


def _start_thread(function: Callable[..., None], *args: Any) -> None:
    threading.Thread(target=function, args=args, name="concoord-actor", daemon=True).start()


class LocalActor:
    """The handle of a local actor, for the test and its tasks. Any public name may be a method of the actor."""

    def __init__(self, cls: type, args: Any, kwargs: Any, options: dict[str, Any], helpers: TaskHelpers):
        self._class = cls
        self._helpers = helpers
        self._actor_id = os.urandom(16)
        self._restarts = options.get("max_restarts") or 0
        self._start = partial(_Process, cls, args, kwargs, options, helpers)
        self._process = self._start()

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Let ``isinstance(handle, ray.actor.ActorHandle)`` be true."""
        return ray.actor.ActorHandle

    def __repr__(self) -> str:
        return f"Actor({self._class.__name__}, {self._actor_id.hex()})"

    def __reduce__(self) -> tuple[Any, ...]:
        return ActorHandle, (self._actor_id, self._class.__name__, LOCAL, self._actor_id)

    def __getattr__(self, name: str) -> LocalMethod:
        if not is_method_name(name) or not (name in _METHODS_OF_RAY or callable(getattr(self._class, name, None))):
            raise AttributeError(f"The actor {self._class.__name__} has no method {name!r}.")
        return LocalMethod(self, name)

    def concoord_id(self) -> bytes:
        """Return the actor's id."""
        return self._actor_id

    def concoord_is_dead(self) -> bool:
        """Return whether the actor is permanently dead."""
        return bool(self._process.death)

    def concoord_kill(self, *, no_restart: bool) -> None:
        """Implement ``ray.kill``, restarting the actor if that is allowed."""
        process = self._process
        if not no_restart and self._restarts and not process.death:
            self._restarts -= 1
            self._process = self._start()
        process.end("was killed by ray.kill.")


class LocalMethod(NamedTuple):
    """A method of a ``LocalActor``."""

    actor: LocalActor
    name: str
    n_results: int = 1

    def options(self, *, num_returns: int = 1, **_: Any) -> LocalMethod:
        """Return the method with Ray's options."""
        return self._replace(n_results=max(1, num_returns))

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Call the method, and return its ref or refs."""
        refs = self.actor._helpers.new_refs(self.n_results)
        self.actor._process.call(self.name, args, kwargs, [ref.future() for ref in refs])
        return refs[0] if self.n_results == 1 else refs
