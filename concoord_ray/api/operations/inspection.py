"""Report who holds an object and who waits for it: ``ps`` and ``inspect``."""

from __future__ import annotations

import dataclasses

from concoord_ray.api.names import checked_object_name, or_default
from concoord_ray.api.objects.lookup import checked_positive, reader_of
from concoord_ray.api.operations.deadlocks import find_deadlocks
from concoord_ray.client.pagination import read_lock_table
from concoord_ray.on_ray.caller.ensemble_connection import ask
from concoord_ray.protocol.commands import DescribeObject, ListLockTable, ListWaits, ObjectInfo
from concoord_ray.protocol.reports import (
    ObjectReport,
    StateEntry,
    Uses,
    WaitGraph,
    decode_lock_table,
    decode_report,
    decode_wait_graph,
)
from concoord_ray.runtime.brief_repr import StateRepr
from concoord_ray.runtime.pickling.interface.values import decode_result


def ps(*, ensemble: str | None = None, limit: int = 100) -> Uses:
    """Report which callers hold or wait for each lock or other object, and detect deadlocks.

    This costs one read for every 2,000 objects in use, and one for the deadlocks. Safe to retry.

    A deadlock is a cycle of waits for locks, semaphores, conditions and elections. It has a ``doubt`` if it may resolve
    itself, as by a timeout, a ``ttl``, or a release from another caller. A cycle through an event, a queue, a Ray task
    or an async method is not found, and timeouts in your own code, such as ``asyncio.timeout``, are not seen.

    Args:
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".
        limit: The maximum number of objects to list, and of holders and of waiters for each object. It does not affect
            the totals or ``deadlocks``.

    Returns:
        The objects in use, those with the most waiting calls first, and any deadlocks.

    Examples:
        ```python
        with concoord.Lock.options(name="books").remote():
            print([use.name for use in concoord.ps().used])  # ['books']
        ```
    """
    lock_table = read_lock_table(reader_of(ensemble), ListLockTable(checked_positive(limit)), decode_lock_table)
    if not lock_table.n_waiting:
        return lock_table
    graph = _read_wait_graph(ensemble)
    return dataclasses.replace(
        lock_table, deadlocks=find_deadlocks(graph.contended), may_miss_deadlocks=not graph.is_complete
    )


def inspect(name: str | int, *, ensemble: str | None = None, limit: int = 100) -> ObjectReport:
    """Report an object's class, methods, state, size, holders, waiters and deadlocks.

    The ``__repr__`` of the object and of its values runs on the leader, like a ``@readonly`` method, unless they are
    large. The read is linearizable, and safe to retry.

    Args:
        name: The object's name, or its id as shown by ``concoord ls --all``.
        ensemble: The ensemble's name. Defaults to ``$CONCOORD_ENSEMBLE``, or else to "default".
        limit: The maximum number of entries in each list of the report. Its ``state`` never has more than 200.

    Returns:
        The report. Its ``state`` has the object's attributes, or the entries of a map or set, as shortened text.

    Raises:
        NoSuchObject: If there is no such object.

    Examples:
        ```python
        concoord.Counter.options(name="visits").remote()
        print(concoord.inspect("visits").use.class_name)  # Counter
        ```
    """
    if type(name) is int:
        object_id = checked_positive(name)
        name = ""
    else:
        object_id = 0
        name = checked_object_name(name)
    question = DescribeObject(name, checked_positive(limit), object_id)
    _, answer = ask(or_default(ensemble), question, about=ObjectInfo(object_id, name, class_name="", methods={}))
    report = decode_report(answer)
    report = dataclasses.replace(report, state=tuple(map(_with_value_shown, report.state)))
    if not report.use.n_holders:  # Then nobody waits for a holder of this object.
        return report
    deadlocks = tuple(
        deadlock
        for deadlock in find_deadlocks(_read_wait_graph(ensemble).contended)
        if any(use.object_id == report.info.object_id for use in deadlock.objects)
    )
    return dataclasses.replace(report, deadlocks=deadlocks)


def _with_value_shown(entry: StateEntry) -> StateEntry:
    """Render an entry's pickled value as text, in the client: the replicas may lack the libraries to unpickle it."""
    if not entry.pickled:
        return entry
    try:
        text = StateRepr().line(decode_result(entry.pickled, lambda _, info: info))
    except Exception as error:  # This process may lack them too, and the value's ``__repr__`` is user code.
        text = f"<a pickled value that cannot be shown here: {type(error).__name__}>"
    return StateEntry(entry.name, text)


def _read_wait_graph(ensemble: str | None) -> WaitGraph:
    _, answer = ask(or_default(ensemble), ListWaits())
    return decode_wait_graph(answer)
