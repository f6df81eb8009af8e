"""Suspend one object, or freeze a whole group, and undo that. These are the two forms of quarantine.

Suspending an object answers its parked calls, refuses new ones, and postpones each of its timers that comes due. The
object's state stays in use: the other objects of its group can access it, and its locks and other grants are still
released as usual.

Freezing a group stops all of its code. The group's parked calls are answered, and its alarms and the grants that
sessions have in it move into a ``Frozen`` record. So neither a timeout nor the end of a session runs code of the group.
**Thawing** moves the alarms and grants back, executes the releases that have arrived meanwhile, and releases the grants
of the scopes that have ended meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from concoord_ray.protocol.commands import Call
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.runtime.context import CallContext, entered
from concoord_ray.state_machine import snapshot
from concoord_ray.state_machine.calls import Calls
from concoord_ray.state_machine.tables.answers import Answer, value
from concoord_ray.state_machine.tables.deadlines import ON_HOLD_NS
from concoord_ray.state_machine.tables.group_data import Reader
from concoord_ray.state_machine.tables.groups import Frozen, Group, KeptRelease, Record, Suspension, object_id_of
from concoord_ray.state_machine.tables.idempotency_keys import UsedKey
from concoord_ray.state_machine.tables.replication_modes import Mode

#: The maximum length of ``Frozen.releases``. Further releases are refused, like any other call of a frozen group.
_MOST_RELEASES = 100_000


def is_frozen(calls: Calls, object_id: int) -> bool:
    """Return whether an object's group is frozen."""
    group = calls.state.objects.group(object_id)
    return group is not None and group.frozen is not None


def is_suspended(calls: Calls, object_id: int) -> bool:
    """Return whether an object exists and is suspended."""
    record = calls.state.objects.record(object_id)
    return record is not None and record.suspension is not None


def suspend(calls: Calls, record: Record, answer: Answer, *, runs_releases: bool) -> None:
    """Suspend an object whose group is not frozen. Its parked calls, and all later calls, get ``answer``.

    With ``runs_releases``, calls that give back a grant still run. The parked calls are withdrawn like cancelled ones,
    since they may wait in a primitive that other objects use.
    """
    state = calls.state
    object_id = record.info.object_id
    record.suspension = Suspension(answer.outcome, answer.payload, runs_releases)
    sessions = state.sessions.values() if object_id in state.n_parked_in else ()
    waiters = [waiter for session in sessions for waiter in session.parked.values() if waiter.object_id == object_id]
    calls.withdraw(waiters)
    for waiter in waiters:
        calls.give_back(state.grants.pop((waiter.session, waiter.seq), ()))
        calls.keep(state.sessions[waiter.session], waiter.seq, answer)


def _end_suspensions(calls: Calls, records: Iterable[Record]) -> None:
    """End the suspension of these objects. Their timers that came due meanwhile fire in the next slot."""
    state = calls.state
    suspended = {record.info.object_id: record for record in records if record.suspension is not None}
    for record in suspended.values():
        record.suspension = None
    if suspended:
        alarms = state.timers.live()
        for alarm in alarms:
            if alarm.deadline_ns == ON_HOLD_NS and object_id_of(alarm) in suspended:
                alarm.deadline_ns = state.time_ns + 1
        # Rebuild the heap. Its old ``ON_HOLD_NS`` entries would become live again in another suspension.
        state.timers.reset(alarms)
        calls.may_have_timers = True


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
        state.forget_differences(member)
    if group.frozen is not None:
        group.frozen.outcome = answer.outcome
        group.frozen.payload = answer.payload
        return
    frozen = group.frozen = Frozen(answer.outcome, answer.payload)
    for session in state.sessions.values():
        for seq, waiter in [each for each in session.parked.items() if group.has(each[1])]:
            frozen.waiters.append(waiter)
            frozen.void_grants += state.grants.pop((session.id, seq), ())
            calls.unpark(session, seq)
            calls.keep(session, seq, answer)
    state.inbound.set_aside(group.has, frozen)
    state.guards.stop_watching(group)
    state.note_holders([group])


def keep_release(calls: Calls, session: int, seq: int, command: Call, *, is_in_incident: bool = False) -> bool:
    """Store a call that gives back a grant in a frozen group, to execute it when the group thaws.

    Returns False, and stores nothing, if the group is not frozen, the method gives back no grant, or the group has
    ``_MOST_RELEASES`` stored releases already.
    """
    state = calls.state
    group = state.objects.group(command.object_id)
    if group is None or group.frozen is None or not state.objects.gives_back(command):
        return False
    if len(group.frozen.releases) >= _MOST_RELEASES:
        return False
    call = replace(command, args=bytes(command.args))  # Large ones are a memoryview.
    group.frozen.releases.append(KeptRelease(state.next_slot, session, seq, call, is_in_incident))
    return True


def thaw(calls: Calls, object_id: int) -> None:
    """Load and thaw an object's group if the group is frozen. Otherwise end the object's suspension.

    Raises, and changes nothing, if the group cannot be loaded.
    """
    objects = calls.state.objects
    group = objects.group(object_id)
    members = calls.state.keyed_objects.with_members(object_id)
    calls.touched.update(dict.fromkeys((object_id, *(member.info.object_id for member in members))))
    if group is not None and group.frozen is not None:
        mark(object_id, "__setstate__")
        Reader(objects.library, objects.effects).load_in_place(group)
        _thaw_loaded(calls, group, group.frozen)
    elif (record := objects.record(object_id)) is not None:
        _end_suspensions(calls, [record])


def _thaw_loaded(calls: Calls, group: Group, frozen: Frozen) -> None:
    """Thaw a loaded group, and run its primitives' hooks for the calls and scopes that ended while it was frozen."""
    group.frozen = None
    calls.state.note_holders(())
    ended = calls.state.inbound.put_back(frozen)
    calls.may_have_timers = True
    _end_suspensions(calls, group.objects.values())
    for waiter in frozen.waiters:
        waiter.deadline_ns = None
        waiter.queue.remove(waiter)
    with entered(calls.own_context()):
        for waiter in frozen.waiters:
            waiter.primitive._gone(waiter)
        calls.give_back(frozen.void_grants)
        for release in frozen.releases:
            _release(calls, group, release)
        for scope, primitive in ended:
            primitive._release_scope(scope)


def _release(calls: Calls, group: Group, release: KeptRelease) -> None:
    """Execute a release that ``keep_release`` has stored. The call is answered already, so its outcome is dropped.

    A release with ``is_in_incident`` belongs to kept calls that were discarded, perhaps with the call that acquired the
    grant. Such a release is executed only if the caller's scope holds a primitive of the group.
    """
    state = calls.state
    call = release.call
    context = CallContext(calls, release.session, release.seq, call.owner, call.object_id, call)
    session = state.sessions.get(release.session)
    held = () if session is None else session.holdings.get(context.owner.scope, ())
    if (release.is_in_incident and not any(map(group.has, held))) or not _uses_key(calls, call):
        return
    state.methods.call(context, call)
    if session is not None and release.seq in session.parked:
        calls.withdraw((session.parked[release.seq],))
    state.grants.pop((release.session, release.seq), None)


def _uses_key(calls: Calls, call: Call) -> bool:
    """Use up the idempotency key of a kept release, if it has one. Returns False if an earlier call has used it."""
    state = calls.state
    key = call.key
    if key is None or state.objects.record(call.object_id) is None:
        return True
    is_new = state.keys.find(call.object_id, key.text) is None
    if is_new:
        none = value(None)
        calls.use_key(
            UsedKey(call.object_id, key.text, call.method, key.fingerprint, state.time_ns, none.outcome, none.payload)
        )
    return is_new


def adopt(calls: Calls, source: Calls, object_id: int) -> None:
    """Replace an object's frozen group, and the group's idempotency keys, by copies from the state machine ``source``.

    The group in ``source`` must be frozen too. It may have more objects, and so replace several groups. The stored
    releases of the replaced groups carry over if they are from slots that ``source`` has not executed.

    Raises ValueError, and changes nothing, if a group to be replaced is not frozen, or has objects that the copy lacks.
    """
    objects = calls.state.objects
    theirs = source.state.objects.group(object_id)
    if theirs is None or theirs.frozen is None or objects.record(object_id) is None:
        raise ValueError(f"object {object_id} is not frozen in both state machines")
    releases = []
    for mine in dict.fromkeys(record.group for each in theirs.objects if (record := objects.record(each))):
        if mine.frozen is None or not mine.objects.keys() <= theirs.objects.keys():
            raise ValueError(f"the objects {list(theirs.objects)} cannot replace {list(mine.objects)}")
        releases += [each for each in mine.frozen.releases if each.slot >= source.state.next_slot]
    theirs.frozen.releases += sorted(releases, key=lambda each: each.slot)
    group = snapshot.copy_of(theirs, source.state.objects, source)
    objects.replace_group(group)
    for member in group.objects:  # A kept call may have created it, or changed its class.
        if source.state.modes.get(member) is Mode.DECLARED:
            calls.state.modes[member] = Mode.DECLARED
    calls.state.keys = calls.state.keys.with_keys_of(group.objects, source.state.keys)
    calls.state.note_holders([group])
