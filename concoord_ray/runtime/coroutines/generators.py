"""Generators that run on a frame, and so can be pickled while they are stopped at a ``yield`` or an await.

Compiled code puts one in the place of a new generator of Python's (``frames.resumable``). They have the same methods,
so the managers of ``contextlib`` drive them as they would the original.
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
        """Return the value, and let go of it."""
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
        """Keep the generator inside its object. Snapshots use a reducer from ``pickles``."""
        raise TypeError(f"cannot pickle {self.__class__.__name__!r} object")

    def __del__(self) -> None:
        """Close a generator that a task has dropped half-way, as Python does.

        The garbage collector runs at other moments on each replica, and also takes discarded copies of the state. So
        what it finds, and has marked as finalized beforehand, is not closed.
        """
        if self.frame is None or not self.frame.position or gc.is_finalized(self):
            return
        if get_running_loop() is LOOP and asyncio.current_task(LOOP) is not None:
            self._close_dropped()

    def _close_dropped(self) -> None:
        raise NotImplementedError

    def _enter(self, sent: Any, error: BaseException | None) -> bool:
        """Prepare the frame to go on. Return False if the generator has ended, as a new one does by an error."""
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
    """Takes the place of a generator."""

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Let ``inspect.isgenerator`` be true."""
        return GeneratorType

    def __iter__(self) -> Generator:
        return self

    def __next__(self) -> Any:
        return self._advance(None, None)

    def send(self, value: Any) -> Any:
        """Let the ``yield`` return a value, and return the next item."""
        return self._advance(value, None)

    def throw(self, *error: Any) -> Any:
        """Let the ``yield`` raise, and return the next item."""
        return self._advance(None, _exception(*error))

    def close(self) -> None:
        """Let the ``yield`` raise GeneratorExit."""
        try:
            self._advance(None, GeneratorExit())
        except (GeneratorExit, StopIteration):
            return
        raise RuntimeError("generator ignored GeneratorExit")

    _close_dropped = close

    def _advance(self, sent: Any, error: BaseException | None) -> Any:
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
    """Takes the place of an async generator. Its async methods are compiled as a user's are.

    A snapshot has their text, so the next release must keep the names that they use.
    """

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Let ``inspect.isasyncgen`` be true."""
        return AsyncGeneratorType

    def __aiter__(self) -> AsyncGenerator:
        return self

    def __anext__(self) -> Any:
        return self._advance(None, None)

    def asend(self, value: Any) -> Any:
        """Let the ``yield`` return a value, and return an awaitable for the next item."""
        return self._advance(value, None)

    def athrow(self, *error: Any) -> Any:
        """Let the ``yield`` raise, and return an awaitable for the next item."""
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
        LOOP.call_soon(self._start_closing)  # In the same round of the loop as with asyncio.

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
    """An awaitable that runs a frame up to its next ``yield``. The last one raises ``error``, unless that is None."""

    def __init__(self, frame: Any, error: BaseException | None) -> None:
        self.frame = frame
        self.error = error

    def __await__(self) -> Any:
        """Serve a coroutine that has no frame. It cannot wait, so whoever runs it throws an error in."""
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
