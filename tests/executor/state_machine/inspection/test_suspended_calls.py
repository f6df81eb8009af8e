"""``ps`` lists suspended calls, even if their callers are gone, and ``cancel_call`` ends one."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.cli.inspect import report_as_text
from concoord_ray.cli.ps import lock_table_as_text


class Buffer:
    def __init__(self) -> None:
        self.rows: asyncio.Queue[str] = asyncio.Queue()

    def add(self, row: str) -> None:
        self.rows.put_nowait(row)

    async def sample(self) -> str:
        return await self.rows.get()

    def size(self) -> int:
        return self.rows.qsize()


def buffer_with(**options: Any) -> Any:
    return concoord.replicated(Buffer).options(name="buffer", **options).remote()


def lose_caller(ensemble: Any) -> None:
    ensemble.expire_session()
    with contextlib.suppress(concoord.SessionExpired):
        concoord.ps()


def test_a_dead_callers_call_is_listed_and_takes_nothing_once_cancelled(concoord_local: Any) -> None:
    buffer = buffer_with()
    _ref = buffer.sample.remote()
    lose_caller(concoord_local)
    listed = concoord.ps()
    (call,) = listed.suspended.calls
    assert (listed.n_waiting, call.session, call.name, call.method) == (1, None, "buffer", "sample")
    for text in lock_table_as_text(listed), report_as_text(concoord.inspect("buffer")):
        assert f"{call.id}  buffer (Buffer)  in sample()  CALLER IS GONE  Buffer.sample at test_susp" in text
    assert concoord.cancel_call(f" {call.id}\n") == "Buffer.sample"
    buffer.add("rollout")
    assert (buffer.size(), concoord.ps().n_waiting) == (1, 0)
    with pytest.raises(concoord.ConfigurationError, match="no such call"):
        concoord.cancel_call(call.id)


@pytest.mark.usefixtures("concoord_local")
def test_a_caller_that_waits_learns_of_the_cancellation_and_other_calls_continue() -> None:
    buffer = buffer_with()
    first, second = buffer.sample.remote(), buffer.sample.remote()
    suspended = concoord.ps(limit=1).suspended
    assert (suspended.n_calls, suspended.n_without_caller, len(suspended.calls)) == (2, 0, 1)
    concoord.cancel_call(suspended.calls[0].id)
    with pytest.raises(concoord.CallCancelled, match="An operator"):
        ray.get(first, timeout=30)
    buffer.add("rollout")
    assert ray.get(second, timeout=30) == "rollout"


def test_a_dead_callers_queued_call_can_be_cancelled(concoord_local: Any) -> None:
    buffer = buffer_with(max_concurrency=1)
    _refs = buffer.sample.remote(), buffer.add.remote("unwanted"), buffer.add.remote("wanted")
    lose_caller(concoord_local)
    running, unwanted, _ = concoord.ps().suspended.calls
    assert concoord.cancel_call(unwanted.id) == "Buffer.add"
    concoord.cancel_call(running.id)
    assert (buffer.sample(), buffer.size()) == ("wanted", 0)


@pytest.mark.usefixtures("concoord_local")
@pytest.mark.parametrize("call", ["", "7", 7, "1.2", "1:-2", None])
def test_a_malformed_id_is_refused(call: Any) -> None:
    with pytest.raises(concoord.ConfigurationError, match="not the id of a call"):
        concoord.cancel_call(call)
