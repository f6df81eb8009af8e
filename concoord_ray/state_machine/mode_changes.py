"""Change how objects are replicated when they are created, upgraded or deleted (``tables.replication_modes``)."""

from __future__ import annotations

from collections.abc import Iterable

from concoord_ray.protocol.commands import Create, Upgrade
from concoord_ray.state_machine.divergence_checks import notes
from concoord_ray.state_machine.outbox import Outbox
from concoord_ray.state_machine.state import ReplicatedState
from concoord_ray.state_machine.tables.groups import Record
from concoord_ray.state_machine.tables.replication_modes import Mode


class ModeChanges:
    """Changes ``ReplicatedState.modes``, and keeps the status up to date."""

    def __init__(self, state: ReplicatedState, outbox: Outbox) -> None:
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

    def report(self) -> None:
        """Send the status its notes on the objects that have differed."""
        self._outbox.applied.notes = notes(self._state)
