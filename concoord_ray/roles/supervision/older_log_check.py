"""The safety net of a replay of an earlier release's log: refuse a result that contradicts what callers were told.

A replay of this release's own log quarantines such an object. After an update, the cause may be a changed rule, and the
earlier release may still replay the log faithfully. So the whole replay fails instead, before anything has changed.
"""

from __future__ import annotations

from concoord_ray.errors import OtherVersion
from concoord_ray.protocol.applied import Applied, ReplyDiverged
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.protocol.older_saved_state import has_calls
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.protocol.version_compatibility import RELEASE


class OlderLogCheck:
    """Watches one replay. ``on_fault``, ``on_end`` and ``compare`` raise OtherVersion if it cannot be trusted."""

    def __init__(self, saved: SavedState) -> None:
        self._saved = saved
        batches = list(map(decode_outline, saved.values))
        #: The leader's digests, by slot.
        self._logged = {digests.slot: digests for batch in batches for digests in batch.digests}
        #: The log shows that the leader has executed every slot below this one.
        self._executed_below = max(batch.applied_below for batch in batches)
        #: The digests of the replies that differ from the leader's, by object id and slot.
        self._other_replies: dict[int, dict[int, int]] = {}
        #: The objects that the executor has reported for that.
        self._suspects: set[int] = set()
        #: By the id of an object with such replies: whether its last state digest after them was the leader's.
        self._has_same_state: dict[int, bool] = {}
        #: The objects that were nondeterministic under the earlier release too.
        self._divergent = {report.objects[0] for batch in batches for report in batch.differences}

    @property
    def is_in_doubt(self) -> bool:
        """Whether an object has answered differently, and no state digest has shown that to be harmless."""
        return bool(self._doubtful_objects())

    def _doubtful_objects(self) -> list[int]:
        suspects = (self._suspects & self._other_replies.keys()) - self._divergent
        return sorted(object_id for object_id in suspects if not self._has_same_state.get(object_id))

    def on_executed(self, applied: Applied) -> None:
        """Compare the digests of replayed slots with the leader's.

        A reply may differ harmlessly, as one with a memory address does. An equal state digest after it proves that. A
        different state digest proves nothing, since another release may digest the same state differently.
        """
        self._suspects.update(event.object_id for event in applied.events_of(ReplyDiverged))
        for local in applied.digests:
            if (logged := self._logged.get(local.slot)) is None:
                continue
            for object_id, digest in local.by_object.items():
                if logged.by_object.get(object_id, digest) != digest:
                    self._other_replies.setdefault(object_id, {})[local.slot] = digest
            for object_id in local.states.keys() & logged.states.keys() & self._other_replies.keys():
                self._has_same_state[object_id] = local.states[object_id] == logged.states[object_id]

    def on_fault(self, fault: FaultRecord) -> None:
        """Check a fault for which the log has no fault record."""
        if fault.kind is FaultKind.UNPICKLING:  # Without calls, a start from the snapshot alone would do the same.
            is_tolerated = not has_calls(self._saved.values)
        else:  # A call that crashes or hangs in the last slots would have done so in the earlier run too.
            is_tolerated = not fault.is_missing_code and fault.slot >= self._executed_below
        if not is_tolerated:
            raise self._error(str(fault))

    def on_end(self) -> None:
        """Check the replies, once the last slot is executed."""
        for object_id in self._doubtful_objects():
            if object_id in self._has_same_state:
                raise self._reply_error(object_id, min(self._other_replies[object_id]))

    def compare(self, second: OlderLogCheck) -> None:
        """Decide on the replies that no state digest follows, as just before a crash, by a second replay.

        A reply that differs between the two replays too depends on the process, and says nothing about the update.
        """
        for object_id in self._doubtful_objects():
            if repeated := self._other_replies[object_id].items() & second._other_replies.get(object_id, {}).items():
                slot, _ = min(repeated)
                raise self._reply_error(object_id, slot)

    def _reply_error(self, object_id: int, slot: int) -> OtherVersion:
        return self._error(f"object {object_id} answers a call in slot {slot} differently")

    def _error(self, finding: str) -> OtherVersion:
        return self._saved.older_log_error(
            f"{RELEASE} does not replay the saved log as it was executed: {finding.rstrip('.')}. If a library is "
            f"missing or has changed, repair that and try again."
        )
