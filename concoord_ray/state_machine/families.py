"""Give each key of a family its object: create it for the first command that needs it, and drop it when it is as new.

The object for a key is an ordinary named object (``protocol.family_keys``). A command lists the keys that it needs, for
its target and for the handles in its arguments, and the missing objects are created just before it executes.

Invariants:

- A key has at most one object, and callers refer to it only by its key. An object is dropped between two commands, and
  only if no other object refers to it. So no call can tell the next object of that key from the last.
- A command uses up one id for each key that it lists, whether or not it creates anything. So a replay gives other
  objects the same ids again, even if a quarantine keeps an object from being dropped.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from concoord_ray.errors import NoSuchObject, ObjectExists
from concoord_ray.protocol.commands import Command, Create, FaultKind
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.family_keys import FamilyKey, keyed_name
from concoord_ray.runtime.context import CallContext
from concoord_ray.state_machine.calls import Calls
from concoord_ray.state_machine.divergence_checks import note_run
from concoord_ray.state_machine.lifecycle import Lifecycle
from concoord_ray.state_machine.quarantine import Quarantines
from concoord_ray.state_machine.tables.answers import Answer, refuse
from concoord_ray.state_machine.tables.groups import Record
from concoord_ray.state_machine.tables.replication_modes import Mode
from concoord_ray.state_machine.tables.sessions import Session


class Families:
    """Finds or creates the objects for the keys that a command lists."""

    def __init__(self, calls: Calls, quarantines: Quarantines, lifecycle: Lifecycle) -> None:
        self._calls = calls
        self._quarantines = quarantines
        self._lifecycle = lifecycle

    def provide(self, session: Session, seq: int, command: Any) -> tuple[Command, Answer | None]:
        """Create the missing objects for the ``family_keys`` of a ``Call`` or ``Create``.

        Return the command to execute, in which a call of a key has become a call of that key's object. If an object
        cannot be created, also return the error.
        """
        calls = self._calls
        objects = calls.state.objects
        keyed_objects = calls.state.keyed_objects
        first_id = objects.next_id
        objects.next_id += len(command.family_keys)
        for object_id, key in enumerate(command.family_keys, first_id):
            found: Record | Answer | None = keyed_objects.find(key)
            if found is None:
                found = self._create(session, CallContext(calls, session.id, seq, command.owner, object_id), key)
            if isinstance(found, Answer):
                objects.next_id += type(command) is Create  # A failed creation uses up its own id too.
                return command, found
            calls.touched[found.info.object_id] = None
        if type(command) is Create:
            return command, None
        return replace(command, object_id=keyed_objects.target_of(command)), None

    def _create(self, session: Session, context: CallContext, key: FamilyKey) -> Record | Answer:
        """Create the object for a key, with the id ``context.object_id``."""
        calls = self._calls
        object_id = context.object_id
        objects = calls.state.objects
        family = objects.record(key[0])
        if family is None or not family.info.is_family or family.info.is_closed:
            return refuse(NoSuchObject(f"The family with id {key[0]} was deleted, with the objects of all its keys."))
        if objects.find(name := keyed_name(family.info.name, key[1])) is not None:
            return refuse(ObjectExists(f"An object called {name!r} exists, and is not of that family. Delete it."))
        answer = self._lifecycle.no_room() or self._lifecycle.too_long("key", key[1][1:-1])
        answer = answer or self._quarantines.intercept_creation(family, key[1], object_id)
        if answer is None and objects.record(object_id) is None:
            method = f"{family.info.class_name}.__init__"
            mark(object_id, method, FaultKind.CONSTRUCTOR)
            error = calls.state.constructors.create_keyed(context, family, key[1])
            answer = self._lifecycle.after_constructor(session, context, error)
            if answer is None and calls.state.modes.get(family.info.object_id) is Mode.DECLARED:
                calls.state.modes[object_id] = Mode.DECLARED
            note_run(calls.state, object_id, "__init__", calls.marker.entry)
            calls.tick(object_id)
            if answer is not None:
                calls.note_error(object_id, method, answer, FaultKind.CONSTRUCTOR)
        return answer or objects[object_id]
