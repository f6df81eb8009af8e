"""Change how objects are replicated when they are created, upgraded or deleted, or have differed; and tell the status.

``tables.replication_modes`` describes the modes.
"""

from __future__ import annotations

from collections.abc import Iterable

from concoord_ray.pickling.state import named
from concoord_ray.protocol.applied import NotesChanged
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.commands import Create, Upgrade
from concoord_ray.protocol.executor_results import Divergence
from concoord_ray.state_machine.outbox import SlotOutbox
from concoord_ray.state_machine.state import ReplicatedState
from concoord_ray.state_machine.tables.groups import Record
from concoord_ray.state_machine.tables.replication_modes import BY_STATE, EXPLANATIONS, Mode, after_difference

#: The status names at most this many objects in its warnings, and as many in its notes.
_MOST_NOTES = 10


class ModeChanges:
    """Changes ``ReplicatedState.modes``, and keeps the status up to date."""

    def __init__(self, state: ReplicatedState, outbox: SlotOutbox) -> None:
        self._state = state
        self._outbox = outbox

    def declare(self, records: Iterable[Record], command: Create | Upgrade) -> None:
        """Let those objects that have the command's class follow its ``replicate=``, even if only that has changed."""
        modes = self._state.modes
        class_id = command.about.class_id
        object_ids = [record.info.object_id for record in records if record.info.about.class_id == class_id]
        if command.by_state:
            self.forget([object_id for object_id in object_ids if modes.get(object_id) is not Mode.DECLARED])
            modes.update(dict.fromkeys(object_ids, Mode.DECLARED))
        else:
            self.forget([object_id for object_id in object_ids if modes.get(object_id) is Mode.DECLARED])

    def forget(self, object_ids: Iterable[int]) -> None:
        """Forget how these objects are replicated, and update the status if it has named one of them."""
        former_modes = {self._state.modes.pop(object_id, None) for object_id in object_ids}
        if former_modes - {None, Mode.DECLARED}:
            self.report()

    def count_differences(self, batch: Batch) -> None:
        """Change the modes of the objects that have differed, and queue those that this slot does not repair."""
        state = self._state
        for fault in batch.differences:
            (object_id,) = fault.objects
            if object_id in state.unrepaired or state.objects.record(object_id) is None:
                continue
            state.modes[object_id] = after_difference(state.modes.get(object_id))
            if object_id not in batch.repairs:
                state.unrepaired[object_id] = fault.size_bytes
                state.other_states.pop(object_id, None)  # Snapshots and failovers cannot wait for its turn.
        self.report()

    def report(self) -> None:
        """Send the status its warnings of objects that are known to differ, and its notes on the switched ones."""
        modes = self._state.modes
        differing_ids = list(filter(self._state.is_known_to_differ, modes))
        switched_ids = [object_id for object_id, mode in modes.items() if mode is Mode.SWITCHED]
        notes = (*self._make_notes(differing_ids), *self._make_notes(switched_ids))
        self._outbox.applied.replace_event(NotesChanged(notes))

    def _make_notes(self, object_ids: list[int]) -> list[Divergence]:
        """Return a note on each of the first objects, and one on all the others."""
        state = self._state
        infos = filter(None, map(state.objects.info, object_ids[:_MOST_NOTES]))
        subjects = [(named(info), state.modes[info.object_id]) for info in infos]
        if len(object_ids) > _MOST_NOTES:
            subjects.append(("At least one more object", state.modes[object_ids[-1]]))
        return [
            Divergence(state.next_slot, name, f"{name} {EXPLANATIONS[mode]}", is_warning=mode not in BY_STATE)
            for name, mode in subjects
        ]
