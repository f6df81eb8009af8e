"""Executor processes in the simulator: the shipped ``RequestHandler``, which user code can crash and hang."""

from __future__ import annotations

import random
import zlib
from collections.abc import Iterable
from functools import partial
from typing import Any, ClassVar

import msgspec

from concoord_ray.executor.handler import RequestHandler
from concoord_ray.protocol.commands import FaultKind
from concoord_ray.protocol.execution_marker import MARKER, Position
from concoord_ray.protocol.executor_messages import ExecutorRequest, ExecutorResponse, Forked, Save
from concoord_ray.roles.member_directory import Boot
from tests.sim.process import Process

_IDLE = Position(0, 0, 0, 0, "", FaultKind.OTHER, False)


class SimulatedExecutor:
    """Stands for ``roles.executor_process.ExecutorProcess``. A fork is the list of requests that led to the state."""

    #: The one whose user code runs now; None while a fork's state is rebuilt, which no fault strikes.
    running: ClassVar[SimulatedExecutor | None] = None
    #: The number of the interpreter whose user code runs now. A fork has the number of its parent.
    interpreter: ClassVar[int] = 0
    _interpreter: int

    def __init__(self, receiver: Any) -> None:
        self.pid = 0
        self.is_open = True
        self._receiver = receiver
        self._process = Process.current
        self._requests_so_far: list[ExecutorRequest] = []
        self._handler: RequestHandler | None = None
        self._parent: SimulatedExecutor | None = None
        self._position = _IDLE
        self._hangs = False

    def spawn(self, boot: Boot) -> None:
        self._boot = boot
        self._interpreter = zlib.crc32(f"{self._process.member}/{self._process.host.scheduler.now_ns}".encode())
        self._process.executor = self._own_handler().machine

    def fork(self) -> SimulatedExecutor:
        copy = type(self)(self._receiver)
        copy._boot, copy._requests_so_far, copy._parent = self._boot, self._requests_so_far.copy(), self
        copy._interpreter = self._interpreter
        self._process.call_later(0.001, self._deliver, [Forked(1)])
        return copy

    def send(self, request: ExecutorRequest) -> None:
        if type(request) is not Save:
            self.stream([request])
            return
        assert self._parent is not None
        responses: list[ExecutorResponse] = []
        self._parent._own_handler().handle(request, responses.append)  # It has not moved since the fork.
        self._process.call_later(self._process.lag_s(), self._deliver, responses)

    def stream(self, requests: Iterable[ExecutorRequest]) -> None:
        sent = msgspec.msgpack.decode(msgspec.msgpack.encode(list(requests)), type=list[ExecutorRequest])
        self._process.call_later(self._process.lag_s(), self._handle, sent)

    def stop_here(self, *, hangs: bool) -> None:
        """Crash or hang in the user code that runs. Whatever it goes on to do is not seen."""
        if self._position is _IDLE:
            self._position, self._hangs = MARKER.position(), hangs
            self._process.executor.is_watched = False
            self._process.watch.counts["hangs" if hangs else "crashes of user code"] += 1

    def position(self) -> Position:
        return self._position

    def memory_use(self) -> None:
        return None

    def is_stopped(self) -> bool:
        return self._process.stalled is not None

    def cause_of_death(self) -> str:
        return "crashed its process"

    def kill(self) -> None:
        self.is_open = False

    kill_all = kill

    def _own_handler(self) -> RequestHandler:
        SimulatedExecutor.interpreter = self._interpreter
        if self._handler is None:
            self._handler = RequestHandler(self._boot.ensemble, self._boot.config)
            for request in self._requests_so_far:
                self._handler.handle(request, lambda _: None)
            self._process.executor = self._handler.machine
            self._process.executor.is_watched = True
        return self._handler

    def _handle(self, requests: list[ExecutorRequest]) -> None:
        if not self.is_open:
            return
        if self._process.stalled is not None:
            self._process.stalled.append(partial(self._handle, requests))
            return
        handler = self._own_handler()
        responses: list[ExecutorResponse] = []
        self._requests_so_far += requests
        SimulatedExecutor.running = self
        for request in requests:
            handler.handle(request, responses.append)
        SimulatedExecutor.running = None
        if self._position is _IDLE:
            self._process.call_soon_threadsafe(self._deliver, responses)
        elif not self._hangs:
            self._deliver([None])

    def _deliver(self, responses: Iterable[ExecutorResponse | None]) -> None:
        for response in responses:
            if self.is_open:
                self._receiver(self, response)


def quirk(text: str) -> int:
    """Return 0, or for one text in ten 1. Which texts those are depends on the interpreter."""
    return int(random.Random(f"{SimulatedExecutor.interpreter}/{text}").random() < 0.1)


def strike(bug: str, chance: float) -> None:
    """Let the running executor "crash" or "hang", with this chance."""
    if bug and SimulatedExecutor.running is not None and Process.current.rng.random() < chance:
        SimulatedExecutor.running.stop_here(hangs=bug == "hang")
