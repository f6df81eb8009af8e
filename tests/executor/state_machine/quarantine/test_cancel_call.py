"""``cancel_call`` runs no code of a quarantined object, and a replay of retained calls repeats it."""

from __future__ import annotations

import asyncio

from concoord_ray.executor.state_machine.inspection.suspended_calls import find_suspended
from concoord_ray.protocol.commands import CancelCall, CloseSession, Resume
from concoord_ray.protocol.user_code_faults import FaultKind
from tests.executor.state_machine.log import Client, calling, refused, result
from tests.executor.state_machine.quarantine.test_quarantine import BOTH_KINDS, JudgedLog


class Buffer:
    def __init__(self) -> None:
        self.rows: asyncio.Queue[str] = asyncio.Queue()
        self.n_cancelled = 0

    async def sample(self) -> str:
        try:
            return await self.rows.get()
        except asyncio.CancelledError:
            self.n_cancelled += 1
            raise

    def add(self, row: str) -> tuple[int, int]:
        self.rows.put_nowait(row)
        return self.rows.qsize(), self.n_cancelled


def with_orphan() -> tuple[JudgedLog, Client, CancelCall]:
    """Return a log with a buffer, an operator, and the command that cancels a dead caller's call of the buffer."""
    log = JudgedLog()
    operator, trainer = log.open(), log.open()
    buffer = operator.create(Buffer, name="buffer")
    trainer.park(buffer, "sample")
    trainer.send(CloseSession())
    (call,) = find_suspended([log.machines[0].objects[buffer]], 1).calls
    return log, operator, CancelCall(*map(int, call.id.split(":")))


@BOTH_KINDS
def test_it_is_refused_until_the_resume(kind: FaultKind) -> None:
    log, operator, cancel = with_orphan()
    log.blame(cancel.object_id, operator.entry(calling(cancel.object_id, "add", "fatal")), kind=kind)
    assert refused(operator.ask(cancel)) == "Quarantined"
    result(operator.ask(Resume(cancel.object_id)))
    assert result(operator.ask(cancel)) == "Buffer.sample"
    assert operator.call(cancel.object_id, "add", "row") == (1, 1)


@BOTH_KINDS
def test_a_fault_in_it_refuses_it_and_leaves_the_call_suspended(kind: FaultKind) -> None:
    log, operator, cancel = with_orphan()
    reply = operator.only(log.blame(cancel.object_id, operator.entry(cancel), kind=kind))
    assert (refused(reply), log.quarantined()) == ("Quarantined", set())
    assert operator.call(cancel.object_id, "add", "taken") == operator.call(cancel.object_id, "add", "row") == (1, 0)


def test_an_answered_one_is_retained_and_replayed() -> None:
    log, operator, cancel = with_orphan()
    slot = len(log.batches)
    result(operator.ask(cancel))
    operator.call(cancel.object_id, "add", "first")
    log.replay_with_fault(cancel.object_id, slot)
    assert log.quarantined() == {cancel.object_id}
    result(operator.ask(Resume(cancel.object_id)))
    assert operator.call(cancel.object_id, "add", "second") == (2, 1)
