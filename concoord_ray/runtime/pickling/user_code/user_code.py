"""The users' code in a state machine. A snapshot stores it once, apart from the data of the objects that use it.

A ``Code`` is one class together with all classes, functions and globals that it uses and that were sent by value. Its
**variables** are its class attributes and globals, which ``code_parts`` names. A snapshot pickles a ``Code`` as it is
in memory, including the changes that methods have made to variables. A **build** is a suffix of a code's id, which
makes a separate copy of the same classes, as when an upgrade reloads them. An instance of a user's class hashes by a
**hash number**, not by its address. ``numbering`` draws these from a series that is the same on every replica.

Invariant: a ``Code`` is in the reference-counted ``Library`` exactly while some group (the objects that are pickled
together) lists it. That depends only on the log.
"""

from __future__ import annotations

import io
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import msgspec
from typing_extensions import override

from concoord_ray.interpreter.cpython.code_objects import PYTHON
from concoord_ray.interpreter.cpython.set_layouts import load_layouts
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import About
from concoord_ray.protocol.deployments import ID_BYTES, Fingerprints
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.class_members import clear_class_caches, is_added_method
from concoord_ray.runtime.hash_numbers import assign_number, numbering, series
from concoord_ray.runtime.packages.class_names import name_of
from concoord_ray.runtime.packages.file_hashes import LIBRARY_MARK, hash_installed
from concoord_ray.runtime.packages.installed import is_of_library, package_of
from concoord_ray.runtime.pickling.class_versions.code_versions import OtherPython, received_version, version_of
from concoord_ray.runtime.pickling.ray_types.ray_tasks import RemoteTask
from concoord_ray.runtime.pickling.state.state import StatePickler
from concoord_ray.runtime.pickling.user_code.code_parts import (
    CodeVariables,
    DeepParts,
    Exports,
    Parts,
    describe_variable,
    full_digest,
)
from concoord_ray.runtime.pickling.user_code.inner_values import locations_in
from concoord_ray.runtime.pickling.user_code.shared_values import SharedValues
from concoord_ray.runtime.pickling.values.class_resolution import ClassTable
from concoord_ray.runtime.pickling.values.unpickling import Unpickler
from concoord_ray.runtime.primitives import Primitive
from concoord_ray.runtime.signatures import with_builtin_methods

#: The prefix of the name of a class that was defined in a function.
LOCAL = "<locals>"
#: The flags of a class's methods by name, and its description.
_Interface = tuple[dict[str, int], About]
_as_imported: WeakKeyDictionary[type, str] = WeakKeyDictionary()


class StoredCode(msgspec.Struct, frozen=True):
    """A ``Code`` in a snapshot."""

    id: bytes
    #: "module:Class".
    full_name: str
    #: The pickle of (the class, the list of all classes in ``Code.classes``, ``Code.unnamed``, corrections), followed
    #: by the pickle of the layouts of their sets. Empty until a snapshot is taken.
    pickled: bytes = b""
    #: The only version of Python that can load the pickle; None if the class was sent by name, not by value.
    python: tuple[int, int] | None = None
    #: The variables that methods have changed since the code arrived.
    changed: tuple[str, ...] = ()
    #: Pickles, by name, of the changed variables and of the functions and variables that objects' data refer to. These
    #: copies are needed when the data are loaded with other code, or when the original no longer exists.
    copies: dict[str, bytes] = {}
    #: The installed packages whose classes the code uses.
    installed: tuple[str, ...] = ()
    #: The ``full_digest`` of each of ``Parts.changeable`` when the code arrived. The name is saved in snapshots.
    initial_whole: dict[str, bytes] = {}
    #: ``Create.fingerprints`` of the object with which the code arrived. An upgrade stores its own in the object.
    fingerprints: dict[str, Fingerprints] = {}

    def find_changed(self, parts: DeepParts) -> tuple[str, ...]:
        """Return the names of the variables that have changed since the code arrived, given its current ``parts``."""
        initial = self.initial_whole
        # A stored code may lack the initial digests of what default factories use, which is mostly constants.
        names = (name for name in parts.changeable if name in initial or name not in parts.of_factories)
        return tuple(name for name in names if full_digest(parts.values[name]) != initial.get(name))


class Code:
    """A class with all the code that it uses. ``cls`` is None until the class is unpickled."""

    __slots__ = (
        "_variables",
        "classes",
        "cls",
        "exports",
        "families",
        "id",
        "interface",
        "is_builtin",
        "names",
        "shared",
        "stored",
        "tasks",
        "unnamed",
        "users",
    )

    def __init__(self, stored: StoredCode) -> None:
        """Create a ``Code`` in its stored form. It is unloaded until ``set`` gives it the unpickled classes."""
        self.id = stored.id
        self.stored = stored
        self.is_builtin = package_of(stored.full_name) == PACKAGE  # Whether it is a built-in class, such as ``Lock``.
        self.cls: Any = None
        #: The classes that were sent by value, by the id of their version.
        self.classes: dict[Any, Any] = {}
        #: The ``classes`` that have a full name, by that name.
        self.names: dict[str, Any] = {}
        #: The last argument and result of ``interface_of``. It is also a flag: ``cache_sweep`` takes a code that has
        #: one for the class of a replicated object.
        self.interface: tuple[_Interface, _Interface] | None = None
        #: While a snapshot is being loaded: the values inside variables that data refer to but have no stable path.
        self.unnamed: dict[str, Any] = {}
        self._variables: CodeVariables | None = None  # The cached result of ``find_variables``.
        #: A cache of the Ray tasks and actor classes among the variables, by name.
        self.tasks: dict[str, RemoteTask] | None = None
        self.shared = SharedValues({})  # Warns when a method changes a variable, since all objects share it.
        #: The families with a key that was given this class in a value. Only reads use it: replicas may differ in it.
        self.families: set[int] = set()
        #: The reference count, which ``Library.retain`` and ``Library.release`` maintain.
        self.users = 0

    @classmethod
    def of(cls, code_id: bytes, received: type) -> Code:
        """Return a new ``Code`` for a class that has just arrived, with digests to detect changes of its variables."""
        collector = ClassCollector()
        collector.dump(received)  # Pickling visits every class that was sent by value, and every instance.
        # Assign hash numbers to the instances in variables now. All groups share these instances, so a number must not
        # depend on which group hashes an instance first.
        for obj, number in zip(collector.plain_objects, series(f"{code_id.hex()}/unhashed"), strict=False):
            assign_number(obj, number)
        parts = DeepParts(collector.classes)
        stored = StoredCode(
            id=code_id,
            full_name=f"{received.__module__}:{received.__qualname__}",
            python=PYTHON if collector.classes else None,  # Bytecode needs the same version of Python.
            installed=tuple(collector.installed),  # The packages whose classes are imported, not sent by value.
            # These digests detect changes of variables, closures, defaults and caches.
            initial_whole={name: full_digest(parts.values[name]) for name in parts.changeable},
        )
        code = cls(stored)
        code.set(received, collector.classes)
        return code

    @property
    def origin(self) -> str:
        """The class as "module.Class"."""
        return self.stored.full_name.replace(":", ".")

    @property
    def is_runnable(self) -> bool:
        """Whether this version of Python can run the code."""
        return self.stored.python in (None, PYTHON)

    def interface_of(self, methods: dict[str, int], about: About) -> _Interface:
        """Return ``(methods, about)``, with this release's built-in methods if the class is loaded.

        To save memory, objects of the class share an equal pair.
        """
        if self.cls is None:
            return methods, about
        if self.interface is None or (methods, about) not in self.interface:
            self.interface = (methods, about), with_builtin_methods(self.cls, methods, about)
        return self.interface[1]

    def check_variables(self, instance: Any) -> None:
        """Raise TypeError if a class attribute or global refers to the new object ``instance``, or to a primitive."""
        for name, value in Parts(self.classes.values()).values.items():
            if value is instance or issubclass(type(value), Primitive):
                raise state_in_code(describe_variable(name), value)

    def count_as_changed(self, names: Collection[str]) -> None:
        """Record that these variables had been changed by methods already when the code arrived."""
        initial = self.stored.initial_whole | dict.fromkeys(names, b"")  # No value has an empty digest.
        self.stored = msgspec.structs.replace(self.stored, initial_whole=initial)

    def set_fingerprints(self, fingerprints: dict[str, Fingerprints]) -> None:
        """Record what identifies the code as its author wrote it."""
        self.stored = msgspec.structs.replace(self.stored, fingerprints=fingerprints)

    def all_names(self) -> dict[str, Any]:
        """Return ``names``, plus the classes that were defined inside functions and whose names are unique."""
        local = [(LOCAL + name_of(cls), cls) for cls in self.classes.values() if not version_of(cls).full_name]
        counts = Counter(name for name, _ in local)
        return {**self.names, **{name: cls for name, cls in local if counts[name] == 1}}

    def pickle_class(self) -> bytes:
        """Pickle the class as it is now, for a caller to compare. Empty unless it came by value and is loaded."""
        return _pickled(self.cls)

    def list_classes(self, skipped: Collection[str]) -> Iterator[tuple[str, bytes, Callable[[], bytes]]]:
        """Yield the name and version id of each class that is not ``skipped``, and a function that pickles it."""
        if self.cls is None and self.stored.full_name not in skipped:
            yield self.stored.full_name, self.id, bytes
        for name, cls in self.names.items():
            if name not in skipped and (version := received_version(cls)) is not None:
                yield name, version.id, partial(_pickled, cls)

    def imported_hash(self) -> str:
        """Return the hash that the package of a library's class had when this process loaded it; else ""."""
        return "" if self.cls is None else hash_as_imported(self.cls)

    def find_exports(self, slot: int | None = None) -> Exports:
        """Search the loaded code for all that pickled data may refer to. ``slot`` is that of their snapshot, if any."""
        return Exports(self.id, self.classes, self.all_names(), slot)

    def find_variables(self) -> CodeVariables:
        """Return the variables of the loaded code. It is searched again only if one of them was assigned to."""
        if self._variables is None or not self._variables.is_current():
            self._variables = CodeVariables(self.classes.values())
        return self._variables

    def find_tasks(self) -> dict[str, RemoteTask]:
        """Return the Ray tasks and actor classes of the loaded code, by the variables that hold them."""
        if self.tasks is None:
            values = Parts(self.classes.values()).values
            self.tasks = {name: values[name] for name in sorted(values) if issubclass(type(values[name]), RemoteTask)}
        return self.tasks

    def find_in_variables(self, is_wanted: Callable[[Any], bool], limit: int = sys.maxsize) -> tuple[str, Any] | None:
        """Return the name of a variable with a wanted value in it, and that value. None if there is no such variable.

        The search covers about ``limit`` values of each variable, the newest first.
        """
        for name, variable in self.find_variables().by_name.items():
            for location in locations_in(variable, limit):
                if is_wanted(location.value):
                    return name, location.value
        return None

    def set(self, cls: type, classes: Iterable[Any]) -> None:
        """Store the unpickled main class ``cls``, and all ``classes`` that were sent by value with it."""
        self.cls = cls
        hash_as_imported(cls)  # Now, since a library's files may be replaced while this process runs.
        self._variables = self.tasks = None
        self.classes = {version_of(sent).id: sent for sent in classes}
        self.names = {version_of(sent).full_name: sent for sent in reversed(self.classes.values())}
        self.names.pop("", None)
        parts = Parts(self.classes.values(), has_items=False)
        # A variable that had changed before a snapshot has already been warned about.
        watched = (name for name in parts.user_variables() if name not in self.stored.changed)
        self.shared = SharedValues({name: parts.values[name] for name in watched})


def state_in_code(where: str, value: Any) -> TypeError:
    """Return the error for a class attribute or global that refers to a replicated object or a primitive.

    Code is stored apart from data, so restoring a snapshot would turn the reference into a separate copy.
    """
    return TypeError(
        f"{where} holds a {type(value).__name__}, which is the state of a replicated object, and cannot be a part of "
        f"its code: keep it in an attribute of self"
    )


class ClassCollector(StatePickler):
    """Finds the classes in a value that were sent by value, and the packages of its installed classes."""

    def __init__(self) -> None:
        super().__init__(ChunkedBytes())
        self.classes: list[Any] = []
        self.installed: dict[str, None] = {}
        #: The objects in the value that hash by a number.
        self.plain_objects: list[Any] = []

    @override
    def reducer_override(self, obj: Any) -> Any:
        if is_added_method(type(obj).__hash__):
            self.plain_objects.append(obj)
        return super().reducer_override(obj)

    @override
    def _reduce_code(self, obj: Any) -> Any:
        reduced = super()._reduce_code(obj)
        if reduced is NotImplemented and issubclass(type(obj), type) and is_of_library(obj.__module__):
            self.installed[package_of(obj.__module__)] = None
        return reduced

    @override
    def _class_id(self, obj: Any, random_id: str) -> Any:
        version = received_version(obj)
        if version is not None and type(version.id) is bytes:  # Otherwise a method has created the class.
            self.classes.append(obj)
        return super()._class_id(obj, random_id)


class Library:
    """Every ``Code`` that some group uses, in order of arrival."""

    def __init__(self, stored_codes: Iterable[StoredCode] = ()) -> None:
        self.codes = {stored.id: Code(stored) for stored in stored_codes}
        #: The classes of every loaded ``Code``, by the id of their version.
        self.by_id: dict[Any, Any] = {}
        #: How many loaded codes contain each of these classes.
        self._counts: Counter[Any] = Counter()

    def code_for(self, code_id: bytes, pickled: bytes, build: bytes = b"") -> Code:
        """Return the ``Code`` for a pickled class in a command.

        The library's ``Code`` is returned if it is loaded, or has changed variables, which ``pickled`` would reset.
        Otherwise a new ``Code`` is made from ``pickled``. With a ``build``, it shares only the classes of that build.
        """
        code_id += build
        known = self.codes.get(code_id)
        if known is not None:
            has_changed_variables = bool(known.stored.changed) and known.is_runnable
            if known.cls is not None or has_changed_variables:
                return self.load(known)
        with numbering(code_id.hex()):
            cls = ClassTable(self.by_id, build=build).load(pickled)
        return Code.of(code_id, cls)

    def build_for_new_object(self, code_id: bytes) -> bytes:
        """Return the build of a class that existing objects have, so that a new object shares their variables."""
        if code_id in self.codes:
            return b""
        builds = (known.id for known in reversed(self.codes.values()) if known.stored.python == PYTHON)
        return next((build.removeprefix(code_id) for build in builds if build[:ID_BYTES] == code_id), b"")

    def code_of(self, cls: type) -> Code:
        """Return the ``Code`` for an unpickled class: the library's if that is loaded, or else a new ``Code``."""
        known = self.codes.get(version_of(cls).id)
        return known if known is not None and known.cls is not None else Code.of(version_of(cls).id, cls)

    def retain(self, code: Code) -> Code:
        """Increment a ``Code``'s reference count, adding it if it is new. Return the library's ``Code`` of that id.

        If the library's ``Code`` is still pickled, it takes over the loaded classes of ``code``, which the caller uses.
        """
        known = self.codes.get(code.id)
        if known is None:
            known = self.codes[code.id] = code
            self._add_classes(code)
        elif known.cls is None and code.cls is not None:
            # ``copies`` are pickles of variables that the data of unloaded groups may still refer to, so keep them.
            known.stored = msgspec.structs.replace(
                code.stored, copies=known.stored.copies, fingerprints=known.stored.fingerprints
            )
            known.set(code.cls, code.classes.values())
            self._add_classes(known)
        known.users += 1
        return known

    def adopt(self, code: Code) -> Code:
        """Retain an unloaded ``Code`` that comes from another ``Library``.

        The ``StoredCode.copies`` of ``code`` are added to this library's ``Code`` of the same id, because a
        group's data may need them.
        """
        known = self.retain(code)
        stored = code.stored if known.cls is None else known.stored
        copies = {**known.stored.copies, **code.stored.copies}
        known.stored = msgspec.structs.replace(stored, copies=copies, fingerprints=known.stored.fingerprints)
        return known

    def release(self, code: Code) -> None:
        """Decrement a ``Code``'s reference count. At zero, remove it, and its classes unless other codes share them."""
        code.users -= 1
        if code.users:
            return
        del self.codes[code.id]
        clear_class_caches()  # They would keep the removed classes alive.
        for class_id in code.classes:
            self._counts[class_id] -= 1
            if not self._counts[class_id]:
                del self._counts[class_id]
                del self.by_id[class_id]

    def load(self, code: Code) -> Code:
        """Unpickle a ``Code`` unless it is loaded. Raises OtherPython if it needs another version of Python."""
        if code.cls is None:
            stored = code.stored
            if not code.is_runnable:
                raise OtherPython(code.origin, stored.python or (), stored.full_name)
            unpickler = Unpickler(io.BytesIO(stored.pickled), ClassTable(self.by_id).factories)
            with numbering(code.id.hex()):
                cls, classes, unnamed, _ = unpickler.load()  # ``unnamed``: values in variables that have no path.
                load_layouts(unpickler)  # A second pickle restores the iteration order of sets.
            code.set(cls, classes)
            code.unnamed = unnamed
            self._add_classes(code)
        return code

    def _add_classes(self, code: Code) -> None:
        self._counts.update(code.classes.keys())
        self.by_id.update(code.classes)


def hash_as_imported(cls: type) -> str:
    """Return ``hash_installed`` for the base of an unpickled empty subclass, as of this process's first call for it.

    Return "" for any other class, and if the base was sent by value.
    """
    if LIBRARY_MARK not in vars(cls) or received_version(base := cls.__bases__[0]) is not None:
        return ""
    if base not in _as_imported:
        _as_imported[base] = hash_installed(base)
    return _as_imported[base]


def _pickled(cls: type | None) -> bytes:
    if cls is None or received_version(cls) is None:
        return b""
    file = ChunkedBytes()
    StatePickler(file).dump(cls)
    return bytes(file)
