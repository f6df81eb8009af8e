"""Decide which code is sent by value, and give it a version that is the same whichever process sends it.

A class is sent **by value**, with its bytecode, if it is not installed or belongs to the package of a replicated class.
Other classes are sent by name.

One class in the source becomes many class objects. A new class object is created whenever a process imports the module,
runs the script or reruns the notebook cell, and Ray makes further copies for its workers. All these class objects have
the same ``Version``. The version is a hash of the class's bytecode and constants, and of all other code that the class
uses and that is sent by value too. So editing a class, or a helper function that it calls, makes a new version.

To be equal in all those processes, the hash leaves out line numbers, file names, docstrings, annotations of functions,
and the name of the function in which a class was defined. Replicas treat two classes that are otherwise equal as one,
for example two ``namedtuple("Point", "x y")`` of the same module.

This module also replaces the caches and dispatchers of ``functools`` in replicated code. Python's own cannot be
pickled, and would make replicas differ: one that was just restored has an empty cache, and one that has answered a read
has a fuller one. Nor can the results be left out, since a cached function may make a key, or a dict that calls fill. So
they are replicated state, and a read that has to store one is executed again as a command.
"""

from __future__ import annotations

import abc
import dataclasses
import dis
import enum
import functools
import gc
import hashlib
import sys
import sysconfig
import warnings
from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import chain, islice
from pathlib import Path
from types import (
    CellType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

import cloudpickle

from concoord_ray.pickling.bytecode import changed_by, imported_by, variables_of
from concoord_ray.pickling.cloudpickle_private import pickles_by_value
from concoord_ray.pickling.digest import PLAIN, digest
from concoord_ray.pickling.tracebacks import own_constants
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.protocol.tags import PACKAGE, stored
from concoord_ray.runtime.context import CallContext, ReadOnlyEffects, executing
from concoord_ray.runtime.methods import nested_code, without_additions
from concoord_ray.runtime.safe_repr import annotations_of, identity

LruCache: type = type(functools.lru_cache(len))
_MISSING = object()
_dispatcher: Any = functools.singledispatch(len)

_INSTALLED = tuple({sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")})
#: Folders of installed packages, in every Python installation and every home directory.
_SITES = frozenset({"site-packages", "dist-packages"})
#: Packages that are never sent by value, even if they are not installed: every replica has them.
_NEVER_SENT = frozenset({PACKAGE, "builtins", "cloudpickle", "msgspec", "ray"})
#: Packages of replicated classes, which are sent by value even if they are installed.
_pinned: set[str] = set()
_by_value: dict[str, bool] = {"__main__": True, **dict.fromkeys(_NEVER_SENT, False)}
#: The hash of one class attribute, or of one global of a function, looks at no more than this many values.
_BUDGET = 20_000

#: The attributes with double underscores that are part of a class's version although they are not methods.
_DATA = frozenset({"__annotations__", "__dataclass_fields__", "__match_args__", "__orig_bases__", "__slots__"})
#: Whether Python evaluates annotations only when they are read. It then keeps them in a class under these names.
HAS_LAZY_ANNOTATIONS = sys.version_info >= (3, 14)
OF_ANNOTATIONS = frozenset({"__annotations__", "__annotations_cache__", "__annotate_func__"})
#: The flag that a function has from Python 3.14 on if its first constant is a docstring.
_HAS_DOCSTRING = 1 << 26

#: For each module that is sent by value, the names of the attributes that code uses. ``_used`` adds to them whenever
#: the version of a class is computed, and ``used_part`` sends only these attributes.
_used_names: WeakKeyDictionary[ModuleType, set[str]] = WeakKeyDictionary()

#: The attributes that importing gives to a module. They are never sent.
_OF_IMPORT = frozenset({"__builtins__", "__cached__", "__loader__", "__spec__"})

#: The reconstructed qualified names of classes that cannot be found in their module. They are needed because Ray's copy
#: of ``Outer.Inner`` is just called ``Inner``.
_copies: WeakKeyDictionary[type, str] = WeakKeyDictionary()


class CommandCache:
    """``functools.lru_cache`` with results that commands store in the replicated state.

    Results for plain arguments are in ``entries``, and all objects of a class share them, as they share a global. Other
    arguments, such as ``self``, may be the state of an object. Their results are in the ``Record.caches`` of the object
    that was called. A result that no snapshot could hold is remembered only until the end of its command. If that
    shows only later, ``group_data.Writer.sweep`` drops it.
    """

    #: A hash of the function and of all that it uses, so that an upgrade keeps the results unless that was edited. It
    #: is None for a cache that a method has made, and empty for one that was sent by release 0.2.0 or earlier.
    version: bytes | None = b""
    #: How often ``cache_clear`` was called. Each object forgets its results when it next finds another number here.
    clears = 0
    #: Whether a sweep has dropped a result. The cache then stores no new ones, or it might fail every snapshot.
    was_swept = False
    __wrapped__: Callable[..., Any]

    def __init__(self, function: Callable[..., Any], maxsize: int | None = 128, typed: bool = False) -> None:
        functools.update_wrapper(self, function)
        self._parameters = maxsize, typed
        self.entries: OrderedDict[Any, Any] = OrderedDict()
        self._cached: Any = None
        self._command: CallContext | None = None

    def __reduce__(self) -> Any:
        """Leave out what ``reduce_cache`` adds: it is no part of the version of a class."""
        state = {name: value for name, value in vars(self).items() if name not in ("entries", "version", "clears")}
        return _new_cache, (), {**state, "_cached": None, "_command": None}

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Return the function's result, from the cache if it is there."""
        call = executing()
        (maxsize, typed) = self._parameters
        key: Any = (*args, ..., *chain.from_iterable(kwargs.items())) if kwargs else args  # As functools makes it.
        is_shared = _is_plain(key)
        if call is None or (self.version == b"" and not is_shared):
            return self._of_command()(*args, **kwargs)
        if typed:
            key += tuple(map(type, (*args, *kwargs.values())))
        elif len(key) == 1 and type(key[0]) in (int, str):
            key = key[0]
        entries = self.entries if is_shared or self.version is None else self._of_object(call)
        result = entries.get(key, _MISSING)
        if result is NotImplemented or (result is _MISSING and (self.was_swept or not call.effects.may_store())):
            return self._of_command()(*args, **kwargs)
        if result is _MISSING:
            result = self.__wrapped__(*args, **kwargs)
            is_plain = is_shared and type(result) in PLAIN_TYPES
            if is_plain or call.effects.can_snapshot(key):
                entries[key] = result if is_plain or call.effects.can_snapshot(result) else self._unstorable(result)
            while maxsize is not None and len(entries) > maxsize:  # A copy of a state may have added some.
                entries.popitem(last=False)
        elif call.effects.is_in_log:
            entries.move_to_end(key)
        return result

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else MethodType(self, instance)

    def _of_object(self, call: CallContext) -> OrderedDict[Any, Any]:
        caches = call.effects.caches(call.object_id)
        if caches.get((self.version, "clears"), 0) != self.clears:
            if not call.effects.may_store():
                return OrderedDict()
            caches[self.version] = OrderedDict()
            caches[self.version, "clears"] = self.clears
        entries: OrderedDict[Any, Any] = caches.setdefault(self.version, OrderedDict())
        return entries

    def _of_command(self) -> Any:
        command = executing()
        if self._cached is None or command is not self._command:
            self._cached = functools.lru_cache(*self._parameters)(self.__wrapped__)
            self._command = command
        return self._cached

    def _unstorable(self, result: Any) -> Any:
        """Warn that a result is not kept, and return the entry that says so."""
        text = (
            f"This function has a cache, but runs again in every call, since its {type(result).__name__} cannot be "
            f"pickled. If the result has to stay the same, cache picklable values from which to make it."
        )
        for code in islice(_codes_in(self.__wrapped__), 1):
            warnings.warn_explicit(text, RuntimeWarning, code.co_filename, code.co_firstlineno)
        return NotImplemented

    def cache_info(self) -> Any:
        """Return the size of the cache. Hits and misses are not counted, since most reads run on one replica only."""
        text = "cache_info() counts no hits or misses of earlier calls on a replica. Count them in an attribute."
        warnings.warn(text, RuntimeWarning, stacklevel=2)
        info = self._of_command().cache_info()
        call = executing()
        return info._replace(currsize=info.currsize + len(self.entries) + len(self._of_object(call) if call else ()))

    def cache_parameters(self) -> dict[str, Any]:
        """Return the arguments that were given to ``lru_cache``."""
        return {"maxsize": self._parameters[0], "typed": self._parameters[1]}

    def cache_clear(self) -> None:
        """Forget the shared results, and those of all objects."""
        self._cached = None
        if (call := executing()) is not None and call.effects.may_store():
            self.entries.clear()
            self.clears += self.version is not None
            self._of_object(call).clear()


def _is_plain(key: Any) -> bool:
    return all(map(_is_plain, key)) if type(key) is tuple else type(key) in PLAIN_TYPES or key is ...


@stored("new_cache")
def _new_cache() -> CommandCache:
    cache = CommandCache.__new__(CommandCache)
    cache.entries = OrderedDict()
    return cache


@stored("StateProperty")
class StateProperty(functools.cached_property[Any]):
    """A ``functools.cached_property`` whose value is part of the state, so that only commands store it."""

    def __reduce__(self) -> Any:
        return StateProperty, (self.func,), {"attrname": self.attrname}

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        effects = None if instance is None or (call := executing()) is None else call.effects
        if isinstance(effects, ReadOnlyEffects) and not effects.may_store():
            return self.func(instance)
        return super().__get__(instance, owner)


def replicable(member: Any) -> Any:
    """Return our replacement for an ``lru_cache`` or a ``cached_property``. Return any other value unchanged."""
    kind = type(member)
    if kind is LruCache:
        return CommandCache(member.__wrapped__, **member.cache_parameters())
    if kind is functools.cached_property:
        made = StateProperty(member.func)
        made.attrname = member.attrname
        return made
    return member


def reduce_cache(given: Any, *, is_state: bool) -> Any:
    """Return the ``__reduce__`` tuple for an ``lru_cache`` or a ``CommandCache``. Only state keeps its results."""
    cache = replicable(given)
    make, args, state = cache.__reduce__()
    if is_state:
        state["version"] = cache.version if cache is given else None
        state["clears"] = cache.clears
        state["entries"] = cache.entries if cache is given else OrderedDict(_entries_of(given))
    elif type(cache.__wrapped__) is FunctionType:
        state["version"] = hashlib.blake2b(b"".join(sorted(_Graph(cache.__wrapped__).reached_by(0)))).digest()[:16]
    return make, args, state


def _entries_of(cache: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the keys and results of Python's own ``lru_cache``, which shows them only to the garbage collector.

    If it has a ``maxsize``, it refers to each key and then its result, the oldest first. Else they are in its dict.
    """
    parts = gc.get_referents(cache)
    entries = next(each for each in reversed(parts) if type(each) is dict and each is not vars(cache))
    if cache.cache_parameters()["maxsize"] is not None:
        parts = [each for each in parts if type(each) is not type or not each.__name__.startswith("_lru_")]
        entries = dict(islice(zip(parts[::2], parts[1::2], strict=False), len(entries)))
    for key, result in entries.items():
        yield tuple(... if type(each) is object else each for each in key) if type(key) is tuple else key, result


def is_dispatcher(function: FunctionType) -> bool:
    """Return whether a function was made by ``functools.singledispatch``."""
    return function.__code__ is _dispatcher.__code__


def reduce_dispatcher(function: Any) -> tuple[Any, ...]:
    """Return the ``__reduce__`` tuple for a function made by ``functools.singledispatch``, without its cache."""
    return _new_dispatcher, (), dict(function.registry), None, None, _fill_dispatcher


@stored("new_dispatcher")
def _new_dispatcher() -> Any:
    return functools.singledispatch(len)  # Replaced by ``_fill_dispatcher``.


@stored("fill_dispatcher")
def _fill_dispatcher(dispatcher: Any, registry: dict[type, Callable[..., Any]]) -> None:
    for cls, function in registry.items():
        dispatcher.register(cls, function)
    functools.update_wrapper(dispatcher, registry[object])


class Version(NamedTuple):
    """Identifies a class and its code. It is equal in every process that has the same code."""

    id: bytes
    #: "module:Outer.Inner". Empty if the class cannot be found under that name, as when a function has defined it.
    full_name: str
    #: (full name, id) of each class that this class uses.
    uses: tuple[tuple[str, bytes], ...] = ()
    #: See ``fields_of``.
    fields: tuple[str, ...] = ()


#: For each class: the ``_methods`` that it had when its version was computed, and that version. For a class that was
#: unpickled, the methods are None, since its version never changes.
_versions: WeakKeyDictionary[Any, tuple[tuple[int, ...] | None, Version]] = WeakKeyDictionary()


def pin(module: str) -> None:
    """Send a module's top-level package by value from now on. Updating the package on a node then changes no object."""
    package = module.partition(".")[0]
    if package not in _pinned and package not in _NEVER_SENT and package not in sys.stdlib_module_names:
        _pinned.add(package)
        if not _by_value.get(package, True):
            del _by_value[package]


def ship_by_value(package: str) -> bool:
    """Return whether a top-level package is sent by value, and if so, register it with cloudpickle.

    A package is sent by value if it is not installed, or if ``pin`` was called for it.
    """
    if package not in _by_value:
        module = sys.modules.get(package)
        if module is None:
            return False
        file = getattr(module, "__file__", None) or next(iter(getattr(module, "__path__", ())), None)
        _by_value[package] = file is not None and (package in _pinned or not is_installed(file))
        if _by_value[package]:
            cloudpickle.register_pickle_by_value(module)
    return _by_value[package]


def is_installed(file: str) -> bool:
    """Return whether a file belongs to Python or to an installed package, in whichever folder it was installed."""
    path = Path(file)
    if not _SITES.isdisjoint(path.parts) or any(path.is_relative_to(folder) for folder in _INSTALLED):
        return True
    return any(part.name in _installed_in(part.parent) for part in (path, *path.parents))


@functools.cache
def _installed_in(folder: Path) -> frozenset[str]:
    """Return the files and folders that installers have put into a folder, as ``pip install --target`` does."""
    records = (record.read_text("utf-8", "replace") for record in folder.glob("*.dist-info/RECORD"))
    return frozenset(line.partition(",")[0].partition("/")[0] for record in records for line in record.splitlines())


def is_compiled(module: Any) -> bool:
    """Return whether a module is an extension module inside a package that is sent by value.

    Such a module cannot be pickled, so it is sent by name.
    """
    if not isinstance(module, str) or not _by_value.get(module.partition(".")[0]):
        return False
    return str(getattr(sys.modules.get(module), "__file__", "")).endswith((".so", ".pyd"))


def goes_by_value(code: Any) -> bool:
    """Return whether a class, function, module, TypeVar, or function with a cache is pickled by value."""
    module = code.__name__ if isinstance(code, ModuleType) else getattr(code, "__module__", None)
    if isinstance(module, str):
        ship_by_value(module.partition(".")[0])
        # Executors never import ``shipped``.
        if module in ("builtins", f"{PACKAGE}.api.shipped") or is_compiled(module):
            return False
        if isinstance(code, ModuleType) and code.__spec__ is None and sys.modules.get(module) is not code:
            return True  # It was unpickled, and is not this process's own module of that name.
    return pickles_by_value(code)


def found_at(module: object, qualname: str) -> Any:
    """Look up ``qualname`` in a module that is already imported. Return None if either does not exist."""
    found: Any = sys.modules.get(module) if isinstance(module, str) else None
    for name in qualname.split("."):
        found = getattr(found, name, None)
    return found


def version_of(code: Any) -> Version:
    """Return the version of a class or TypeVar that is sent by value."""
    known = _versions.get(code)
    if known is None or known[0] not in (None, _methods(code)):
        read_again(code)
        known = _versions[code]
    return known[1]


def read_again(code: Any) -> None:
    """Compute the version of a class again. ``version_of`` does so only if one of its methods was replaced."""
    _versions.pop(code, None)
    _compute_versions(code)


def set_version(code: Any, version: Version) -> None:
    """Record the version of an unpickled class. The version stays the same even if this process changes the class."""
    _versions[code] = None, version


def sent_version(code: Any) -> Version | None:
    """Return the version of a class that was unpickled, or None if this process defined the class itself."""
    methods, version = _versions.get(code, ((), None))
    return version if methods is None else None


def _methods(code: Any) -> tuple[int, ...]:
    """Return the identity of each method of a class, by which ``version_of`` notices that a method was replaced.

    Other attributes are left out, since they may change all the time, as counters do.
    """
    return tuple(
        identity(member) for member in getattr(code, "__dict__", {}).values() if identity(type(member)) in _CODE
    )


def _compute_versions(root: Any) -> None:
    """Compute the versions of a class and of all classes that it uses."""
    graph = _Graph(root)
    ids = {
        index: hashlib.blake2b(graph.tokens[index] + b"".join(sorted(graph.reached_by(index))), digest_size=16).digest()
        for index, vertex in enumerate(graph.vertices)
        if type(vertex) is not FunctionType
    }
    known = {index: _versions[graph.vertices[index]][1] for index in ids if graph.vertices[index] in _versions}
    # A class keeps the version that it already has.
    ids.update({index: version.id for index, version in known.items()})
    full_names = {index: _full_name_of(graph.vertices[index]) for index in ids}
    uses: dict[int, tuple[tuple[str, bytes], ...]] = {}  # Classes that reach one another share one tuple.
    for index, id_ in ids.items():
        if index in known:
            continue
        bits = graph.reach[index]
        if bits not in uses:
            uses[bits] = tuple(sorted((full_names[i], ids[i]) for i in ids if full_names[i] and bits >> i & 1))
        vertex = graph.vertices[index]
        _versions[vertex] = _methods(vertex), Version(id_, full_names[index], uses[bits], fields_of(vertex))


def fields_of(cls: Any) -> tuple[str, ...]:
    """Return the names of the attributes that make up a value of a class.

    These are the fields of a named tuple, the names in ``__slots__``, or the attributes that the class's own ``__eq__``
    is likely to compare. A class without ``__slots__`` that compares by identity has no fields.
    """
    if not issubclass(type(cls), type) or issubclass(cls, enum.Enum):
        return ()
    if issubclass(cls, tuple):
        return tuple(getattr(cls, "_fields", ()))
    members = {name: each for base in reversed(cls.__mro__) for name, each in without_additions(vars(base)).items()}
    slots = sorted(name for name, each in members.items() if type(each) is MemberDescriptorType and name[:2] != "__")
    compare = members["__eq__"]
    init = members["__init__"]
    if "__dataclass_fields__" in members and (slots or type(compare) is FunctionType):
        return tuple(field.name for field in dataclasses.fields(cls))
    if declared := members.get("__match_args__") if type(compare) is FunctionType else None:
        return tuple(declared)
    if slots or type(compare) is not FunctionType or type(init) is not FunctionType:
        return tuple(slots)
    return tuple(sorted({step.argval for step in dis.get_instructions(init) if step.opname == "STORE_ATTR"}))


class _Graph:
    """The classes and functions that one class uses, directly or indirectly, and that are sent by value.

    Each of them is a *vertex*, and has a *token*: the hash of its own content, in which other vertices appear only by
    name. A version is computed from the set of all tokens that a class reaches. So it does not depend on the order in
    which the vertices were found, nor on how many copies of a function Ray has made.
    """

    def __init__(self, root: Any) -> None:
        self.vertices = [root]
        self.tokens: list[bytes] = []
        #: For each vertex, the vertices that it reaches, as the bits of an int.
        self.reach: list[int] = []
        #: The modules that the vertices refer to by name, because they are not sent by value.
        self.installed: set[str] = set()
        indexes = {identity(root): 0}
        following: list[list[int]] = []
        for vertex in self.vertices:  # The loop appends to it.
            met: dict[int, Any] = {}
            instead = functools.partial(self._instead, met)
            parts = (digest(part, budget=_BUDGET, seed=0, instead=instead) for part in _content_of(vertex))
            self.tokens.append(b"".join(parts))
            for at, each in met.items():
                if at not in indexes:
                    indexes[at] = len(self.vertices)
                    self.vertices.append(each)
            following.append([indexes[at] for at in met])
            self.reach.append(1 << len(self.reach))
        while self._spread(following):
            pass

    def _instead(self, met: dict[int, Any], value: Any) -> list[Any] | None:
        """Return the values to hash in place of ``value``, or None to hash the value itself.

        A class or function that is sent by value is represented by its name, and is added to ``met``.
        """
        kind = type(value)
        if kind is FunctionType or issubclass(kind, (type, TypeVar)):
            if not goes_by_value(value):
                self.installed.add(value.__module__ or "")
                return None
            met[identity(value)] = value
            return [name_of(value)]
        if kind is ModuleType and not goes_by_value(value):
            self.installed.add(value.__name__)
        parts = _PARTS.get(identity(kind))
        return None if parts is None else parts(value)

    def _spread(self, following: list[list[int]]) -> bool:
        """Add to each vertex's ``reach`` that of its successors in ``following``. Return whether anything changed."""
        before = self.reach.copy()
        for index in reversed(range(len(following))):
            for each in following[index]:
                self.reach[index] |= self.reach[each]
        return self.reach != before

    def reached_by(self, index: int) -> set[bytes]:
        """Return the hashes of all classes and functions that the vertex ``index`` reaches, including its own hash."""
        return {token for token, bit in zip(self.tokens, f"{self.reach[index]:b}"[::-1], strict=False) if bit == "1"}


def sent_functions(cls: type) -> list[FunctionType]:
    """Return all functions that are sent by value with a class."""
    return [vertex for vertex in _Graph(cls).vertices if type(vertex) is FunctionType]


def required_packages(cls: type) -> set[str]:
    """Return the top-level packages that replicas must import to run a class, except this one."""
    modules = {cls.__module__}
    if goes_by_value(cls):
        graph = _Graph(cls)
        functions = (vertex for vertex in graph.vertices if type(vertex) is FunctionType)
        modules = graph.installed.union(*(imported_by(function.__code__) for function in functions))
    return {module.partition(".")[0] for module in modules} - {PACKAGE, ""}


def code_used_by(cls: type) -> list[Any]:
    """Return a class, and all classes and functions that it uses and that are sent by value."""
    return _Graph(cls).vertices


# The parts of a class or function that are hashed for its version.


def _content_of(vertex: Any) -> list[Any]:
    if type(vertex) is FunctionType:
        return [vertex.__qualname__, *_of_function(vertex)]
    if issubclass(type(vertex), TypeVar):
        return [
            name_of(vertex),
            vertex.__bound__,
            vertex.__constraints__,
            vertex.__covariant__,
            vertex.__contravariant__,
        ]
    members = {
        name: member for name, member in without_additions(vars(vertex)).items() if _is_content(vertex, name, member)
    }
    if HAS_LAZY_ANNOTATIONS:
        members = {name: member for name, member in members.items() if name not in OF_ANNOTATIONS}
        # Ray's copy of a class lacks annotations that nobody has read. A metaclass, such as pydantic's, has read them.
        if type(vertex) not in (type, abc.ABCMeta, enum.EnumMeta):
            members["__annotations__"] = annotations_of(vertex)
    if issubclass(vertex, enum.Enum):
        names = vertex.__members__
        members = {name: member for name, member in members.items() if name not in names and not _is_sunder(name)}
        members[""] = [(name, member._value_) for name, member in names.items()]
    for name in {name for member in members.values() for code in _codes_in(member) for name in changed_by(code)}:
        if name in members and identity(type(members[name])) not in _CODE:
            members[name] = type(members[name])
    return [
        name_of(vertex),
        type(vertex),
        vertex.__bases__,
        sorted(members),
        *(members[name] for name in sorted(members)),
    ]


def _is_content(cls: type, name: str, member: Any) -> bool:
    """Return whether an attribute of a class counts for its version. Bookkeeping by Python or a library does not."""
    if name.startswith("__") and name.endswith("__") and identity(type(member)) not in _CODE:
        return name in _DATA and bool(member)  # Python makes empty annotations when they are read.
    if type(member) in (MemberDescriptorType, GetSetDescriptorType) or name == "_abc_impl":
        return False
    inherited = [vars(base)[name] for base in cls.__bases__ if name in vars(base)]
    return not any(each is member or _is_same_constant(each, member) for each in inherited)  # Ray's copies omit these.


def _is_same_constant(one: Any, other: Any) -> bool:
    return identity(type(one)) in PLAIN and type(one) is type(other) and repr(one) == repr(other)


def _is_sunder(name: str) -> bool:
    """Return whether a name belongs to the machinery of Enum, which differs between a class and its copy."""
    return name[:1] == name[-1:] == "_" and name[1:2] != "_" and name != "_missing_"


def _of_function(function: FunctionType) -> list[Any]:
    if is_dispatcher(function):
        return [dict(function.registry)]  # type: ignore[attr-defined]
    code = function.__code__
    variables = variables_of(function)
    names = [name for each in nested_code(code) for name in each.co_names]
    changed = set(changed_by(code))
    used = {name: type(value) if name in changed else _used(value, names) for name, value in variables.globals.items()}
    return [code, variables.bound, sorted(vars(function).items()), *used.items()]


def _codes_in(member: Any) -> Iterator[CodeType]:
    parts = _PARTS.get(identity(type(member)), lambda function: [function])(member)
    return (part.__code__ for part in parts if type(part) is FunctionType)


def _used(value: Any, names: list[str], inside: tuple[int, ...] = ()) -> Any:
    """Return the value to hash for a global that a function uses.

    For a module that is sent by value, the result has only the module's attributes that appear in ``names``.
    """
    if type(value) is not ModuleType or not goes_by_value(value):
        return value
    if identity(value) in inside:  # Modules may import one another.
        return value.__name__
    there = [name for name in dict.fromkeys(names) if name in vars(value)]
    _used_names.setdefault(value, set()).update(there)
    return [(name, _used(vars(value)[name], names, (*inside, identity(value)))) for name in there]


def used_part(module: ModuleType) -> dict[str, Any]:
    """Return those attributes of ``module`` that are used by the code that is being sent.

    The other attributes are left out, because they may be unpicklable, such as a lock.
    """
    names = _used_names.get(module, vars(module).keys())
    return {name: value for name, value in vars(module).items() if name in names and name not in _OF_IMPORT}


def _of_code(code: CodeType) -> list[Any]:
    steps = code.co_code
    consts = own_constants(code)
    if PYTHON >= (3, 14):  # A docstring shifts the numbers of the other constants, so these count in the order of use.
        used = list(dis.get_instructions(code))
        steps = repr([(step.opcode, 0 if step.opcode in dis.hasconst else step.arg) for step in used]).encode()
        consts = tuple(step.argval for step in used if step.opcode in dis.hasconst)
    elif consts and type(consts[0]) is str and not code.co_name.startswith("<"):
        consts = (None, *consts[1:])  # The docstring.
    return [
        code.co_name,
        code.co_argcount,
        code.co_posonlyargcount,
        code.co_kwonlyargcount,
        code.co_flags & ~_HAS_DOCSTRING,
        steps,
        consts,
        code.co_names,
        code.co_varnames,
        code.co_freevars,
        code.co_cellvars,
        getattr(code, "co_exceptiontable", b""),
    ]


def _of_cell(cell: CellType) -> list[Any]:
    try:
        return [cell.cell_contents]
    except ValueError:  # Empty.
        return []


_PARTS_OF: dict[Any, Callable[[Any], list[Any]]] = {
    CodeType: _of_code,
    CellType: _of_cell,
    LruCache: lambda found: [found.__wrapped__, found.cache_parameters()],
    MappingProxyType: lambda proxy: [dict(proxy)],
    property: lambda found: [found.fget, found.fset, found.fdel],
    classmethod: lambda found: [found.__func__],
    staticmethod: lambda found: [found.__func__],
}
_PARTS = {identity(kind): parts for kind, parts in _PARTS_OF.items()}
_CODE = frozenset({identity(FunctionType), identity(property), identity(classmethod), identity(staticmethod)})


# Names of classes.


def _full_name_of(code: Any) -> str:
    """Return the ``Version.full_name`` of a class. Ray's copy of a class gets the name of the original."""
    module = code.__module__
    name = getattr(code, "__qualname__", code.__name__)
    found = found_at(module, name)
    if found is None and "<locals>" not in name and (module == "__main__" or module not in sys.modules):
        return "" if issubclass(type(code), TypeVar) else name_of(code)
    return f"{module}:{name}" if found is code else ""


def name_of(code: Any) -> str:
    """Return "module:Outer.Inner" for a class or function. The name of an enclosing function is left out."""
    if issubclass(type(code), TypeVar):
        return str(code.__name__)  # Its copies have another module.
    name = code.__qualname__
    if "." not in name and issubclass(type(code), type) and found_at(code.__module__, name) is None:
        if code not in _copies:
            _name_copies(code.__module__)
        name = _copies.get(code, name)
    return f"{code.__module__}:{name.rpartition('<locals>.')[2]}"


def _name_copies(module: str) -> None:
    """Reconstruct the qualified names of Ray's copies of a module's classes.

    Ray's copy of ``Outer.Inner`` is just called ``Inner``, so this looks for the class that has it as an attribute.
    """
    todo = [object]
    seen = {identity(object)}
    for base in todo:  # The loop appends to it.
        new = [each for each in type.__subclasses__(base) if identity(each) not in seen]
        seen.update(map(identity, new))
        todo.extend(new)
    # These are all classes of the process, and a metaclass may raise when it is asked for an attribute.
    classes = [each for each in todo if vars(type)["__dict__"].__get__(each).get("__module__") == module]
    outer: dict[int, type] = {}
    for each in classes:
        for name, inner in vars(each).items():
            if issubclass(type(inner), type) and name == inner.__name__ and inner is not each:
                outer[identity(inner)] = each
    for each in classes:
        names = [each.__qualname__]
        at = outer.get(identity(each))
        while at is not None and at.__qualname__ not in names:
            names.append(at.__qualname__)
            at = outer.get(identity(at))
        _copies[each] = ".".join(reversed(names))


PYTHON = sys.version_info[:2]


class OtherPython(LookupError):
    """Raised when stored code cannot be loaded because another version of Python has compiled it.

    For a class, ``full_name`` is its "module:Class".
    """

    def __init__(self, what: str, python: tuple[int, ...], full_name: str = "") -> None:
        super().__init__(
            f"the code of {what} is for Python {python[0]}.{python[1]}, and this is {PYTHON[0]}.{PYTHON[1]}: give the "
            f"object its class again, with concoord.upgrade, in a process that has imported that code"
        )
        self.full_name = full_name
