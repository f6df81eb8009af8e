"""Every test that needs an event loop runs on asyncio's own and on uvloop's."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable

import pytest

from concoord_ray.protocol.net.sockets import new_event_loop
from tests.protocol.net.ends import run


@pytest.fixture(params=[asyncio.new_event_loop, new_event_loop], ids=["asyncio", "uvloop"])
def run_coroutine(request: pytest.FixtureRequest) -> Callable[..., object]:
    """Runs a test that is a coroutine function."""
    return functools.partial(run, request.param)


@pytest.fixture(autouse=True)
def quick_to_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the pause before a lost connection is dialed again."""
    monkeypatch.setattr("concoord_ray.protocol.net.dialer._RECONNECT_MIN_S", 0.01)
    monkeypatch.setattr("concoord_ray.protocol.net.dialer._RECONNECT_MAX_S", 0.05)
