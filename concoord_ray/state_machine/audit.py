"""Describe the commands that delete or replace something, for the leader's log. Methods use ``@audited`` instead."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from concoord_ray.pickling.state import named
from concoord_ray.protocol.callers import Owner
from concoord_ray.protocol.commands import PLAIN, Delete, EndSession, Outcome, Reinstate, Resume, Upgrade
from concoord_ray.runtime.context import CallContext
from concoord_ray.state_machine.calls import Calls
from concoord_ray.state_machine.lifecycle import RESTORING
from concoord_ray.state_machine.tables.answers import Answer
from concoord_ray.state_machine.tables.sessions import Session
from concoord_ray.state_machine.tables.upgrade import is_needed

AUDITED_COMMANDS = (Delete, EndSession, Reinstate, Resume, Upgrade)


def execute_audited(calls: Calls, handler: Callable[..., Any], session: Session, seq: int, command: Any) -> Answer:
    """Execute one of the ``AUDITED_COMMANDS``, and report it if it has changed something."""
    action = _action_of(calls, command)
    answer: Answer = handler(session, seq, command)
    if action and answer.outcome in (PLAIN, Outcome.VALUE):
        calls.audit(CallContext(calls, session.id, seq, "", 0, Owner(session.id, "", site=command.site)), action)
    return answer


def _action_of(calls: Calls, command: Delete | EndSession | Reinstate | Resume | Upgrade) -> str:
    """Return what a command is about to do. Return "" if that is nothing, or only finishes what has had its line."""
    if isinstance(command, Reinstate):
        return f"restore of {command.name!r}"
    if isinstance(command, EndSession):
        return f"kill_session of session {command.session} ({calls.describe(command.session)})"
    objects = calls.state.objects
    if (info := objects.info(command.object_id)) is None:
        return ""
    if isinstance(command, Delete):
        has_effect = not (command.is_trial or info.is_closed)
    elif isinstance(command, Upgrade):
        records = calls.state.keyed_objects.with_members(command.object_id)
        has_effect = any(is_needed(record, command) for record in records)
    else:
        case = calls.state.quarantines.cases.get(command.object_id)
        has_effect = objects.find_usable(command.object_id) is None and (case is None or case.fault.method != RESTORING)
    return f"{type(command).__name__.lower()} of {named(info)}" if has_effect else ""
