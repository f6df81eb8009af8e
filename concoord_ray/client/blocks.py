"""``with`` statements over replicated objects, and other methods that run in the process of the caller.

A signal handler can raise an exception, as Ctrl-C does, wherever a Python function begins, before its first line. So no
``try`` in ``__exit__`` can guarantee that a lock is released. Instead each ``with`` statement gets an exit function of
its own. Only the interpreter's stack refers to that function. The interpreter looks it up before it calls
``__enter__``, and frees it when the statement is over, even if the function could not run. A finalizer (see
``Client.finalize``) then releases the lock.

So no frame may have the exit function in a variable: a traceback would keep the function alive, and the lock held.
"""

from __future__ import annotations

import functools
import inspect
import logging
import numbers
import os
import sys
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Container, Coroutine, Mapping
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, Protocol

from typing_extensions import override

from concoord_ray.client.calls import GIVES_BACK, PARKS, PendingCall, current_owner, unpack
from concoord_ray.client.client import Client
from concoord_ray.client.watch import WatchMethod
from concoord_ray.errors import OutcomeUnknown, SessionExpired
from concoord_ray.protocol.commands import Call, Command
from concoord_ray.protocol.deliveries import REASON_CHARACTERS, Delivery
from concoord_ray.runtime.introspection import summary_of
from concoord_ray.runtime.signatures import seconds_of

logger = logging.getLogger(__name__)


class Taking(NamedTuple):
    """The calls by which a ``with`` block acquires and releases."""

    client: Client
    take: Command
    #: Makes the command that releases the object, from the result of ``take``.
    giving_back: Callable[[Any], Command]
    #: Timeout of ``take``.
    timeout_s: float | None = None
    #: The method's own timeout, if the arguments of ``take`` include one, as in ``receive(timeout=1)``.
    wait_s: float | None = None
    #: Set if the release depends on how the block ends. It makes the command from the result of ``take`` and the
    #: block's exception, if any. ``giving_back`` is then used only if the block's exit function could not run.
    finishing: Callable[[Any, BaseException | None], Command] | None = None


class _BlockState:
    """The acquire call and the release call of one ``with`` statement, or of one explicit call of ``__enter__``."""

    #: The client, while the block is entered. It is None before and after.
    client: Client | None = None
    #: Whether a finalizer watches the block's exit function. That is so for a ``with`` statement.
    is_watched = False
    acquire: PendingCall
    #: The release is prepared as soon as there is a grant. The exit function and the finalizer share this one record,
    #: so it is executed once even if both start it.
    release: PendingCall | None = None
    #: ``Taking.finishing``, with the result of the acquire bound as its first argument.
    finishing: Callable[[BaseException | None], Command] | None = None

    def abandon(self, client: Client) -> None:
        """Start the release, or cancel the acquire if no release is prepared yet. Runs on the client's loop.

        This has no effect if the release has started already, or if the acquire has raised an error.
        """
        if not self.acquire.has_raised:
            client.tracker.cancel(self.release or self.acquire)
        self.acquire.is_taken = True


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
        _last.leave, _last.frame = weakref.ref(leave), id(sys._getframe(1))
        return leave


class ContextManager:
    """Base of the objects that ``with`` and ``async with`` can enter. A block releases its grant exactly once.

    Leaving a block waits for the release for at most ``quorum_timeout_s``, then logs that it is late. If the block
    raises an exception, the caller gets that exception even if the release fails.
    """

    def __init__(self) -> None:
        #: Blocks entered by calling ``__enter__`` by hand, by owner.
        self._blocks: dict[str, list[_BlockState]] = {}

    def concoord_taking(self) -> Taking:
        """Return the calls that acquire and release the object, with the caller as their owner."""
        raise TypeError(f"{self!r} is not a context manager")

    def __enter__(self) -> Any:
        """Acquire the object, and return the result."""
        taking = self.concoord_taking()
        block = self._entering(taking)
        try:
            taking.client.run(block.acquire)
            return self._entered(taking, block)
        except BaseException:
            taking.client.on_loop(block.abandon, taking.client)
            raise

    def __aenter__(self) -> Coroutine[Any, Any, Any]:
        """Acquire the object without blocking the event loop, and return the result."""
        taking = self.concoord_taking()
        return self._enter(taking, self._entering(taking))

    def _leave(self, *exception: Any, block: _BlockState) -> None:
        client, release = self._leaving(block, *exception)
        try:
            client.run(release)
        except BaseException:
            client.cancel(release)
            raise
        self._left(release, *exception)

    def _leave_async(self, *exception: Any, block: _BlockState) -> Coroutine[Any, Any, None]:
        """Release the object. The call starts at once, before the result is awaited."""
        client, release = self._leaving(block, *exception)
        ended = release.awaitable()
        client.begin(release)
        return self._await_end(ended, release, *exception)

    async def _await_end(self, ended: Awaitable[None], release: PendingCall, *exception: Any) -> None:
        await ended
        self._left(release, *exception)

    if TYPE_CHECKING:

        def __exit__(self, *_: object) -> None: ...

        async def __aexit__(self, *_: object) -> None: ...

    else:
        __exit__ = _ExitFunction(_leave)
        __aexit__ = _ExitFunction(_leave_async)

    async def _enter(self, taking: Taking, block: _BlockState) -> Any:
        client, window = taking.client, taking.client.windows[PARKS]
        try:
            window.wait(block.acquire)
            window.enter(block.acquire)
            ended = block.acquire.awaitable()
            client.begin(block.acquire)
            await ended
            return self._entered(taking, block)
        except BaseException:
            client.on_loop(block.abandon, client)
            raise
        finally:
            window.leave(block.acquire)

    def _entering(self, taking: Taking) -> _BlockState:
        """Return the state of the block that is being entered. Only ``__enter__`` and ``__aenter__`` may call this.

        If the frame that calls ``__enter__`` has just looked up the exit function, this is a ``with`` statement, and
        the state is the one bound to that function. Otherwise ``__enter__`` was called by hand, and the state is new.
        """
        leave = None if _last.leave is None else _last.leave()
        _last.leave = None
        if leave is not None and _last.frame == id(sys._getframe(2)) and (not leave.args or leave.args[0] is self):
            block: _BlockState = leave.keywords["block"]
            block.is_watched = True
        else:
            block = _BlockState()
        block.client = taking.client
        block.acquire = PendingCall(taking.take, False, PARKS, taking.timeout_s, taking.wait_s)
        if block.is_watched:
            taking.client.finalize(leave, partial(block.abandon, taking.client))
        return block

    def _entered(self, taking: Taking, block: _BlockState) -> Any:
        """Finish entering a block: prepare its release, mark the grant as received, and return the acquire's result."""
        ending = block.acquire.ending
        assert ending is not None
        try:
            result = unpack(ending)
        except Exception:
            # An item that cannot be unpickled here stays delivered, so that the attempt counts. Cancelling the call
            # would put the item at the front of its queue, again and again.
            block.acquire.has_raised = taking.finishing is not None
            raise
        if taking.finishing is not None:
            block.finishing = partial(taking.finishing, result)
        release = PendingCall(taking.giving_back(result), False, GIVES_BACK)
        release.session = ending.session  # In a later session it could release another caller's grant.
        block.release = release
        block.acquire.is_taken = True
        if not block.is_watched:
            self._blocks.setdefault(current_owner(), []).append(block)
        return result

    def _leaving(self, block: _BlockState, *exception: Any) -> tuple[Client, PendingCall]:
        """Mark a block as left, and return its client and its release call.

        If ``block`` was never entered, or was left already, then ``__exit__`` is being called by hand. The block
        that was last entered by hand is then used instead.
        """
        if block.client is None:
            owner = current_owner()
            if owner not in self._blocks:  # A lock may be released by another thread.
                if not self._blocks:
                    raise RuntimeError(f"{self!r} was exited, but was not entered")
                owner = next(reversed(self._blocks))
            block = self._blocks[owner].pop()
            if not self._blocks[owner]:
                del self._blocks[owner]
        client, block.client = block.client, None
        if client is None or block.release is None:
            raise RuntimeError(f"{self!r} was exited, but was not entered")
        if client.pid != os.getpid():
            raise SessionExpired("This process was forked inside the block: only its parent can release the object.")
        if block.finishing is not None:
            block.release.command = block.finishing(exception[1] if len(exception) > 1 else None)
        block.release.deadline_s = time.monotonic() + client.boot.config.quorum_timeout_s
        return client, block.release

    def _left(self, call: PendingCall, *exception: Any) -> None:
        """Check the result of the release ``call``, and raise its error if it failed.

        If the block itself raised an exception, the error is added to that exception's ``__notes__`` instead. A release
        that is not confirmed yet (OutcomeUnknown) is only logged.
        """
        error = exception[1] if len(exception) > 1 else None
        try:
            call.result()
        except OutcomeUnknown as late:
            logger.warning("%r was not yet released when its with block ended: %s", self, late)
        except Exception as refusal:
            if error is None:
                raise
            _add_note(
                error, f"At the end of the with block, releasing {self!r} raised {type(refusal).__name__}: {refusal}"
            )


#: Makes a call from method name and arguments, in the name of one caller.
MakeCall = Callable[[str, tuple[Any, ...], dict[str, Any]], Call]


class ObjectManager(ContextManager):
    """Base of handles and proxies. They can be entered if the object has acquire and release, as in ``threading``."""

    def concoord_methods(self) -> Container[str]:
        """Return the names of the object's methods."""
        raise TypeError(f"{type(self).__name__} does not say which methods it has")

    def concoord_caller(self) -> tuple[Client, MakeCall]:
        """Return the client, and a function that makes the object's commands with the caller as their owner."""
        raise TypeError(f"{type(self).__name__} does not say how it is called")

    @override
    def concoord_taking(self) -> Taking:
        """Use ``acquire_fenced`` if the object has that method, and ``acquire`` otherwise."""
        methods = self.concoord_methods()
        if missing := [name for name in ("acquire", "release") if name not in methods]:
            raise TypeError(f"{self!r} has no {' or '.join(missing)} method, so it is not a context manager")
        is_fenced = "acquire_fenced" in methods
        return self.concoord_taking_by("acquire_fenced" if is_fenced else "acquire", "release", token=is_fenced)

    def concoord_taking_by(
        self,
        take: str,
        give_back: str,
        *,
        token: bool,
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] = MappingProxyType({}),
        shared: Container[str] = (),
        timeout: float | None = None,
    ) -> Taking:
        """Return the calls for a ``with`` block that acquires by the method ``take`` and releases by ``give_back``.

        The caller is the owner of both calls, and both methods get ``args``. ``take`` also gets ``kwargs``, and its
        call times out after ``timeout`` seconds. ``give_back`` also gets the ``kwargs`` whose names are in ``shared``.
        If ``token`` is True, the result of ``take`` is passed to ``give_back`` as the keyword argument ``token``.
        """
        client, make = self.concoord_caller()
        back = {name: value for name, value in kwargs.items() if name in shared}
        return Taking(
            client,
            make(take, args, dict(kwargs)),
            lambda result: make(give_back, args, {**back, "token": result} if token else back),
            checked_timeout(timeout),
        )


def checked_timeout(timeout: Any) -> float | None:
    """Return a call's timeout as a float. Raises TypeError or ValueError if it is not a positive number of seconds."""
    if timeout is None:
        return None
    if isinstance(timeout, bool) or not isinstance(timeout, numbers.Real):
        raise TypeError(
            f"options(timeout={timeout!r}): give a positive number of seconds, or None for no limit; not a "
            f"{type(timeout).__name__}"
        )
    limit: Any = timeout
    if not 0 < limit <= threading.TIMEOUT_MAX:
        raise ValueError(
            f"options(timeout={timeout!r}): give a positive number of seconds, at most {threading.TIMEOUT_MAX:.0f}, "
            f"or None for no limit. To try a lock without waiting, call acquire(blocking=False)."
        )
    return float(limit)


def _add_note(error: BaseException, note: str) -> None:
    """Do what ``BaseException.add_note`` does, which Python 3.10 does not have."""
    try:
        error.__notes__ = [*getattr(error, "__notes__", ()), note]  # type: ignore[attr-defined]
    except Exception:  # Its class allows no attributes.
        logger.warning("%s", note)


# Methods that run in the caller's process, by means of the object's other methods.


class Waits(Protocol):
    """The ``wait`` method of a condition."""

    def __call__(self, *, timeout: float | None) -> Any:
        """Wait for a notification, and block the thread meanwhile."""

    def aio(self, *, timeout: float | None) -> Coroutine[Any, Any, Any]:
        """Wait for a notification, for asyncio."""


class _TimeLeft:
    """The time that is left of a timeout. The timeout starts with the first wait."""

    def __init__(self, timeout: float | None) -> None:
        self._timeout = timeout
        self._until_s: float | None = None

    def left_s(self) -> float | None:
        """Return the seconds left, None without a timeout."""
        if self._timeout is None:
            return None
        now_s = time.monotonic()
        if self._until_s is None:
            self._until_s = now_s + self._timeout
        return self._until_s - now_s


class WaitFor:
    """The ``wait_for`` method of a condition.

    ``wait_of_caller`` returns the condition's ``wait`` method, with the calling thread or task as its owner.
    """

    def __init__(self, wait_of_caller: Callable[[], Waits]) -> None:
        self._wait_of_caller = wait_of_caller

    def __call__(self, predicate: Callable[[], Any], timeout: float | None = None) -> Any:
        """Wait until ``predicate()`` is true, for at most ``timeout`` seconds, and return its last value."""
        wait, deadline = self._wait_of_caller(), _TimeLeft(timeout)
        result = predicate()
        while not result:
            left_s = deadline.left_s()
            if left_s is not None and left_s <= 0:
                break
            if wait(timeout=left_s) is False:
                return predicate()
            result = predicate()
        return result

    def aio(self, predicate: Callable[[], Any], timeout: float | None = None) -> Coroutine[Any, Any, Any]:
        """Wait for ``predicate()`` without blocking the event loop. ``predicate`` may be a coroutine function."""
        return self._loop(self._wait_of_caller(), predicate, _TimeLeft(timeout))

    def remote(self, *_: Any, **__: Any) -> NoReturn:
        """Raise TypeError. ``wait_for`` has no ``.remote()``, because the predicate must run in the calling process."""
        raise TypeError(
            "The predicate of wait_for runs in the calling process, so there is no ObjectRef for it: call "
            "wait_for(...), or await wait_for.aio(...), or loop over wait.remote() yourself."
        )

    async def _loop(self, wait: Waits, predicate: Callable[[], Any], deadline: _TimeLeft) -> Any:
        result = await _value(predicate)
        while not result:
            left_s = deadline.left_s()
            if left_s is not None and left_s <= 0:
                break
            if await wait.aio(timeout=left_s) is False:
                return await _value(predicate)
            result = await _value(predicate)
        return result


async def _value(predicate: Callable[[], Any]) -> Any:
    result = predicate()
    return await result if inspect.isawaitable(result) else result


class Acquisition(ContextManager):
    """The result of ``lock.holding(...)`` and the like, for ``with``. It can be entered again and again."""

    def __init__(self, shown: str, taking: Callable[[], Taking]) -> None:
        super().__init__()
        self._shown = shown
        self._taking = taking

    def __repr__(self) -> str:
        return self._shown

    @override
    def concoord_taking(self) -> Taking:
        return self._taking()


class ForWith:
    """A handle's method that returns a context manager, such as ``lock.holding``.

    Entering the context manager calls the object's method ``take``, and leaving it calls ``give_back``.
    """

    def __init__(self, handle: Any, name: str, take: str, give_back: str, **how: Any) -> None:
        """``how`` has further arguments for ``ObjectManager.concoord_taking_by``."""
        self._handle = handle
        self._name = name
        self._take = take
        self._give_back = give_back
        self._how = how

    def __call__(self, timeout: float | None = None, **kwargs: Any) -> Acquisition:
        """Return a context manager that acquires with these arguments, and waits for at most ``timeout`` seconds."""
        taking_by, how = self._handle.concoord_taking_by, {**self._how, "kwargs": kwargs, "timeout": timeout}
        return Acquisition(
            f"<{self._name} of {self._handle!r}>", partial(taking_by, self._take, self._give_back, **how)
        )

    def remote(self, *_: Any, **__: Any) -> NoReturn:
        """Raise TypeError. This method is only for ``with`` blocks, so it has no ``.remote()`` or ``.aio()``."""
        raise TypeError(
            f"{self._name}() is entered in this process, by with or async with. Without a block, use {self._take} and "
            f"{self._give_back}."
        )

    aio = remote


class _Processing(ForWith):
    """The ``processing`` method of a work queue."""

    def __init__(self, handle: Any) -> None:
        super().__init__(handle, "processing", "receive", "ack")

    @override
    def __call__(self, timeout: float | None = None) -> Acquisition:  # type: ignore[override]
        """Return a context manager that receives an item, and waits for at most ``timeout`` seconds."""
        return Acquisition(f"<processing of {self._handle!r}>", partial(self._taking, timeout))

    def _taking(self, timeout: float | None) -> Taking:
        client, make = self._handle.concoord_caller()

        def nack(delivery: Delivery[Any], reason: str = "the with block was interrupted") -> Any:
            return make("nack", (delivery.receipt,), {"reason": reason[:REASON_CHARACTERS]})

        def finish(delivery: Delivery[Any], error: BaseException | None) -> Any:
            return make("ack", (delivery.receipt,), {}) if error is None else nack(delivery, summary_of(error))

        return Taking(client, make("receive", (timeout,), {}), nack, wait_s=seconds_of(timeout), finishing=finish)


def _holding(handle: Any) -> ForWith:
    is_fenced = "acquire_fenced" in handle.concoord_methods()
    return ForWith(
        handle, "holding", "acquire_fenced" if is_fenced else "acquire", "release", token=is_fenced, shared=("n",)
    )


#: Methods that run in the caller, by name. Each value is a function that builds the method for a given handle.
IN_CALLER: dict[str, Callable[[Any], Any]] = {
    "holding": _holding,
    "leading": lambda handle: ForWith(handle, "leading", "campaign", "resign", token=True),
    "processing": _Processing,
    "read": lambda handle: ForWith(handle, "read", "acquire_read", "release_read", token=False),
    "wait_for": lambda handle: WaitFor(handle.wait.of_caller),
    "watch": WatchMethod,
    "write": lambda handle: ForWith(handle, "write", "acquire_write", "release_write", token=False),
}
