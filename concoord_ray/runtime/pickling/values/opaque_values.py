"""Opaque values: a replicated container stores a value as the bytes that the caller sent, and returns those bytes.

Replicas then need neither the value's libraries nor the time to unpickle it. To **open** a value is to unpickle it.

1. A built-in container, such as ``Map`` or ``Queue``, declares with ``@stores`` which parameters it only stores, and
   the ``Shape`` of each (one value, a collection, a mapping, ...). The caller pickles each such value separately, as an
   ``OpaqueValue``. Small values of Python's builtin types are cheaper to send directly, and stay open.
2. The replica stores the ``OpaqueValue``. It opens the value for a comparison, for an upgrade of one of the value's
   classes, and for user code (see ``for_reader``). A command opens it permanently, because the code may mutate the
   value. A read opens a copy, since it runs on one replica only.
3. The caller opens an ``OpaqueValue`` in a result, using its local classes.

Three things are stored outside the bytes, as **parts**. Handles and refs must be visible to the replica, which keeps
their targets alive. The code of a class is stored once for all values. An array's memory is not copied into the bytes.
"""

from __future__ import annotations

import copyreg
import io
import pickle
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from types import CodeType
from typing import Any, TypeVar, cast
from weakref import WeakValueDictionary

from typing_extensions import override

from concoord_ray.errors import UnreadableValue
from concoord_ray.interpreter.cpython.code_objects import PYTHON
from concoord_ray.protocol.commands import PLAIN_TYPES, ObjectInfo, Shape, StoredParameter
from concoord_ray.protocol.payloads import PAYLOAD_FIELDS, Closed, payload_of
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import executing
from concoord_ray.runtime.methods import stored_shapes
from concoord_ray.runtime.pickling.class_versions.code_versions import OtherPython, Version
from concoord_ray.runtime.pickling.cloudpickle_private import REDUCERS, pickled_name
from concoord_ray.runtime.pickling.ray_types.actor_handles import OwnedHandle
from concoord_ray.runtime.pickling.values.caller_classes import LocalTypes
from concoord_ray.runtime.pickling.values.class_resolution import ClassTable, Resolve
from concoord_ray.runtime.pickling.values.unpickling import Factories, why_unreadable
from concoord_ray.runtime.pickling.values.values import ValuePickler, builtin_pickle, encode, encode_internal
from concoord_ray.runtime.ray_objects.ray_refs import ReplicatedRef, is_ref_of_ray
from concoord_ray.runtime.references import Objects, Placeholder, Reference
from concoord_ray.runtime.safe_repr import identity

V = TypeVar("V")

#: A value of builtin types is opaque if its pickle has at least this size. A smaller one is quicker to unpickle than an
#: ``OpaqueValue`` is.
_OPAQUE_BYTES = 2 << 10
#: ``_each_opaque`` aims at pickles of this size, which leaves room for values that are larger than the previous ones.
_RUN_BYTES = _OPAQUE_BYTES // 2
#: A ``bytes`` object of at least this size becomes a part, which saves copying it.
_PART_BYTES = 64 << 10
#: What to call in place of each of some functions or classes.
Substitutes = dict[Any, Callable[..., Any]]


@stored("SealedValue")
class OpaqueValue(Closed):
    """A pickled value with its parts. Once it is open, ``data`` is None, and the value is the only part."""

    __slots__ = ("data", "parts")

    def __init__(self, data: bytes | None, parts: tuple[Any, ...] = ()) -> None:
        self.data = data
        self.parts = parts

    def __reduce__(self) -> tuple[Any, ...]:
        return OpaqueValue, (self.data, self.parts)

    def __repr__(self) -> str:
        return repr(self.parts[0]) if self.data is None else "<a pickled value>"

    @override
    def reduce_to_send(self) -> tuple[Any, ...]:
        return (_itself, self.parts) if self.data is None else (_arriving, (self.data, self.parts))

    @override
    def open(self, object_id: int = 0) -> Any:
        """Unpickle the value on a replica, using the classes of the called object, or else of ``object_id``."""
        if self.data is None:
            return self.parts[0]
        context = executing()
        if context is None:  # As in a user's ``__getstate__``.
            return self.load(GroupTable({}).load)
        return context.effects.open_opaque(context.object_id or object_id, self)

    def load(self, load: Callable[[bytes, Resolve], Any], *, for_good: bool = False, copies: bool = True) -> Any:
        """Unpickle the value using ``load``, resolving its parts. With ``for_good``, the value replaces its bytes.

        With ``copies``, arrays get their own memory, so that mutating the value cannot change the stored parts.
        """

        def resolve(index: int, _: None) -> Any:
            part = self.parts[index]
            if type(part) is OpaqueClass:
                return part.pickled  # A getter for the class's pickle. The reader calls it only if it lacks the class.
            return bytearray(part) if copies and type(part) is bytearray else part

        assert self.data is not None
        value = load(self.data, resolve)
        if for_good:
            self.data = None  # This marks the value as open. The value is then the only part.
            self.parts = (value,)
        return value

    @property
    def is_self_contained(self) -> bool:
        """Whether the value contains no replicated object or ref, so that a copy of it keeps nothing alive."""
        return all(type(part) in (bytes, bytearray, OpaqueClass) for part in self.parts)

    def versions(self) -> list[Version]:
        """Return the versions of the classes in the bytes, except for those that were sent by name."""
        return [part.version for part in self.classes()]

    def classes(self) -> list[OpaqueClass]:
        """Return those classes, still pickled."""
        return [part for part in self.parts if type(part) is OpaqueClass]


class OpaqueClass:
    """A pickled class. Instances are interned, so all opaque values of a process that use the class share one."""

    __slots__ = ("__weakref__", "_encoded", "_python", "version")

    def __init__(self, version: Version, encoded: bytes, python: tuple[int, int]) -> None:
        self.version = version
        self._encoded = encoded
        self._python = python

    def __reduce__(self) -> tuple[Any, ...]:
        return _opaque_class, (tuple(self.version), self._encoded, self._python)

    def pickled(self) -> bytes:
        """Return the pickle, for a process that does not have the class. Raises OtherPython if it cannot run there."""
        if self._python != PYTHON:
            raise OtherPython(self.version.full_name or "a class", self._python, self.version.full_name)
        return self._encoded


_classes: WeakValueDictionary[tuple[Any, ...], OpaqueClass] = WeakValueDictionary()


def has_opaque_classes() -> bool:
    """Return whether any opaque value in this process has a class that was sent by value."""
    return bool(_classes)


@stored("sealed_class")
def _opaque_class(version: tuple[Any, ...], encoded: bytes, python: tuple[int, int]) -> OpaqueClass:
    return _classes.setdefault((version, encoded, python), OpaqueClass(Version(*version), encoded, python))


@stored("sealed_bytecode")
def _bytecode(python: tuple[int, int], make: Callable[..., CodeType], args: tuple[Any, ...]) -> CodeType:
    if python != PYTHON:
        raise OtherPython("a function", python)
    return make(*args)


# Making values opaque.

_PART_TYPES = Reference, ReplicatedRef, OwnedHandle, pickle.PickleBuffer, OpaqueClass
#: A cache of (class, reduction) by identity. The values of one argument share it, which halves their pickling time.
_Reductions = dict[int, tuple[type, Any]]


class _OpaquePickler(ValuePickler):
    """Pickles one value, and collects its parts."""

    def __init__(self, file: io.BytesIO, classes: _Reductions) -> None:
        super().__init__(file)
        self._classes = classes
        self.parts: list[Any] = []
        self._indexes: dict[int, int] = {}

    @override
    def persistent_id(self, obj: Any) -> Any:
        """Move an object to ``parts`` if it must stay outside the bytes, and return its index as the persistent id."""
        kind = type(obj)
        if kind in PLAIN_TYPES:
            is_part = kind is bytes and len(obj) >= _PART_BYTES  # This saves copying large bytes.
        else:  # Handles, refs, array buffers, pickled classes, and the replicated objects themselves.
            is_part = issubclass(kind, _PART_TYPES) or is_ref_of_ray(kind) or identity(obj) in self._objects
        if not is_part:
            return None
        index = self._indexes.setdefault(identity(obj), len(self.parts))
        if index == len(self.parts):
            self.parts.append(obj)
        return index, None  # The unpickler passes a pair to ``resolve``, as it does for a handle.

    @override
    def reducer_override(self, obj: Any) -> Any:
        reduced = super().reducer_override(obj)
        if type(obj) is CodeType:  # Record the Python version: the value may outlive it, and bytecode is not portable.
            return _bytecode, (PYTHON, *(REDUCERS[CodeType](obj) if reduced is NotImplemented else reduced))
        return reduced

    @override
    def _reduce_code(self, obj: Any) -> Any:
        if not issubclass(type(obj), type):
            return super()._reduce_code(obj)
        if identity(obj) not in self._classes:
            self._classes[identity(obj)] = obj, super()._reduce_code(obj)
        _, reduced = self._classes[identity(obj)]
        return reduced

    @override
    def _class_stand_in(self, version: Version, encoded: bytes) -> Any:
        return _opaque_class(tuple(version), encoded, PYTHON)


def make_opaque(value: Any, classes: _Reductions | None = None, objects: Callable[[], Objects] = dict) -> Any:
    """Return a value as an ``OpaqueValue``, or unchanged if that is cheaper. Raises whatever pickling it raises.

    ``objects`` returns the replicated objects that the value may contain, and ``classes`` caches reductions of classes.
    The result shares the memory of arrays with the value, so encode it immediately.
    """
    if type(value) in PLAIN_TYPES or issubclass(type(value), (Placeholder, Reference)):
        return value  # Replicas must see a handle, and a ``Placeholder`` for an ObjectRef argument.
    data = builtin_pickle(value)  # None unless the value consists of builtin types only.
    if data is not None:
        return value if len(data) < _OPAQUE_BYTES else OpaqueValue(data)
    file = io.BytesIO()
    pickler = _OpaquePickler(file, {} if classes is None else classes)
    pickler.objects = objects
    pickler.dump(value)
    return OpaqueValue(file.getvalue(), tuple(pickler.parts))


def _opaque_after_first(value: Any, opaque: Callable[[Any], Any]) -> Any:
    """Make all fields of a tuple opaque except the first, which is a key or priority that replicas must compare."""
    return (*value[:1], *(opaque(field) for field in value[1:])) if type(value) is tuple else value


def _opaque_pair(pair: Any, opaque: Callable[[Any], Any]) -> Any:
    return _opaque_after_first(tuple(pair), opaque) if type(pair) in (tuple, list) else pair


def _each_opaque(values: list[Any], opaque: Callable[[Any], Any]) -> list[Any]:
    """Return ``opaque`` of each value. While several values together would stay open, one pickler shows that."""
    n_open = 0
    count = 1
    while run := values[n_open : n_open + count]:
        data = builtin_pickle(run)
        if data is None or len(data) >= _OPAQUE_BYTES:
            break
        n_open += count
        count = max(1, count * _RUN_BYTES // len(data))
    return values[:n_open] + list(map(opaque, values[n_open:]))


def _opaque_as(shape: Shape, argument: Any, objects: Callable[[], Objects] = dict) -> Any:
    """Make the values in an argument opaque. If it lacks the declared shape, return it for the method to reject."""
    opaque = partial(make_opaque, classes={}, objects=objects)
    if shape is Shape.WHOLE:  # The argument is one value.
        return opaque(argument)
    if shape is Shape.AFTER_FIRST:  # A tuple whose first field stays open, since replicas order by that field.
        return _opaque_after_first(argument, opaque)
    # An iterator must not be consumed here, because it may still have to be hashed for an idempotency key.
    if not isinstance(argument, Collection) or isinstance(argument, (Placeholder, Reference, range, str, bytes)):
        return argument
    if shape is Shape.VALUES and hasattr(argument, "keys"):  # ``dict`` distinguishes a mapping from pairs this way.
        entries = dict(argument)
        return dict(zip(entries, _each_opaque(list(entries.values()), opaque), strict=True))
    if shape is Shape.EACH:
        return _each_opaque(list(argument), opaque)
    if shape is Shape.VALUES:  # (key, value) pairs. The keys stay open, since replicas hash them.
        return [_opaque_pair(pair, opaque) for pair in argument]
    return [_opaque_after_first(row, opaque) for row in argument]  # A collection of ``AFTER_FIRST`` tuples.


def make_arguments_opaque(
    parameters: Iterable[StoredParameter],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    objects: Callable[[], Objects] = dict,
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return (args, kwargs) with the store-only ``parameters`` made opaque. Any of ``objects`` becomes a handle."""
    for parameter in parameters:
        position = parameter.position
        if position is not None and position < len(args):
            if type(args[position]) not in PLAIN_TYPES:  # A fast path: a number or a string always stays open.
                args = (*args[:position], _opaque_as(parameter.shape, args[position], objects), *args[position + 1 :])
        elif parameter.name in kwargs:
            kwargs = {**kwargs, parameter.name: _opaque_as(parameter.shape, kwargs[parameter.name], objects)}
    return args, kwargs


def make_values_opaque(
    parameters: Iterable[StoredParameter], args: tuple[Any, ...], kwargs: dict[str, Any], values: list[Any]
) -> list[Any]:
    """Like ``make_arguments_opaque``, but for the resolved ``values`` of arguments that were passed as ObjectRefs.

    Each such argument is a ``Placeholder`` that holds an index into ``values``. A value stays open if the call also
    passes it for a different kind of parameter, such as a key: it is sent only once, and must suit both uses.
    """
    # Keyed by both the position and the name of each parameter.
    shape_by_key: dict[object, Shape] = {}
    for parameter in parameters:
        shape_by_key[parameter.position] = shape_by_key[parameter.name] = parameter.shape
    shape_by_index: dict[int, Shape | None] = {}
    for key, argument in (*enumerate(args), *kwargs.items()):
        if type(argument) is Placeholder:
            shape = shape_by_key.get(key)
            has_one_shape = shape_by_index.get(argument.position, shape) is shape
            shape_by_index[argument.position] = shape if has_one_shape else None
    sent = []
    for index, value in enumerate(values):
        shape = shape_by_index[index]
        sent.append(value if shape is None else _opaque_as(shape, value))
    return sent


# On a replica.


def _by_pickled_name(substitutes: Substitutes) -> Factories:
    return dict(zip(map(pickled_name, substitutes), substitutes.values(), strict=True))


class GroupTable(ClassTable):
    """A ``ClassTable`` for pickles that may contain opaque values."""

    #: The class whose method receives the values. Unless it declares store-only parameters, they are opened on arrival.
    #: Opaque values reach such a class only from a handle that predates an upgrade.
    receiver: type = object

    @override
    def factories(self) -> Factories:
        arriving = OpaqueValue if stored_shapes(self.receiver) else self._open_on_arrival
        opaque = {pickled_name(_arriving): arriving, pickled_name(_payload): OpaqueValue}
        return {**super().factories(), **opaque, **_by_pickled_name(self.substitutes())}

    def substitutes(self) -> Substitutes:
        """Return what to call in place of some functions and classes that the pickle names. For subclasses."""
        return {}

    def _open_on_arrival(self, data: bytes, parts: tuple[Any, ...]) -> Any:
        return OpaqueValue(data, parts).load(self.load)


def opened(value: V, object_id: int = 0) -> V:
    """Return a stored value, opening it if it is opaque. ``object_id`` is as for ``OpaqueValue.open``."""
    return cast("V", cast("OpaqueValue", value).open(object_id)) if type(value) is OpaqueValue else value


def for_reader(container: object, value: V) -> V:
    """Prepare a stored value to be returned by a method of ``container``, opening it if user code will see it.

    The value stays opaque only if it goes directly to a remote caller: the call is to this container itself, and the
    container's class is not a user's subclass.
    """
    if type(value) is not OpaqueValue:
        return value
    is_closed = cast("OpaqueValue", value).data is not None
    return value if is_closed and _answers_caller(container) else opened(value)


def _answers_caller(container: object) -> bool:
    context = executing()
    return bool(context and stored_shapes(type(container)) and context.effects.is_object(context.object_id, container))


class _Payload:
    """Pickles an opaque value so that a reader that cannot unpickle it gets a ``_NotUnpickled`` instead."""

    def __init__(self, opaque: OpaqueValue) -> None:
        self._opaque = opaque

    def __reduce__(self) -> tuple[Any, ...]:
        return _payload, (self._opaque.data, self._opaque.parts)


class _ResultPickler(ValuePickler):
    """Pickles the payload of each record, such as a ``Delivery``, separately, even if the replica has opened it."""

    @override
    def reducer_override(self, obj: Any) -> Any:
        if type(obj) in PAYLOAD_FIELDS:
            value = payload_of(obj)
            if type(value) is not OpaqueValue or value.data is None:
                value = make_opaque(opened(value), objects=lambda: self._objects)
            if type(value) is OpaqueValue:
                attributes = {**vars(obj), PAYLOAD_FIELDS[type(obj)]: _Payload(value)}
                return vars(copyreg)["__newobj__"], (type(obj),), attributes
        return super().reducer_override(obj)


def encode_result(result: Any, objects: Callable[[], Objects]) -> bytes:
    """Pickle the result of a method, like ``encode``."""
    if type(result) is ObjectInfo:  # An object's description: the full pickler would take half of a creation's time.
        return encode_internal(result)
    return encode(result, objects=objects, pickler_class=_ResultPickler)


# In a caller.


class _NotUnpickled(Closed):
    """A record's payload that this process could not unpickle. A process that receives the record tries again."""

    def __init__(self, opaque: OpaqueValue, reason: str) -> None:
        self._opaque = opaque
        self.reason = reason

    def __repr__(self) -> str:
        return f"<unreadable: {self.reason}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return self.reduce_to_send()

    @override
    def reduce_to_send(self) -> tuple[Any, ...]:
        return _Payload(self._opaque).__reduce__()

    @override
    def open(self) -> Any:
        raise UnreadableValue(f"This value cannot be unpickled in this process: {self.reason}")


class _Opener:
    """Opens the opaque values of one result."""

    def __init__(self) -> None:
        #: The reason for each value outside of a record that could not be unpickled.
        self.failures: list[str] = []
        self._types = LocalTypes()

    def factories(self) -> Mapping[tuple[str, str], Callable[..., Any]]:
        return {pickled_name(_arriving): self._arriving, pickled_name(_payload): self.payload_of}

    def load(self, data: bytes, parts: tuple[Any, ...]) -> Any:
        return OpaqueValue(data, parts).load(self._types.load, copies=False)

    def payload_of(self, data: bytes, parts: tuple[Any, ...]) -> Any:
        """Open the payload of a record, such as a ``Delivery``. If that fails, the other fields remain usable."""
        try:
            return self.load(data, parts)
        except (Exception, SystemExit, GeneratorExit) as error:  # A user's class must not exit the process.
            return _NotUnpickled(OpaqueValue(data, parts), why_unreadable(error))

    def _arriving(self, data: bytes, parts: tuple[Any, ...]) -> Any:
        """Open a value outside a record. If that fails, record the reason and continue with the remaining result."""
        value = self.payload_of(data, parts)
        if type(value) is not _NotUnpickled:
            return value
        self.failures.append(value.reason)
        return UnreadableValue(value.reason)


def decode_result(data: bytes, resolve: Callable[[str, Any], Any], substitutes: Substitutes | None = None) -> Any:
    """Decode a call's result in the caller's process, opening its opaque values. Raises UnreadableValue on failure.

    If only some opaque values fail, the error's ``result`` holds the remainder. ``resolve`` creates the handle for each
    replicated object, and ``substitutes`` are called in place of functions that the pickle names.
    """
    opener = _Opener()
    more = _by_pickled_name(substitutes) if substitutes else {}
    result = None
    try:
        result = LocalTypes(lambda: {**opener.factories(), **more}).load(data, resolve)
    except (Exception, SystemExit, GeneratorExit) as error:  # A user's class must not exit the process.
        raise _unreadable_result(why_unreadable(error), None) from error
    if opener.failures:  # In ``result``, an UnreadableValue stands in for each value that could not be opened.
        remainder = None if type(result) is UnreadableValue else result
        raise _unreadable_result(opener.failures[0], remainder)
    return result


def _unreadable_result(reason: str, remainder: Any) -> UnreadableValue:
    others = "" if remainder is None else " The attribute 'result' of this error has the other values."
    error = UnreadableValue(
        f"The call was executed, and its changes remain, but its result cannot be unpickled in this process: {reason} "
        f"Do not repeat the call for its result.{others}"
    )
    error.result = remainder
    return error


# The functions that pickles call for a value in transit. A replica and ``decode_result`` replace the first two.


@stored("arriving")
def _arriving(data: bytes, parts: tuple[Any, ...]) -> Any:
    return _Opener().load(data, parts)


@stored("carried")
def _payload(data: bytes, parts: tuple[Any, ...]) -> Any:
    return _Opener().payload_of(data, parts)


@stored("itself")
def _itself(value: V) -> V:
    return value
