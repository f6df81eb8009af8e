"""Idempotency keys on handles."""

from __future__ import annotations

import asyncio
import datetime as dt
import subprocess
import sys
import uuid
from dataclasses import dataclass
from typing import Any

import pydantic
import pytest
import ray

import concoord_ray as concoord
from concoord_ray.executor.outgoing.call_arguments import call_key
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.runtime.pickling.digests import fingerprints

MAP = ObjectInfo(1, None, "Map", {})


@dataclass(frozen=True)
class Item:
    name: str


@concoord.replicated
class Shop(concoord.Typed):
    def __init__(self) -> None:
        self.orders = 0

    @concoord.method
    def order(self, what: Any, count: int = 1, by: Any = None, gift: bool = False) -> int:
        self.orders += 1
        return self.orders

    @concoord.method
    @concoord.readonly
    def total(self) -> int:
        return self.orders


def fingerprint(value: Any) -> bytes:
    return call_key("a key", MAP, "set", ("k", value), {}).fingerprint


def nested(depth: int, innermost: Any, width: int = 1) -> Any:
    for _ in range(depth):
        innermost = [innermost] * width
    return innermost


class Payment(pydantic.BaseModel):
    at: dt.datetime
    id: uuid.UUID
    fee: float = 0


PAYMENT = Payment(
    at=dt.datetime(2026, 1, 1, tzinfo=dt.timezone(dt.timedelta(hours=1), "CET")),
    id=uuid.UUID(int=7, is_safe=uuid.SafeUUID.safe),
)


def test_arguments_that_cannot_be_compared_whole_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fingerprints, "_MAX_REPEATS", 1000)
    graph: list[list[Any]] = [[] for _ in range(20)]
    for node in graph:
        node.extend(graph)
    for value, why in ((nested(120, 1), "nested"), (graph, "cycles")):
        with pytest.raises(concoord.IdempotencyError, match=why):
            fingerprint(value)


class Closed:
    def __reduce__(self) -> Any:
        raise ValueError("it is closed")


def test_an_argument_that_cannot_be_read_is_refused_and_not_skipped() -> None:
    with pytest.raises(concoord.IdempotencyError, match=r"Closed has raised ValueError: it is closed"):
        fingerprint([Closed()])


def test_another_process_computes_the_same_fingerprint() -> None:
    value = {"tags": set("abcdefgh"), "pairs": frozenset((each, 1) for each in "abcdefgh")}
    program = (
        "from concoord_ray.executor.outgoing.call_arguments import call_key;"
        "from concoord_ray.protocol.commands import ObjectInfo;"
        f"print(call_key('a key', ObjectInfo(1, None, 'Map', {{}}), 'set', ('k', {value!r}), {{}}).fingerprint.hex())"
    )
    assert (
        subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60).strip()
        == fingerprint(value).hex()
    )


@pytest.mark.usefixtures("concoord_local")
def test_all_ways_to_call_and_to_pass_arguments_share_a_key() -> None:
    shop, customer = Shop.options(name="shop").remote(), concoord.Map[str, str].remote({"likes": "tea"})
    order = shop.order.options(idempotency_key="order-17")
    assert order("tea", by=customer, gift=True) == 1
    assert asyncio.run(order.aio(gift=True, what="tea", by=customer)) == 1
    assert ray.get(order.options(timeout=60).remote("tea", 1, by=customer, gift=True)) == 1
    assert ray.get(order.remote(customer.get.remote("likes"), by=customer, gift=True)) == 1
    with pytest.raises(concoord.IdempotencyError, match=r"'order-17'.*other arguments"):
        order("tea", by=shop, gift=True)
    with pytest.raises(concoord.IdempotencyError, match="a call of order, and not of total"):
        shop.total.options(idempotency_key="order-17")()
    assert shop.total() == 1


@pytest.mark.usefixtures("concoord_local")
def test_a_release_and_a_read_accept_a_key() -> None:
    permits = concoord.Semaphore.remote(0)
    assert permits.value.options(idempotency_key="before")() == 0
    for _ in range(2):
        permits.release.options(idempotency_key="one more")()
    assert (permits.value.options(idempotency_key="before")(), permits.value()) == (0, 1)


@pytest.mark.usefixtures("concoord_local")
def test_options_refuses_a_bad_key_and_a_method_that_waits() -> None:
    jobs: Any = concoord.Queue.remote()
    for key, error in ((17, TypeError), ("", ValueError), ("é" * 128, ValueError)):
        with pytest.raises(error, match="idempotency_key"):
            jobs.put_nowait.options(idempotency_key=key)
    for method in (jobs.join, jobs.get_nowait, concoord.MultiLock(["a"]).acquire):
        with pytest.raises(concoord.IdempotencyError, match="cannot have an idempotency key"):
            method.options(idempotency_key="a")
