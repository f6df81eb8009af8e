"""Operators see the objects that hold, wait and call."""

from __future__ import annotations

import re
from typing import Any

import msgspec
import pytest

import concoord_ray
from concoord_ray.cli.kill_session import ended_as_text
from concoord_ray.cli.ps import lock_table_as_text
from concoord_ray.executor.state_machine.effects.effects import LogEffects
from concoord_ray.executor.state_machine.inspection.outgoing_reports import describe_outgoing
from concoord_ray.objects import Counter, Semaphore
from concoord_ray.protocol.commands import DescribeOutgoing, Resume
from concoord_ray.protocol.outgoing import OutgoingSummary
from tests.executor.state_machine.lifecycle.test_reinstate import copy_of
from tests.executor.state_machine.log import SECOND_NS, Handle, Log, result

concoord: Any = concoord_ray


class Order:
    async def take_both(self, first: Any, second: Any, ready: Any) -> None:
        async with first:
            await ready.wait.remote()
            async with second:
                pass

    def count(self, counter: Any) -> None:
        counter.increment.remote()

    def take_five(self, permits: Any) -> None:
        self.ref = permits.acquire.remote(n=5)


@pytest.mark.usefixtures("concoord_local")
def test_ps_and_kill_session_name_an_object_and_its_task() -> None:
    orders = concoord.replicated(Order)
    a, b = (concoord.Lock.options(name=name).remote() for name in "ab")
    ready = concoord.Barrier.remote(2)
    _refs = (
        orders.options(name="tea, milk").remote().take_both.remote(a, b, ready),
        orders.remote().take_both.remote(b, a, ready),
    )
    text = lock_table_as_text(concoord.ps())
    place = r"test_calling_objects.py:\d+ in take_both +session (\d+): task 1\n"
    assert re.search(rf"Order #\d+ +waits for a \(Lock\) +{place} +Order 'tea, milk' +holds it", text), text
    holder = re.search(rf"Order 'tea, milk' +held .* {place}", text)
    assert holder, text
    assert "(Order 'tea, milk') has lost:\n  a (Lock)" in ended_as_text(concoord.kill_session(int(holder[1])))


def test_restore_the_caller_and_the_status_say_that_a_copys_calls_are_held(monkeypatch: pytest.MonkeyPatch) -> None:
    printed: list[bytes] = []
    monkeypatch.setattr(LogEffects, "capture_output", lambda _self, _call, data, **_: printed.append(data))
    log = Log()
    client = log.open()
    counter = Handle(client.create(Counter))
    client.call(client.create(Order, name="order"), "count", counter)
    log.settle()
    copy = result(client.ask(copy_of(log, "order"))).object_id
    client.ask(Resume(copy))
    summary = describe_outgoing(log.machines[0].state, DescribeOutgoing())
    assert f"object {copy}" in msgspec.msgpack.decode(summary, type=OutgoingSummary).held

    for _ in range(2):
        client.call(copy, "count", counter)
    (note,) = log.machines[0].usage().notices_at(0)
    assert re.search(f"object {copy} .* wait until you resume it", note)
    assert printed == [f"Warning: {note}\n".encode()] * len(log.machines)
    client.ask(Resume(copy, releases_calls=True))
    assert not log.machines[0].usage().notices_at(0)


def test_the_status_names_an_object_that_holds_up_a_semaphore() -> None:
    log = Log()
    client = log.open()
    client.call(client.create(Order, name="greedy"), "take_five", Handle(client.create(Semaphore, 2)))
    log.settle()
    (note,) = log.machines[0].usage().notices_at(60 * SECOND_NS)
    assert re.search(r"\(Order 'greedy'\) at .* asks for 5 permits", note)
