"""Freeze a group of objects, so that none of its code runs, and thaw it again. Quarantines are built on this.

Freezing answers the group's parked calls, and sets aside its alarms and what sessions hold in it. So no timeout and no
end of a session can reach the group. Thawing puts these back, and catches up on what has ended meanwhile.
"""

from __future__ import annotations

from concoord_ray.machine import snapshot
from concoord_ray.machine.calls import Calls
from concoord_ray.protocol.marker import mark
from concoord_ray.runtime.context import entered
from concoord_ray.store.groups import Frozen, Group
from concoord_ray.store.sessions import Answer


def is_frozen(calls: Calls, object_id: int) -> bool:
    """Return whether an object's group is frozen."""
    group = calls.state.objects.group(object_id)
    return group is not None and group.frozen is not None


def freeze(calls: Calls, object_id: int, answer: Answer) -> None:
    """Freeze an object's group, without running any of its code. Its parked calls, and all later ones, get ``answer``.

    A group that is frozen already only gets the new answer. Does nothing if there is no such group.
    """
    state = calls.state
    group = state.objects.group(object_id)
    if group is None:
        return
    for member in group.objects:
        state.unreadable.pop(member, None)
    if group.frozen is not None:
        group.frozen.outcome, group.frozen.payload = answer.outcome, answer.payload
        return
    frozen = group.frozen = Frozen(answer.outcome, answer.payload)
    for session in state.sessions.values():
        for seq, waiter in [each for each in session.parked.items() if group.has(each[1])]:
            frozen.waiters.append(waiter)
            frozen.void_grants += state.grants.pop((session.id, seq), ())
            calls.unpark(session, seq)
            calls.keep(session, seq, answer)
    state.inbound.set_aside(group.has, frozen)
    state.objects.stop_guards(group)
    state.note_holders([group])


def thaw(calls: Calls, object_id: int) -> None:
    """Load and thaw an object's group, if it is frozen. Raises, and changes nothing, if the group cannot be loaded."""
    group = calls.state.objects.group(object_id)
    if group is not None and group.frozen is not None:
        mark(object_id, "__setstate__")
        calls.state.objects.load(group)
        thaw_loaded(calls, group)


def thaw_loaded(calls: Calls, group: Group) -> None:
    """Thaw a loaded group, and tell its primitives of the calls and scopes that have ended while it was frozen."""
    frozen, group.frozen = group.frozen, None
    if frozen is None:
        return
    calls.state.note_holders(())
    ended = calls.state.inbound.put_back(frozen)
    calls.may_have_timers = True
    for waiter in frozen.waiters:
        waiter.deadline_ns = None
        waiter.queue.remove(waiter)
    with entered(calls.own_context()):
        for waiter in frozen.waiters:
            waiter.primitive._gone(waiter)
        calls.give_back(frozen.void_grants)
        for scope, primitive in ended:
            primitive._release_scope(scope)


def adopt(calls: Calls, source: Calls, object_id: int) -> None:
    """Replace an object's frozen group by a copy of its frozen group in another state machine, with its keys.

    The group may have more objects in ``source``. Raises ValueError if it would replace a group that is not frozen, or
    only some objects of a group. Nothing has changed then.
    """
    objects, theirs = calls.state.objects, source.state.objects.group(object_id)
    if theirs is None or theirs.frozen is None or objects.record(object_id) is None:
        raise ValueError(f"object {object_id} is not frozen in both state machines")
    for mine in {record.group for each in theirs.objects if (record := objects.record(each))}:
        if mine.frozen is None or not mine.objects.keys() <= theirs.objects.keys():
            raise ValueError(f"the objects {list(theirs.objects)} cannot replace {list(mine.objects)}")
    group = snapshot.copy_of(theirs, source.state.objects, source)
    objects.replace_group(group)
    calls.state.keys = calls.state.keys.with_keys_of(group.objects, source.state.keys)
    calls.state.note_holders([group])
