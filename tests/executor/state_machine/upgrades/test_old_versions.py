"""An upgrade leaves nothing of the old class in an executor's memory."""

from __future__ import annotations

import asyncio
import weakref

from concoord_ray.config import Config
from concoord_ray.executor.handler import RequestHandler
from concoord_ray.interpreter.garbage_collector import gc_disabled
from tests.executor.state_machine.log import Log


def signal_class(edition: int) -> type:
    class Signal:
        def __init__(self) -> None:
            self.event = asyncio.Event()

        def send(self) -> None:
            self.event.set()

        async def wait(self) -> int:
            await self.event.wait()
            return edition

    return Signal


def test_an_executor_at_rest_frees_the_class_that_an_upgrade_has_replaced() -> None:
    handler = RequestHandler("here", Config())
    log = Log()
    log.machines[0] = handler.machine
    client = log.open()
    signal = client.create(signal_class(1))
    client.park(signal, "wait")
    client.call(signal, "send")
    handler.machine.snapshot()
    old_class = weakref.ref(handler.machine.objects.by_id[signal].code.cls)
    with gc_disabled():
        client.upgrade(signal, signal_class(2))
        handler.trim()
        assert old_class() is None
