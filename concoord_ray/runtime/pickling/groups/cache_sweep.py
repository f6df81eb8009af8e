"""Evict from ``functools`` caches the results that cannot be saved in a snapshot.

**A cache never makes pickling fail.** A ``functools`` cache rejects a result that cannot be pickled, but it tests only
the beginning of a large result, and a method may change a result later. So a group (the objects pickled together) that
cannot be pickled is **swept**: its caches evict such results. Replicas take snapshots at different slots, and a result
may be random or changed by calls. So a snapshot that has swept a function's cache is discarded, and a fault record
makes all replicas sweep at the same slot. That would never end for a ``cached_property``, or a cache that a method has
created, since each new instance brings another. Their unpicklable results are simply omitted, as by ``__getstate__``.

**Nor does the ``__context__`` of an exception,** which Python attaches implicitly. It is replaced by a TypeError. The
``obj`` of an AttributeError becomes None, as in Python's own pickles. A suspended task loses unpicklable values too.

A group's **code** (its classes with their globals) is saved apart from its data, and must not refer to object state.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any

from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.user_code_faults import FaultKind
from concoord_ray.runtime import coroutines
from concoord_ray.runtime.class_members import cached_by_class
from concoord_ray.runtime.effects import Effects
from concoord_ray.runtime.pickling.class_versions.code_versions import LruCache
from concoord_ray.runtime.pickling.function_caches import CommandCache
from concoord_ray.runtime.pickling.groups.group_picklers import CodeReferences, DataPickler, Mode, saving
from concoord_ray.runtime.pickling.groups.records import GroupView, RecordView
from concoord_ray.runtime.pickling.python_types.dropped_attributes import context_of
from concoord_ray.runtime.pickling.state.probe_pickling import ProbeSeries, fault_of, pickle_contains
from concoord_ray.runtime.pickling.state.state import Reduce
from concoord_ray.runtime.pickling.user_code.user_code import Code, Library
from concoord_ray.runtime.primitives import Primitive
from concoord_ray.runtime.safe_repr import identity
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty, deep_stack

#: The maximum length of a ``__context__`` chain, along which pickle recurses.
_MAX_CONTEXTS = 100
_LOST_CONTEXT = "A snapshot could not keep the {} that was being handled here, since that cannot be pickled."


class CacheSweeper:
    """Sweeps the caches of loaded groups, and of their codes. Each ``Code`` is swept once."""

    def __init__(self, library: Library, effects: Effects, references: CodeReferences) -> None:
        self._library = library
        self._effects = effects
        self._references = references
        #: The functions whose caches have evicted results, by the id of an object of the swept group.
        self.swept: dict[int, str] = {}
        #: The caches found so far, by version (which identifies the cached function), and the codes already swept.
        self._caches: dict[bytes | None, dict[CommandCache, None]] = {}
        self._swept_codes: set[Code] = set()
        #: The group that is being swept: the id of its first object, and its records by their instances' identities.
        self._object_id = 0
        self._records: dict[int, RecordView] = {}
        self._probes: ProbeSeries | None = None  # Tests its values for picklability. Created on first use.
        self._has_dropped = False  # Whether this sweep has evicted anything.
        self._is_in_code = False  # Whether the sweep has finished the group's data, and is visiting its code.

    def sweep(self, group: GroupView, targets: Sequence[Any] = ()) -> bool:
        """Evict what cannot be pickled from the caches of a group and its code. Return whether anything was evicted."""
        if group.unloaded is not None:  # Its data are still pickled.
            return False
        self._object_id = group.first_id
        self._records = {identity(record.instance): record for record in group.objects.values()}
        self._has_dropped = False
        self._probes = None
        codes = [code for code in group.codes if code not in self._swept_codes]
        self._swept_codes.update(codes)

        # Caches are found by pickling as a snapshot does: first the data, and then the code.
        visitor = DataPickler(self._effects, self._references, Mode.OUT_OF_ORDER)
        visitor.add_layer(self._visit_first)
        roots = [(record.tasks, record.instance) for record in group.objects.values()]
        self._is_in_code = False
        call_or_empty(visitor.write_apart_from_code, group, (roots, targets))  # ``targets``: its timers and the like.
        visitor.exports = {}  # Now descend into the code, instead of writing references to it.
        self._is_in_code = True
        with deep_stack(), saving(self._effects):
            call_or_empty(visitor.write, group, [list(code.classes.values()) for code in codes])  # Errors are ignored.
            # The results that an object's calls have added to these caches are stored in the object's record.
            for record in group.objects.values():
                for version, entries in (record.caches or {}).items():  # A version identifies a function's cache.
                    if version in self._caches:
                        self._sweep_entries(version, entries)
        return self._has_dropped

    def _visit_first(self, reduce: Reduce, pickler: DataPickler, obj: Any) -> Any:
        self._visit(obj)
        return reduce(pickler, obj)

    def _visit(self, obj: Any) -> None:
        """Sweep a value if it is a cache, an exception or a suspended task, and also its ``cached_property`` values."""
        kind: Any = type(obj)
        if kind is CommandCache:  # Our replicated ``lru_cache``. One with a version belongs to the code.
            self._caches.setdefault(obj.version, {})[obj] = None
            self._sweep_entries(obj.version, obj.entries, is_in_code=obj.version is not None)
        elif kind is LruCache and self._must_drop(obj):  # Python's own cache can only be cleared as a whole.
            obj.cache_clear()
        elif issubclass(kind, BaseException):
            self._sweep_context(obj)
        elif location := coroutines.drop_unpicklable(obj, self._must_drop):
            self.swept[self._object_id] = location  # A task has lost a value, so all replicas must sweep.
        for name in _cached_properties(kind):
            if self._must_drop(getattr(obj, "__dict__", {}).get(name)):
                del vars(obj)[name]

    def _sweep_context(self, error: BaseException) -> None:
        """Replace an exception's ``__context__`` if it cannot be saved, and clear an AttributeError's ``obj``."""
        context = last = error.__context__
        for _ in range(_MAX_CONTEXTS):  # Pickle recurses along the chain, so a longer chain cannot be saved.
            last = None if last is None else last.__context__
        if last is not None or (context is not None and self._must_drop(context, is_in_code=self._is_in_code)):
            object.__setattr__(error, "__context__", TypeError(_LOST_CONTEXT.format(type(context).__name__)))
            self._has_dropped = True
        owner = context_of(error).get("obj")  # Not tested: a test could miss that it is too deep or fails to load.
        # So ``obj`` stays only if it is one of the group's own objects, and the exception is not part of the code.
        if owner is not None and (self._is_in_code or identity(owner) not in self._records):
            object.__setattr__(error, "obj", None)
            self._has_dropped = True

    def _sweep_entries(self, version: bytes | None, entries: dict[Any, Any], *, is_in_code: bool = False) -> None:
        """Evict unsavable results from a cache. ``version`` identifies its function; None if a method created it."""
        items = list(entries.items())
        # Fast path: test all results at once. In code, a result that refers to object state cannot be saved either.
        is_faulty = fault_of(items, self._records) or (is_in_code and pickle_contains(items, self._is_state))
        if not is_faulty:
            return
        for key, result in items:
            if self._must_drop((key, result), is_in_code=is_in_code):
                del entries[key]
                if version is not None:
                    self._mark_swept(version)  # This snapshot is then discarded, and all replicas sweep.

    def _mark_swept(self, version: bytes) -> None:
        for cache in self._caches[version]:
            cache.was_swept = True
            self.swept[self._object_id] = getattr(cache, "__qualname__", "A function")

    def _must_drop(self, value: Any, *, is_in_code: bool = False) -> bool:
        """Return whether a value cannot be saved in a snapshot. If so, record that the caller is going to drop it."""
        mark(self._object_id, "__getstate__", FaultKind.PICKLING)
        self._probes = self._probes or ProbeSeries(self._records)
        fault = self._probes.fault_of(value)
        is_unpicklable = fault is not None and not fault.is_depth  # A snapshot writes a deep value out of order.
        must_drop = is_unpicklable or (is_in_code and self._has_idle_state(value))
        self._has_dropped |= must_drop
        return must_drop

    def _has_idle_state(self, value: Any) -> bool:
        """Return whether a value contains object state, but no waiting task."""
        # Dropping a lock with a waiter would admit a second holder. So the lock stays, and the object is quarantined.
        if pickle_contains(value, coroutines.is_task_or_pending_future):
            return False
        return pickle_contains(value, self._is_state)

    def _is_state(self, obj: Any) -> bool:
        """Return whether a value is a primitive or of a replicated class, so that code must not refer to it."""
        return issubclass(type(obj), Primitive) or type(obj) in self._replicated_classes

    @cached_property
    def _replicated_classes(self) -> set[type]:
        return {code.cls for code in self._library.codes.values() if code.interface is not None}


@cached_by_class
def _cached_properties(cls: type) -> list[str]:
    members = (item for base in cls.__mro__ for item in vars(base).items())
    return [name for name, member in members if issubclass(type(member), cached_property)]
