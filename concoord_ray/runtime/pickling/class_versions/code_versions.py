"""Give a class that is sent by value (``sent_by_value``) a version that is the same whichever process sends it.

One class in the source becomes many class objects. A new class object is created whenever a process imports the module,
runs the script or reruns the notebook cell, and Ray makes further copies for its workers. All these class objects have
the same ``Version``. The version is a hash of the class's bytecode and constants, and of all other code that the class
uses and that is sent by value too. So editing a class, or a helper function that it calls, makes a new version.

To be equal in all those processes, the hash leaves out line numbers, file names, docstrings, annotations of functions,
and the name of the function in which a class was defined. Replicas treat two classes that are otherwise equal as one,
for example two ``namedtuple("Point", "x y")`` of the same module.

A class that an annotation refers to does count as used. It is sent with the function, so the replicas store it as part
of the code, and only a new version can replace it. The annotations of a function with ``@beartype`` count in full,
since they decide which calls it accepts.

The code that a class uses forms a graph. Each by-value class or function is a *vertex*, and has a *token*: the hash of
its content, in which other vertices appear only by name. A version's ``id`` is the hash of all reachable tokens. The
version also lists the (name, id) of each class that it ``uses``, and its class's fields, for converting instances.
"""

from __future__ import annotations

import abc
import dataclasses
import enum
import functools
import hashlib
import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import (
    CellType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    MemberDescriptorType,
    ModuleType,
)
from typing import Any, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from concoord_ray.interpreter.cpython.code_objects import PYTHON, nested_code, parts_for_version
from concoord_ray.interpreter.cpython.variable_uses import changed_by, directly_assigned_attributes, imported_by
from concoord_ray.protocol.deployments import ID_BYTES
from concoord_ray.protocol.lineage import lineage_of
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.class_members import without_additions
from concoord_ray.runtime.coroutines.contexts import default_of
from concoord_ray.runtime.coroutines.source import original_constants
from concoord_ray.runtime.known_tools import (
    is_beartype_wrapper,
    is_function_proxy,
    is_settings_of_logger,
    parts_of_beartype_wrapper,
    parts_of_hint,
    proxy_parts,
)
from concoord_ray.runtime.packages.class_names import full_name_of, name_of
from concoord_ray.runtime.pickling.class_versions.bytecode import variables_of
from concoord_ray.runtime.pickling.class_versions.code_digests import digest
from concoord_ray.runtime.pickling.class_versions.pydantic_models import (
    as_written,
    declarations_of,
    has_schema,
    is_adapter,
    is_model,
)
from concoord_ray.runtime.pickling.class_versions.sent_by_value import goes_by_value
from concoord_ray.runtime.pickling.cloudpickle_private import global_names
from concoord_ray.runtime.pickling.ray_types.ray_tasks import RemoteTask
from concoord_ray.runtime.pickling.value_parts import PLAIN
from concoord_ray.runtime.ray_objects.remote_code import is_actor_class, is_task_of_ray, task_behind, task_parts
from concoord_ray.runtime.references import Reference
from concoord_ray.runtime.safe_repr import annotations_of, identity

#: The class of a function with ``functools.lru_cache``.
LruCache: type = type(functools.lru_cache(len))
_dispatcher: Any = functools.singledispatch(len)

#: The hash of one class attribute, or of one global of a function, looks at no more than this many values.
_BUDGET = 20_000

#: The attributes with double underscores that are part of a class's version although they are not methods.
_DATA = frozenset({"__annotations__", "__dataclass_fields__", "__match_args__", "__orig_bases__", "__slots__"})
#: Whether Python evaluates annotations lazily. It then stores them in a class under the following names.
HAS_LAZY_ANNOTATIONS = sys.version_info >= (3, 14)
OF_ANNOTATIONS = frozenset({"__annotations__", "__annotations_cache__", "__annotate_func__"})

#: For each module that is sent by value, the names of the attributes that code uses. ``_used_content`` adds to them
#: whenever the version of a class is computed, and ``used_part`` sends only these attributes.
_used_names: WeakKeyDictionary[ModuleType, set[str]] = WeakKeyDictionary()

#: The attributes that importing gives to a module. They are never sent.
_OF_IMPORT = frozenset({"__builtins__", "__cached__", "__loader__", "__spec__"})


def is_dispatcher(function: FunctionType) -> bool:
    """Return whether a function was made by ``functools.singledispatch``."""
    return function.__code__ is _dispatcher.__code__


class Version(NamedTuple):
    """Identifies a class and its code. It is equal in every process that has the same code."""

    id: bytes
    #: "module:Outer.Inner". Empty if the class cannot be found under that name, as when a function has defined it.
    full_name: str
    #: (full name, id) of each class that this class uses.
    uses: tuple[tuple[str, bytes], ...] = ()
    #: See ``fields_of``.
    fields: tuple[str, ...] = ()


class _KnownVersion(NamedTuple):
    version: Version
    #: The ``_method_identities`` that the class had when its version was computed. None for a class that was
    #: unpickled, since its version never changes.
    methods: tuple[int, ...] | None


_versions: WeakKeyDictionary[Any, _KnownVersion] = WeakKeyDictionary()


def version_of(code: Any) -> Version:
    """Return the version of a class or TypeVar that is sent by value."""
    known = _versions.get(code)
    if known is None or known.methods not in (None, _method_identities(code)):
        recompute_version(code)
        known = _versions[code]
    return known.version


def recompute_version(code: Any) -> None:
    """Recompute the version of a class. ``version_of`` does so only if one of the class's methods was replaced."""
    _versions.pop(code, None)
    _compute_versions(code)


def set_version(code: Any, version: Version) -> None:
    """Record the version of an unpickled class. The version stays the same even if this process changes the class."""
    _versions[code] = _KnownVersion(version, methods=None)


def received_version(code: Any) -> Version | None:
    """Return the version of a class that was unpickled, or None if this process defined the class itself."""
    known = _versions.get(code)
    return known.version if known is not None and known.methods is None else None


def _method_identities(code: Any) -> tuple[int, ...]:
    """Return the identity of each method of a class, by which ``version_of`` detects that a method was replaced.

    Other attributes are left out, since they may change all the time, as counters do.
    """
    return tuple(
        identity(member) for member in getattr(code, "__dict__", {}).values() if identity(type(member)) in _CODE
    )


def _compute_versions(root: Any) -> None:
    """Compute and cache the versions of a class and of all classes that it uses, keeping any cached versions."""
    graph = CodeGraph(root, follows_annotations=True)
    classes = {index: vertex for index, vertex in enumerate(graph.vertices) if type(vertex) is not FunctionType}
    ids = {index: _versions[cls].version.id for index, cls in classes.items() if cls in _versions}
    ids |= {index: graph.id_of(index) for index in classes if index not in ids}
    full_names = {index: full_name_of(cls) for index, cls in classes.items()}
    # Mutually reachable classes share one tuple, so that a pickle contains it only once.
    uses_by_reach: dict[int, tuple[tuple[str, bytes], ...]] = {}
    for index, cls in classes.items():
        if cls in _versions:
            continue
        reach = graph.reach[index]  # A bitset of the vertices that this class reaches.
        if reach not in uses_by_reach:
            used = (other for other in classes if full_names[other] and reach >> other & 1)
            uses_by_reach[reach] = tuple(sorted((full_names[other], ids[other]) for other in used))
        version = Version(ids[index], full_names[index], uses_by_reach[reach], fields_of(cls))
        _versions[cls] = _KnownVersion(version, _method_identities(cls))


def fields_of(cls: Any) -> tuple[str, ...]:
    """Return the names of the attributes that make up a value of a class.

    These are the fields of a named tuple or a model, the names in ``__slots__``, or the attributes that a user-defined
    ``__eq__`` is likely to compare. A class without ``__slots__`` that compares by identity has no fields. Two versions
    of a class with the same fields are interchangeable; otherwise instances need converting.
    """
    if not issubclass(type(cls), type) or issubclass(cls, enum.Enum):
        return ()
    if is_model(cls):  # A model of pydantic.
        return tuple(cls.model_fields)
    if issubclass(cls, tuple):
        return tuple(getattr(cls, "_fields", ()))
    members: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        members.update(without_additions(vars(base)))  # Omits the methods that this package has injected.
    slots = _slots_among(members)
    compares_by_value = type(members["__eq__"]) is FunctionType
    if "__dataclass_fields__" in members and (slots or compares_by_value):
        return tuple(field.name for field in dataclasses.fields(cls))
    if compares_by_value and members.get("__match_args__"):  # attrs declares its fields this way.
        return tuple(members["__match_args__"])
    if compares_by_value and not slots:
        return _attributes_assigned_by(members["__init__"])
    return slots


def complete_model(cls: Any) -> None:
    """Make pydantic finish building a model or dataclass that has a forward reference or ``defer_build``.

    pydantic would otherwise do so on first use, and look the names up in the class's module, which replicas lack.
    """
    if not has_schema(cls) or received_version(cls) is not None:
        return
    if is_model(cls):
        cls.model_rebuild(raise_errors=False)
    elif "__pydantic_fields__" in vars(cls):
        sys.modules["pydantic.dataclasses"].rebuild_dataclass(cls, raise_errors=False)


def _slots_among(members: dict[str, Any]) -> tuple[str, ...]:
    slots = (name for name, member in members.items() if type(member) is MemberDescriptorType)
    return tuple(sorted(name for name in slots if not name.startswith("__")))


def _attributes_assigned_by(function: Any) -> tuple[str, ...]:
    if type(function) is not FunctionType:
        return ()
    return tuple(sorted(directly_assigned_attributes(function.__code__)))


class CodeGraph:
    """The dependency graph of the by-value classes and functions that one class uses, directly or indirectly.

    A version is computed from the set of reachable tokens. So it does not depend on the order in which the vertices
    were found, or on how many copies of a function Ray has made.
    """

    def __init__(self, root: Any, *, is_task: bool = False, follows_annotations: bool = False) -> None:
        """Discover the vertices breadth-first from ``root``, hash each, and compute the transitive closure.

        ``is_task`` says that ``root`` is a Ray task's function. A task gets a separate graph, whose tokens count for
        the version, because replicas do not run it. ``follows_annotations`` adds the classes that annotations name.
        Versions need those, but a graph that lists the code to check omits them, since replicas may never run them.
        """
        self._is_task = is_task
        self.vertices = [root]
        self.tokens: list[bytes] = []
        #: For each vertex, a bitset of the vertices that it reaches.
        self.reach: list[int] = []
        #: The modules that the vertices refer to by name, because they are not sent by value.
        self.installed: set[str] = set()
        #: Whether the vertex that is being hashed is a model of pydantic, or has led to a ``TypeAdapter``.
        self._uses_pydantic = False
        #: Whether the type hints of the vertex that is being hashed count.
        self._has_checked_hints = False
        indexes = {identity(root): 0}
        successors: list[list[int]] = []
        for vertex in self.vertices:  # The loop appends to it.
            seen: dict[int, Any] = {}  # The vertex's successors, which ``substitute`` collects during hashing.
            substitute = functools.partial(self._substitute, seen)
            content = self._content_of(vertex)
            self._uses_pydantic = has_schema(vertex)
            if self._uses_pydantic:
                complete_model(vertex)  # Make pydantic resolve its forward references.
                content += declarations_of(vertex)
            self._has_checked_hints = follows_annotations and is_beartype_wrapper(vertex)
            if self._has_checked_hints:
                content += annotations_of(vertex).items()
            parts = [digest(part, budget=_BUDGET, seed=0, substitute=substitute) for part in content]
            if follows_annotations and type(vertex) is FunctionType:
                seen |= self._annotated_classes(vertex)
            self.tokens.append(b"".join(parts))
            for key, successor in seen.items():
                if key not in indexes:
                    indexes[key] = len(self.vertices)
                    self.vertices.append(successor)
            successors.append([indexes[key] for key in seen])
            self.reach.append(1 << len(self.reach))  # So far only itself.
        while self._extend_reach(successors):
            pass

    def _content_of(self, vertex: Any) -> list[Any]:
        return content_of(vertex)

    def _graph_of_task(self, function: Any) -> CodeGraph:
        return CodeGraph(function, is_task=True)

    def _substitute(self, seen: dict[int, Any], value: Any) -> list[Any] | None:
        """Return the values to hash in place of ``value``, or None to hash the value itself.

        A class or function that is sent by value is represented by its name, and is added to ``seen`` as a successor of
        the current vertex. Handles, Ray tasks and library internals are replaced with process-independent values.
        """
        kind = type(value)
        if kind is FunctionType and (task := task_behind(value)) is not None:  # The ``.remote`` of a Ray task.
            return [task]
        if issubclass(kind, type) and is_actor_class(value):  # Ray derives this type from the user's class.
            return [value.__name__]
        if kind is FunctionType or issubclass(kind, (type, TypeVar)):
            if not goes_by_value(value):
                self.installed.add(value.__module__ or "")  # Replicas must be able to import it.
                return None
            seen[identity(value)] = value
            return [name_of(value)]
        if issubclass(kind, Reference):  # A handle counts by its target, and its ensemble's identity across restarts.
            ensemble, target = value.concoord_reference()
            return [lineage_of(ensemble), target]
        if is_task_of_ray(kind):
            function, options = task_parts(value)
            is_code = type(function) is FunctionType or (isinstance(function, type) and goes_by_value(function))
            if self._is_task or not is_code:  # Within a task's graph, other tasks are ordinary vertices.
                return [function, options]
            # Replicas do not run a task, so its code counts for the hash but stays out of this graph.
            return [sorted(self._graph_of_task(function).reached_by(0)), options]
        if is_settings_of_logger(kind):
            return []
        if self._has_checked_hints and (parts := parts_of_hint(value)):  # A type hint that ``@beartype`` enforces.
            return parts
        if is_adapter(kind):  # The rest of this vertex may now contain pydantic's objects, from a ``TypeAdapter``.
            self._uses_pydantic = True
        if self._uses_pydantic and (written := as_written(value)) is not None:
            return written
        if kind is ModuleType and not goes_by_value(value):
            self.installed.add(value.__name__)
        return _parts_of_code(value)  # Decomposes bytecode, cells, properties and the like.

    def _annotated_classes(self, function: FunctionType) -> dict[int, Any]:
        """Return the classes in a function's annotations that are sent by value, by their identities."""
        seen: dict[int, Any] = {}
        if annotations := list(annotations_of(function).values()):
            digest(annotations, budget=_BUDGET, seed=0, substitute=functools.partial(self._substitute, seen))
        return {key: code for key, code in seen.items() if issubclass(type(code), type)}

    def _extend_reach(self, successors: list[list[int]]) -> bool:
        """Merge the successors' ``reach`` into each vertex's ``reach``. Return whether anything changed."""
        before = self.reach.copy()
        for index in reversed(range(len(successors))):
            for successor in successors[index]:
                self.reach[index] |= self.reach[successor]
        return self.reach != before

    def id_of(self, index: int) -> bytes:
        """Return the ``Version.id`` of a vertex. Its token comes first, as other vertices may reach the same set."""
        tokens = [self.tokens[index], *sorted(self.reached_by(index))]
        return hashlib.blake2b(b"".join(tokens), digest_size=ID_BYTES).digest()

    def reached_by(self, index: int) -> set[bytes]:
        """Return the tokens of all vertices that the vertex ``index`` reaches, including its own."""
        lowest_bit_first = f"{self.reach[index]:b}"[::-1]
        return {token for token, bit in zip(self.tokens, lowest_bit_first, strict=False) if bit == "1"}


def function_version(function: FunctionType) -> bytes:
    """Return a hash of a function, and of all the code that it uses and that is sent by value."""
    tokens = sorted(CodeGraph(function).reached_by(0))
    return hashlib.blake2b(b"".join(tokens)).digest()[:16]


def behaviour_of(root: Any) -> frozenset[bytes]:
    """Return a set of hashes for a value and all functions that it reaches, to detect whether an upgrade changes them.

    Suspended calls keep the old version of a helper only if these hashes differ. Unlike a version, they cover the
    current values of variables. Classes and Ray tasks are hashed by name only, since an upgrade replaces them
    everywhere, even in the old functions that suspended calls still run.
    """
    todo = [[root]]
    seen = set()

    def substitute(value: Any) -> list[Any] | None:
        kind = type(value)
        if issubclass(kind, RemoteTask):
            return [value.name]
        if kind in (FunctionType, ModuleType) and goes_by_value(value):
            if identity(value) not in seen:
                seen.add(identity(value))
                todo.append(_behaviour_parts(value))
            return [value.__name__.rpartition(".")[2]]
        if issubclass(kind, type):
            return [value.__qualname__]
        return _parts_of_code(value)

    # ``substitute`` appends to the list.
    return frozenset(
        b"".join(digest(part, budget=_BUDGET, seed=0, substitute=substitute) for part in parts) for parts in todo
    )


def behaviour_of_globals(code: CodeType, namespace: dict[str, Any]) -> dict[str, frozenset[bytes]]:
    """Return the ``behaviour_of`` each global that bytecode uses."""
    return {name: behaviour_of(value) for name, value in used_globals(code, namespace).items()}


def _behaviour_parts(code: Any) -> list[Any]:
    if type(code) is ModuleType:
        return sorted((name, value) for name, value in vars(code).items() if not name.startswith("__"))
    if is_dispatcher(code):
        return [dict(code.registry)]
    variables = variables_of(code)
    return [code.__code__, variables.bound, *used_globals(code.__code__, code.__globals__).items()]


def used_globals(code: CodeType, namespace: dict[str, Any]) -> dict[str, Any]:
    """Return the globals that bytecode uses. A module that is sent by value becomes the attributes that it names."""
    names = {name for inner in nested_code(code) for name in inner.co_names}

    def used(value: Any, inside: tuple[int, ...]) -> Any:
        if type(value) is not ModuleType or not goes_by_value(value):
            return value
        attributes = () if identity(value) in inside else sorted(names & vars(value).keys())
        return [(name, used(vars(value)[name], (*inside, identity(value)))) for name in attributes]

    return {name: used(namespace[name], ()) for name in sorted(global_names(code)) if name in namespace}


def sent_functions(cls: type) -> list[FunctionType]:
    """Return all functions that are sent by value with a class."""
    return [vertex for vertex in CodeGraph(cls).vertices if type(vertex) is FunctionType]


def required_packages(cls: type) -> set[str]:
    """Return the top-level packages that replicas must import to run a class, except this one."""
    modules = {cls.__module__}
    if goes_by_value(cls):
        graph = CodeGraph(cls)
        functions = (vertex for vertex in graph.vertices if type(vertex) is FunctionType)
        modules = graph.installed.union(*(imported_by(function.__code__) for function in functions))
    return {module.partition(".")[0] for module in modules} - {PACKAGE, ""}


def code_used_by(code: Any, *, follows_annotations: bool = False) -> list[Any]:
    """Return a class or function, and all classes and functions that it uses and that are sent by value.

    ``follows_annotations`` adds the classes that only annotations name.
    """
    return CodeGraph(code, follows_annotations=follows_annotations).vertices


# The parts of a class or function that are hashed for its version.


def content_of(vertex: Any) -> list[Any]:
    """Return the values to hash for a vertex, which is a function, a TypeVar or a class."""
    if type(vertex) is FunctionType:
        return [vertex.__qualname__, *_function_content(vertex)]
    if issubclass(type(vertex), TypeVar):
        variance = vertex.__covariant__, vertex.__contravariant__
        return [name_of(vertex), vertex.__bound__, vertex.__constraints__, *variance]
    members = members_to_hash(vertex)
    names = sorted(members)
    return [name_of(vertex), type(vertex), vertex.__bases__, names, *map(members.__getitem__, names)]


def members_to_hash(cls: type) -> dict[str, Any]:
    """Return a class's attributes. One that a method changes is a counter or a registry, so only its type counts."""
    members = _counted_members(cls)
    return members | {name: type(members[name]) for name in _mutated_among(members)}


def mutated_members(cls: type) -> list[str]:
    """Return the names of the attributes that a class's own methods change."""
    return _mutated_among(_counted_members(cls))


def _mutated_among(members: dict[str, Any]) -> list[str]:
    changed = {name for member in members.values() for code in codes_in(member) for name in changed_by(code)}
    return [name for name in sorted(changed & members.keys()) if identity(type(members[name])) not in _CODE]


def _counted_members(cls: Any) -> dict[str, Any]:
    """Return the attributes of a class that count for its version, which are the same in every copy of the class."""
    written = without_additions(vars(cls))  # Omits the methods that this package has injected.
    members = {name: member for name, member in written.items() if _is_content(cls, name, member)}  # No bookkeeping.
    if HAS_LAZY_ANNOTATIONS:  # Python 3.14 and later.
        members = {name: member for name, member in members.items() if name not in OF_ANNOTATIONS}
        # Ray's copy of a class lacks unevaluated annotations. They count only with a metaclass that evaluates them.
        if type(cls) not in (type, abc.ABCMeta, enum.EnumMeta):
            members["__annotations__"] = annotations_of(cls)
    if issubclass(cls, enum.Enum):  # Enum's ``_sunder_`` internals differ in a copy, so hash just names and values.
        constants = cls.__members__
        members = {name: member for name, member in members.items() if name not in constants and not _is_sunder(name)}
        members[""] = [(name, constant._value_) for name, constant in constants.items()]  # One entry keeps their order.
    return members


def _is_content(cls: type, name: str, member: Any) -> bool:
    """Return whether an attribute of a class counts for its version. Bookkeeping by Python or a library does not."""
    if name.startswith("__") and name.endswith("__") and identity(type(member)) not in _CODE:
        return name in _DATA and bool(member)  # Python makes empty annotations when they are read.
    if type(member) in (MemberDescriptorType, GetSetDescriptorType) or name == "_abc_impl":
        return False
    inherited = [vars(base)[name] for base in cls.__bases__ if name in vars(base)]
    # Ray's copy of a class omits an attribute that only repeats that of a base.
    return not any(other is member or _is_same_constant(other, member) for other in inherited)


def _is_same_constant(first: Any, second: Any) -> bool:
    return identity(type(first)) in PLAIN and type(first) is type(second) and repr(first) == repr(second)


def _is_sunder(name: str) -> bool:
    """Return whether a name belongs to the machinery of Enum, which differs between a class and its copy."""
    return name[:1] == name[-1:] == "_" and name[1:2] != "_" and name != "_missing_"


def _function_content(function: FunctionType) -> list[Any]:
    """Return the values to hash for a function: its bytecode, defaults, closure, attributes and globals."""
    if is_dispatcher(function):  # A ``functools.singledispatch`` function consists of its implementations.
        return [dict(function.registry)]  # type: ignore[attr-defined]
    code = function.__code__
    if is_beartype_wrapper(function):
        return parts_of_beartype_wrapper(function)
    variables = variables_of(function)
    names = [name for inner in nested_code(code) for name in inner.co_names]  # Only these attributes of a module count.
    changed = set(changed_by(code))
    # A global that the function changes is a counter or a cache, so only its type counts.
    used = {
        name: type(value) if name in changed else _used_content(value, names)
        for name, value in variables.globals.items()
    }
    return [code, variables.bound, sorted(vars(function).items()), *used.items()]


def codes_in(member: Any) -> Iterator[CodeType]:
    """Yield the bytecode of a function, or of the functions in a property, a class method or the like."""
    parts = _parts_of_code(member) or [member]
    return (part.__code__ for part in parts if type(part) is FunctionType)


def _used_content(value: Any, names: list[str], inside: tuple[int, ...] = ()) -> Any:
    """Return the value to hash for a global that a function uses.

    For a module that is sent by value, the result has only the attributes in ``names``, which the function mentions.
    ``inside`` has the identities of the modules that are already being expanded.
    """
    if type(value) is not ModuleType or not goes_by_value(value):
        return value
    if identity(value) in inside:  # Modules may import one another.
        return value.__name__
    attributes = [name for name in dict.fromkeys(names) if name in vars(value)]
    _used_names.setdefault(value, set()).update(attributes)  # Only these will be sent. Others may be unpicklable.
    return [(name, _used_content(vars(value)[name], names, (*inside, identity(value)))) for name in attributes]


def used_part(module: ModuleType) -> dict[str, Any]:
    """Return those attributes of ``module`` that are used by the code that is being sent.

    The other attributes are left out, because they may be unpicklable, such as a lock.
    """
    names = _used_names.get(module, vars(module).keys())
    return {name: value for name, value in vars(module).items() if name in names and name not in _OF_IMPORT}


def _parts_of_code(value: Any) -> list[Any] | None:
    """Return the parts of a piece of code that plain pickle refuses or writes by name; None for any other value."""
    if is_function_proxy(type(value)):
        return proxy_parts(value) if goes_by_value(value) else [value.__module__, value.__qualname__]
    read_parts = _PARTS.get(identity(type(value)))
    return None if read_parts is None else read_parts(value)


def _cell_parts(cell: CellType) -> list[Any]:
    try:
        return [cell.cell_contents]
    except ValueError:  # Empty.
        return []


#: How to read the pieces of code that plain pickle refuses, or would write by name.
_PARTS_OF: dict[Any, Callable[[Any], list[Any]]] = {
    CodeType: lambda code: parts_for_version(code, original_constants(code)),  # Without the attached source lines.
    CellType: _cell_parts,
    ContextVar: default_of,
    LruCache: lambda cached: [cached.__wrapped__, cached.cache_parameters()],
    MappingProxyType: lambda proxy: [dict(proxy)],
    property: lambda member: [member.fget, member.fset, member.fdel],
    classmethod: lambda method: [method.__func__],
    staticmethod: lambda method: [method.__func__],
}
_PARTS = {identity(kind): parts for kind, parts in _PARTS_OF.items()}
#: The types of a class's methods, by identity.
_CODE = frozenset({identity(FunctionType), identity(property), identity(classmethod), identity(staticmethod)})


class OtherPython(LookupError):
    """Raised when stored code cannot be loaded because another version of Python has compiled it.

    For a class, ``full_name`` is its "module:Class".
    """

    def __init__(self, described: str, python: tuple[int, ...], full_name: str = "") -> None:
        where = "a process that has imported that code"
        if full_name.startswith("__main__:"):  # An import of the script would give its classes other names.
            where = "the script that defines that class, run as before and not imported"
        super().__init__(
            f"the code of {described} is for Python {python[0]}.{python[1]}, and this is {PYTHON[0]}.{PYTHON[1]}: "
            f"give the object its class again, with concoord.upgrade, in {where}"
        )
        self.full_name = full_name
