"""A Serve application whose requests hold a lock or a job for seconds. Each answer says what was held, and when."""

from __future__ import annotations

import asyncio
import time
from typing import Any

from ray import serve
from starlette.requests import Request

import concoord_ray as concoord

HOLD_S = 2.0


def named(cls: Any) -> Any:
    return cls.options(name=cls.__name__, get_if_exists=True).remote()


def hold(what: str, token: int = 0) -> dict[str, Any]:
    began_s = time.monotonic()  # All hosts have the same clock.
    time.sleep(HOLD_S)
    return {"what": what, "token": token, "began_s": began_s, "ended_s": time.monotonic()}


class Busy:
    def __init__(self) -> None:
        self.lock, self.jobs, self.permit = named(concoord.Lock), named(concoord.WorkQueue), named(concoord.Semaphore)

    async def __call__(self, request: Request) -> dict[str, Any]:
        holds: list[dict[str, Any]] = []
        try:
            await getattr(self, request.query_params["kind"])(holds)
        except Exception as error:  # What was held before the error belongs to the history too.
            return {"holds": holds, "error": repr(error)}
        return {"holds": holds, "error": ""}

    async def locking(self, holds: list[dict[str, Any]]) -> None:
        async with self.lock as token:
            holds.append(await asyncio.to_thread(hold, "the lock", token))

    async def working(self, holds: list[dict[str, Any]]) -> None:
        def work() -> None:
            self.jobs.put(time.monotonic_ns(), block=False)
            with self.jobs.processing(timeout=1) as delivery:
                holds.append(hold(f"job {delivery.item}"))

        await asyncio.to_thread(work)

    async def trying(self, holds: list[dict[str, Any]]) -> None:
        if await self.permit.acquire.remote(blocking=False):
            holds.append(await asyncio.to_thread(hold, "the permit"))
            await self.permit.release.remote()


def run(shipped: Any) -> None:
    """Deploy this application and the shipped one. They run on the head, which spares the test a pod."""
    serve.start(http_options={"host": "0.0.0.0"})
    small: Any = {"num_replicas": 1, "max_ongoing_requests": 20, "ray_actor_options": {"num_cpus": 0}}
    applications = {"busy": serve.deployment(Busy), "visits": shipped}
    serve.run_many(
        [serve.RunTarget(each.options(**small).bind(), name, f"/{name}") for name, each in applications.items()]
    )
