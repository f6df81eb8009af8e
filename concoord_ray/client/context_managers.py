"""``with`` blocks over replicated objects, and values that identify one grant, such as that of ``lock.holding()``.

A *grant* is an acquired lock, permit or work item. A *detached* grant outlives its caller and session. A block is
entered only with a grant, and raises GrantLost at its end if the grant did not last that long. The object's class
declares which methods a block calls (``runtime.methods.with_block``); a ``Taking`` builds those acquire and release
calls. A work queue's block ``reports_errors``: its release passes on the exception that ended the block. For a grant
over several objects (a ``MultiLock``), ``release_each`` releases each separately, in case one was deleted.

A signal handler can raise an exception, as Ctrl-C does, on entry to any Python function, before its first line. So no
``try`` in ``__exit__`` can guarantee that a lock is released. Instead each ``with`` statement gets a dedicated exit
function, to which only the interpreter's stack refers. The interpreter looks that function up before it calls
``__enter__``, and frees it when the statement is over, even if the function could not run. A finalizer (see
``Client.finalize``) then calls ``_BlockState.abandon``, which releases the lock or cancels the acquire, unless the
acquire is marked ``needs_no_cancel``. ``LOST_BY[E]`` is the subclass of GrantLost that is also an ``E``.

No frame may therefore store the exit function in a variable: a traceback would keep it alive, and the lock held.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, Protocol

from msgspec.structs import replace
from typing_extensions import override

from concoord_ray.client.caller_names import current_owner
from concoord_ray.client.calls import unpack
from concoord_ray.client.client_thread import Client
from concoord_ray.client.current_grant import BlockContext
from concoord_ray.client.pending_call import AWAITS_LOSS, NO_RESULT, PARKS, RELEASES, PendingCall
from concoord_ray.errors import (
    LOST_BY,
    CallTimeout,
    GrantLost,
    NoSuchObject,
    OutcomeUnknown,
    SessionExpired,
)
from concoord_ray.protocol.callers import IN_TASK, BlockId
from concoord_ray.protocol.commands import BlockCalls, Call, ObjectInfo
from concoord_ray.protocol.net.loop_logs import loop_safe_logger
from concoord_ray.runtime import block_calls
from concoord_ray.runtime.context import sandboxed_call
from concoord_ray.runtime.wait_limits import seconds_of

logger = loop_safe_logger(__name__)


#: Builds a call from a method name and arguments, on behalf of one caller.
MakeCall = Callable[[str, tuple[Any, ...], dict[str, Any]], Call]

#: The errors for which a method of a grant returns True instead.
_MEAN_TRUE = {"lost": (GrantLost,)}
_ONCE = "A value names one grant: call holding(), read() or write() again for each."


class HandleOrProxy(Protocol):
    """The receiver of a method that runs in the caller's process, such as ``wait_for`` or ``watch``."""

    def concoord_info(self) -> ObjectInfo:
        """Return the object's description."""

    def concoord_caller(self) -> tuple[Client, MakeCall]:
        """Return the client, and a function that makes a command from a method's name and arguments."""


class Taking(NamedTuple):
    """The factory for a ``with`` block's acquire and release calls, on behalf of one caller."""

    client: Client
    make: MakeCall
    calls: BlockCalls
    #: The objects that the block holds.
    objects: Sequence[ObjectInfo]
    #: Arguments of both calls.
    args: tuple[Any, ...]
    #: The block's own arguments. ``timeout`` is among them only if it sets a limit.
    kwargs: Mapping[str, Any]
    #: For a block over several objects: starts a separate release in each object. This is the fallback if one object
    #: was deleted, since the combined release is then refused.
    release_each: Callable[[Any], None] | None = None

    def acquire(self) -> tuple[PendingCall, BlockContext]:
        """Return the acquire call for a new block, and that block's context."""
        wait_s = seconds_of(self.kwargs["timeout"]) if "timeout" in self.kwargs else None
        command = self.make(self.calls.enter, self.args, dict(self.kwargs))
        is_detached = bool(self.kwargs.get("detach"))
        is_exact = block_calls.is_exact(self.calls, self.kwargs)
        context = BlockContext(self.client, self.objects, command.owner, is_exact=is_exact, is_detached=is_detached)
        command = replace(command, block=context.id)
        return PendingCall(command, flags=PARKS, wait_s=wait_s, about=self.objects[0]), context

    def release(self, block: BlockId, grant: Any, error: BaseException | None) -> Call:
        """Return the command that releases ``grant``, the acquire's result. ``error`` is the block's exception."""
        named = block_calls.release_arguments(self.calls, self.kwargs, grant, error)
        return replace(self.make(self.calls.leave, self.args, named), block=block)

    def may_have_expired(self) -> bool:
        """Return whether the grant may have ended by now: it has a time limit, or the lease was not renewed."""
        is_limited = self.calls.reports_errors or self.kwargs.get("ttl") is not None
        return is_limited or self.client.tracker.may_have_expired()


class _BlockState:
    """The acquire call and the release call of one ``with`` statement, or of one explicit call of ``__enter__``.

    The statement ``with lock:`` takes these steps, as do ``async with`` and ``ExitStack``::

        the interpreter            this record                       reachable from
        1. looks up ``__exit__``   new; no ``taking``                the exit function, which ``_last`` points to
        2. calls ``__enter__``     acquiring: has ``acquire``        the exit function, and its finalizer
        3. runs the body           entered: has ``release``          the same
        4. calls ``__exit__``      left: no ``taking``               the finalizer
        5. frees the function      ``abandon``: cleans up            nothing

    An interrupt can skip from step 2 or 3 to step 5, which then cancels or releases.

    Step 2 must find the record of step 1, though Python passes nothing between them. But Python runs nothing else
    between them either, so ``_prepare_entry`` uses the thread's last lookup if the same frame made it for the same
    object. Otherwise ``__enter__`` was called explicitly, and gets a new record without a finalizer, which is stored in
    ``ContextManager._blocks``. An explicit ``__exit__`` finds its own record unused, and uses the stored record
    instead.
    """

    #: The block's calls, while the block is entered. It is None before and after.
    taking: Taking | None = None
    #: Whether a finalizer watches the block's exit function. That is so for a ``with`` statement.
    is_watched = False
    #: Whether ``Grant.acquire`` has made this record. Then there is no block.
    is_bare = False
    acquire: PendingCall
    context: BlockContext
    #: The release is prepared as soon as there is a grant. The exit function and the finalizer share this one record,
    #: so it is executed once even if both start it.
    release: PendingCall | None = None
    #: The result of the acquire.
    grant: Any = None
    #: Whether this process has local evidence that the grant may have ended before the block did.
    is_in_doubt = False
    release_each: Callable[[Any], None] | None = None

    def abandon(self, client: Client) -> None:
        """Start the release, or cancel the acquire if no release is prepared yet. Runs on the client's loop.

        This has no effect if the release has started already, or if the acquire ``needs_no_cancel``.
        """
        self.context.leave()
        if not self.acquire.needs_no_cancel:
            client.tracker.cancel(self.release or self.acquire)
        self.acquire.is_received = True


class _LastLookup(threading.local):
    """The exit function that this thread looked up last, and the id of the frame that looked it up."""

    leave: weakref.ref[Any] | None = None
    frame = 0


_last = _LastLookup()


class _ExitFunction:
    """Descriptor for ``__exit__`` and ``__aexit__``: each lookup returns ``leave`` bound to a new ``_BlockState``."""

    def __init__(self, leave: Callable[..., Any]) -> None:
        self._leave = leave

    def __get__(self, manager: object, owner: type | None = None) -> Callable[..., Any]:
        given = () if manager is None else (manager,)  # ``contextlib.ExitStack`` asks the class.
        leave = functools.partial(self._leave, *given, block=_BlockState())
        _last.leave = weakref.ref(leave)
        _last.frame = id(sys._getframe(1))
        return leave


class ContextManager:
    """Base of the objects that ``with`` and ``async with`` can enter. A block releases its grant exactly once.

    Leaving a block waits for the release for at most ``quorum_timeout_s``. It then logs that the release is late, or
    raises GrantLost if the grant may have expired during the block. If the block raises an exception, the caller gets
    that exception even if the release fails.
    """

    def __init__(self) -> None:
        #: Blocks that were entered by an explicit call of ``__enter__``, by caller.
        self._blocks: dict[str, list[_BlockState]] = {}

    def concoord_taking(self) -> Taking:
        """Return the calls that acquire and release the object for the current caller."""
        raise TypeError(f"{self!r} is not a context manager")

    def concoord_taking_by(self, calls: BlockCalls, kwargs: Mapping[str, Any]) -> Taking:
        """Return the calls of a block that has these arguments, for the current caller."""
        raise TypeError(f"{self!r} has no blocks with arguments")

    def __enter__(self) -> Any:
        """Acquire the object, and return the result."""
        taking = self.concoord_taking()
        return self._enter(taking, self._prepare_entry(taking))

    def _enter(self, taking: Taking, block: _BlockState) -> Any:
        try:
            taking.client.run(block.acquire)
            return self._finish_entry(taking, block)
        except BaseException:
            taking.client.on_loop(block.abandon, taking.client)
            raise

    def __aenter__(self) -> Coroutine[Any, Any, Any]:
        """Acquire the object without blocking the event loop, and return the result."""
        taking = self.concoord_taking()
        return self._enter_async(taking, self._prepare_entry(taking))

    def _leave(self, *exception: Any, block: _BlockState) -> None:
        error = exception[1] if len(exception) > 1 else None
        client, block, release = self._prepare_exit(block, error)
        try:
            if release.outcome is None:
                client.run(release)
        except BaseException:
            client.cancel(release)
            raise
        self._finish_exit(block, release, error)

    def _leave_async(self, *exception: Any, block: _BlockState) -> Coroutine[Any, Any, None]:
        """Release the object. The call starts at once, before the result is awaited."""
        error = exception[1] if len(exception) > 1 else None
        client, block, release = self._prepare_exit(block, error)
        ended = None
        if release.outcome is None:
            ended = release.awaitable()
            client.begin(release)
        return self._await_end(ended, block, release, error)

    async def _await_end(
        self, ended: Awaitable[None] | None, block: _BlockState, release: PendingCall, error: BaseException | None
    ) -> None:
        if ended is not None:
            await ended
        self._finish_exit(block, release, error)

    if TYPE_CHECKING:

        def __exit__(self, *_: object) -> None: ...

        async def __aexit__(self, *_: object) -> None: ...

    else:
        __exit__ = _ExitFunction(_leave)
        __aexit__ = _ExitFunction(_leave_async)

    async def _enter_async(self, taking: Taking, block: _BlockState) -> Any:
        """Await the in-flight limit and then the acquire call. On any error or cancellation, undo the acquire."""
        client = taking.client
        window = client.windows[PARKS]  # The limit on calls that may park (wait in the ensemble), as an acquire does.
        try:
            if window.is_full or window.admission_queue.callers:  # Do not overtake this caller's queued calls.
                await window.wait_async(block.acquire.caller, is_small=True)
            window.enter(block.acquire)
            ended = block.acquire.awaitable()  # Before ``begin``, or the call could end without waking this task.
            client.begin(block.acquire)
            await ended
            return self._finish_entry(taking, block)
        except BaseException:
            client.on_loop(block.abandon, client)
            raise
        finally:
            window.leave(block.acquire)

    def _prepare_entry(self, taking: Taking) -> _BlockState:
        """Return the state of the block that is being entered. Call this directly from ``__enter__``: it counts frames.

        If the frame that calls ``__enter__`` has just looked up the exit function (``_last`` records each lookup), this
        is a ``with`` statement: use the state bound to that function. An explicit ``__enter__`` gets a new state.
        """
        leave = None if _last.leave is None else _last.leave()
        _last.leave = None
        # ``ExitStack`` looks the function up on the class, and so binds no object to it.
        if leave is not None and _last.frame == id(sys._getframe(2)) and (not leave.args or leave.args[0] is self):
            block: _BlockState = leave.keywords["block"]
            block.is_watched = True  # A finalizer, set below, cleans up when the exit function is freed.
        else:
            block = _BlockState()
        block.acquire, block.context = taking.acquire()
        block.taking = taking
        if block.is_watched:
            taking.client.finalize(leave, partial(block.abandon, taking.client))
        return block

    def _finish_entry(self, taking: Taking, block: _BlockState) -> Any:
        """Finish entering a block: prepare its release, mark the grant as received, and return the acquire's result.

        Raises CallTimeout if nothing was granted. The release is prepared now, so that the finalizer can send it if the
        exit function never runs. For that case it names ``_INTERRUPTED`` as the exception that ended the block.
        """
        outcome = block.acquire.outcome
        assert outcome is not None
        try:
            grant = unpack(outcome)
        except Exception:
            # Do not cancel the delivery of a work item that cannot be unpickled here, so that the attempt counts as
            # failed. Cancelling would return the item to the front of its queue, to fail again forever.
            block.acquire.needs_no_cancel = taking.calls.reports_errors
            raise
        if not block_calls.is_grant(taking.calls, grant):
            block.acquire.needs_no_cancel = True  # Nothing was granted.
            raise block_calls.not_entered(self, taking.kwargs)
        release = PendingCall(taking.release(block.context.id, grant, _INTERRUPTED), flags=RELEASES)
        release.about = block.acquire.about
        release.session = outcome.session  # In a later session it could release another caller's grant.
        if not taking.calls.leave:  # The grant is consumed, as with a rate limiter, so the block needs no release.
            release.end(NO_RESULT)
            block.acquire.needs_no_cancel = True
        block.release = release
        block.grant = grant
        block.release_each = taking.release_each
        block.acquire.is_received = True  # The client may now acknowledge the reply.
        if not block.is_bare:  # Bare: acquired by ``lock.holding().acquire()``, without a ``with`` block.
            block.context.enter()  # Calls inside the block now refer to this grant.
            if not block.is_watched:  # An explicit ``__enter__``: store the state for the explicit ``__exit__``.
                self._blocks.setdefault(current_owner(), []).append(block)
        return grant

    def _prepare_exit(self, block: _BlockState, error: BaseException | None) -> tuple[Client, _BlockState, PendingCall]:
        """Mark a block as left, and return its client, its state and its release call, which may have failed already.

        If ``block`` was never entered, or was left already, then ``__exit__`` is being called explicitly. The block of
        the last explicit ``__enter__`` is then used instead.
        """
        if block.taking is None:
            owner = current_owner()  # The name of this thread or task.
            if owner not in self._blocks:  # A lock may be released by another thread.
                if len(self._blocks) != 1:
                    raise RuntimeError(f"{self!r} was exited, but was not entered by this caller or by just one other")
                (owner,) = self._blocks
            block = self._blocks[owner].pop()
            if not self._blocks[owner]:
                del self._blocks[owner]
        taking = block.taking
        block.taking = None
        release = block.release
        if taking is None or release is None:
            raise RuntimeError(f"{self!r} was exited, but was not entered")
        client = taking.client
        if client.pid != os.getpid():
            raise SessionExpired("This process was forked inside the block: only its parent can release the object.")
        assert type(release.command) is Call
        _, _, ray_task = release.command.owner.partition(IN_TASK)  # An ended Ray task is absent from ``idle_ticks``.
        if ray_task and ray_task not in client.tracker.tasks.idle_ticks and not block.context.id.is_detached:
            block.acquire.needs_no_cancel = True  # The grant was released when the Ray task ended.
            release.fail(GrantLost("The Ray task that entered the block has ended, and its grant was released then."))
        elif taking.calls.reports_errors:
            release.command = taking.release(block.context.id, block.grant, error)
        block.context.leave()
        if client.is_gone:  # The ensemble has ended, so releasing a ``MultiLock``'s locks one by one is pointless.
            block.release_each = None
        block.is_in_doubt = taking.may_have_expired()  # If so, an unconfirmed release raises GrantLost.
        release.deadline_s = time.monotonic() + client.boot.config.quorum_timeout_s
        return client, block, release

    def _finish_exit(self, block: _BlockState, release: PendingCall, error: BaseException | None) -> None:
        """Check the result of the release, and raise its error if it failed.

        If the block itself raised ``error``, the release's error is added to that exception's ``__notes__`` instead.
        """
        try:
            self._check_release(block, release)
        except Exception as refusal:
            if error is None:
                raise
            block_calls.note_failed_release(error, self, refusal)

    def _check_release(self, block: _BlockState, release: PendingCall) -> None:
        """Raise the release's error, as GrantLost if the grant had or may have ended before the block did.

        A release that merely times out is only logged, provided that the grant cannot have expired.
        """
        try:
            release.result()
        except OutcomeUnknown as late:  # No reply in time. The client keeps retrying the release in the background.
            if block.is_in_doubt:  # The grant had a time limit, or the session's lease was not renewed.
                raise LOST_BY[OutcomeUnknown](f"{self!r} may have been lost during its block. {late}") from None
            logger.warning("%r was not yet released when its with block ended: %s", self, late)
        except Exception as error:
            release_remaining = None if block.release_each is None else partial(block.release_each, block.grant)
            _raise_if_lost(
                error,
                block.context.id,
                f"{self!r} was no longer held at the end of its block: {error}",
                release_remaining,
            )
            raise


def _raise_if_lost(error: Exception, grant: BlockId, text: str, release_remaining: Callable[[], None] | None) -> None:
    """Raise GrantLost if a call's error shows that its grant has ended.

    A NoSuchObject with a ``__cause__`` was raised by the method, and so is about another object. That ends only a grant
    over several objects. For such a grant ``release_remaining`` is given, which releases the objects that still exist.
    A detached grant survives its session, so SessionExpired does not end it.
    """
    if isinstance(error, SessionExpired) and not grant.is_detached:
        raise LOST_BY[SessionExpired](text) from None
    is_deleted = isinstance(error, NoSuchObject) and not isinstance(error, GrantLost)
    if is_deleted and (error.__cause__ is None or release_remaining is not None):
        if release_remaining is not None:
            release_remaining()
        raise LOST_BY[NoSuchObject](text) from None
    if type(error) is RuntimeError and "is_not_held" in vars(error):  # The object says that the caller is no holder.
        raise GrantLost(text) from None


#: Stands for the exception of a block whose exit function could not run.
_INTERRUPTED = KeyboardInterrupt("the with block was interrupted")


# ``holding()`` and the like, and the values that they return.


class Acquisition(ContextManager):
    """The result of ``election.leading(...)`` and the like: a reusable context manager."""

    def __init__(self, target: object, taking: Callable[[], Taking]) -> None:
        super().__init__()
        self._target = target
        self._taking = taking

    def __repr__(self) -> str:
        return repr(self._target)

    @override
    def concoord_taking(self) -> Taking:
        _refuse_in_method()
        return self._taking()


def _refuse_in_method() -> None:
    if sandboxed_call() is not None:
        raise TypeError(
            "A replicated method can keep a caller's grant, and pass it on, but cannot use it. Let the caller do that, "
            "or a function with @ray.remote. Or pass the lock or semaphore itself, and write 'async with' on that."
        )


def _with_aio(blocking: Callable[..., Any], aio: Callable[..., Awaitable[Any]], *args: Any) -> property:
    """Return a property for a method that calls ``blocking`` and has an ``aio`` attribute, like a handle's methods."""

    def bound(grant: GrantValue) -> Any:
        method = partial(blocking, grant, *args)
        vars(method)["aio"] = partial(aio, grant, *args)
        return method

    return property(bound)


class GrantValue(Acquisition):
    """The result of ``lock.holding(...)`` and the like. ``runtime.methods.Grant`` describes it to users.

    Its calls carry the ``BlockId`` of its acquire, and a lock's token. It can be entered repeatedly, but then no longer
    identifies a single grant.

    A grant can be sent to a process of another release, and its pickle names this module and these attributes.
    """

    #: The record of the acquire. It is not pickled.
    _block: _BlockState | None = None
    #: The grant's id, with its holder's session; and the result of the acquire.
    _id: BlockId | None = None
    _result: Any = None
    #: Whether this process has released the grant, and whether it has entered the value a second time.
    _is_released = False
    _is_reused = False

    def __getstate__(self) -> dict[str, Any]:
        """Omit the blocks. Another process may now release the grant, so tie the block's release to this grant."""
        if self._block and self._id and not self._id.is_detached and (release := self._block.release):
            release.command = replace(release.command, block=replace(self._id, session=0))
        return vars(self) | {"_block": None, "_blocks": {}}

    @property
    def token(self) -> int:
        """The fencing token."""
        if type(self._result) is not int or self._is_reused:
            raise AttributeError(f"A grant has a token only if it is a lock's, and was acquired once. {_ONCE}")
        return self._result

    def _acquire(self, *args: Any, **kwargs: Any) -> bool:
        with contextlib.suppress(CallTimeout):
            self._enter(*self._prepare_acquire(*args, **kwargs))
        return self._id is not None

    def _acquire_async(self, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, bool]:
        async def wait(taking: Taking, block: _BlockState) -> bool:
            with contextlib.suppress(CallTimeout):
                await self._enter_async(taking, block)
            return self._id is not None

        return wait(
            *self._prepare_acquire(*args, **kwargs)
        )  # The holder is the calling task, even if another awaits this.

    def _prepare_acquire(self, *args: Any, **kwargs: Any) -> tuple[Taking, _BlockState]:
        _refuse_in_method()
        if args or kwargs:
            raise TypeError("acquire() of a grant takes no arguments: write holding(timeout=5).acquire(), or timeout=0")
        if self._id is not None:
            kind = GrantLost if self._is_released else RuntimeError
            raise kind(f"This grant was acquired already. {_ONCE}")
        taking = self._taking()
        block = self._prepare_entry(taking)
        block.is_bare = True
        return taking, block

    @override
    def concoord_taking(self) -> Taking:
        if self._id is not None and self._id.is_detached and not self._is_released:
            raise RuntimeError(
                "This detached grant was acquired already, and 'with' would acquire another. To give it back after "
                "the work, write 'try: ... finally: grant.release()'."
            )
        return super().concoord_taking()

    @override
    def _finish_entry(self, taking: Taking, block: _BlockState) -> Any:
        """Finish entering the block. On first entry, record the grant for ``release``, ``extend`` and ``lost``."""
        result = super()._finish_entry(taking, block)
        self._is_reused = self._id is not None  # After a second entry, this value no longer identifies one grant.
        if block.release is not None and not self._is_reused:
            self._block = block
            self._result = result
            # With ``is_exact``, a later release can free only this grant, and no other grant of the same holder.
            self._id = replace(block.context.id, is_exact=True, session=block.release.session)
            if self._id.is_detached:  # The grant outlives this session, so the block may end in a later session.
                block.release.command = taking.release(self._id, result, None)
                block.release.session = 0  # 0 means any session.
        return result

    @override
    def _prepare_exit(self, block: _BlockState, error: BaseException | None) -> tuple[Client, _BlockState, PendingCall]:
        self._is_released = self._id is not None
        return super()._prepare_exit(block, error)

    def _call(self, method: str, flags: int, /, *args: Any, **kwargs: Any) -> Any:
        with (
            contextlib.suppress(*_MEAN_TRUE.get(method, ())),
            self._command_for(method, args, kwargs) as (taking, command),
        ):
            return taking.client.call(command, flags=flags, about=taking.objects[0])
        return True

    async def _call_async(self, method: str, flags: int, /, *args: Any, **kwargs: Any) -> Any:
        with (
            contextlib.suppress(*_MEAN_TRUE.get(method, ())),
            self._command_for(method, args, kwargs) as (taking, command),
        ):
            return await taking.client.call_async(command, flags=flags, about=taking.objects[0])
        return True

    acquire = _with_aio(_acquire, _acquire_async)
    extend = _with_aio(_call, _call_async, "extend", 0)
    lost = _with_aio(_call, _call_async, "lost", PARKS | AWAITS_LOSS)
    release = _with_aio(_call, _call_async, "release", RELEASES)

    @contextlib.contextmanager
    def _command_for(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[tuple[Taking, Call]]:
        """Yield the ``Taking`` and the command for ``release``, ``extend`` or ``lost`` on this grant.

        The caller makes the call in its ``with`` body. An error that shows that the grant has ended becomes GrantLost.
        """
        _refuse_in_method()  # Replicated methods cannot use a caller's grant.
        if self._id is None:
            raise RuntimeError("Acquire this grant first.")
        if self._is_reused:
            raise RuntimeError(f"This grant was entered twice. {_ONCE}")
        if self._is_released and not self._id.is_detached:  # A retried task may release a detached grant again.
            raise GrantLost(f"This grant of {self!r} was released already.")
        is_release = method == "release"
        release_remaining = None
        if is_release and (args or kwargs):
            raise TypeError("release() of a grant takes no arguments: it releases all of the grant")
        try:
            taking = self._taking()
            if taking.release_each is not None:  # The no-op below only marks the grant as one over several objects.
                release_remaining = partial(taking.release_each, self._result) if is_release else lambda: None
            if is_release:
                command = taking.release(self._id, self._result, None)
            else:  # If the acquire has returned a fencing token, pass that token.
                named = {**kwargs, "token": self._result} if taking.calls.grant else kwargs
                name = f"{method}_all" if taking.args else method  # Only a ``MultiLock`` has ``args``: its other locks.
                command = taking.make(name, (*taking.args, *args), named)
            yield taking, self._name_grant_in(self._id, taking.client, command, is_release=is_release)
            self._is_released |= is_release
        except Exception as error:
            _raise_if_lost(error, self._id, f"{self!r} is no longer held: {error}", release_remaining)
            raise

    def _name_grant_in(self, grant: BlockId, client: Client, command: Call, *, is_release: bool) -> Call:
        """Return ``command`` tagged with the grant's id, so that the ensemble applies it to exactly this grant.

        While the acquirer's block is open, its process sends the command as the holder's own call, whichever thread
        makes it, and the id needs no session (0). A release also ends that block early. In any other case, and for a
        detached grant, the ensemble finds the holder by the id's session.
        """
        block = self._block  # None in a process that has unpickled the grant. Its ``taking`` is None after the block.
        if block is None or block.taking is None or block.taking.client is not client:
            return replace(command, block=grant)
        if is_release and block.release is not None:  # Stop the end of the block from releasing a second time.
            block.release.end(NO_RESULT)
            block.acquire.needs_no_cancel = self._is_released = True
            block.context.leave()
        if grant.is_detached:
            return replace(command, block=grant)
        if client.tracker.session_id not in (None, grant.session):
            raise SessionExpired("The session that held it has ended.")
        return replace(command, owner=grant.holder, block=replace(grant, session=0))


class ForWith:
    """A method whose result is for ``with``, such as ``lock.holding``."""

    def __init__(self, target: ContextManager, name: str, calls: BlockCalls) -> None:
        self._target = target
        self._name = name
        self._calls = calls

    def __call__(self, timeout: Any = None, **kwargs: Any) -> Any:
        """Return a context manager that acquires with these arguments, and waits for at most ``timeout`` seconds."""
        kwargs = block_calls.block_arguments(self._name, self._calls, timeout, kwargs)
        taking = partial(self._target.concoord_taking_by, self._calls, kwargs)
        kind = GrantValue if "ttl" in self._calls.parameters else Acquisition
        return kind(self._target, taking)

    def remote(self, *_: Any, **__: Any) -> NoReturn:
        """Raise TypeError. This method is only for ``with`` blocks, so it has no ``.remote()`` or ``.aio()``."""
        raise TypeError(
            f"{self._name}() is entered in this process, by with or async with. Without a block, use "
            f"{self._calls.enter} and {self._calls.leave}."
        )

    aio = remote
