"""Log handlers that block, raise or make calls do not hold up a client's loop."""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Callable, Iterator
from importlib import import_module

import pytest

from concoord_ray.client.call_lifecycle import logger
from concoord_ray.client.client_thread import Client
from concoord_ray.paxos.messages import Role
from tests.support.roles import NoDiscovery, boot

PATIENCE_S = 20.0


class Handler(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.action: Callable[[], object] = lambda: None
        self.seen: queue.Queue[tuple[str, object]] = queue.Queue()

    def emit(self, record: logging.LogRecord) -> None:
        self.seen.put((record.getMessage(), self.action()))


@pytest.fixture
def handler() -> Iterator[Handler]:
    added = Handler()
    logging.getLogger().addHandler(added)
    yield added
    logging.getLogger().removeHandler(added)


@pytest.fixture
def client() -> Iterator[Client]:
    made = Client(boot(Role.CLIENT), NoDiscovery(), "a test")
    made.start()
    yield made
    made.close()


def loop_answers(client: Client) -> bool:
    answered = threading.Event()
    client.on_loop(answered.set)
    return answered.wait(PATIENCE_S)


@pytest.mark.parametrize(
    "module",
    [
        "asyncio.log",
        "concoord_ray.client.call_lifecycle",
        "concoord_ray.client.call_tracker",
        "concoord_ray.client.loss_errors",
        "concoord_ray.on_ray.caller.awaited_refs",
        "concoord_ray.protocol.net.connection",
        "concoord_ray.protocol.net.dialer",
        "concoord_ray.roles.messaging.messenger",
    ],
)
def test_a_handler_can_wait_for_the_loop_that_has_logged(client: Client, handler: Handler, module: str) -> None:
    handler.action = lambda: not client.is_on_loop and loop_answers(client)
    client.on_loop(import_module(module).logger.warning, "news")
    assert handler.seen.get(timeout=PATIENCE_S) == ("news", True)


def test_a_stuck_handler_costs_only_the_records_beyond_the_bound(client: Client, handler: Handler) -> None:
    is_free = threading.Event()
    handler.action = lambda: is_free.wait(2 * PATIENCE_S)
    for number in range(1500):
        client.on_loop(logger.warning, number)
    has_answered = loop_answers(client)
    is_free.set()
    assert has_answered
    client.close(PATIENCE_S)
    kept = [text for text, _ in handler.seen.queue]
    report = kept.pop(1)
    assert kept[:1000] == list(map(str, range(1000)))
    assert report.startswith(f"{1500 - len(kept)} log records were dropped")


def test_a_handler_that_raises_gets_the_next_record(
    client: Client, handler: Handler, capsys: pytest.CaptureFixture[str]
) -> None:
    divisors = [1, 0]
    handler.action = lambda: 1 / divisors.pop()
    for text in "first", "second":
        client.on_loop(logger.warning, text)
    assert handler.seen.get(timeout=PATIENCE_S) == ("second", 1)
    assert "ZeroDivisionError" in capsys.readouterr().err
