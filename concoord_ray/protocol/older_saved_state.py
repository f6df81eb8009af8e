"""Decide whether this release can start from the state that an earlier release has saved.

A release starts from an earlier release's snapshot, and never executes that release's log. So the rules for commands
may change with each release, and no old rule has to be kept for a replay. A restart, a hand-over, a shutdown and a
backup all end in a snapshot. Only a crash leaves a log that is needed.

After the last snapshot of a shutdown, the leader still logs a few slots before it is killed: they contain digests,
advance the clock for timers, end a session, or carry calls between objects. No process gets a reply from these slots,
so they are discarded. The next run fires their timers and makes their calls, since both follow from the snapshot.

A driver that leaves a running cluster acknowledges replies, flushes and closes its session after its snapshot. These
slots are discarded too, unless they follow a slot that may have replied to a process, such as that of a timer.
"""

from __future__ import annotations

from concoord_ray.errors import OtherVersion
from concoord_ray.protocol.commands import (
    Acknowledge,
    CloseSession,
    Deliver,
    ExpireSession,
    Flush,
    ReportError,
    WithdrawWaits,
)
from concoord_ray.protocol.decoding import command_of, decode_batch
from concoord_ray.protocol.object_sessions import object_of
from concoord_ray.protocol.version_compatibility import RELEASE

#: A shutdown waits at most this long for the last snapshots. Timers that have run for longer indicate a crash.
_MAX_SHUTDOWN_NS = 60 * 10**9
#: The commands that the leader proposes by itself, besides those in the sessions of objects.
_LEADER_COMMANDS = (ExpireSession, Deliver, ReportError, WithdrawWaits)
#: The commands that a process logs as it exits. Only ``CloseSession`` can change an object or answer another call.
_EXIT_COMMANDS = {Acknowledge, Flush, CloseSession}


class OlderLog:
    """Determines which slots of an earlier release's log a snapshot must cover, so that the others can be discarded."""

    def __init__(self) -> None:
        #: All slots with fault records, or with commands of processes other than ``_EXIT_COMMANDS``, are below this.
        self._commands_below = 0
        #: The last slot with one of the ``_EXIT_COMMANDS``. Its process may have got a reply from any earlier slot.
        self._exit_slot = 0
        #: (slot, ensemble time) for each slot that has a timestamp and a command that is not one of ``_EXIT_COMMANDS``,
        #: or no command.
        self._stamps: list[tuple[int, int]] = []
        #: The slots in which a process has closed its session, which may have granted its locks to waiters.
        self._closing_slots: list[int] = []

    def add(self, slot: int, value: bytes) -> None:
        """Record evidence of whether a slot's batch (``value``) may have answered a call, and so cannot be discarded.

        ``needed_below`` evaluates the evidence. Slots may be added in any order, and more than once.
        """
        batch = decode_batch(value)
        kinds = [type(command_of(entry)) for entry in batch.entries if not object_of(entry.session)]
        # A command that neither the leader, an object nor an exiting process has sent is always needed, as is a fault.
        if set(kinds).difference(_LEADER_COMMANDS, _EXIT_COMMANDS) or batch.fault_records:
            self._commands_below = max(self._commands_below, slot + 1)
        if _EXIT_COMMANDS.intersection(kinds):
            self._exit_slot = max(self._exit_slot, slot)  # The exiting process may have had replies from earlier slots.
        if CloseSession in kinds:
            self._closing_slots.append(slot)  # Closing a session may grant its locks to waiting calls.
        # Timestamps that span more than a shutdown can take indicate a crash. Slots with only exit commands do not
        # count, because the cluster may keep running for any time after a driver's exit.
        is_exit = 0 < len(batch.entries) == sum(kind in _EXIT_COMMANDS for kind in kinds)
        if batch.wall_ns and not is_exit:  # A batch that only fills a gap, or carries digests, has no time.
            self._stamps.append((slot, batch.stamp_ns))

    @property
    def needed_below(self) -> int:
        """The slot that a snapshot must have reached, so that discarding the later slots loses no answered call."""
        end_ns = max((stamp_ns for _, stamp_ns in self._stamps), default=0)
        before_the_stop = (
            slot + 1
            for slot, stamp_ns in self._stamps
            if slot < self._exit_slot or stamp_ns < end_ns - _MAX_SHUTDOWN_NS
        )
        before_an_exit = (slot + 1 for slot in self._closing_slots if slot < self._exit_slot)
        return max([self._commands_below, *before_the_stop, *before_an_exit])


def older_log_error(origin: str, writer: str) -> OtherVersion:
    """Return the error for saved state that has calls in the log of the release ``writer``, and in no snapshot."""
    return OtherVersion(
        f"{origin} has calls in the log of an earlier release, which {RELEASE} does not replay. Nothing was changed. "
        f"First start the ensemble once more with concoord_ray {writer}, and shut it down: call concoord.init with the "
        f"name and the storage= or archive= that it had, and then concoord.shutdown (or: concoord init, concoord "
        f"shutdown). Or recover this state with {writer}, and take a backup, from which {RELEASE} can recover."
    )
