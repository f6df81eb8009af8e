"""Saved state is a snapshot and the decided log after it, whether it comes from a disk, a backup or an archive.

``cluster.initial_snapshot`` turns saved state into a snapshot with nothing to replay. The ``values`` are the encoded
batches of the log's slots. They may be an earlier release's (``older_saved_state``). A batch may carry
records about *earlier* slots: *fault records*, which undo a call that crashed or hung; *digests* of the leader's
replies, for replicas to compare; and ``differences``, reports of objects that have diverged between replicas.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError, OtherVersion, StorageCorrupt
from concoord_ray.protocol.batches import OLDEST_RULES_VERSION, RULES_VERSION, Batch, SlotDigests
from concoord_ray.protocol.commands import encode_message
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.protocol.older_saved_state import has_calls, under_oldest_rules
from concoord_ray.protocol.snapshots import OLDEST_FORMAT, format_of, header
from concoord_ray.protocol.user_code_faults import FaultRecord
from concoord_ray.protocol.version_compatibility import RELEASE, RELEASE_OF_FORMAT, too_old_error

#: These bytes occur in every pickle of a function, or of a class that is sent by value.
_COMPILED_CODE = b"CodeType"


class SavedState(msgspec.Struct, frozen=True):
    """The state of one ensemble as a snapshot and the values of the slots that follow it."""

    ensemble: str
    #: Empty if the values begin at slot 0.
    snapshot: bytes = b""
    values: tuple[bytes, ...] = ()
    #: The settings with which the slots were executed, if they are known. Their limits decide which calls are refused.
    config: Config | None = None
    #: The minor version of the Python whose compiled code may be in the values.
    python: int = sys.version_info.minor
    #: Where the snapshot is stored, for messages. Empty if that is unknown.
    snapshot_location: str = ""

    def __repr__(self) -> str:
        return f"<saved state of {self.ensemble}: slots {self.first_slot} to {self.next_slot}>"

    @classmethod
    def of(cls, snapshot: bytes, location: str = "") -> SavedState:
        """Return saved state that consists of ``snapshot`` and no log. Raises SnapshotUnusable."""
        return cls(header(snapshot).ensemble, snapshot, snapshot_location=location)

    @property
    def first_slot(self) -> int:
        """The slot of the first value."""
        return header(self.snapshot).next_slot if self.snapshot else 0

    @property
    def next_slot(self) -> int:
        """The first slot that this state does not include."""
        return self.first_slot + len(self.values)

    def extended(self, segments: Iterable[Segment], origin: str) -> SavedState:
        """Return this state with the slots of ``segments`` appended. Segments may overlap the state and one another.

        Raises StorageCorrupt, which names ``origin``, if slots are missing or belong to another ensemble.
        """
        values = list(self.values)
        first_slot = self.first_slot
        python = self.python
        for segment in segments:
            next_slot = first_slot + len(values)
            if segment.ensemble != self.ensemble:
                raise StorageCorrupt(f"{origin} has a log of the ensemble {segment.ensemble}, not of {self.ensemble}.")
            if segment.first_slot > next_slot:
                raise StorageCorrupt(f"{origin}: the slots {next_slot} to {segment.first_slot - 1} are missing.")
            if segment.next_slot > next_slot:
                values += segment.values[next_slot - segment.first_slot :]
                # Compiled code in the log is assumed to be for the Python version that wrote the newest segment.
                python = segment.python
        return replace(self, values=tuple(values), python=python)

    @property
    def rules_version(self) -> int:
        """The oldest rules under which a slot of the log was written."""
        return min((decode_outline(value).rules_version for value in self.values), default=RULES_VERSION)

    def for_replay(self, origin: str) -> SavedState:
        """Return this state in the form in which this release replays it.

        Raises OtherVersion, which names ``origin``, if the state is older than ``OLDEST_RELEASE``, or has calls in a
        log whose rules this release lacks.
        """
        if self.snapshot and format_of(self.snapshot) < OLDEST_FORMAT:
            raise too_old_error(origin)
        if self.rules_version >= OLDEST_RULES_VERSION:
            return self
        if not self.snapshot or has_calls(self.values):
            raise self.older_log_error(
                f"{origin} has calls in the log of an earlier release, which {RELEASE} does not replay."
            )
        return replace(self, values=tuple(map(under_oldest_rules, self.values)))

    def older_log_error(self, finding: str) -> OtherVersion:
        """Return the error for a log that only the earlier release that wrote it can replay."""
        writer = RELEASE_OF_FORMAT[format_of(self.snapshot) if self.snapshot else self.rules_version]
        text = (
            f"{finding} Nothing was changed. To keep every call, start the ensemble once more with concoord_ray "
            f"{writer}, and shut it down: call concoord.init with the name and the storage= or archive= that it had, "
            f"and then concoord.shutdown (or: concoord init, concoord shutdown). Or recover this state with {writer}, "
            f"and take a backup, from which {RELEASE} can recover."
        )
        if self.snapshot_location:
            text += (
                f" The last snapshot is {self.snapshot_location}: {RELEASE} can recover from that, given as source= "
                f"(--source), but loses the calls in the {len(self.values)} slots after it."
            )
        return OtherVersion(text)

    def check_python(self) -> None:
        """Raise ConfigurationError if a replay would run the compiled code of another version of Python."""
        if self.python != sys.version_info.minor and any(map(has_compiled_code, self.values)):
            raise ConfigurationError(
                f"The saved state ends with a log that has code for Python 3.{self.python}, and this is "
                f"3.{sys.version_info.minor}. Nothing was changed. Restore it with Python 3.{self.python}, and shut "
                f"that ensemble down or take a backup of it: any Python can go on from what these leave."
            )

    def below(self, slot: int) -> SavedState:
        """Return this state with its log truncated before ``slot``, as for a point-in-time recovery.

        A dropped slot may carry a fault record that blames a call in a remaining slot. Such fault records are appended
        in one extra slot, because the calls that they blame never took effect (Rule R21). That slot also gets the
        digests of the remaining slots, and the divergence reports about them (Rules R25, R26). The snapshot is
        unchanged.
        """
        first_slot = self.first_slot
        values = self.values[: max(0, slot - first_slot)]
        end_slot = first_slot + len(values)
        fault_records: list[FaultRecord] = []
        digests: list[SlotDigests] = []
        differences: list[FaultRecord] = []
        for dropped in map(decode_outline, self.values[len(values) :]):
            digests += (digest for digest in dropped.digests if digest.slot < end_slot)
            differences += (fault for fault in dropped.differences if fault.slot < end_slot)
            for fault in dropped.fault_records:
                if fault.slot < first_slot:  # The blamed call precedes the log.
                    fault_records.append(fault)
                elif fault.slot < end_slot:
                    # ``answered_below`` ends the slots whose calls may have been answered before the fault was found.
                    # It must not reach into the dropped slots, whose calls are gone.
                    fault_records.append(replace(fault, answered_below=min(fault.answered_below, end_slot)))
        if fault_records or digests or differences:
            values += (encode_slot_of_records(tuple(fault_records), tuple(digests), tuple(differences)),)
        return replace(self, values=values)


def has_compiled_code(value: bytes) -> bool:
    """Return whether a slot's value may contain bytecode, which only one version of Python can run."""
    return _COMPILED_CODE in value


def encode_slot_of_records(
    fault_records: tuple[FaultRecord, ...],
    digests: tuple[SlotDigests, ...] = (),
    differences: tuple[FaultRecord, ...] = (),
) -> bytes:
    """Return the value of a slot that contains only records about earlier slots, and no commands or timestamp."""
    batch = Batch(
        stamp_ns=0, wall_ns=0, entries=(), fault_records=fault_records, digests=digests, differences=differences
    )
    return encode_message(batch)


class EarlierState(SavedState, frozen=True):
    """Saved state that a user has chosen to roll back to. Its objects may have progressed since, so must not act."""
