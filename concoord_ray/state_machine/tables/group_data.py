"""Pickle and unpickle the data of one group, without its code.

The data are a series of pickles that share one memo:

1. (instances by object id, guard queues by object id, targets of inbound references), and then the
   ``Record.caches`` and the ``Record.tasks`` by object id, if there are any;
2. any number of (object, attributes), if ``_OutOfOrder`` wrote the data;
3. the instances of deleted objects that are still referred to, by object id;
4. the layouts of the sets in all of these (``pickling.set_layouts``).

Where the data refer to code, they contain (id of the ``Code``, reference). The things that can be referred to in this
way are the **exports** of the ``Code``. A reference is one of:

- ``("class", version id, "module:Class", fields)``
- ``("part", name)``: a function, or the value of a variable; see ``user_code.Parts``
- ``("globals", name)``: the globals of a function that a method has created

**A cache never makes pickling fail.** A cache of ``functools`` refuses a result that cannot be pickled, but it tries
only the beginning of a large one, and a method may change a result later. So a group that cannot be pickled is *swept*:
its caches lose such results. Replicas take snapshots at different slots, and a result may be random or changed by
calls. So a snapshot that has swept the cache of a function is not kept, and a fault record has all replicas sweep at
one slot. That would never end for a ``cached_property``, or a cache that a method has made, since each new instance
brings another. What a snapshot cannot hold of those is just left out, as by a ``__getstate__``.
"""

from __future__ import annotations

import copyreg
import marshal
import pickle
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import cached_property, lru_cache, partial
from types import CodeType, FunctionType, MethodType
from typing import Any, NamedTuple, NoReturn, TypeVar

import msgspec
from typing_extensions import override

from concoord_ray import coroutines
from concoord_ray.errors import StorageError
from concoord_ray.pickling.class_resolution import ClassTable
from concoord_ray.pickling.cloudpickle_private import copies_function, with_globals
from concoord_ray.pickling.code_versions import PYTHON, LruCache, OtherPython
from concoord_ray.pickling.function_caches import CommandCache
from concoord_ray.pickling.set_layouts import SetRecorder, load_layouts
from concoord_ray.pickling.state import DroppingPickler, StatePickler, runs_to_restore
from concoord_ray.pickling.trial_pickling import fault_of, is_too_deep, pickle_contains, size_of, snapshot_failure
from concoord_ray.pickling.unpickling import Makers, Unpickler
from concoord_ray.protocol.chunks import ChunkedBytes, ChunkedReader
from concoord_ray.protocol.clocks import Clocks
from concoord_ray.protocol.commands import FaultKind
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.class_members import find_definition
from concoord_ray.runtime.context import Alarm, CallContext, Effects, KeepsTimes, Primitive, Waiter, entered
from concoord_ray.runtime.guards import GuardQueue
from concoord_ray.runtime.read_only_effects import ReadOnlyEffects
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.stack_and_memory_limits import deep_stack, or_nothing
from concoord_ray.state_machine.tables.groups import Group, Record, object_id_of
from concoord_ray.state_machine.tables.user_code import Code, Exports, Library, StoredCode, state_in_code, whole_digest

Reference = tuple[Any, ...]
#: Maps the identity of each exported class, function or variable to (id of its ``Code``, reference).
_Exports = dict[int, tuple[bytes, Reference]]
_NEW: Any = vars(copyreg)["__newobj__"]
_T = TypeVar("_T")


class Loaded(NamedTuple):
    """The unpickled data of a group."""

    #: By object id, including deleted objects.
    instances: dict[int, Any]
    #: The guard queues by object id, for the objects in which calls wait for a ``@when`` guard.
    guards: dict[int, GuardQueue]
    targets: list[Any]
    caches: dict[int, Any]
    tasks: dict[int, coroutines.Tasks]


class Reached(NamedTuple):
    """The replicated objects, primitives and classes that some objects of a group refer to, even indirectly."""

    objects: set[int]
    #: The ids of the objects whose primitives were reached.
    through_primitives: set[int]
    #: The classes that are not in the group's code.
    classes: list[type]


@stored("supplied")
def _supplied(what: str, *args: Any) -> Any:
    """Stand in, inside a pickle, for a value that is stored elsewhere, such as a class.

    This function never runs: a ``Reader`` replaces it by ``Reader._supply``.
    """
    raise pickle.UnpicklingError(f"only a ``Reader`` can supply the {what}")


@stored("bound")
def _bound(instance: Any, name: str) -> MethodType:
    """Restore a bound method by its name, so that it runs the new code after an upgrade."""
    function = getattr(type(instance), name, None)
    return MethodType(function if callable(function) else partial(_removed, name), instance)


@stored("removed")
def _removed(name: str, instance: Any, /, *_: Any, **__: Any) -> NoReturn:
    raise AttributeError(f"an upgrade has removed the method {name!r} of {type(instance).__name__}")


def removed_method(callback: Any) -> str:
    """Return the name of the method that a callback calls if an upgrade has removed that method, else ""."""
    while type(callback) in (MethodType, partial):
        if type(callback) is partial and callback.func is _removed:
            return str(callback.args[0])
        callback = callback.__func__ if type(callback) is MethodType else callback.func
    return ""


class _Output:
    """The output file of a pickler, reused for one group after another.

    Each write updates the executor's marker in shared memory, so that the replica does not mistake slow pickling for a
    hang.
    """

    def __init__(self) -> None:
        self.data = ChunkedBytes()
        self.object_id = 0

    def write(self, chunk: bytes) -> int:
        mark(self.object_id, "__getstate__", FaultKind.PICKLING)
        return self.data.write(chunk)


class _Input(ChunkedReader):
    """The input file of an unpickler.

    Each large read updates the executor's marker in shared memory, which restarts the replica's timeout for hangs.
    """

    __slots__ = ("object_id",)
    object_id: int

    @override
    def read(self, size: int, /) -> bytes:
        if size > 8:  # Not the first bytes of a frame.
            mark(self.object_id, "__setstate__")
        return super().read(size)


class _DataPickler(StatePickler):
    """Pickles the data of one group after another.

    The classes, functions and variables in ``exports`` belong to the code, so only references to them are written.
    """

    def __init__(self, writer: Writer) -> None:
        self._output = _Output()
        self._sets = SetRecorder()
        self.persistent_id = self._hook_for_every_value()
        super().__init__(self._output)
        self._writer = writer
        self._runs_to_restore: dict[type, bool] = {}
        #: The functions and classes that are pickled by name, by identity, each with its ``__reduce__`` tuple.
        self.by_name: dict[int, tuple[Any, Any]] = {}
        #: The records of the group's objects, and the ids of its deleted objects, by the identity of their instances.
        self._records: dict[int, Record] = {}
        self._deleted: dict[int, int] = {}
        self.exports: _Exports = {}
        #: Whether unpickling the most recently written data runs user code.
        self.restores_itself = False
        #: The replicated objects, including deleted ones, that the most recently written data contain, by object id.
        self.reached: dict[int, Any] = {}
        #: The ids of the objects whose primitives the most recently written data contain.
        self.through_primitives: set[int] = set()
        self.classes: list[type] = []

    def _hook_for_every_value(self) -> Callable[[Any], Any]:
        return self._sets.note

    def write(self, group: Group, value: Any) -> ChunkedBytes:
        """Pickle ``value``, and then the deleted objects of ``group`` that it refers to."""
        self._output.data, self._output.object_id = ChunkedBytes(), next(iter(group.objects))
        self._records = {identity(record.instance): record for record in group.objects.values()}
        alive = {object_id: each.instance() for object_id, each in group.deleted.items()}
        self._deleted = {identity(instance): object_id for object_id, instance in alive.items()}
        self.restores_itself = False
        self.reached = {}
        self.through_primitives = set()
        try:
            self.dump(value)
            self.dump({object_id: self.reached[object_id] for object_id in alive if object_id in self.reached})
            self._sets.dump_layouts(self)
        finally:
            self._sets.clear()
            self.memo: Any = {}  # ``clear_memo`` would take as long as for the largest group so far.
            self._memories.clear()
        return self._output.data

    @override
    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        at = identity(obj)
        if at in self.by_name:
            return self.by_name[at][1]
        if at in self.exports:
            return _supplied, ("code", *self._reference(at))
        if obj is self._writer.effects:
            return _supplied, ("effects",)
        if kind is CodeType:
            return _supplied, ("bytecode", self._writer.bytecode.get(at, obj.co_name), PYTHON, marshal.dumps(obj))
        if kind is MethodType and type(obj.__func__) is FunctionType:
            if find_definition(type(obj.__self__).__mro__, obj.__name__)[1] is obj.__func__:
                return _bound, (obj.__self__, obj.__name__)
        elif issubclass(kind, (type, FunctionType)):
            return self._reduce_function_or_class(obj)
        elif issubclass(kind, Primitive):
            self.through_primitives.add(obj.object_id)
        if kind not in self._runs_to_restore:
            self._runs_to_restore[kind] = runs_to_restore(obj)
        self.restores_itself |= self._runs_to_restore[kind]
        reduced = NotImplemented if kind in self._ordinary else super().reducer_override(obj)
        if at in self._deleted:
            self.reached[self._deleted[at]] = obj
        elif at in self._records:
            self.reached[self._records[at].info.object_id] = obj
            if reduced is NotImplemented and kind not in self.dispatch_table:
                return _reduce_object(self._records[at])
        return reduced

    def _reference(self, at: int) -> tuple[bytes, Reference]:
        code_id, (kind, name, *_) = self.exports[at]
        if kind == "part":
            self._writer.referred[code_id][name] = None
        return self.exports[at]

    def _reduce_function_or_class(self, obj: Any) -> Any:
        reduced = super().reducer_override(obj)
        if type(obj) is not FunctionType:
            self.classes.append(obj)
        elif copies_function(reduced) and identity(obj.__globals__) in self.exports:
            # A function that a method has created keeps sharing the method's globals.
            reduced = with_globals(reduced, _Globals(*self.exports[identity(obj.__globals__)]))
        if reduced is NotImplemented or len(reduced) == 2:
            self.by_name[identity(obj)] = obj, reduced
        else:
            self.restores_itself |= runs_to_restore(obj)
        return reduced


class _Globals(NamedTuple):
    """Pickles as a reference to a dict of globals in a ``Code``."""

    code_id: bytes
    reference: Reference

    def __reduce__(self) -> Any:
        return _supplied, ("code", *self)


def _reduce_object(record: Record) -> Any:
    """Reduce a replicated object without naming its class.

    An upgrade can then change the class of this object, while other objects of the same class keep theirs.
    """
    reduced = record.instance.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    make, args, *state = reduced
    whose = record.info.object_id, record.code.id
    if make is _NEW and args[0] is record.code.cls:
        return _supplied, ("new", *whose, *args[1:]), *state
    return (_supplied, ("call", *whose, *args), *state) if make is record.code.cls else reduced


class _CollectionPickler(_DataPickler):
    """A ``_DataPickler`` that also writes references to lists, dicts and sets that belong to the code.

    ``reducer_override`` never sees these types, so this class uses ``persistent_id``, which is three times as slow.
    """

    @override
    def _hook_for_every_value(self) -> Callable[[Any], Any]:
        return self._refer_or_note

    def _refer_or_note(self, obj: Any) -> Any:
        return self._reference(identity(obj)) if identity(obj) in self.exports else self._sets.note(obj)


class _OutOfOrder(_CollectionPickler):
    """Pickles all instances first and their attributes later, except for instances that define how they are restored.

    Pickle normally recurses, and sets an object's attributes only after it has restored everything that they refer to.
    That fails in two cases. A linked list of a few hundred items exceeds Python's stack. And if two objects with their
    own ``__hash__`` are each a key in a dict of the other, one is hashed before it has its attributes.

    This pickler handles both, but is several times slower. It writes the attributes as further pickles of (object,
    state). An instance with its own ``__hash__`` gets its hashable attributes at once, since the hash may need them.
    """

    def __init__(self, writer: Writer) -> None:
        super().__init__(writer)
        self._later: deque[tuple[Any, Any]] = deque()

    def dump(self, obj: Any) -> None:
        self._later.clear()  # The last attempt may have failed.
        super().dump(obj)
        while self._later:
            super().dump(self._later.popleft())

    @override
    def reducer_override(self, obj: Any) -> Any:
        reduced = super().reducer_override(obj)
        kind: Any = type(obj)
        is_member = identity(obj) in self._records
        if (reduced is not NotImplemented and not is_member) or not self._can_wait(kind):
            return reduced
        make, args, state, *contents = reduced if is_member else obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        if state is None:
            return reduced
        self._later.append((obj, state))
        now = None if kind.__hash__ in (object.__hash__, None) else _hashable(state)
        return make, args, now, *contents

    def _can_wait(self, kind: Any) -> bool:
        if issubclass(kind, (type, FunctionType)) or kind in self.dispatch_table or hasattr(kind, "__setstate__"):
            return False
        return (kind.__reduce__, kind.__reduce_ex__) == (object.__reduce__, object.__reduce_ex__)


def _halves(state: Any) -> tuple[Any, Any]:
    """Split a pickled state into its ``__dict__`` part and its ``__slots__`` part. A missing part is None."""
    return state if isinstance(state, tuple) else (state, None)


def _hashable(state: Any) -> Any:
    attributes, slots = (
        {name: value for name, value in (half or {}).items() if type(value).__hash__ is not None}
        for half in _halves(state)
    )
    return attributes or None, slots


def fill(obj: Any, state: Any) -> None:
    """Set an object's state as pickle does."""
    attributes, slots = _halves(state)
    if attributes:
        vars(obj).update(attributes)
    for name, value in (slots or {}).items():
        setattr(obj, name, value)


class _StoredCodePickler(StatePickler):
    """Pickles a ``Code``.

    Raises TypeError if the code refers to a group's state, because a restore would turn that reference into a separate
    copy.
    """

    def __init__(self, file: ChunkedBytes, is_of_group: Callable[[Any], bool]) -> None:
        self._sets = SetRecorder()
        self.persistent_id = self._sets.note
        super().__init__(file)
        self.restores_itself = False
        self._is_of_group = is_of_group

    def write(self, code: Code) -> None:
        """Write what ``Library.load`` reads."""
        self.dump((code.cls, list(code.classes.values())))
        self._sets.dump_layouts(self)

    @override
    def reducer_override(self, obj: Any) -> Any:
        if self._is_of_group(obj):
            raise state_in_code("a class attribute or global", obj)
        if type(obj) not in self._ordinary:
            self.restores_itself = self.restores_itself or runs_to_restore(obj)
        return super().reducer_override(obj)


class _DroppingData(DroppingPickler, _OutOfOrder):
    """Pickles as much of a group's data as can be pickled."""

    @override
    def _may_drop(self, obj: Any) -> bool:
        return identity(obj) not in self._records


class _DroppingCode(DroppingPickler, _StoredCodePickler):
    """Pickles as much of a ``Code`` as can be pickled."""


class _Sweeper(_OutOfOrder):
    """Goes through values as a snapshot does, and drops from each cache that it meets what no snapshot can hold."""

    def __init__(self, writer: Writer) -> None:
        super().__init__(writer)
        self.has_dropped = False

    @override
    def reducer_override(self, obj: Any) -> Any:
        kind: Any = type(obj)
        if kind is CommandCache:
            self._writer.caches.setdefault(obj.version, {})[obj] = None
            self.sweep(obj.version, obj.entries, is_in_code=obj.version is not None)
        elif kind is LruCache and self._drops(obj):  # Python's own cache can only be cleared as a whole.
            obj.cache_clear()
        elif place := coroutines.drop_unpicklable(obj, self._drops):
            self._writer.swept[self._output.object_id] = place
        for name in _cached_properties(kind):
            if self._drops(getattr(obj, "__dict__", {}).get(name)):
                del vars(obj)[name]
        return super().reducer_override(obj)

    def sweep(self, version: bytes | None, entries: dict[Any, Any], *, is_in_code: bool = False) -> None:
        """Sweep results of the caches that have this version. It is mostly enough to try them all at once."""
        items = list(entries.items())
        drops = partial(self._drops, is_in_code=is_in_code)
        is_faulty = fault_of(items, self._records) or (is_in_code and pickle_contains(items, self._writer.is_state))
        for key, _ in filter(drops, items) if is_faulty else ():
            del entries[key]
            for cache in () if version is None else self._writer.caches[version]:
                cache.was_swept = True
                self._writer.swept[self._output.object_id] = getattr(cache, "__qualname__", "A function")

    def _drops(self, value: Any, *, is_in_code: bool = False) -> bool:
        mark(self._output.object_id, "__getstate__", FaultKind.PICKLING)
        drops = (fault := fault_of([value], self._records)) is not None and not fault.is_depth
        drops = drops or (is_in_code and pickle_contains(value, self._writer.is_state))
        self.has_dropped |= drops
        return drops


@lru_cache
def _cached_properties(cls: type) -> list[str]:
    return [name for base in cls.__mro__ for name, it in vars(base).items() if issubclass(type(it), cached_property)]


class Writer:
    """Pickles the data of loaded groups, and then their code. No command may be executed while a writer is in use.

    With ``drops=True``, a method writes None in place of values such as generators, instead of failing. It then skips
    the check that the result can be unpickled.
    """

    def __init__(self, library: Library, effects: Effects) -> None:
        self.effects = effects
        #: The names of the functions and variables that the data refer to, by the id of their ``Code``.
        self.referred: dict[bytes, dict[str, None]] = {}
        #: The name that ``Parts`` gives to each bytecode object, by identity.
        self.bytecode: dict[int, str] = {}
        #: The type of each value that was dropped.
        self.dropped: list[type] = []
        #: The functions whose caches have lost results in a ``sweep``, by the id of an object of the swept group.
        self.swept: dict[int, str] = {}
        #: The caches that sweeps have met, by their version, and the codes that they have gone through.
        self.caches: dict[bytes | None, dict[CommandCache, None]] = {}
        self._swept_codes: set[Code] = set()
        self._library = library
        self._reader = Reader(library, effects)
        self._exports: dict[tuple[Code, ...], _Exports] = {}
        self._plain = _DataPickler(self)
        self._for_collections = _CollectionPickler(self)

    def write(self, group: Group, targets: Sequence[Any], *, drops: bool = False) -> ChunkedBytes:
        """Pickle a group's data. Raises SnapshotFailed.

        If unpickling the data would run user code, this also unpickles the data once, to check that they load.
        """
        try:
            value = _contents(group.objects, targets)
            if not drops:
                return self._retried(partial(self._write, group, value), group, targets)
            self.sweep(group, targets)
            return self._pickle(_DroppingData(self.dropped, self), group, value)
        except MemoryError:
            raise
        except BaseException as error:  # User code may raise anything.
            raise snapshot_failure(error, _instances(group), _timers(group, targets)) from error

    def reached_from(self, group: Group, roots: Iterable[int], targets: Sequence[Any]) -> Reached:
        """Return all that can be reached from the objects ``roots`` and from ``targets``.

        ``targets`` are the group's waiters, grants and so on that sessions and deadlines refer to. Raises whatever
        pickling raises.
        """
        pickler = _OutOfOrder(self)
        value = _contents({each: group.objects[each] for each in roots}, targets)
        self._retried(partial(self._pickle, pickler, group, value), group, targets)
        return Reached(set(pickler.reached), pickler.through_primitives, pickler.classes)

    def is_state(self, obj: Any) -> bool:
        """Return whether a value is a primitive or of a replicated class, so that code must not refer to it."""
        return issubclass(type(obj), Primitive) or type(obj) in self._replicated_classes

    @cached_property
    def _replicated_classes(self) -> set[type]:
        return {code.cls for code in self._library.codes.values() if code.interface is not None}

    def sweep(self, group: Group, targets: Sequence[Any] = ()) -> bool:
        """Drop from the caches of a group and its code what cannot be pickled. Return whether there was any."""
        if group.data is not None:
            return False
        sweeper = _Sweeper(self)
        codes = [code for code in group.codes if code not in self._swept_codes]
        self._swept_codes.update(codes)
        roots = [(record.tasks, record.instance) for record in group.objects.values()]
        or_nothing(self._pickle, sweeper, group, (roots, targets))
        sweeper.exports = {}
        with deep_stack(), saving(self.effects):
            or_nothing(sweeper.write, group, [list(code.classes.values()) for code in codes])
            for caches in (record.caches for record in group.objects.values() if record.caches):
                for version in filter(self.caches.__contains__, caches):
                    sweeper.sweep(version, caches[version])
        return sweeper.has_dropped

    def _retried(self, pickle_it: Callable[[], _T], group: Group, targets: Sequence[Any] = ()) -> _T:
        """Return ``pickle_it()``. If that raises and a sweep drops something, try once more."""
        try:
            return pickle_it()
        except Exception as error:  # User code may raise anything.
            if isinstance(error, MemoryError) or not self.sweep(group, targets):
                raise
        return pickle_it()

    def _write(self, group: Group, value: Any) -> ChunkedBytes:
        has_collections = any(self._reader.parts(code).has_collections for code in group.codes)
        pickler = self._for_collections if has_collections else self._plain
        data = None
        try:
            data = self._pickle(pickler, group, value)
            if pickler.restores_itself:
                self._reader.load(group, data)
        except Exception as error:
            if isinstance(error, MemoryError) or (data is None and not is_too_deep(error)):
                raise
            pickler = _OutOfOrder(self)
            data = self._pickle(pickler, group, value)
            if pickler.restores_itself:
                self._reader.load(group, data)
        return data

    def _pickle(self, pickler: _DataPickler, group: Group, value: Any) -> ChunkedBytes:
        mark(next(iter(group.objects)), "__getstate__", FaultKind.PICKLING)
        pickler.exports = self._exports_of(group.codes)
        with deep_stack(), saving(self.effects):
            return pickler.write(group, value)

    def _exports_of(self, codes: tuple[Code, ...]) -> _Exports:
        if codes not in self._exports:
            exports: _Exports = {}
            for code in reversed(codes):
                parts = self._reader.parts(code)
                self.referred.setdefault(code.id, {})
                self.bytecode.update((identity(each), name) for name, each in parts.bytecode.items())
                exports = exports | parts.references if exports else parts.references
            self._exports[codes] = exports
        return self._exports[codes]

    def _without_parts(self, codes: tuple[Code, ...]) -> _Exports:
        return {at: each for at, each in self._exports_of(codes).items() if each[1][0] != "part"}

    def write_copy(self, group: Group, targets: Sequence[Any]) -> tuple[bytes, bytes]:
        """Return a group's data, and the cached results that they refer to, which other replicas may not have.

        A large table counts as unchanged since the last copy, unless the data refer to an item of a variable. So if a
        method puts a new item into one and into its object, the two are no longer shared after this copy is loaded.

        Raises SnapshotFailed. ``Reader.load_copy`` reads the result.
        """
        for code in group.codes:
            code.exports = self._reader.parts(code, in_tables=False)
        self._plain.by_name = self._for_collections.by_name = self._reader.parts(group.codes[-1]).by_name
        data = bytes(self.write(group, targets))
        results = {}
        for code in group.codes:
            parts = self._reader.parts(code)
            if any(name.endswith("]") for name in self.referred[code.id]) and not parts.is_current():
                code.exports = None
                return Writer(self._library, self.effects).write_copy(group, targets)
            for name, key in filter(None, map(parts.results.get, self.referred[code.id])):
                if key in parts.values[name]:  # Else a sweep has dropped it.
                    results[code.id, name, key] = parts.values[name][key]
            self.referred[code.id].clear()
        if not results:
            return data, b""
        pickler = _OutOfOrder(self)
        pickler.exports = self._without_parts(group.codes)
        try:
            with deep_stack(), saving(self.effects):
                return data, bytes(pickler.write(group, results))
        except MemoryError:
            raise
        except BaseException as error:  # User code may raise anything.
            raise snapshot_failure(error, _instances(group)) from error

    def with_copies(self, code: Code, user: Group, *, drops: bool = False) -> StoredCode:
        """Return the stored form of a ``Code``, with pickled copies of some of its functions and variables.

        The copies are of the variables that have changed, and of everything that the data written so far refer to. With
        these copies, the data can be loaded without this code. ``user`` is a group that uses the code.
        """
        parts = self._reader.parts(code)
        stored = code.stored
        changed = parts.changed(stored)
        copies = dict(stored.copies)
        pickler = _DroppingData(self.dropped, self) if drops else _OutOfOrder(self)
        pickler.exports = self._without_parts((code,))
        for name in (*changed, *self.referred[code.id]):
            with deep_stack(), saving(self.effects):
                copies[name] = bytes(self._retried(partial(pickler.write, user, parts.values[name]), user))
        return msgspec.structs.replace(stored, changed=changed, copies=copies)

    def write_code(
        self, code: Code, user: Group, is_of_group: Callable[[Any], bool], *, drops: bool = False
    ) -> StoredCode:
        """Return a ``Code`` as a snapshot stores it. Call this after the data of all groups are written.

        Raises SnapshotFailed, which blames ``user``, a group that uses the code.
        """
        if code.cls is None:
            return code.stored
        mark(next(iter(user.objects)), "__getstate__", FaultKind.PICKLING)
        try:
            pickled = self._retried(partial(self._pickle_code, code, is_of_group, drops=drops), user)
            return msgspec.structs.replace(self.with_copies(code, user, drops=drops), pickled=pickled)
        except MemoryError:
            raise
        except BaseException as error:  # User code may raise anything.
            raise snapshot_failure(error, _instances(user)) from error

    def _pickle_code(self, code: Code, is_of_group: Callable[[Any], bool], *, drops: bool) -> bytes:
        file = ChunkedBytes()
        pickler = _DroppingCode(self.dropped, file, is_of_group) if drops else _StoredCodePickler(file, is_of_group)
        with deep_stack(), saving(self.effects):
            pickler.write(code)
        if pickler.restores_itself and not drops:
            ClassTable({}).load(bytes(file))
        return bytes(file)


def _contents(records: Mapping[int, Record], targets: Sequence[Any]) -> tuple[Any, ...]:
    guards = {object_id: record.guards for object_id, record in records.items() if record.guards._wait_queues()}
    contents = {object_id: record.instance for object_id, record in records.items()}, guards, list(targets)
    caches = {object_id: record.caches for object_id, record in records.items() if record.caches}
    tasks = {object_id: record.tasks for object_id, record in records.items() if record.tasks is not None}
    return (*contents, caches, tasks) if caches or tasks else contents


def _instances(group: Group) -> list[tuple[Any, Any]]:
    return [(record.info, record.instance) for record in group.objects.values()]


def _timers(group: Group, targets: Sequence[Any]) -> list[tuple[Any, list[Alarm]]]:
    by_id: dict[int, list[Alarm]] = {}
    for target in targets:
        if type(target) is Alarm:
            by_id.setdefault(object_id_of(target), []).append(target)
    return [(record.info, by_id[object_id]) for object_id, record in group.objects.items() if object_id in by_id]


class _Pickling(ReadOnlyEffects):
    """The effects for user code that runs while data are pickled, unpickled or compared. It must not change anything.

    Each replica does that at other moments, so its own clocks would change the state, as when a cache drops its expired
    entries in ``__setstate__``. The wall clock is therefore the state's, and the monotonic clock is at its beginning.
    """

    def __init__(self, effects: Effects) -> None:
        super().__init__(effects, is_in_log=False)
        self.on_user_code, self.lead_ns = lambda _: None, lambda _: 0  # type: ignore[method-assign]

    @property
    @override
    def time_ns(self) -> int:
        return 0

    @property
    @override
    def wall_ns(self) -> int:
        return self._effects.wall_ns

    @override
    def take_output(self, call: CallContext, data: bytes, *, is_stderr: bool) -> bool:
        return False  # Each replica pickles at times of its own, and for no caller.

    @override
    def _refuse(self, what: str) -> NoReturn:
        raise TypeError(f"__getstate__ and __setstate__ cannot {what}: they run outside the log")


def loading(effects: Effects, object_id: int) -> entered:
    """Return the context in which to unpickle a group. Primitives created in that context belong to ``object_id``."""
    return entered(CallContext(_Pickling(effects), 0, 0, "", object_id))


def saving(effects: Effects) -> AbstractContextManager[object]:
    """Return the context in which to pickle or compare objects. It has the same clocks as ``loading``."""
    return loading(effects, 0)


def rough_size(record: Record, effects: Effects, limit_bytes: int) -> int:
    """Return the pickled size of an object's group, up to a limit; 0 if it cannot be pickled so simply."""
    mark(record.info.object_id, "__getstate__", FaultKind.PICKLING)
    contents = [(member.instance, member.caches) for member in record.group.objects.values()]
    with deep_stack(), saving(effects):
        size_bytes = or_nothing(size_of, contents, {}, limit_bytes)
    return limit_bytes if size_bytes is None else size_bytes or 0


def _made_by(unpickler: Any) -> Iterable[Any]:
    """Return the objects that an unpickler has made, each once."""
    return {identity(each): each for each in unpickler.memo.copy().values()}.values()


class Reader:
    """Loads the data of groups with the code that they were written with."""

    def __init__(self, library: Library, effects: Effects) -> None:
        self._library = library
        self._effects = effects
        self._parts: dict[Code, Exports] = {}
        #: The variables that the data refer to and that their code no longer has, by the code's id and their name.
        self._former: dict[tuple[bytes, str], Any] = {}
        self._table = ClassTable(library.by_id)
        self._object_id = 0
        #: Every ``Code`` that the group has once it is loaded.
        self._codes: list[Code] = []
        #: ``Frozen.new_ids`` and ``Frozen.shift`` of the data that are being loaded.
        self._new_ids: dict[int, int] = {}
        self._shift: Clocks | None = None

    @cached_property
    def _makers(self) -> Makers:
        return {**self._table.makers(), (__name__, _supplied.__name__): self._supply}

    def parts(self, code: Code, *, in_tables: bool = True) -> Exports:
        """Return the functions and variables of a loaded ``Code``. ``in_tables`` is for ``Exports.is_current``."""
        if code not in self._parts:
            known = code.exports
            self._parts[code] = known if known and known.is_current(in_tables=in_tables) else Exports(code)
        return self._parts[code]

    def load_code(self, group: Group, code: Code) -> None:
        """Load a ``Code`` before the groups that use it.

        ``group`` is one of those groups, and gets the blame if loading crashes the executor.
        """
        object_id = next(iter(group.objects))
        mark(object_id, "__setstate__")
        with loading(self._effects, object_id):
            self._library.load(code)

    def load(self, group: Group, data: ChunkedBytes) -> Loaded:
        """Unpickle data of a group and return them, without changing the group. Raises whatever unpickling raises."""
        if not len(data):
            raise StorageError("its data are missing: they could not be written, or its constructor did not finish")
        self._object_id = next(iter(group.objects))
        frozen = group.frozen if data is group.data else None
        self._new_ids, self._shift = ({}, None) if frozen is None else (frozen.new_ids, frozen.shift)
        mark(self._object_id, "__setstate__")
        with loading(self._effects, self._object_id):
            self._prepare(group)
            (instances, guards, targets, *rest), deleted = self._unpickle(data)
        by_id = self._by_new_id
        caches = rest[0] if rest else {}
        tasks = rest[1] if len(rest) > 1 else {}  # Release 0.4.0 has written none.
        return Loaded(by_id({**instances, **deleted}), by_id(guards), targets, by_id(caches), by_id(tasks))

    def load_in_place(self, group: Group) -> list[Any]:
        """Unpickle a group's data into its records, unless they are loaded already. Raises whatever unpickling raises.

        Return the unpickled waiters, alarms, grants and primitives that sessions and deadlines refer to.
        """
        if group.data is None:
            return []
        if group.gap:
            raise StorageError(f"its snapshot is incomplete. {group.gap}")
        for record in group.objects.values():
            if record.info.is_family:  # Its data do not refer to its class, but its keys need it.
                self._library.load(record.code)
        loaded = self.load(group, group.data)
        group.install(*loaded)
        # The data did not need the code that was compiled for another version of Python, so drop that code.
        if not all(code.is_runnable for code in group.codes):
            group.set_codes([code for code in group.codes if code.is_runnable], self._library)
        return loaded.targets

    def load_copy(self, group: Group, data: bytes, results: bytes) -> Loaded:
        """Do ``load`` with what ``Writer.write_copy`` has returned. An equal result stays in its cache, and shared."""
        if results:
            mark(object_id := next(iter(group.objects)), "__setstate__")
            with loading(self._effects, object_id):
                for (code_id, name, key), result in self._unpickle(ChunkedBytes.of(results))[0].items():
                    entries = self.parts(self._library.codes[code_id]).values[name]
                    if key not in entries or whole_digest(entries[key]) != whole_digest(result):
                        entries[key] = result
            self._parts.clear()
        return self.load(group, ChunkedBytes.of(data))

    def _by_new_id(self, by_id: dict[int, Any]) -> dict[int, Any]:
        return {self._new_ids.get(object_id, object_id): each for object_id, each in by_id.items()}

    def _prepare(self, group: Group) -> None:
        self._codes = list(group.codes)
        for code in group.codes:
            if code.is_runnable:  # Code for another Python is an error only if the data refer to it.
                self._library.load(code)

    def _unpickle(self, data: ChunkedBytes) -> tuple[Any, dict[int, Any]]:
        file = _Input(data, 0)
        file.object_id = self._object_id
        unpickler = self._unpickler(file, self._makers)
        value = unpickler.load()
        while type(following := unpickler.load()) is tuple:
            fill(*following)
        load_layouts(unpickler)
        for each in _made_by(unpickler) if self._new_ids else ():
            if issubclass(type(each), (Primitive, Waiter)):
                object.__setattr__(each, "object_id", self._new_ids.get(each.object_id, self._object_id))
            if self._shift is not None and issubclass(type(each), KeepsTimes):
                each._shift_times(self._shift)
        return value, following

    def _unpickler(self, file: ChunkedReader, makers: Makers) -> Any:
        return Unpickler(file, makers, self._resolve)

    def _supply(self, what: str, *args: Any) -> Any:
        if what == "effects":
            return self._effects
        if what == "code":
            return self._resolve(*args)
        if what == "bytecode":
            name, python, marshalled = args
            return self._shared(name, marshal.loads(marshalled)) if python == PYTHON else self._recompiled(name, python)
        cls = self._class_of(self._new_ids.get(args[0], args[0]), args[1])
        return cls.__new__(cls, *args[2:]) if what == "new" else cls(*args[2:])

    def _shared(self, name: str, bytecode: CodeType) -> CodeType:
        """Return the class's own bytecode in place of an equal copy, so that the next snapshot knows its name too."""
        own = (self.parts(code).bytecode.get(name) for code in self._codes if code.cls is not None)
        return next((found for found in own if found is not None and found == bytecode), bytecode)

    def _recompiled(self, name: str, python: tuple[int, int]) -> CodeType:
        raise OtherPython(f"the function {name}", python)

    def _class_of(self, object_id: int, code_id: bytes) -> Any:
        return self._library.load(self._library.codes[code_id]).cls

    def _resolve(self, code_id: bytes, reference: Reference) -> Any:
        code = self._library.codes[code_id]
        kind = reference[0]
        name = reference[1]
        if code.cls is None:
            self._library.load(code)
        if kind == "class":
            return code.classes[name]
        if kind == "globals":
            return self.parts(code).namespaces[name]
        if name in self.parts(code).values:
            return self.parts(code).values[name]
        if (code_id, name) not in self._former:  # Other objects have changed the variable while this group was frozen.
            self._former[code_id, name] = self._unpickle(ChunkedBytes.of(code.stored.copies[name]))[0]
        return self._former[code_id, name]
