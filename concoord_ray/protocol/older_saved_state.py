"""Decide whether this release can start from the state that an earlier release has saved.

A release begins with an earlier release's snapshot, and never executes its log. So the rules for commands may change
with each release, and no old rule has to be kept for a replay. A restart, a hand-over, a shutdown and a backup all end
in a snapshot. Only a crash leaves a log that is needed.

After the last snapshot of a shutdown, the leader still logs a few slots before it is killed: they have digests, move
the clock for timers, end a session, or carry calls between objects. No process is answered from them any more. These
slots are left out. The next run fires their timers and makes their calls, since both follow from the snapshot.
"""

from __future__ import annotations

from concoord_ray.errors import OtherVersion
from concoord_ray.protocol.commands import Deliver, ExpireSession, ReportError, WithdrawWaits
from concoord_ray.protocol.decoding import command_of, decode_batch
from concoord_ray.protocol.object_sessions import object_of
from concoord_ray.protocol.version_compatibility import RELEASE

#: A shutdown waits at most so long for the last snapshots. Timers that have gone on for longer show a crash.
_LONGEST_STOP_NS = 60 * 10**9
#: The commands that the leader logs without being asked, besides those in the sessions of objects.
_LEADERS_OWN = (ExpireSession, Deliver, ReportError, WithdrawWaits)


class OlderLog:
    """Finds out which slots of an earlier release's log a snapshot must have, so that the rest can be left out."""

    def __init__(self) -> None:
        #: All slots with fault records, or with the commands of processes, are below this one.
        self._commands_below = 0
        #: Each slot that has an ensemble time, with that time.
        self._stamps: list[tuple[int, int]] = []

    def add(self, slot: int, value: bytes) -> None:
        """Take note of the value of a slot. Slots may come in any order, and more than once."""
        batch = decode_batch(value)
        commands = (command_of(entry) for entry in batch.entries if not object_of(entry.session))
        has_commands = any(type(command) not in _LEADERS_OWN for command in commands)
        if has_commands or batch.fault_records:
            self._commands_below = max(self._commands_below, slot + 1)
        if batch.wall_ns:  # A batch that only fills a gap, or carries digests, has no time.
            self._stamps.append((slot, batch.stamp_ns))

    @property
    def needed_below(self) -> int:
        """The slot that a snapshot must have reached."""
        end_ns = max((stamp_ns for _, stamp_ns in self._stamps), default=0)
        before_the_stop = (slot + 1 for slot, stamp_ns in self._stamps if stamp_ns < end_ns - _LONGEST_STOP_NS)
        return max(self._commands_below, max(before_the_stop, default=0))


def older_log_error(origin: str, writer: str) -> OtherVersion:
    """Return the error for saved state that has calls in the log of the release ``writer``, and in no snapshot."""
    return OtherVersion(
        f"{origin} has calls in the log of an earlier release, which {RELEASE} does not replay. Nothing was changed. "
        f"First start the ensemble once more with concoord_ray {writer}, and shut it down: call concoord.init with the "
        f"name and the storage= or archive= that it had, and then concoord.shutdown (or: concoord init, concoord "
        f"shutdown). Or recover this state with {writer}, and take a backup, from which {RELEASE} can recover."
    )
