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
    """Watches one replay. ``on_fault`` and ``on_end`` raise OtherVersion if it cannot be trusted."""

    def __init__(self, saved: SavedState) -> None:
        self._saved = saved
        batches = list(map(decode_outline, saved.values))
        #: The leader's digests, by slot.
        self._logged = {digests.slot: digests for batch in batches for digests in batch.digests}
        #: The log shows that the leader has executed every slot below this one.
        self._executed_below = max(batch.applied_below for batch in batches)
        #: By object id, the first slot in which its replies differ from the leader's.
        self._other_replies: dict[int, int] = {}
        #: The objects that the executor has reported for that, and those among them whose state was right afterwards.
        self._suspects: set[int] = set()
        self._cleared: set[int] = set()
        #: The objects that were nondeterministic under the earlier release too.
        self._divergent = {report.objects[0] for batch in batches for report in batch.differences}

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
                    self._other_replies.setdefault(object_id, local.slot)
            for object_id in local.states.keys() & logged.states.keys() & self._other_replies.keys():
                if local.states[object_id] == logged.states[object_id]:
                    self._cleared.add(object_id)
                else:
                    self._cleared.discard(object_id)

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
        for object_id, slot in self._other_replies.items():
            if object_id in self._suspects and object_id not in self._cleared and object_id not in self._divergent:
                raise self._error(f"object {object_id} answers a call in slot {slot} differently")

    def _error(self, finding: str) -> OtherVersion:
        return self._saved.older_log_error(
            f"{RELEASE} does not replay the saved log as it was executed: {finding.rstrip('.')}. If a library is "
            f"missing or has changed, repair that and try again."
        )
