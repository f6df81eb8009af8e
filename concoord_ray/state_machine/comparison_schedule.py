"""Decide which objects are due for a comparison or a copy, because code has run in them that may differ (Rule R25).

Code of a user's class may do different things on different replicas. So its object is due for a comparison soon after
that code has run, and the leader then proposes a slot with ``Batch.compares``. Each comparison earns a pause in
proportion to its work. An object that is replicated by state gets a copy instead.
"""

from __future__ import annotations

from concoord_ray.state_machine.comparison_keys import VariablesOf
from concoord_ray.state_machine.state import FirstRun, ReplicatedState
from concoord_ray.state_machine.tables.groups import Record
from concoord_ray.state_machine.tables.replication_modes import BY_STATE

#: The methods of shipped classes that call a function of the caller's.
_CALLING_BACK = frozenset({"alter_and_get", "apply", "get_and_alter"})
#: The pause after a comparison, for each value that it has read: some fifty times what that takes.
_PAUSE_NS_PER_VALUE = 100_000
_SHORTEST_PAUSE_NS = 30_000_000
_LONGEST_PAUSE_NS = 1_000_000_000
#: This many objects are compared without a pause, since calls wait while a comparison runs.
_MANY_OBJECTS = 512


def may_differ(record: Record, method: str) -> bool:
    """Return whether a method may run code of a user's or a library's."""
    group = record.group
    if not record.code.is_shipped or group.installed or method in _CALLING_BACK:
        return True
    # A shipped object may store a value of a user's class, and call its ``__eq__`` or the like.
    return len(group.codes) > 1 and not all(code.is_shipped for code in group.codes)


def note_run(state: ReplicatedState, object_id: int, method: str, entry: int) -> None:
    """Record that code of an object has run. If that may differ, the object becomes due for a copy or a comparison."""
    record = state.objects.record(object_id)
    if record is None or not may_differ(record, method):
        return
    if state.modes and _needs_copy(state, record, method):
        state.copied.setdefault(object_id, FirstRun(entry, method))
        _make_due(state, VariablesOf(object_id).key)  # The copy does not have those.
    elif object_id not in state.uncompared:
        _make_due(state, object_id)


def pause_after_comparison(state: ReplicatedState, n_values: int) -> None:
    """Record that all that was due has been compared, and that this has read ``n_values`` values."""
    pause_ns = min(max(n_values * _PAUSE_NS_PER_VALUE, _SHORTEST_PAUSE_NS), _LONGEST_PAUSE_NS)
    state.compare_at_ns = None
    state.paused_until_ns = state.time_ns + pause_ns


def _needs_copy(state: ReplicatedState, record: Record, method: str) -> bool:
    """Return whether a method may have run code of an object that is replicated by state."""
    object_id = record.info.object_id
    if state.modes.get(object_id) in BY_STATE:
        return True
    # A Counter does not reach the object that once had it as an argument, except through that object's guards.
    if record.code.is_shipped and method not in _CALLING_BACK and not state.guards.may_be_ready(object_id):
        return False
    return not BY_STATE.isdisjoint(state.modes_in(record.group))


def _make_due(state: ReplicatedState, key: int) -> None:
    """Have an object or its variables compared when the present pause ends. ``key`` is that of a ``Due``."""
    state.uncompared[key] = None
    if state.compare_at_ns is None:
        state.uncompared_slot = state.next_slot
        state.compare_at_ns = state.paused_until_ns
    elif len(state.uncompared) >= _MANY_OBJECTS:
        state.compare_at_ns = min(state.compare_at_ns, state.time_ns)
