"""Report who holds an object and who waits for it: ``ps`` and ``inspect``."""

from __future__ import annotations

import dataclasses

from concoord_ray.api.names import checked_object_name, or_default
from concoord_ray.api.objects.lookup import checked_positive, reader_of
from concoord_ray.api.operations.deadlocks import find_deadlocks
from concoord_ray.client.pagination import all_uses
from concoord_ray.on_ray.caller.ensemble_connection import ask
from concoord_ray.protocol.commands import DescribeObject, ListUses, ListWaits, ObjectInfo
from concoord_ray.protocol.reports import (
    ObjectReport,
    StateEntry,
    Uses,
    WaitGraph,
    decode_report,
    decode_uses,
    decode_wait_graph,
)
from concoord_ray.runtime.brief_repr import StateRepr
from concoord_ray.runtime.pickling.values.opaque_values import decode_result


def ps(*, ensemble: str | None = None, limit: int = 100) -> Uses:
    """Return who holds what in the ensemble, since when, who waits for it, and which callers are in a deadlock.

    ```python
    with concoord.Lock.options(name="books").remote():
        print([use.name for use in concoord.ps().used])  # ['books']
    ```

    Objects with the most waiting calls come first. At most ``limit`` objects are listed, each with at most ``limit``
    holders and ``limit`` waiters; the total numbers are always included, and ``limit`` does not affect
    ``deadlocks``. This takes a cheap read for every 2,000 objects in use, and one for the deadlocks. Safe to retry.
    """
    uses = all_uses(reader_of(ensemble), ListUses(checked_positive(limit)), decode_uses)
    if not uses.n_waiting:
        return uses
    graph = _read_wait_graph(ensemble)
    return dataclasses.replace(
        uses, deadlocks=find_deadlocks(graph.contended), may_miss_deadlocks=not graph.is_complete
    )


def inspect(name: str | int, *, ensemble: str | None = None, limit: int = 100) -> ObjectReport:
    """Return a report on one object: its class, methods, state and size, its holders, waiters and deadlocks.

    ```python
    concoord.Counter.options(name="visits").remote()
    print(concoord.inspect("visits").use.class_name)  # Counter
    ```

    In place of a name it takes an id, as ``concoord ls --all`` shows them. ``state`` has the first ``limit``
    attributes, or entries of a map or set, as shortened text; 200 at most. The ``__repr__`` of the object and of its
    values runs on the leader, as a ``@readonly`` method does, unless they are large. Raises NoSuchObject if there is no
    such object. Linearizable, safe to retry.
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
    """Return an entry with the text of its pickled value. The replicas may lack the libraries to make that text."""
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
