"""Snapshots: the whole replicated state at one slot as bytes, and back.

A snapshot is a short header, which can be read alone, and one pickle of the executor's state. So sharing is kept: of a
lock between two conditions, or of a waiter between its queue and its session. Code that was sent by value is part of
the pickle as it is in memory: a restored class is the one that methods construct and compare with, sentinels such as
``MISSING = object()`` keep their identity, and class attributes that methods changed are kept. Installed code is stored
by name, and what it keeps in classes and modules is not part of the state.

Creating an object fails if a snapshot could not hold it (``check``). If a method later adds something unpicklable, the
snapshot fails, and names the object.

Not kept, as in every pickle: traceback, cause and context of an exception, and the order of a set. ``__getstate__``
must change nothing, since not every replica takes snapshots. The caller checks the integrity of the bytes.

Pickle keeps sharing only between references to one object. It copies what looks into another object: a view of an
array, a ``memoryview``, ``dict.keys()``, a variable of two nested functions. After a restore, changes to one would not
show in the other, and restored replicas would outvote those that are right. So such an object is written as a reference
to its owner, and its place in it.

- **NumPy arrays.** The array that owns the memory is written once, and is restored as the owner, with the same strides,
  so that ``resize`` and ``reshape`` behave the same. An array on other memory, such as a mapped file, is written as a
  copy, and refused if anything else in the state may change that memory.
- **PyTorch tensors** share their storage. One that shares it with a NumPy array is refused.
- **pandas tables** share memory only until they are written to, so they are written as copies.

None of these packages is imported here: a process with such an object has imported its package.

Also not kept: that two objects have one ``__dict__``, and the identity of a NaN, by which ``in`` finds it in a list.
"""

from __future__ import annotations

import array
import bisect
import contextlib
import copyreg
import ctypes
import gc
import math
import pickle
import re
import struct
import sys
import traceback
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from types import CellType, FunctionType, MappingProxyType, ModuleType
from typing import Any, NamedTuple

import msgspec

from concoord_ray.errors import ConcoordError, StorageError
from concoord_ray.rsm.classes import is_dispatcher, sent_version
from concoord_ray.rsm.codec import ChunkedBytes, CodePickler, Types, Unpickler, came_by_value, said
from concoord_ray.rsm.command import PLAIN_TYPES, ObjectInfo, encode_message
from concoord_ray.rsm.context import deep_stack
from concoord_ray.rsm.digest import type_name

#: Raise it when the layout changes, and when a class that is part of the state moves or is renamed.
STATE_FORMAT = 6
sys.modules["concoord_ray.rsm.sharing"] = sys.modules[__name__]  # Snapshots of format 6 may use this name.
_MAGIC = b"CCRS"
#: Magic, format, and length of the header in bytes.
_PREFIX = struct.Struct(">4sHI")
_ADVICE = (
    "Every replica that restores this state runs that code: put right on this node what it needs, and the replica goes "
    "on by itself when it tries again. If the object is at fault, change or delete it while other replicas serve, then "
    "move the data directory of this one away: it gets their state."
)

_OURS = __name__.partition(".")[0] + "."
#: The memory address in a default ``repr``.
ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")
#: Characters of a path that are shown at either end.
_SHOWN_CHARACTERS = 100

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
#: Called to fill containers.
_FILLING = ("__setitem__", "append", "extend")
#: Called for objects that are made by calling their class.
_CALLED = ("__init__", "__call__", "__prepare__")
_IN_PYTHON = (FunctionType, classmethod, staticmethod)
_KNOWN_PACKAGES = frozenset({*sys.stdlib_module_names, "cloudpickle", "msgspec", __name__.partition(".")[0]})

Reducer = Callable[[Any], Any]

_BUFFERS = (bytearray, bytes, array.array)
_address = id  # Tells objects apart during one pickle or search.

_STRIDED_READONLY = 0x18


class SnapshotFailed(ConcoordError):
    """The state holds something that cannot be in a snapshot. Nothing is lost, but the log must be kept.

    ``object_id`` is None if the object that holds it was not found.
    """

    def __init__(self, text: str, object_id: int | None = None, class_name: str = "", path: str = "") -> None:
        super().__init__(text)
        self.object_id = object_id
        self.class_name = class_name
        #: Path from the object to what cannot be pickled, as in ``self.jobs[3].lock``.
        self.path = path


class Interrupted(Exception):
    """Raised by a ``go_on`` callback to stop taking a snapshot; nothing was changed."""


class SnapshotUnusable(StorageError):
    """The bytes are no snapshot of this ensemble that this process can restore. Nothing was changed.

    ``object_id`` is None unless one object could not be restored.
    """

    def __init__(self, text: str, object_id: int | None = None, class_name: str = "") -> None:
        super().__init__(text)
        self.object_id = object_id
        self.class_name = class_name


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True):
    """The part of a snapshot that can be read without unpickling it."""

    ensemble: str
    #: The snapshot has the effects of every slot below this one.
    next_slot: int
    #: Data added by the replica, such as the next view.
    extra: bytes = b""
    #: The Python version that took it; no other minor version can restore it.
    python: tuple[int, int] = sys.version_info[:2]


_decode_header = msgspec.msgpack.Decoder(SnapshotHeader).decode


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """Disable garbage collection: a growing graph has no garbage, and searching it would take most of the time."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class _Draft(ChunkedBytes):
    """A snapshot that is being written and verified; calls ``go_on`` before each piece."""

    __slots__ = ("_go_on",)

    def __init__(self, go_on: Callable[[], None]) -> None:
        super().__init__()
        self._go_on = go_on

    def write(self, data: bytes | bytearray | memoryview) -> int:
        self._go_on()
        return super().write(data)

    def cut(self, begin: int, size: int) -> bytes:
        self._go_on()
        return super().cut(begin, size)


def _always() -> None:
    """Never interrupt."""


@without_collections()
def write(
    head: SnapshotHeader,
    state: Any,
    holder: object,
    objects: list[tuple[ObjectInfo, Any]],
    go_on: Callable[[], None] = _always,
) -> ChunkedBytes:
    """Take a snapshot. On restore, ``holder`` in the state is replaced by the new holder.

    ``go_on`` is called again and again, and may raise Interrupted. Raises SnapshotFailed, which names the one of
    ``objects`` (with their instances) that is at fault, if it can be found.

    This runs beside the replica's event loop, which must not wait for the interpreter lock that long: see
    ``ChunkedBytes``. Only the pickler's memo is enlarged, and freed, in one go: some 50 ns for each object in the
    state.
    """
    encoded = encode_message(head)
    prefix = _PREFIX.pack(_MAGIC, STATE_FORMAT, len(encoded)) + encoded
    try:
        try:
            draft = _written(_Draft(go_on), prefix, _InOrder, state, holder, head.ensemble)
        except (pickle.PicklingError, SnapshotUnusable) as error:
            if not (is_too_deep(error) or isinstance(error, SnapshotUnusable)):
                raise
            draft = _written(_Draft(go_on), prefix, _OutOfOrder, state, holder, head.ensemble)
        return ChunkedBytes(draft.pieces)
    except (Interrupted, MemoryError):
        raise
    except BaseException as error:  # User code may raise anything.
        raise _failure(error, objects) from error


def _written(draft: _Draft, prefix: bytes, way: type[_InOrder], state: Any, holder: object, ensemble: str) -> _Draft:
    draft.write(prefix)
    pickler = way(draft, holder)
    with deep_stack():
        pickler.dump(state)
        pickler.dump(None)
    restores_itself = pickler.restores_itself
    del pickler  # Frees its memo, which takes more memory than the snapshot.
    if restores_itself:
        read(draft, ensemble, holder)
    return draft


def header(data: bytes | ChunkedBytes) -> SnapshotHeader:
    """Return the header of a snapshot. Raises SnapshotUnusable."""
    return _split(ChunkedBytes.of(data))[0]


@without_collections()
def read(data: bytes | ChunkedBytes, ensemble: str, holder: object) -> tuple[Any, Types]:
    """Restore a snapshot: return the state, held by ``holder``, and its classes. Raises SnapshotUnusable."""
    chunks = ChunkedBytes.of(data)
    head, body = _split(chunks)
    if head.ensemble != ensemble:
        raise SnapshotUnusable(f"This is a snapshot of the ensemble {head.ensemble}, not of {ensemble}.")
    if head.python != sys.version_info[:2]:
        theirs, ours = (f"{major}.{minor}" for major, minor in (head.python, sys.version_info[:2]))
        raise SnapshotUnusable(f"Python {theirs} took this snapshot and Python {ours} cannot restore it. Use the same.")
    types, turn = Types(), _Turn()
    makers = {(__name__, _holder.__name__): lambda: holder, (ObjectInfo.__module__, ObjectInfo.__name__): turn.begin}
    unpickler = Unpickler(chunks.reader(body), {**types.makers(), **makers})
    try:
        state = unpickler.load()
        turn.end()
        while (filling := unpickler.load()) is not None:
            _fill(*filling)
    except (Interrupted, MemoryError):
        raise
    except BaseException as error:  # Damaged bytes or user code may raise anything.
        raise turn.failure(head.next_slot, error) from error
    return state, types


class _Turn:
    """Tracks which object is being unpickled, for errors: an object's description comes before the object."""

    def __init__(self) -> None:
        self._info: ObjectInfo | None = None
        self._is_in_order = True

    def begin(self, *fields: Any) -> ObjectInfo:
        """Create the description of an object, which is unpickled next."""
        info = ObjectInfo(*fields)
        if self._is_in_order:
            self._info = info
        return info

    def end(self) -> None:
        """Note that what follows is in no order, and may belong to any object."""
        self._info, self._is_in_order = None, False

    def failure(self, slot: int, error: BaseException) -> SnapshotUnusable:
        """Return an error that says which object could not be restored, and why."""
        text = f"The snapshot of slot {slot} cannot be restored"
        told = f"{type(error).__name__}: {said(error)}{raised_in(error)}. {_ADVICE}"
        if self._info is None:
            return SnapshotUnusable(f"{text}: {told}")
        whose = f"because of {_named(self._info)}, or what it refers to"
        return SnapshotUnusable(f"{text} {whose}: {told}", self._info.object_id, self._info.class_name)


def _named(info: ObjectInfo) -> str:
    return f"{info.class_name}, object {info.object_id}" + (f" called {info.name!r}" if info.name else "")


def _split(chunks: ChunkedBytes) -> tuple[SnapshotHeader, int]:
    prefix = chunks.cut(0, _PREFIX.size)
    if len(prefix) < _PREFIX.size or not prefix.startswith(_MAGIC):
        raise SnapshotUnusable("These bytes are not a snapshot.")
    _, version, size = _PREFIX.unpack(prefix)
    if version != STATE_FORMAT:
        raise SnapshotUnusable(
            f"The snapshot has format {version}, and only format {STATE_FORMAT} can be restored here."
        )
    body = _PREFIX.size + size
    try:
        return _decode_header(chunks.cut(_PREFIX.size, size)), body
    except msgspec.MsgspecError as error:
        raise SnapshotUnusable(f"The header of the snapshot is damaged: {error}") from error


class StatePickler(CodePickler):
    """Pickles state, which may be a million objects, and keeps shared memory shared."""

    def __init__(self, file: ChunkedBytes) -> None:
        # One dict for C code to look into: cloudpickle's ChainMap would run Python code for every object.
        self.dispatch_table = {**copyreg.dispatch_table, **self._dispatch_table, **reducers()}
        self._memories = Memories()
        super().__init__(file)

    def reducer_override(self, obj: Any) -> Any:
        """See ``CodePickler``."""
        kind = type(obj)
        if kind in self._ordinary:
            return NotImplemented
        reduced = super().reducer_override(obj)
        if kind is FunctionType and reduced is not NotImplemented and obj.__closure__ and not is_dispatcher(obj):
            return with_own_cells(obj, reduced)
        if kind not in self.dispatch_table and (reducer := self._memories.reducer_of(kind)) is not None:
            self.dispatch_table[kind] = reducer
        return reduced

    def _identity(self, obj: Any, drawn: str) -> Any:
        """See ``CodePickler``. A class that a method has created equals no other, also if their code is the same."""
        version = sent_version(obj)
        return drawn if version is None else tuple(version)


class _InOrder(StatePickler):
    """Pickles the state in pickle's order, and records in ``restores_itself`` whether restoring it runs user code."""

    def __init__(self, file: ChunkedBytes, holder: object) -> None:
        super().__init__(file)
        self.restores_itself = False
        self._holder = holder

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if kind in self._ordinary:
            return NotImplemented
        if obj is self._holder:
            return _holder, ()
        self.restores_itself = self.restores_itself or runs_to_restore(obj)
        return super().reducer_override(obj)


def _holder() -> Any:
    raise pickle.UnpicklingError("who holds the state is known to ``read`` alone")


class _OutOfOrder(_InOrder):
    """Pickles all instances before their attributes, except for those that define how they are restored.

    Pickle recurses, and sets an object's attributes after everything that they refer to. So a linked list of some
    hundred entries exceeds Python's stack, and two keys with their own ``__hash__`` that are in each other's dicts are
    hashed before they have attributes. Such a state is pickled in this way, several times more slowly: the attributes
    follow as further pickles of (object, state), ended by None. An instance with its own hash gets at once the
    attributes that are hashable, as its hash may need them.
    """

    def __init__(self, file: ChunkedBytes, holder: object) -> None:
        super().__init__(file, holder)
        self._later: deque[tuple[Any, Any]] = deque()

    def dump(self, obj: Any) -> None:
        super().dump(obj)
        while self._later:
            super().dump(self._later.popleft())

    def reducer_override(self, obj: Any) -> Any:
        reduced = super().reducer_override(obj)
        kind: Any = type(obj)
        if reduced is not NotImplemented or not self._can_wait(kind):
            return reduced
        make, args, state, *contents = obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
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
    """Return the attributes and slots of a state, None for either if there are none."""
    return state if isinstance(state, tuple) else (state, None)


def _hashable(state: Any) -> Any:
    attributes, slots = (
        {name: value for name, value in (half or {}).items() if type(value).__hash__ is not None}
        for half in _halves(state)
    )
    return attributes or None, slots


def _fill(obj: Any, state: Any) -> None:
    """Set an object's state as pickle does."""
    attributes, slots = _halves(state)
    if attributes:
        vars(obj).update(attributes)
    for name, value in (slots or {}).items():
        setattr(obj, name, value)


def _failure(error: BaseException, objects: list[tuple[ObjectInfo, Any]]) -> SnapshotFailed:
    where = raised_in(error.__cause__ or error if isinstance(error, SnapshotUnusable) else error)
    others = by_address(instance for _, instance in objects)
    for info, instance in objects:
        fault = fault_of(instance, others)
        if fault is not None:
            text = (
                f"No snapshot because of {_named(info)}: {fault.text}{where}. Change that, or delete the object: "
                f"without a snapshot a replica that is lost may not come back."
            )
            return SnapshotFailed(text, info.object_id, info.class_name, fault.path)
    return SnapshotFailed(f"No snapshot: {type(error).__name__}: {said(error)}{where}")


class Fault(NamedTuple):
    """Why an object cannot be in a snapshot. Equal on every replica unless ``is_depth``."""

    text: str
    #: Path from the object to what cannot be pickled, as in ``self.jobs[3].lock``.
    path: str = "self"
    #: It is nested too deeply for Python's stack, of which each replica has used more or less.
    is_depth: bool = False


def check(instance: Any, given: Iterable[Any]) -> None:
    """Raise TypeError if a new object could not be in a snapshot. ``given`` are the objects in its arguments."""
    fault = fault_of(instance, by_address(given))
    if fault is not None and not fault.is_depth:
        text = (
            f"{fault.text}. The attributes of a replicated object must be picklable, for its snapshots; a __getstate__ "
            f"can leave some out. (Calls run one at a time and need no lock.)"
        )
        raise TypeError(text)


def by_address(instances: Iterable[Any]) -> dict[int, Any]:
    """Return instances by address, as ``fault_of`` takes them."""
    return {_address(instance): instance for instance in instances}


@without_collections()
def fault_of(instance: Any, others: dict[int, Any]) -> Fault | None:
    """Return why an object, without ``others``, cannot be pickled or unpickled; None if it can.

    Each object is pickled alone, without the objects that it refers to, classes that were sent by value, and instances
    of this package's classes, which can be pickled unless users put something unpicklable into them. So creating an
    object costs the same however large the objects are that it was given.
    """
    file = ChunkedBytes()  # It lets other threads run meanwhile.
    pickler = _Excerpt(file, instance, others)
    try:
        pickler.dump(instance)
    except MemoryError:
        raise
    except BaseException as error:  # User code may raise anything.
        if is_too_deep(error):
            return Fault("self is nested too deeply", is_depth=True)
        path = _path(instance, pickler.last)
        return Fault(f"{path} ({type_name(type(pickler.last))}) cannot be pickled: {_told(error)}", path)
    try:
        Unpickler(file.reader(), {**Types().makers(), (__name__, _cut.__name__): pickler.cut.__getitem__}).load()
    except MemoryError:
        raise
    except BaseException as error:  # User code, as above.
        text = f"self ({type_name(type(instance))}) can be pickled, but not unpickled: {_told(error)}"
        return Fault(f"{text}; look at __getattr__, __hash__, __init__, __reduce__ and __setstate__ of its attributes")
    return None


class _LimitedBytes(ChunkedBytes):
    """Chunked bytes that raise _TooLarge beyond a limit."""

    __slots__ = ("_limit",)

    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit

    def write(self, data: bytes | bytearray | memoryview) -> int:
        if len(self) + len(data) > self._limit:
            raise _TooLarge
        return super().write(data)


class _TooLarge(Exception):
    pass


@without_collections()
def size_of(instance: Any, others: dict[int, Any], limit: int) -> int | None:
    """Return the bytes that an object, without ``others``, takes in a snapshot; None if more than ``limit``."""
    scale = _LimitedBytes(limit)
    try:
        _Excerpt(scale, instance, others, has_ours=True).dump(instance)
    except _TooLarge:
        return None
    return len(scale)


def is_too_deep(error: BaseException | None) -> bool:
    """Return whether pickling failed at Python's recursion limit."""
    return isinstance(error, pickle.PicklingError) and isinstance(error.__cause__, RecursionError)


class _Excerpt(StatePickler):
    """Pickles one object without ``others``. ``cut`` lists what was left out, ``last`` is the object pickled last."""

    def __init__(self, file: ChunkedBytes, instance: Any, others: dict[int, Any], *, has_ours: bool = False) -> None:
        """If ``has_ours``, instances of this package's classes are included."""
        super().__init__(file)
        self._has_ours = has_ours
        self.cut: list[Any] = []
        self.last: Any = None
        self._instance = instance
        self._others = others

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if _address(obj) in self._others:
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


def _cut(place: int) -> Any:
    raise pickle.UnpicklingError(f"part {place} was cut out, and only who did it has it")


def _told(error: BaseException) -> str:
    return ADDRESS.sub("", f"{type(error).__name__}: {said(error)}")


def _path(instance: Any, culprit: Any) -> str:
    """Return the shortest path from an object to something in it, as code; "self" if none is found."""
    seen = {_address(instance)}
    todo: deque[tuple[str, Any]] = deque([("self", instance), ("type(self)", type(instance))])
    while todo:
        path, holder = todo.popleft()
        if holder is culprit:
            return (
                path
                if len(path) <= 2 * _SHOWN_CHARACTERS
                else f"{path[:_SHOWN_CHARACTERS]} ... {path[-_SHOWN_CHARACTERS:]}"
            )
        for name, part in _parts(holder):
            if _address(part) not in seen:
                seen.add(_address(part))
                todo.append((path + name, part))
    return "self"


def _parts(holder: Any) -> Iterator[tuple[str, Any]]:
    """Yield the parts of an object, each after the code that leads to it, and run no user code."""
    kind = type(holder)
    if issubclass(kind, dict):
        for key, value in dict.items(holder):
            yield (f"[{key!r}]" if type(key) in PLAIN_TYPES else f"[<{type_name(type(key))}>]"), value
            yield ".keys()", key
    for base in (list, tuple, deque, set, frozenset):
        if issubclass(kind, base):
            places = enumerate(base.__iter__(holder))
            yield from ((f"[{place}]" if hasattr(base, "index") else "{...}", value) for place, value in places)
    if kind is FunctionType:
        for name, cell in zip(holder.__code__.co_freevars, holder.__closure__ or (), strict=True):
            yield from ((f".<{name}>", value) for value in gc.get_referents(cell))
    if came_by_value(holder) if issubclass(kind, type) else kind is not ModuleType:
        with contextlib.suppress(AttributeError):  # It has none.
            yield from ((f".{name}", value) for name, value in object.__getattribute__(holder, "__dict__").items())
    for name in copyreg._slotnames(kind):  # type: ignore[attr-defined]
        with contextlib.suppress(AttributeError):  # Not set.
            yield f".{name}", object.__getattribute__(holder, name)


def runs_to_restore(obj: Any) -> bool:
    """Return whether user code runs when this object, or any other of its type, is unpickled.

    If it does, a new snapshot is unpickled once before it is used, since log slots are dropped in the belief that it
    can be. It may still fail elsewhere, for want of a file or a module: then the error names the object and the code
    that raised.

    User code is all code that is neither Python's nor ours, sent or installed. (Installed C code is trusted: arrays are
    common, large, and can be unpickled.) It runs not only in classes that define how they are pickled: items of a
    ``dict``, ``list`` or ``deque`` are added by the subclass's own methods, before it has its attributes; a ``set`` or
    ``Counter`` is made by calling its class; and a class is made by its metaclass.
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
    """Return the user code that raised an error, in brackets; empty if it was Python's or ours."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not frames or _is_known(frames[-1].f_globals.get("__name__")):
        return ""
    code = frames[-1].f_code
    return f" (raised in {getattr(code, 'co_qualname', code.co_name)} of {code.co_filename})"


def _is_users(base: type, name: str) -> bool:
    """Return whether this class itself defines the method, in user code."""
    method = vars(base).get(name)
    if method is None:
        return False
    return came_by_value(base) or (isinstance(method, _IN_PYTHON) and not _is_known(vars(base).get("__module__")))


def _is_known(module: object) -> bool:
    """Return whether a module belongs to Python, to this package, or to a package that we pickle with."""
    return not isinstance(module, str) or (module.partition(".")[0] in _KNOWN_PACKAGES and module != "__main__")


# Objects that share memory or variables.


def reducers() -> dict[Any, Reducer]:
    """Return the reducers for one pickle, by type."""
    table: dict[Any, Reducer] = {
        memoryview: _reduce_memoryview,
        CellType: _reduce_cell,
        MappingProxyType: lambda proxy: (MappingProxyType, (_looks_into(proxy),)),
    }
    for base in (dict, OrderedDict):
        for name in ("keys", "values", "items"):
            table[type(getattr(base(), name)())] = _reducer_of_view(base, name)
    for name in ("keys", "values", "items"):
        for walk in (iter, reversed):
            table[type(walk(getattr({}, name)()))] = _reducer_of_iterator(name, walk)
    return table


# Views and iterators of dicts, and variables of nested functions.


def _looks_into(view: Any) -> Any:
    """Return the mapping of a view or iterator, which Python itself does not reveal."""
    return next((each for each in gc.get_referents(view) if not isinstance(each, tuple)), None)


def _reducer_of_view(base: type, name: str) -> Reducer:
    return lambda view: (getattr(base, name), (_looks_into(view),))


def _reducer_of_iterator(name: str, walk: Callable[[Any], Iterator[Any]]) -> Reducer:
    def reduce(iterator: Iterator[Any]) -> Any:
        mapping = _looks_into(iterator)
        if mapping is None:  # Exhausted.
            return iter, ((),)
        try:
            _, (left,) = iterator.__reduce__()  # type: ignore[str-unpack]  # As a list, without moving the iterator.
        except RuntimeError:
            return _broken_iterator, ()
        return _iterator, (mapping, name, walk, len(mapping) - len(left))

    return reduce


def _iterator(mapping: Any, name: str, walk: Callable[[Any], Iterator[Any]], passed: int) -> Iterator[Any]:
    iterator = walk(getattr(dict, name)(mapping))
    for _ in range(passed):
        next(iterator)
    return iterator


def _broken_iterator() -> Iterator[Any]:
    """Return an iterator that raises because its dict has changed."""
    mapping = {None: None}
    iterator = iter(mapping)
    mapping.clear()
    return iterator


def _reduce_cell(cell: CellType) -> Any:
    """Reduce a variable of nested functions. Its value is set afterwards, since that may be a function that uses it."""
    try:
        value = cell.cell_contents
    except ValueError:  # Unset.
        return CellType, ()
    return CellType, (), (value,), None, None, _fill_cell


def _fill_cell(cell: CellType, state: tuple[Any]) -> None:
    (cell.cell_contents,) = state


def with_own_cells(function: Any, reduced: Any) -> Any:
    """Return cloudpickle's reduction of a function, but with its variables (cells) instead of their values.

    Otherwise each function would get variables of its own.
    """
    make, (code, namespace, name, defaults, _), (attributes, slots), *more = reduced
    slots["__closure__"] = None
    return make, (code, namespace, name, defaults, function.__closure__), (attributes, slots), *more


# Memory views.


class _Buffer(ctypes.Structure):
    """The C struct ``Py_buffer``, the same in every version of CPython."""

    _fields_ = (
        ("buf", ctypes.c_void_p),
        ("obj", ctypes.py_object),
        ("len", ctypes.c_ssize_t),
        ("itemsize", ctypes.c_ssize_t),
        ("readonly", ctypes.c_int),
        ("ndim", ctypes.c_int),
        ("format", ctypes.c_char_p),
        ("shape", ctypes.c_void_p),
        ("strides", ctypes.c_void_p),
        ("suboffsets", ctypes.c_void_p),
        ("internal", ctypes.c_void_p),
    )


def _place_of(buffer: Any) -> int:
    """Return the address of a buffer's first item."""
    found = _Buffer()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(buffer), ctypes.byref(found), _STRIDED_READONLY)
    place = found.buf or 0
    ctypes.pythonapi.PyBuffer_Release(ctypes.byref(found))
    return place


def _reduce_memoryview(view: memoryview) -> Any:
    owner = view.obj
    if type(owner).__module__ == "numpy":
        return memoryview, (sys.modules["numpy"].asarray(view),)
    if type(owner) not in _BUFFERS:
        raise TypeError(f"cannot pickle a memoryview of a {type(owner).__name__}, only of bytes, bytearray and arrays")
    begin = _place_of(view) - _place_of(owner) if view.nbytes else 0
    return _memoryview, (owner, begin, view.format, view.itemsize, view.shape, view.strides, view.readonly)


def _memoryview(
    owner: Any, begin: int, code: Any, item_bytes: int, shape: tuple[int, ...], strides: tuple[int, ...], readonly: bool
) -> Any:
    octets = memoryview(owner).cast("B")
    if len(shape) == 1:
        reach = (shape[0] - 1) * strides[0] if shape[0] else -item_bytes
        items = octets[begin + min(0, reach) : begin + max(0, reach) + item_bytes].cast(code)
        view = items[:: strides[0] // item_bytes]
    else:  # Always contiguous: Python cannot slice these.
        view = octets[begin : begin + item_bytes * math.prod(shape)].cast(code, shape)
    return view.toreadonly() if readonly else view


# Arrays, tensors and tables.


class Memories:
    """The reducers of one pickle for NumPy arrays, PyTorch tensors and pandas tables."""

    def __init__(self) -> None:
        self._numpy: Any = sys.modules.get("numpy")
        #: An array that NumPy has unpickled may write to the bytes that it was unpickled from. These are copies of such
        #: bytes, by their address; all arrays on the bytes move to the copy.
        self._copies: dict[int, tuple[bytes, bytearray]] = {}
        #: (begin, end, owner) of all memory that was written, in order and without overlaps.
        self._written: list[tuple[int, int, int]] = []

    def reducer_of(self, kind: type) -> Reducer | None:
        """Return the reducer of a type; None if it shares no memory, or is a user's with its own ``__reduce__``."""
        names = {type_name(base) for base in kind.__mro__}
        if "torch.storage.TypedStorage" in names:
            return _reduce_typed_storage
        if "torch.storage.UntypedStorage" in names:
            return self._reduce_storage
        if "pandas._libs.internals.Block" in names or "pandas.Index" in names:
            return _reduce_lazy
        if "numpy.void" in names:
            return self._reduce_record
        if "numpy.ndarray" not in names:
            return None
        ndarray = self._numpy.ndarray
        says = any(getattr(kind, name) is not getattr(ndarray, name) for name in ("__reduce__", "__reduce_ex__"))
        return None if says and not _is_numpys(kind) else self._reduce_array

    def _reduce_array(self, shown: Any) -> Any:
        """Reduce an array that owns its memory to its contents, any other to its place in the owner."""
        numpy = self._numpy
        plain, owner = numpy.ndarray.view(shown, numpy.ndarray), self._owner(shown)
        if type(owner) is bytes:
            _, owner = self._copies.setdefault(_address(owner), (owner, bytearray(owner)))
        memory = None
        if isinstance(owner, numpy.ndarray):
            memory = _memory(owner)
        elif type(owner) in _BUFFERS:
            memory = numpy.frombuffer(owner, "u1")
        if memory is None or not plain.itemsize:
            return self._reduce_alone(shown, plain)
        attributes, may_write = getattr(shown, "__dict__", None), plain.flags.writeable
        if owner is shown or not plain.size:
            self._write(shown, _first(plain), plain.nbytes)
            contents = memory.tolist() if plain.dtype.hasobject else pickle.PickleBuffer(memory.view("u1"))
            state = contents if plain.size else None, may_write, attributes
            return _owning_array, (type(shown), plain.dtype, plain.shape, _order(plain)), state, None, None, _fill_array
        place = _first(plain) - _first(memory)
        made = type(shown), owner, plain.dtype, place, plain.shape, plain.strides, may_write
        return _array_view, made, attributes, None, None, _set_attributes

    def _reduce_alone(self, shown: Any, plain: Any) -> Any:
        """Reduce an array whose owner cannot be pickled to a copy, as NumPy does."""
        if plain.flags.writeable and plain.size:
            reach = [(size - 1) * stride for size, stride in zip(plain.shape, plain.strides, strict=True)]
            first = _first(plain) + sum(min(0, far) for far in reach)
            self._write(shown, first, sum(map(abs, reach)) + plain.itemsize)
        return shown.__reduce_ex__(pickle.HIGHEST_PROTOCOL)

    def _owner(self, shown: Any) -> Any:
        """Return the object that owns an array's memory."""
        owner, base = None, shown
        while base is not None:
            owner = base
            if type(owner) is memoryview:
                base = owner.obj
            else:
                base = owner.base if isinstance(owner, self._numpy.ndarray) or _is_numpys(type(owner)) else None
        return owner

    def _reduce_record(self, record: Any) -> Any:
        """Reduce a record; unless it was copied, it is a view of its array."""
        if record.base is None:
            return record.__reduce__()
        return self._numpy.ndarray.__getitem__, (self._numpy.asarray(record), ())

    def _reduce_storage(self, storage: Any) -> Any:
        if storage.device.type != "cpu":
            raise TypeError(f"a tensor on the device {storage.device} cannot be in a snapshot: hold tensor.cpu()")
        self._write(storage, storage.data_ptr(), storage.nbytes())
        return _storage, (type(storage), pickle.PickleBuffer(_octets(storage)))

    def _write(self, owner: Any, first: int, size: int) -> None:
        """Record memory that is written as part of ``owner``. Raises TypeError if it overlaps with another owner's."""
        written = self._written
        after = bisect.bisect(written, (first, 0, 0))
        for begin, end, by in written[max(0, after - 1) : after + 1]:
            if begin < first + size and first < end and by != _address(owner):
                raise TypeError(
                    "it shares memory with another array or tensor in a way that no snapshot keeps. Let the object own "
                    "what it holds, by array.copy() or tensor.clone(); views of that are kept"
                )
        written.insert(after, (first, first + size, _address(owner)))


def _is_numpys(kind: type) -> bool:
    return kind.__module__.partition(".")[0] == "numpy"


def _reduce_typed_storage(storage: Any) -> Any:
    """Reduce a typed storage, which each tensor creates anew, to the untyped one that tensors share."""
    return _typed_storage, (storage._untyped_storage, storage.dtype)


def _octets(storage: Any) -> memoryview:
    return memoryview((ctypes.c_ubyte * storage.nbytes()).from_address(storage.data_ptr())).cast("B")


def _storage(kind: Any, contents: bytearray) -> Any:
    storage = kind(len(contents))
    _octets(storage)[:] = contents
    contents.clear()  # Free it now: the unpickler holds it to the end.
    return storage


def _typed_storage(storage: Any, dtype: Any) -> Any:
    return sys.modules["torch"].storage.TypedStorage(wrap_storage=storage, dtype=dtype, _internal=True)


def _reduce_lazy(shown: Any) -> Any:
    """Reduce a pandas object that shares memory until it is written to: as a copy, as a restored one could not tell."""
    make, args, *more = shown.__reduce__()
    references = getattr(shown, "refs", None) or getattr(shown, "_references", None)
    pandas = sys.modules["pandas"]
    is_lazy = int(pandas.__version__.partition(".")[0]) >= 3 or pandas.options.mode.copy_on_write is True
    if is_lazy and references is not None and references.has_reference():
        values, *others = args
        if isinstance(values, type):  # An index: its class, and its values by name.
            (named,) = others
            args = values, {name: each.copy() if name == "data" else each for name, each in named.items()}
        else:
            args = values.copy(), *others
    return make, args, *more


def _order(plain: Any) -> tuple[int, ...]:
    """Return the axes of an array, from the longest strides to the shortest."""
    return tuple(sorted(range(plain.ndim), key=lambda axis: -abs(plain.strides[axis])))


def _memory(owner: Any) -> Any:
    """Return all items of an array that owns its memory, in memory order; None if there are gaps."""
    plain = sys.modules["numpy"].ndarray.view(owner, sys.modules["numpy"].ndarray)
    in_order = plain.transpose(_order(plain))
    return in_order.reshape(-1) if in_order.flags.c_contiguous else None


def _first(plain: Any) -> int:
    """Return the address of an array's first item."""
    place: int = plain.__array_interface__["data"][0]
    return place


def _owning_array(kind: Any, dtype: Any, shape: tuple[int, ...], order: tuple[int, ...]) -> Any:
    new = sys.modules["numpy"].ndarray.__new__
    if order == tuple(range(len(shape))):
        return new(kind, shape, dtype)
    if order == tuple(reversed(range(len(shape)))):
        return new(kind, shape, dtype, order="F")
    turned = new(kind, [shape[axis] for axis in order], dtype)
    return turned.transpose([order.index(axis) for axis in range(len(shape))]).copy(order="K")


def _fill_array(made: Any, state: tuple[Any, bool, dict[str, Any] | None]) -> None:
    contents, may_write, attributes = state
    if isinstance(contents, list):
        memory = _memory(made)
        for place, item in enumerate(contents):
            memory[place] = item
    elif contents is not None:
        _memory(made).view("u1")[:] = sys.modules["numpy"].frombuffer(contents, "u1")
        if type(contents) is bytearray:
            contents.clear()  # Free it now: the unpickler holds it to the end.
    made.flags.writeable = may_write
    _set_attributes(made, attributes)


def _array_view(
    kind: Any, owner: Any, dtype: Any, place: int, shape: tuple[int, ...], strides: tuple[int, ...], may_write: bool
) -> Any:
    numpy = sys.modules["numpy"]
    if not isinstance(owner, numpy.ndarray):
        view = numpy.ndarray.__new__(kind, shape, dtype, owner, place, strides)
    else:
        owner_may = owner.flags.writeable
        owner.flags.writeable = True  # A view may be written to though its owner may not.
        memory = _memory(owner)
        if dtype.hasobject:
            view = _view_of_objects(memory, dtype, place, shape, strides).view(kind)
        else:
            view = numpy.ndarray.__new__(kind, shape, dtype, memory.view("u1"), place, strides)
        owner.flags.writeable = owner_may
    if view.flags.writeable != may_write:
        view.flags.writeable = may_write
    return view


def _view_of_objects(memory: Any, dtype: Any, place: int, shape: tuple[int, ...], strides: tuple[int, ...]) -> Any:
    """Return a view that starts at an item or field: NumPy cannot create an array of objects from a buffer."""
    item, within = divmod(place, memory.dtype.itemsize)
    for name, (of_field, begin, *_) in (memory.dtype.fields or {}).items():
        if memory.dtype != dtype and (of_field, begin) == (dtype, within):
            memory = memory[name]
    return sys.modules["numpy"].lib.stride_tricks.as_strided(memory[item:], shape, strides)


def _set_attributes(made: Any, attributes: dict[str, Any] | None) -> None:
    if attributes:
        vars(made).update(attributes)
