"""Decode a call's arguments with the classes of the called object's group, and turn handles into instances.

A method that may write can store its arguments. So the replicated objects among them join the called object's group,
and their classes join its code. A read changes neither, since it runs on one replica only.
"""

from __future__ import annotations

from collections import ChainMap
from functools import partial
from typing import Any

from typing_extensions import override

from concoord_ray.errors import NoSuchObject
from concoord_ray.outgoing.actors import own_handle
from concoord_ray.pickling.actor_handles import ActorHandle
from concoord_ray.pickling.arguments import plain_arguments
from concoord_ray.pickling.cloudpickle_private import pickled_name
from concoord_ray.pickling.code_versions import version_of
from concoord_ray.pickling.opaque_values import GroupTable, OpaqueValue
from concoord_ray.pickling.references import OF_ANOTHER_ENSEMBLE
from concoord_ray.pickling.unpickling import Makers
from concoord_ray.protocol.commands import Call
from concoord_ray.protocol.execution_marker import MARKER
from concoord_ray.protocol.family_keys import FamilyKey
from concoord_ray.protocol.lineage import are_related
from concoord_ray.runtime.context import CallContext, executing
from concoord_ray.state_machine.tables.answers import CommandRefused
from concoord_ray.state_machine.tables.class_replacement import align_classes
from concoord_ray.state_machine.tables.groups import Group, Record
from concoord_ray.state_machine.tables.keyed_objects import KeyedObjects, not_one_object
from concoord_ray.state_machine.tables.object_table import ObjectTable, refuse_unusable

#: The positional and the keyword arguments of a call.
Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class _ArgumentTable(GroupTable):
    """Also turns Ray's handle of an actor that the group has created back into the group's own."""

    group: Group

    @override
    def makers(self) -> Makers:
        return {**super().makers(), pickled_name(ActorHandle): self._actor_handle}

    def _actor_handle(self, actor_id: bytes, *fields: Any) -> ActorHandle:
        for record in self.group.objects.values():
            outbox = None if record.tasks is None else record.tasks.outbox
            if outbox is not None and (own := own_handle(outbox, actor_id)) is not None:
                return own
        return ActorHandle(actor_id, *fields)


class ArgumentDecoder:
    """Decodes arguments, and opens opaque values, for the objects of one table."""

    def __init__(self, objects: ObjectTable, keyed_objects: KeyedObjects) -> None:
        self._objects = objects
        self._keyed_objects = keyed_objects
        #: The ids of the objects among the arguments that were unpickled last.
        self.last_given: list[int] = []
        #: The latest read, and the classes that it has met, by the id of their version. A read adds none to a group.
        self._last_read: CallContext | None = None
        self._classes_of_read: dict[Any, Any] = {}

    def decode_for_read(self, record: Record, call: Call, given: list[int]) -> Arguments:
        """Return the arguments of a read, and append the ids of the objects among them to ``given``."""
        if (plain := plain_arguments(call.args)) is not None:
            return plain
        classes = self._classes_of(record)
        self._last_read = executing()
        self._classes_of_read = classes.received
        self.last_given = given
        return classes.arguments(call.args, partial(self._resolve_handle, given), call.values)

    def decode_for_write(self, record: Record, call: Call, given: list[int]) -> Arguments:
        """Return arguments that the method may store, and append the ids of the objects among them to ``given``.

        The replicated objects and the classes in the arguments join the group of ``record``.
        """
        classes = self._classes_of(record)
        self.last_given = given
        arguments = classes.arguments(call.args, partial(self._resolve_handle, given), call.values)
        if given:
            if self._join_groups(record, given):
                # The group has other classes now, and perhaps other instances, so the arguments are stale.
                return self.decode_for_write(record, call, [])
            if not record.code.is_shipped:
                self._objects.effects.note_given(given, call.method)
        if classes.received or classes.imported:
            record.group.add_classes(classes.classes(), classes.imported, self._objects.library)
        return arguments

    def decode_result(self, object_id: int, data: bytes) -> Any:
        """Return the result of an outgoing call. Its classes join the object's group, as those of an argument do.

        No other group can join, since the object's code may be running. So only its own group's handles are allowed.
        """
        group = self._objects.group(object_id) or Group()

        def resolve(ensemble: str, id_or_key: int | FamilyKey) -> Any:
            given: list[int] = []
            instance = self._resolve_handle(given, ensemble, id_or_key)
            if given[0] not in group.objects:
                raise TypeError("it has the handle of another replicated object, which only an argument can bring")
            return instance

        classes = self._classes_of(group.objects.get(object_id) or group.objects[group.first_id])
        result = classes.load(data, resolve)
        if classes.received or classes.imported:
            group.add_classes(classes.classes(), classes.imported, self._objects.library)
        return result

    def _join_groups(self, record: Record, given: list[int]) -> bool:
        """Merge the groups of the objects ``given`` into that of ``record``. Return whether any was merged."""
        others = dict.fromkeys(self._objects[object_id].group for object_id in given)
        others.pop(record.group, None)
        for other in others:
            self._align(other, record.group)
            self._align(record.group, other)
            # A key's object that is as new counts as one without a handle. Alone it would be dropped at once, but in a
            # group only a search can drop it, so the next search comes sooner.
            involved = (record.info.object_id, *given)
            may_be_dropped = any(self._keyed_objects.unused_instance(object_id) is not None for object_id in involved)
            self._objects.merge_groups(record.group, other)
            if may_be_dropped:
                record.group.count_towards_search(1)
        return bool(others)

    def _align(self, group: Group, model: Group) -> None:
        """Convert the values that ``group`` stores to the versions of their classes that ``model`` has."""
        names = {full_name: cls for code in reversed(model.codes) for full_name, cls in code.names.items()}
        with MARKER.blaming(MARKER.position().object_id):
            align_classes(group, names, self._objects.library, self._objects.effects)

    def open_opaque(self, object_id: int, opaque: OpaqueValue, *, for_good: bool) -> Any:
        """Open an opaque value with the classes of an object's group; see ``Effects.open_opaque``.

        A value that is opened for good brings its classes into the group, as an argument does. A copy uses the classes
        that the same read has met already, so that equal values compare equal.
        """
        library = self._objects.library
        group = self._objects.group(object_id) or Group()
        record = self._objects.record(object_id)
        if for_good or self._last_read is not executing():
            self._last_read = executing()
            self._classes_of_read = {}
        met = self._classes_of_read
        met_by_name = {version_of(cls).full_name: cls for cls in reversed(met.values())}
        met_by_name.pop("", None)
        codes = group.codes if record is None else (record.code, *group.codes)
        # The first mapping is empty, since a stored value that does not fit into the object's classes is not refused.
        names = [{}, *(code.names for code in codes), met_by_name]
        classes = GroupTable(ChainMap(met, library.by_id), names, group.installed)
        opened = opaque.load(classes.load, for_good=for_good)
        if for_good and group.objects:
            group.add_classes(classes.classes(), classes.imported, library)
        else:
            met.update(classes.received)
        return opened

    def _classes_of(self, record: Record) -> GroupTable:
        """Return the table that resolves the classes in arguments: first by the object's code, then by its group's."""
        names = [record.code.names, *(code.names for code in record.group.codes)]
        classes = _ArgumentTable(self._objects.library.by_id, names, record.group.installed)
        classes.group = record.group
        classes.receiver = record.code.cls
        return classes

    def _resolve_handle(self, given: list[int], ensemble: str, id_or_key: int | FamilyKey) -> Any:
        """Return the instance that a handle among a call's arguments stands for, and append its id to ``given``.

        The call is refused if that object is frozen, suspended or not loaded. As an exception, a call that gives back a
        grant may have a suspended object as an argument.
        """
        if not are_related(ensemble, self._objects.ensemble):
            raise ValueError(OF_ANOTHER_ENSEMBLE)
        if isinstance(id_or_key, int):
            record = self._objects.record(id_or_key)
            if record is None:
                raise NoSuchObject(f"The handle given as an argument is of object {id_or_key}, which was deleted.")
        else:
            record = self._keyed_objects.find(id_or_key)
            if record is None:
                raise NoSuchObject("The handle given as an argument is of a key whose object was deleted.")
        if record.info.is_family:
            raise not_one_object(record.info)
        call = executing()
        gives_back = call is not None and self._objects.gives_back(call)
        is_allowed = record.group.is_running if gives_back else record.is_usable
        if not is_allowed:
            raise CommandRefused(refuse_unusable(record.info.object_id, record))
        given.append(record.info.object_id)
        return record.instance
