"""Pickle and unpickle the data of one **group** (an object, or locks that share state), separately from its code.

A ``Code`` is a user's class with the functions and **variables** (class attributes and globals) that it uses. Keeping
code out of the data lets an upgrade load the data with new code. A group's **targets** are the waiters, alarms, grants
and primitives inside it to which sessions and timers refer. The data are a series of pickles that share one memo:

1. (instances by object id, targets, ``Record.caches`` and ``Record.tasks`` by object id);
2. any number of (object, attributes), if the data were written ``OUT_OF_ORDER``;
3. the list of ``python_types.corrections``;
4. the layouts of the sets in all of these (``cpython.set_layouts``).

The last two are usually empty. A single None then replaces them, since each pickle costs microseconds.

Where the data refer to code, they contain (id of the ``Code``, reference). The things that can be referred to in this
way are the **exports** of the ``Code``. A reference is one of:

- ``("class", version id, "module:Class", fields, fields of the constructor)``
- ``("part", name)``: a function, the value of a variable, or a value inside a variable; see ``code_parts``
- ``("cell", name)``: a closure cell, which a frame or a nested function shares with the code
- ``("globals", name)``: the globals of a function that a method has created

``group_picklers`` has the picklers. If they fail on a cached result, ``cache_sweep`` evicts it (a **sweep**). With
``drops``, a last resort, None is written in place of unpicklable values, and loading is not tested. **Unnamed** values
lie inside variables but have no stable path, so their names hold for one snapshot. ``mark`` says which object to blame
if user code crashes or hangs. A code whose ``cls`` is None is not loaded. A **family** has one object per key.
"""

from __future__ import annotations

import io
import marshal
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import cached_property, partial
from types import CellType, CodeType
from typing import Any, NamedTuple, TypeVar

import msgspec
from typing_extensions import override

from concoord_ray.errors import StorageError
from concoord_ray.interpreter.cpython.code_objects import PYTHON
from concoord_ray.interpreter.cpython.set_layouts import load_layouts
from concoord_ray.protocol.chunks import ChunkedBytes, ChunkedReader
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.user_code_faults import FaultKind
from concoord_ray.runtime import coroutines
from concoord_ray.runtime.effects import Effects
from concoord_ray.runtime.hash_numbers import numbering
from concoord_ray.runtime.pickling.class_versions.code_versions import OtherPython
from concoord_ray.runtime.pickling.cloudpickle_private import pickled_name
from concoord_ray.runtime.pickling.groups.cache_sweep import CacheSweeper
from concoord_ray.runtime.pickling.groups.group_picklers import (
    CodeReferences,
    DataPickler,
    Mode,
    Reference,
    StoredCodePickler,
    loading,
    saving,
    supplied,
)
from concoord_ray.runtime.pickling.groups.plain_objects import WrittenPack, write_plain
from concoord_ray.runtime.pickling.groups.records import GroupView, RecordView
from concoord_ray.runtime.pickling.python_types.corrections import check_keys, correct
from concoord_ray.runtime.pickling.python_types.dropped_attributes import fill
from concoord_ray.runtime.pickling.state.probe_pickling import is_too_deep, snapshot_failure
from concoord_ray.runtime.pickling.state.state import Dropping
from concoord_ray.runtime.pickling.user_code.code_parts import NO_PART, Exports, is_code, is_of_cache, is_state
from concoord_ray.runtime.pickling.user_code.user_code import Code, Library, StoredCode
from concoord_ray.runtime.pickling.values.class_resolution import ClassTable
from concoord_ray.runtime.pickling.values.unpickling import Factories, Unpickler
from concoord_ray.runtime.primitives import Alarm, Primitive, StoresTimes, Waiter
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.stack_and_memory_limits import deep_stack

#: Smaller data are copied for the unpickler. They load too quickly to need the progress marks of an ``_Input``.
_SMALL_BYTES = 64 << 10

_T = TypeVar("_T")
_R = TypeVar("_R", bound=RecordView)


class Loaded(NamedTuple):
    """The unpickled data of a group."""

    #: By object id.
    instances: dict[int, Any]
    targets: list[Any]
    caches: dict[int, Any]
    tasks: dict[int, coroutines.Tasks]


class Reached(NamedTuple):
    """The replicated objects and primitives that some objects of a group refer to, even indirectly."""

    objects: set[int]
    #: The ids of the objects whose primitives were reached.
    through_primitives: set[int]


class _Input(ChunkedReader):
    """The input file of an unpickler.

    Each large read updates the executor's marker in shared memory, which restarts the replica's timeout for hangs.
    """

    __slots__ = ("object_id",)
    object_id: int

    @override
    def read(self, size: int, /) -> bytes:  # type: ignore[override]
        if size > 8:  # Not the first bytes of a frame.
            mark(self.object_id, "__setstate__")
        return super().read(size)


class Writer:
    """Pickles the data of loaded groups, and then their code. No command may be executed while a writer is in use.

    With ``drops=True``, a method writes None in place of values such as generators, instead of failing. It then skips
    the check that the result can be unpickled.
    """

    def __init__(self, library: Library, effects: Effects, slot: int | None = None) -> None:
        """``slot`` is the snapshot's slot, if the data are for a snapshot, and so will be loaded with this code."""
        self._library = library
        self._effects = effects
        #: The type of each value that was dropped.
        self.dropped: list[type] = []
        self._reader = Reader(library, effects, slot)
        self.references = CodeReferences(self._reader.parts)
        self.sweeper = CacheSweeper(library, effects, self.references)
        self._plain = DataPickler(effects, self.references, Mode.PLAIN)
        self._for_collections = DataPickler(effects, self.references, Mode.WITH_COLLECTIONS)

    def write(self, group: GroupView, targets: Sequence[Any], *, drops: bool = False) -> ChunkedBytes:
        """Pickle a group's data. Raises SnapshotFailed.

        If unpickling the data would run user code, this also unpickles the data once, to check that they load.
        """
        try:
            value = _contents(group.objects, targets)
            if not drops:
                return self._with_sweep_retry(partial(self._write, group, value), group, targets)
            self.sweeper.sweep(group, targets)  # Sweep first, so that a cached result is evicted and not left as None.
            pickler = self._out_of_order()
            pickler.add_layer(Dropping(self.dropped, must_keep=pickler.is_replicated))
            return pickler.write_apart_from_code(group, value)
        except MemoryError:
            raise  # The process is at fault, and not this group.
        except BaseException as error:  # User code may raise anything.
            raise snapshot_failure(error, _instances(group), _timers(group, targets)) from error

    def write_plain(self, records: list[_R], codes: tuple[Code, ...]) -> WrittenPack[_R] | None:
        """Pickle together the plain ones among objects that have the same ``codes``; see ``plain_objects``."""
        return write_plain(records, codes, self.references)

    def reached_from(self, group: GroupView, roots: Iterable[int], targets: Sequence[Any]) -> Reached:
        """Return all that can be reached from the objects ``roots`` and from ``targets``.

        ``targets`` are the group's waiters, grants and so on that sessions and deadlines refer to. Raises whatever
        pickling raises.
        """
        pickler = self._out_of_order()
        value = _contents({object_id: group.objects[object_id] for object_id in roots}, targets)
        self._with_sweep_retry(partial(pickler.write_apart_from_code, group, value), group, targets)
        return Reached(pickler.reached, pickler.through_primitives)

    def pickled(self, group: GroupView, targets: Sequence[Any]) -> bytes:
        """Return a group's pickled data, only for searching the bytes. Raises whatever pickling raises."""
        write = partial(self._out_of_order().write_apart_from_code, group, _contents(group.objects, targets))
        return bytes(self._with_sweep_retry(write, group, targets))

    def _with_sweep_retry(self, attempt: Callable[[], _T], group: GroupView, targets: Sequence[Any] = ()) -> _T:
        """Return ``attempt()``. If that raises, sweep the group's caches, and retry once if anything was evicted."""
        try:
            return attempt()
        except Exception as error:  # User code may raise anything.
            if isinstance(error, MemoryError) or not self.sweeper.sweep(group, targets):
                raise
        return attempt()

    def _write(self, group: GroupView, value: Any) -> ChunkedBytes:
        """Pickle in order, which is faster. Fall back to ``OUT_OF_ORDER`` if the data are too deep or do not load.

        If unpickling would run user code, the result is validated by loading it once.
        """
        has_collections = any(self._reader.parts(code).has_collections for code in group.codes)
        # Only the slower pickler can write a reference to a list, dict or set that belongs to the code.
        pickler = self._for_collections if has_collections else self._plain
        data = None
        try:
            data = pickler.write_apart_from_code(group, value)
            if pickler.runs_user_code:
                self._reader.load(group, data, n_keys=pickler.n_keys)  # It also checks that no dict key was lost.
        except Exception as error:
            order_may_help = data is not None or is_too_deep(error)  # With ``data``, it was the load that failed.
            if isinstance(error, MemoryError) or not order_may_help:
                raise
            pickler = self._out_of_order()
            data = pickler.write_apart_from_code(group, value)
            if pickler.runs_user_code:
                self._reader.load(group, data)
        return data

    def _out_of_order(self) -> DataPickler:
        return DataPickler(self._effects, self.references, Mode.OUT_OF_ORDER)

    def _for_variables(self, *, drops: bool) -> DataPickler:
        pickler = self._out_of_order()
        if drops:  # Also drop any object state that a method has put into a variable.
            pickler.add_layer(Dropping(self.dropped, must_drop=lambda obj: pickler.is_replicated(obj) or is_state(obj)))
        return pickler

    def with_copies(self, code: Code, user: GroupView, *, drops: bool = False) -> StoredCode:
        """Return the stored form of a ``Code``, with pickled copies of some of its functions and variables.

        The copies are of the variables that have changed, and of everything that the data written so far refer to. With
        these copies, an upgrade can load the data without this code. ``user`` is a group that uses the code.
        """
        parts = self._reader.parts(code)
        changed = code.stored.find_changed(parts)
        referred = self.references.referred[code.id]
        names = [*changed, *referred]
        of_code = [name for name in names if is_of_cache(name) or is_code(parts.values[name])]
        # Copy functions and cached results first. They only refer to variables, to keep sharing them with the data.
        copies = self._copies(code, of_code, self.references.without_functions(code), user, drops=drops)
        # By now ``referred`` also has the variables that those copies refer to.
        variables = [name for name in (*changed, *referred) if name not in copies]
        copies |= self._copies(code, variables, self.references.without_parts((code,)), user, drops=drops)
        return msgspec.structs.replace(code.stored, changed=changed, copies=code.stored.copies | copies)

    def _copies(
        self, code: Code, names: Iterable[str], exports: dict[int, Any], user: GroupView, *, drops: bool
    ) -> dict[str, bytes]:
        """Pickle each named part separately, so that an upgrade can load it alone. ``exports`` become references."""
        parts = self._reader.parts(code)
        pickler = self._for_variables(drops=drops)
        pickler.exports = exports
        copies = {}
        for name in names:  # ``user`` is a group that uses the code. Its caches are swept if pickling fails.
            with deep_stack(), saving(self._effects):  # A higher recursion limit, and the context for pickling.
                copies[name] = bytes(self._with_sweep_retry(partial(pickler.write, user, parts.values[name]), user))
        return copies

    def write_code(self, code: Code, user: GroupView, instances: Container[int], *, drops: bool = False) -> StoredCode:
        """Return a ``Code`` as a snapshot stores it. Call this after the data of all groups are written.

        Raises SnapshotFailed, which blames ``user``, a group that uses the code. Code must not refer to a replicated
        object, whose identities are in ``instances``, nor to its lock, task or pending future. Those are pickled with
        their group, so a restore would turn such a reference into a separate copy.
        """

        def is_of_group(obj: Any) -> bool:
            return identity(obj) in instances or is_state(obj)

        if code.cls is None:
            return code.stored
        mark(user.first_id, "__getstate__", FaultKind.PICKLING)
        try:
            pickled = self._with_sweep_retry(partial(self._pickle_code, code, is_of_group, drops=drops), user)
            return msgspec.structs.replace(self.with_copies(code, user, drops=drops), pickled=pickled)
        except MemoryError:
            raise
        except BaseException as error:  # User code may raise anything.
            raise snapshot_failure(error, _instances(user)) from error

    def _pickle_code(self, code: Code, is_of_group: Callable[[Any], bool], *, drops: bool) -> bytes:
        """Pickle a code's classes, with the unnamed values that data refer to. Test loading if that runs user code."""
        file = ChunkedBytes()  # ``is_of_group`` recognizes object state, to which the code must not refer.
        pickler = StoredCodePickler(file, is_of_group)
        if drops:
            pickler.add_layer(Dropping(self.dropped, must_drop=is_of_group))
        # After a sweep, unnamed values may belong to an evicted result. Such a snapshot is discarded anyway.
        unnamed = {} if self.sweeper.swept else self._reader.parts(code).unnamed
        referred = {name: unnamed[name] for name in self.references.referred[code.id] if name in unnamed}
        with deep_stack(), saving(self._effects):
            pickler.write(code, referred)
        if pickler.runs_user_code and not drops:
            ClassTable({}).load(bytes(file))  # Unpickling runs user code, so check now that it works.
        return bytes(file)


def _contents(records: Mapping[int, RecordView], targets: Sequence[Any]) -> tuple[Any, ...]:
    """Return the value of a group's first pickle."""
    instances = {object_id: record.instance for object_id, record in records.items()}
    caches = {object_id: record.caches for object_id, record in records.items() if record.caches}
    tasks = {object_id: record.tasks for object_id, record in records.items() if record.tasks is not None}
    return instances, list(targets), caches, tasks


def _instances(group: GroupView) -> list[tuple[Any, Any]]:
    return [(record.info, record.instance) for record in group.objects.values()]


def _timers(group: GroupView, targets: Sequence[Any]) -> list[tuple[Any, list[Alarm]]]:
    """Return the ``ObjectInfo`` and the alarms of each object that has any, for the text of a failure."""
    by_id: dict[int, list[Alarm]] = {}
    for target in targets:
        if isinstance(target, Alarm):
            by_id.setdefault(target.primitive.object_id, []).append(target)
    return [(record.info, by_id[object_id]) for object_id, record in group.objects.items() if object_id in by_id]


def _made_by(unpickler: Any) -> Iterable[Any]:
    """Return the objects that an unpickler has created, each once."""
    return {identity(obj): obj for obj in unpickler.memo.copy().values()}.values()


class Reader:
    """Loads the data of groups with the code that they were written with."""

    def __init__(self, library: Library, effects: Effects, slot: int | None = None) -> None:
        """Set up a reader of groups' data. If it validates what a ``Writer`` has written, ``slot`` is the writer's."""
        self._library = library
        self._effects = effects
        self._slot = slot
        self._parts: dict[Code, Exports] = {}  # Caches each code's exports.
        #: The variables that the data refer to and that their code no longer has, by the code's id and their name.
        self._removed_variables: dict[tuple[bytes, str], Any] = {}
        self._table = ClassTable(library.by_id)  # Resolves classes by their version ids.
        self._object_id = 0  # The first object of the group that is being loaded.
        #: Every ``Code`` that the group has once it is loaded.
        self._codes: list[Code] = []
        #: For a group copied from another state: its new ids by its old ids, and how far to shift its timestamps.
        self._new_ids: dict[int, int] = {}
        self._shift_ns: int | None = None
        #: All values in the last group that was loaded, if it is such a copy.
        self.copied: list[Any] = []

    @cached_property
    def _factories(self) -> Factories:
        return {**self._table.factories(), pickled_name(supplied): self._supply}

    def parts(self, code: Code) -> Exports:
        """Return the functions and variables of a loaded ``Code``."""
        if code not in self._parts:
            self._parts[code] = code.find_exports(self._slot)
        return self._parts[code]

    def load_code(self, group: GroupView, code: Code) -> None:
        """Load a ``Code`` before the groups that use it.

        ``group`` is one of those groups, and is blamed if loading crashes the executor.
        """
        object_id = group.first_id
        mark(object_id, "__setstate__")
        with loading(self._effects, object_id):
            self._library.load(code)

    def load(self, group: GroupView, data: ChunkedBytes, *, n_keys: int = 0) -> Loaded:
        """Unpickle data of a group and return them, without changing the group. Raises whatever unpickling raises.

        A frozen (quarantined) group that was imported from an earlier state, to restore an object, gets this state's
        ids and clock. To validate fresh data, ``n_keys`` is how many dict and set keys were written; none may be lost.
        """
        if not len(data):
            raise StorageError("its data are missing: they could not be written, or its constructor did not finish")
        self._object_id = group.first_id
        self.copied = []
        # Only the group's stored data can be from another state. Data that were just written have the current ids.
        is_stored = group.unloaded is not None and data is group.unloaded.data
        frozen = group.frozen if is_stored else None
        self._new_ids = {} if frozen is None else frozen.new_ids
        self._shift_ns = None if frozen is None else frozen.shift_ns
        mark(self._object_id, "__setstate__")
        # ``numbering`` makes identity hashes that are drawn during the load equal on all replicas.
        with loading(self._effects, self._object_id), numbering(f"{self._object_id}/{self._effects.wall_ns}"):
            self._prepare(group)
            instances, targets, caches, tasks = self._unpickle(data, n_keys=n_keys)
        return Loaded(
            instances=self._by_new_id(instances),
            targets=targets,
            caches=self._by_new_id(caches),
            tasks=self._by_new_id(tasks),
        )

    def load_into_group(self, group: GroupView) -> list[Any]:
        """Unpickle a group's data into its records, unless they are loaded already. Raises whatever unpickling raises.

        Return the unpickled waiters, alarms, grants and primitives that sessions and deadlines refer to.
        """
        unloaded = group.unloaded
        if unloaded is None:
            return []
        if unloaded.gap:  # Why some values were dropped. Only an upgrade may load such data.
            raise StorageError(f"its snapshot is incomplete. {unloaded.gap}")
        for record in group.objects.values():
            if record.info.is_family:  # Its data are just constructor arguments, but its keys need the class.
                self._library.load(record.code)
        loaded = self.load(group, unloaded.data)
        group.install(*loaded)
        # The data did not need the code that was compiled for another version of Python, so drop that code.
        if not all(code.is_runnable for code in group.codes):
            group.set_codes([code for code in group.codes if code.is_runnable], self._library)
        return loaded.targets

    def _by_new_id(self, by_id: dict[int, Any]) -> dict[int, Any]:
        if not self._new_ids:
            return by_id
        return {self._new_ids.get(object_id, object_id): value for object_id, value in by_id.items()}

    def _prepare(self, group: GroupView) -> None:
        """Load the code with which the group's data are to be unpickled."""
        self._codes = list(group.codes)
        for code in group.codes:
            if code.is_runnable:  # Code for another Python is an error only if the data refer to it.
                self._library.load(code)

    def _unpickle(self, data: ChunkedBytes, *, n_keys: int = 0) -> Any:
        """Read the series of pickles that the module docstring lists, apply the later ones, and return the first."""
        unpickler = self._unpickler(self._input(data), self._factories)
        value = unpickler.load()
        while type(following := unpickler.load()) is tuple:
            fill(*following)  # Set an object's deferred attributes.
        has_more = following is not None
        if has_more:
            correct(following)  # Repair what pickle does not restore exactly.
        if n_keys:  # When validating fresh data: a key that was hashed while half-loaded may have been lost.
            check_keys(unpickler.memo.copy().values(), n_keys)
        if has_more:
            load_layouts(unpickler)  # Restore the iteration order of sets.
        if self._new_ids:  # The group was copied from another state, so its object ids and times change.
            self._renumber(_made_by(unpickler))
        return value

    def _input(self, data: ChunkedBytes) -> _Input | io.BytesIO:
        if len(data) < _SMALL_BYTES:
            return io.BytesIO(bytes(data))
        file = _Input(data, 0)
        file.object_id = self._object_id
        return file

    def _unpickle_value(self, data: bytes) -> Any:
        """Read the copy of a function, a variable or cached results."""
        return self._unpickle(ChunkedBytes.of(data))

    def _renumber(self, loaded: Iterable[Any]) -> None:
        """Rewrite the object ids and shift the times in the values of a group that was copied from another state."""
        for obj in loaded:
            if issubclass(type(obj), (Primitive, Waiter)):
                object.__setattr__(obj, "object_id", self._new_ids.get(obj.object_id, self._object_id))
            self.copied.append(obj)
            if self._shift_ns is not None and issubclass(type(obj), StoresTimes):
                obj._shift_times(self._shift_ns)

    def _unpickler(self, file: ChunkedReader | io.BytesIO, factories: Factories) -> Any:
        return Unpickler(file, factories, self._resolve)

    def _supply(self, kind: str, *args: Any) -> Any:
        """Resolve a ``group_picklers.supplied`` placeholder: a value that is not in the data's pickle, such as code."""
        if kind == "effects":  # The state machine's interface, to which primitives refer.
            return self._effects
        if kind == "code":
            return self._resolve(*args)
        if kind == "bytecode":  # The code object of a function or frame in the data.
            name, python, marshalled = args
            if python != PYTHON:
                return self._recompiled(name, python)  # Raises, except in an upgrade.
            return self._canonical_bytecode(name, marshal.loads(marshalled))  # Reuses the code's own, if equal.
        # A replicated object, which is created by its class's ``__new__`` or by a call of the class.
        code_id, *arguments = args
        cls = self._class_of(code_id)
        return cls.__new__(cls, *arguments) if kind == "new" else cls(*arguments)

    def _canonical_bytecode(self, name: str, bytecode: CodeType) -> CodeType:
        """Return the code's original bytecode instead of an equal copy, so that the next snapshot finds its name."""
        for code in self._codes:
            if code.cls is not None and self.parts(code).bytecode.get(name) == bytecode:
                return self.parts(code).bytecode[name]
        return bytecode

    def _recompiled(self, name: str, python: tuple[int, int]) -> CodeType:
        """Return a replacement for bytecode of another version of Python. Only an upgrade can supply one."""
        raise OtherPython(f"the function {name}", python)

    def _class_of(self, code_id: bytes) -> Any:
        return self._library.load(self._library.codes[code_id]).cls

    def _resolve(self, code_id: bytes, reference: Reference) -> Any:
        """Resolve a reference in the data to the class, globals, cell, function or variable in the loaded code."""
        code = self._library.codes[code_id]
        kind, name, *_ = reference
        if code.cls is None:
            self._library.load(code)
        if kind == "class":
            return code.classes[name]
        if kind == "globals":
            return self.parts(code).namespaces[name]
        if kind == "cell":  # If the code has no such cell, make a new one for the variable.
            return self.parts(code).cells.get(name) or CellType(self._resolve(code_id, ("part", name)))
        if name in code.unnamed:
            return code.unnamed[name]
        if (value := self.parts(code).find(name)) is not NO_PART:
            return value
        # Other objects have changed the variable while this group was frozen, so use the copy that was saved with it.
        if (code_id, name) not in self._removed_variables:
            self._removed_variables[code_id, name] = self._unpickle_value(code.stored.copies[name])
        return self._removed_variables[code_id, name]
