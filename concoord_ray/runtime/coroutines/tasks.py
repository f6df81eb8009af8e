"""Picklable asyncio tasks and futures for async methods, and the parked calls that wait for those tasks.

Each call of an async method is a task, whose first step runs at once. A task runs a chain of *frames*: picklable
coroutines, whose ``position`` is 0 until they start, and whose ``awaited`` is None unless they are suspended. If the
task suspends, the call is *parked* (left unanswered) in its object's ``Tasks``, and gets its reply in the step in which
the task ends. An await is *refused*, and raises TypeError, if a frame would not be picklable there (``frame_values``).
An object's futures and tasks are numbered in order of creation, and a call is identified by the number of its task.

Invariants:

- Between commands, every frame of an unfinished task is suspended or unstarted, and can be pickled.
- A task is in ``Tasks.pending`` exactly until it ends.
- A call that is cancelled, or times out, leaves its queue at once, like any other. Its task then gets CancelledError.

**A caller's cancellation** also propagates to the outgoing calls whose refs the task awaits. It follows asyncio's
rules: ``gather`` and ``TaskGroup`` propagate it, and ``shield`` does not. But a ``wait_for`` that times out cancels the
same awaits, and must leave their calls running. To tell the two apart, each task that a caller's cancellation reaches
is tagged with a ``_CallersCancellation``, and passes the tag on to whatever it cancels.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextvars import Context, copy_context
from types import CoroutineType
from typing import Any, NamedTuple, NoReturn, cast

from typing_extensions import override

from concoord_ray.errors import CallCancelled, Overloaded, inner
from concoord_ray.protocol.commands import CallKey
from concoord_ray.protocol.execution_marker import MADE_PER_TIMEOUT, MARKER
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import CallContext, current, entered
from concoord_ray.runtime.coroutines import asyncio_private
from concoord_ray.runtime.coroutines.asyncio_private import NativeFuture
from concoord_ray.runtime.coroutines.call_queue import CallQueue
from concoord_ray.runtime.coroutines.frame_values import RefusedAwait, make_context_picklable, make_frames_picklable
from concoord_ray.runtime.coroutines.frames import (
    NEXT_ITERATION,
    Frame,
    awaited_definitions,
    frame_for,
    run_to_end,
    users_frame,
)
from concoord_ray.runtime.coroutines.loop import LOOP, Callback, Owned, refuse_foreign_task, running
from concoord_ray.runtime.coroutines.refused_awaits import withdraw
from concoord_ray.runtime.primitives import Primitive, Waiter
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory
from concoord_ray.runtime.waiting import Raised, WaitQueue

#: The maximum number of tasks per object. Tasks that each start two more would otherwise exhaust memory.
_MAX_TASKS = 500_000


@stored("CallersCancellation")
class _CallersCancellation(NamedTuple):
    """Tags a task that is being cancelled because a caller has cancelled its call."""

    #: The number of the call's task.
    call: int
    #: The number of the object's newest future at that moment. Later futures belong to the task's cleanup.
    last_number: int


@stored("Future", version=2)
class Future(NativeFuture[Any]):
    """A future that hashes by a number and not by its address, so that a set of them has one order on all replicas."""

    number: int
    #: While the future is pending: the ref for whose value it waits, if a caller's cancellation may reach that.
    ref: Any = None

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Make ``isinstance(future, asyncio.Future)`` true, even if a library has rebound that name."""
        return asyncio.Future

    @override
    def __hash__(self) -> int:
        return self.number

    @override
    def cancel(self, msg: Any = None) -> bool:
        was_pending = super().cancel(msg)
        if (ref := self.ref) is not None:
            self.ref = None
            if ref.starter == self._cancelled_call():
                ref.cancel_unless_needed()
        return was_pending

    def _cancelled_call(self) -> int:
        """Return the number of the call whose cancellation the running task propagates to this future, or else 0."""
        cause: _CallersCancellation | None = getattr(asyncio.current_task(LOOP), "cancellation", None)
        return cause.call if cause is not None and self.number <= cause.last_number else 0

    def wakes_other_than(self, ref: object) -> bool:
        """Return whether the future has a callback other than the ref's. After an ``asyncio.wait``, it has none."""
        callbacks = asyncio_private.waking_callbacks(self)
        return any(getattr(callback, "__self__", None) is not ref for callback in callbacks)

    @override
    def add_done_callback(self, fn: Any, /, *, context: Context | None = None) -> None:
        # With ``eager_start=True``, a native task has run its first step without the loop, and is first seen here.
        refuse_foreign_task(getattr(fn, "__self__", None))
        super().add_done_callback(fn, context=copy_context() if context is None else context)

    @override
    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.number} {asyncio_private.state_of(self).state.lower()}>"


@stored("AcquireFuture")
class AcquireFuture(Future):
    """A future of a call that acquires something. A result that no code looks at can go back (``outgoing.mailbox``)."""

    #: Whether an ``asyncio.wait`` has ended without this future.
    was_left = False
    #: The ref whose result the future got while nothing waited for it, until some code looks.
    unclaimed: Any = None

    def _claim(self) -> None:
        if self.unclaimed is not None:
            self.unclaimed.claim()

    @override
    def done(self) -> bool:
        self._claim()
        return super().done()

    @override
    def result(self) -> Any:
        self._claim()
        return super().result()

    @override
    def exception(self) -> BaseException | None:
        self._claim()
        return super().exception()

    @override
    def add_done_callback(self, fn: Any, /, *, context: Context | None = None) -> None:
        self._claim()
        super().add_done_callback(fn, context=context)

    @override
    def remove_done_callback(self, fn: Any, /) -> int:
        self.was_left = True
        return super().remove_done_callback(fn)

    @override
    def __await__(self) -> Generator[Any, None, Any]:
        self._claim()
        return super().__await__()

    __iter__ = __await__


@stored("Task", version=2)
class Task(Future, Owned):
    """Runs a coroutine. It has the methods of ``asyncio.Task``, and follows it step by step."""

    owner: Tasks
    #: The future that the innermost frame awaits.
    _waiting: Any = None
    _must_cancel = False
    _message: Any = None
    _n_cancels = 0
    cancellation: _CallersCancellation | None = None
    _name: str | None = None
    #: The number of consecutive steps that have ended in ``sleep(0)``.
    n_spins = 0
    #: The futures of the ``asyncio.wait`` calls that were waiting for this task when it failed.
    _waits: Sequence[Any] = ()
    #: The values of the context variables. Most tasks have none, and then keep no context between two steps.
    context: Context | None = None
    #: The number of consecutive refused awaits.
    _n_refusals = 0
    #: The futures and tasks that the current step has created. It exists only during a step.
    new_futures: list[Future]

    def __init__(self, owner: Tasks, coroutine: Any, method: str) -> None:
        """Convert the coroutine to a frame if possible, inherit the context variables, and register with ``owner``."""
        super().__init__(loop=LOOP)
        self.owner = owner
        self.number = owner.next_number()  # Also its hash, so that sets of tasks have one order on all replicas.
        #: The method that was called, or the function that was started.
        self.method = method
        #: The number of the call that has started this task, perhaps through other tasks; 0 if none has.
        self.starter = 0
        #: The outermost frame, or a coroutine that cannot be suspended. None once the task has ended.
        self.coroutine: Any = frame_for(coroutine) or coroutine
        if inherited := copy_context():  # Most tasks have no context variables, and then store no context.
            self.context = inherited
        owner.pending[self.number] = self

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Make ``isinstance(task, asyncio.Task)`` true. That class is written in C, and cannot be pickled."""
        return asyncio.Task

    @property
    def frames(self) -> list[Frame]:
        """The frames, the outermost first."""
        return list(self.coroutine.chain()) if type(self.coroutine) is Frame else []

    @property
    def location(self) -> str:
        """The innermost await outside of asyncio and the like, as "Class.method at file:line"."""
        frames = self.frames
        return users_frame(frames).location if frames else self.method

    def dependants(self) -> Iterator[Task]:
        """Yield the tasks in this task's ``TaskGroup``s, and the tasks that it awaits through ``wait_for``."""
        for frame in self.frames:
            is_wait_for = frame.definition.is_of_asyncio and frame.definition.code.co_name == "wait_for"
            for value in (*frame.variables().values(), *frame.saved.values()):
                if is_wait_for:
                    yield from _tasks_behind(value)
                yield from asyncio_private.tasks_in_group(value, self)

    def awaited_tasks(self) -> Iterator[Task]:
        """Yield the ``dependants``, the tasks that this task awaits, and those that its variables hold for later."""
        yield from self.dependants()
        yield from _tasks_behind(self._waiting)
        for frame in self.frames:
            for value in (*frame.variables().values(), *frame.saved.values()):
                items = value.values() if type(value) is dict else value if type(value) in (list, set, tuple) else ()
                yield from (task for each in (value, *items) for task in _tasks_behind(each))

    def get_coro(self) -> NoReturn:
        """Raise TypeError, since a frame has replaced the coroutine."""
        raise TypeError(
            "A replicated method cannot use Task.get_coro(), since its tasks keep no coroutine. Use get_name() to tell "
            "tasks apart."
        )

    def get_name(self) -> str:
        """Return the task's name."""
        return f"Task-{self.number}" if self._name is None else self._name

    def set_name(self, name: object) -> None:
        """Set the task's name."""
        self._name = str(name)

    @override
    def set_result(self, result: Any) -> None:
        raise RuntimeError("Task does not support set_result operation")

    @override
    def set_exception(self, exception: Any) -> None:
        raise RuntimeError("Task does not support set_exception operation")

    @override
    def cancel(self, msg: Any = None) -> bool:
        call = self._cancelled_call()
        return self.cancel_with_call(call, msg) if call else self._cancel(msg)

    def cancel_with_call(self, call: int, msg: Any = None) -> bool:
        """Cancel this task because a caller has cancelled its call, and tag the task. ``call`` is the call's number."""
        # The tag records the latest future's number, so that outgoing calls made later, by the task's cleanup, are not
        # cancelled. So keep the first tag if the call is cancelled again, as when a retry with its idempotency key
        # times out too.
        if self.cancellation is None or self.cancellation.call != call:
            self.cancellation = _CallersCancellation(call, self.owner.last_number)
        # Become the current task, so that the awaited future finds the tag when it is cancelled.
        with running():
            outer = asyncio_private.swap_current_task(LOOP, self)
            try:
                return self._cancel(msg)
            finally:
                asyncio_private.swap_current_task(LOOP, outer)

    def _cancel(self, msg: Any) -> bool:
        """Cancel the awaited future, or if that is impossible, have the next step raise CancelledError."""
        if self.done():
            return False
        current().effects.check_tasks_writable()  # Raises in a ``@readonly`` method.
        self._n_cancels += 1
        for frame in self.frames:
            frame.refusal = ""  # Otherwise a refused await would raise TypeError instead of CancelledError.
        if self._waiting is None or not self._waiting.cancel(msg=msg):
            self._must_cancel = True
            self._message = msg
        return True

    def cancelling(self) -> int:
        """Return the number of calls of ``cancel``, less those of ``uncancel``."""
        return self._n_cancels

    def uncancel(self) -> int:
        """Undo one call of ``cancel``, and return ``cancelling()``."""
        self._n_cancels = max(0, self._n_cancels - 1)
        if not self._n_cancels and asyncio_private.UNCANCEL_RESCINDS:
            self._must_cancel = False
        return self._n_cancels

    def interrupt(self, message: str) -> None:
        """Cancel the task, without relying on the future that it awaits to wake it."""
        self.cancel(message)
        if self._waiting is not None and self._waiting.remove_done_callback(self.step):
            self._must_cancel = True
            self._message = message
            LOOP.call_soon(self.step)

    def report_failure_soon(self, _ended_wait: object = None) -> None:
        """Report in the next iteration, since ``wait_for`` and ``as_completed`` take two to retrieve an exception."""
        LOOP.call_soon(self.report_failure)

    def report_failure(self) -> None:
        """Raise the task's exception if it is still unretrieved. This runs as a callback, whose errors are reported.

        Any ``asyncio.wait`` for the task has to end first, since its caller cannot retrieve the exception earlier.
        """
        self._waits = [wait for wait in self._waits if not wait.done()]
        if self._waits:
            self._waits[0].add_done_callback(self.report_failure_soon)
        elif asyncio_private.is_unretrieved(self):
            self.result()

    def step(self, _awaited: object = None) -> None:
        """Run the task until it ends or suspends, delivering any pending cancellation, as ``asyncio.Task`` does."""
        # ``gather`` ends with its first cancelled branch. Yield until the other branches have cancelled their outgoing
        # calls too, so that a compensating call from this task's cleanup cannot overtake those cancellations.
        if self.cancellation is not None and _is_unwinding(self._waiting):
            LOOP.call_soon(self.step)
            return
        error = None
        if self._must_cancel:
            self._must_cancel = False
            # If the awaited future is cancelled, it raises CancelledError itself.
            if self._waiting is None or not self._waiting.cancelled():
                error = asyncio.CancelledError(*(() if self._message is None else (self._message,)))
        self._waiting = None
        outer = asyncio_private.swap_current_task(LOOP, self)
        context = Context() if self.context is None else self.context
        self.new_futures = []  # The futures created in this step, so that a refused await can cancel those it started.
        try:
            context.run(self._advance, error, context)
        except asyncio.CancelledError as cancellation:
            NativeFuture.cancel(self, next(iter(cancellation.args), None))
        except BaseException as failure:  # User code may raise anything.
            if is_out_of_memory(failure):  # Other replicas may have enough, so this must not become the outcome.
                raise
            # The failure is not reported as unretrieved while an ``asyncio.wait`` for this task is still pending.
            self._waits = asyncio_private.waits_for(self)
            NativeFuture.set_exception(self, failure)
        finally:
            del self.new_futures
            awaited_definitions.clear()
            asyncio_private.swap_current_task(LOOP, outer)
        if self.done():
            self.coroutine = None
            if self.context is not None:
                del self.context
            self.owner.ended(self)

    def _advance(self, error: BaseException | None, context: Context) -> None:
        """Resume the coroutine, throwing ``error`` into it if given. Then wait for its next await, or set the result.

        If the coroutine suspends with unpicklable values, that await is refused, and the coroutine is resumed again.
        """
        if type(self.coroutine) is not Frame:  # A native coroutine, which cannot be suspended.
            if error is not None:  # The task was cancelled before it started.
                self.coroutine.close()
                raise error
            self._finish(run_to_end(self.coroutine))
            return
        frame = self.coroutine
        if error is not None and not frame.position:  # Also cancelled before it started.
            raise error
        # If the task suspends in this same frame of asyncio again, no user code has run, so its frames need no check.
        in_asyncio = _await_of_asyncio(frame) if frame.position else None
        result = frame.run(error)
        while frame.awaited is not None and (refusal := self._make_picklable(context, in_asyncio)) is not None:
            in_asyncio = None
            self._n_refusals += 1
            withdraw(refusal, self.frames, self.new_futures, self._n_refusals)  # Cancel what the await has started.
            result = frame.run(asyncio.CancelledError())
        if frame.awaited is None:
            self._finish(result)
        else:
            self._wait_for(self.frames[-1].awaited, context)

    def _make_picklable(self, context: Context, was_in_asyncio: Frame | None) -> RefusedAwait | None:
        """Make the task that was just suspended picklable and return None, or return why its await must be refused.

        ``was_in_asyncio`` is the outermost of the asyncio frames in which the task was suspended before this step.
        """
        if context:  # The task has context variables, which must be picklable too.
            retained = make_context_picklable(self.frames, context)
            if isinstance(retained, RefusedAwait):
                return retained
            self.context = retained
        # Skip the check if no user frame has advanced, as when ``notify_all`` wakes a ``wait_for`` that waits again.
        if was_in_asyncio is not None and was_in_asyncio is _await_of_asyncio(self.coroutine):
            return None
        frames = self.frames
        refusal = make_frames_picklable(frames)
        if self._n_refusals and refusal is None and not any(frame.refusal for frame in frames):
            self._n_refusals = 0  # The task has recovered, so reset the backoff for consecutive refusals.
        return refusal

    def _finish(self, result: Any) -> None:
        if self._must_cancel:  # It was cancelled during its last step.
            NativeFuture.cancel(self, self._message)
        else:
            NativeFuture.set_result(self, result)

    def _wait_for(self, awaited: Any, context: Context) -> None:
        """Schedule the next step for when ``awaited`` is ready. If it cannot be awaited, throw an error in instead."""
        self.n_spins = self.n_spins + 1 if awaited is NEXT_ITERATION else 0  # Lets replicas throttle a busy loop.
        if awaited is NEXT_ITERATION:  # A ``sleep(0)``, which yields for one iteration of the loop.
            LOOP.call_soon(self.step)
        elif awaited is self:
            self._advance(RuntimeError(f"Task cannot await on itself: {self!r}"), context)
        elif awaited.get_loop() is not LOOP:
            self._advance(
                TypeError(f"A replicated method cannot await {awaited!r}, which belongs to another event loop."),
                context,
            )
        else:
            awaited.add_done_callback(self.step)
            self._waiting = awaited
            if self._must_cancel and awaited.cancel(msg=self._message):  # Pass on a cancellation made during the step.
                self._must_cancel = False


@stored("CallTask", version=2)
class CallTask(Task):
    """The task of a call."""

    #: Whether the method is marked ``@acquires``, so that the call is cancelled when its caller ends. A saved name.
    takes = False
    #: Whether the call was parked. Until then, ``Tasks.call`` returns its result directly.
    was_parked = False
    #: The call's idempotency key, if it has one and was suspended.
    key: Any = None

    def __init__(self, owner: Tasks, coroutine: Any, method: str) -> None:
        super().__init__(owner, coroutine, method)
        self.starter = self.number
        #: The parked call, plus any retries with its idempotency key. Empty if the caller has ended.
        self.waiters: list[Waiter] = []
        #: The failed tasks that this call has started, and may still await.
        self.failed: list[Task] = []

    def hold_failure(self, task: Task) -> None:
        """Retain a failed task until the call ends. Discard failures already retrieved, as a call may run for days."""
        while self.failed and not asyncio_private.is_unretrieved(self.failed[-1]):
            self.failed.pop()
        self.failed.append(task)

    def set_key(self, key: CallKey) -> None:
        """Register the suspended call under its idempotency key."""
        self.key = key
        self.owner.keyed[key.text] = self

    def outcome(self) -> Any:
        """Return the result of the call, or a ``Raised``. The task must have ended."""
        if self.cancelled():
            reason = asyncio_private.state_of(self).cancel_message or "It has raised asyncio.CancelledError."
            return Raised(CallCancelled(f"The call of {self.method} was cancelled. {reason} {_REMAINS}"))
        error = self.exception()
        return self.result() if error is None else Raised(error)


_REMAINS = "What it did before remains in effect."


@stored("Tasks", version=2)
class Tasks(Primitive):
    """The tasks of one object, and the calls that wait for them."""

    _AFTER_CANCELLATION = "The await at which it was suspended raises CancelledError."
    #: Whether the last upgrade has left a task in older code. Otherwise ``ps`` need not look at the tasks.
    may_run_older_code = False
    #: The object's ``outgoing.outbox.CallOutbox``, once it has called Ray.
    outbox: Any = None
    #: Its ``outgoing.mailbox.Mailbox``, once it has called another object.
    mailbox: Any = None
    #: The calls that wait to start. It is created when ``max_concurrency`` is first checked.
    call_queue: CallQueue | None = None

    def __init__(self, object_id: int) -> None:
        self.object_id = object_id
        #: The tasks that have not ended, by their numbers.
        self.pending: dict[int, Task] = {}
        #: The tasks of the calls with an idempotency key, by its text.
        self.keyed: dict[str, CallTask] = {}
        self._queue = WaitQueue()
        self._last_number = 0

    @property
    def last_number(self) -> int:
        """The number of the newest future or task."""
        return self._last_number

    @property
    def has_cancelled_call(self) -> bool:
        """Whether a call that its caller has cancelled is still cleaning up."""
        return any(type(task) is CallTask and task.cancellation is not None for task in self.pending.values())

    def next_number(self) -> int:
        """Return the number for a new future or task."""
        self._last_number += 1
        if not self._last_number % MADE_PER_TIMEOUT:
            MARKER.extend()
        return self._last_number

    def ensure_call_queue(self, limit: int) -> CallQueue:
        """Return ``call_queue``, and create it at its first use."""
        if self.call_queue is None:
            n_calls = sum(isinstance(task, CallTask) for task in self.pending.values())
            self.call_queue = CallQueue(self, limit, n_calls)
        return self.call_queue

    @staticmethod
    def running() -> Any:
        """Return the task whose step is running; None in a plain method or a callback."""
        return asyncio.current_task(LOOP)

    @staticmethod
    def running_starter() -> int:
        """Return the ``starter`` of the task whose step is running; 0 in a plain method or a callback."""
        return getattr(asyncio.current_task(LOOP), "starter", 0)

    def create_future(self, *, is_acquire: bool = False) -> Future:
        """Return a new future."""
        future = AcquireFuture(loop=LOOP) if is_acquire else Future(loop=LOOP)
        future.number = self.next_number()
        creator: Any = asyncio.current_task(LOOP)
        if isinstance(creator, Task):
            creator.new_futures.append(future)
        else:
            refuse_foreign_task(creator)
        return future

    def create_task(self, coroutine: Any, name: object, context: Context | None) -> Task:
        """Implement ``loop.create_task``: create a picklable task, link it to the current call, and schedule it."""
        wrapped = asyncio_private.awaitable_in(coroutine)  # Set if ``ensure_future`` has wrapped a custom awaitable.
        if hasattr(type(wrapped), "concoord_future"):  # An outgoing call's ref supplies a future, so needs no task.
            coroutine.close()
            return cast("Task", wrapped.concoord_future())
        if not isinstance(coroutine, CoroutineType):
            if wrapped is None:
                raise TypeError(f"a coroutine was expected, got {coroutine!r}")
            coroutine = _await(wrapped)  # Up to Python 3.11, asyncio's own wrapper is a generator.
        if len(self.pending) >= _MAX_TASKS:
            coroutine.close()
            raise inner(Overloaded(f"This object has {_MAX_TASKS} tasks, and can start no more until some end."))
        task = Task(self, coroutine, coroutine.__name__)
        starter: Any = asyncio.current_task(LOOP)
        if isinstance(starter, Task):
            task.starter = starter.starter  # The number of the call that both tasks work for.
            starter.new_futures.append(task)  # To be cancelled if it is part of an await that gets refused.
        if context is not None:
            task.context = context
        if name is not None:
            task.set_name(name)
        LOOP.call_soon(task.step)
        return task

    def call(self, coroutine: Any, *, takes: bool) -> Any:
        """Run the first step of the current call's coroutine, and return its result, or ``PARKED`` if it suspends.

        If the call cannot be parked, because too many calls wait or it has no caller, the task is cancelled. ``takes``
        says that the method is marked ``@acquires``, so that its task is also cancelled if the caller exits.
        """
        task = CallTask(self, coroutine, current().method)
        task.takes = takes
        if self.call_queue is not None:
            self.call_queue.on_task_start()  # Count the call towards ``max_concurrency``.
        with running():
            task.step()
        if not task.done():
            try:
                return self.park(task)
            except (Overloaded, RuntimeError) as error:
                # Run the loop's ready callbacks, which may finish the task without parking, as for
                # ``wait_for(queue.get(), 1)`` with an item ready.
                current().effects.run_callbacks()
                if task.cancel():  # False if the callbacks have finished the task.
                    # Overloaded normally means "no effect". The method has started, so flag it as raised from inside.
                    raise (inner(error) if type(error) is Overloaded else error) from None
        outcome = task.outcome()
        if type(outcome) is Raised:
            raise outcome.error
        return outcome

    def park(self, task: CallTask) -> Any:
        """Park the current call until a task ends, and return ``PARKED``. Raises Overloaded."""
        parked = self._queue.park_unchecked(self, payload=task)
        task.was_parked = True
        task.waiters.append(next(reversed(self._queue)))
        return parked

    def waiter_of(self, task: Task) -> Waiter | None:
        """Return the parked call that started a task, directly or indirectly, or None if that call no longer waits."""
        starter = self.pending.get(task.starter)
        return starter.waiters[-1] if isinstance(starter, CallTask) and starter.waiters else None

    def ended(self, task: Task) -> None:
        """Unregister a finished task, reply to its parked calls, and arrange to report unretrieved exceptions.

        While the call that started a failed task is running, it may still await that task, so the report is deferred.
        """
        del self.pending[task.number]
        failed = []
        if isinstance(task, CallTask):
            failed += task.failed  # The reports that were deferred until this call's end.
            self._answer(task)
            if self.call_queue is not None:
                self.call_queue.note_end()  # Admit the next call that waits because of ``max_concurrency``.
        if asyncio_private.is_unretrieved(task):
            starter = self.pending.get(task.starter)
            if isinstance(starter, CallTask):
                starter.hold_failure(task)
            else:
                failed.append(task)
        for other in failed:  # The task's done callbacks run first, and may retrieve the exception.
            LOOP.call_soon(other.report_failure_soon)

    def _answer(self, task: CallTask) -> None:
        """Reply to the parked calls of a finished task, and store its outcome under its idempotency key, if any."""
        effects = current().effects
        if not task.was_parked:
            task.outcome()  # Mark any exception as retrieved, since ``call`` raises it to the caller directly.
        for waiter in filter(effects.is_parked, task.waiters):  # The call, and any retries with its key.
            self._queue.remove(waiter)
            effects.answer(waiter, task.outcome())
        task.waiters = []
        if task.key is not None:
            del self.keyed[task.key.text]
            effects.store_result(self.object_id, task.method, task.key, task.outcome())

    # The hooks of the wait queue.

    @override
    def _wait_queues(self) -> Iterable[WaitQueue]:
        return (self._queue,)

    @override
    def _is_acquiring(self, waiter: Waiter) -> bool:
        return bool(waiter.note.takes)

    @override
    def _outlives_caller(self, waiter: Waiter) -> bool:
        return not waiter.note.takes

    @override
    def _gone(self, waiter: Waiter) -> None:
        task: CallTask = waiter.note
        self._forget(waiter)
        if not task.waiters:
            with entered(CallContext(current().effects, 0, 0, "", self.object_id)):
                task.cancel_with_call(task.number)

    @override
    def _quarantined(self, waiter: Waiter) -> None:
        """Cancel the task, but not its outgoing calls. One object's fault must not stop work in other objects."""
        task: CallTask = waiter.note
        self._forget(waiter)
        if not task.waiters:
            with entered(CallContext(current().effects, 0, 0, "", self.object_id)):
                task.cancel()

    @override
    def _abandoned(self, waiter: Waiter) -> None:
        """Let the task continue without its caller, as a Ray actor does, unless the call acquires something."""
        if waiter.note.takes:
            self._gone(waiter)
        else:
            self._forget(waiter)

    @override
    def _label_of(self, waiter: Waiter) -> str:
        return f"suspended in {waiter.note.location}"

    @staticmethod
    def _forget(waiter: Waiter) -> None:
        waiter.note.waiters = [other for other in waiter.note.waiters if other is not waiter]


def _tasks_behind(future: Any) -> Iterator[Task]:
    """Yield a future if it is a task, or the tasks among its branches if it is a ``gather`` future."""
    if isinstance(future, Task):
        yield future
    for branch in asyncio_private.children_of(future):
        yield from _tasks_behind(branch)


def _is_unwinding(future: Any) -> bool:
    """Return whether a task behind ``future``, or a descendant, has yet to propagate a caller's cancellation."""
    for task in _tasks_behind(future):
        if task.done() or task.cancellation is None or task.n_spins:  # A task in ``sleep(0)`` has already run.
            continue
        is_ready = task._waiting is None or task._waiting.done()
        if is_ready or any(map(_is_unwinding, (task._waiting, *task.dependants()))):
            return True
    return False


def _await_of_asyncio(frame: Frame) -> Frame | None:
    """Return the outermost frame of the run of asyncio frames that ends a chain, or None if it ends in other code."""
    first = None
    while type(frame) is Frame:  # Every step runs this twice, and ``Frame.chain`` would take twice as long.
        if not frame.definition.is_of_asyncio:
            first = None
        elif first is None:
            first = frame
        frame = frame.awaited
    return first


async def _await(awaitable: Any) -> Any:
    return await awaitable


def task_of(callback: Callback) -> Task | None:
    """Return the task whose step a callback is, if it is one."""
    receiver = getattr(callback.function, "__self__", None)
    return receiver if isinstance(receiver, Task) else None
