"""An await that is cancelled loses no item, whenever the item arrives."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.on_ray.caller import awaited_refs
from concoord_ray.on_ray.caller.awaited_refs import AwaitedResult
from tests.integration.waiting import until

WAIT_S = 20

pytestmark = pytest.mark.usefixtures("concoord_local")


async def awaiting(ref: Any) -> asyncio.Future[Any]:
    """Return a task that awaits a ref, when the ref is no longer held for being new."""
    task: asyncio.Future[Any] = asyncio.ensure_future(ref)
    for _ in range(3):
        await asyncio.sleep(awaited_refs._NEW_FOR_S)
    return task


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_a_blocked_loop_gets_a_warning_and_loses_no_item(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, *, is_cancelled: bool
) -> None:
    monkeypatch.setattr(awaited_refs, "_WARN_AFTER_S", 0.01)
    items: Any = concoord.Queue.remote()

    async def main() -> Any:
        taking = await awaiting(items.get.remote())
        items.put("job")
        until(lambda: "ray.get" in caplog.text)
        if is_cancelled:
            taking.cancel()
        await asyncio.wait([taking], timeout=WAIT_S)
        return items.get(timeout=WAIT_S) if is_cancelled else taking.result()

    assert asyncio.run(main()) == "job"
    assert (items.qsize(), caplog.text.count("is blocked")) == (0, 1)


def test_an_item_that_arrives_while_its_await_is_being_cancelled_goes_back(monkeypatch: pytest.MonkeyPatch) -> None:
    items: Any = concoord.Queue.remote()
    cancel_await = AwaitedResult.cancel_await

    def after_the_reply(result: AwaitedResult) -> bool:
        items.put("job")
        until(lambda: result.call.outcome is not None and items.empty())
        return cancel_await(result)

    async def main() -> None:
        taking = await awaiting(items.get.remote())
        taking.cancel()
        await asyncio.wait([taking], timeout=WAIT_S)

    monkeypatch.setattr(AwaitedResult, "cancel_await", after_the_reply)
    asyncio.run(main())
    assert items.get(timeout=WAIT_S) == "job"


def test_the_ref_gets_its_result_if_the_coroutine_that_awaits_it_is_closed() -> None:
    items: Any = concoord.Queue.remote()
    ref = items.get.remote()

    async def main() -> None:
        steps = ref.__await__()
        next(steps)
        items.put("job")
        until(lambda: ref._result._timer is not None)
        steps.close()

    asyncio.run(main())
    assert ray.get(ref, timeout=WAIT_S) == "job"


def test_a_cancellation_that_comes_while_remote_blocks_the_loop_gives_the_item_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Ray discards the result of a cancelled method, so the method must not return the item."""
    monkeypatch.setattr(awaited_refs, "_NEW_FOR_S", WAIT_S)
    items: Any = concoord.Queue.remote()
    items.put("job")

    async def method() -> Any:
        ref = items.get.remote()
        until(lambda: ref._result.call.outcome is not None)
        asyncio.get_running_loop().call_soon(cast("Any", asyncio.current_task()).cancel)
        return await ref

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(method())
    assert items.get(timeout=WAIT_S) == "job"
