"""The replicated objects: commands create, call and delete them here.

Invariants:

- an object's id is never used twice; its name is free again once it is deleted;
- whatever a method does (raise, return what cannot be pickled, take arguments that cannot be decoded), the outcome is
  an answer, the same on every replica, and the log moves on. What it changed before it raised stays changed, as with a
  local object;
- ``MemoryError`` is an answer only if the command asked for more than any machine has: if ordinary amounts are still
  available. Else the fault is this process's, and the replica must stop;
- an object that could not be in a snapshot is not created. What its methods add later is found by the next snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextvars import Context
from dataclasses import dataclass, field
from operator import attrgetter
from types import CoroutineType
from typing import Any

import msgspec

from concoord_ray.errors import ConcoordError, NoSuchObject
from concoord_ray.rsm import codec
from concoord_ray.rsm.codec import encode_exception
from concoord_ray.rsm.command import (
    PLAIN,
    PLAIN_TYPES,
    About,
    Call,
    Construct,
    Create,
    DescribeObject,
    Entry,
    ListUses,
    MethodFlag,
    ObjectInfo,
    Outcome,
    Refusal,
    decode_command,
    encode_message,
    encode_plain,
)
from concoord_ray.rsm.context import CallContext, entered, is_out_of_memory
from concoord_ray.rsm.digest import address
from concoord_ray.rsm.inspection import MOST_BYTES, ObjectReport, shown, use
from concoord_ray.rsm.methods import OPERATORS, Guard, guard_of, with_command
from concoord_ray.rsm.sessions import Answer, Session, new_answer
from concoord_ray.rsm.snapshot import by_address, check, size_of
from concoord_ray.rsm.wait_queue import Effects, GuardQueue, ReadOnlyEffects, Waiter

#: Plain ints: each use of a flag's own operators takes half a microsecond.
_READONLY = int(MethodFlag.READONLY)
_TAKES_COMMAND = int(MethodFlag.TAKES_COMMAND)
_PARKS = int(MethodFlag.PARKS)
_IN_CALLER = int(MethodFlag.IN_CALLER)
_GUARDED = int(MethodFlag.GUARDED)
_GIVES_BACK = int(MethodFlag.GIVES_BACK)
_PROPERTY = int(MethodFlag.PROPERTY)

#: The most common answers.
_NONE, _TRUE = Answer(PLAIN, encode_plain(None)), Answer(PLAIN, encode_plain(True))


@dataclass(slots=True)
class _Object:
    info: ObjectInfo
    class_id: bytes
    instance: Any
    guards: GuardQueue = field(default_factory=GuardQueue)
    #: Objects passed to one another as arguments form a group: a command on one may change any. 0 if there is none.
    group: int = 0


@dataclass(slots=True)
class _Class:
    cls: type
    #: The methods' flags, for handles.
    methods: dict[str, int]
    about: About
    #: The classes that its code refers to, as ``codec.Types.makers`` takes them.
    own: codec.Own
    objects: int = 0


#: Methods that proxies call to show an object. No handle has methods of these names.
_SHOWN: dict[str, Callable[[Any], str]] = {"__repr__": repr, "__str__": str}

#: User code as (class name, method name).
Kind = tuple[str, str]


class ObjectTable:
    """Objects by id and by name, and the classes that they were made from."""

    def __init__(self, ensemble: str, effects: Effects) -> None:
        #: Classes and functions that arrived by value.
        self.types = codec.Types()
        self._ensemble = ensemble
        self._effects = effects
        #: Objects in which guarded calls wait.
        self._waiting: dict[int, None] = {}
        self._objects: dict[int, _Object] = {}
        #: The existing members of each group. The rest stay linked when one is deleted: they may still hold what it
        #: gave them.
        self._groups: dict[int, dict[int, None]] = {}
        self._names: dict[str, int] = {}
        self._classes: dict[bytes, _Class] = {}
        self._next_id = 1

    def __len__(self) -> int:
        return len(self._objects)

    def find(self, name: str) -> ObjectInfo | None:
        """Return the object called ``name``, None if there is none."""
        object_id = self._names.get(name)
        return None if object_id is None else self._objects[object_id].info

    def info(self, object_id: int) -> ObjectInfo | None:
        """Return what handles know about an object, None if it does not exist."""
        record = self._objects.get(object_id)
        return None if record is None else record.info

    def describe(self, command: DescribeObject, sessions: Iterable[Session]) -> bytes | Answer:
        """Answer ``DescribeObject``."""
        info = self.find(command.name)
        if info is None:
            return no_such(command.name)
        record = self._objects[info.object_id]
        others = by_address(self._objects[other].instance for other in self._groups.get(record.group, ()))
        size_bytes, fault = None, ""
        try:
            size_bytes = size_of(record.instance, others, MOST_BYTES)
        except BaseException as error:  # Pickling runs user code, which may raise anything.
            if is_out_of_memory(error):
                raise
            fault = f"{type(error).__name__}: {codec.said(error)}"
        cls = self._classes[record.class_id].cls
        origin = f"{cls.__module__}.{cls.__qualname__}"
        used = use(sessions, info, command.limit)
        report = ObjectReport(info, origin, shown(record.instance), size_bytes, used, fault)
        return encode_message(report)

    def other_origin(self, name: str, origin: str) -> str:
        """Return "module.Class" of the object called ``name``, or "" if its class may be a version of ``origin``.

        A program's ``__main__`` module has its file's name in other processes, so ``__main__`` matches any module.
        """
        cls = self._classes[self._objects[self._names[name]].class_id].cls
        module, asked_module = str(cls.__module__), origin.removesuffix(f".{cls.__qualname__}")
        is_same = origin == f"{asked_module}.{cls.__qualname__}"
        if not origin or (is_same and (module == asked_module or "__main__" in (module, asked_module))):
            return ""
        return f"{module}.{cls.__qualname__}"

    def named(self) -> list[ObjectInfo]:
        """Return every named object, in order of creation."""
        return [self._objects[object_id].info for object_id in self._names.values()]

    def instances(self) -> list[tuple[ObjectInfo, Any]]:
        """Return every object, in order of creation."""
        return [(record.info, record.instance) for record in self._objects.values()]

    def class_name(self, object_id: int) -> str:
        """Return the name of an object's class, empty if there is no such object."""
        record = self._objects.get(object_id)
        return "" if record is None else record.info.class_name

    def create(self, context: CallContext, command: Create) -> Answer:
        """Run a constructor. The object exists only if it did not raise."""
        known = self._classes.get(command.class_id)
        object_id = self._next_id
        context.object_id = object_id
        self._next_id += 1

        def construct() -> ObjectInfo:
            entry = known
            if entry is None:
                cls, own = codec.decode_class(command.cls, self.types)
                entry = _Class(cls, command.methods, command.about, own)
            given: list[int] = []
            args, kwargs = codec.decode_arguments(command.args, self._resolver(given), self.types, own=entry.own)
            instance = entry.cls(*args, **kwargs)
            check(instance, [self._objects[other].instance for other in given])
            info = ObjectInfo(object_id, command.name, command.class_name, entry.methods, command.given, entry.about)
            self._classes[command.class_id] = entry
            entry.objects += 1
            self._objects[object_id] = _Object(info, command.class_id, instance)
            self._link(object_id, given)
            if command.name is not None:
                self._names[command.name] = object_id
            return info

        return value(info) if isinstance(info := run(context, construct), ObjectInfo) else info

    def creation_again(self, command: Construct) -> Create | None:
        """Return a command to create a nameless object of the same class; None if there is no such object."""
        record = self._objects.get(command.object_id)
        if record is None:
            return None
        info = record.info
        return Create(None, False, record.class_id, info.class_name, b"", info.methods, command.args, command.owner)

    def replace_by_last(self, object_id: int) -> int:
        """Put the object created last in the place of another, which keeps its id and name. Returns the id given up."""
        record, last = self._objects[object_id], self._objects[self._next_id - 1]
        if last.group:
            self._join(record, last)
        record.instance = last.instance
        record.info = msgspec.structs.replace(record.info, given={})
        self.delete(last.info.object_id)
        return last.info.object_id

    def delete(self, object_id: int) -> bool:
        """Delete an object, and its class with the last object. Returns False if there is no such object."""
        record = self._objects.pop(object_id, None)
        if record is None:
            return False
        if record.info.name is not None:
            del self._names[record.info.name]
        self._waiting.pop(object_id, None)
        if record.group:
            members = self._groups[record.group]
            del members[object_id]
            if not members:
                del self._groups[record.group]
        entry = self._classes[record.class_id]
        entry.objects -= 1
        if entry.objects == 0:
            del self._classes[record.class_id]
        return True

    def call(self, context: CallContext, command: Call) -> Any:
        """Call a method. Returns its bare result, or an ``Answer`` if it has none."""
        record = self._objects.get(command.object_id)
        if record is None:
            return refuse(NoSuchObject(f"The object with id {command.object_id} does not exist, or was deleted."))
        context.method = command.method
        is_guarded = record.info.methods.get(command.method, 0) & _GUARDED
        return run(context, self._invoke_or_park if is_guarded else self._invoke, (record, context, command))

    def result(self, object_id: int, result: Any) -> Answer:
        """Return the result of an object's method as an answer; replicated objects in it become handles."""
        if result is None or result is True:
            return _TRUE if result else _NONE
        record = None if type(result) in PLAIN_TYPES else self._objects.get(object_id)
        return value(result) if record is None else value(result, self._reachable(record, ()))

    def _reachable(self, record: _Object, given: Iterable[int]) -> Callable[[], codec.Objects]:
        """Return a function for the objects that a method can return: those of its group, and ``given`` to a read."""

        def reachable() -> codec.Objects:
            group = self._groups.get(record.group, (record.info.object_id,))
            found = [self._objects[each] for each in (*group, *given)]
            return {address(each.instance): (self._ensemble, each.info) for each in found}

        return reachable

    def _invoke(self, record: _Object, context: CallContext, command: Call) -> Any:
        method = command.method
        flags = record.info.methods.get(method)
        if flags is None and method in _SHOWN:
            return _SHOWN[method](record.instance)
        if flags is None or flags & _IN_CALLER:
            raise AttributeError(f"{record.info.class_name!r} object has no public method {method!r}")
        if flags & _PROPERTY:  # Not getattr, which takes less of the stack once Python 3.11 has specialized its call.
            return attrgetter(method)(record.instance)
        positional: tuple[Any, ...] = ()
        keywords: dict[str, Any] = {}
        given: list[int] = []
        if command.args:
            positional, keywords = self._arguments(record, command, given)
            if given and not flags & _READONLY:  # Reads keep nothing, and run on the leader alone.
                self._link(record.info.object_id, given)
        context.may_wait = flags & (_PARKS | _GUARDED) == _PARKS
        bound = getattr(record.instance, method)
        if flags & _TAKES_COMMAND:
            positional = with_command(bound, positional, keywords, context)
        result = bound(*positional, **keywords)
        if method in OPERATORS:
            return _sendable(record.instance, method, result)
        return value(result, self._reachable(record, given)) if given and flags & _READONLY else result

    # Guards.

    def _invoke_or_park(self, record: _Object, context: CallContext, command: Call) -> Any:
        given: list[int] = []
        condition = record.guards.condition(command, sees_arguments=_guard_of(record, command).sees_arguments)
        with self._reading(record):
            must_wait = record.guards.waits(condition) or not self._guard_holds(record, command, given)
        if not must_wait:
            return run(context, self._invoke, (record, context, command))
        parked = record.guards.park(command, condition)
        self._link(record.info.object_id, given)  # A change of these may make the guard hold.
        self._waiting[record.info.object_id] = None
        return parked

    def has_waiting(self) -> bool:
        """Return whether guarded calls wait in any object."""
        return len(self._waiting) > 0

    def may_be_ready(self, object_id: int | None) -> list[int]:
        """Return the objects whose guarded calls may be ready after a command on one object, or (None) on any."""
        if object_id is None:
            return list(self._waiting)
        record = self._objects.get(object_id)
        if record is None or not record.group:
            return [object_id] if object_id in self._waiting else []
        members = self._groups[record.group]
        return [each for each in self._waiting if each in members]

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
        result = (
            run(context, self._invoke, (record, context, ready.call)) if ready.error is None else raised(ready.error)
        )
        return ready.waiter, ready.call.method, result

    def _reading(self, record: _Object) -> entered:
        """Return a context for evaluating guards: no primitive can change in it."""
        return entered(CallContext(ReadOnlyEffects(self._effects), 0, 0, "", record.info.object_id))

    def _guard_holds(self, record: _Object, call: Call, given: list[int]) -> bool:
        """Evaluate the guard of a call, and append the objects among the arguments that it sees to ``given``."""
        guard = _guard_of(record, call)
        if not guard.sees_arguments:
            return guard.holds(record.instance, (), {})
        args, kwargs = self._arguments(record, call, given)
        return guard.holds(record.instance, args, kwargs)

    def _arguments(self, record: _Object, call: Call, given: list[int]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the arguments of a call, and append the ids of the objects among them to ``given``."""
        if (plain := codec.plain_arguments(call.args)) is not None:
            return plain
        own = self._classes[record.class_id].own
        return codec.decode_arguments(call.args, self._resolver(given), self.types, call.values, own)

    def _resolver(self, given: list[int]) -> Callable[[str, int], Any]:
        """Return a function that resolves handles among arguments, and appends their ids to ``given``."""

        def resolve(ensemble: str, object_id: int) -> Any:
            instance = self.instance(ensemble, object_id)
            given.append(object_id)
            return instance

        return resolve

    def _link(self, object_id: int, given: list[int]) -> None:
        record = self._objects[object_id]
        for other in given:
            if other != object_id:
                self._join(record, self._objects[other])

    def _join(self, one: _Object, other: _Object) -> None:
        """Merge two groups. The smaller joins the larger, so that no object changes its group often."""
        for each in (one, other):
            if not each.group:
                each.group = each.info.object_id  # Unique, since no id is used twice.
                self._groups[each.group] = {each.group: None}
        if one.group == other.group:
            return
        group, joining = one.group, other.group
        if len(self._groups[group]) < len(self._groups[joining]):
            group, joining = joining, group
        for member in self._groups.pop(joining):
            self._objects[member].group = group
            self._groups[group][member] = None

    def kinds_of(self, entries: Iterable[Entry]) -> set[Kind]:
        """Return which user code these entries would run. Commands that cannot be decoded are left out."""
        kinds: set[Kind] = set()
        last = b""
        for entry in entries:
            if entry.command == last:  # Bursts repeat their calls.
                continue
            last = entry.command
            try:
                command = decode_command(entry.command)
            except (ValueError, RecursionError):
                continue
            if isinstance(command, Call):
                record = self._objects.get(command.object_id)
                kinds.add(("" if record is None else record.info.class_name, command.method))
            elif isinstance(command, Create):
                kinds.add((command.class_name, "__init__"))
            elif isinstance(command, Construct):
                kinds.add((self.class_name(command.object_id), "__init__"))
            elif isinstance(command, DescribeObject):
                info = self.find(command.name)
                kinds.add(("" if info is None else info.class_name, "__repr__"))
            elif isinstance(command, ListUses):  # No user code, but slow if very many calls wait.
                kinds.add(("concoord", "ps"))
        return kinds

    def calls_in(self, entries: Iterable[Entry]) -> list[str]:
        """Return the calls among these entries as text, each with its object."""
        told: dict[str, None] = {}
        for entry in entries:
            try:
                command = decode_command(entry.command)
            except (ValueError, RecursionError):
                continue
            if isinstance(command, Create):
                told[f"{command.class_name}.__init__ of a new object"] = None
            elif isinstance(command, (Call, Construct)):
                record = self._objects.get(command.object_id)
                name = None if record is None else record.info.name
                object_named = f"object {command.object_id}" + ("" if name is None else f" ({name!r})")
                method = command.method if isinstance(command, Call) else "__init__"
                told[f"{self.class_name(command.object_id)}.{method} of {object_named}"] = None
        return list(told)

    def is_readonly(self, object_id: int, method: str) -> bool:
        """Return whether the method may run outside the log. Also true for a missing one, to report it as such."""
        record = self._objects.get(object_id)
        return record is None or bool(record.info.methods.get(method, _READONLY) & _READONLY)

    def gives_back(self, command: Call) -> bool:
        """Return whether the method gives back what its caller took."""
        record = self._objects.get(command.object_id)
        return record is not None and bool(record.info.methods.get(command.method, 0) & _GIVES_BACK)

    def instance(self, ensemble: str, object_id: int) -> Any:
        """Return the object that a handle among a call's arguments stands for."""
        if ensemble != self._ensemble:
            raise ValueError("A handle of another ensemble was given as an argument; objects share only within one.")
        record = self._objects.get(object_id)
        if record is None:
            raise NoSuchObject(f"The handle given as an argument is of object {object_id}, which was deleted.")
        return record.instance


def _sendable(instance: Any, operator: str, result: Any) -> Any:
    """Return an operator's result in a form that can be sent: an iterator's items, None for the object itself."""
    if result is instance:
        return None
    return iter(list(result)) if operator in ("__iter__", "__reversed__") else result


def _guard_of(record: _Object, call: Call) -> Guard:
    return guard_of(getattr(record.instance, call.method))


def run(context: CallContext, code: Callable[..., Any], arguments: tuple[Any, ...] = ()) -> Any:
    """Run user code in a context. An exception becomes an ``Answer``."""
    try:
        return context.run(code, arguments)
    except BaseException as error:  # An exception is an answer too.
        if is_out_of_memory(error):
            raise
        return raised(error)


def value(result: Any, objects: Callable[[], codec.Objects] = dict) -> Answer:
    """Return a result as an answer: a TypeError if it cannot be pickled. ``objects`` are as for ``codec.encode``."""
    if type(result) in PLAIN_TYPES:
        try:
            return new_answer((PLAIN, encode_plain(result), ()))
        except (OverflowError, UnicodeEncodeError):  # Only pickle can express these.
            pass
    try:
        return Answer(Outcome.VALUE, codec.encode(result, objects=objects))
    except BaseException as error:  # Pickling runs user code, which may raise anything.
        if is_out_of_memory(error):
            raise
        if type(result) is CoroutineType:
            result.close()  # Else Python warns that it was never awaited.
            return raised(TypeError("a replicated method cannot be async: calls are executed one after another"))
        said = codec.said(error)
        return raised(TypeError(f"the method's result cannot be pickled: {type(error).__name__}: {said}"))


def raised(error: BaseException) -> Answer:
    """Return an exception as an answer."""
    if not issubclass(type(error), Exception):  # SystemExit and the like must not end the caller.
        error = RuntimeError(f"a replicated method raised {type(error).__name__}({codec.said(error)})")
    return Answer(Outcome.RAISED, encode_exception(error))


def no_such(name: str) -> Answer:
    """Return the refusal for a name that no object has."""
    return refuse(NoSuchObject(f"No object is called {name!r}. concoord.list_objects() lists those that exist."))


def refuse(error: ConcoordError, *, was_idle: bool = False) -> Answer:
    """Return a refusal by the ensemble itself as an answer."""
    return Answer(Outcome.REFUSED, encode_message(Refusal(type(error).__name__, str(error), was_idle)))
