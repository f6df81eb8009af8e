"""``concoord.proxy`` in tasks and actors."""

from __future__ import annotations

import asyncio
import gc
from collections import deque
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from tests.integration.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("ensemble")]


@concoord.replicated
class Inbox(deque[str]):
    def __init__(self) -> None:
        super().__init__(maxlen=5)
        self._is_open = asyncio.Event()

    def open(self) -> None:
        self._is_open.set()

    async def read(self) -> list[str]:
        await self._is_open.wait()
        return list(self)


@ray.remote
def write(inbox: Any) -> tuple[bool, int]:
    inbox += (letter for letter in "ab")
    return isinstance(inbox, deque), inbox.maxlen


class Reader:
    def __init__(self, inbox: Any) -> None:
        self._inbox = inbox

    async def read(self) -> Any:
        reading = asyncio.create_task(self._inbox.read())
        await asyncio.sleep(0)  # A call that blocked the loop would never come back here.
        self._inbox.open()
        return await reading


def test_a_proxy_works_in_tasks_and_actors_and_keeps_its_object_alive() -> None:
    replicated: Any = Inbox
    handle = replicated.remote()
    object_id = handle.concoord_info().object_id
    inbox: Any = concoord.proxy(handle, deque)
    assert ray.get(write.remote(inbox), timeout=PATIENCE_S) == (True, 5)
    reader: Any = ray.remote(Reader).remote(inbox)
    ray.get(reader.__ray_ready__.remote(), timeout=PATIENCE_S)

    # An object that is dropped after this one shows when the ensemble has noticed.
    witness = replicated.remote()
    witness_id = witness.concoord_info().object_id
    del handle, inbox, witness
    gc.collect()
    until(lambda: not exists(witness_id))
    assert ray.get(reader.read.remote(), timeout=PATIENCE_S) == ["a", "b"]
    ray.kill(reader)
    until(lambda: not exists(object_id))


def exists(object_id: int) -> bool:
    try:
        concoord.inspect(object_id)
    except concoord.NoSuchObject:
        return False
    return True
