"""A caller's process knows from the arguments of a call for how long it waits at most."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from concoord_ray import objects
from concoord_ray.objects import Condition, Event, Lock, Map, Queue, RateLimiter, Semaphore
from concoord_ray.protocol.commands import About, ObjectInfo
from concoord_ray.runtime.methods import blocking, method_flags
from concoord_ray.runtime.signatures import wait_parameters
from concoord_ray.runtime.wait_limits import max_wait_s


class Gate:
    @blocking
    def enter(self, who: str, timeout: float = 5) -> None: ...

    async def lease(self, timeout: float) -> None:
        await asyncio.sleep(timeout)

    def configure(self, timeout: float) -> None: ...


@pytest.mark.parametrize(
    ("cls", "method", "args", "kwargs", "expected"),
    [
        (Lock, "acquire", (), {}, None),
        (Lock, "acquire", (), {"timeout": -1}, None),
        (Lock, "acquire", (), {"timeout": 1}, 1.0),
        (Lock, "acquire", (False,), {}, 0.0),
        (Lock, "acquire_all", ([], True, True, 2), {}, 2.0),
        (Lock, "acquire", (), {"timeout": "soon"}, None),
        (Lock, "acquire", (), {"timeout": float("nan")}, None),
        (Lock, "acquire", (), {"timeout": 10**400}, None),
        (Semaphore, "acquire", (), {"blocking": False}, 0.0),
        (RateLimiter, "acquire", (0,), {}, None),
        (RateLimiter, "acquire", (3, True, 0.5), {}, 0.5),
        (Queue, "get", (False, 9), {}, 0.0),
        (Queue, "put", (False,), {}, None),
        (Queue, "put_nowait", ("item",), {}, 0.0),
        (Event, "wait", (-3,), {}, 0.0),
        (Condition, "wait", (None,), {}, None),
        (Map, "changes", (7, 4), {}, 4.0),
        (Gate, "enter", ("me",), {}, 5.0),
        (Gate, "lease", (1,), {}, None),
        (Gate, "configure", (1,), {}, None),
    ],
)
def test_the_longest_wait(cls: type, method: str, args: Any, kwargs: Any, expected: float | None) -> None:
    flags = method_flags(cls)
    info = ObjectInfo(1, None, cls.__name__, flags, about=About(waits=wait_parameters(cls, flags)))
    assert max_wait_s(info, method, args, kwargs) == expected


def test_the_shipped_methods_have_no_limit_by_default_unless_they_never_wait() -> None:
    for cls in (getattr(objects, name) for name in objects.__all__):
        for name, parameters in wait_parameters(cls, method_flags(cls)).items():
            assert (parameters.timeout_s, parameters.blocks) == (None, not name.endswith("_nowait")), (cls, name)
