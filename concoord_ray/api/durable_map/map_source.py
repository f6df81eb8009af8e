"""Hash the *source* of a ``durable_map``'s function: the user's code that it reaches, and the variables that it reads.

A *variable* is a global, a default, a value of a closure, or an attribute of one of the user's modules, classes or
instances. Only its plain parts and its data count (``map_hashes``). A variable that the code itself changes is a cache
or a counter, and is left out. Libraries count by name, so that their updates change nothing.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import re
import sys
from collections.abc import Iterator
from enum import Enum
from pathlib import PurePath
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from concoord_ray.api.durable_map.map_hashes import NOT_PLAIN, as_comparable, is_service, is_users_module, unbound
from concoord_ray.interpreter.cpython.variable_uses import NameUses
from concoord_ray.protocol.checksums import hash_tokens
from concoord_ray.runtime.class_members import functions_in
from concoord_ray.runtime.pickling.interface.classes import hashes_of_code, variables_of
from concoord_ray.runtime.pickling.interface.digests import ExactHasher, NoFingerprint, qualified_name
from concoord_ray.runtime.ray_objects.remote_code import is_task_of_ray, task_behind, task_parts

#: A stand-in for a function or a class in a variable's value. The hash of the code covers it.
_CODE = "<code>"
_CONSTRUCTORS = ("__init__", "__post_init__")
#: Where Ray unpacks a job's files. The name differs in each cluster, and after an edit of any file.
_FOLDER_OF_JOB = re.compile(r"/\S*?/runtime_resources/(?:working_dir|py_modules)_files/[^/]+")


def source_of(function: Any) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Return the ``map_object.Source`` of a function or a class, which may have bound arguments."""
    inner, arguments = unbound(function)
    walk = _SourceWalk(inner)
    walk.add_variable("self", inner)  # It may be an instance, or a method of one.
    for name in sorted(arguments):  # The signatures cover their values, but not the functions among them.
        walk.add_code_in(name, arguments[name])
    return walk.finish()


class _SourceWalk:
    """A breadth-first walk from a function. Its order depends only on the source, and not on the process."""

    def __init__(self, root: Any) -> None:
        #: The function's own module counts even if it is installed, as it may be the user's.
        self._root_module = getattr(root, "__module__", None)
        self._code: list[CodeType | str] = []  # The bytecode of the user's functions, and the names of libraries'.
        self._todo: list[FunctionType | type] = []
        self._seen: dict[int, Any] = {}  # By identity. It retains the objects, so that no identity is reused.
        #: The hashes of the variables, by name. Several functions or instances may have a variable of one name.
        self._hashes: dict[str, dict[bytes, None]] = {}
        #: (owner's name, name, value) of the attributes that no code is known to read yet.
        self._attributes: list[tuple[str, str, Any]] = []
        self._read: set[str] = set()  # The attribute names that the code reads.
        self._changed: set[str] = set()  # The names of the variables that the code changes.
        #: (name, variables that it changes) of each method of the user's classes.
        self._method_changes: list[tuple[str, set[str]]] = []
        #: The class that has a function as a method, and its name there.
        self._owners: dict[FunctionType, tuple[type, str]] = {}
        call = inspect.getattr_static(root, "__call__", None)
        #: The attributes that the function itself assigns to, as in ``self.n_calls += 1``.
        self._assigned: set[str] = set()
        for function in (*functions_in(root), *functions_in(call)):
            self._assigned.update(NameUses(function.__code__).assigned_attributes())

    def finish(self) -> tuple[dict[str, bytes], dict[str, bytes]]:
        """Follow all code and attributes that were found. Return the hashes of the code, and of the variables."""
        while self._todo or any(name in self._read for _, name, _ in self._attributes):
            todo, self._todo = self._todo, []
            for code in todo:
                if isinstance(code, type):
                    self._add_class(code)
                else:
                    self._add_function(code)
            attributes, self._attributes = self._attributes, []
            for owner, name, value in attributes:
                if name not in self._read:
                    self._attributes.append((owner, name, value))
                elif name not in self._assigned:
                    self.add_variable(f"{owner}.{name}", value)
        # A method that no code calls, such as a setter, has at most prepared the values before the map.
        called = (names for method, names in self._method_changes if method in self._read or _is_dunder(method))
        changed = self._changed.union(*called)
        variables = {
            name: hash_tokens(list(hashes))
            for name, hashes in self._hashes.items()
            if changed.isdisjoint(name.split(".")) and name not in changed
        }
        return hashes_of_code(self._code), variables

    def add_variable(self, name: str, value: Any) -> None:
        """Hash a variable's value, and follow the code in it."""
        hasher = ExactHasher(qualified_name, normalize=self._normalized)
        try:
            hashed = hasher.hashed([value])
        except NoFingerprint:  # It is nested too deeply, or cannot be read.
            return
        self._hashes.setdefault(name, {})[hashed] = None

    def add_code_in(self, name: str, value: Any) -> None:
        """Follow the functions and classes in a value, without hashing its data."""
        todo = [value]
        seen = {}
        for part in todo:  # The loop appends to it.
            if isinstance(part, (dict, list, tuple)) and not is_service(part) and id(part) not in seen:
                seen[id(part)] = part
                todo += part.values() if isinstance(part, dict) else part
            elif callable(part) or self._is_users(type(part).__module__):
                self.add_variable(name, part)

    def _is_users(self, module: Any) -> bool:
        is_of_root = module == self._root_module and str(module).partition(".")[0] not in sys.stdlib_module_names
        return is_of_root or is_users_module(str(module))

    def _is_new(self, value: Any) -> bool:
        is_new = id(value) not in self._seen
        self._seen[id(value)] = value
        return is_new

    def _normalized(self, value: Any) -> Any:
        """Return what to hash for a part of a variable. Queue the code and the attributes that it leads to."""
        kind = type(value)
        if (kind is str or isinstance(value, PurePath)) and "/runtime_resources/" in str(value):
            return _FOLDER_OF_JOB.sub("<job>", str(value))
        if kind in (int, str, bytes) or is_service(value):
            return as_comparable(value)
        if kind is FunctionType:
            value = task_behind(value) or value
        if is_task_of_ray(type(value)):
            value = task_parts(value)[0]
        if isinstance(value, functools.partial):
            return [value.func, value.args, value.keywords]
        if kind is MethodType or inspect.isbuiltin(value):
            self._add_code(getattr(value, "__func__", value))
            return _CODE if isinstance(value.__self__, ModuleType) else [value.__self__]
        if callable(value) and hasattr(value, "__name__"):
            self._add_code(value)
            return _CODE
        if isinstance(value, (set, frozenset)):  # Its order differs between processes, so it must not steer the walk.
            for member in sorted(filter(inspect.isroutine, value), key=lambda member: member.__name__):
                self._add_code(member)
            return {ExactHasher(qualified_name, normalize=as_comparable).hashed([member]) for member in value}
        if kind is ModuleType:
            if self._is_users(value.__name__) and self._is_new(value):
                self._add_attributes(value.__name__.rpartition(".")[2], vars(value))
            return _CODE
        return self._normalized_instance(value)

    def _normalized_instance(self, value: Any) -> Any:
        kind = type(value)
        if not self._is_users(kind.__module__):
            return as_comparable(value)
        self._add_code(kind)
        comparable = as_comparable(value)
        if comparable is NOT_PLAIN and self._is_new(value):
            self._add_attributes(kind.__name__, _attributes_of(value))
        return comparable

    def _add_attributes(self, owner: str, attributes: dict[str, Any]) -> None:
        self._attributes += ((owner, name, value) for name, value in attributes.items() if not _is_dunder(name))

    def _add_code(self, code: Any) -> None:
        """Queue a function or a class of the user's. Of a library's, record the name, and queue what it wraps."""
        if not self._is_new(code):
            return
        is_function = type(code) is FunctionType
        module = code.__globals__.get("__name__") if is_function else getattr(code, "__module__", "builtins")
        if (is_function or isinstance(code, type)) and self._is_users(module):
            self._todo.append(code)
            return
        self._code.append(str(code.__name__))
        registered = getattr(code, "registry", {}).values() if is_function else ()  # Of ``singledispatch``.
        for wrapped in (*functions_in(code), *registered):
            self._add_code(wrapped)

    def _add_function(self, function: FunctionType) -> None:
        code = function.__code__
        uses = NameUses(code)
        self._code.append(code)
        self._read.update(uses.read_attributes())
        self._record_changes(function, uses)
        variables = variables_of(function)
        for name, value in (variables.globals | variables.bound).items():
            if name not in variables.globals and name not in code.co_freevars:  # A parameter's default.
                self.add_variable(f"{code.co_name}.{name}", value)
                continue
            # Of ``args.factor``, only that attribute counts. Another one may be an option such as ``--verbose``.
            fields = uses.fields_read(name)
            is_record = fields and not (callable(value) or inspect.ismodule(value) or is_service(value))
            attributes = _attributes_of(value) if is_record and as_comparable(value) is not NOT_PLAIN else {}
            if attributes and attributes.keys() >= set(fields):
                for field in fields:
                    self.add_variable(f"{name}.{field}", attributes[field])
            elif not _is_dunder(name):  # ``__file__`` differs in each job.
                self.add_variable(name, value)

    def _record_changes(self, function: FunctionType, uses: NameUses) -> None:
        changed = uses.changed_variables()
        if function not in self._owners:
            self._changed |= changed
            return
        cls, name = self._owners[function]
        assigned = uses.assigned_attributes()
        if name in _CONSTRUCTORS:  # It fills in the attributes that it has created, which are then settings.
            changed -= assigned - vars(cls).keys()
        else:  # It both reads and assigns to a counter, or to a lazy connection.
            changed |= {f"{cls.__name__}.{attribute}" for attribute in assigned & uses.read_attributes()}
        self._method_changes.append((name, changed))

    def _add_class(self, cls: type) -> None:
        for base in cls.__bases__:
            self._add_code(base)
        if issubclass(cls, Enum):
            self.add_variable(cls.__name__, {name: member.value for name, member in cls.__members__.items()})
        for name, default in _defaults_of_fields(cls):
            self.add_variable(f"{cls.__name__}.{name}", default)
        for name, member in vars(cls).items():
            functions = list(functions_in(member))
            for function in functions:
                if not _is_generated(cls, name, function):
                    if id(function) not in self._seen:
                        self._owners[function] = cls, name
                    self._add_code(function)
            if not functions:
                self._add_attributes(cls.__name__, {name: member})


def _is_dunder(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")


def _is_generated(cls: type, name: str, method: FunctionType) -> bool:
    """Return whether Python or a library has written a method, such as a dataclass's ``__init__``."""
    code = method.__code__
    has_file = hasattr(sys.modules.get(cls.__module__), "__file__")
    is_from_string = has_file and code.co_filename.startswith(("<string>", "<attrs"))
    return _is_dunder(name) and name != "__call__" and (is_from_string or code.co_name == "__annotate__")


def _defaults_of_fields(cls: type) -> Iterator[tuple[str, Any]]:
    """Yield the name and the defaults of each field of a dataclass or a pydantic model."""
    fields = vars(cls).get("__dataclass_fields__") or getattr(cls, "model_fields", None)
    for name, field in fields.items() if isinstance(fields, dict) else ():
        defaults = getattr(field, "default", None), getattr(field, "default_factory", None)
        yield name, [default for default in defaults if default is not dataclasses.MISSING]


def _attributes_of(value: Any) -> dict[str, Any]:
    attributes = getattr(value, "__dict__", None)
    if isinstance(attributes, dict):
        return attributes
    slots = (name for base in type(value).__mro__ for name, member in vars(base).items() if _is_slot(name, member))
    return {name: getattr(value, name) for name in slots if hasattr(value, name)}


def _is_slot(name: str, member: Any) -> bool:
    return inspect.ismemberdescriptor(member) and not _is_dunder(name)
