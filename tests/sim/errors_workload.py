"""Clients of objects whose own calls, blocks and lookups fail, and the check of all errors against the history."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from concoord_ray.errors import Quarantined
from concoord_ray.objects import Semaphore
from concoord_ray.protocol.commands import Call
from tests.executor.state_machine.log import Handle
from tests.sim.call_history import Operation
from tests.sim.errands import Clerk, Errand, false_denials
from tests.sim.invariants import Broken, Watch
from tests.sim.members import ENSEMBLE
from tests.sim.transfers_workload import TransferScripts
from tests.sim.workload import OBJECTS, Lost, Record, Script, Sleep

CLERKS = ("clerk 0", "clerk 1")
#: No object has this id.
_DELETED = Handle(1 << 30, ENSEMBLE)


class ErrandScripts(TransferScripts):
    """Threads that send clerks on errands, and often time out or cancel."""

    objects = (OBJECTS[0], ("closed", Semaphore, (0,)), *((name, Clerk, ("closed",)) for name in CLERKS))
    families = ()

    def _uses(self) -> list[tuple[Callable[[str], Script], int]]:
        return [(self._send_on_errand, 1)]

    def _send_on_errand(self, name: str) -> Script:
        self._writes += 1
        clerk, colleague = self._rng.choices(CLERKS, k=2)
        errand = Errand.drawn(f"{self._run_id}-{self._writes}", self._rng)
        ask = self._call(name, clerk, "run", errand, self._handle(colleague), _DELETED)
        yield replace(ask, args=(errand.name,), **self._patience())

    def _final_state(self, name: str) -> Script:
        yield Sleep(0.5)  # A clerk goes on without its caller.
        for clerk in CLERKS:
            while isinstance((yield self._call(name, clerk, "records", readonly=True)), Lost):
                yield Sleep(0.1)


class ErrorsAreTrue:
    """A call whose error denies it any effect has had none.

    In every kind of run, no replica has produced a result for such a call. A clerk's records also show the calls that
    have begun and then raised, and the errors that objects have got.
    """

    def check(self, record: Record, operations: list[Operation], watch: Watch) -> None:
        watch.counts["denials"] += len(record.denials)
        for ask, call, error in record.denials:
            key = None if call.entry is None else (call.entry.session, call.entry.seq)
            # A reply alone may be that of the no-op which a client sends in place of a call that it has given up.
            is_answered = key in watch.once.executed and key in watch.once.replies
            # A quarantine undoes the call. A raised error is itself the result.
            has_result = is_answered and error.__cause__ is None and not isinstance(error, Quarantined)
            if has_result and type(ask.command) is Call:
                raise Broken(self, f"{ask} has had a result, but its caller was told {error!r}")
        denied = {ask.args[0]: repr(error) for ask, _, error in record.denials if ask.object in CLERKS and ask.args}
        records = [each.result for each in operations if each.op == "records" and not each.is_open]
        watch.counts["errands"] += sum(len(done) for done, _ in records)
        if wrong := false_denials(denied, records):
            raise Broken(self, f"these errands were done, although their errors deny it: {wrong}")
