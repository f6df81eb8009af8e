"""A step that makes very many calls neither times out, nor keeps the dispatcher from passing on results."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

import pytest

from concoord_ray.config import Config
from concoord_ray.executor.outgoing import outbox
from concoord_ray.executor.state_machine.effects.effects import LogEffects
from concoord_ray.on_ray.dispatcher import loop
from concoord_ray.on_ray.dispatcher.ref_store import RefStore
from concoord_ray.protocol import execution_marker
from concoord_ray.protocol.commands import Attach, encode_message
from concoord_ray.protocol.outgoing import DispatchRequests
from concoord_ray.runtime.coroutines import tasks
from concoord_ray.runtime.pickling.ray_types.actor_handles import ActorHandle
from concoord_ray.runtime.pickling.ray_types.ray_tasks import RemoteTask
from tests.executor.state_machine.log import Log


class Maker:
    def make(self, kind: str, count: int) -> int:
        """Return how often the watchdog would have restarted the timeout."""
        first = execution_marker.MARKER.position().step
        for _ in range(count):
            RemoteTask("work", b"code", 1).remote() if kind == "calls" else asyncio.get_running_loop().create_future()
        return int(execution_marker.MARKER.position().step - first)

    async def make_in_loop(self, kind: str, count: int) -> int:
        return self.make(kind, count)

    async def hold(self) -> None:
        task = RemoteTask("work", b"code", 1)
        actor = ActorHandle(b"id", "Worker", "cluster", b"")
        refs = [task.remote(actor), actor.work.remote()]
        await refs[0]


@pytest.mark.parametrize("kind", ["calls", "futures"])
def test_the_timeout_restarts_while_they_are_made_but_not_for_ever(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (outbox, tasks):
        monkeypatch.setattr(module, "MADE_PER_TIMEOUT", 10)
    client = Log().open()
    maker = client.create(Maker)
    assert [client.call(maker, "make_in_loop", kind, count) for count in (30, 600, 30)] == [3, 50, 3]


def test_an_await_does_not_pickle_the_refs_in_its_frame_which_lead_to_all_other_calls() -> None:
    client = Log().open()
    with mock.patch.object(LogEffects, "can_snapshot") as can_snapshot:
        client.park(client.create(Maker), "hold")
    can_snapshot.assert_not_called()


def test_a_dispatcher_takes_results_between_two_exchanges_of_orders() -> None:
    answers = [encode_message(DispatchRequests(has_more=True))] * 9 + [encode_message(DispatchRequests())]

    def call(command: Any) -> Any:
        return 1 if type(command) is Attach else answers.pop(0)

    loop.Dispatcher("", mock.Mock(config=Config(), call=call), RefStore(), mock.Mock()).run_once()
    assert len(answers) == 9
