"""Generators that run on a picklable ``Frame``, so that snapshots can store them while they are suspended.

Compiled code substitutes them for new native generators (``frames.resumable``). They have the same methods, so the
managers of ``contextlib`` drive them as they would the original. A frame's ``position`` is 0 until it starts. At a
``yield``, its ``awaited`` is a ``Yield``, which carries the yielded value out and the sent value in. ``_enter`` and
``_leave`` bracket each run of the frame, and set ``frame`` to None once the generator has ended. ``UntilYield`` runs an
async generator's frame to its next ``yield``. Snapshots store the text of the async functions here: do not edit it.
"""

from __future__ import annotations

import asyncio
import gc
from types import AsyncGeneratorType, GeneratorType
from typing import Any, NoReturn

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.coroutines.asyncio_private import get_running_loop
from concoord_ray.runtime.coroutines.loop import LOOP


@stored("Yield")
class Yield:
    """The awaitable of a ``yield``. It carries the yielded value out, and then the sent value in."""

    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value = value

    def result(self) -> Any:
        """Return the value, and drop the reference to it."""
        value = self.value
        self.value = None
        return value


class FrameGenerator:
    """The base of plain and async generators."""

    #: None once the generator has ended.
    frame: Any = None
    _is_running = False

    def __init__(self, frame: Any) -> None:
        self.frame = frame

    def __reduce__(self) -> NoReturn:
        """Prevent the generator from leaving its object. Snapshots use a reducer from ``pickles`` instead."""
        raise TypeError(f"cannot pickle {self.__class__.__name__!r} object")

    def __del__(self) -> None:
        """Close an unfinished generator when a task drops its last reference, as Python does.

        A generator that the cyclic garbage collector finds, and has already marked as finalized, is not closed. The
        collector runs at different times on each replica, and also collects discarded copies of the state.
        """
        if self.frame is None or not self.frame.position or gc.is_finalized(self):
            return
        if get_running_loop() is LOOP and asyncio.current_task(LOOP) is not None:
            self._close_dropped()

    def _close_dropped(self) -> None:
        raise NotImplementedError

    def _enter(self, sent: Any, error: BaseException | None) -> bool:
        """Prepare to resume the frame. Return False if the generator has ended, or gets an error before it starts."""
        frame = self.frame
        if frame is None or (error is not None and not frame.position):
            self.frame = None
            return False
        if frame.position:
            frame.awaited.value = sent
        elif sent is not None:
            raise TypeError("can't send non-None value to a just-started generator")
        self._is_running = True
        return True

    def _leave(self) -> None:
        self._is_running = False
        if type(self.frame.awaited) is not Yield:
            self.frame = None


@stored("Generator")
class Generator(FrameGenerator):
    """A picklable stand-in for a native generator."""

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Make ``inspect.isgenerator`` return True."""
        return GeneratorType

    def __iter__(self) -> Generator:
        return self

    def __next__(self) -> Any:
        return self._advance(None, None)

    def send(self, value: Any) -> Any:
        """Resume with ``value`` as the result of the ``yield``, and return the next item."""
        return self._advance(value, None)

    def throw(self, *error: Any) -> Any:
        """Raise an exception at the ``yield``, and return the next item."""
        return self._advance(None, _exception(*error))

    def close(self) -> None:
        """Raise GeneratorExit at the ``yield``."""
        try:
            self._advance(None, GeneratorExit())
        except (GeneratorExit, StopIteration):
            return
        raise RuntimeError("generator ignored GeneratorExit")

    _close_dropped = close

    def _advance(self, sent: Any, error: BaseException | None) -> Any:
        """Resume with a sent value or an exception, and return the next item. Raises StopIteration at the end."""
        if self._is_running:
            raise ValueError("generator already executing")
        if not self._enter(sent, error):
            raise StopIteration if error is None else error
        try:
            result = self.frame.run(error)
        finally:
            self._leave()
        if self.frame is None:
            raise StopIteration if result is None else StopIteration(result)
        return self.frame.awaited.result()


@stored("AsyncGenerator")
class AsyncGenerator(FrameGenerator):
    """A picklable stand-in for a native async generator. Its async methods are compiled like users' methods.

    Snapshots store the source of those methods, so later releases must preserve the names that the methods use.
    """

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Make ``inspect.isasyncgen`` return True."""
        return AsyncGeneratorType

    def __aiter__(self) -> AsyncGenerator:
        return self

    def __anext__(self) -> Any:
        return self._advance(None, None)

    def asend(self, value: Any) -> Any:
        """Return an awaitable for the next item, with ``value`` as the result of the ``yield``."""
        return self._advance(value, None)

    def athrow(self, *error: Any) -> Any:
        """Return an awaitable for the next item, with an exception raised at the ``yield``."""
        return self._advance(None, _exception(*error))

    async def aclose(self) -> None:
        """Let the ``yield`` raise GeneratorExit."""
        try:
            await self._advance(None, GeneratorExit())
        except (GeneratorExit, StopAsyncIteration):
            return
        self.frame = None  # Or it would be closed again each time that it is dropped.
        raise RuntimeError("async generator ignored GeneratorExit")

    def _close_dropped(self) -> None:
        LOOP.call_soon(self._start_closing)  # In the same loop iteration as with asyncio.

    def _start_closing(self) -> None:
        LOOP.create_task(self.aclose())

    async def _advance(self, sent: Any, error: BaseException | None) -> Any:
        if self._is_running:
            raise RuntimeError("asynchronous generator is already running")
        if not self._enter(sent, error):
            raise StopAsyncIteration if error is None else error
        try:
            await UntilYield(self.frame, error)
        except StopAsyncIteration as stop:
            raise RuntimeError("async generator raised StopAsyncIteration") from stop
        finally:
            self._leave()
        if self.frame is None:
            raise StopAsyncIteration
        return self.frame.awaited.result()


class UntilYield:
    """An awaitable that runs a frame to its next ``yield``. If ``error`` is set, the current ``yield`` raises it."""

    def __init__(self, frame: Any, error: BaseException | None) -> None:
        self.frame = frame
        self.error = error

    def __await__(self) -> Any:
        """Support being awaited by a native coroutine. That cannot be suspended, so its driver throws an error in."""
        self.frame.run(self.error)
        while self.frame.is_waiting:
            try:
                yield
            except BaseException as error:
                self.frame.run(error)


async def next_or_default(awaitable: Any, default: Any) -> Any:
    """Take the place of ``anext(iterator, default)``, whose awaitable cannot be pickled."""
    try:
        return await awaitable
    except StopAsyncIteration:
        return default


def _exception(kind: Any, value: Any = None, _traceback: object = None) -> Any:
    """Return the exception that the arguments of ``throw`` describe."""
    if not isinstance(kind, type):
        return kind
    if isinstance(value, kind):
        return value
    return kind() if value is None else kind(value)
