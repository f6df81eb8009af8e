"""Unpickle a result in the caller, substituting the caller's local classes for the copies that the replica sent.

This is why ``except MyError`` and ``isinstance(result, Order)`` work. ``class_resolution`` does the same for a replica.
A class arrives with a ``Version``: a hash of its code (``id``), its fields, and its ``full_name`` ("module:Class", or
empty if a function defined the class). cloudpickle rebuilds a class in two steps: create it empty, then fill it.
"""

from __future__ import annotations

import contextlib
import importlib
import io
from collections.abc import Callable, Container
from types import resolve_bases
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from typing_extensions import override

from concoord_ray.protocol.deployments import ID_BYTES
from concoord_ray.runtime.packages.class_names import found_at, name_of
from concoord_ray.runtime.pickling.class_versions.code_versions import (
    Version,
    received_version,
    set_version,
    version_of,
)
from concoord_ray.runtime.pickling.class_versions.pydantic_models import mark_incomplete
from concoord_ray.runtime.pickling.class_versions.schema_evolution import as_instance_of, known_fields
from concoord_ray.runtime.pickling.cloudpickle_private import (
    ConvertingUnpickler,
    discarded_among,
    fill_class,
    make_empty_class,
    make_empty_enum,
    make_typevar,
    pickled_name,
)
from concoord_ray.runtime.pickling.python_types.enums import fill_enum, make_enum
from concoord_ray.runtime.pickling.ray_types import actor_handles, ray_tasks
from concoord_ray.runtime.pickling.values.unpickling import KNOWN, Factories, Finder, Unpickler, version_from
from concoord_ray.runtime.ray_objects import ray_refs

#: Returns some classes and functions.
_GetCode = Callable[[], Container[Any]]


class LocalTypes:
    """Unpickles results, replacing the classes in them with the caller's local classes.

    Say that a result holds a ``shop.Key``. If the caller's module ``shop`` has a class ``Key``, the value becomes an
    instance of that class, whatever its version is, provided that the value fits into its fields.

    In a Ray worker, the classes of the driver's script cannot be looked up in any module. They are found by their
    version, among the subclasses of their base class.
    """

    def __init__(self, more_factories: Callable[[], Factories] = dict) -> None:
        self._more_factories = more_factories
        #: A cache of the classes found for earlier pickles, by ``Version.id``, since the search is slow.
        self._found: dict[Any, type] = {}
        #: Classes that were created here and do not have their attributes yet.
        self._empty: dict[type, Version] = {}
        #: The caller's classes whose fields differ from those of the received class, by full name.
        self._edited: dict[str, type] = {}

    def load(self, data: bytes, resolve: Callable[[Any, Any], Any]) -> Any:
        """Unpickle a value. ``resolve`` is as for ``Finder``."""
        result = Unpickler(io.BytesIO(data), self._factories, resolve).load()
        if not self._edited:
            return result
        # Only the pure-Python unpickler can convert an instance before a set or a dict hashes it.
        return ConvertingUnpickler(io.BytesIO(data), Finder(self._factories, resolve), self._converted).load()

    def _factories(self) -> Factories:
        """Return replacements for the functions that a pickle calls, which yield local classes and real Ray types."""
        return {
            KNOWN: self._known,  # Looks a ``Version`` up first, so that a class that the caller has is not unpickled.
            pickled_name(actor_handles.ActorHandle): actor_handles.for_caller,
            pickled_name(ray_tasks.RemoteTask): ray_tasks.task_for_caller,
            pickled_name(ray_tasks.RemoteClass): ray_tasks.class_for_caller,
            pickled_name(ray_refs.arriving_ref): ray_refs.ref_for_caller,
            pickled_name(make_empty_class): self._new_class,
            pickled_name(make_empty_enum): self._new_enum,
            pickled_name(make_typevar): self._new_typevar,
            pickled_name(fill_class): self._fill,
            **self._more_factories(),  # Any further replacements that were passed to the constructor.
        }

    def _known(self, version: Version) -> Any:
        """Return the caller's class to use for a version, or None if the received class has to be unpickled."""
        if version.id in self._found:
            return self._found[version.id]
        module, _, qualname = version.full_name.partition(":")
        local = _named_class(module, qualname)
        return self._if_compatible(version, self._found_earlier(version) if local is None else local)

    def _found_earlier(self, version: Version) -> Any:
        """Return the cached search result for a version, or None if a newer copy of the class may exist by now."""
        local = _searched.get(version.id)
        return local if local is not None and _newest_at_search.get(version.id) is _newest_sibling(local) else None

    def _converted(self, value: Any) -> Any:
        """Return a value as an instance of the caller's class of the same name, if it fits; otherwise unchanged."""
        version = received_version(type(value))
        if version is None or version.full_name not in self._edited:
            return value
        converted = as_instance_of(self._edited[version.full_name], value)
        return value if converted is None else converted

    def _if_compatible(self, version: Version, local: Any) -> Any:
        """Return ``local`` if it has the same fields as the received class, or is an exception class.

        Otherwise record it in ``_edited``, so that received instances are converted to it later, and return None.
        """
        if local is None or version.fields == known_fields(local) or issubclass(local, BaseException):
            return local
        if version.full_name:
            self._edited[version.full_name] = local
        return None

    def _find_local(self, version: Version, module: object, qualname: str, bases: Any) -> Any:
        local = _local_class(version, module, qualname, bases)
        if local is not None and version.full_name:
            _searched[version.id] = local
            _newest_at_search[version.id] = _newest_sibling(local)
        return local

    def _new_class(self, meta: Any, name: str, bases: Any, namespace: dict[str, Any], sent: Any, extra: Any) -> Any:
        """Replace ``make_empty_class``: return a compatible local class, an earlier copy, or a new empty class."""
        version = version_from(sent)  # The sender has put the version in place of cloudpickle's class id.
        module = namespace.get("__module__")
        local = self._if_compatible(  # None if the fields differ. Instances are then converted after loading.
            version, self._find_local(version, module, namespace.get("__qualname__", name), bases)
        )
        if local is None:
            local = _built.get(version.id)  # A copy that this process has built for an earlier result.
        if local is None:
            return self._record_empty(version, make_empty_class(meta, name, bases, namespace, None, extra))
        self._found[version.id] = local
        return local

    def _new_enum(self, bases: Any, name: str, qualname: str, members: Any, module: str, sent: Any, extra: Any) -> Any:
        version = version_from(sent)
        local = self._find_local(version, module, qualname, bases)
        if local is not None:
            return local
        return self._record_empty(version, make_enum(bases, name, qualname, members, module, None, extra))

    def _new_typevar(self, *args: Any) -> Any:
        *leading, sent = args
        module, _, name = version_from(sent).full_name.partition(":")
        local = found_at(module, name)
        return local if isinstance(local, TypeVar) else make_typevar(*leading, None)

    def _record_empty(self, version: Version, cls: Any) -> Any:
        mark_incomplete(cls)
        self._empty[cls] = version
        return cls

    def _fill(self, cls: type, state: Any) -> type:
        """Set the attributes of a newly created class. An existing local class is left unchanged."""
        version = self._empty.pop(cls, None)
        if version is not None:
            members, slots = state
            fill_class(cls, (fill_enum(cls, members), slots))
            set_version(cls, version)
            _built[version.id] = cls
        return cls


class CalleeTypes(LocalTypes):
    """Unpickles values that Ray will forward to a task or actor, which must receive its own classes, not copies."""

    def __init__(self, callees_code: _GetCode = tuple) -> None:
        super().__init__()
        #: Returns the code that the callee uses. Ray copies a script's class once per run, so several copies may match.
        self._callees_code = callees_code

    @override
    def _found_earlier(self, version: Version) -> None:
        """Search each time, since the choice depends on the callee."""

    @override
    def _find_local(self, version: Version, module: object, qualname: str, bases: Any) -> Any:
        local = _local_class(version, module, qualname, bases, self._callees_code)
        if local is None and version.full_name:  # The callee may import the module only when it runs.
            with contextlib.suppress(Exception):  # If this Ray job cannot import the module, fall back to a copy.
                importlib.import_module(str(module))
            return _named_class(module, qualname)
        return local


def _named_class(module: object, qualname: str) -> Any:
    """Return the class that a loaded module defines under a name, or None. A class that it imports does not count."""
    named = found_at(module, qualname)
    return named if isinstance(named, type) and named.__module__ == module else None


def _local_class(version: Version, module: object, qualname: str, bases: Any, preferred: _GetCode = tuple) -> Any:
    """Return this process's class that corresponds to a received class, or None if there is none.

    Look it up by name in its module. Failing that, search the same-named subclasses of its first base: first for a
    matching version, then for a matching full name. Ray copies a script's class once per run, so several may match.
    Classes in ``preferred()``, which the task that will receive the value uses, are tried first.
    """
    named = _named_class(module, qualname)
    if named is not None and version.full_name:
        return named
    # A class that a function has defined, or Ray's copy of a script's class, can be found only through its base.
    name = qualname.rpartition(".")[2]
    first_base = (*resolve_bases(bases), object)[0]
    newest_first = reversed(type.__subclasses__(first_base))
    same_named = [cls for cls in newest_first if cls.__name__ == name and cls.__module__ == module]
    if len(same_named) > 1:
        discarded = discarded_among(same_named)  # Empty duplicates that Ray's cloudpickle has created and dropped.
        # Prefer originals to the copies that an ensemble in this same process has unpickled.
        same_named.sort(key=lambda cls: (cls not in preferred(), received_version(cls) is not None, cls in discarded))
    for cls in same_named:
        # A class defined in a function is not the one that the module defines under the same name.
        is_another = "<locals>" in qualname and cls.__qualname__ == name and found_at(module, name) is cls
        if version_of(cls).id in (version.id, version.id[:ID_BYTES]) and not is_another:
            return cls  # An upgrade may append a suffix to an id, so its first ``ID_BYTES`` also count as a match.
    if named is not None or not version.full_name:
        return named
    return next((cls for cls in same_named if name_of(cls) == version.full_name), None)


def _newest_sibling(cls: type) -> type:
    """Return the newest class with the same first base. The result changes when another copy of ``cls`` is created."""
    siblings: list[type] = type.__subclasses__(cls.__bases__[0])
    return siblings[-1]


#: By ``Version.id``: the cached result of ``_local_class``, which is slower than a call, and its newest sibling then.
_searched: WeakValueDictionary[Any, type] = WeakValueDictionary()
_newest_at_search: WeakValueDictionary[Any, type] = WeakValueDictionary()
#: The classes that were created while decoding results, because this process had no matching class; by ``Version.id``.
_built: WeakValueDictionary[Any, type] = WeakValueDictionary()


def decode(data: bytes, resolve: Callable[[str, Any], Any]) -> Any:
    """Decode a result in the caller's process. ``resolve`` makes a handle for each replicated object in it."""
    return LocalTypes().load(data, resolve)
