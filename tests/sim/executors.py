"""Executor processes in the simulator: the shipped ``RequestHandler``, which user code can crash and hang."""

from __future__ import annotations

import random
import zlib
from collections.abc import Iterable
from functools import partial
from typing import Any, ClassVar

import msgspec

from concoord_ray.executor.handler import RequestHandler
from concoord_ray.protocol.execution_marker import MARKER, Position
from concoord_ray.protocol.executor_messages import ExecutorRequest, ExecutorResponse, Forked, Save
from concoord_ray.protocol.user_code_faults import FaultKind
from concoord_ray.roles.messaging.member_directory import Boot
from tests.sim.process import Process

_IDLE = Position(0, 0, 0, 0, "", FaultKind.OTHER, False)
_decode = msgspec.msgpack.Decoder(list[ExecutorRequest]).decode


class SimulatedExecutor:
    """Stands for ``ExecutorProcess``. A fork is the list of requests that led to the state."""

    #: The one whose user code runs now; None while a fork's state is rebuilt, which no fault strikes.
    running: ClassVar[SimulatedExecutor | None] = None
    #: The source of ``chance``. Each execution of a request has its own, which the rebuilding of a fork repeats.
    rng: ClassVar[random.Random] = random.Random(0)

    def __init__(self, receiver: Any) -> None:
        self.pid = 0
        self.is_open = True
        self._receiver = receiver
        self._process = Process.current
        self._requests_so_far: list[tuple[int, bytes]] = []
        self._handler: RequestHandler | None = None
        self._parent: SimulatedExecutor | None = None
        self._position = _IDLE
        self._hangs = False

    def spawn(self, boot: Boot) -> None:
        self._boot = boot
        self._process.executor = self._own_handler().machine

    def fork(self) -> SimulatedExecutor:
        copy = type(self)(self._receiver)
        copy._boot, copy._requests_so_far, copy._parent = self._boot, self._requests_so_far.copy(), self
        self._process.call_later(0.001, self._deliver, [Forked(1)])
        return copy

    def on_forked(self, pid: int) -> None:
        self.pid = pid

    def send(self, request: ExecutorRequest) -> None:
        if type(request) is not Save:
            self.stream([request])
            return
        assert self._parent is not None
        responses: list[ExecutorResponse] = []
        self._parent._own_handler().handle(request, responses.append)  # It has not moved since the fork.
        self._process.call_later(self._process.lag_s(), self._deliver, responses)

    def stream(self, requests: Iterable[ExecutorRequest]) -> None:
        sent = msgspec.msgpack.encode(list(requests))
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

    def measure_starved_s(self, passed_s: float) -> float:
        return 0.0

    def is_stopped(self) -> bool:
        return self._process.stalled is not None

    def cause_of_death(self) -> str:
        return "crashed its process"

    def kill(self) -> None:
        self.is_open = False

    kill_all = kill

    def _own_handler(self) -> RequestHandler:
        if self._handler is None:
            self._handler = RequestHandler(self._boot.ensemble, self._boot.config)
            for seed, requests in self._requests_so_far:
                _run(self._handler, seed, requests)
            self._process.executor = self._handler.machine
            self._process.executor.is_watched = True
        return self._handler

    def _handle(self, requests: bytes) -> None:
        if not self.is_open:
            return
        if self._process.stalled is not None:
            self._process.stalled.append(partial(self._handle, requests))
            return
        handler = self._own_handler()
        seed = zlib.crc32(f"{self._process.member}/{self._process.host.scheduler.events}".encode())
        self._requests_so_far.append((seed, requests))
        SimulatedExecutor.running = self
        responses = _run(handler, seed, requests)
        SimulatedExecutor.running = None
        if self._position is _IDLE:
            self._process.call_soon_threadsafe(self._deliver, responses)
        elif not self._hangs:
            self._deliver([None])

    def _deliver(self, responses: Iterable[ExecutorResponse | None]) -> None:
        for response in responses:
            if self.is_open:
                self._receiver(self, response)


def _run(handler: RequestHandler, seed: int, requests: bytes) -> list[ExecutorResponse]:
    responses: list[ExecutorResponse] = []
    SimulatedExecutor.rng = random.Random(seed)
    for request in _decode(requests):
        handler.handle(request, responses.append)
    return responses


def chance(choices: int) -> int:
    """Return a number below ``choices`` that no other execution of the same call can know."""
    return SimulatedExecutor.rng.randrange(choices)


def true_time_s() -> float:
    """Return the simulator's time, which is later in a replay."""
    return Process.current.host.scheduler.now_s


def strike(bug: str, chance: float) -> None:
    """Let the running executor "crash" or "hang", with this chance."""
    if bug and SimulatedExecutor.running is not None and Process.current.rng.random() < chance:
        SimulatedExecutor.running.stop_here(hangs=bug == "hang")
