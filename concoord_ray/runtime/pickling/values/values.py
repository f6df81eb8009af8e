"""Pickle arguments, results and classes for a process whose code may differ from this process's.

This module builds on pip's cloudpickle, and not on Ray's copy of it, which keeps its own table of classes. It adds:

- Code that is **not installed** is sent by value, and so is the rest of its top-level package. An ensemble outlives its
  drivers, so it cannot import modules that only they have.
- A class is sent with its **version**, a hash of its code (see ``code_versions``). On a replica, ``class_resolution``
  decides which class to use.
- A function is sent with its **source lines**, for tracebacks (see ``tracebacks``).
- This package's internal classes and functions are sent by a stable **tag**, not by name (see ``protocol.tags``).
- A **sentinel** such as ``MISSING = object()`` is sent by name, so that ``value is MISSING`` holds in all code.
- A **handle** of a replicated object is sent as the object's id, from which each reader creates its kind of handle.
  Ray's types are sent as stand-ins (``actor_handles``, ``ray_tasks``, ``ray_refs``).
- **Arrays** are writable where they arrive, even if they were read-only in Ray's object store.
- An **exception** is rebuilt without calling its ``__init__``, whose parameters often differ from its ``args``.

``unpickling`` reads these pickles. ``CodePickler`` is also the base of the pickler for snapshots, which sets
``_is_state``. A *reduction* is a ``__reduce__`` tuple; NotImplemented in its place selects default pickling.
"""

from __future__ import annotations

import contextlib
import copyreg
import enum
import inspect
import io
import itertools
import pickle
import sys
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from functools import cached_property, partial
from pkgutil import resolve_name
from random import SystemRandom
from types import AsyncGeneratorType, CellType, CodeType, FunctionType, GeneratorType, ModuleType
from typing import Any, NamedTuple, NoReturn, TypeVar
from weakref import WeakKeyDictionary

import cloudpickle
from typing_extensions import override

from concoord_ray.errors.advice import ADVICE_ON_HELPERS
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.protocol.outgoing import NOT_BY_RAY_CLIENT
from concoord_ray.protocol.payloads import PAYLOAD_FIELDS, Closed
from concoord_ray.protocol.tags import reduce_tagged, stored, tagged
from concoord_ray.runtime import random_generators
from concoord_ray.runtime.class_members import without_additions
from concoord_ray.runtime.coroutines.source import has_async_code, has_source
from concoord_ray.runtime.known_tools import is_function_proxy, reduce_function_proxy
from concoord_ray.runtime.packages.class_names import name_of
from concoord_ray.runtime.pickling.class_versions.code_versions import (
    HAS_LAZY_ANNOTATIONS,
    OF_ANNOTATIONS,
    LruCache,
    Version,
    complete_model,
    is_dispatcher,
    used_part,
    version_of,
)
from concoord_ray.runtime.pickling.class_versions.pydantic_models import has_schema, with_schema_last
from concoord_ray.runtime.pickling.class_versions.sent_by_value import goes_by_value, is_compiled
from concoord_ray.runtime.pickling.cloudpickle_private import (
    CLASS_ID_POSITION,
    REDUCERS,
    copies_function,
    import_module,
    make_empty_class,
    make_empty_enum,
    reduce_typevar,
    reduce_with_file_name,
    with_bytecode,
    with_shared_cells,
)
from concoord_ray.runtime.pickling.function_caches import CommandCache, StateProperty, reduce_cache, reduce_dispatcher
from concoord_ray.runtime.pickling.paths import decorator_error, where_used
from concoord_ray.runtime.pickling.python_types import context_variables, thread_locks
from concoord_ray.runtime.pickling.python_types.aliasing import reduce_cell
from concoord_ray.runtime.pickling.python_types.dropped_attributes import (
    dropped_from_exception,
    set_attributes,
    with_attributes,
)
from concoord_ray.runtime.pickling.python_types.enums import reduce_member, with_members
from concoord_ray.runtime.pickling.python_types.type_definitions import is_type_definition, reduce_definition
from concoord_ray.runtime.pickling.ray_types import actor_handles, ray_tasks
from concoord_ray.runtime.pickling.tracebacks import with_source
from concoord_ray.runtime.ray_objects import ray_refs, remote_code
from concoord_ray.runtime.references import DescribedObjects, Objects, Reference, mark_of
from concoord_ray.runtime.safe_repr import annotations_of, identity, text_of
from concoord_ray.runtime.started_iterators import reduce_iterator

_PROTOCOL = 5
_DECORATING = contextlib.ContextDecorator, contextlib.AsyncContextDecorator


class MissingCode(ImportError):
    """A pickle refers to a module, or a name in one, that this process cannot import. ``name`` is the module.

    The message is written for a replica. A caller builds a different message with ``unpickling.why_unreadable``.
    """

    #: The module or name that could not be imported, and the reason. They are sent to callers under these names.
    what = why = ""


class CodePickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no types
    """The base of our picklers. It sends uninstalled code by value, and refuses what cannot be replicated."""

    #: Whether it pickles replicated state, rather than a value for another process.
    _is_state = False
    #: Whether it writes the ``__context__`` of exceptions. Python sets that implicitly, so probes must not fail on it.
    _has_contexts = False
    #: Collects the handles and the ``ObjectRef``s that were encoded.
    referred: list[Reference] | None = None

    def __init__(self, file: io.BytesIO | ChunkedBytes) -> None:
        super().__init__(file, _PROTOCOL)
        #: A cache of the types whose instances ``reducer_override`` leaves to ordinary pickling.
        self._ordinary: set[type] = set()
        #: The names of the enum members, by enum class.
        self._enums: dict[type, tuple[str, ...]] = {}

    def reducer_override(self, obj: Any) -> Any:
        """Return the reduction of an object. Pickle calls this for everything but the simplest builtin types."""
        kind = type(obj)
        if kind in self._ordinary:  # A cache of the types that need no special reducer.
            return NotImplemented
        if issubclass(kind, (type, FunctionType, TypeVar)):
            return self._reduce_code(obj)
        reduce = self._special_reducer(kind)
        if reduce is None:
            self._ordinary.add(kind)
            return NotImplemented
        return reduce(obj)

    def _special_reducer(self, kind: type) -> Callable[[Any], Any] | None:
        """Return the function that reduces the instances of a type, or None if cloudpickle does that well enough."""
        if issubclass(kind, BaseException) and (builtin_base(kind) is kind or _needs_rebuilding(kind)):
            return self._reduce_exception  # Not for a class with custom pickling, which is respected.
        if issubclass(kind, enum.Enum) and (kind in self._enums or goes_by_value(kind)):
            return self._reduce_enum_member  # By name, so that another version of the enum can match the member.
        if kind is object:
            return self._reduce_sentinel
        if kind is ContextVar:
            return self._reduce_variable  # Python refuses to pickle one.
        if kind is CommandCache or kind is LruCache:
            return self._reduce_cache  # A function with ``functools.lru_cache``, or our replacement for that.
        if is_generator_manager(kind):
            return _reduce_manager  # A ``@contextmanager`` object, whose generator cannot be pickled.
        if is_function_proxy(kind):
            return _reduce_proxy  # A function that wrapt has decorated. cloudpickle would drop the decorator.
        if is_type_definition(kind):  # A type alias, ``NewType`` or the like, which pickle would refer to by name.
            return lambda definition: reduce_definition(definition) if goes_by_value(definition) else NotImplemented
        if kind.__name__ in random_generators.TYPE_NAMES:
            return _reduce_generator  # A library's global random generator is sent by name, and not copied.
        return _REDUCERS.get(kind) or self._reducer_of_ref(kind) or _reducer_of_rays_type(kind)

    @cached_property
    def _reduce_variable(self) -> Callable[[Any], Any]:
        return context_variables.VariableReducer(is_state=self._is_state)

    def _reducer_of_ref(self, kind: type) -> Callable[[Any], Any] | None:
        if issubclass(kind, ray_refs.ReplicatedRef):
            return kind.reduce_to_store if self._is_state else lambda ref: (ray_refs.arriving_ref, tuple(ref.to_send()))
        if issubclass(kind, actor_handles.OwnedHandle):
            return partial(kind.concoord_reduce, is_state=self._is_state)
        return partial(ray_refs.reduce_ref, referred=self.referred) if ray_refs.is_ref_of_ray(kind) else None

    def _reduce_exception(self, error: BaseException) -> Any:
        """Reduce an exception, bypassing a subclass's ``__init__``. A snapshot also keeps its cause and slots."""
        reduced: Any = error.__reduce_ex__(_PROTOCOL)
        if self._is_state and _is_plain_group(error):
            # A builtin ExceptionGroup's ``args`` hold the list it was made from, which may be half-loaded or mutated.
            reduced = (reduced[0], (error.args[0], list(error.exceptions)), *reduced[2:])  # type: ignore[attr-defined]
        if _needs_rebuilding(type(error)):
            cls, args, *state = reduced
            reduced = (rebuild_error, (cls, args), *state)
        if not self._is_state:
            return reduced  # Only a snapshot needs more: a restored replica must behave exactly like the original.
        return with_attributes(reduced, dropped_from_exception(error, with_context=self._has_contexts))

    def _reduce_enum_member(self, member: enum.Enum) -> Any:
        kind = type(member)
        if kind not in self._enums:
            self._enums[kind] = tuple(kind.__members__)
        return reduce_member(member, self._enums[kind])

    def _reduce_cache(self, cache: Any) -> Any:
        if type(cache) is LruCache and not goes_by_value(cache):  # A library's function, which is sent by name.
            return NotImplemented
        return reduce_cache(cache, is_state=self._is_state)

    def _reduce_sentinel(self, sentinel: object) -> Any:
        name = self._sentinel_name(sentinel)
        return NotImplemented if name is None else (_sentinel, (name,))

    def _sentinel_name(self, sentinel: object) -> str | None:
        return _sentinel_names.get(sentinel)

    def _reduce_code(self, obj: Any) -> Any:
        """Return how to pickle a class, a function or a TypeVar."""
        is_by_value = goes_by_value(obj)
        if not is_by_value:
            if is_compiled(obj.__module__):  # cloudpickle would try to copy it, like the rest of its package.
                return NotImplemented
            if (by_tag := reduce_tagged(obj)) is not None:
                return by_tag
        if type(obj) is FunctionType:
            return self._reduce_function(obj, is_by_value=is_by_value)
        return self._reduce_class(obj) if is_by_value else super().reducer_override(obj)

    def _reduce_function(self, function: FunctionType, *, is_by_value: bool) -> Any:
        """Return the reduction of a function, handling the cases that cloudpickle gets wrong for replicas.

        These are ``ray.cancel`` and ``ray.kill``, the ``.remote`` of a Ray task, ``singledispatch`` functions, the lazy
        annotations of Python 3.14, and closure cells that several functions share.
        """
        if (stand_in := ray_tasks.stand_in_for(function)) is not None:
            return reduce_tagged(stand_in)  # Our version of ``ray.cancel`` or ``ray.kill``, which works on replicas.
        if (
            task := remote_code.task_behind(function)
        ) is not None:  # ``task.remote``. The task goes as a ``RemoteTask``.
            # After ``.options()``, ``remote`` is a method: give the unbound function, which pickle then rebinds.
            is_method = function.__code__.co_argcount > 0
            return getattr, (ray_tasks.RemoteTask if is_method else task, "remote")
        if is_by_value and is_dispatcher(function):
            return reduce_dispatcher(function)
        if is_by_value and HAS_LAZY_ANNOTATIONS:
            if function.__name__ == "__annotate__":  # Omit a wrapper's copy: its closure holds a class's internals.
                return type(None), ()
            _settle_annotations(function)  # cloudpickle evaluates annotations, so turn those that fail into text.
        reduced = super().reducer_override(function)
        if function.__closure__ and copies_function(reduced):
            return with_shared_cells(reduced, function)
        return reduced

    def _reduce_class(self, cls: Any) -> Any:
        """Return cloudpickle's by-value reduction of a class or TypeVar, amended for the reader.

        The class's version replaces cloudpickle's random id, so that the reader can recognize the class. Also add what
        cloudpickle omits: lazy annotations, details of enum members, ``__qualname__`` and ``__slots__``.
        """
        complete_model(cls)  # pydantic cannot resolve forward references later, on a replica without the module.
        reduced = reduce_typevar(cls) if issubclass(type(cls), TypeVar) else super().reducer_override(cls)
        make, args, *second_step = reduced
        if make not in CLASS_ID_POSITION:  # cloudpickle does not rebuild this class, so there is no id to replace.
            return reduced
        if second_step:  # The state that fills the empty class. A TypeVar has no such step.
            members, slots = second_step[0]
            members = _with_annotations(cls, without_additions(members))  # Omit what this package has injected.
            if has_schema(cls):  # pydantic's validator must be unpickled after the schema from which it is built.
                members = with_schema_last(members)
            if make is make_empty_enum:
                args, members = with_members(cls, args, members)
            second_step[0] = members, slots
        if make is make_empty_class:
            namespace = args[3]
            namespace["__qualname__"] = cls.__qualname__  # Otherwise a nested class would look like a top-level one.
            if vars(cls).get("__slots__"):  # Keep the instances' layout, so that they fit the reader's class.
                namespace["__slots__"] = cls.__slots__
        position = CLASS_ID_POSITION[make]
        args = (*args[:position], self._class_id(cls, args[position]), *args[position + 1 :])
        return make, args, *second_step

    def _class_id(self, obj: Any, random_id: str) -> Any:
        """Return the id to send with a class or TypeVar, in place of cloudpickle's ``random_id``."""
        return tuple(version_of(obj))


def _reduce_bytecode(code: CodeType) -> Any:
    return reduce_with_file_name(code) if has_source(code) else NotImplemented


def _reduce_module(module: ModuleType) -> Any:
    if goes_by_value(module):
        return ModuleType, (module.__name__,), used_part(module)
    return import_module, (module.__name__,)


def _reduce_text_file(file: io.TextIOWrapper) -> Any:
    """Refuse an open file. cloudpickle would turn it into a StringIO with the file's current contents."""
    if file in (sys.stdout, sys.stderr):  # cloudpickle would refuse an executor's streams, which have no mode.
        return getattr, (sys, "stdout" if file is sys.stdout else "stderr")
    raise TypeError("An open file cannot be replicated. Pass its path or its contents.")


def is_generator_manager(kind: type) -> bool:
    """Return whether this is the class of a ``@contextmanager`` or an ``@asynccontextmanager``, or a base of one."""
    return kind.__module__ == contextlib.__name__ and issubclass(kind, _DECORATING)


def _reduce_manager(manager: Any) -> Any:
    """Reduce a ``@contextmanager`` object that has not been entered, as when it is used as a decorator.

    Its generator cannot be pickled, so omit it. Unpickling recreates the generator by calling the function again.
    """
    attributes = dict(vars(manager))
    is_native = type(attributes.pop("gen", None)) in (GeneratorType, AsyncGeneratorType)
    function = attributes.get("func")  # Entering the context manager deletes this attribute.
    if not is_native or not (inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)):
        return NotImplemented
    return vars(copyreg)["__newobj__"], (type(manager),), attributes, None, None, _fill_manager


@stored("fill_manager")
def _fill_manager(manager: Any, attributes: dict[str, Any]) -> None:
    vars(manager).update(attributes)
    with contextlib.suppress(TypeError):  # A function in a cycle may lack its defaults yet. No decorator uses ``gen``.
        manager.gen = manager.func(*manager.args, **manager.kwds)


def _reduce_proxy(proxy: Any) -> Any:
    """Reduce a function that wrapt has decorated. cloudpickle alone would send it without its decorator."""
    if not goes_by_value(proxy):
        return proxy.__qualname__
    return reduce_function_proxy(proxy)


def _reduce_generator(generator: Any) -> Any:
    """Reduce a shared random generator to its location. Any other generator is pickled normally."""
    location = random_generators.location_of(generator)
    return NotImplemented if location is None else (resolve_name, (location,))


def _reduce_system_random(generator: SystemRandom) -> Any:
    """Reduce a ``SystemRandom``. It refuses to be pickled, and ``from secrets import choice`` refers to one."""
    return SystemRandom, (), vars(generator), None, None, set_attributes


_REDUCERS: dict[type, Callable[[Any], Any]] = {
    CellType: reduce_cell,
    CodeType: _reduce_bytecode,
    ModuleType: _reduce_module,
    cached_property: StateProperty.__reduce__,
    itertools.count: reduce_iterator,
    io.TextIOWrapper: _reduce_text_file,
    SystemRandom: _reduce_system_random,
}


def _reducer_of_rays_type(kind: type) -> Callable[[Any], Any] | None:
    """Return the reducer for Ray's remote functions, actor classes and actor handles, and None for other types.

    The types are recognized by their names, because an executor does not import Ray.
    """
    if remote_code.is_task_of_ray(kind):
        return ray_tasks.reduce_task
    if kind.__name__ == "ClientActorHandle" and kind.__module__.startswith("ray."):
        raise TypeError(NOT_BY_RAY_CLIENT)  # Actor handles of Ray Client (``ray://``) are not supported.
    if kind.__name__ in ("ActorHandle", "ActorMethod") and kind.__module__ == "ray.actor":
        return actor_handles.reduce_of_ray
    return None


def _settle_annotations(function: FunctionType) -> None:
    """Replace annotations that cannot be evaluated by their source text, since cloudpickle is about to read them."""
    try:
        _ = function.__annotations__
    except Exception:  # An annotation is any expression.
        function.__annotations__ = annotations_of(function)


def _with_annotations(cls: type, members: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes to pickle for a class, adding unevaluated lazy annotations, which cloudpickle omits."""
    if not HAS_LAZY_ANNOTATIONS:
        return members
    others = {name: member for name, member in members.items() if name not in OF_ANNOTATIONS}
    annotations = annotations_of(cls)
    return others | {"__annotations__": annotations} if annotations else others


class ValuePickler(CodePickler):
    """Pickles a value for another process.

    It caches the pickles of classes, since one class takes as long to pickle as a hundred instances.
    """

    #: The most recently pickled object. After an error, this is the culprit.
    last: Any = None
    #: Whether to accept every ``threading`` lock. By default, a lock is accepted only as a class attribute.
    allows_any_lock = False
    #: Returns the replicated objects that may be in the value. The reader gets handles to them.
    objects: Callable[[], Objects] = dict

    @override
    def reducer_override(self, obj: Any) -> Any:
        """Reduce an object for sending. A handle becomes its id, and a class's ``threading`` lock a new lock."""
        self.last = obj  # If pickling fails, this is the culprit.
        if identity(obj) in self._objects:  # A replicated object itself, such as ``self`` in a result.
            ensemble, info = self._objects[identity(obj)]
            # A reader outside the ensemble needs the object's methods too. Inside, the id (``target``) suffices.
            sent = info if type(self._objects) is DescribedObjects else info.target
            return _handle_of, (ensemble, sent, mark_of(info.target))  # Reference counting scans pickles for the mark.
        if issubclass(type(obj), Reference):
            return self._reduce_handle(obj)
        if issubclass(type(obj), Closed):  # A stored value that is still pickled. Its bytes are forwarded.
            return obj.reduce_to_send()
        is_lock = issubclass(type(obj), (thread_locks.Lock, thread_locks.RLock))
        if is_lock and (self.allows_any_lock or self._is_class_attribute(obj)):
            return thread_locks.reduce_as_new(obj)  # That a local thread holds it means nothing on a replica.
        return super().reducer_override(obj)

    def _record_handle(self, handle: Reference) -> None:
        if self.referred is not None:
            self.referred.append(handle)

    def _reduce_handle(self, handle: Reference) -> Any:
        self._record_handle(handle)
        ensemble, target = handle.concoord_reference()
        objects = self._objects
        sent = objects.describe(ensemble, target) if type(objects) is DescribedObjects else (ensemble, target)
        return _handle_of, (*sent, mark_of(target))

    def _is_class_attribute(self, obj: Any) -> bool:
        classes = (namespace for prefix, namespace in self._namespaces.items() if prefix.endswith("."))
        return any(value is obj for attributes in classes for value in attributes.values())

    @cached_property
    def _namespaces(self) -> dict[str, Mapping[str, Any]]:
        """The globals and class attributes in which sentinels are looked up, by the prefix of their names.

        The prefix is "module:" for globals, and "module:Class." for the attributes of a class.
        """
        return {}

    @override
    def _reduce_code(self, obj: Any) -> Any:
        """Reduce a by-value class to its version and cached pickle, which the reader skips if it has the class."""
        if obj is tagged:  # The function that resolves tags goes by name. This case and the next are only fast paths.
            return NotImplemented
        if (by_tag := reduce_tagged(obj)) is not None and tagged(*by_tag[1]) is obj:  # This package's own code.
            return by_tag
        if issubclass(type(obj), type):
            cached = _encoded_classes.get(obj)
            if cached is not None or goes_by_value(obj):
                version = version_of(obj)
                encoded = cached.pickled if cached is not None and cached.version is version else encode_class(obj)
                stand_in = self._class_stand_in(version, encoded)  # What to write for the class: normally ``encoded``.
                if stand_in is not None:  # None for a large class, which is pickled inline to share its helpers.
                    return _class_of, (tuple(version), stand_in)
        return self._reduce_in_full(obj)

    def _class_stand_in(self, version: Version, encoded: bytes) -> Any:
        """Return what to write for a class whose cached pickle is ``encoded``, or None to pickle the class again."""
        return encoded if len(encoded) <= _MAX_CACHED_CLASS_BYTES else None

    def _reduce_in_full(self, obj: Any) -> Any:
        """Reduce code without a cached pickle. Record its namespaces for ``_sentinel_name``, and attach its source."""
        if type(obj) is FunctionType and goes_by_value(obj):
            self._namespaces[f"{obj.__globals__.get('__name__')}:"] = obj.__globals__
        elif issubclass(type(obj), type) and goes_by_value(obj):
            self._namespaces.setdefault(f"{obj.__module__}:", getattr(sys.modules.get(obj.__module__), "__dict__", {}))
            self._namespaces[f"{name_of(obj)}."] = vars(obj)
        reduced = super()._reduce_code(obj)
        if copies_function(reduced) and (has_async_code(obj.__code__) or not _is_in_stdlib(obj)):
            return with_bytecode(reduced, with_source(obj.__code__))
        return reduced

    @override
    def _sentinel_name(self, sentinel: object) -> str | None:
        """Return the name that a sentinel was received with, or else the name of a variable that holds it."""
        if received_name := super()._sentinel_name(sentinel):
            return received_name
        for prefix, namespace in self._namespaces.items():
            for name, value in list(namespace.items()):
                if value is sentinel:
                    return prefix + name
        return None

    @cached_property
    def _objects(self) -> Objects:
        """The replicated objects, looked up on first use: most results contain only builtin values."""
        return self.objects()

    def persistent_id(self, obj: Any) -> bytearray | None:
        """Write a read-only array's memory as a writable copy. Pickle calls this hook for every object."""
        if type(obj) is pickle.PickleBuffer and memoryview(obj).readonly:  # An array from Ray's object store.
            return bytearray(obj.raw())
        return None


class _ClassPickler(ValuePickler):
    """Makes the pickle of a class, and so uses no cached pickles."""

    _reduce_code = ValuePickler._reduce_in_full


def _is_in_stdlib(function: FunctionType) -> bool:
    """Return whether a function's code is in the standard library, like the wrappers that its decorators make."""
    return str(function.__globals__.get("__name__")).partition(".")[0] in sys.stdlib_module_names


#: A class whose pickle is larger than this is not sent as a cached pickle. It is pickled together with the value, so
#: that helpers which it shares with other classes are written only once.
_MAX_CACHED_CLASS_BYTES = 1 << 16


class _EncodedClass(NamedTuple):
    version: Version
    pickled: bytes


#: The last result of ``encode_class`` for each class that is sent by value.
_encoded_classes: WeakKeyDictionary[type, _EncodedClass] = WeakKeyDictionary()


SENT_WITH_CLASS = (
    "A class is sent with all that it uses of your own modules. Pass the method just the values that it needs, or "
    f"create that object where it is used. {ADVICE_ON_HELPERS}"
)


def encode_class(cls: type) -> bytes:
    """Pickle the current state of a class, with all classes that it uses, to send it to another process.

    Pickling a class is slow, so the pickle is cached for ``ValuePickler``, which embeds it in each argument or result
    that uses the class. Raises TypeError, naming the attribute or global, if the class uses something unpicklable.
    """
    buffer = io.BytesIO()
    pickler = _ClassPickler(buffer)
    try:
        pickler.dump(cls)
    except MemoryError:
        raise
    except Exception as error:  # Whatever a user's type raises when it is pickled.
        # Prefer a culprit other than a lock, which is often just a part of a larger unpicklable value.
        culprit, cause = _fault_besides_locks(cls) or (pickler.last, error)
        raise decorator_error(cls, culprit) or TypeError(  # Blame a library's decorator if that holds the culprit.
            f"The class {cls.__qualname__} cannot go to replicas: {where_used(cls, culprit)}, which cannot be "
            f"pickled ({type(cause).__name__}: {text_of(cause)}). {SENT_WITH_CLASS}"
        ) from cause
    if goes_by_value(cls):
        _encoded_classes[cls] = _EncodedClass(version_of(cls), buffer.getvalue())
    return buffer.getvalue()


def _fault_besides_locks(cls: type) -> tuple[Any, Exception] | None:
    """Return (value, error) for an unpicklable value in a class, ignoring locks, or None if there is no such value.

    This picks the culprit for an error message. Blaming a lock, say inside a logging console, would suggest moving the
    console into an attribute, where locks are allowed. That misleads if the console has other unpicklable parts.
    """
    pickler = _ClassPickler(io.BytesIO())
    pickler.allows_any_lock = True
    try:
        pickler.dump(cls)
    except Exception as error:  # Whatever a user's type raises when it is pickled.
        return pickler.last, error
    return None


@stored("class_of")
def _class_of(version: tuple[Any, ...], encoded: bytes) -> type:
    """A placeholder for a class in a pickle. ``unpickling.Finder`` replaces this function."""
    raise pickle.UnpicklingError(f"{version[1]} is to be found by an ``Unpickler``, which knows other classes")


@stored("handle_of")
def _handle_of(ensemble: str, info: Any, _mark: str) -> Any:
    """A placeholder for a handle, given its ``ObjectInfo`` or just its target. ``unpickling.Finder`` replaces it."""
    raise pickle.UnpicklingError(f"a handle of {info} in {ensemble} is made by an ``Unpickler``")


_sentinels: dict[str, object] = {}
_sentinel_names: dict[object, str] = {}


@stored("sentinel")
def _sentinel(name: str) -> object:
    """Return the sentinel with this name. A sentinel has no state, so all state machines of a process may share it."""
    sentinel = _sentinels.setdefault(name, object())
    _sentinel_names[sentinel] = name
    return sentinel


def _is_plain(value: Any) -> bool:
    kind = type(value)
    return kind in PLAIN_TYPES or (kind is tuple and all(type(item) in PLAIN_TYPES for item in value))


class _NotBuiltin(Exception):
    pass


class _BuiltinPickler(pickle.Pickler):
    """Pickles numbers, strings and builtin containers of these without running Python code, and refuses all else."""

    def reducer_override(self, _: Any) -> NoReturn:
        raise _NotBuiltin


def builtin_pickle(value: Any) -> bytes | None:
    """Pickle a value that has only the simplest builtin types. Return None for any other value."""
    data, _ = builtin_pickle_and_memo(value)
    return data


def builtin_pickle_and_memo(value: Any) -> tuple[bytes | None, Any]:
    """Return ``builtin_pickle`` of a value, and the pickler's memo, which refers to each container in the pickle."""
    buffer = io.BytesIO()
    pickler = _BuiltinPickler(buffer, _PROTOCOL)
    try:
        pickler.dump(value)
    except (_NotBuiltin, RecursionError):
        return None, None
    return buffer.getvalue(), pickler.memo


class _TagPickler(pickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        by_tag = reduce_tagged(obj) if isinstance(obj, type) else None
        return by_tag or NotImplemented


def encode_internal(record: Any) -> bytes:
    """Pickle an internal record of this package, which contains no user values."""
    buffer = io.BytesIO()
    _TagPickler(buffer, _PROTOCOL).dump(record)
    return buffer.getvalue()


class _NeedsFullPickler(Exception):
    pass


#: A ``ValuePickler`` writes these as persistent ids, or lists them in ``referred``.
_FOR_FULL_PICKLER = Reference, Closed, ray_refs.ReplicatedRef, actor_handles.OwnedHandle


class _QuickPickler(pickle.Pickler):
    """Pickles as a given ``ValuePickler`` would, but refuses handles, refs and read-only arrays.

    It therefore needs no ``persistent_id``, which would run Python code for every number and string.
    """

    def __init__(self, file: io.BytesIO, full: ValuePickler) -> None:
        # A plain dict is searched by C code. cloudpickle's ChainMap would run Python code for every object.
        self.dispatch_table = {**copyreg.dispatch_table, **REDUCERS}
        super().__init__(file, _PROTOCOL, buffer_callback=_require_writable)
        self._full = full

    def reducer_override(self, obj: Any) -> Any:
        full = self._full
        kind = type(obj)
        if kind in full._ordinary and identity(obj) not in full._objects:
            return NotImplemented
        if isinstance(obj, _FOR_FULL_PICKLER) or kind in PAYLOAD_FIELDS or ray_refs.is_ref_of_ray(kind):
            raise _NeedsFullPickler
        return full.reducer_override(obj)


def _require_writable(buffer: pickle.PickleBuffer) -> bool:
    """Refuse a read-only buffer. For a writable buffer, return True so that pickle writes it in-band."""
    if memoryview(buffer).readonly:
        raise _NeedsFullPickler
    return True


def encode(
    value: Any,
    referred: list[Reference] | None = None,
    objects: Callable[[], Objects] = dict,
    pickler_class: type[ValuePickler] = ValuePickler,
) -> bytes:
    """Pickle a value, and append its handles and refs to ``referred``. Raises whatever pickling the value raises.

    ``objects`` returns the replicated objects that the value may contain. The reader gets handles to them. Picklers are
    tried from fastest to most general, and each bails out on a value that it cannot handle.
    """
    if _is_plain(value):
        return pickle.dumps(value, _PROTOCOL)
    if (data := builtin_pickle(value)) is not None:
        return data
    buffer = io.BytesIO()
    pickler = pickler_class(buffer)
    pickler.referred = referred
    pickler.objects = objects
    with contextlib.suppress(_NeedsFullPickler, RecursionError):  # The full pickler reports excessive nesting.
        _QuickPickler(buffer, pickler).dump(value)  # It has no per-value hook, so refuses handles and refs.
        return buffer.getvalue()
    buffer.seek(0)
    buffer.truncate()
    pickler.dump(value)
    return buffer.getvalue()


def builtin_base(cls: type[BaseException]) -> Any:
    """Return the first builtin class in an exception class's MRO."""
    return next(base for base in cls.__mro__ if base.__module__ == "builtins")


def _is_plain_group(error: BaseException) -> bool:
    """Return whether this is a builtin exception group that was created from a list."""
    kind = type(error)
    is_group = kind.__module__ == "builtins" and kind.__name__.endswith("ExceptionGroup")
    return is_group and list(map(type, error.args)) == [str, list]


def _needs_rebuilding(cls: type[BaseException]) -> bool:
    """Return whether plain pickle would rebuild an exception by calling a non-builtin class with its ``args``."""
    builtin = builtin_base(cls)
    if builtin is cls or cls in copyreg.dispatch_table:
        return False
    return (cls.__reduce__, cls.__reduce_ex__) == (builtin.__reduce__, builtin.__reduce_ex__)


@stored("rebuild_error")
def rebuild_error(cls: type[BaseException], args: tuple[Any, ...]) -> BaseException:
    """Create an exception without calling the ``__init__`` of any non-builtin class."""
    builtin = builtin_base(cls)
    try:
        error: BaseException = builtin.__new__(cls, *args)
        builtin.__init__(error, *args)
    except TypeError:  # A base such as UnicodeDecodeError, which requires its own arguments.
        error = Exception.__new__(cls)
        error.args = args
    return error
