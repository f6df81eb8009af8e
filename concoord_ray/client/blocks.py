"""``with`` statements over replicated objects, and other methods that run in the process of the caller.

A signal handler can raise an exception, as Ctrl-C does, wherever a Python function begins, before its first line. So no
``try`` in ``__exit__`` can guarantee that a lock is released. Instead each ``with`` statement gets an exit function of
its own, which only the interpreter references, on its stack. It is looked up before ``__enter__`` is called, and is
freed when the statement is over, even if it could not run. ``Client.watch`` notices that and releases the lock.

So no frame may have the exit function in a variable: a traceback would keep it alive.
"""

from __future__ import annotations

import functools
import inspect
import logging
import numbers
import sys
import threading
import time
import weakref
from collections.abc import Callable, Container, Coroutine, Mapping
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, Protocol

from concoord_ray.client.calls import GIVES_BACK, PARKS, AwaitedCall, BlockingCall, Holding, PendingCall, current_owner
from concoord_ray.client.client import Client
from concoord_ray.errors import OutcomeUnknown
from concoord_ray.rsm.command import Call, Command

logger = logging.getLogger(__name__)


class Taking(NamedTuple):
    """The calls by which a ``with`` block acquires and releases."""

    client: Client
    take: Command
    #: Makes the command that releases the object, from the result of ``take``.
    giving_back: Callable[[Any], Command]
    #: Timeout of ``take``.
    timeout_s: float | None = None


class _BlockState(Holding):
    """The state of one ``with`` statement, or of one ``__enter__`` by hand."""

    __slots__ = ("client", "is_watched")

    def __init__(self) -> None:
        super().__init__()
        #: None until it is entered, and once it is left.
        self.client: Client | None = None
        self.is_watched = False


class _Last(threading.local):
    """The exit function that this thread looked up last, and the frame that did."""

    leave: weakref.ref[Any] | None = None
    frame = 0


_last = _Last()


class _ExitFunction:
    """Descriptor for ``__exit__`` and ``__aexit__``: each lookup gives ``leave`` a new block."""

    def __init__(self, leave: Callable[..., Any]) -> None:
        self._leave = leave

    def __get__(self, manager: object, owner: type | None = None) -> Callable[..., Any]:
        given = () if manager is None else (manager,)  # ``contextlib.ExitStack`` asks the class.
        leave = functools.partial(self._leave, *given, block=_BlockState())
        _last.leave, _last.frame = weakref.ref(leave), id(sys._getframe(1))
        return leave


class ContextManager:
    """Base of the objects that ``with`` and ``async with`` can enter. A block releases once what it has acquired.

    Leaving a block waits for the release for at most ``quorum_timeout_s``, then logs that it is late. If the block is
    left by an error, its caller gets that error.
    """

    def __init__(self) -> None:
        #: Blocks entered by calling ``__enter__`` by hand, by owner.
        self._blocks: dict[str, list[_BlockState]] = {}

    def concoord_taking(self) -> Taking:
        """Return the calls that acquire and release the object, in the name of the caller."""
        raise TypeError(f"{self!r} is no context manager")

    def __enter__(self) -> Any:
        """Acquire the object, and return the result."""
        client, take, giving_back, timeout_s = self.concoord_taking()
        block = self._entering(client, giving_back)
        try:
            result = client.call(take, timeout_s=timeout_s, flags=PARKS, holding=block)
        except BaseException:
            client.lose_holding(block)
            raise
        self._entered(block)
        return result

    def __aenter__(self) -> Coroutine[Any, Any, Any]:
        """The same for asyncio."""
        client, take, giving_back, timeout_s = self.concoord_taking()
        return self._enter(client, take, timeout_s, self._entering(client, giving_back))

    def _leave(self, *exception: Any, block: _BlockState) -> None:
        client, left, command = self._leaving(block)
        call = BlockingCall(command, readonly=False, flags=GIVES_BACK)
        client.end_block(left, call, client.boot.config.quorum_timeout_s)
        self._left(client, call, *exception)

    def _leave_async(self, *exception: Any, block: _BlockState) -> Coroutine[Any, Any, None]:
        """Release the object. The call is made at once, before the result is awaited."""
        client, left, command = self._leaving(block)
        call = AwaitedCall(command, readonly=False, flags=GIVES_BACK)
        client.end_holding(left, call)
        return self._await_end(client, call, *exception)

    async def _await_end(self, client: Client, call: AwaitedCall, *exception: Any) -> None:
        await client.wait_async(call, client.boot.config.quorum_timeout_s)
        self._left(client, call, *exception)

    if TYPE_CHECKING:

        def __exit__(self, *_: object) -> None: ...

        async def __aexit__(self, *_: object) -> None: ...

    else:
        __exit__ = _ExitFunction(_leave)
        __aexit__ = _ExitFunction(_leave_async)

    async def _enter(self, client: Client, take: Command, timeout_s: float | None, block: _BlockState) -> Any:
        try:
            await client.turn(PARKS)
            result = await client.call_async(take, timeout_s=timeout_s, flags=PARKS, holding=block)
        except BaseException:
            client.lose_holding(block)
            raise
        self._entered(block)
        return result

    def _entering(self, client: Client, giving_back: Callable[[Any], Command]) -> _BlockState:
        """Return the block of the statement that calls ``__enter__``, which calls this.

        A ``with`` statement has just looked up the exit function, in the same frame; a call by hand has not.
        """
        leave = None if _last.leave is None else _last.leave()
        _last.leave = None
        if leave is not None and _last.frame == id(sys._getframe(2)) and (not leave.args or leave.args[0] is self):
            block: _BlockState = leave.keywords["block"]
            block.is_watched = True
            client.watch(leave, block)
        else:
            block = _BlockState()
        block.client, block.giving_back = client, giving_back
        return block

    def _entered(self, block: _BlockState) -> None:
        if not block.is_watched:
            self._blocks.setdefault(current_owner(), []).append(block)

    def _leaving(self, block: _BlockState) -> tuple[Client, Holding, Command]:
        """Return how to release a block, or the last one that the caller has entered by hand.

        The latter if ``block`` was never entered, or was left: then its exit function is called by hand too.
        """
        if block.client is None:
            owner = current_owner()
            if owner not in self._blocks:  # A lock may be released by another thread.
                if not self._blocks:
                    raise RuntimeError(f"{self!r} is left, but was not entered")
                owner = next(reversed(self._blocks))
            block = self._blocks[owner].pop()
            if not self._blocks[owner]:
                del self._blocks[owner]
        client, block.client = block.client, None
        if client is None:
            raise RuntimeError(f"{self!r} is left, but was not entered")
        return client, block, block.command()

    def _left(self, client: Client, call: PendingCall, *exception: Any) -> None:
        """Report how the release ended."""
        error = exception[1] if len(exception) > 1 else None
        try:
            client.result(call)
        except OutcomeUnknown as late:
            logger.warning("%r is given back later than its block was left: %s", self, late)
        except Exception as refusal:
            if error is None:
                raise
            _add_note(error, f"When its block was left, {self!r} said: {type(refusal).__name__}: {refusal}")


#: Makes a call from method name and arguments, in the name of one caller.
MakeCall = Callable[[str, tuple[Any, ...], dict[str, Any]], Call]


class ObjectManager(ContextManager):
    """Base of handles and proxies. They can be entered if the object has acquire and release, as in ``threading``."""

    def concoord_methods(self) -> Container[str]:
        """Return the names of the object's methods."""
        raise TypeError(f"{type(self).__name__} does not say which methods it has")

    def concoord_caller(self) -> tuple[Client, MakeCall]:
        """Return the client, and what makes calls of the object in the name of the caller."""
        raise TypeError(f"{type(self).__name__} does not say how it is called")

    def concoord_taking(self) -> Taking:
        """See ``ContextManager``. Uses ``acquire_fenced`` if there is one, else ``acquire``."""
        methods = self.concoord_methods()
        if "release" not in methods or "acquire" not in methods:
            raise TypeError(f"{self!r} has no acquire and release, so it is no context manager")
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
        """Return how to acquire something by one method and release it by another, in the name of the caller.

        Both get ``args``. ``take`` also gets ``kwargs`` and ``timeout`` seconds. ``give_back`` gets those of ``kwargs``
        that are ``shared``, and, if ``token`` is set, the result of ``take`` as its ``token``.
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
            f"options(timeout={timeout!r}): give a positive number of seconds, at most {threading.TIMEOUT_MAX:.0f}, or "
            f"None for no limit. Who does not want to wait for a lock calls acquire(blocking=False)."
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


class _Deadline:
    """The rest of a timeout, which starts with the first wait."""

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
    """The ``wait_for`` method of a condition. ``wait_of_caller`` returns its ``wait`` in the name of the caller."""

    def __init__(self, wait_of_caller: Callable[[], Waits]) -> None:
        self._wait_of_caller = wait_of_caller

    def __call__(self, predicate: Callable[[], Any], timeout: float | None = None) -> Any:
        """Wait until ``predicate()`` is true, for at most ``timeout`` seconds, and return its last value."""
        wait, deadline = self._wait_of_caller(), _Deadline(timeout)
        result = predicate()
        while not result:
            left_s = deadline.left_s()
            if left_s is not None and left_s <= 0:
                break
            wait(timeout=left_s)
            result = predicate()
        return result

    def aio(self, predicate: Callable[[], Any], timeout: float | None = None) -> Coroutine[Any, Any, Any]:
        """The same for asyncio; ``predicate`` may be a coroutine function."""
        return self._loop(self._wait_of_caller(), predicate, _Deadline(timeout))

    def remote(self, *_: Any, **__: Any) -> NoReturn:
        """Refuse: the predicate belongs to this process, and an ObjectRef is resolved by another."""
        raise TypeError(
            "The predicate of wait_for runs in the calling process, so there is no ObjectRef for it: call "
            "wait_for(...), or await wait_for.aio(...), or loop over wait.remote() yourself."
        )

    async def _loop(self, wait: Waits, predicate: Callable[[], Any], deadline: _Deadline) -> Any:
        result = await _value(predicate)
        while not result:
            left_s = deadline.left_s()
            if left_s is not None and left_s <= 0:
                break
            await wait.aio(timeout=left_s)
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

    def concoord_taking(self) -> Taking:
        """See ``ContextManager``."""
        return self._taking()


class ForWith:
    """A method whose result is for ``with``: it acquires by one method of the object and releases by another."""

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
        """Refuse, as ``aio`` does: the block runs in this process."""
        raise TypeError(
            f"{self._name}() is entered in this process, by with or async with. To take it without a block there are "
            f"{self._take} and {self._give_back}."
        )

    aio = remote


def _holding(handle: Any) -> ForWith:
    is_fenced = "acquire_fenced" in handle.concoord_methods()
    return ForWith(
        handle, "holding", "acquire_fenced" if is_fenced else "acquire", "release", token=is_fenced, shared=("n",)
    )


#: Methods that run in the caller, by name: each function makes one for a handle.
IN_CALLER: dict[str, Callable[[Any], Any]] = {
    "holding": _holding,
    "leading": lambda handle: ForWith(handle, "leading", "campaign", "resign", token=True),
    "read": lambda handle: ForWith(handle, "read", "acquire_read", "release_read", token=False),
    "wait_for": lambda handle: WaitFor(handle.wait.of_caller),
    "write": lambda handle: ForWith(handle, "write", "acquire_write", "release_write", token=False),
}
