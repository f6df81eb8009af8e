"""Replay saved state into a snapshot: the one way in which a disk, a backup or an archive is restored.

The slots run in an executor process under the same ``Supervisor`` as in a replica, so the rules R20 to R24 hold as they
did when the slots first ran. There is no leader to log a **fault record** for a new fault, such as a crash or a missing
library. So the replay appends that record itself, after the last slot: the object is quarantined, and its skipped calls
are retained until it is resumed or upgraded (Rule R22). In an earlier release's log, such a fault fails the replay
instead (``older_log_check``).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from msgspec.structs import replace

from concoord_ray.paxos.messages import Decided
from concoord_ray.protocol.applied import Applied
from concoord_ray.protocol.batches import RULES_VERSION, has_raised
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Reading
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.protocol.older_saved_state import without_state_digests
from concoord_ray.protocol.saved_state import SavedState, encode_slot_of_records
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.protocol.user_code_faults import BEFORE_ENTRIES, FaultKind, FaultRecord
from concoord_ray.roles.messaging.member_directory import Boot
from concoord_ray.roles.process.fail_stop import FailStop
from concoord_ray.roles.replication.anti_entropy import AntiEntropy
from concoord_ray.roles.replication.snapshot_transfer import Snapshot
from concoord_ray.roles.supervision.older_log_check import OlderLogCheck
from concoord_ray.roles.supervision.supervisor import Supervisor

_TICK_INTERVAL_S = 0.02


async def replay(boot: Boot, saved: SavedState, replayed: Callable[[int], None] = lambda _: None) -> bytes:
    """Return a snapshot with the effects of all slots of ``saved``, and with the same ensemble id.

    ``boot`` gives the settings if ``saved`` has none. ``replayed`` is called with the number of slots executed so far.
    A fault in an object only quarantines that object. Any other fault raises SnapshotUnusable or SnapshotFailed.
    Raises ConfigurationError if the log contains bytecode for another version of Python, and OtherVersion if it is an
    earlier release's, and does not replay as it was executed.
    """
    saved.check_python()
    boot = replace(boot, ensemble=saved.ensemble, config=saved.config or boot.config)
    if saved.rules_version >= RULES_VERSION:
        return await _replay(boot, saved, None, replayed)
    check = OlderLogCheck(saved)
    snapshot = await _replay(boot, saved, check, replayed)
    if check.is_in_doubt:
        second = OlderLogCheck(saved)
        await _replay(boot, saved, second, lambda _: None)
        check.compare(second)
    return snapshot


async def _replay(boot: Boot, saved: SavedState, check: OlderLogCheck | None, replayed: Callable[[int], None]) -> bytes:
    run = _Replay(boot, saved, check)
    try:
        run.begin()
        while not run.result.done():
            await asyncio.wait([run.result], timeout=_TICK_INTERVAL_S)
            run.fail_stop.step(run.tick)  # An exception in the tick ends up in ``run.result``.
            replayed(min(max(0, run.applied_slot - saved.first_slot), len(saved.values)))
        return bytes(run.result.result())
    finally:
        run.supervisor.close()


class _Replay:
    """Drives one ``Supervisor`` through saved state. It passes on slots as a replica does, and adds fault records."""

    def __init__(self, boot: Boot, saved: SavedState, older_log_check: OlderLogCheck | None) -> None:
        self.result: asyncio.Future[ChunkedBytes] = asyncio.get_running_loop().create_future()
        self.fail_stop = FailStop(self._fail)
        self._anti_entropy = AntiEntropy(boot.config)
        self.supervisor = Supervisor(boot, self._anti_entropy, self._executed, self.fail_stop)
        self.applied_slot = -1
        self._older_log_check = older_log_check
        if older_log_check is not None:
            saved = replace(saved, values=tuple(map(without_state_digests, saved.values)))
        self._saved = saved
        #: The slot after the end of the log, counting the slots that this replay has added for its fault records.
        self._next_slot = saved.next_slot
        self._is_saving = False

    def begin(self) -> None:
        """Give the supervisor the snapshot and the whole log."""
        saved = self._saved
        if saved.snapshot:
            self.supervisor.restore(ChunkedBytes.of(saved.snapshot))
        else:
            self.applied_slot = 0
        decisions = [Decided(slot, value) for slot, value in enumerate(saved.values, saved.first_slot)]
        self.supervisor.execute(decisions, [])

    def tick(self) -> None:
        """Append a fault record if the executor is blocked at a fault. At the end of the log, take the snapshot."""
        supervisor = self.supervisor
        supervisor.tick(time.monotonic())
        if supervisor.fault is not None:
            if self._older_log_check is not None:
                self._older_log_check.on_fault(supervisor.fault)
            self._append_slot(self._with_retained_calls(supervisor.fault))
        elif self.applied_slot == self._next_slot and not self._is_saving and not self.result.done():
            if self._older_log_check is not None:
                self._older_log_check.on_end()
            # The log has digests of the replies that the leader gave. If a replayed reply differs, the state
            # contradicts what a caller was told, so its object is quarantined.
            contradictions = [fault for fault in self._anti_entropy.differences if fault.kind is FaultKind.REPLY]
            if contradictions:
                self._append_slot(*map(self._with_retained_calls, contradictions))
            else:
                self._is_saving = True
                supervisor.take_snapshot(self._taken, holds_up_calls=True)  # Urgent, so not at background priority.

    def _with_retained_calls(self, fault: FaultRecord) -> FaultRecord:
        """Mark ``fault`` so that the calls that it skips are retained, since any saved call may have been answered.

        ``fault`` is returned unchanged if it is after the saved log, or in a constructor that raised on the leader too.
        """
        saved = self._saved
        if fault.slot >= saved.next_slot or fault.kind is FaultKind.CHECK:  # A failed checksum skips no call either.
            return fault
        later = map(decode_outline, saved.values[fault.slot - saved.first_slot :])
        if fault.kind is FaultKind.CONSTRUCTOR and has_raised(fault, later):
            return fault  # Its caller got an error, so no acknowledged effect is lost.
        return replace(fault, answered_below=saved.next_slot, keeps_calls=True)

    def _append_slot(self, *fault_records: FaultRecord) -> None:
        self._next_slot += 1
        self.supervisor.execute([Decided(self._next_slot - 1, encode_slot_of_records(fault_records))], [])

    def _executed(self, applied: Applied | None, _: list[Reply | Reading]) -> None:
        if applied is not None:
            self.applied_slot = applied.next_slot
            if self._older_log_check is not None:
                self._older_log_check.on_executed(applied)

    def _taken(self, taken: Snapshot | SnapshotFailed) -> None:
        if isinstance(taken, SnapshotFailed):
            self._fail(taken)
        elif not taken.faults:
            self.result.set_result(taken.data)
        else:  # Quarantine the groups that cannot be pickled, and try again.
            self._is_saving = False
            self._append_slot(*(replace(fault, slot=self._next_slot, entry=BEFORE_ENTRIES) for fault in taken.faults))

    def _fail(self, error: BaseException) -> None:
        if not self.result.done():
            self.result.set_exception(error)
