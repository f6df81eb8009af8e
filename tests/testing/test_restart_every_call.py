"""``local(restart_every_call=True)`` goes on from a snapshot after every step."""

from __future__ import annotations

import asyncio
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.testing import local


class _Forgetful:
    def __init__(self) -> None:
        self.is_restored = False

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, is_restored=True)

    def was_restored(self) -> bool:
        was_restored, self.is_restored = self.is_restored, False
        return was_restored

    async def naps(self, seconds: float) -> list[bool]:
        return [await asyncio.sleep(seconds, self.was_restored()) for _ in range(3)]

    async def _match(self) -> Any:
        return re.match("a", "ab")

    async def hands_on_a_match(self) -> Any:
        return (await asyncio.create_task(self._match()))[0]

    async def spins(self) -> None:
        while True:  # noqa: ASYNC110
            await asyncio.sleep(0)

    def spoil(self) -> None:
        self.rows = (row for row in "ab")

    def spoil_later(self) -> None:
        concoord.call_later(1, self.spoil)


Forgetful: Any = concoord.replicated(_Forgetful)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_snapshot_is_loaded_after_each_call_and_each_timer(*, restarts: bool) -> None:
    with local(restart_every_call=restarts) as ensemble:
        forgetful = Forgetful.remote()
        assert [forgetful.was_restored(), forgetful.was_restored()] == [restarts] * 2
        naps = forgetful.naps.remote(10)
        ensemble.advance(31)
        assert ray.get(naps, timeout=60) == [restarts] * 3


def test_a_snapshot_is_loaded_between_the_rounds_of_one_call() -> None:
    with local(restart_every_call=True) as ensemble:
        before = ensemble.now
        forgetful = Forgetful.remote()
        assert forgetful.naps(0) == [True] * 3
        assert forgetful.hands_on_a_match() == "a"
        assert ray.wait([forgetful.spins.remote()], timeout=0)[0] == []
        assert ensemble.now == before


def test_the_call_that_spoils_the_state_raises_once() -> None:
    with local(restart_every_call=True):
        forgetful = Forgetful.remote()
        with pytest.raises(SnapshotFailed, match=r"self\.rows"):
            forgetful.spoil()
        forgetful.was_restored()


def test_advance_raises_if_a_timer_spoils_the_state() -> None:
    with local(restart_every_call=True) as ensemble:
        Forgetful.options(name="kept").remote().spoil_later()
        with pytest.raises(SnapshotFailed, match=r"self\.rows"):
            ensemble.advance(2)


def test_the_block_raises_what_no_call_has() -> None:
    with pytest.raises(SnapshotFailed, match=r"self\.rows"), local(restart_every_call=True):
        Forgetful.options(name="kept").remote().spoil.remote()


class _Guarded:
    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.changed = threading.Condition()

    async def hold(self) -> str:
        with self.lock, self.lock, self.changed:
            await asyncio.sleep(0.01)
            self.changed.notify()
        return "released"

    def try_lock(self) -> bool:
        return self.lock.acquire(timeout=1)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_reentrant_lock_goes_to_the_thread_of_the_next_step(*, restarts: bool) -> None:
    with local(restart_every_call=restarts), ThreadPoolExecutor(1) as pool:
        guarded: Any = concoord.replicated(determinism="ignore")(_Guarded).remote()
        assert guarded.hold() == "released"
        assert guarded.try_lock()
        assert pool.submit(guarded.try_lock).result(timeout=60)
