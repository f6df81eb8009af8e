"""List the calls of async methods that are suspended, and let an operator cancel one.

Such a call continues if its caller dies, as in a Ray actor. So does a call that is queued by ``max_concurrency``. No
session lists these calls any more, so they are found through their objects.

A suspended call is identified by its object and the number of its task. A queued call has no task, and a checksum of
its command takes the place of that number. Queued calls with equal commands are interchangeable.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING

from concoord_ray.errors import ConfigurationError
from concoord_ray.executor.state_machine.core.replies import Answer, refuse
from concoord_ray.executor.state_machine.effects.effects import LogEffects
from concoord_ray.executor.state_machine.inspection.holders_and_waiters import MAX_ROWS, names_of
from concoord_ray.executor.state_machine.tables.answers import value
from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.executor.state_machine.tables.object_table import refuse_unusable
from concoord_ray.protocol.callers import Owner
from concoord_ray.protocol.commands import CancelCall
from concoord_ray.protocol.monitoring import SuspendedCall, SuspendedCalls
from concoord_ray.runtime import coroutines
from concoord_ray.runtime.context import CallContext, entered

if TYPE_CHECKING:
    _Call = coroutines.CallTask | coroutines.QueuedCall


def find_suspended(records: Iterable[Record], limit: int) -> SuspendedCalls:
    """Count these objects' suspended calls, and list up to ``limit``, those without a caller first."""
    orphaned: list[tuple[Record, _Call]] = []
    awaited: list[tuple[Record, _Call]] = []
    for record in records:
        if record.tasks is not None:
            for task in record.tasks.pending.values():
                if type(task) is coroutines.CallTask:
                    (awaited if task.waiters else orphaned).append((record, task))
            orphaned += ((record, call) for call in _queued_without_caller(record))
    listed = islice(orphaned + awaited, min(limit, MAX_ROWS))
    return SuspendedCalls(len(orphaned) + len(awaited), len(orphaned), tuple(_report(*each) for each in listed))


def cancel_call(effects: LogEffects, session: int, seq: int, command: CancelCall) -> Answer:
    """Cancel a suspended call as its caller would, and write an audit line. Reply with the name of its method."""
    record = effects.state.objects.record(command.object_id)
    if record is not None and not record.is_usable:
        return refuse_unusable(command.object_id, record)
    call = None if record is None else _find(record, command)
    if record is None or record.tasks is None or call is None:
        return refuse(
            ConfigurationError("There is no such call: it has ended, or never was. 'concoord ps' lists them.")
        )
    with entered(CallContext(effects, session=0, seq=0, caller="", object_id=command.object_id)), coroutines.running():
        effects.host.begin_hook(record.tasks, "gone")
        if isinstance(call, coroutines.QueuedCall):
            assert record.tasks.call_queue is not None
            record.tasks.call_queue.remove(call)
        else:
            call.cancel_with_call(call.number, "An operator has called cancel_call.")
    method = call.command.method if isinstance(call, coroutines.QueuedCall) else call.method
    operator = CallContext(effects, session, seq, caller="", object_id=0, origin=Owner(session, "", site=command.site))
    effects.audit(operator, f"cancel_call of {method} in {effects.named(command.object_id)}")
    return value(f"{record.info.class_name}.{method}")


def _find(record: Record, command: CancelCall) -> _Call | None:
    if command.is_queued:
        return next((call for call in _queued_without_caller(record) if _checksum(call) == command.number), None)
    task = None if record.tasks is None else record.tasks.pending.get(command.number)
    return task if type(task) is coroutines.CallTask else None


def _queued_without_caller(record: Record) -> list[coroutines.QueuedCall]:
    queue = None if record.tasks is None else record.tasks.call_queue
    if queue is None:
        return []
    calls = dict.fromkeys(queue.calls)
    for line in queue.lines.values():  # A queued read or release may be only here.
        calls.update(line)
    return [call for call in calls if call.waiter is None]


def _checksum(call: coroutines.QueuedCall) -> int:
    command = call.command
    return zlib.crc32(b"".join((f"{command.method} {command.owner}".encode(), command.args, *command.values)))


def _report(record: Record, call: _Call) -> SuspendedCall:
    object_id = record.info.object_id
    names = names_of(record.info)
    if isinstance(call, coroutines.QueuedCall):
        return SuspendedCall(f"{object_id}:q{_checksum(call)}", object_id, *names, call.command.method, "", None)
    session = call.waiters[-1].session if call.waiters else None
    return SuspendedCall(f"{object_id}:{call.number}", object_id, *names, call.method, call.location, session)
