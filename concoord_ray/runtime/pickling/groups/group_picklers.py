"""The picklers for the data of a **group** (objects that are pickled together) and for its code.

A ``Code`` is a user's class with the functions and variables (its **parts**) that it uses. It is saved separately, so
that an upgrade can replace it: data contain only references (``supplied`` placeholders) to its **exports** (classes,
parts and globals). The **effects** are the state machine's API for user code; a **primitive** is a lock or the like.
**Corrections** repair iterators and shared ``__dict__``s after loading, and **layouts** preserve the order of sets.

``group_data`` describes the format, and uses the fastest ``Mode`` of the ``DataPickler`` that can write a group.
"""

from __future__ import annotations

import copyreg
import marshal
import pickle
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Container
from contextlib import AbstractContextManager
from enum import Enum, auto
from functools import partial
from types import CodeType, FunctionType, MethodType
from typing import Any, NamedTuple, NoReturn

from typing_extensions import override

from concoord_ray.interpreter.cpython.code_objects import PYTHON
from concoord_ray.interpreter.cpython.set_layouts import SetRecorder
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.printed_text import TextKind
from concoord_ray.protocol.sandboxing import DEFAULT_SANDBOXING
from concoord_ray.protocol.tags import stored
from concoord_ray.protocol.user_code_faults import FaultKind
from concoord_ray.runtime.class_members import find_definition, user_defined_hash
from concoord_ray.runtime.context import CallContext, entered
from concoord_ray.runtime.effects import Effects
from concoord_ray.runtime.pickling.cloudpickle_private import copies_function, with_globals
from concoord_ray.runtime.pickling.groups.records import GroupView, RecordView
from concoord_ray.runtime.pickling.python_types.corrections import Corrections, correct, count_keys
from concoord_ray.runtime.pickling.python_types.dropped_attributes import context_of, reduce_container, split_state
from concoord_ray.runtime.pickling.state.omitted_attributes import is_rebuilt_by_constructor, with_omitted_attributes
from concoord_ray.runtime.pickling.state.state import Reduce, StatePickler, runs_to_restore
from concoord_ray.runtime.pickling.user_code.code_parts import Exports, describe_variable, is_code, is_of_cache
from concoord_ray.runtime.pickling.user_code.user_code import Code, state_in_code
from concoord_ray.runtime.primitives import Primitive
from concoord_ray.runtime.read_only_effects import ReadOnlyEffects
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.stack_and_memory_limits import deep_stack

Reference = tuple[Any, ...]
#: Maps the identity of each exported class, function or variable to (id of its ``Code``, reference).
_Exports = dict[int, tuple[bytes, Reference]]
_NEW: Any = vars(copyreg)["__newobj__"]
#: The kinds of references whose values are among the ``StoredCode.copies``.
_COPIED = "part", "cell"
#: A placeholder for the corrections at the end of a code's pickle.
_CORRECTIONS = object()
#: The ``RULES_VERSION`` from which a library's object keeps the attributes that its pickle omits, as in an upgrade.
_KEEPS_OMITTED_SINCE = 14
_PICKLED_NONE = pickle.NONE + pickle.STOP


class CodeReferences:
    """Tells the picklers which values belong to the code, and records which of them the written data refer to."""

    def __init__(self, exports_of: Callable[[Code], Exports]) -> None:
        self._exports_of = exports_of
        #: The names of the functions and variables that the data refer to, by the id of their ``Code``.
        self.referred: defaultdict[bytes, dict[str, None]] = defaultdict(dict)
        #: The name that ``Parts`` gives to each bytecode object, by identity.
        self.bytecode_names: dict[int, str] = {}
        self._by_codes: dict[tuple[Code, ...], _Exports] = {}

    def of(self, codes: tuple[Code, ...]) -> _Exports:
        """Return the references to all that these codes export. If two codes export a value, the first wins."""
        if codes not in self._by_codes:
            references: _Exports = {}
            for code in reversed(codes):
                exports = self._exports_of(code)
                self.bytecode_names.update((identity(bytecode), name) for name, bytecode in exports.bytecode.items())
                # Most groups have one code, whose dict may be large, and need not be copied.
                references = references | exports.references if references else exports.references
            self._by_codes[codes] = references | self._globals_by_main_code(codes) if len(codes) > 1 else references
        return self._by_codes[codes]

    def _globals_by_main_code(self, codes: tuple[Code, ...]) -> _Exports:
        """Return a reference to each dict of globals, through the code that has the most functions with those globals.

        Several codes may export one dict: version 2 of a user's class may reach the globals of version 1 through a
        dataclass that both share. An upgrade must still know that a frame with those globals runs version 1.
        """
        references: _Exports = {}
        max_counts: Counter[int] = Counter()
        for exports in map(self._exports_of, codes):
            for address, count in Counter(identity(function.__globals__) for function in exports.functions).items():
                if count > max_counts[address]:
                    max_counts[address] = count
                    references[address] = exports.references[address]
        return references

    def without_parts(self, codes: tuple[Code, ...]) -> _Exports:
        """Return only the references to classes and globals, for a pickle that has to contain the parts themselves."""
        references = {}
        for address, (code_id, reference) in self.of(codes).items():
            kind, *_ = reference
            if kind not in _COPIED:
                references[address] = code_id, reference
        return references

    def without_functions(self, code: Code) -> _Exports:
        """Return references to a code's classes, globals and variables, but not to its functions or cached results.

        Functions and cached results are copied for upgrades with these references, so that the copies still share
        variables, such as a sentinel or a list, with the data.
        """
        values = self._exports_of(code).values
        references = self.without_parts((code,))
        for address, (code_id, reference) in self.of((code,)).items():
            kind, name, *_ = reference
            if kind == "part" and not is_code(values[name]) and not is_of_cache(name):
                references[address] = code_id, reference
        return references


@stored("supplied")
def supplied(kind: str, *args: Any) -> Any:
    """A placeholder, inside a pickle, for a value that is stored elsewhere, such as a class.

    This function never runs: a ``Reader`` replaces it by ``Reader._supply``.
    """
    raise pickle.UnpicklingError(f"only a ``Reader`` can supply the {kind}")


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


class Mode(Enum):
    """How a ``DataPickler`` writes. Each mode does all that the one before it does, and is slower."""

    PLAIN = auto()
    #: It also writes references to the code's lists, dicts and sets. ``reducer_override`` never sees these types, so
    #: this needs a ``persistent_id`` in Python, which is three times as slow.
    WITH_COLLECTIONS = auto()
    #: It pickles all instances first, and their attributes later, as further pickles of (object, state). Pickle
    #: normally recurses, and sets an object's attributes only after it has restored everything that they refer to. That
    #: fails in two cases. A linked list of a few hundred items exceeds Python's stack. And if two objects with their
    #: own ``__hash__`` are each a key in a dict of the other, one is hashed before it has its attributes.
    OUT_OF_ORDER = auto()


class DataPickler(StatePickler):
    """Pickles the data of one group after another.

    The classes, functions and variables in ``exports`` belong to the code, so only references to them are written.
    """

    _has_contexts = True

    def __init__(self, effects: Effects, references: CodeReferences, mode: Mode) -> None:
        """Set up a reusable pickler for groups' data. ``references`` says which values belong to the code instead."""
        self._output = _Output()
        self._sets = SetRecorder()
        # Pickle reads this hook in ``__init__``, and calls it even for lists, dicts and sets.
        self.persistent_id = self._sets.record if mode is Mode.PLAIN else self._refer_or_record
        super().__init__(self._output)
        #: The objects whose attributes are yet to be written, each with those attributes.
        self._deferred: deque[tuple[Any, Any]] = deque()
        if mode is Mode.OUT_OF_ORDER:
            self.add_layer(_defer_attributes)
            self.dump = self._dump_with_deferred  # type: ignore[method-assign]
        self._corrections = Corrections()
        self.dispatch_table.update(self._corrections.reducers())
        self._effects = effects
        self._saving = saving(effects)  # The context for pickling: user code gets deterministic clocks, read-only.
        self._references = references
        self._runs_to_restore: dict[type, bool] = {}  # By type: whether unpickling an instance runs user code.
        #: The functions and classes that are pickled by name, by identity, each with its ``__reduce__`` tuple.
        self.by_name: dict[int, tuple[Any, Any]] = {}
        #: The records of the group's objects, by the identity of their instances.
        self._records: dict[int, RecordView] = {}
        #: The values for which only a reference is written.
        self.exports: _Exports = {}
        #: Whether unpickling the most recently written data runs user code.
        self.runs_user_code = False
        #: The ids of the objects that the most recently written data contain.
        self.reached: set[int] = set()
        #: The ids of the objects whose primitives the most recently written data contain.
        self.through_primitives: set[int] = set()
        #: If unpickling runs user code: how many non-plain dict and set keys were written. A test load must find all.
        self.n_keys = 0

    def _refer_or_record(self, obj: Any) -> Any:
        address = identity(obj)
        if address in self.exports and address not in self._records:
            return self._reference(address)
        return self._sets.record(obj)

    def _dump_with_deferred(self, obj: Any) -> None:
        self._deferred.clear()  # The previous attempt may have failed.
        super().dump(obj)
        while self._deferred:
            super().dump(self._deferred.popleft())

    def is_replicated(self, obj: Any) -> bool:
        """Return whether a value is one of the objects of the group that is being written."""
        return identity(obj) in self._records

    def write_apart_from_code(self, group: GroupView, value: Any) -> ChunkedBytes:
        """Like ``write``, but with references instead of everything that the group's codes export."""
        mark(group.first_id, "__getstate__", FaultKind.PICKLING)
        self.exports = self._references.of(group.codes)
        with deep_stack(), self._saving:
            return self.write(group, value)

    def write(self, group: GroupView, value: Any) -> ChunkedBytes:
        """Pickle ``value``, which belongs to ``group``, then the corrections and set layouts that restore it exactly.

        The pickler is reused for many groups, so its state is reset each time.
        """
        self._output.data = ChunkedBytes()
        self._output.object_id = group.first_id  # The object to blame if pickling hangs or crashes.
        self._records = {identity(record.instance): record for record in group.objects.values()}
        self.runs_user_code = False
        self.reached = set()
        self.through_primitives = set()
        try:
            self.dump(value)
            corrections = self._corrections.for_pickle(self._sets.seen, self.exports)
            has_more = corrections or self._sets.has_seen_sets
            if has_more:
                self.dump(corrections)
            self.n_keys = count_keys(self._sets.seen) if self.runs_user_code else 0  # A test load checks this count.
            if has_more:
                self._sets.dump_layouts(self)
            else:
                self._output.data.write(_PICKLED_NONE)  # One None replaces both empty pickles, to save time.
        finally:
            self._sets.clear()
            self._corrections.clear()
            self.memo: Any = {}  # ``clear_memo`` would take as long as for the largest group so far.
            self._memories.clear()  # The record of the memory that NumPy arrays and the like share.
        return self._output.data

    @override
    def reducer_override(self, obj: Any) -> Any:
        """Replace code, bound methods and the effects by references, so that the data can be loaded with new code.

        Also record which replicated objects the data reach, and whether unpickling them will run user code.
        """
        kind = type(obj)
        address = identity(obj)
        if address in self.by_name:  # This function or class was already found to be pickled by name.
            _, known = self.by_name[address]
            return known
        if address in self.exports and address not in self._records:  # A replicated object is always data.
            return supplied, ("code", *self._reference(address))
        if obj is self._effects:
            return supplied, ("effects",)
        if kind is CodeType:  # Bytecode is specific to a Python version, so an upgrade may have to find it by name.
            name = self._references.bytecode_names.get(address, obj.co_name)
            return supplied, ("bytecode", name, PYTHON, marshal.dumps(obj))
        if kind is MethodType and type(obj.__func__) is FunctionType:
            _, definition = find_definition(type(obj.__self__).__mro__, obj.__name__)
            if definition is obj.__func__:  # Looking the method up by name finds this very function.
                return _bound, (obj.__self__, obj.__name__)
        elif issubclass(kind, (type, FunctionType)):
            return self._reduce_function_or_class(obj)
        elif issubclass(kind, Primitive):
            self.through_primitives.add(obj.object_id)  # For the scan that finds unreachable locks.

        self._corrections.record(obj, kind)
        if kind not in self._runs_to_restore:
            self._runs_to_restore[kind] = runs_to_restore(obj)
        # If user code runs, the writer tests that the data load. So it does for an exception with a ``__context__``.
        self.runs_user_code |= self._runs_to_restore[kind] or _has_context(obj)
        reduced = NotImplemented if kind in self._ordinary else super().reducer_override(obj)
        if address in self._records:  # A replicated object omits its class's name, which an upgrade may change.
            self.reached.add(self._records[address].info.object_id)
            if reduced is NotImplemented and self.dispatch_table.get(kind) in (None, reduce_container):
                return _reduce_object(self._records[address], self._reduce_whole(obj))
        elif reduced is NotImplemented and self._runs_to_restore[kind] and is_rebuilt_by_constructor(kind):
            return self._reduce_whole(obj)
        return reduced

    def _reduce_whole(self, obj: Any) -> Any:
        """Reduce an object with the attributes that its library's pickle omits."""
        reduced = self.reduce_as_pickle_does(obj)
        if self._effects.rules_version < _KEEPS_OMITTED_SINCE:
            return reduced
        return with_omitted_attributes(obj, reduced, [record.instance for record in self._records.values()])

    def _reference(self, address: int) -> tuple[bytes, Reference]:
        """Return the reference to an export, and record that the data refer to it."""
        code_id, (kind, name, *_) = self.exports[address]
        if kind in _COPIED:
            self._references.referred[code_id][name] = None
        return self.exports[address]

    def _reduce_function_or_class(self, obj: Any) -> Any:
        """Reduce a function or class that the group's code does not export."""
        reduced = super().reducer_override(obj)
        if type(obj) is FunctionType and copies_function(reduced) and identity(obj.__globals__) in self.exports:
            # A function that a method has created keeps sharing the method's globals.
            reduced = with_globals(reduced, _Globals(*self.exports[identity(obj.__globals__)]))
        if reduced is NotImplemented or len(reduced) == 2:  # It has no state, so it is pickled by its name or tag.
            self.by_name[identity(obj)] = obj, reduced
        else:
            self.runs_user_code |= runs_to_restore(obj)
        return reduced


def _has_context(obj: Any) -> bool:
    """Return whether this is an exception with a context, which no earlier validation has shown to be loadable."""
    return issubclass(type(obj), BaseException) and bool(context_of(obj))


class _Globals(NamedTuple):
    """Pickles as a reference to a dict of globals in a ``Code``."""

    code_id: bytes
    reference: Reference

    def __reduce__(self) -> Any:
        return supplied, ("code", *self)


def _reduce_object(record: RecordView, reduced: Any) -> Any:
    """Reduce a replicated object without naming its class, so that an upgrade can give it a class of any name."""
    make, args, *state = reduced
    if make is _NEW and args[0] is record.code.cls:
        return supplied, ("new", record.code.id, *args[1:]), *state
    return (supplied, ("call", record.code.id, *args), *state) if make is record.code.cls else reduced


def _defer_attributes(reduce: Reduce, pickler: DataPickler, obj: Any) -> Any:
    """A ``Layer`` that reduces an ordinary instance without its attributes, which a later pickle sets.

    An instance with a user-defined ``__hash__`` gets its hashable attributes at once, since the hash may need them.
    """
    reduced = reduce(pickler, obj)
    kind: Any = type(obj)
    is_replicated = identity(obj) in pickler._records  # ``reduce`` has already reduced a replicated object.
    if (reduced is not NotImplemented and not is_replicated) or not _can_defer(kind, pickler.dispatch_table):
        return reduced
    make, args, state, *contents = reduced if is_replicated else obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    if state is None:
        return reduced
    pickler._deferred.append((obj, state))
    has_custom_hash = user_defined_hash(kind) not in (object.__hash__, None)
    return make, args, _hashable_part(state) if has_custom_hash else None, *contents


def _can_defer(kind: Any, with_reducers: Container[type]) -> bool:
    """Return whether a class uses pickle's default protocol, so that ``fill`` can set the attributes later."""
    if issubclass(kind, (type, FunctionType)) or kind in with_reducers or hasattr(kind, "__setstate__"):
        return False
    return (kind.__reduce__, kind.__reduce_ex__) == (object.__reduce__, object.__reduce_ex__)


def _hashable_part(state: Any) -> Any:
    """Return a pickled state without the attributes that cannot be hashed."""
    attributes, slots = (
        {name: value for name, value in (half or {}).items() if type(value).__hash__ is not None}
        for half in split_state(state)
    )
    return attributes or None, slots


class StoredCodePickler(StatePickler):
    """Pickles a ``Code``.

    Raises TypeError if the code refers to a group's state, because a restore would turn that reference into a separate
    copy.
    """

    _has_contexts = True

    def __init__(self, file: ChunkedBytes, is_of_group: Callable[[Any], bool]) -> None:
        self._sets = SetRecorder()
        self.persistent_id = self._sets.record
        super().__init__(file)
        self._corrections = Corrections()
        self.dispatch_table.update(self._corrections.reducers())
        self.runs_user_code = False
        self._is_of_group = is_of_group

    def write(self, code: Code, unnamed: dict[str, Any]) -> None:
        """Pickle a code for ``Library.load``. If it refers to object state, raise an error that names the variable."""
        try:
            self.dump((code.cls, list(code.classes.values()), unnamed, _CORRECTIONS))
        except TypeError as error:
            found = code.find_in_variables(self._is_of_group)
            if found is None:
                raise
            name, value = found
            raise state_in_code(describe_variable(name), value) from error
        self._sets.dump_layouts(self)

    @override
    def reducer_override(self, obj: Any) -> Any:
        if self._is_of_group(obj):
            raise state_in_code("a class attribute or global", obj)
        if obj is _CORRECTIONS:
            return correct, (self._corrections.for_pickle(self._sets.seen, ()),)
        self._corrections.record(obj, type(obj))
        if type(obj) not in self._ordinary:
            self.runs_user_code = self.runs_user_code or runs_to_restore(obj) or _has_context(obj)
        return super().reducer_override(obj)


class _Pickling(ReadOnlyEffects):
    """The effects for user code that runs while data are pickled, unpickled or compared. It must not change anything.

    Replicas run that code at different moments, so real clocks would make their states diverge, as when a cache evicts
    expired entries in ``__setstate__``. The wall clock is therefore the state's, and the monotonic clock is at zero.
    """

    def __init__(self, effects: Effects) -> None:
        super().__init__(effects, is_in_log=False)
        self.on_user_code = lambda _: None
        self.clock_ahead_ns = lambda _: 0  # type: ignore[method-assign]
        # Saving does not know the object, and loading must convert times with the same zone.
        self.sandboxing = lambda _: DEFAULT_SANDBOXING  # type: ignore[method-assign]

    @property
    @override
    def time_ns(self) -> int:
        return 0

    @property
    @override
    def wall_ns(self) -> int:
        return self._effects.wall_ns

    @override
    def capture_output(
        self, call: CallContext, data: bytes, *, is_stderr: bool, kind: TextKind = TextKind.PLAIN
    ) -> bool:
        return False  # Each replica pickles at different times, and for no caller.

    @override
    def log_level(self, call: CallContext) -> int:
        return 0

    @override
    def _refuse(self, what: str) -> NoReturn:
        raise TypeError(f"__getstate__ and __setstate__ cannot {what}: they run outside the log")


def loading(effects: Effects, object_id: int) -> entered:
    """Return the context in which to unpickle a group. Primitives created in that context belong to ``object_id``."""
    return entered(CallContext(_Pickling(effects), 0, 0, "", object_id))


def saving(effects: Effects) -> AbstractContextManager[object]:
    """Return the context in which to pickle or compare objects. It has the same clocks as ``loading``."""
    return loading(effects, 0)
