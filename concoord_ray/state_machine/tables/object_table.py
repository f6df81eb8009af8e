"""The table of replicated objects. Commands create, call and delete objects here.

Invariants:

- An object's id is never used twice, not even after a recovery. Its name is free again once the object is deleted.
- Every call has an answer that is the same on every replica, and the log moves on. That holds even if the method
  raises, its result cannot be pickled, or its arguments cannot be decoded. Changes that a method made before it raised
  remain, as with an ordinary Python object.
- ``MemoryError`` is an answer only if ordinary amounts of memory are still available, so that the command must have
  asked for more than any machine has. Otherwise the fault lies with this process, and the executor must stop. It also
  stops if it lacks a library.
- A family is an object too, and so is the object for each of its keys (``state_machine.families``).
- An object without a name lives while a process has a handle of it, or another object of its group refers to it.
- An object is not created if a snapshot could not hold it. If a method later adds something unpicklable, the next
  snapshot finds that, and the object's group is quarantined.
"""

from __future__ import annotations

import dataclasses
from bisect import bisect_right, insort
from collections import ChainMap
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context
from functools import partial
from operator import attrgetter
from types import CoroutineType
from typing import Any

import msgspec

from concoord_ray import coroutines
from concoord_ray.errors import ConcoordError, NoSuchObject, StorageError
from concoord_ray.pickling import values
from concoord_ray.pickling.code_versions import version_of
from concoord_ray.pickling.constructor_arguments import argument_texts, default_texts
from concoord_ray.pickling.digest import in_turn
from concoord_ray.pickling.exceptions import encode_exception
from concoord_ray.pickling.opaque_values import GroupTable, OpaqueValue, encode_result
from concoord_ray.pickling.state import by_identity, check, size_of
from concoord_ray.protocol.callers import Creator, job_id_of
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import (
    PLAIN,
    PLAIN_TYPES,
    Call,
    Construct,
    Create,
    DescribeObject,
    FaultKind,
    ListObjects,
    MethodFlag,
    ObjectInfo,
    Outcome,
    Refusal,
    Upgrade,
    encode_message,
    encode_plain,
)
from concoord_ray.protocol.execution_marker import MARKER, mark
from concoord_ray.protocol.family_keys import CONFIGURE, CONTAINS, IDLE_TTL, FamilyKey, keyed_name, text_of_key
from concoord_ray.protocol.lineage import are_related
from concoord_ray.protocol.reports import MOST_BYTES, ListedObject, ObjectReport
from concoord_ray.runtime.context import (
    UNPICKLING,
    CallContext,
    ReadOnlyEffects,
    Waiter,
    current,
    entered,
    executing,
)
from concoord_ray.runtime.methods import OPERATORS, Guard, completed, guard_of, no_method, with_command
from concoord_ray.runtime.safe_repr import identity, text_of
from concoord_ray.runtime.stack_and_memory_limits import deep_stack, is_out_of_memory, or_nothing
from concoord_ray.state_machine.tables.family_records import Blueprint
from concoord_ray.state_machine.tables.group_data import Reader, Writer, saving
from concoord_ray.state_machine.tables.groups import FIRST_SEARCH, Deleted, Group, Record, TableEffects
from concoord_ray.state_machine.tables.holders_and_waiters import shown, use
from concoord_ray.state_machine.tables.sessions import Answer, Session, new_answer
from concoord_ray.state_machine.tables.upgrade import align, upgrade
from concoord_ray.state_machine.tables.user_code import Code, Library, StoredCode

#: The flags as plain ints, because each operation on an enum flag takes half a microsecond.
_READONLY = int(MethodFlag.READONLY)
_TAKES_COMMAND = int(MethodFlag.TAKES_COMMAND)
_PARKS = int(MethodFlag.PARKS)
_IN_CALLER = int(MethodFlag.IN_CALLER)
_GUARDED = int(MethodFlag.GUARDED)
_GIVES_BACK = int(MethodFlag.GIVES_BACK)
_PROPERTY = int(MethodFlag.PROPERTY)
_TAKES = int(MethodFlag.TAKES)
_ON_LOOP = int(MethodFlag.ON_LOOP)
_GUARDED_OR_ON_LOOP = _GUARDED | _ON_LOOP
_WAYS_TO_WAIT = _PARKS | _GUARDED | int(MethodFlag.SUSPENDS)

FAMILY_METHODS = {CONTAINS: _READONLY, CONFIGURE: 0}

#: A page of a listing looks at this many ids, and ends sooner if its names have this many characters.
_PAGE_IDS, _PAGE_CHARACTERS = 2000, 100_000
#: The rest of a ``ListedObject`` counts as this many characters.
_DETAILS_CHARACTERS = 300

#: The most common answers.
_NONE, _TRUE = Answer(PLAIN, encode_plain(None)), Answer(PLAIN, encode_plain(True))


class _CommandRefused(Exception):
    """Raised while a command's arguments are decoded, to end the command with this answer."""

    def __init__(self, answer: Answer) -> None:
        self.answer = answer


#: Methods that proxies call to show an object. No handle has methods of these names.
_SHOWN: dict[str, Callable[[Any], str]] = {"__repr__": repr, "__str__": str}


class ObjectTable:
    """Objects by id and by name, their groups, and their code."""

    def __init__(self, ensemble: str, effects: TableEffects, library: Library | None = None) -> None:
        self.library = library or Library()
        #: The id of the next object.
        self.next_id = 1
        #: Objects for keys that stay even if they are as new. Only the replay of kept calls has any.
        self.pinned: Collection[int] = ()
        self._ensemble = ensemble
        self._effects = effects
        #: Objects in which guarded calls wait.
        self._waiting: dict[int, None] = {}
        self._objects: dict[int, Record] = {}
        #: The ids of all objects, and of some deleted ones, in ascending order. A page finds its beginning here.
        self._ids: list[int] = []
        #: The group of each deleted object that a group still lists, by object id.
        self._deleted: dict[int, Group] = {}
        self._names: dict[str, int] = {}
        #: The latest read, and the classes that it has met, by the id of their version. A read adds none to a group.
        self._met: tuple[CallContext | None, dict[Any, Any]] = None, {}
        #: The ids of the objects among the arguments that were decoded last.
        self._given: list[int] = []

    def restore(self, records: Iterable[Record], next_id: int, waiting: Iterable[int]) -> None:
        """Fill an empty table."""
        self._objects = {record.info.object_id: record for record in sorted(records, key=attrgetter("info.object_id"))}
        self._names = {each.info.name: object_id for object_id, each in self._objects.items() if each.info.name}
        self._deleted = {object_id: group for group in self.groups() for object_id in group.deleted}
        self.next_id, self._waiting, self._ids = next_id, dict.fromkeys(waiting), list(self._objects)

    def __len__(self) -> int:
        return len(self._objects)

    def __getitem__(self, object_id: int) -> Record:
        return self._objects[object_id]

    def find(self, name: str) -> ObjectInfo | None:
        """Return the object called ``name``, None if there is none."""
        object_id = self._names.get(name)
        return None if object_id is None else self._objects[object_id].info

    def info(self, object_id: int) -> ObjectInfo | None:
        """Return the ``ObjectInfo`` of an object, None if the object does not exist."""
        record = self._objects.get(object_id)
        return None if record is None else record.info

    def describe(
        self, command: DescribeObject, sessions: Iterable[Session], copies_of: Callable[[Group], str]
    ) -> bytes | Answer:
        """Answer ``DescribeObject``. ``copies_of`` says how a group is replicated by state."""
        info = self.info(command.object_id) if command.object_id else self.find(command.name)
        if info is None:
            return no_such_id(command.object_id) if command.object_id else no_such(command.name)
        record = self._objects[info.object_id]
        used = use(sessions, info, command.limit)
        failure = record.timer_failure
        if not _is_usable(record):
            return encode_message(ObjectReport(info, record.code.origin, "<quarantined>", None, used, "", failure))
        mark(info.object_id, f"{info.class_name}.__repr__")
        others = by_identity(other.instance for other in record.group.objects.values())
        size_bytes = None
        fault = ""
        try:
            size_bytes = size_of(record.instance, others, MOST_BYTES)
        except BaseException as error:  # Pickling runs user code, which may raise anything.
            if is_out_of_memory(error):
                raise
            fault = f"{type(error).__name__}: {text_of(error)}"
        report = ObjectReport(info, record.code.origin, shown(record.instance), size_bytes, used, fault, failure)
        return encode_message(dataclasses.replace(report, replicated_by_state=copies_of(record.group)))

    def rough_size(self, record: Record, limit_bytes: int) -> int:
        """Return the pickled size of an object's group, up to a limit; 0 if it cannot be pickled so simply."""
        mark(record.info.object_id, "__getstate__", FaultKind.PICKLING)
        contents = [(member.instance, member.caches) for member in record.group.objects.values()]
        with deep_stack(), saving(self._effects):
            size_bytes = or_nothing(size_of, contents, {}, limit_bytes)
        return limit_bytes if size_bytes is None else size_bytes or 0

    def other_origin(self, name: str, origin: str) -> str:
        """Check whether the class ``origin``, as "module.Class", may be a version of the class of the object ``name``.

        Return "" if so. Otherwise return the "module.Class" of the object's actual class. The module ``__main__``
        matches any module, because other processes import a script under the name of its file.
        """
        record = self._objects[self._names[name]]
        for full_name in (record.code.stored.full_name, *(each for _, each in record.past_classes if each)):
            module, _, qualname = full_name.partition(":")
            asked = origin.removesuffix(f".{qualname}")
            if not origin or (asked != origin and (module == asked or "__main__" in (module, asked))):
                return ""
        return record.code.origin

    def named(self) -> list[ObjectInfo]:
        """Return every named object, in order of creation."""
        return [self._objects[object_id].info for object_id in self._names.values()]

    def page(self, command: ListObjects) -> bytes:
        """Answer ``ListObjects``."""
        below = command.below or self.next_id
        start = bisect_right(self._ids, command.after)
        end = bisect_right(self._ids, below - 1)
        found = []
        room = _PAGE_CHARACTERS
        after = 0
        for after in self._ids[start : min(start + _PAGE_IDS, end)]:
            info = self.info(after)
            if info is None or (command.family and info.family != command.family):
                continue
            if (name := info.key_text if command.family else info.name) or command.unnamed:
                found.append((after, _listed(self._objects[after]) if command.details else name))
                if (room := room - len(name or "") - command.details * _DETAILS_CHARACTERS) < 0:
                    break
        return encode_message((found, after if after and after != self._ids[end - 1] else 0, below))

    def instances(self, seed: int = 0, limit: int | None = None) -> list[tuple[ObjectInfo, Any]]:
        """Return the objects that are loaded, and neither frozen nor suspended.

        With a ``limit``, return at most that many objects; ``seed`` chooses which.
        """
        records = in_turn(list(self._objects.values()), seed, limit or len(self._objects))
        return [(record.info, record.instance) for record in records if _is_usable(record)]

    def usable(self, object_id: int) -> Record | None:
        """Return the record of an object if it exists, is loaded, and is neither frozen nor suspended."""
        record = self._objects.get(object_id)
        return record if record is not None and _is_usable(record) else None

    def class_name(self, object_id: int) -> str:
        """Return the name of an object's class, empty if there is no such object."""
        record = self._objects.get(object_id)
        return "" if record is None else record.info.class_name

    def create(self, context: CallContext, command: Create) -> Answer:
        """Run a constructor, and return an answer with the new ``ObjectInfo``. If it raises, no object is created."""
        object_id = context.object_id = self.next_id
        self.next_id += 1

        def construct() -> ObjectInfo:
            record = self._add(object_id, command, self.library.code_for(command.class_id, command.cls))
            record.last_caller = context.session
            given: list[int] = []
            context.begin_user_code(UNPICKLING)  # Only some replicas may have had to unpickle the class.
            args, kwargs = self._storable_arguments(record, Call(object_id, "__init__", "", command.args), given)
            context.begin_user_code()
            cls = record.code.cls
            others = [self._objects[other].instance for other in given]
            with loop_for(record):
                record.instance = Blueprint(cls, args, kwargs, others) if command.is_family else cls(*args, **kwargs)
            if command.idle_ttl_s is not None:
                record.instance.idle_ttl_s = command.idle_ttl_s
            check(record.instance, by_identity(others))
            if record.code.users == 1:  # This check is slow, so do it only for the class's first object.
                record.code.check_variables(record.instance)
            record.code.shared.check(context, "__init__", self._effects.time_ns)
            return record.info

        info = run(context, construct)
        if type(info) is Answer:
            self.delete(object_id)
            return info
        return value(info)

    def reserve(self, command: Create) -> int:
        """Add an object with an id and a name but no data, without running user code.

        The caller must then freeze the object's group.
        """
        object_id = self.next_id
        self.next_id += 1
        full_name = ":".join((command.origin or command.class_name).rsplit(".", 1))
        record = self._add(object_id, command, Code(StoredCode(command.class_id, full_name)))
        record.group.data = ChunkedBytes()
        return object_id

    def _add(self, object_id: int, command: Create, code: Code) -> Record:
        group = Group()
        code = self.add_code(group, code)
        methods, about = code.interface_of(command.methods, command.about)
        family = object_id if command.is_family else 0
        info = ObjectInfo(object_id, command.name, command.class_name, methods, command.given, about, family=family)
        info = msgspec.structs.replace(info, ensembles=command.ensembles)
        return self._enter(Record(info, code, group, creator=command.creator))

    def _enter(self, record: Record) -> Record:
        info = record.info
        record.created_ns = self._effects.wall_ns
        insort(self._ids, info.object_id)
        self._objects[info.object_id] = record.group.objects[info.object_id] = record
        if info.name is not None:
            self._names[info.name] = info.object_id
        return record

    def creation_again(self, command: Construct) -> Create | Answer:
        """Return a ``Create`` command for a new, unnamed object of the same class as an existing object.

        Return a refusal instead if the existing object is deleted, frozen, suspended or not loaded.
        """
        record = self._objects.get(command.object_id)
        if record is None or not _is_usable(record):
            return _unusable(command.object_id, record)
        info = record.info
        if info.is_family:
            return raised(TypeError(_is_family(info)))
        creation = None, False, record.code.id, info.class_name, b"", info.methods, command.args, command.owner
        return Create(*creation, about=info.about)

    def replace_by_last(self, object_id: int) -> int:
        """Move the instance of the most recently created object into the object ``object_id``.

        The most recently created object is then deleted, and its id is returned.
        """
        record = self._objects[object_id]
        last = self._objects[self.next_id - 1]
        # The old instance is discarded, so the group no longer needs the classes that it received in arguments.
        if len(record.group.objects) == 1 and len(last.group.objects) == 1:
            self._set_codes(record.group, last.group.codes)
        self._merge(record.group, last.group)
        record.instance, last.instance, record.caches = last.instance, record.instance, last.caches
        record.tasks, last.tasks = last.tasks, record.tasks
        for owner in (record, last):
            if owner.tasks is not None:
                owner.tasks.object_id = owner.info.object_id
        record.info = msgspec.structs.replace(record.info, given={})
        self.delete(last.info.object_id)
        return last.info.object_id

    def delete(self, object_id: int) -> bool:
        """Delete an object. Return False if there is no such object.

        The object's code is dropped when no group uses it any more.
        """
        self.forget_blueprint(object_id)
        record = self._objects.pop(object_id, None)
        if record is None:
            return False
        if record.info.name is not None:
            del self._names[record.info.name]
        self._waiting.pop(object_id, None)
        if len(self._ids) > 2 * len(self._objects) + _PAGE_IDS:  # Only a copy of a dict gives its spare memory back.
            self._objects, self._names, self._ids = dict(self._objects), dict(self._names), sorted(self._objects)
        group = record.group
        del group.objects[object_id]
        if group.objects:
            group.deleted[object_id] = Deleted.of(record.info, record.instance)
            self._deleted[object_id] = group
            if record.tasks is not None and _is_running(group):
                with entered(CallContext(self._effects, 0, 0, "", object_id)):
                    record.tasks.end()
        else:
            self._dissolve(group)
        return True

    def upgrade(self, context: CallContext, records: Sequence[Record], command: Upgrade) -> Answer | None:
        """Give objects another class. If that fails for one of them, nothing changes and the error is returned."""
        effects = self._effects
        error: Answer | None = run(context, upgrade, (records, command, self.library, effects, effects.inbound))
        for record in records if error is None else ():
            record.guards.regroup(partial(_sees_arguments, record))
        return error

    def call(self, context: CallContext, command: Call) -> Any:
        """Call a method and return its result, not yet encoded; or an ``Answer`` if it raised or was refused."""
        record = self._objects.get(command.object_id)
        if record is None or record.instance is None or record.group.frozen is not None:
            return _unusable(command.object_id, record)
        context.method = command.method
        record.last_caller = context.session
        if record.suspension is not None and not (record.suspension.runs_releases and self.gives_back(command)):
            return _unusable(command.object_id, record)
        mark(command.object_id, f"{record.info.class_name}.{command.method}")
        flags = record.info.methods.get(command.method, 0)
        if not flags & _GUARDED_OR_ON_LOOP:
            return run(context, self._invoke, (record, context, command))
        with coroutines.running() if flags & _ON_LOOP else nullcontext():
            return run(context, self._invoke_or_park if flags & _GUARDED else self._invoke, (record, context, command))

    def result(self, object_id: int, result: Any) -> Answer:
        """Return the result of an object's method as an answer; replicated objects in it become handles."""
        if result is None or result is True:
            return _TRUE if result else _NONE
        record = None if type(result) in PLAIN_TYPES else self._objects.get(object_id)
        return value(result) if record is None else value(result, self._reachable(record, ()))

    def _reachable(self, record: Record, given: Iterable[int]) -> Callable[[], values.Objects]:
        """Return a function that lists the replicated objects which a method's result may contain.

        These are the objects in the group of ``record``. A read does not merge groups, so for a read the list also
        includes the groups of the objects ``given`` as arguments.
        """

        def reachable() -> values.Objects:
            found: dict[int, tuple[str, Any]] = {}
            for group in (record.group, *(self._objects[each].group for each in given)):
                found.update(
                    (identity(each.instance()), (self._ensemble, each.info)) for each in group.deleted.values()
                )
                found.update((identity(each.instance), (self._ensemble, each.info)) for each in group.objects.values())
            return found

        return reachable

    def _invoke(self, record: Record, context: CallContext, command: Call) -> Any:
        method = command.method
        flags = record.info.methods.get(method)
        if record.group.has_user_code and not command.args:
            context.begin_user_code()
        if flags is None and method in _SHOWN:
            return _SHOWN[method](record.instance)
        if flags is None and method in FAMILY_METHODS and record.info.is_family:
            return self._contains(record, command) if method == CONTAINS else self._configure(record, context, command)
        if flags is None or flags & _IN_CALLER:
            raise no_method(record.info, method)
        # ``getattr`` is avoided here, because its use of the stack shrinks once Python 3.11 has specialized the call.
        if flags & _PROPERTY:
            return attrgetter(method)(record.instance)
        positional: tuple[Any, ...] = ()
        keywords: dict[str, Any] = {}
        given: list[int] = []
        if command.args:
            context.argument_bytes = len(command.args) + (sum(map(len, command.values)) if command.values else 0)
            decode = self._arguments if flags & _READONLY else self._storable_arguments
            positional, keywords = values.plain_arguments(command.args) or decode(record, command, given)
            if record.group.has_user_code:
                context.begin_user_code()
        context.may_wait = flags & _WAYS_TO_WAIT == _PARKS
        bound = getattr(record.instance, method)
        if flags & _TAKES_COMMAND:
            positional = with_command(bound, positional, keywords, context)
        result = bound(*positional, **keywords)
        if type(result) is CoroutineType:
            if flags & _READONLY:
                result = completed(result)
            else:
                result = context.effects.tasks_of(context.object_id).call(result, takes=bool(flags & _TAKES))
        if record.code.shared.unchanged and not flags & _READONLY:
            record.code.shared.check(context, method, self._effects.time_ns)
        if method in OPERATORS:
            return _sendable(record.instance, method, result)
        return value(result, self._reachable(record, given)) if given and flags & _READONLY else result

    # Families.

    def keyed(self, key: FamilyKey) -> Record | None:
        """Return the object for a key, None if it has none."""
        family = self._objects.get(key[0])
        object_id = None if family is None else self._names.get(keyed_name(family.info.name, key[1]))
        record = None if object_id is None else self._objects[object_id]
        return record if record is not None and record.info.family == key[0] else None

    def target_of(self, command: Call) -> int:
        """Return the id of the object that a call is for. If that is a key without an object, return its family's."""
        keys = () if command.method in FAMILY_METHODS else command.family_keys
        record = self.keyed(keys[0]) if keys and keys[0][0] == command.object_id else None
        return command.object_id if record is None else record.info.object_id

    def with_keyed(self, object_id: int) -> list[Record]:
        """Return an object, if it exists. A family is followed by the objects for its keys."""
        record = self._objects.get(object_id)
        if record is None or not record.info.is_family:
            return [] if record is None else [record]
        return [each for each in self._objects.values() if each.info.family == object_id]

    def _contains(self, family: Record, command: Call) -> bool:
        args, kwargs = self._arguments(family, command, [])
        return self.keyed((family.info.object_id, text_of_key(*args, **kwargs))) is not None

    def _configure(self, family: Record, context: CallContext, command: Call) -> None:
        """Give a family other arguments for its next objects. If they are refused, it keeps the present ones."""
        context.effects.changing()
        ids: list[int] = []
        args, kwargs = self._storable_arguments(family, command, ids)
        context.begin_user_code()
        cls = family.code.cls
        shared = [self._objects[each].instance for each in ids]
        blueprint = Blueprint(cls, args, kwargs, shared)
        check(blueprint, by_identity(shared))
        infos = {identity(self._objects[each].instance): self._objects[each].info for each in ids}
        given = default_texts(cls) | argument_texts(cls, args, kwargs, lambda each: infos.get(identity(each)))
        given.update((name, text) for name, text in family.info.given.items() if name == IDLE_TTL)
        keyed = self.with_keyed(command.object_id)
        blueprint.replace(family.instance, [each.info.key_text for each in keyed if each is not family])
        family.instance, family.info = blueprint, msgspec.structs.replace(family.info, given=given)
        context.effects.audit(context, f"configure of {context.effects.named(command.object_id)}")

    def key_text(self, object_id: int, receivers: Iterable[Any]) -> str:
        """See ``Effects.key_text``. A read or a guard reaches the groups of its arguments without joining them."""
        if (own := self._objects.get(object_id)) is None:
            return ""
        groups = dict.fromkeys(filter(None, map(self.group, (object_id, *self._given))))
        for each in receivers:
            if each is own.instance or (own.instance is None and type(each) is own.code.cls):
                break  # In a constructor the record has no instance yet.
            for other in (other for group in groups for other in group.objects.values() if other.instance is each):
                return other.info.key_text
        return text_of_key("") if own.info.is_family else own.info.key_text  # A family constructs ``Blueprint.new``.

    def blueprint(self, family_id: int) -> Blueprint | None:
        """Return the blueprint of a family. Return None if the family is deleted, frozen or not loaded."""
        family = self._objects.get(family_id)
        return family.instance if family is not None and _is_running(family.group) else None

    def forget_blueprint(self, object_id: int) -> None:
        """Let the object for a key count as one of its family's present blueprint."""
        info = self.info(object_id)
        if info is not None and info.key_text and (blueprint := self.blueprint(info.family)) is not None:
            blueprint.earlier.pop(info.key_text, None)

    def new_of(self, object_id: int) -> Any:
        """Return ``Blueprint.new`` for the object of a key. Return None if the object must stay, whatever its state."""
        record = self._objects.get(object_id)
        if record is None or not record.info.key_text or not _is_usable(record) or object_id in self.pinned:
            return None
        blueprint = self.blueprint(record.info.family)
        new = None if blueprint is None else blueprint.earlier.get(record.info.key_text, blueprint).new
        return new if type(new) is type(record.instance) else None

    def create_keyed(self, context: CallContext, family: Record, key_text: str) -> Answer | None:
        """Run the constructor for a key. If it raises, or the family is quarantined, return the error instead."""
        if not _is_usable(family):
            return _unusable(family.info.object_id, family)
        blueprint: Blueprint = family.instance
        record = self.add_keyed(context.object_id, family, key_text, family.group if blueprint.shared else None)

        def construct() -> None:
            if record.group.has_user_code:
                context.begin_user_code()
            with loop_for(record):
                record.instance = blueprint.construct(record.code.cls)
            if not blueprint.is_checked:
                check(record.instance, by_identity(blueprint.shared))
                record.code.check_variables(record.instance)
                blueprint.is_checked = True

        error: Answer | None = run(context, construct)
        if error is not None:
            self.delete(context.object_id)
        return error

    def add_keyed(self, object_id: int, family: Record, key_text: str, group: Group | None = None) -> Record:
        """Add the object for a key, without an instance. It joins ``group``, or gets a group of its own."""
        if group is None:
            group = Group({}, {}, tuple(map(self.library.retain, family.group.codes)), family.group.installed)
        name = keyed_name(family.info.name, key_text)
        info = msgspec.structs.replace(
            family.info, object_id=object_id, name=name, key_text=key_text, ensembles=(), shards=()
        )
        return self._enter(Record(info, family.code, group, past_classes=family.past_classes))

    # Guards.

    def _invoke_or_park(self, record: Record, context: CallContext, command: Call) -> Any:
        command = msgspec.structs.replace(command, args=bytes(command.args))  # Large ones are a memoryview.
        given: list[int] = []
        condition = record.guards.condition(command, sees_arguments=_guard_of(record, command).sees_arguments)
        with self._reading(record):
            must_wait = record.guards.waits(condition) or not self._guard_holds(record, command, given)
        if not must_wait:
            mark(command.object_id, f"{record.info.class_name}.{command.method}")
            return run(context, self._invoke, (record, context, command))
        given += (each.info.object_id for each in map(self.keyed, command.family_keys) if each is not None)
        self._join_groups(record, given)  # A change of the objects among the arguments may make the guard true.
        parked = record.guards.park(command, condition)
        self._waiting[record.info.object_id] = None
        return parked

    def has_waiting(self) -> bool:
        """Return whether a call waits for its ``@when`` guard in any object."""
        return len(self._waiting) > 0

    def most_conditions(self) -> int:
        """Return the largest number of different conditions for which calls wait in one object."""
        records = filter(None, map(self._objects.get, self._waiting))
        return max((record.guards.n_conditions for record in records), default=0)

    def may_be_ready(self, object_id: int | None) -> list[int]:
        """Return the ids of the objects in which a command on ``object_id`` may have made a waiting call's guard true.

        If ``object_id`` is None, the command may have changed any object.
        """
        if object_id is None:
            return list(self._waiting)
        record = self._objects.get(object_id)
        if record is None or len(record.group.objects) == 1:
            return [object_id] if object_id in self._waiting else []
        return [each for each in self._waiting if each in record.group.objects]

    def run_ready(self, object_id: int, context_of: Callable[[Waiter], CallContext]) -> tuple[Waiter, str, Any] | None:
        """Run the next waiting call whose guard holds. Returns (waiter, method, result), or None if none is ready.

        ``context_of`` unparks the call, and returns the context to run it in.
        """
        record = self._objects.get(object_id)
        if record is None:
            return None
        with self._reading(record):
            ready = Context().run(record.guards.take_ready, lambda call: self._guard_holds(record, call, []))
        if len(record.guards) == 0:
            self._waiting.pop(object_id, None)
        if ready is None:
            return None
        context = context_of(ready.waiter)
        mark(object_id, f"{record.info.class_name}.{ready.call.method}")
        if ready.error is not None:
            return ready.waiter, ready.call.method, raised(ready.error)
        with loop_for(record):
            result = run(context, self._invoke, (record, context, ready.call))
        return ready.waiter, ready.call.method, result

    def _reading(self, record: Record) -> entered:
        """Return a read-only context for evaluating guards, in which an attempt to change a primitive is refused."""
        return entered(CallContext(ReadOnlyEffects(self._effects), 0, 0, "", record.info.object_id))

    def _guard_holds(self, record: Record, call: Call, given: list[int]) -> bool:
        """Evaluate the guard of a call.

        If the guard sees the call's arguments, the ids of the replicated objects among them are appended to ``given``.
        """
        mark(record.info.object_id, f"the guard of {record.info.class_name}.{call.method}")
        guard = _guard_of(record, call)
        args, kwargs = self._arguments(record, call, given) if guard.sees_arguments else ((), {})
        current().begin_user_code()
        return guard.holds(record.instance, args, kwargs)

    # Arguments.

    def _arguments(self, record: Record, call: Call, given: list[int]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the arguments of a read or a guard, and append the ids of the objects among them to ``given``."""
        if (plain := values.plain_arguments(call.args)) is not None:
            return plain
        table = self._table(record)
        self._met = executing(), table.received
        return table.arguments(call.args, self._resolver(given), call.values)

    def _storable_arguments(
        self, record: Record, call: Call, given: list[int]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Decode arguments like ``_arguments``, but for a method that may store them.

        The replicated objects and the classes in the arguments join the group of ``record``.
        """
        table = self._table(record)
        arguments = table.arguments(call.args, self._resolver(given), call.values)
        if given and self._join_groups(record, given):  # The group has other classes now, and perhaps other instances.
            return self._storable_arguments(record, call, [])
        if given and not record.code.is_shipped:
            self._effects.note_given(given, call.method)
        if table.received or table.imported:
            self.add_classes(record.group, table.classes(), table.imported)
        return arguments

    def _table(self, record: Record) -> GroupTable:
        names = [record.code.names, *(code.names for code in record.group.codes)]
        table = GroupTable(self.library.by_id, names, record.group.installed)
        table.receiver = record.code.cls
        return table

    def open_opaque(self, object_id: int, opaque: OpaqueValue, *, for_good: bool) -> Any:
        """Open an opaque value with the classes of an object's group; see ``Effects.open_opaque``.

        A value that is opened for good brings its classes into the group, as an argument does. A copy uses the classes
        that the same read has met already, so that equal values compare equal.
        """
        group = self.group(object_id) or Group()
        record = self._objects.get(object_id)
        if for_good or self._met[0] is not executing():
            self._met = executing(), {}
        met = self._met[1]
        named = {name: each for each in reversed(met.values()) if (name := version_of(each).full_name)}
        codes = group.codes if record is None else (record.code, *group.codes)
        # The first mapping is empty, since a stored value that does not fit into the object's classes is not refused.
        names = [{}, *(code.names for code in codes), named]
        table = GroupTable(ChainMap(met, self.library.by_id), names, group.installed)
        result = opaque.load(table.load, for_good=for_good)
        if for_good and group.objects:
            self.add_classes(group, table.classes(), table.imported)
        else:
            met.update(table.received)
        return result

    def _resolver(self, given: list[int]) -> Callable[[str, int | FamilyKey], Any]:
        """Return a function that resolves handles among arguments, and appends their ids to ``given``."""
        self._given = given

        def resolve(ensemble: str, object_id: int | FamilyKey) -> Any:
            if not isinstance(object_id, int):
                record = self.keyed(object_id)
                object_id = object_id[0] if record is None else record.info.object_id
                if record is None and are_related(ensemble, self._ensemble):
                    raise NoSuchObject("The handle given as an argument is of a key whose object was deleted.")
            instance = self.instance(ensemble, object_id)
            given.append(object_id)
            return instance

        return resolve

    # Groups.

    def groups(self) -> list[Group]:
        """Return all groups."""
        return list(dict.fromkeys(record.group for record in self._objects.values()))

    def record(self, object_id: int) -> Record | None:
        """Return the record of an object, None if it does not exist."""
        return self._objects.get(object_id)

    def group(self, object_id: int) -> Group | None:
        """Return the group of an object, None if it has none.

        For a deleted object, return its former group for as long as that group may still refer to the object's state.
        """
        record = self._objects.get(object_id)
        return self._deleted.get(object_id) if record is None else record.group

    def group_of(self, object_id: int) -> tuple[int, ...]:
        """Return the ids of the existing objects in an object's group, oldest first; empty if it has no group."""
        group = self.group(object_id)
        return () if group is None else tuple(sorted(group.objects))

    def stored_classes(self, object_id: int) -> list[str]:
        """Return "module:Class" of the classes that an object's group was given in arguments."""
        group = self.group(object_id) or Group()
        own = {record.code for record in group.objects.values()}
        return [
            full_name for code in group.codes if code not in own for full_name in code.names or (code.stored.full_name,)
        ]

    def stop_guards(self, group: Group) -> None:
        """Stop evaluating the guards of a group. Its waiting calls must have been answered."""
        for object_id in group.objects:
            self._waiting.pop(object_id, None)

    def watch_guards(self, group: Group) -> None:
        """Evaluate the guards of those objects of a group in which calls wait now."""
        self.stop_guards(group)
        self._waiting.update((each, None) for each in sorted(group.objects) if len(group.objects[each].guards))

    def note_target(self, object_id: int) -> None:
        """Record that a session or a deadline now refers into an object's group."""
        if (group := self.group(object_id)) is not None:
            group.has_targets = True

    def load(self, group: Group, reader: Reader | None = None) -> list[Any]:
        """Unpickle a group's data, unless they are loaded already. Raises whatever unpickling raises.

        Return the unpickled waiters, alarms, grants and primitives that sessions and deadlines refer to.
        """
        if group.data is None:
            return []
        if group.gap:
            raise StorageError(f"its snapshot is incomplete. {group.gap}")
        for record in group.objects.values():
            if record.info.is_family:  # Its data do not refer to its class, but its keys need it.
                self.library.load(record.code)
        loaded = (reader or Reader(self.library, self._effects)).load(group, group.data)
        group.install(*loaded)
        # The data did not need the code that was compiled for another version of Python, so drop that code.
        if not all(code.is_runnable for code in group.codes):
            self._set_codes(group, [code for code in group.codes if code.is_runnable])
        return loaded.targets

    def replace_group(self, new: Group) -> None:
        """Install the group ``new`` in place of the groups that now contain its objects.

        Objects that this table has already deleted stay deleted.
        """
        new.codes = tuple(map(self.library.adopt, new.codes))
        for object_id in [each for each in new.objects if each not in self._objects]:
            new.deleted[object_id] = Deleted.of(new.objects.pop(object_id).info)
        for old in dict.fromkeys(self._objects[object_id].group for object_id in new.objects):
            self._dissolve(old)
        self._insert(new)

    def add_group(self, new: Group) -> None:
        """Add a group from another state machine. Its ids must start at ``next_id``, and its names must be unused."""
        new.codes = tuple(map(self.library.adopt, new.codes))
        self._names.update({each.info.name: object_id for object_id, each in new.objects.items() if each.info.name})
        self.next_id += len(new.objects) + len(new.deleted)
        self._ids += sorted(new.objects)
        self._insert(new)

    def _insert(self, new: Group) -> None:
        for record in new.objects.values():
            record.code = self.library.codes[record.code.id]
        self._objects.update(new.objects)
        self._deleted.update(dict.fromkeys(new.deleted, new))

    def add_code(self, group: Group, code: Code) -> Code:
        """Record that a group uses a ``Code``. Returns the library's own ``Code`` with that id."""
        if all(each.id != code.id for each in group.codes):
            group.codes += (self.library.retain(code),)
            group.add_installed(code.stored.installed)
        return self.library.codes[code.id]

    def add_classes(self, group: Group, received: Iterable[type], installed: Iterable[str]) -> None:
        """Record the classes and installed packages of values that a group was given, and may have stored."""
        for cls in received:
            if all(version_of(cls).id not in code.classes for code in group.codes):
                self.add_code(group, self.library.code_of(cls))
        group.add_installed(installed)

    def garbage(self, context: CallContext, group: Group, is_kept: Callable[[int], bool], lost: int) -> list[int]:
        """Return the objects of a group that can be deleted, since neither a handle nor another object refers to them.

        ``lost`` objects of the group were deleted, or have lost their last handle, since the last call. A search costs
        as much as a snapshot of the group, so the next search waits until the group may have doubled. An object is
        garbage only if two searches in a row found it unreachable, because a result with a handle of it may be on its
        way to a caller.
        """
        if not any(map(is_kept, group.objects)):
            return list(group.objects)
        group.until_search -= lost
        if group.until_search > 0 or not _is_running(group):
            return []
        unreached = self.unreached(context, group, is_kept)
        garbage = sorted(set(unreached).intersection(group.unreached))
        group.unreached = tuple(unreached)
        group.until_search = max(FIRST_SEARCH, len(group.objects) - len(unreached))
        return garbage

    def unreached(self, context: CallContext, group: Group, is_kept: Callable[[int], bool]) -> list[int]:
        """Return the result of ``_search``; nothing if the group cannot be pickled, which the next snapshot reports."""
        found = run(context, self._search, (group, is_kept))
        return [] if type(found) is Answer else found

    def _search(self, group: Group, is_kept: Callable[[int], bool]) -> list[int]:
        """Return the ids of the objects that cannot be reached from any object that is permanent or has a handle.

        Also forget the deleted objects whose instance and primitives are no longer referred to.
        """
        writer = Writer(self.library, self._effects)
        targets = self._effects.inbound.of(group)
        if group.deleted:
            left = writer.reached_from(group, group.objects, targets)
            for object_id in group.deleted.keys() - left.objects - left.through_primitives:
                del group.deleted[object_id], self._deleted[object_id]
        reached = writer.reached_from(group, filter(is_kept, group.objects), targets).objects
        return [object_id for object_id in group.objects if object_id not in reached]

    def _join_groups(self, record: Record, given: list[int]) -> bool:
        """Merge the groups of the objects ``given`` into that of ``record``. Returns whether any was merged."""
        others = dict.fromkeys(self._objects[each].group for each in given)
        others.pop(record.group, None)
        for other in others:
            for group, winner in ((other, record.group), (record.group, other)):
                names = {full_name: cls for code in reversed(winner.codes) for full_name, cls in code.names.items()}
                with MARKER.blaming(MARKER.position().object_id):
                    align(group, names, self.library, self._effects, self._effects.inbound)
            may_be_dropped = any(self.new_of(each) is not None for each in (record.info.object_id, *given))
            self._merge(record.group, other)
            record.group.until_search -= may_be_dropped
        return bool(others)

    def _merge(self, group: Group, joining: Group) -> None:
        """Merge two groups. The smaller joins the larger, so that no object changes its group often."""
        if group is joining:
            return
        if len(group.objects) + len(group.deleted) < len(joining.objects) + len(joining.deleted):
            group, joining = joining, group
        self._set_codes(group, (*group.codes, *joining.codes))
        group.add_installed(joining.installed)
        group.has_targets |= joining.has_targets
        self._dissolve(joining)
        for record in joining.objects.values():
            record.group = group
        group.objects.update(joining.objects)
        group.deleted.update(joining.deleted)
        self._deleted.update(dict.fromkeys(joining.deleted, group))

    def _set_codes(self, group: Group, codes: Iterable[Code]) -> None:
        before = group.codes
        group.codes = tuple(map(self.library.retain, dict.fromkeys(codes)))
        for code in before:
            self.library.release(code)

    def _dissolve(self, group: Group) -> None:
        self._set_codes(group, ())
        for object_id in group.deleted:
            self._deleted.pop(object_id, None)

    # Flags and names of methods.

    def is_readonly(self, object_id: int, method: str) -> bool:
        """Return whether a method may run as a read. True for a missing method, whose call only reports an error."""
        record = self._objects.get(object_id)
        return record is None or (method != CONFIGURE and bool(record.info.methods.get(method, _READONLY) & _READONLY))

    def gives_back(self, command: Call | CallContext) -> bool:
        """Return whether the called method gives back a grant, as ``release`` does."""
        record = self._objects.get(command.object_id)
        return record is not None and bool(record.info.methods.get(command.method, 0) & _GIVES_BACK)

    def instance(self, ensemble: str, object_id: int) -> Any:
        """Return the instance that a handle among a call's arguments stands for.

        The call is refused if that object is frozen, suspended or not loaded. As an exception, a call that gives back a
        grant may have a suspended object as an argument.
        """
        if not are_related(ensemble, self._ensemble):
            raise ValueError(values.OF_ANOTHER_ENSEMBLE)
        record = self._objects.get(object_id)
        if record is None:
            raise NoSuchObject(f"The handle given as an argument is of object {object_id}, which was deleted.")
        if record.info.is_family:
            raise TypeError(_is_family(record.info))
        call = executing()
        if not (_is_running(record.group) if call is not None and self.gives_back(call) else _is_usable(record)):
            raise _CommandRefused(_unusable(object_id, record))
        return record.instance


def _listed(record: Record) -> ListedObject:
    info = record.info
    by = record.creator or Creator()
    created_s = record.created_ns / 1e9 or None
    return ListedObject(info.object_id, info.name, info.class_name, created_s, job_id_of(by.job), by.file, by.line)


def loop_for(record: Record | None) -> AbstractContextManager[None]:
    """Return the context in which to run an object's code: with a running event loop, if its class has async code.

    Other classes get none, since a library that they use may call ``asyncio.run``.
    """
    flags = 0 if record is None else next(iter(record.info.methods.values()), 0)
    return coroutines.running() if flags & _ON_LOOP else nullcontext()


def _is_running(group: Group) -> bool:
    return group.frozen is None and group.data is None


def _is_usable(record: Record) -> bool:
    return record.suspension is None and _is_running(record.group)


def _unusable(object_id: int, record: Record | None) -> Answer:
    """Return the answer to the use of an object that is deleted, frozen, suspended or not loaded."""
    if record is None:
        return no_such_id(object_id)
    if record.group.frozen is not None:
        return record.group.frozen.answer
    if record.suspension is not None:
        return Answer(record.suspension.outcome, record.suspension.payload)
    return refuse(StorageError(f"This replica could not load the object with id {object_id}. Try again."))


def no_such_id(object_id: int) -> Answer:
    """Return the refusal for an id that no object has."""
    text = f"The object with id {object_id} does not exist: it was deleted, or is newer than a recovered state."
    return refuse(NoSuchObject(text))


def _sendable(instance: Any, operator: str, result: Any) -> Any:
    """Return an operator's result in a form that can be sent. An iterator is read to its end; ``self`` becomes None."""
    if result is instance:
        return None
    return iter(list(result)) if operator in ("__iter__", "__reversed__") else result


def _is_family(info: ObjectInfo) -> str:
    return f"{info.name!r} is a family, not one {info.class_name}: use the handle of one key, family[key]"


def _sees_arguments(record: Record, call: Call) -> bool:
    return _guard_of(record, call).sees_arguments


def _guard_of(record: Record, call: Call) -> Guard:
    if not record.info.methods.get(call.method, 0) & _GUARDED:  # An upgrade has removed the guard, or the method.
        return Guard(lambda _: True, (), (), {})
    return guard_of(getattr(record.instance, call.method))


def run(context: CallContext, code: Callable[..., Any], arguments: tuple[Any, ...] = ()) -> Any:
    """Run user code in a context and return its result. An exception is returned as an ``Answer``."""
    try:
        return context.run(code, arguments)
    except BaseException as error:  # An exception is an answer too.
        if is_out_of_memory(error):
            raise
        return raised(error)


def value(result: Any, objects: Callable[[], values.Objects] = dict) -> Answer:
    """Encode a result as an answer. If the result cannot be pickled, the answer is a TypeError.

    ``objects`` is passed on to ``values.encode``.
    """
    if type(result) in PLAIN_TYPES:
        try:
            return new_answer((PLAIN, encode_plain(result), (), b""))
        except (OverflowError, UnicodeEncodeError):  # Only pickle can express these.
            pass
    try:
        return Answer(Outcome.VALUE, encode_result(result, objects))
    except BaseException as error:  # Pickling runs user code, which may raise anything.
        if is_out_of_memory(error):
            raise
        if type(result) is CoroutineType:
            result.close()  # Else Python warns that it was never awaited.
            return raised(TypeError("the result is a coroutine: await it in the method"))
        text = "the call was executed, and its changes stay, but its result cannot be pickled"
        return raised(TypeError(f"{text}: {type(error).__name__}: {text_of(error)}"))


def raised(error: BaseException) -> Answer:
    """Encode an exception as an answer.

    MissingCode is raised again instead, because it depends on what this replica has installed, and not on the log.
    """
    if type(error) is values.MissingCode:
        raise error
    if type(error) is _CommandRefused:
        return error.answer
    if not issubclass(type(error), Exception):  # SystemExit and the like must not end the caller.
        error = RuntimeError(f"a replicated method raised {type(error).__name__}({text_of(error)})")
    return Answer(Outcome.RAISED, encode_exception(error))


def no_such(name: str) -> Answer:
    """Return the refusal for a name that no object has."""
    return refuse(NoSuchObject(f"No object is called {name!r}. concoord.list_objects() lists those that exist."))


def refuse(error: ConcoordError, *, was_idle: bool = False) -> Answer:
    """Return the answer for a command that the ensemble itself refuses, as opposed to an error of the user's method."""
    return Answer(Outcome.REFUSED, encode_message(Refusal(type(error).__name__, str(error), was_idle)))
