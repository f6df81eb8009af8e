"""Run the constructor of a new object, of a family, or of the object for a key.

Invariant: an object is not created if its constructor raises, or if a snapshot could not hold it. If a method later
adds something unpicklable, the next snapshot finds that, and the object's group is quarantined.
"""

from __future__ import annotations

from concoord_ray.pickling.arguments import plain_arguments
from concoord_ray.pickling.trial_pickling import by_identity, check_picklable
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import Call, Construct, Create, ObjectInfo
from concoord_ray.runtime.context import UNPICKLING, CallContext
from concoord_ray.state_machine.tables.answers import Answer, raised, run, value
from concoord_ray.state_machine.tables.argument_decoding import ArgumentDecoder
from concoord_ray.state_machine.tables.family_records import Blueprint
from concoord_ray.state_machine.tables.groups import Group, Record, Unloaded
from concoord_ray.state_machine.tables.keyed_objects import KeyedObjects, not_one_object
from concoord_ray.state_machine.tables.method_calls import loop_for
from concoord_ray.state_machine.tables.object_table import ObjectTable, refuse_unusable
from concoord_ray.state_machine.tables.user_code import Code, StoredCode


class Constructors:
    """Creates the objects of one table."""

    def __init__(self, objects: ObjectTable, keyed_objects: KeyedObjects, arguments: ArgumentDecoder) -> None:
        self._objects = objects
        self._keyed_objects = keyed_objects
        self._arguments = arguments

    def create(self, context: CallContext, command: Create) -> Answer:
        """Run a constructor, and return an answer with the new ``ObjectInfo``. If it raises, no object is created."""
        object_id = context.object_id = self._objects.take_ids()
        info_or_error = run(context, self._construct, (object_id, context, command))
        if type(info_or_error) is Answer:
            self._objects.remove(object_id)
            return info_or_error
        return value(info_or_error)

    def _construct(self, object_id: int, context: CallContext, command: Create) -> ObjectInfo:
        record = self._add(object_id, command, self._objects.library.code_for(command.class_id, command.cls), Group())
        record.note_caller(context.session)
        locks: list[Record] = []
        context.begin_user_code(UNPICKLING)  # Only some replicas may have had to unpickle the class.
        args, kwargs = self._arguments.decode_for_write(record, Call(object_id, "__init__", "", command.args), locks)
        context.begin_user_code()
        cls = record.code.cls
        others = [lock.instance for lock in locks]
        with loop_for(record):
            record.set_instance(Blueprint(cls, args, kwargs, others) if command.is_family else cls(*args, **kwargs))
        if command.idle_ttl_s is not None:
            record.instance.idle_ttl_s = command.idle_ttl_s
        if not record.code.is_shipped or plain_arguments(command.args) is None:  # Else it has no value of a user's.
            check_picklable(record.instance, by_identity(others))
        if record.code.users == 1:  # This check is slow, so do it only for the class's first object.
            record.code.check_variables(record.instance)
        record.code.shared.check(context, "__init__", self._objects.effects.time_ns)
        return record.info

    def reserve(self, command: Create) -> int:
        """Add an object with an id and a name but no data, without running user code. Return its id.

        The caller must then freeze the object's group.
        """
        object_id = self._objects.take_ids()
        full_name = ":".join((command.origin or command.class_name).rsplit(".", 1))
        group = Group(state=Unloaded(ChunkedBytes()))
        self._add(object_id, command, Code(StoredCode(command.class_id, full_name)), group)
        return object_id

    def _add(self, object_id: int, command: Create, code: Code, group: Group) -> Record:
        """Add an object to the table, without an instance. ``group`` is new, and has no other object."""
        code = group.add_code(code, self._objects.library)
        methods, about = code.interface_of(command.methods, command.about)
        info = ObjectInfo(
            object_id=object_id,
            name=command.name,
            class_name=command.class_name,
            methods=methods,
            given=command.given,
            about=about,
            family=object_id if command.is_family else 0,
            ensembles=command.ensembles,
        )
        record = Record(info, code, group, creator=command.creator)
        self._objects.add(record)
        return record

    # The objects for keys.

    def create_keyed(self, context: CallContext, family: Record, key_text: str) -> Answer | None:
        """Run the constructor for a key. If it raises, or the family is quarantined, return the error instead."""
        if not family.is_usable:
            return refuse_unusable(family.info.object_id, family)
        blueprint: Blueprint = family.instance
        # An object that gets replicated objects as arguments shares them with its family, and so must be in its group.
        group = family.group if blueprint.shared else None
        record = self._keyed_objects.add(context.object_id, family, key_text, group)
        error: Answer | None = run(context, _construct_keyed, (record, context, blueprint))
        if error is not None:
            self._keyed_objects.forget_blueprint(context.object_id)
            self._objects.remove(context.object_id)
        return error

    # Running the constructor of an existing object again: a new object is created, and then takes its place.

    def command_to_create_again(self, command: Construct) -> Create | Answer:
        """Return a ``Create`` command for a new, unnamed object of the same class as an existing object.

        Return a refusal instead if the existing object is deleted, frozen, suspended or not loaded.
        """
        record = self._objects.record(command.object_id)
        if record is None or not record.is_usable:
            return refuse_unusable(command.object_id, record)
        info = record.info
        if info.is_family:
            return raised(not_one_object(info))
        return Create(
            name=None,
            get_if_exists=False,
            class_id=record.code.id,
            class_name=info.class_name,
            cls=b"",  # The library has the class.
            methods=info.methods,
            args=command.args,
            owner=command.owner,
            about=info.about,
        )

    def replace_by_last(self, object_id: int) -> int:
        """Move the instance of the most recently created object into the object ``object_id``.

        The most recently created object is then deleted, and its id is returned.
        """
        objects = self._objects
        record = objects[object_id]
        last = objects[objects.next_id - 1]
        # The old instance is discarded, so the group no longer needs the classes that it received in arguments.
        if len(record.group.objects) == 1 and len(last.group.objects) == 1:
            record.group.set_codes(last.group.codes, objects.library)
        objects.merge_groups(record.group, last.group)
        record.take_data_of(last)
        objects.remove(last.info.object_id)
        return last.info.object_id


def _construct_keyed(record: Record, context: CallContext, blueprint: Blueprint) -> None:
    if record.group.has_user_code:
        context.begin_user_code()
    with loop_for(record):
        record.set_instance(blueprint.construct(record.code.cls))
    if not blueprint.is_checked:
        check_picklable(record.instance, by_identity(blueprint.shared))
        record.code.check_variables(record.instance)
        blueprint.is_checked = True
