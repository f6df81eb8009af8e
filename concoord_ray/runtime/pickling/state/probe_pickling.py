"""Probe an object by pickling it as a dry run: to find the attribute that a snapshot cannot hold, or to measure it.

Creating an object fails if a snapshot could not hold it (``check_picklable``). If a method later adds something
unpicklable, the snapshot fails with an error that names the object and the attribute (``snapshot_failure``).

A probe skips classes sent by value and the other replicated objects (``others``, by identity), since neither is this
object's data. Unless ``includes_ours`` is set, it also skips instances of this package's classes, which are rarely at
fault. A *group* is the set of objects that a snapshot pickles together.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import chain, islice
from typing import Any, NamedTuple

from typing_extensions import override

from concoord_ray.interpreter.garbage_collector import gc_disabled
from concoord_ray.protocol.changes import Change
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import ObjectInfo, named
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.runtime.packages.installed import is_trusted_module, raised_in
from concoord_ray.runtime.pickling.cloudpickle_private import pickled_name
from concoord_ray.runtime.pickling.paths import (
    came_by_value,
    decorator_error,
    path_to,
    references_of,
    variables_used_by,
)
from concoord_ray.runtime.pickling.state.state import PYTHON_METHODS, Reduce, StatePickler
from concoord_ray.runtime.pickling.value_parts import PLAIN
from concoord_ray.runtime.pickling.values.class_resolution import ClassTable
from concoord_ray.runtime.pickling.values.opaque_values import OpaqueClass, has_opaque_classes
from concoord_ray.runtime.pickling.values.unpickling import Factories, Unpickler
from concoord_ray.runtime.pickling.values.values import SENT_WITH_CLASS
from concoord_ray.runtime.safe_repr import identity, summary_of, type_name
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty, is_out_of_memory

_OURS = __name__.partition(".")[0] + "."
#: The maximum depth of the search for a part that cannot be unpickled, and the maximum number of parts per level.
_SEARCHED_LEVELS = 5
_SEARCHED_PARTS = 200
#: How much of a cached result is pickled, to find out whether a snapshot can hold it.
_PROBE_BYTES = 1 << 16


def snapshot_failure(
    error: BaseException, objects: list[tuple[ObjectInfo, Any]], timers: Iterable[tuple[ObjectInfo, Any]] = ()
) -> SnapshotFailed:
    """Return the error for a group that cannot be pickled. It names the object at fault, or else the first object.

    ``timers`` contains the pending timers of each object. The user's own values are the likeliest fault. So instances
    of this package's classes, and then the timers, are searched only if the remainder of the state can be pickled.
    """
    where = raised_in(error)
    others = by_identity(instance for _, instance in objects)
    faults = chain(
        ((info, fault_of(instance, others)) for info, instance in objects),
        ((info, fault_of(instance, others, includes_ours=True)) for info, instance in objects),
        (
            (info, fault_of(timer, others, includes_ours=True, location="a value of a pending timer"))
            for info, timer in timers
        ),
    )
    for info, fault in faults:
        if fault is not None:
            text = f"Pickling has failed because of {named(info)}: {fault.text}{where}"
            return SnapshotFailed(text, info.object_id, info.class_name, fault.path)
    info, _ = objects[0]
    text = f"Pickling has failed because of {named(info)}: {summary_of(error)}{where}"
    return SnapshotFailed(text, info.object_id, info.class_name)


class Fault(NamedTuple):
    """The reason why an object cannot be in a snapshot. It is the same on every replica, unless ``is_depth`` is set."""

    text: str
    #: The path from the object to the value that cannot be pickled, as in ``self.jobs[3].lock``.
    path: str = "self"
    #: The object is nested too deeply for Python's stack. That depends on how much stack the replica has in use.
    is_depth: bool = False
    #: Advice for the user, shown if a new or upgraded object is rejected.
    advice: str = (
        "The attributes of a replicated object must be picklable, for its snapshots; a __getstate__ can leave some "
        "out, which are then lost whenever a replica loads a snapshot."
    )


def check_picklable(instance: Any, *, even_if_builtin: bool = False, is_new: bool = False) -> None:
    """Raise TypeError if a new or upgraded object cannot be pickled or unpickled, as snapshots require.

    An object that is merely nested too deeply is accepted (see ``Fault.is_depth``). An object that ``is_new`` must also
    unpickle as the same type.
    """
    fault = fault_of(instance, by_identity([instance]) if even_if_builtin else {}, checks_type=is_new)
    if fault is not None and not fault.is_depth:
        raise TypeError(f"{fault.text.rstrip('.')}. {fault.advice}")


def by_identity(instances: Iterable[Any]) -> dict[int, Any]:
    """Return a dict of the instances by their identity, which is the form that ``fault_of`` takes."""
    return {identity(instance): instance for instance in instances}


@gc_disabled()
def fault_of(
    instance: Any, others: dict[int, Any], *, includes_ours: bool = False, location: str = "", checks_type: bool = False
) -> Fault | None:
    """Return why an object cannot be pickled or unpickled, or None if it can.

    The object is pickled alone. The check skips the replicated objects in ``others``, and classes that were sent by
    value. Without ``includes_ours`` it also skips instances of this package's classes, which can be pickled unless a
    user has put something unpicklable into them. If ``location`` is given, the ``Fault`` shows that text instead of the
    path to the unpicklable value. With ``checks_type``, it is also a fault if the object unpickles as another type.
    """
    file = ChunkedBytes()
    pickler = SingleObjectPickler(file, instance, others, includes_ours=includes_ours)
    try:
        pickler.dump(instance)
    except MemoryError:  # This is no fault of the object: other replicas may have enough memory.
        raise
    except BaseException as error:  # User code may raise anything.
        if is_too_deep(error):
            return Fault("self is nested too deeply", is_depth=True)
        path = location or path_to(instance, pickler.last)
        return Fault(f"{path} ({type_name(type(pickler.last))}) cannot be pickled: {summary_of(error)}", path)
    try:
        loaded_as = type_name(type(pickler.load(file)))
    except MemoryError:
        raise
    except BaseException as error:  # User code, as above.
        path, culprit = _unloadable_part(instance, others, includes_ours=includes_ours)
        text = f"{location or path} ({type_name(type(culprit))}) can be pickled, but not unpickled: {summary_of(error)}"
        if culprit is instance:
            text += "; look at __getattr__, __hash__, __init__, __reduce__ and __setstate__ of its attributes"
        return Fault(text, location or path)
    # Compare names: a library's class is replicated as an empty subclass with the same name, which loses nothing if it
    # unpickles as its base.
    if checks_type and loaded_as != type_name(type(instance)):
        return Fault(
            f"{type(instance).__name__} comes back from its pickle as {loaded_as}, so a restart would change its class",
            advice="Give the class a __reduce__ that returns type(self), with its arguments and all other state.",
        )
    return None


class ProbeSeries:
    """Probes many values with one pickler and unpickler, so that shared parts are pickled and unpickled only once."""

    def __init__(self, others: dict[int, Any]) -> None:
        """``others`` is as for ``fault_of``."""
        self._others = others
        self._reset()

    def _reset(self) -> None:
        self._file = io.BytesIO()
        self._pickler = SingleObjectPickler(self._file, None, self._others)
        self._unpickler = self._pickler.unpickler(self._file)

    def fault_of(self, value: Any) -> Fault | None:
        """Return why a value cannot be pickled or unpickled, or None if it can."""
        if call_or_empty(self._round_trip, value):
            return None
        self._reset()  # After a failure, the memos contain incomplete objects.
        return fault_of([value], self._others)

    def _round_trip(self, value: Any) -> bool:
        self._file.seek(0)
        self._file.truncate()
        self._pickler.dump(value)
        self._file.seek(0)
        self._unpickler.load()
        return True


def _unloadable_part(instance: Any, others: dict[int, Any], *, includes_ours: bool) -> tuple[str, Any]:
    """Return the path to the part of an object that cannot be unpickled, and that part, for an error message.

    Each level descends into the first part that also fails alone. If none does, the result is the object itself. The
    search stops at a library's object, such as a progress bar, whose internals would mean nothing to the user.
    """
    path = "self"
    culprit = instance
    for _ in range(_SEARCHED_LEVELS):
        others = others | by_identity([culprit])  # Otherwise a part that refers back to it would fail too.
        parts = islice(_parts_to_try(culprit, others), _SEARCHED_PARTS)
        failing = (
            (accessor, part) for accessor, part in parts if _fails_to_load(part, others, includes_ours=includes_ours)
        )
        first_failing = next(failing, None)
        if first_failing is None:
            break
        accessor, culprit = first_failing
        path += accessor
        if not came_by_value(type(culprit)) and not is_trusted_module(type(culprit).__module__):
            break
    return path, culprit


def _parts_to_try(parent: Any, others: dict[int, Any]) -> Iterator[tuple[str, Any]]:
    for accessor, part in references_of(parent):
        if identity(part) not in others and identity(type(part)) not in PLAIN:
            yield accessor, part


def _fails_to_load(value: Any, others: dict[int, Any], *, includes_ours: bool = False) -> bool:
    """Return whether a value can be pickled alone but not unpickled, to find the culprit of a failed load."""
    file = ChunkedBytes()
    pickler = SingleObjectPickler(file, value, others, includes_ours=includes_ours)
    is_pickled = False
    try:
        pickler.dump(value)
        is_pickled = True
        pickler.load(file)
    except MemoryError:  # This is no fault of the value.
        raise
    except BaseException:  # User code may raise anything.
        return is_pickled
    return False


def unloadable_variable(cls: type) -> TypeError | None:
    """Return an error that names a global or attribute used by ``cls`` that pickles but fails to load, or None."""
    for variable in variables_used_by(cls):
        if not isinstance(variable.value, (type, *PYTHON_METHODS)) and _fails_to_load(variable.value, {}):
            return decorator_error(cls, variable.value) or TypeError(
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


@gc_disabled()
def size_of(instance: Any, others: dict[int, Any], limit: int) -> int | None:
    """Return the size of an object in a snapshot, without the objects in ``others``; None if it is above ``limit``."""
    file = _LimitedBytes(limit)
    try:
        SingleObjectPickler(file, instance, others, includes_ours=True).dump(instance)
    except _TooLarge:
        return None
    return len(file)


def is_savable(value: Any, owner: Any) -> bool:
    """Return whether a snapshot can hold a value of the object ``owner``. Only the first ``_PROBE_BYTES`` are tried."""
    try:
        size_of(value, by_identity([owner]), _PROBE_BYTES)
    except Exception as error:  # User code may raise anything.
        if is_out_of_memory(error):
            raise
        return is_too_deep(error)  # Snapshots are taken with a deeper stack than this call has.
    return True


def pickle_contains(value: Any, is_wanted: Callable[[Any], bool]) -> bool:
    """Return whether pickling a value reaches an object for which ``is_wanted`` is true, even if it then fails."""
    pickler = SingleObjectPickler(ChunkedBytes(), value, {}, includes_ours=True)
    call_or_empty(pickler.dump, value)
    return any(is_wanted(pickled) for _, pickled in pickler.memo.copy().values())


@gc_disabled()
def instances_in(roots: Iterable[Any], classes: Container[type]) -> list[Any]:
    """Return the instances of ``classes`` that pickling the roots reaches, up to the first failure in each root.

    The past values that an object retains for its watchers are skipped, since user code cannot reach them.
    """
    found = []

    def collect(reduce: Reduce, pickler: StatePickler, obj: Any) -> Any:
        if type(obj) is Change:
            return tuple, ()
        if type(obj) in classes:
            found.append(obj)
        return reduce(pickler, obj)

    pickler = SingleObjectPickler(ChunkedBytes(), None, {}, includes_ours=True)
    pickler.add_layer(collect)
    for root in roots:
        call_or_empty(pickler.dump, root)
    return found


def opaque_classes_in(instance: Any, object_id: int) -> list[OpaqueClass]:
    """Return the classes of a container's opaque values. A fault in the search is blamed on that container."""
    if not has_opaque_classes():
        return []
    mark(object_id, "__getstate__")
    return instances_in([instance], {OpaqueClass})


def is_too_deep(error: BaseException | None) -> bool:
    """Return whether pickling failed at Python's recursion limit."""
    return isinstance(error, pickle.PicklingError) and isinstance(error.__cause__, RecursionError)


class SingleObjectPickler(StatePickler):
    """Pickles one object, and leaves out the replicated objects in ``others`` and the classes sent by value."""

    def __init__(
        self, file: ChunkedBytes | io.BytesIO, instance: Any, others: dict[int, Any], *, includes_ours: bool = False
    ) -> None:
        """Prepare to probe ``instance``, skipping ``others`` and, without ``includes_ours``, our classes' instances."""
        super().__init__(file)
        self._includes_ours = includes_ours
        #: The skipped objects. The pickle refers to them by index, and ``load`` substitutes the originals.
        self.left_out: list[Any] = []
        #: The most recently pickled object. After an error, this is the culprit.
        self.last: Any = None
        self._instance = instance
        self._others = others

    @override
    def reducer_override(self, obj: Any) -> Any:
        """Pickle a skipped object as an index into ``left_out``, so that a test load can put the original back."""
        kind = type(obj)
        if identity(obj) in self._others:
            is_elsewhere = obj is not self._instance  # ``others`` may include the probed object itself.
        elif kind in self._ordinary:  # A cache of the types that were already found to need no special handling.
            is_elsewhere = False
        elif issubclass(kind, type):
            is_elsewhere = came_by_value(obj)  # A snapshot saves a class that was sent by value apart from the data.
        else:
            is_elsewhere = not self._includes_ours and type_name(kind).startswith(_OURS)
        if is_elsewhere:
            self.left_out.append(obj)
            return _left_out, (len(self.left_out) - 1,)
        self.last = obj  # If pickling fails, this is the culprit.
        return super().reducer_override(obj)

    def load(self, file: ChunkedBytes) -> Any:
        """Unpickle what was written to ``file``."""
        return self.unpickler(file.reader()).load()

    def unpickler(self, file: Any) -> Unpickler:
        """Return an unpickler for what this pickler writes."""
        makers: Factories = {**ClassTable({}).factories(), pickled_name(_left_out): self.left_out.__getitem__}
        return Unpickler(file, makers)


def _left_out(index: int) -> Any:
    """A placeholder for a skipped object. ``SingleObjectPickler.load`` replaces this function."""
    raise pickle.UnpicklingError(f"part {index} is stored separately, and cannot be unpickled alone")
