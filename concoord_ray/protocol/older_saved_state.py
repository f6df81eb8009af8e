"""Prepare the log that an earlier release has saved for a replay by this release.

A log since ``OLDEST_RULES_VERSION`` is replayed as it is, under the rules of its own release (``protocol.batches``).

This release lacks the rules of still older logs, so it could contradict their replies. It executes such a log only if
no process has called anything in it. That is what follows the last snapshot of a graceful end: digests, timestamps for
timers, the ends of sessions, and calls between objects. The next run would do the same from the snapshot alone.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from concoord_ray.protocol.batches import OLDEST_RULES_VERSION, Batch
from concoord_ray.protocol.commands import (
    Acknowledge,
    CloseSession,
    Deliver,
    ExpireSession,
    Flush,
    ReportError,
    WithdrawWaits,
    encode_message,
)
from concoord_ray.protocol.decoding import command_of, decode_batch, decode_outline
from concoord_ray.protocol.object_sessions import object_of

#: The commands that the leader proposes by itself, and those that a process logs as it exits.
_NO_CALLS = (ExpireSession, Deliver, ReportError, WithdrawWaits, Acknowledge, Flush, CloseSession)


def has_calls(values: Sequence[bytes]) -> bool:
    """Return whether any of these slots has a call of a process, or a fault record."""
    return any(
        batch.fault_records
        or not all(object_of(entry.session) or isinstance(command_of(entry), _NO_CALLS) for entry in batch.entries)
        for batch in map(decode_batch, values)
    )


def under_oldest_rules(value: bytes) -> bytes:
    """Return a slot of unknown rules as one of the oldest known rules, without the leader's results to check."""
    batch = decode_outline(value)
    if batch.stop_sign:
        return value
    return encode_message(replace(batch, rules_version=OLDEST_RULES_VERSION, digests=(), checked_slots=0, raised=()))


def without_state_digests(value: bytes) -> bytes:
    """Return a slot without its digests of states, which depend on private names, and so differ between releases."""
    batch: Batch = decode_outline(value)
    if not any(digests.states for digests in batch.digests):
        return value
    return encode_message(replace(batch, digests=tuple(replace(digests, states={}) for digests in batch.digests)))
