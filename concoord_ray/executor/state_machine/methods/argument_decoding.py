"""Unpickle a call's arguments, resolving their classes against the classes of the called object.

A method that may write can store its arguments. Their classes are therefore added to the object's *group* (the unit of
pickling, usually one object), and their handles keep unnamed objects alive. A read changes neither, since it runs on
one replica only. An *opaque value* is one that a built-in container stores as pickled bytes.

A handle stays a handle, with one exception: a built-in lock or condition receives the actual instance of another lock,
and their groups are merged.
"""

from __future__ import annotations

from collections import ChainMap
from functools import partial
from typing import Any, TypeVar

from typing_extensions import override

from concoord_ray.errors import NoSuchObject
from concoord_ray.executor.outgoing.actors import find_created_actor
from concoord_ray.executor.outgoing.handles import StoredHandle, handle_for
from concoord_ray.executor.state_machine.tables.answers import CommandRefused
from concoord_ray.executor.state_machine.tables.groups import Group, Record
from concoord_ray.executor.state_machine.tables.keyed_objects import KeyedObjects, not_one_object
from concoord_ray.executor.state_machine.tables.object_table import ObjectTable, refuse_unusable
from concoord_ray.protocol.commands import Call, ObjectInfo, may_need_log, plain_arguments, shares_locks
from concoord_ray.protocol.family_keys import FamilyKey
from concoord_ray.protocol.lineage import are_related
from concoord_ray.runtime.context import CallContext, current, executing
from concoord_ray.runtime.pickling.interface.classes import version_of
from concoord_ray.runtime.pickling.interface.values import ActorHandle, GroupTable, OpaqueValue, proxy_of
from concoord_ray.runtime.read_only_effects import ReadEffects
from concoord_ray.runtime.references import OF_ANOTHER_ENSEMBLE

#: The positional and the keyword arguments of a call.
Arguments = tuple[tuple[Any, ...], dict[str, Any]]
#: The ``RULES_VERSION`` from which the arguments of a logged read may become part of its object.
_READS_STORE_SINCE = 14


class _ArgumentTable(GroupTable):
    """Also resolves the object's proxy to the object, and a Ray handle of an actor it created to its local handle."""

    record: Record

    @override
    def substitutes(self) -> dict[Any, Any]:
        return {ActorHandle: self._actor_handle, proxy_of: self._proxy}

    def _proxy(self, handle: StoredHandle, *fields: Any) -> Any:
        is_self = self.record.instance is not None and handle.concoord_reference()[1] == self.record.info.target
        return self.record.instance if is_self else proxy_of(handle, *fields)

    def _actor_handle(self, actor_id: bytes, *fields: Any) -> ActorHandle:
        outbox = None if self.record.tasks is None else self.record.tasks.outbox
        if outbox is not None and (local := find_created_actor(outbox, actor_id)) is not None:
            return local
        return ActorHandle(actor_id, *fields)


_Table = TypeVar("_Table", bound=_ArgumentTable)


class _StoringTable(_ArgumentTable):
    """For values that an object may store. A class that is new to it is taken from the spares of its release."""

    objects: ObjectTable

    @override
    def _if_unknown(self, full_name: str) -> list[Any]:
        record = self.record
        pickled = (self.objects.record(record.info.family) or record).history.spares.get(full_name)
        if pickled is None:
            return super()._if_unknown(full_name)
        record.group.add_class_if_missing(full_name, pickled, full_name, self.objects.library)
        self._names = [record.code.names, *(code.names for code in record.group.codes)]
        return [names[full_name] for names in self._names if full_name in names] or super()._if_unknown(full_name)


class ArgumentDecoder:
    """Decodes arguments, and opens opaque values, for the objects of one table."""

    def __init__(self, objects: ObjectTable, keyed_objects: KeyedObjects) -> None:
        self._objects = objects
        self._keyed_objects = keyed_objects
        #: The latest read, and the classes that it has unpickled, by version id. A read adds no class to a group.
        self._last_read: CallContext | None = None
        self._classes_of_read: dict[Any, Any] = {}

    def decode_for_read(self, record: Record, call: Call) -> Arguments:
        """Return the arguments of a read."""
        if (plain := plain_arguments(call.args)) is not None:
            return plain
        may_store = may_need_log(record.info.methods.get(call.method, 0)) and type(current().effects) is not ReadEffects
        if may_store and self._objects.effects.rules_version >= _READS_STORE_SINCE:
            return self.decode_for_write(record, call)
        classes = self._classes_of(record, _ArgumentTable)
        self._last_read = executing()
        self._classes_of_read = classes.received
        return classes.arguments(call.args, partial(self._make_handle, []), call.values)

    def decode_for_write(self, record: Record, call: Call, locks: list[Record] | None = None) -> Arguments:
        """Decode arguments that the method may store. Locks passed as instances are also appended to ``locks``."""
        classes = self._classes_of(record, _StoringTable)
        classes.objects = self._objects
        locks = [] if locks is None else locks
        handle_ids: list[int] = []
        is_sharing = shares_locks(record.info.methods)  # Whether the called object is a built-in lock or condition.
        resolve = partial(self._find_lock, locks) if is_sharing else partial(self._make_handle, handle_ids)
        arguments = classes.arguments(call.args, resolve, call.values)
        # The method may store any of these handles, locks and classes, so they become part of its object.
        if handle_ids:
            self._objects.effects.add_references(record.info.object_id, handle_ids)
        if locks:
            self._join_groups(record, locks)
        if classes.received or classes.imported:  # Classes that were sent by value, and by name.
            record.group.add_classes(classes.classes(), classes.imported, self._objects.library)
        return arguments

    def decode_result(self, object_id: int, data: bytes) -> Any:
        """Decode the result of an object's outgoing call. Its classes join the group, like an argument's."""
        record = self._objects[object_id]
        classes = self._classes_of(record, _StoringTable)
        classes.objects = self._objects
        classes.receiver = object  # Even a container's code needs the value itself.
        classes.is_for_result = True
        result = classes.load(data, handle_for)
        if classes.received or classes.imported:
            record.group.add_classes(classes.classes(), classes.imported, self._objects.library)
        return result

    def _join_groups(self, record: Record, locks: list[Record]) -> None:
        """Merge the groups of the locks into that of ``record``."""
        # An unused lock of a family's key is deleted at once if it is alone. In a shared group only a garbage scan can
        # delete it, so bring the next scan closer.
        unused = (self._keyed_objects.unused_instance(each.info.object_id) for each in (record, *locks))
        may_be_dropped = any(instance is not None for instance in unused)
        for lock in locks:
            if lock.group is not record.group:
                self._objects.merge_groups(record.group, lock.group)
                record.group.count_towards_search(int(may_be_dropped))

    def open_opaque(self, object_id: int, opaque: OpaqueValue, *, for_good: bool) -> Any:
        """Unpickle an opaque value with the classes of an object's group; see ``Effects.open_opaque``.

        With ``for_good`` the value stays unpickled, and its classes join the group, like an argument's. Otherwise the
        result is a copy, which reuses the classes that the same read has already seen, so that equal values are equal.
        """
        library = self._objects.library
        group = self._objects.group(object_id) or Group()  # The object may have been deleted.
        record = self._objects.record(object_id)
        if for_good or self._last_read is not executing():  # Start afresh for each call.
            self._last_read = executing()
            self._classes_of_read = {}
        seen = self._classes_of_read
        seen_by_name = {version_of(cls).full_name: cls for cls in reversed(seen.values())}  # The first seen wins.
        seen_by_name.pop("", None)  # Classes without a name cannot be matched.
        codes = group.codes if record is None else (record.code, *group.codes)
        # A value that does not fit its class in ``names[0]`` is refused. A stored value must load, so that is empty.
        names = [{}, *(code.names for code in codes), seen_by_name]
        classes = GroupTable(ChainMap(seen, library.by_id), names, group.installed)
        opened = opaque.load(classes.load, for_good=for_good)
        if for_good and group.objects:
            group.add_classes(classes.classes(), classes.imported, library)
        else:
            seen.update(classes.received)
        return opened

    def _classes_of(self, record: Record, kind: type[_Table]) -> _Table:
        """Return the table that resolves the classes in arguments: first by the object's code, then by its group's."""
        names = [record.code.names, *(code.names for code in record.group.codes)]
        classes = kind(self._objects.library.by_id, names, record.group.installed)
        classes.record = record
        classes.receiver = record.code.cls
        return classes

    def _make_handle(self, handle_ids: list[int], ensemble: str, sent: int | FamilyKey | ObjectInfo) -> StoredHandle:
        """Build the handle for a reference in a call's arguments, and append its object's id to ``handle_ids``."""
        if not are_related(ensemble, self._objects.ensemble):
            raise ValueError(OF_ANOTHER_ENSEMBLE)
        handle = handle_for(ensemble, sent)
        object_id, _ = handle.concoord_key()
        handle_ids.append(object_id)
        return handle

    def _find_lock(self, locks: list[Record], ensemble: str, sent: int | FamilyKey | ObjectInfo) -> Any:
        """Resolve a lock's handle to its instance, and append the lock to ``locks``. Other handles stay handles.

        This lets ``Condition(lock)`` and ``MultiLock`` operate on locks directly. The call is refused if the lock is
        quarantined (frozen or suspended) or not loaded, except that a release may use a suspended lock.
        """
        handle = self._make_handle([], ensemble, sent)  # This also refuses a handle of another ensemble.
        _, id_or_key = handle.concoord_reference()
        if isinstance(id_or_key, int):
            record = self._objects.record(id_or_key)
            if record is None:
                raise NoSuchObject(f"The handle given as an argument is of object {id_or_key}, which was deleted.")
        else:  # The lock of a key in a family (a collection with one object per key).
            record = self._keyed_objects.find(id_or_key)
            if record is None:
                raise NoSuchObject("The handle given as an argument is of a key whose object was deleted.")
        if record.info.is_family:
            raise not_one_object(record.info)
        if not shares_locks(record.info.methods):  # It is not a built-in lock or condition.
            return handle
        call = executing()
        is_release = call is not None and self._objects.is_release(call)
        is_allowed = record.group.is_running if is_release else record.is_usable  # So that holders can still let go.
        if not is_allowed:
            raise CommandRefused(refuse_unusable(record.info.object_id, record))
        locks.append(record)
        return record.instance
