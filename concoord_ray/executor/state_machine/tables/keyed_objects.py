"""Find and add the objects of *families*, which have one object per key, and track each object's constructor arguments.

A key's object is an ordinary object of the table, with a name such as "users[17]". The family's instance is a
*template* with the constructor arguments. A key's object may be deleted when it is *as new*: indistinguishable from a
fresh instance of its template. ``families.families`` decides when objects are created.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import msgspec

from concoord_ray.executor.creation.constructor_arguments import argument_texts, with_default_texts
from concoord_ray.executor.creation.object_settings import TRACKS_SETTINGS_SINCE, settings_among, with_plain_settings
from concoord_ray.executor.state_machine.tables.family_records import KeyTemplate
from concoord_ray.executor.state_machine.tables.groups import RUNNING, Group, Record, Running, Unloaded
from concoord_ray.executor.state_machine.tables.object_table import ObjectTable
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import Call, MethodFlag, ObjectInfo
from concoord_ray.protocol.family_keys import CONFIGURE, CONTAINS, IDLE_TTL, FamilyKey, keyed_name
from concoord_ray.runtime.pickling.interface.state import check_picklable
from concoord_ray.runtime.references import Reference
from concoord_ray.runtime.safe_repr import identity

#: The methods of a family itself, with their flags. All other methods are for the objects of its keys.
FAMILY_METHODS = {CONTAINS: int(MethodFlag.READONLY), CONFIGURE: 0}


class KeyedObjects:
    """The objects of an ``ObjectTable``, by their family and key."""

    def __init__(self, objects: ObjectTable) -> None:
        self._objects = objects
        #: Keys' objects that are not deleted even if they are as new. Only the replay of retained calls pins any.
        self._pinned: Collection[int] = ()

    def pin(self, object_ids: Collection[int]) -> None:
        """Prevent the deletion of these objects even if they are as new."""
        self._pinned = object_ids

    def find(self, key: FamilyKey) -> Record | None:
        """Return the object for a key, None if it has none."""
        family_id, key_text = key
        family = self._objects.by_id.get(family_id)
        if family is None:
            return None
        info = self._objects.find(keyed_name(family.info.name, key_text))
        # An object that is not of this family may have taken the name.
        if info is None or info.family != family_id:
            return None
        return self._objects.by_id[info.object_id]

    def target_of(self, command: Call) -> int:
        """Return the id of a call's target object. If the target is a key without an object, return the family's id."""
        if not command.family_keys or command.method in FAMILY_METHODS:
            return command.object_id
        # A call of a key lists that key first. The other keys are those of locks among the arguments.
        family_id, _ = key = command.family_keys[0]
        record = self.find(key) if family_id == command.object_id else None
        return command.object_id if record is None else record.info.object_id

    def with_members(self, object_id: int) -> list[Record]:
        """Return an object's record, followed for a family by its keys' objects. Empty if the object does not exist."""
        record = self._objects.record(object_id)
        if record is None:
            return []
        if not record.info.is_family:
            return [record]
        return [member for member in self._objects.by_id.values() if member.info.family == object_id]

    def add(self, object_id: int, family: Record, key_text: str, group: Group | None = None) -> Record:
        """Add a key's object, without an instance yet. Keys that share a lock join its ``group`` (unit of pickling)."""
        if group is None:
            group = self._new_group(family, RUNNING)
        name = keyed_name(family.info.name, key_text)
        # The key inherits the family's description, except for the family's list of its shards in other ensembles.
        info = msgspec.structs.replace(
            family.info, object_id=object_id, name=name, key_text=key_text, ensembles=(), shards=()
        )
        record = Record(
            info,
            family.code,
            group,
            past_classes=family.past_classes,
            max_concurrency=family.max_concurrency,
            sandboxing=family.sandboxing,
        )
        self._objects.add(record)
        return record

    def reserve(self, object_id: int, family: Record, key_text: str) -> None:
        """Add the object for a key with its data missing. The caller must then freeze the object's group."""
        self.add(object_id, family, key_text, self._new_group(family, Unloaded(ChunkedBytes())))

    def _new_group(self, family: Record, state: Running | Unloaded) -> Group:
        codes = tuple(map(self._objects.library.retain, family.group.codes))
        return Group(codes=codes, installed=family.group.installed, state=state)

    # Templates.

    def template(self, family_id: int) -> KeyTemplate | None:
        """Return the template of a family, or None if the family is deleted, frozen or not loaded."""
        family = self._objects.by_id.get(family_id)
        return family.instance if family is not None and family.group.is_running else None

    def configure(
        self, family: Record, args: tuple[Any, ...], kwargs: dict[str, Any], shared: Sequence[Record]
    ) -> None:
        """Replace a family's constructor arguments for future objects. If they are invalid, raise and change nothing.

        ``shared`` are the locks among the arguments, which all keys share. The arguments are also recorded as text.
        """
        cls = family.code.cls
        template = KeyTemplate(cls, args, kwargs, [record.instance for record in shared])
        check_picklable(template)  # Snapshots must be able to store it.
        infos = {identity(record.instance): record.info for record in shared}

        def info_of(argument: Any) -> ObjectInfo | None:  # Describes an argument that is a handle or a shared lock.
            if issubclass(type(argument), Reference):
                return self._objects.describe(*argument.concoord_reference())[1]
            return infos.get(identity(argument))

        texts = argument_texts(cls, args, kwargs, info_of)
        rules_version = self._objects.effects.rules_version
        if rules_version >= TRACKS_SETTINGS_SINCE:
            texts = with_plain_settings(texts, settings_among(cls, args, kwargs))
        texts = with_default_texts(cls, texts)
        if IDLE_TTL in family.info.given:  # The family's ``idle_ttl`` is listed among the arguments, and stays.
            texts[IDLE_TTL] = family.info.given[IDLE_TTL]
        family.record_replaced_settings(rules_version)
        members = self.with_members(family.info.object_id)  # Existing keys remember their old template.
        template.replace(family.instance, [member.info.key_text for member in members if member is not family])
        family.set_template(template, texts)

    def use_current_template(self, object_id: int) -> None:
        """Drop the link from a key's object to an earlier template, so that the family's current template applies."""
        info = self._objects.info(object_id)
        if info is None or not info.key_text:
            return
        template = self.template(info.family)
        if template is not None:
            template.earlier.pop(info.key_text, None)

    def unused_instance(self, object_id: int) -> Any:
        """Return the fresh instance with which to compare a key's object, to see whether that object is as new.

        Return None if the object must not be deleted, whatever its state.
        """
        record = self._objects.by_id.get(object_id)
        if record is None or not record.info.key_text or not record.is_usable or object_id in self._pinned:
            return None  # Objects are pinned while their calls from before a quarantine are replayed.
        current = self.template(record.info.family)
        if current is None:  # The family is deleted, quarantined or not loaded.
            return None
        fresh = current.earlier.get(record.info.key_text, current).new  # Use the template that built the object.
        return fresh if type(fresh) is type(record.instance) else None  # An instance of another class is not as new.


def not_one_object(family: ObjectInfo) -> TypeError:
    """Return the error for the use of a family where one object is needed."""
    return TypeError(
        f"{family.name!r} is a family, not one {family.class_name}: use the handle of one key, family[key]"
    )
