"""Tasks, and the calls that wait for them. This is all that the wait queue sees of async methods.

The call of an async method is a task. Its first step runs at once. If the task is then suspended, the call is parked in
its object's ``Tasks``, and is answered in the step in which the task ends.

Invariants:

- Between two commands, every frame of a task that has not ended is suspended or new, and can be pickled.
- A task is in ``Tasks.pending`` exactly until it ends.
- A call that is cancelled, or times out, leaves its queue at once, like any other. Its task then gets CancelledError.

**A caller's cancellation** also reaches the calls whose refs the task awaits. asyncio finds the way there: ``gather``
and a ``TaskGroup`` pass a cancellation on, and ``shield`` does not. But a ``wait_for`` that times out cancels the same
awaits, and must leave their calls running. So each task that the caller's cancellation reaches gets a
``_CallersCancellation``, and passes it on to what it cancels in turn.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextvars import Context, copy_context
from types import CoroutineType
from typing import Any, NamedTuple, NoReturn, cast

from typing_extensions import override

from concoord_ray.errors import CallCancelled, Overloaded, inner
from concoord_ray.protocol.commands import CallKey
from concoord_ray.protocol.execution_marker import MADE_PER_TIMEOUT, MARKER
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import CallContext, Primitive, Waiter, current, entered
from concoord_ray.runtime.coroutines import asyncio_private
from concoord_ray.runtime.coroutines.asyncio_private import NativeFuture
from concoord_ray.runtime.coroutines.call_queue import CallQueue
from concoord_ray.runtime.coroutines.frames import TURN, Frame, frame_for, run_to_end, users_frame
from concoord_ray.runtime.coroutines.kept_values import RefusedAwait, keep_context, keep_values
from concoord_ray.runtime.coroutines.loop import LOOP, Callback, Owned, refuse_foreign_task, running
from concoord_ray.runtime.coroutines.refused_awaits import withdraw
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory
from concoord_ray.runtime.waiting import Raised, WaitQueue

#: The most tasks of one object. Tasks that each start two more would otherwise take all memory.
_MOST_TASKS = 500_000


@stored("CallersCancellation")
class _CallersCancellation(NamedTuple):
    """Says that a task is cancelled because a caller has cancelled its call."""

    #: The number of the call's task.
    call: int
    #: The number of the object's newest future at that moment. Later ones belong to the task's cleanup.
    last_number: int


@stored("Future", version=2)
class Future(NativeFuture[Any]):
    """A future that hashes by a number and not by its address, so that a set of them has one order on all replicas."""

    number: int
    #: While the future is pending: the ref for whose value it waits, if a caller's cancellation may reach that.
    ref: Any = None

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Let ``isinstance(future, asyncio.Future)`` be true, even if a library has rebound that name."""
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
        """Return the number of the call whose cancellation the running task passes on to this future; or else 0."""
        cause: _CallersCancellation | None = getattr(asyncio.current_task(LOOP), "cancellation", None)
        return cause.call if cause is not None and self.number <= cause.last_number else 0

    def wakes_other_than(self, ref: object) -> bool:
        """Return whether anything but a ref's own callback waits. After an ``asyncio.wait``, nothing does."""
        callbacks = asyncio_private.waking_callbacks(self)
        return any(getattr(callback, "__self__", None) is not ref for callback in callbacks)

    @override
    def add_done_callback(self, fn: Any, /, *, context: Context | None = None) -> None:
        # With ``eager_start=True``, such a task has taken its first step without the loop.
        refuse_foreign_task(getattr(fn, "__self__", None))
        super().add_done_callback(fn, context=copy_context() if context is None else context)

    @override
    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.number} {asyncio_private.state_of(self).state.lower()}>"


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
    #: How many of the task's last steps have ended in ``sleep(0)``.
    n_spins = 0
    #: The ``asyncio_private.waits_for`` of the task at the moment at which it has failed.
    _waits: Sequence[Any] = ()
    #: The values of the context variables. Most tasks have none, and then keep no context between two steps.
    context: Context | None = None
    #: How many awaits were refused since the task last waited in the ordinary way.
    _n_refusals = 0
    #: During a step: the futures and tasks that it has made.
    new_futures: list[Future]

    def __init__(self, owner: Tasks, coroutine: Any, method: str) -> None:
        super().__init__(loop=LOOP)
        self.owner = owner
        self.number = owner.next_number()
        #: The method that was called, or the function that was started.
        self.method = method
        #: The number of the call that has started this task, perhaps through other tasks; 0 if none has.
        self.starter = 0
        #: The outermost frame, or a coroutine that cannot be suspended. None once the task has ended.
        self.coroutine: Any = frame_for(coroutine) or coroutine
        if inherited := copy_context():
            self.context = inherited
        owner.pending[self.number] = self

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Let ``isinstance(task, asyncio.Task)`` be true. That class is written in C, and cannot be pickled."""
        return asyncio.Task

    @property
    def frames(self) -> list[Frame]:
        """The frames, the outermost first."""
        return list(self.coroutine.chain()) if type(self.coroutine) is Frame else []

    @property
    def place(self) -> str:
        """The innermost await outside of asyncio and the like, as "Class.method at file:line"."""
        frames = self.frames
        return users_frame(frames).place if frames else self.method

    def dependants(self) -> Iterator[Task]:
        """Yield the tasks of this one's ``TaskGroup``s, and those for which it waits in ``wait_for``."""
        for frame in self.frames:
            is_wait_for = frame.definition.is_of_asyncio and frame.definition.code.co_name == "wait_for"
            for value in (*frame.variables().values(), *frame.saved.values()):
                if is_wait_for:
                    yield from _tasks_behind(value)
                yield from asyncio_private.tasks_in_group(value, self)

    def get_coro(self) -> NoReturn:
        """Refuse, since a frame has taken the place of the coroutine."""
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
        """Cancel the task because the caller of a call has cancelled that."""
        # A repeat with the call's idempotency key may time out too, and must not cancel the calls of the cleanup.
        if self.cancellation is None or self.cancellation.call != call:
            self.cancellation = _CallersCancellation(call, self.owner.last_number)
        # This task passes the cancellation on, so what it awaits must find it as the running one.
        with running():
            outer = asyncio_private.swap_current_task(LOOP, self)
            try:
                return self._cancel(msg)
            finally:
                asyncio_private.swap_current_task(LOOP, outer)

    def _cancel(self, msg: Any) -> bool:
        if self.done():
            return False
        current().effects.changing_tasks()
        self._n_cancels += 1
        for frame in self.frames:
            frame.refusal = ""  # Or its await would raise TypeError in place of this cancellation.
        if self._waiting is None or not self._waiting.cancel(msg=msg):
            self._must_cancel = True
            self._message = msg
        return True

    def cancelling(self) -> int:
        """Return the number of calls of ``cancel``, less those of ``uncancel``."""
        return self._n_cancels

    def uncancel(self) -> int:
        """Take back one call of ``cancel``, and return ``cancelling()``."""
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
        """Report in the next round. ``wait_for`` and ``as_completed`` take two rounds to retrieve an exception."""
        LOOP.call_soon(self.report_failure)

    def report_failure(self) -> None:
        """Raise the task's exception unless somebody has retrieved it. From a callback, that is reported.

        An ``asyncio.wait`` for the task has to end first, since its caller cannot retrieve the exception before.
        """
        self._waits = [wait for wait in self._waits if not wait.done()]
        if self._waits:
            self._waits[0].add_done_callback(self.report_failure_soon)
        elif asyncio_private.is_unretrieved(self):
            self.result()

    def step(self, _awaited: object = None) -> None:
        """Run until the coroutine ends or is suspended."""
        # ``gather`` ends with its first cancelled branch. The others' calls must be cancelled before any undo is sent.
        if self.cancellation is not None and _is_unwinding(self._waiting):
            LOOP.call_soon(self.step)
            return
        error = None
        if self._must_cancel:
            self._must_cancel = False
            # An awaited future that is cancelled has an error of its own to raise.
            if self._waiting is None or not self._waiting.cancelled():
                error = asyncio.CancelledError(*(() if self._message is None else (self._message,)))
        self._waiting = None
        outer = asyncio_private.swap_current_task(LOOP, self)
        context = Context() if self.context is None else self.context
        self.new_futures = []
        try:
            context.run(self._advance, error, context)
        except asyncio.CancelledError as cancellation:
            NativeFuture.cancel(self, next(iter(cancellation.args), None))
        except BaseException as failure:  # User code may raise anything.
            if is_out_of_memory(failure):
                raise
            self._waits = asyncio_private.waits_for(self)
            NativeFuture.set_exception(self, failure)
        finally:
            del self.new_futures
            asyncio_private.swap_current_task(LOOP, outer)
        if self.done():
            self.coroutine = None
            if self.context is not None:
                del self.context
            self.owner.ended(self)

    def _advance(self, error: BaseException | None, context: Context) -> None:
        """Run the coroutine, whose last await raises ``error``. Then wait for its next await, or set the result."""
        if type(self.coroutine) is not Frame:
            if error is not None:  # It is cancelled before it has begun.
                self.coroutine.close()
                raise error
            self._finish(run_to_end(self.coroutine))
            return
        frame = self.coroutine
        if error is not None and not frame.position:  # The same.
            raise error
        in_asyncio = _await_of_asyncio(frame) if frame.position else None
        result = frame.run(error)
        while frame.awaited is not None and (refusal := self._keep(context, in_asyncio)) is not None:
            in_asyncio = None
            self._n_refusals += 1
            withdraw(refusal, self.frames, self.new_futures, self._n_refusals)
            result = frame.run(asyncio.CancelledError())
        if frame.awaited is None:
            self._finish(result)
        else:
            self._wait_for(self.frames[-1].awaited, context)

    def _keep(self, context: Context, was_in_asyncio: Frame | None) -> RefusedAwait | None:
        """Make the task that was just suspended fit for a snapshot, or return why its await has to be refused.

        ``was_in_asyncio`` is the ``_await_of_asyncio`` from before this step.
        """
        if context:
            kept = keep_context(self.frames, context)
            if isinstance(kept, RefusedAwait):
                return kept
            self.context = kept
        # ``notify_all`` wakes every ``Condition.wait_for``, and most wait again. Their callers' frames have not moved.
        if was_in_asyncio is not None and was_in_asyncio is _await_of_asyncio(self.coroutine):
            return None
        frames = self.frames
        refusal = keep_values(frames)
        if self._n_refusals and refusal is None and not any(frame.refusal for frame in frames):
            self._n_refusals = 0
        return refusal

    def _finish(self, result: Any) -> None:
        if self._must_cancel:  # It was cancelled during its last step.
            NativeFuture.cancel(self, self._message)
        else:
            NativeFuture.set_result(self, result)

    def _wait_for(self, awaited: Any, context: Context) -> None:
        self.n_spins = self.n_spins + 1 if awaited is TURN else 0
        if awaited is TURN:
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
            if self._must_cancel and awaited.cancel(msg=self._message):
                self._must_cancel = False


@stored("CallTask", version=2)
class CallTask(Task):
    """The task of a call."""

    #: Whether the method is marked ``@acquires``, so that the call ends with its caller.
    takes = False
    #: Whether the call was parked. Until then, ``Tasks.call`` answers it.
    was_parked = False
    #: The call's idempotency key, if it has one and was suspended.
    key: Any = None

    def __init__(self, owner: Tasks, coroutine: Any, method: str) -> None:
        super().__init__(owner, coroutine, method)
        self.starter = self.number
        #: The parked call. There are more if it was repeated with its idempotency key, and none if its caller has gone.
        self.waiters: list[Waiter] = []
        #: The tasks that this call has started, and that have failed. It may yet await them.
        self.failed: list[Task] = []

    def hold_failure(self, task: Task) -> None:
        """Keep a failed task until the call ends. Forget those that it has awaited, since it may run for days."""
        while self.failed and not asyncio_private.is_unretrieved(self.failed[-1]):
            self.failed.pop()
        self.failed.append(task)

    def take_key(self, key: CallKey) -> None:
        """Give the suspended call its idempotency key."""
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
    #: The calls that wait to begin, once ``max_concurrency`` has had to be checked.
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

    def own_queue(self, limit: int) -> CallQueue:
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

    def create_future(self) -> Future:
        """Return a new future."""
        future = Future(loop=LOOP)
        future.number = self.next_number()
        maker: Any = asyncio.current_task(LOOP)
        if isinstance(maker, Task):
            maker.new_futures.append(future)
        else:
            refuse_foreign_task(maker)
        return future

    def create_task(self, coroutine: Any, name: object, context: Context | None) -> Task:
        """Start a task."""
        wrapped = asyncio_private.awaitable_in(coroutine)
        if hasattr(type(wrapped), "concoord_future"):  # ``ensure_future`` of a ref, which needs no task.
            coroutine.close()
            return cast("Task", wrapped.concoord_future())
        if not isinstance(coroutine, CoroutineType):
            if wrapped is None:
                raise TypeError(f"a coroutine was expected, got {coroutine!r}")
            coroutine = _await(wrapped)  # Up to Python 3.11, asyncio's own wrapper is a generator.
        if len(self.pending) >= _MOST_TASKS:
            coroutine.close()
            raise inner(Overloaded(f"This object has {_MOST_TASKS} tasks, and can start no more until some end."))
        task = Task(self, coroutine, coroutine.__name__)
        starter: Any = asyncio.current_task(LOOP)
        if isinstance(starter, Task):
            task.starter = starter.starter
            starter.new_futures.append(task)
        if context is not None:
            task.context = context
        if name is not None:
            task.set_name(name)
        LOOP.call_soon(task.step)
        return task

    def call(self, coroutine: Any, *, takes: bool) -> Any:
        """Begin the current call, whose method has returned a coroutine. Return its result, or ``PARKED``."""
        task = CallTask(self, coroutine, current().method)
        task.takes = takes
        if self.call_queue is not None:
            self.call_queue.note_task()
        with running():
            task.step()
        if not task.done():
            try:
                return self.park(task)
            except (Overloaded, RuntimeError) as error:
                # It may not have to wait at all, as in ``wait_for(queue.get(), 1)`` with an item in the queue.
                current().effects.run_callbacks()
                if task.cancel():
                    raise (inner(error) if type(error) is Overloaded else error) from None  # The method has begun.
        outcome = task.outcome()
        if type(outcome) is Raised:
            raise outcome.error
        return outcome

    def park(self, task: CallTask) -> Any:
        """Let the current call wait for a task, and return ``PARKED``. Raises Overloaded."""
        parked = self._queue.park_returned(self, note=task)
        task.was_parked = True
        task.waiters.append(next(reversed(self._queue)))
        return parked

    def waiter_of(self, task: Task) -> Waiter | None:
        """Return the parked call that has started a task, perhaps through other tasks; None if it waits no more."""
        starter = self.pending.get(task.starter)
        return starter.waiters[-1] if isinstance(starter, CallTask) and starter.waiters else None

    def ended(self, task: Task) -> None:
        """Answer the calls that wait for a task that has just ended, or note its exception."""
        del self.pending[task.number]
        failed = []
        if isinstance(task, CallTask):
            failed += task.failed
            self._answer(task)
            if self.call_queue is not None:
                self.call_queue.note_end()
        if asyncio_private.is_unretrieved(task):
            starter = self.pending.get(task.starter)
            if isinstance(starter, CallTask):
                starter.hold_failure(task)
            else:
                failed.append(task)
        for other in failed:  # The task's own callbacks come first, and may retrieve the exception.
            LOOP.call_soon(other.report_failure_soon)

    def _answer(self, task: CallTask) -> None:
        effects = current().effects
        if not task.was_parked:
            task.outcome()  # The caller gets the exception, so it must not be reported.
        for waiter in filter(effects.waits, task.waiters):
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
    def _would_hold(self, waiter: Waiter) -> bool:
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
        """Cancel only the task. One object's fault must not stop the work that it has given to others."""
        task: CallTask = waiter.note
        self._forget(waiter)
        if not task.waiters:
            with entered(CallContext(current().effects, 0, 0, "", self.object_id)):
                task.cancel()

    @override
    def _abandoned(self, waiter: Waiter) -> None:
        """Let the task go on without its caller, as the call of a Ray actor does."""
        if waiter.note.takes:
            self._gone(waiter)
        else:
            self._forget(waiter)

    @override
    def _label_of(self, waiter: Waiter) -> str:
        return f"suspended in {waiter.note.place}"

    @staticmethod
    def _forget(waiter: Waiter) -> None:
        waiter.note.waiters = [other for other in waiter.note.waiters if other is not waiter]


def _tasks_behind(future: Any) -> Iterator[Task]:
    """Yield a future if it is a task, and the tasks among its branches if it is that of a ``gather``."""
    if isinstance(future, Task):
        yield future
    for branch in asyncio_private.children_of(future):
        yield from _tasks_behind(branch)


def _is_unwinding(future: Any) -> bool:
    """Return whether a caller's cancellation is about to go on from a task behind a future, or from one below that."""
    for task in _tasks_behind(future):
        if task.done() or task.cancellation is None or task.n_spins:  # One that spins has had its turn.
            continue
        is_ready = task._waiting is None or task._waiting.done()
        if is_ready or any(map(_is_unwinding, (task._waiting, *task.dependants()))):
            return True
    return False


def _await_of_asyncio(frame: Frame) -> Frame | None:
    """Return the frame of a chain from which on all are asyncio's. None if the innermost one is not."""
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
