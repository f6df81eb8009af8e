"""Whether an object is replicated by its calls or by its state, and what its differences change in that (Rule R26).

An object without a mode is replicated by its calls, and has never differed::

    no mode ── differs ──▶ DIFFERED_ONCE ── differs again ──▶ DRIFTING ── its copy is small ──▶ SWITCHED
                                                                 ▲                                 │
                                                                 └─────── its copy is large ───────┘

Sizes are those of the object's whole group. An upgrade to another class starts over.

A family counts the differences of all its small keys, since each may live for a few calls only. The second one makes it
``SWITCHED``, and the keys that are created from then on ``INHERITED``.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum

from concoord_ray.pickling.state import named
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.commands import Create, Upgrade
from concoord_ray.protocol.copy_chain import MAX_COPY_BYTES, SMALL_COPY_BYTES
from concoord_ray.protocol.executor_results import Divergence
from concoord_ray.state_machine.tables.groups import Group, Record
from concoord_ray.state_machine.tables.object_table import ObjectTable


class Mode(IntEnum):
    """How one object is replicated."""

    #: By its calls. It has differed once, which a single copy repairs.
    DIFFERED_ONCE = 1
    #: By its calls, although it keeps differing: it is too large to be copied after each call.
    DRIFTING = 2
    #: By state, because it is small and has differed again.
    SWITCHED = 3
    #: By state, because its class has ``replicate="state"``.
    DECLARED = 4
    #: By state, because its family was switched. The status names only the family.
    INHERITED = 5


BY_STATE = frozenset({Mode.SWITCHED, Mode.DECLARED, Mode.INHERITED})

#: The status names at most this many objects in its warnings, and as many in its notes.
_MOST_NOTES = 10
_REMEDIES = (
    "Either remove the cause, such as id(), a set of a library's objects, or a @readonly method that changes "
    f'the object; or give its class replicate="state", which works up to {MAX_COPY_BYTES >> 20} MB.'
)
#: The text that ``inspect`` and the status show after an object's name. The first is said only until the repair.
EXPLANATIONS = {
    Mode.DIFFERED_ONCE: (
        f"has differed between the replicas, and waits for a copy. Until then its values may change in a failover. "
        f"{_REMEDIES}"
    ),
    Mode.DRIFTING: (
        f"keeps differing between the replicas, and is too large to be copied after each call (over "
        f"{SMALL_COPY_BYTES >> 10} kB). It is repaired from time to time, so its values may change in a failover. "
        f"{_REMEDIES}"
    ),
    Mode.SWITCHED: (
        "is replicated by state, because it has differed between the replicas more than once. Each call takes a second "
        "round trip, which puts a copy of the object into the log."
    ),
    Mode.DECLARED: (
        'is replicated by state, because its class has replicate="state". Each call takes a second round trip, which '
        "puts a copy of the object into the log."
    ),
    Mode.INHERITED: (
        "is replicated by state, because other keys of its family have differed between the replicas. Each call takes "
        "a second round trip, which puts a copy of the object into the log."
    ),
}


def after_difference(mode: Mode | None) -> Mode:
    """Return an object's mode once the log says that it has differed."""
    if mode is None:
        return Mode.DIFFERED_ONCE
    return Mode.DRIFTING if mode is Mode.DIFFERED_ONCE else mode


def after_copy(mode: Mode, size_bytes: int) -> Mode:
    """Return an object's mode after a copy of this size."""
    if size_bytes <= SMALL_COPY_BYTES:
        return Mode.SWITCHED if mode is Mode.DRIFTING else mode
    return Mode.DRIFTING if mode in (Mode.SWITCHED, Mode.INHERITED) else mode


class ReplicationModes(dict[int, Mode]):
    """The mode of each object that has one, by id. The status is told of every change that it shows."""

    __slots__ = ("_objects", "unrepaired")

    def __init__(self, objects: ObjectTable, modes: dict[int, Mode], unrepaired: dict[int, int]) -> None:
        super().__init__(modes)
        self._objects = objects
        #: The objects that the log knows to differ, and that wait for a repair; the oldest first, each with its size.
        self.unrepaired = unrepaired

    def in_group(self, group: Group) -> set[Mode]:
        """Return the modes of a group's objects. Any method in the group may call any of them."""
        return {self[object_id] for object_id in self.keys() & group.objects.keys()}

    def is_known_to_differ(self, object_id: int) -> bool:
        """Return whether the status warns of an object, so that its differences are no faults."""
        return object_id in self.unrepaired or self.get(object_id) is Mode.DRIFTING

    def declare(self, records: Iterable[Record], command: Create | Upgrade) -> None:
        """Let those objects that have the command's class follow its ``replicate=``, even if only that has changed."""
        class_id = command.about.class_id
        object_ids = [record.info.object_id for record in records if record.info.about.class_id == class_id]
        if command.by_state:
            self.forget([object_id for object_id in object_ids if self.get(object_id) is not Mode.DECLARED])
            self.update(dict.fromkeys(object_ids, Mode.DECLARED))
        else:
            self.forget([object_id for object_id in object_ids if self.get(object_id) is Mode.DECLARED])

    def forget(self, object_ids: Iterable[int]) -> None:
        """Forget how these objects are replicated, and update the status if it has named one of them."""
        former_modes = {self.pop(object_id, None) for object_id in object_ids}
        if former_modes - {None, Mode.DECLARED, Mode.INHERITED}:
            self._objects.effects.report_modes()

    def inherit(self, object_id: int, mode: Mode | None) -> None:
        """Replicate a new object by state if ``mode`` says so: that of its family, or its own in a replay."""
        if mode is Mode.DECLARED:
            self[object_id] = mode
        elif mode in BY_STATE:
            self.setdefault(object_id, Mode.INHERITED)

    def count_differences(self, batch: Batch) -> list[int]:
        """Change the modes of the objects that have differed. Queue and return those that this slot does not repair."""
        queued_ids = []
        for fault in batch.differences:
            (object_id,) = fault.objects
            if object_id in self.unrepaired or self._objects.record(object_id) is None:
                continue
            self[object_id] = after_difference(self.get(object_id))
            if object_id not in batch.repairs:
                self.unrepaired[object_id] = fault.size_bytes
                queued_ids.append(object_id)
            elif (info := self._objects[object_id].info).key_text:
                self[info.family] = after_copy(after_difference(self.get(info.family)), size_bytes=0)
        self._objects.effects.report_modes()
        return queued_ids

    def note_copied(self, object_ids: Iterable[int], modes: dict[int, Mode]) -> None:
        """Record that these objects have the state of a copy, which repairs them, and the modes that came with it."""
        repaired_ids = self.unrepaired.keys() & object_ids
        for object_id in repaired_ids:
            del self.unrepaired[object_id]
        if repaired_ids or any(self.get(object_id) != mode for object_id, mode in modes.items()):
            self.update(modes)
            self._objects.effects.report_modes()

    def describe(self, slot: int) -> tuple[Divergence, ...]:
        """Return the status's warnings of objects that are known to differ, and its notes on the switched ones."""
        differing_ids = list(filter(self.is_known_to_differ, self))
        switched_ids = [object_id for object_id, mode in self.items() if mode is Mode.SWITCHED]
        return (*self._make_notes(differing_ids, slot), *self._make_notes(switched_ids, slot))

    def _make_notes(self, object_ids: list[int], slot: int) -> list[Divergence]:
        """Return a note on each of the first objects, and one on all the others."""
        infos = filter(None, map(self._objects.info, object_ids[:_MOST_NOTES]))
        subjects = [(named(info), self[info.object_id]) for info in infos]
        if len(object_ids) > _MOST_NOTES:
            subjects.append(("At least one more object", self[object_ids[-1]]))
        return [
            Divergence(slot, name, f"{name} {EXPLANATIONS[mode]}", is_warning=mode not in BY_STATE)
            for name, mode in subjects
        ]
