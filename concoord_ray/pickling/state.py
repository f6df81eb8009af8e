"""Pickle replicated state, and find the attribute that cannot be pickled or unpickled.

Creating an object fails if a snapshot could not hold it (``check``). If a method later adds something unpicklable, the
snapshot fails with an error that names the object and the attribute (``failure``).

As with every pickle, a snapshot loses the traceback and context of an exception. A user's ``__getstate__`` must change
nothing, since not every replica takes snapshots.
"""

from __future__ import annotations

import contextlib
import copyreg
import gc
import pickle
import sys
import traceback
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from types import FunctionType
from typing import Any, NamedTuple

from typing_extensions import override

from concoord_ray import coroutines
from concoord_ray.coroutines.source import has_async_code, is_imported
from concoord_ray.pickling import thread_locks
from concoord_ray.pickling.aliasing import Memories, reducers
from concoord_ray.pickling.class_resolution import ClassTable
from concoord_ray.pickling.cloudpickle_private import REDUCERS, copies_function, with_bytecode
from concoord_ray.pickling.code_versions import Version, fields_of, sent_version
from concoord_ray.pickling.digest import PLAIN
from concoord_ray.pickling.paths import came_by_value, parts_of, path_to, variables_used_by
from concoord_ray.pickling.tracebacks import with_source
from concoord_ray.pickling.values import SENT_WITH_CLASS, CodePickler, Unpickler
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.runtime.safe_repr import identity, summary_of, type_name
from concoord_ray.runtime.stack_and_memory_limits import or_nothing

_OURS = __name__.partition(".")[0] + "."
#: The search for a part that cannot be unpickled goes so deep, and tries so many parts at each level.
_SEARCHED_LEVELS = 5
_SEARCHED_PARTS = 200

#: The methods that unpickling may call on any object.
_RESTORING = (
    "__getattr__",
    "__getattribute__",
    "__hash__",
    "__new__",
    "__reduce__",
    "__reduce_ex__",
    "__setattr__",
    "__setstate__",
)
#: The methods that unpickling calls to fill a container.
_FILLING = ("__setitem__", "append", "extend")
#: The methods that unpickling calls if it creates an object by calling its class.
_CALLED = ("__init__", "__call__", "__prepare__")
_IN_PYTHON = (FunctionType, classmethod, staticmethod)
_KNOWN_PACKAGES = frozenset({*sys.stdlib_module_names, "cloudpickle", "msgspec", __name__.partition(".")[0]})


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """Disable garbage collection. Pickling makes little garbage, but collections would dominate its time."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class StatePickler(CodePickler):
    """Pickles replicated state. It is fast enough for a million objects, and preserves the sharing of memory."""

    _is_state = True

    def __init__(self, file: Any) -> None:
        # A plain dict is searched by C code. cloudpickle's ChainMap would run Python code for every object.
        self.dispatch_table = {**copyreg.dispatch_table, **REDUCERS, **reducers(), **thread_locks.STATE_REDUCERS}
        self._memories = Memories()
        super().__init__(file)

    @override
    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if kind in self._ordinary:
            return NotImplemented
        if kind is FunctionType and (by_name := coroutines.reducer_of(obj)) is not None:
            return by_name(obj)
        reduced = super().reducer_override(obj)
        if kind not in self.dispatch_table:
            reducer = self._memories.reducer_of(kind) or coroutines.reducer_of(obj)
            if reducer is not None:
                self.dispatch_table[kind] = reducer
        return reduced

    @override
    def _reduce_code(self, obj: Any) -> Any:
        reduced = super()._reduce_code(obj)
        # This process has imported the function, but stores it by value. So the one that restores it has no file.
        if copies_function(reduced) and is_imported(obj.__globals__) and has_async_code(obj.__code__):
            return with_bytecode(reduced, with_source(obj.__code__))
        return reduced

    @override
    def _class_id(self, obj: Any, drawn: Any) -> Any:
        """Return the ``Version`` that a class arrived with, as a tuple.

        A class that a method has created did not arrive with one. It is unique, so its id is the random id ``drawn``.
        """
        return tuple(sent_version(obj) or Version(drawn, "", (), fields_of(obj)))


class DroppingPickler(StatePickler):
    """Writes None in place of each value that has no data to pickle, such as a generator or a file.

    Any other error is raised as usual. This class must come first among the bases of a pickler.
    """

    def __init__(self, dropped: list[type], *arguments: Any) -> None:
        """The types of the dropped values are appended to ``dropped``. ``arguments`` go to the next base class."""
        super().__init__(*arguments)
        self._dropped = dropped

    @override
    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        try:
            reduced = super().reducer_override(obj)
            if reduced is not NotImplemented or issubclass(kind, (type, FunctionType)):
                return reduced
            reducer = self.dispatch_table.get(kind)
            return obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL) if reducer is None else reducer(obj)
        except TypeError as error:
            # If the error names another type, only a part of the value is at fault, and the rest is data to keep.
            is_refused = f"{kind.__name__}' " in (text := summary_of(error)) and "cannot pickle" in text
            if (is_refused or kind.__module__ in ("builtins", "_io")) and self._may_drop(obj):
                self._dropped.append(kind)
                return type(None), ()
            raise

    def _may_drop(self, obj: Any) -> bool:
        return True


def named(info: ObjectInfo) -> str:
    """Return the class, id and name of an object, for errors."""
    return f"{info.class_name}, object {info.object_id}" + (f" called {info.name!r}" if info.name else "")


def failure(
    error: BaseException, objects: list[tuple[ObjectInfo, Any]], timers: Iterable[tuple[ObjectInfo, Any]] = ()
) -> SnapshotFailed:
    """Return the error for a group that cannot be pickled. It names the object at fault, or else the first object.

    ``timers`` has the pending timers of each object. Instances of this package's classes, and then the timers, are
    searched only if the rest of the objects' state can be pickled.
    """
    where = raised_in(error)
    others = by_identity(instance for _, instance in objects)
    found = chain(
        ((info, fault_of(instance, others)) for info, instance in objects),
        ((info, fault_of(instance, others, has_ours=True)) for info, instance in objects),
        ((info, fault_of(each, others, has_ours=True, place="a value of a pending timer")) for info, each in timers),
    )
    for info, fault in found:
        if fault is not None:
            text = f"Pickling has failed because of {named(info)}: {fault.text}{where}"
            return SnapshotFailed(text, info.object_id, info.class_name, fault.path)
    info = objects[0][0]
    text = f"Pickling has failed because of {named(info)}: {summary_of(error)}{where}"
    return SnapshotFailed(text, info.object_id, info.class_name)


class Fault(NamedTuple):
    """The reason why an object cannot be in a snapshot. It is the same on every replica, unless ``is_depth`` is set."""

    text: str
    #: The path from the object to the value that cannot be pickled, as in ``self.jobs[3].lock``.
    path: str = "self"
    #: The object is nested too deeply for Python's stack. That depends on how much stack the replica has in use.
    is_depth: bool = False


def check(instance: Any, given: dict[int, Any]) -> None:
    """Raise TypeError if a new or upgraded object cannot be pickled or unpickled, as snapshots require.

    ``given`` has, by identity, other replicated objects that ``instance`` may refer to, such as those in its
    constructor's arguments. They are not checked. An object that is merely nested too deeply is accepted (see
    ``Fault.is_depth``).
    """
    fault = fault_of(instance, given)
    if fault is not None and not fault.is_depth:
        text = (
            f"{fault.text}. The attributes of a replicated object must be picklable, for its snapshots; a __getstate__ "
            f"can leave some out."
        )
        raise TypeError(text)


def by_identity(instances: Iterable[Any]) -> dict[int, Any]:
    """Return a dict of the instances by their identity, which is the form that ``fault_of`` takes."""
    return {identity(instance): instance for instance in instances}


@without_collections()
def fault_of(instance: Any, others: dict[int, Any], *, has_ours: bool = False, place: str = "") -> Fault | None:
    """Return why an object cannot be pickled or unpickled, or None if it can.

    The object is pickled alone. The check skips the replicated objects in ``others``, and classes that were sent by
    value. Without ``has_ours`` it also skips instances of this package's classes, which can be pickled unless a user
    has put something unpicklable into them. So the cost of creating an object does not depend on the size of the
    objects that it was given. If ``place`` is given, the ``Fault`` shows that text instead of the path to the
    unpicklable value.
    """
    file = ChunkedBytes()
    pickler = _Excerpt(file, instance, others, has_ours=has_ours)
    try:
        pickler.dump(instance)
    except MemoryError:
        raise
    except BaseException as error:  # User code may raise anything.
        if is_too_deep(error):
            return Fault("self is nested too deeply", is_depth=True)
        path = place or path_to(instance, pickler.last)
        return Fault(f"{path} ({type_name(type(pickler.last))}) cannot be pickled: {summary_of(error)}", path)
    try:
        pickler.load(file)
    except MemoryError:
        raise
    except BaseException as error:  # User code, as above.
        path, culprit = _unloadable_part(instance, others, has_ours=has_ours)
        text = f"{place or path} ({type_name(type(culprit))}) can be pickled, but not unpickled: {summary_of(error)}"
        if culprit is instance:
            text += "; look at __getattr__, __hash__, __init__, __reduce__ and __setstate__ of its attributes"
        return Fault(text, place or path)
    return None


def _unloadable_part(instance: Any, others: dict[int, Any], *, has_ours: bool) -> tuple[str, Any]:
    """Return the path to the part of an object that cannot be unpickled, and that part. It may be the object itself.

    The search stops at an object of a library, such as a progress bar, whose insides would mean nothing to its user.
    """
    path = "self"
    culprit = instance
    for _ in range(_SEARCHED_LEVELS):
        others = others | by_identity([culprit])  # Otherwise a part that refers back to it would fail too.
        parts = islice(_parts_to_try(culprit, others), _SEARCHED_PARTS)
        found = next(((name, part) for name, part in parts if _fails_to_load(part, others, has_ours=has_ours)), None)
        if found is None:
            break
        accessor, culprit = found
        path += accessor
        if not came_by_value(type(culprit)) and not _is_known(type(culprit).__module__):
            break
    return path, culprit


def _parts_to_try(parent: Any, others: dict[int, Any]) -> Iterator[tuple[str, Any]]:
    for accessor, part in parts_of(parent):
        if identity(part) not in others and identity(type(part)) not in PLAIN:
            yield accessor, part


def _fails_to_load(value: Any, others: dict[int, Any], *, has_ours: bool = False) -> bool:
    """Return whether a value can be pickled alone, but not unpickled."""
    file = ChunkedBytes()
    pickler = _Excerpt(file, value, others, has_ours=has_ours)
    is_pickled = False
    try:
        pickler.dump(value)
        is_pickled = True
        pickler.load(file)
    except MemoryError:
        raise
    except BaseException:  # User code may raise anything.
        return is_pickled
    return False


def unloadable_variable(cls: type) -> TypeError | None:
    """Return an error that names a variable of a class that can be pickled, but not unpickled; None if it has none."""
    for variable in variables_used_by(cls):
        if not isinstance(variable.value, (type, *_IN_PYTHON)) and _fails_to_load(variable.value, {}):
            return TypeError(
                f"The class {cls.__qualname__} cannot go to replicas: {variable.description} is a "
                f"{type_name(type(variable.value))}, which can be pickled, but not unpickled. {SENT_WITH_CLASS}"
            )
    return None


class _LimitedBytes(ChunkedBytes):
    """Chunked bytes that raise _TooLarge beyond a limit."""

    __slots__ = ("_limit",)

    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit

    @override
    def write(self, data: bytes | bytearray | memoryview) -> int:
        if len(self) + memoryview(data).nbytes > self._limit:  # A large array comes as a buffer without a length.
            raise _TooLarge
        return super().write(data)


class _TooLarge(Exception):
    pass


@without_collections()
def size_of(instance: Any, others: dict[int, Any], limit: int) -> int | None:
    """Return the size of an object in a snapshot, without the objects in ``others``; None if it is above ``limit``."""
    file = _LimitedBytes(limit)
    try:
        _Excerpt(file, instance, others, has_ours=True).dump(instance)
    except _TooLarge:
        return None
    return len(file)


def reaches(value: Any, is_meant: Callable[[Any], bool]) -> bool:
    """Return whether the pickle of a value has an object for which ``is_meant`` is true, or would before it fails."""
    pickler = _Excerpt(ChunkedBytes(), value, {}, has_ours=True)
    or_nothing(pickler.dump, value)
    return any(is_meant(each) for _, each in pickler.memo.copy().values())


def is_too_deep(error: BaseException | None) -> bool:
    """Return whether pickling failed at Python's recursion limit."""
    return isinstance(error, pickle.PicklingError) and isinstance(error.__cause__, RecursionError)


class _Excerpt(StatePickler):
    """Pickles one object, and leaves out the replicated objects in ``others`` and the classes sent by value."""

    def __init__(self, file: ChunkedBytes, instance: Any, others: dict[int, Any], *, has_ours: bool = False) -> None:
        """Instances of this package's classes are left out too, unless ``has_ours`` is set."""
        super().__init__(file)
        self._has_ours = has_ours
        #: The objects that were left out.
        self.cut: list[Any] = []
        #: The object that was pickled last. After an error it is the one at fault.
        self.last: Any = None
        self._instance = instance
        self._others = others

    @override
    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if identity(obj) in self._others:
            is_elsewhere = obj is not self._instance
        elif kind in self._ordinary:
            is_elsewhere = False
        elif issubclass(kind, type):
            is_elsewhere = came_by_value(obj)
        else:
            is_elsewhere = not self._has_ours and type_name(kind).startswith(_OURS)
        if is_elsewhere:
            self.cut.append(obj)
            return _cut, (len(self.cut) - 1,)
        self.last = obj
        return super().reducer_override(obj)

    def load(self, file: ChunkedBytes) -> None:
        """Unpickle what was written to ``file``, to see whether that raises."""
        Unpickler(file.reader(), {**ClassTable({}).makers(), (__name__, _cut.__name__): self.cut.__getitem__}).load()


def _cut(index: int) -> Any:
    raise pickle.UnpicklingError(f"part {index} is stored separately, and cannot be unpickled alone")


def runs_to_restore(obj: Any) -> bool:
    """Return whether unpickling this object, or any other of its type, runs user code.

    If the state has such an object, each new snapshot is unpickled once as a test: the log is truncated after a
    snapshot, so the snapshot must be loadable. Loading may still fail on another node that lacks a file or a module.
    The error then names the object and the code that raised.

    User code is all code that is neither Python's nor ours, whether it was sent or installed. Installed C code is
    trusted, because arrays are common and large, and can be unpickled. User code can run even for a class that does not
    define how it is pickled:

    - A subclass of ``dict``, ``list`` or ``deque`` gets its items through its own methods, before it has its
      attributes.
    - A subclass of ``set`` or ``Counter`` is created by calling the class.
    - A class is created by its metaclass.
    """
    kind: Any = type(obj)
    names = set(_RESTORING)
    is_class = issubclass(kind, type)
    if is_class or (kind.__reduce__, kind.__reduce_ex__) != (object.__reduce__, object.__reduce_ex__):
        names.update(_CALLED)
    if issubclass(kind, (list, dict, deque)):
        names.update(_FILLING)
    if is_class and any(_is_users(base, "__init_subclass__") for base in type.mro(obj)[1:]):
        return True
    return any(_is_users(base, name) for base in kind.__mro__ for name in names)


def raised_in(error: BaseException) -> str:
    """Return " (raised in function of file)" if user code raised an error, and "" if Python's code or ours did."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not frames or _is_known(frames[-1].f_globals.get("__name__")):
        return ""
    code = frames[-1].f_code
    return f" (raised in {getattr(code, 'co_qualname', code.co_name)} of {code.co_filename})"


def _is_users(base: type, name: str) -> bool:
    """Return whether a class defines a method itself, rather than inheriting it, and the method is user code."""
    method = vars(base).get(name)
    if method is None:
        return False
    return came_by_value(base) or (isinstance(method, _IN_PYTHON) and not _is_known(vars(base).get("__module__")))


def _is_known(module: object) -> bool:
    """Return whether a module belongs to Python, to this package, or to a package that we pickle with."""
    return not isinstance(module, str) or (module.partition(".")[0] in _KNOWN_PACKAGES and module != "__main__")
