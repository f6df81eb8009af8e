"""Answer the reads that call no method of an object: look-ups, listings, and reports of who holds what."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from concoord_ray.errors import ConfigurationError, ProtocolViolation
from concoord_ray.protocol.commands import (
    Call,
    Command,
    DescribeObject,
    HasGrants,
    KeptUntil,
    ListMissingCode,
    ListObjects,
    ListUses,
    ListWaits,
    Lookup,
    encode_message,
)
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.reports import SessionUses, Uses
from concoord_ray.runtime.context import Primitive
from concoord_ray.state_machine.state import ReplicatedState
from concoord_ray.state_machine.tables.answers import Answer, no_such_id, no_such_name, refuse, value
from concoord_ray.state_machine.tables.groups import Group
from concoord_ray.state_machine.tables.holders_and_waiters import in_use, page_in_use, uses, wait_graph
from concoord_ray.state_machine.tables.object_listings import describe_object, list_page
from concoord_ray.state_machine.tables.replication_modes import BY_STATE, EXPLANATIONS


def answer_read(state: ReplicatedState, command: Command) -> bytes | Answer:
    """Return a read's ``Answer``, or a report encoded as bytes. A command that may change the state is refused."""
    handler = _HANDLERS.get(type(command))
    if handler is None:
        return refuse(ProtocolViolation(f"{type(command).__name__} cannot be read outside the log."))
    # Set the marker, so that a slow read is not blamed on the last method or mistaken for a stuck executor.
    mark(0, type(command).__name__)
    return handler(state, command)


def uses_of_session(
    state: ReplicatedState, session_id: int, limit: int, used: Iterable[Primitive] | None = None
) -> bytes | Answer:
    """Return the encoded ``SessionUses`` of a session, or of ``used`` alone; a refusal if there is no such session."""
    session = state.sessions.get(session_id)
    if session is None:
        text = f"There is no session {session_id}: it has ended, or never was. 'concoord ps' lists those in use."
        return refuse(ConfigurationError(text))
    found = uses(in_use((session,)) if used is None else used, state.objects.info, limit, session_id)
    return encode_message(SessionUses(session_id, session.description, len(session.parked), *found))


def _look_up(state: ReplicatedState, command: Lookup) -> Answer:
    if command.stored_classes:
        group = state.objects.group(command.object_id)
        return value([] if group is None else group.stored_classes())
    if command.object_id:
        info = state.objects.info(command.object_id)
        return no_such_id(command.object_id) if info is None else value(info)
    info = state.objects.find(command.name)
    return no_such_name(command.name) if info is None else value(info)


def _list_objects(state: ReplicatedState, command: ListObjects) -> bytes | Answer:
    is_gone = command.family and state.objects.info(command.family) is None
    return no_such_id(command.family) if is_gone else list_page(state.objects, command)


def _list_uses(state: ReplicatedState, command: ListUses) -> Answer:
    sessions = (each for each in state.sessions.values() if command.session in (0, each.id))
    used, after = page_in_use(sessions, command.after)
    if command.session:
        report = uses_of_session(state, command.session, command.limit, used)
        return report if isinstance(report, Answer) else value((report, after))
    found = uses(used, state.objects.info, command.limit)
    return value((encode_message(Uses(len(state.objects), len(state.sessions), state.n_parked, *found)), after))


def _describe(state: ReplicatedState, command: DescribeObject) -> bytes | Answer:
    def copies_of(group: Group) -> str:
        by_state = sorted(state.modes_in(group) & BY_STATE)
        return f"It {EXPLANATIONS[by_state[-1]]}" if by_state else ""

    return describe_object(state.objects, command, state.sessions.values(), copies_of)


def _kept_until(state: ReplicatedState, command: KeptUntil) -> Answer:
    """A recovery into the past may have skipped the client's ensemble. The time of the last recovery applies then."""
    kept = state.kept_until_ns
    return value(kept.get(command.ensemble, next(reversed(kept.values()), 0)))


def _has_grants(state: ReplicatedState, command: HasGrants) -> Answer:
    session = state.sessions.get(command.session)
    return value(command.session not in state.ended_sessions.idle if session is None else state.has_grants(session))


def _list_missing_code(state: ReplicatedState, _: ListMissingCode) -> Answer:
    """Leave out a frozen group that has a suspended object: resuming the group would end that quarantine too."""
    cases = state.quarantines.cases
    records = list(filter(None, map(state.objects.record, cases)))
    barred = {cases[each.info.object_id].component for each in records if each.suspension and each.group.frozen}
    by_cause: dict[str, dict[int, int]] = {}
    for object_id in (each.info.object_id for each in records):
        case = cases[object_id]
        if case.fault.is_missing_code and case.component not in barred:
            by_cause.setdefault(case.fault.cause, {}).setdefault(case.component, object_id)
    return value([list(each.values()) for each in by_cause.values()])


def _refuse_call(_: ReplicatedState, command: Call) -> Answer:
    text = (
        f"{command.method} is not @readonly, and was not executed. If the object was upgraded, get a new handle with "
        f"concoord.get."
    )
    return refuse(ProtocolViolation(text))


_HANDLERS: dict[type, Callable[[ReplicatedState, Any], bytes | Answer]] = {
    Lookup: _look_up,
    ListObjects: _list_objects,
    KeptUntil: _kept_until,
    HasGrants: _has_grants,
    ListMissingCode: _list_missing_code,
    ListUses: _list_uses,
    ListWaits: lambda state, _: encode_message(wait_graph(state.sessions.values(), state.objects.info)),
    DescribeObject: _describe,
    Call: _refuse_call,
}
