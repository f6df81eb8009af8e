"""The code of an executor, which snapshots store once and apart from the data of the objects that use it.

A ``Code`` is a class with all that it reaches and that was sent by value. Snapshots pickle it as it is in memory, so
they keep what methods have changed in class attributes and globals. Data refer to its ``Parts`` by name. So data can be
loaded with other code, in an upgrade, even if the old code cannot be loaded any more, as under another Python.

Invariant: a ``Code`` is in the library exactly while a group lists it, which only the log decides.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from types import CodeType, FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any, TypeVar

import msgspec

from concoord_ray.pickling.bytecode import nested_code, variables_of
from concoord_ray.pickling.digest import PLAIN, digest
from concoord_ray.pickling.resolving import ClassTable, is_of_library, package_of
from concoord_ray.pickling.state import StatePickler
from concoord_ray.pickling.versions import (
    PYTHON,
    CommandCache,
    OtherPython,
    StateProperty,
    goes_by_value,
    is_dispatcher,
    name_of,
    sent_version,
    version_of,
)
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import About
from concoord_ray.runtime.context import Primitive
from concoord_ray.runtime.introspection import identity
from concoord_ray.runtime.methods import functions

#: Begins the name of a class that was defined in a function.
LOCAL = "<locals>"
#: Nodes of a variable that count when it is compared with its first value.
_NODES = 20_000
#: Levels of lists, tuples and dicts in a variable whose items have names of their own.
_LEVELS = 3
_WRAPPERS = (classmethod, staticmethod, property, CommandCache, StateProperty)
_NO_VARIABLES = (type, TypeVar, FunctionType, ModuleType, MemberDescriptorType, GetSetDescriptorType, *_WRAPPERS)


class StoredCode(msgspec.Struct, frozen=True):
    """A ``Code`` in a snapshot."""

    id: bytes
    #: "module:Class".
    place: str
    #: The pickle of the class, and of the list of all classes that it reaches. Empty until a snapshot is taken.
    pickled: bytes = b""
    #: The only version of Python that can load it; None if it was not sent by value.
    python: tuple[int, int] | None = None
    #: The digest of each variable when the code arrived.
    initial: dict[str, bytes] = {}
    #: The variables that methods have changed since.
    changed: tuple[str, ...] = ()
    #: Pickles of these, and of the parts that data refer to. They are loaded only with other code.
    copies: dict[str, bytes] = {}
    #: The installed packages whose classes it uses.
    installed: tuple[str, ...] = ()


class Code:
    """A class with all that it reaches. ``cls`` is None until it is loaded."""

    __slots__ = ("classes", "cls", "id", "interface", "names", "stored", "users")

    def __init__(self, stored: StoredCode) -> None:
        self.id = stored.id
        self.stored = stored
        self.cls: Any = None
        #: The classes that were sent by value: all by id, and those that have one by name.
        self.classes: dict[Any, Any] = {}
        self.names: dict[str, Any] = {}
        #: The methods' flags and the description, which the class's objects share.
        self.interface: tuple[dict[str, int], About] | None = None
        self.users = 0

    @classmethod
    def of(cls, code_id: bytes, received: type) -> Code:
        """Return the code of a class that has just arrived."""
        collector = ClassCollector()
        collector.dump(received)
        parts = Parts(collector.classes)
        initial = {name: parts.digest(name) for name in parts.variables}
        place = f"{received.__module__}:{received.__qualname__}"
        python = PYTHON if collector.classes else None
        code = cls(StoredCode(code_id, place, python=python, initial=initial, installed=tuple(collector.installed)))
        code.set(received, collector.classes)
        return code

    @property
    def origin(self) -> str:
        """The class as "module.Class"."""
        return self.stored.place.replace(":", ".")

    @property
    def is_runnable(self) -> bool:
        """Whether it is for this version of Python."""
        return self.stored.python in (None, PYTHON)

    def interface_of(self, methods: dict[str, int], about: About) -> tuple[dict[str, int], About]:
        """Return the arguments, or equal ones that the class's other objects have already."""
        if self.interface is None or self.interface != (methods, about):
            self.interface = methods, about
        return self.interface

    def uses(self, place: str) -> bool:
        """Return whether it has its own class of a name, or may import one."""
        return place in self.names or package_of(place) in self.stored.installed

    def check_variables(self, instance: Any) -> None:
        """Raise TypeError if a class attribute or global holds a new object, or a primitive."""
        for name, value in Parts(self.classes.values()).values.items():
            if value is instance or issubclass(type(value), Primitive):
                raise state_in_code(name, value)

    def all_names(self) -> dict[str, Any]:
        """Return ``names``, and the classes that were defined in functions, as far as their names tell them apart."""
        local = [(LOCAL + name_of(each), each) for each in self.classes.values() if not version_of(each).place]
        counts = Counter(name for name, _ in local)
        return {**self.names, **{name: each for name, each in local if counts[name] == 1}}

    def set(self, cls: type, classes: Iterable[Any]) -> None:
        """Set the loaded classes."""
        self.cls = cls
        self.classes = {version_of(each).id: each for each in classes}
        self.names = {version_of(each).place: each for each in reversed(self.classes.values())}
        self.names.pop("", None)


def state_in_code(where: str, value: Any) -> TypeError:
    """Return the error for state of a group in code, of which a snapshot would restore a copy."""
    return TypeError(
        f"{where} holds a {type(value).__name__}, which is the state of a replicated object, and cannot be a part of "
        f"its code: keep it in an attribute of self"
    )


class ClassCollector(StatePickler):
    """Finds the classes in a value that were sent by value, and the packages of the others."""

    def __init__(self) -> None:
        super().__init__(ChunkedBytes())
        self.classes: list[Any] = []
        self.installed: dict[str, None] = {}

    def _reduce_code(self, obj: Any) -> Any:
        reduced = super()._reduce_code(obj)
        if reduced is NotImplemented and issubclass(type(obj), type) and is_of_library(obj.__module__):
            self.installed[package_of(obj.__module__)] = None
        return reduced

    def _class_id(self, obj: Any, drawn: str) -> Any:
        version = sent_version(obj)
        if version is not None and type(version.id) is bytes:  # Else a method has created it.
            self.classes.append(obj)
        return super()._class_id(obj, drawn)


class Library:
    """The codes that groups use, in order of arrival."""

    def __init__(self, stored: Iterable[StoredCode] = ()) -> None:
        self.codes = {each.id: Code(each) for each in stored}
        #: The classes of the loaded codes.
        self.by_id: dict[Any, Any] = {}
        self._counts: Counter[Any] = Counter()

    def code_for(self, code_id: bytes, pickled: bytes) -> Code:
        """Return the code of a class in a command: the library's if it is loaded or has state, else a new one."""
        known = self.codes.get(code_id)
        if known is not None and (known.cls is not None or (known.stored.changed and known.is_runnable)):
            return self.load(known)
        return Code.of(code_id, ClassTable(self.by_id).load(pickled))

    def code_of(self, cls: type) -> Code:
        """Do the same for a class that is unpickled already."""
        known = self.codes.get(version_of(cls).id)
        return known if known is not None and known.cls is not None else Code.of(version_of(cls).id, cls)

    def retain(self, code: Code) -> Code:
        """Count a group that uses a code. Returns the library's own ``Code`` of that id."""
        known = self.codes.get(code.id)
        if known is None:
            known = self.codes[code.id] = code
            self._add_classes(code)
        elif known.cls is None and code.cls is not None:
            known.stored = msgspec.structs.replace(code.stored, copies=known.stored.copies)
            known.set(code.cls, code.classes.values())
            self._add_classes(known)
        known.users += 1
        return known

    def adopt(self, code: Code) -> Code:
        """Do the same for another library's code, which is not loaded, and whose copies the group's data may need."""
        known = self.retain(code)
        stored = code.stored if known.cls is None else known.stored
        known.stored = msgspec.structs.replace(stored, copies={**known.stored.copies, **code.stored.copies})
        return known

    def release(self, code: Code) -> None:
        """Undo ``retain``."""
        code.users -= 1
        if not code.users:
            del self.codes[code.id]
            for id_ in code.classes:
                self._counts[id_] -= 1
                if not self._counts[id_]:
                    del self._counts[id_], self.by_id[id_]

    def load(self, code: Code) -> Code:
        """Load a code of this library if it is not loaded. Raises OtherPython, or whatever unpickling it raises."""
        if code.cls is None:
            stored = code.stored
            if not code.is_runnable:
                raise OtherPython(code.origin, stored.python or (), stored.place)
            code.set(*ClassTable(self.by_id).load(stored.pickled))
            self._add_classes(code)
        return code

    def _add_classes(self, code: Code) -> None:
        self._counts.update(code.classes.keys())
        self.by_id.update(code.classes)


class Parts:
    """The functions and variables of classes, by names such as "shop:Shop.sell" and "shop:PRICES"."""

    def __init__(self, classes: Iterable[Any]) -> None:
        self.values: dict[str, Any] = {}
        #: The class or the dict of globals that has each variable, and its name there.
        self.variables: dict[str, tuple[Any, str]] = {}
        #: The dicts of globals.
        self.namespaces: dict[str, dict[str, Any]] = {}
        #: The bytecode of functions, also of nested ones.
        self.bytecode: dict[str, CodeType] = {}
        self._seen: set[Any] = set()
        self._functions: list[tuple[str, FunctionType]] = []
        for cls in (each for each in classes if issubclass(type(each), type)):
            for key, value in sorted(vars(cls).items()):
                is_internal = key == "_abc_impl" or key[:1] == key[-1:] == "_"
                if not is_internal or issubclass(type(value), (FunctionType, *_WRAPPERS)):
                    self._add_variable(f"{cls.__module__}:{cls.__qualname__}.", cls, key, value)
        for name, function in self._functions:  # The loop appends to it.
            self._add_function(name, function)

    def digest(self, name: str) -> bytes:
        """Return the digest of a variable's value."""
        return digest(self.values[name], budget=_NODES, seed=0)

    def assign(self, name: str, value: Any) -> None:
        """Set a variable."""
        holder, key = self.variables[name]
        self.values[name] = value
        if type(holder) is dict:
            holder[key] = value
        else:
            setattr(holder, key, value)

    def shareable(self) -> Iterator[tuple[str, Any]]:
        """Yield the values whose identity pickling would not keep. The shortest name of each comes last."""
        for name in sorted(self.values, key=len, reverse=True):
            value = self.values[name]
            kind = type(value)
            if issubclass(kind, (FunctionType, ModuleType)):
                if goes_by_value(value):
                    yield name, value
            elif identity(kind) not in PLAIN and not issubclass(kind, (type, TypeVar, tuple, frozenset, enum.Enum)):
                yield name, value

    def _is_new(self, key: Any) -> bool:
        is_new = key not in self._seen
        self._seen.add(key)
        return is_new

    def _add_variable(self, prefix: str, holder: Any, key: str, value: Any) -> None:
        if self._is_new((identity(holder), key)):
            name = self._add(prefix + key, value)
            if not issubclass(type(value), _NO_VARIABLES):
                self.variables[name] = holder, key

    def _add(self, name: str, value: Any, levels: int = _LEVELS) -> str:
        name, kind = _unused(name, self.values), type(value)
        self.values[name] = value
        if issubclass(kind, (FunctionType, *_WRAPPERS)):
            found = (each for each in functions(value) if goes_by_value(each) and not is_dispatcher(each))
            self._functions += ((name, each) for each in found if self._is_new(identity(each)))
        elif kind is ModuleType and goes_by_value(value):
            for key, each in sorted(vars(value).items()):
                if not key.startswith("__"):
                    self._add_variable(f"{value.__name__}:", vars(value), key, each)
        elif levels and (kind is dict or kind is list or kind is tuple):
            for index, (key, item) in enumerate(value.items() if kind is dict else enumerate(value)):
                if identity(type(item)) not in PLAIN:
                    self._add(f"{name}[{key if identity(type(key)) in PLAIN else index!r}]", item, levels - 1)
        return name

    def _add_function(self, name: str, function: FunctionType) -> None:
        namespace, variables = function.__globals__, variables_of(function)
        prefix = f"{namespace.get('__name__')}:"
        if self._is_new(identity(namespace)):
            self.namespaces[_unused(prefix, self.namespaces)] = namespace
        for key, value in variables.globals.items():
            self._add_variable(prefix, namespace, key, value)
        for key, value in variables.bound.items():
            self._add(f"{name}({key})", value)
        nested = list(nested_code(function.__code__))
        totals = Counter(each.co_name for each in nested)
        for each in nested:  # With the total in the name, an added lambda is not taken for another one.
            self.bytecode[_unused(f"{name}/{each.co_name}/{totals[each.co_name]}", self.bytecode)] = each


def _unused(name: str, names: Mapping[str, Any]) -> str:
    while name in names:
        name += "'"
    return name
