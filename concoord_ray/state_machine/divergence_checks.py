"""Find out where this replica differs from the leader (Rules R25 to R27): what is digested, when, and how closely.

Code of a user's class may do different things on different replicas. So its object is due for a comparison soon after
that code has run, and the leader then proposes a slot with ``Batch.compares``. Each comparison earns a pause in
proportion to its work. It reads only a sample of a large object. An object whose answer has differed is **examined**:
all of it is compared (``Batch.examines``).

Every ``digest_interval_slots`` a sample of all objects is compared too. That covers the shipped classes, and other
parts of a large state.

The **variables** of the code that has run are compared too: class attributes, globals and shared caches. Each has a
negative hash as its key. They belong to no group, so no copy has them, and a follower that differs there takes the
leader's snapshot. So it does if sessions, tokens or time differ, whose key is 0.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from functools import partial
from itertools import islice
from typing import Any

from concoord_ray.pickling.state import named
from concoord_ray.pickling.state_digests import WHOLE, Sampler, WholeHasher
from concoord_ray.protocol.commands import (
    PLAIN_TYPES,
    Batch,
    FaultKind,
    FaultRecord,
    SlotDigests,
)
from concoord_ray.protocol.copy_chain import REPAIR_SLOT_BYTES, SMALL_COPY_BYTES
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.executor_results import Applied, Divergence
from concoord_ray.state_machine.state import FirstRun, ReplicatedState
from concoord_ray.state_machine.tables.code_parts import Parts
from concoord_ray.state_machine.tables.group_data import rough_size
from concoord_ray.state_machine.tables.groups import Record
from concoord_ray.state_machine.tables.replication_modes import BY_STATE, EXPLANATIONS, Mode
from concoord_ray.state_machine.tables.reply_digests import OwnDigests

#: The methods of shipped classes that call a function of the caller's.
_CALLING_BACK = frozenset({"alter_and_get", "apply", "get_and_alter"})
#: The pause after a comparison, for each value that it has read: some fifty times what that takes.
_PAUSE_NS_PER_VALUE = 100_000
_SHORTEST_PAUSE_NS = 30_000_000
_LONGEST_PAUSE_NS = 1_000_000_000
#: This many objects are compared without a pause, since calls wait while a comparison runs.
_MANY_OBJECTS = 512
#: The objects that were called share the first of these budgets, in values, and each gets the second at least.
_SHARED_BUDGET = 2000
_LEAST_BUDGET = 32
#: A sample of all objects covers at most this many of them, and this many values in each.
_SAMPLED_OBJECTS = 64
_SAMPLED_BUDGET = 250
#: The budget for each variable, and how many items of a dict count: in a comparison, and in an examination.
_VARIABLE_BUDGET, _NEWEST_ITEMS = (16, 2000), (4, 32)
_MOST_VARIABLES = 256
_BUILTIN_TYPES = PLAIN_TYPES | {list, set, deque, bytearray}
_OTHER_STATE = "differs from the leader's"
#: The status names at most this many objects in its warnings, and as many in its notes.
_MOST_NOTES = 10


def may_differ(record: Record, method: str) -> bool:
    """Return whether a method may run code of a user's or a library's."""
    group = record.group
    if not record.code.is_shipped or group.installed or method in _CALLING_BACK:
        return True
    return len(group.codes) > 1 and not all(code.is_shipped for code in group.codes)


def note_run(state: ReplicatedState, object_id: int, method: str, entry: int) -> None:
    """Record that code of an object has run. If that may differ, the object becomes due for a copy or a comparison."""
    record = state.objects.record(object_id)
    if record is None or not may_differ(record, method):
        return
    if state.modes and _needs_copy(state, record, method):
        state.copied.setdefault(object_id, FirstRun(entry, method))
        _make_due(state, -object_id)
    elif object_id not in state.uncompared:
        _make_due(state, object_id)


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
    """Have an object or its variables compared soon."""
    state.uncompared[key] = None
    if state.compare_at_ns is None:
        state.uncompared_slot = state.next_slot
        state.compare_at_ns = state.paused_until_ns
    elif len(state.uncompared) >= _MANY_OBJECTS:
        state.compare_at_ns = min(state.compare_at_ns, state.time_ns)


def own_digests(state: ReplicatedState, slot: int, applied: Applied) -> OwnDigests:
    """Return this replica's digests of the slot that is being executed. They are also put into ``applied``."""
    if slot not in state.unchecked:
        state.unchecked[slot] = OwnDigests(SlotDigests(slot, {}, {}), {})
        applied.digests.append(state.unchecked[slot].digests)
    return state.unchecked[slot]


def digest_states(state: ReplicatedState, batch: Batch, applied: Applied, *, samples_all: bool) -> None:
    """Digest the objects that are due after a slot; with ``samples_all``, a sample of all other objects too."""
    slot = state.next_slot - 1
    objects = state.objects
    is_regular = samples_all or batch.compares
    due = list(state.uncompared) if is_regular else []
    sampled = objects.instances(slot, _SAMPLED_OBJECTS) if samples_all else []
    budgets = {info.object_id: _SAMPLED_BUDGET for info, _ in sampled}
    budgets |= {each: max(_SHARED_BUDGET // len(due), budgets.get(each, _LEAST_BUDGET)) for each in due}
    budgets |= dict.fromkeys(batch.examines, WHOLE)
    for key in budgets:
        state.uncompared.pop(key, None)
    names: dict[int, tuple[str, ...]] = {}
    with_codes = {record.group.codes: abs(each) for each in due if (record := objects.find_usable(abs(each)))}
    with_variables = {*with_codes.values(), *batch.examines}
    sampler = Sampler(slot)
    states = {}
    values = 0
    compared = sorted(set(map(abs, budgets)))
    for record in filter(None, map(objects.find_usable, compared)):
        mark(object_id := record.info.object_id, "__getstate__", FaultKind.PICKLING)
        is_examined = object_id in batch.examines
        work = 0
        if is_examined:
            hasher = WholeHasher(partial(mark, object_id, "__getstate__", FaultKind.PICKLING))
            states[object_id] = WHOLE, hasher.digest(record.instance)
        elif object_id in budgets:
            states[object_id] = budgets[object_id], sampler.digest_of_state(record.instance, budgets[object_id])
            work = len(sampler.tokens)
        if object_id in with_variables:
            (variables, searched) = _variables_of(record, is_examined)
            budget = _VARIABLE_BUDGET[is_examined]
            for name, item, value in variables:
                key = -int.from_bytes(sampler.digest((object_id, name, item), _SHARED_BUDGET)[:7], "big")
                states[key] = budget, sampler.digest_of_state(value, budget)
                names[key] = (name.partition("/")[0],)
                work += len(sampler.tokens)
            work += searched
        values += 0 if is_examined else work
    if is_regular:
        pause_ns = min(max(values * _PAUSE_NS_PER_VALUE, _SHORTEST_PAUSE_NS), _LONGEST_PAUSE_NS)
        state.compare_at_ns = None
        state.paused_until_ns = state.time_ns + pause_ns
    if is_regular and not state.quarantines.pending:
        rest = state.time_ns, state.wall_ns, state.last_token, state.next_session, state.n_parked
        states[0] = 0, sampler.digest((*rest, len(state.sessions), len(state.keys), len(objects)), 100)
    if states:
        own = own_digests(state, slot, applied)
        own.digests.states.update(states)
        own.names = names


def _variables_of(record: Record, is_examined: bool) -> tuple[list[tuple[str, Any, Any]], int]:
    """Return what to compare of an object's variables, as (name, key of an item, value), and the work of the search.

    Replicas may differ harmlessly in the keys of a cache or a memo, and in their order. So the newest items of a dict
    count one by one. Objects count only in an examination, since a read may change them, as it does a decimal context.
    """
    parts = Parts((each for code in record.group.codes for each in code.classes.values()), has_items=False)
    # A name that occurs again gets a prime. Classes that arrived together may share a global only until a restore.
    names = [name for name in sorted(parts.values) if "'" not in name]
    variables = [(name, parts.values[name]) for name in names if name in parts.setters]
    for version, entries in (record.caches or {}).items() if is_examined else ():
        variables.append((f"{record.info.class_name}'s cache/{version!r}", entries))
    found: list[tuple[str, Any, Any]] = []
    for name, value in variables:
        if issubclass(type(value), dict):
            found += ((name, *item) for item in islice(reversed(dict.items(value)), _NEWEST_ITEMS[is_examined]))
        elif value is not None and (is_examined or type(value) in _BUILTIN_TYPES):
            found.append((name, (), value))
    return found[:_MOST_VARIABLES], 3 * len(names)


def check(state: ReplicatedState, logged: SlotDigests, applied: Applied) -> None:
    """Check this replica's digests of a slot against the leader's. What only one of the two has is not compared."""
    own = state.unchecked.pop(logged.slot, None)
    while state.unchecked and (slot := next(iter(state.unchecked))) < logged.slot:  # The leader has none for it.
        del state.unchecked[slot]
    if own is None:
        return
    for fault in own.other_replies(logged, state.objects) if own.digests.by_object != logged.by_object else ():
        state.other_replies.setdefault(fault.objects[0], fault)
        if state.is_known_to_differ(fault.objects[0]):  # An examination would take longer than the repair.
            note_difference(state, fault.objects[0], logged.slot)
        elif fault.objects[0] not in state.other_states:
            applied.other_replies += fault.objects
    for object_id, (budget, digest) in own.digests.states.items():
        theirs = logged.states.get(object_id)
        if theirs is None or theirs[0] != budget:
            continue
        if theirs[1] == digest:
            if object_id not in state.other_states and object_id not in state.unrepaired:
                state.other_replies.pop(object_id, None)
        elif object_id > 0:
            note_difference(state, object_id, logged.slot)
        else:
            applied.rest_differs_at = logged.slot + 1
            applied.other_variables += own.names.get(object_id, ())


def note_difference(state: ReplicatedState, object_id: int, slot: int) -> None:
    """Record that an object's state is not the leader's, since ``slot`` or earlier, unless that is known."""
    record = state.objects.find_usable(object_id)
    if record is None or object_id in state.other_states or object_id in state.unrepaired:
        return
    size_bytes = rough_size(record, state.objects.effects, REPAIR_SLOT_BYTES)
    if state.modes.get(object_id) is Mode.DRIFTING:  # Its last copy was large, perhaps by what waits in it.
        size_bytes = max(size_bytes, SMALL_COPY_BYTES + 1)
    fault = FaultRecord((object_id,), "the state", _OTHER_STATE, slot, kind=FaultKind.STATE, size_bytes=size_bytes)
    state.other_states[object_id] = fault


def differences(state: ReplicatedState) -> tuple[FaultRecord, ...]:
    """Return a fault of the kind ``STATE`` for each object whose state differs, the earliest first.

    An object that has also replied otherwise contradicts its callers, and has one of the kind ``REPLY`` too (Rule R27).
    A large object that has differed before has none: it gets a warning instead of a quarantine.
    """
    for object_id, fault in list(state.other_states.items()):
        if state.objects.find_usable(object_id) is None:
            state.forget_differences(object_id)
        elif fault.size_bytes > SMALL_COPY_BYTES and state.modes.get(object_id) in (Mode.DIFFERED_ONCE, Mode.DRIFTING):
            state.other_replies.pop(object_id, None)
    found = [*state.other_states.values(), *filter(None, map(state.other_replies.get, state.other_states))]
    return tuple(sorted(found, key=lambda fault: fault.slot))


def notes(state: ReplicatedState) -> tuple[Divergence, ...]:
    """Return the status's warnings of objects that are known to differ, and its notes on those that were switched."""
    drifting = [object_id for object_id in state.modes if state.is_known_to_differ(object_id)]
    switched = [object_id for object_id, mode in state.modes.items() if mode is Mode.SWITCHED]
    found = []
    for object_ids in (drifting, switched):
        infos = filter(None, map(state.objects.info, object_ids[:_MOST_NOTES]))
        found += [(named(info), state.modes[info.object_id]) for info in infos]
        if len(object_ids) > _MOST_NOTES:
            found.append(("At least one more object", state.modes[object_ids[-1]]))
    return tuple(
        Divergence(state.next_slot, name, f"{name} {EXPLANATIONS[mode]}", is_warning=mode not in BY_STATE)
        for name, mode in found
    )


def leave_out(own: OwnDigests, object_ids: Collection[int]) -> None:
    """Remove the digests of these objects, and those of sessions, tokens and time, which depend on them."""
    for digests in (own.digests.by_object, own.digests.states):
        for object_id in [each for each in digests if each in object_ids or not each]:
            del digests[object_id]
