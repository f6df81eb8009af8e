"""A result whose unpickling crashes or hangs the executors is an error at its await."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from concoord_ray.config import Config
from concoord_ray.on_ray.dispatcher.exchange_buffer import ExchangeBuffer
from concoord_ray.protocol.commands import Attach, Entry
from concoord_ray.protocol.execution_marker import MARKER, Position
from concoord_ray.protocol.outgoing import RefResult, ResultKind
from concoord_ray.runtime.pickling.ray_types.ray_tasks import RemoteTask
from tests.executor.state_machine.log import Client, result
from tests.executor.state_machine.quarantine.test_quarantine import JudgedLog

#: The marker at each unpickling of ``_FATAL``.
positions: list[Position] = []
_FATAL = f"c{__name__}\nnote_position\n(tR.".encode()
_HARMLESS = b"I1\n."


def note_position() -> None:
    positions.append(MARKER.position())


class Reader:
    def __init__(self) -> None:
        self.refs = [RemoteTask("work", b"code", 1).remote() for _ in range(2)]
        self.first = asyncio.gather(*self.refs, return_exceptions=True)

    async def read(self) -> list[str]:
        again = await asyncio.gather(*self.refs, return_exceptions=True)
        return [f"{type(each).__name__}: {each}" for each in (*await self.first, *again)]

    async def read_twice(self) -> None:
        for _ in range(2):
            await self.refs[0]


def deliver(log: JudgedLog, kind: ResultKind) -> tuple[Client, int, Entry]:
    """Create a ``Reader``, and return the entry that brings it a fatal result and a harmless one."""
    client = log.open()
    reader = client.create(Reader)
    ledger = ExchangeBuffer("", result(client.ask(Attach("", "here"))), Config())
    first, second = ledger.apply_reply(result(client.ask(ledger.next_exchange()))).requests
    ledger.add_result(reader, first.call_id, 0, RefResult(kind, _FATAL))
    ledger.add_result(reader, second.call_id, 0, RefResult(ResultKind.VALUE, _HARMLESS))
    return client, reader, client.entry(ledger.next_exchange())


def crash(kind: ResultKind, **more: Any) -> tuple[JudgedLog, Client, int]:
    """Execute that entry with the fault record that the watchdog would make of its marker."""
    trial = JudgedLog()
    *_, entry = deliver(trial, ResultKind.VALUE)
    trial.decide(entry)
    position = positions[-1]
    positions.clear()
    log = JudgedLog()
    client, reader, entry = deliver(log, kind)
    log.blame(position.object_id, entry, method=position.method, kind=position.kind, **more)
    return log, client, reader


@pytest.mark.parametrize("kind", [ResultKind.VALUE, ResultKind.RAISED])
def test_only_that_result_is_lost_and_is_never_unpickled_again(kind: ResultKind) -> None:
    log, client, reader = crash(kind)
    error, value, later_error, later_value = client.call(reader, "read")
    assert (value, later_value, positions, log.quarantined()) == ("int: 1", "int: 1", [], set())
    for text in (error, later_error):
        assert "UnreadableValue" in text
        assert "The result of work cannot be unpickled on the replicas: that crashed." in text


def test_the_object_is_quarantined_if_an_earlier_leader_may_have_used_the_result() -> None:
    log, _, reader = crash(ResultKind.VALUE, answered_below=99)
    assert log.quarantined() == {reader}


def test_unpickling_does_not_restart_the_timeout_of_a_method_that_awaits_in_a_loop() -> None:
    log = JudgedLog()
    client, reader, entry = deliver(log, ResultKind.VALUE)
    log.decide(entry)
    client.call(reader, "read_twice")
    assert positions[-1] == positions[-2]
    assert positions[-1].activity == "the result of a Ray call"
