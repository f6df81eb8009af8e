"""Each deletion, upgrade and the like is reported once, with its caller and that caller's line."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Counter, values
from concoord_ray.protocol.applied import Applied, Audited
from concoord_ray.protocol.commands import Delete, EndSession, Resume
from concoord_ray.protocol.user_code_faults import FaultRecord
from tests.executor.state_machine.log import Log, result


@pytest.fixture
def lines(concoord_local: Any, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    found: list[str] = []
    take_applied = StateMachine.take_applied

    def take(machine: StateMachine) -> Applied:
        found.extend(event.text for event in machine.outbox.applied.events_of(Audited))
        return take_applied(machine)

    monkeypatch.setattr(StateMachine, "take_applied", take)
    return found


class Tidy:
    def __init__(self) -> None:
        self.cache = values.Map[str, int]()

    def clear(self) -> None:
        self.cache.clear()

    async def clear_other(self, other: Any) -> None:
        await other.clear.remote()


class Tidier(Tidy):
    pass


@pytest.mark.parametrize(
    ("action", "cls", "do"),
    [
        ("delete", concoord.Map, lambda it: concoord.delete(it.name)),
        ("clear", concoord.Map, lambda it: it.clear()),
        ("clear", concoord.Set, lambda it: it.clear.remote()),
        ("purge", concoord.WorkQueue, lambda it: asyncio.run(it.purge.aio())),
        ("configure", concoord.WorkQueue, lambda it: it.configure(maxsize=3)),
        ("force_release", concoord.Lock, lambda it: [it.acquire(), it.force_release(), it.force_release()]),
        ("upgrade", concoord.replicated(Tidy), lambda it: [concoord.upgrade(it, Tidier) for _ in range(2)]),
    ],
)
def test_an_operation_is_one_line(lines: list[str], action: str, cls: Any, do: Callable[[Any], Any]) -> None:
    do(cls.options(name="it").remote())
    concoord.list_objects()
    (line,) = lines
    assert line.startswith(f"{action} of ")
    assert " object 1 called 'it', by session 1 (" in line
    assert line.endswith(f" at {__file__}:{do.__code__.co_firstlineno}")


def test_a_familys_configure_is_one_line(lines: list[str]) -> None:
    concoord.Semaphore.options(name="all").keyed(1).configure(2)
    assert [each.rpartition(" at ")[2] for each in lines] == [f"{__file__}:{sys._getframe().f_lineno - 1}"]


def test_what_is_routine_or_refused_is_no_line(lines: list[str]) -> None:
    lock, tidy = concoord.Lock.remote(), concoord.replicated(Tidy).remote()
    concoord.Event.remote().clear()
    tidy.clear()
    concoord.resume(lock)
    with lock, pytest.raises(concoord.ObjectHeld):
        concoord.delete(lock)
    with pytest.raises(ValueError, match="max_attempts"):
        concoord.WorkQueue.remote().configure(max_attempts=0)
    assert lines == []
    tidy.clear_other(concoord.Map.remote())
    assert len(lines) == 1


def test_grant_lost_says_who_took_the_lock(concoord_local: Any) -> None:
    lock = concoord.Lock.remote()
    with pytest.raises(concoord.GrantLost, match=r"called by session 1 \(.*\) at .*test_audit\.py:\d+"), lock:
        lock.force_release()


def test_a_restore_a_resume_and_the_end_of_a_session_are_one_line_each() -> None:
    log, actions = Log(), []
    client, other = log.open(), log.open()
    counter = client.create(Counter, name="a")
    copy = StateMachine("here")
    copy.restore(log.machines[0].snapshot())
    for machine in log.machines:
        machine._quarantines.suspend(machine.objects[counter], FaultRecord((counter,), "it", "crashed"), None)
    restore = copy.export_for_restore(copy.objects[counter].info, "b", "here")
    for command in (restore, Resume(2), Resume(1), Delete(1, is_dry_run=True), EndSession(other.session, 1)):
        result(client.ask(command))
        actions += [event.text.partition(", by ")[0] for event in log.applied.events_of(Audited)]
    assert actions == ["restore of 'b'", "resume of Counter, object 1 called 'a'", "kill_session of session 2 (a test)"]
