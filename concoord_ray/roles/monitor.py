"""Describe what a replica does, for its log."""

from __future__ import annotations

import logging

from concoord_ray.paxos.replica import Replica
from concoord_ray.rsm.command import Call, Entry, decode_batch, decode_command

logger = logging.getLogger(__name__)

#: The most commands that the line of one slot names.
_NAMED_COMMANDS = 8


def log_slots(replica: Replica, first_slot: int, next_slot: int) -> None:
    """Log a line for each of these executed slots, except those that a snapshot has replaced."""
    for slot in range(max(first_slot, replica.learner.first_slot), next_slot):
        if (value := replica.learner.value_of(slot)) is not None:
            entries = decode_batch(value).entries
            named = [_describe(entry) for entry in entries[:_NAMED_COMMANDS]]
            if len(entries) > len(named):
                named.append(f"and {len(entries) - len(named)} more")
            logger.debug("%s executed slot %d: %s", replica.me, slot, ", ".join(named) or "no command")


def _describe(entry: Entry) -> str:
    """Name a command, without its arguments, which may be long or secret."""
    try:
        command = decode_command(entry.command)
    except (ValueError, RecursionError):  # The executor has refused it.
        return "a command that cannot be decoded"
    if isinstance(command, Call):
        return f"{command.method}() of object {command.object_id} for session {entry.session}"
    return type(command).__name__
