"""Take a snapshot in a fork of the executor, and retry without any group whose pickling crashes or hangs.

The executor is the replica's child process that runs user code. A **group** is the unit of pickling: one object, or
built-in locks and conditions that share state. With a fork, as in Redis, calls continue meanwhile, and a
``__getstate__`` cannot harm the state. But a fork does not inherit a library's threads, and polars waits for them for
ever. So once a fork has got stuck, the executor takes the snapshots itself. A state is **in doubt** while it diverges
from the leader's and the log has not reported that. Its snapshot is delayed, and is then only good for a recovery.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from msgspec.structs import replace

from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.executor_messages import ExecutorResponse, Piece, RequestFailed, Save, Saved
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.roles.replication.snapshot_transfer import Snapshot
from concoord_ray.roles.supervision.executor_process import ExecutorProcess
from concoord_ray.roles.supervision.watchdog import Watchdog

logger = logging.getLogger(__name__)

#: A fork that is missing threads is stuck if it sleeps, and has made no progress in pickling for this long.
_STUCK_S = 0.3

#: A function that is called with a snapshot, or with an error that no object is to blame for.
OnTaken = Callable[["Snapshot | SnapshotFailed"], None]


class SnapshotTaker:
    """Takes one snapshot at a time, in the executor or in a fork of it, which is killed afterwards."""

    def __init__(self, timeout_s: float) -> None:
        #: The function that gets the snapshot. None while no snapshot is wanted.
        self.on_taken: OnTaken | None = None
        #: Whether calls are stopped until the snapshot is taken. If so, the fork does not lower its CPU priority.
        self.holds_up_calls = False
        #: The process that pickles the state. None between attempts.
        self.process: ExecutorProcess | None = None
        self.watchdog = Watchdog(timeout_s)  # Detects pickling that hangs or uses too much memory.
        #: The warnings of libraries while the last snapshot was pickled.
        self.warnings: list[str] = []
        #: Whether the executor's last fork was missing a library's threads, and whether any fork got stuck as a result.
        self.fork_misses_threads = False
        self.needs_threads = False
        #: For how long the state has been in doubt. Each snapshot resets this, so that the next is delayed too.
        self.in_doubt_s = 0.0
        self._is_fork = True  # Whether ``process`` is a fork, and not the executor itself.
        self._is_in_doubt = False  # Whether the state was in doubt when this attempt began.
        self._data = ChunkedBytes()  # The pieces of the snapshot that have arrived.
        #: The crashes and hangs in earlier attempts at this snapshot. The next attempt leaves out their groups.
        self._faults: list[FaultRecord] = []
        #: The faults of groups that the last snapshot left out. Those are tried again, unless a quarantine froze them.
        self._earlier_faults: list[FaultRecord] = []

    def begin(self, process: ExecutorProcess, *, is_fork: bool, is_in_doubt: bool) -> None:
        """Ask ``process`` to take the snapshot."""
        self.process = process
        self.in_doubt_s = 0.0
        self._is_fork = is_fork
        self._is_in_doubt = is_in_doubt
        self.watchdog.reset()
        is_in_background = is_fork and not self.holds_up_calls
        process.send(Save(faults=self._faults, earlier=self._earlier_faults, is_in_background=is_in_background))

    @property
    def is_waiting_for_threads(self) -> bool:
        """Whether a fork that is missing threads sleeps in the middle of pickling an object."""
        position = self.watchdog.position
        if self.process is None or position is None or not (self._is_fork and self.fork_misses_threads):
            return False
        return bool(position.object_id) and self.watchdog.running_s > _STUCK_S and self.process.is_asleep()

    def disable_forks(self) -> None:
        """Kill the fork, and have the executor take this snapshot and all later ones."""
        logger.info("a library needs its threads to pickle, so from now on calls wait while a snapshot is taken")
        self.needs_threads = True
        self.abandon()

    def receive(self, process: ExecutorProcess, response: ExecutorResponse | None) -> Snapshot | None:
        """Handle a response of the process, or None if it has died or hangs. Return the snapshot if it is complete."""
        if type(response) is Saved:
            return self._complete(response)
        if type(response) is Piece:
            self._data.write(response.data)
        elif type(response) is RequestFailed:
            self._fail_attempt(response.fault)
        else:
            self._fail_attempt(self.watchdog.blame(process))
        return None

    def _complete(self, saved: Saved) -> Snapshot:
        for warning in saved.warnings:
            if warning not in self.warnings:
                logger.warning(warning)
        self.warnings = saved.warnings
        self._earlier_faults = saved.omitted
        self.watchdog.clear_last_death()
        snapshot = Snapshot(saved.slot, self._data, faults=saved.faults, is_in_doubt=self._is_in_doubt)
        self.end(snapshot)
        return snapshot

    def _fail_attempt(self, fault: FaultRecord | None) -> None:
        """Prepare a retry, if that may succeed. ``fault`` is None for a death that no user code is blamed for."""
        if fault is not None:
            was_left_out = any(earlier.objects == fault.objects for earlier in self._faults)
            if was_left_out or not fault.objects:
                self.end(SnapshotFailed(f"No snapshot could be taken: {fault.cause}"))
                return
            self._faults.append(replace(fault, kind=FaultKind.PICKLING))  # The next attempt leaves this group out.
        self.abandon()

    def end(self, result: Snapshot | SnapshotFailed) -> None:
        """Kill the fork, and pass the snapshot or the error to ``on_taken``."""
        on_taken = self.on_taken
        self.on_taken = None
        self._faults = []
        self.abandon()
        if on_taken is not None:
            on_taken(result)

    def abandon(self) -> None:
        """Kill the fork. If the snapshot is still wanted, a new fork will take it."""
        if self.process is not None and self._is_fork:
            self.process.kill()
        self.process = None
        self._data = ChunkedBytes()
