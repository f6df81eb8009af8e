"""Fingerprints: exact hashes of a call's arguments, used to check whether a later call has equal arguments.

Idempotency keys store these hashes, and so do objects for their constructors (``constructor_arguments``). Callers of
different releases compare them, so they must never change. An object is hashed as a list of *tokens* (byte strings) for
its class, its *parts* (what its pickle would contain) and its items. A class's ``TypeInfo`` has its token, and its
builtin ``container`` base, if any. A *plain* value is a number, string, bytes or None.

A retry may have rebuilt its arguments from JSON, as when a request was stored and parsed again. ``ignores_json_trip``
gives such a retry the same hash, by ignoring what that round trip changes in pydantic models, times and the like.
"""

from __future__ import annotations

import copy
import enum
import functools
from collections.abc import Callable
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from types import CodeType, FunctionType
from typing import Any, cast

import cloudpickle

from concoord_ray.interpreter.cpython.code_objects import parts_for_fingerprint
from concoord_ray.interpreter.cpython.variable_uses import NameUses
from concoord_ray.protocol.checksums import hash_tokens, strong_hash_of
from concoord_ray.protocol.commands import encode_plain
from concoord_ray.runtime.packages.class_names import name_of
from concoord_ray.runtime.pickling.class_versions.sent_by_value import goes_by_value
from concoord_ray.runtime.pickling.digests.array_and_table_parts import READERS, Items, counts_as, reader_of
from concoord_ray.runtime.pickling.ray_types.actor_handles import is_actor_handle
from concoord_ray.runtime.pickling.value_parts import (
    MAX_DEPTH,
    PLAIN,
    TOKEN_MARK,
    LongTexts,
    Substitute,
    TypeInfo,
    TypeInfos,
    cycle_token,
    describe_type,
    is_iterator,
    is_long_text,
    items_between,
    parts_of,
    plain_token,
)
from concoord_ray.runtime.ray_objects.ray_refs import is_ref_of_ray
from concoord_ray.runtime.references import Objects, Reference
from concoord_ray.runtime.safe_repr import identity, summary_of, type_name
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty, is_out_of_memory
from concoord_ray.runtime.started_iterators import reduce_iterator

#: The hash of an object in a cycle depends on the path within the cycle, so it is read once per path. A clique has
#: exponentially many paths, so the hasher raises NoFingerprint after this many repeated visits.
_MAX_REPEATS = 200_000
#: The hasher also raises once the repeated visits have read this many items.
_MAX_REPEATED_ITEMS = 5_000_000
#: The attributes in which pydantic 2 and 1 record which fields were set explicitly.
_FIELDS_SET = frozenset({"__pydantic_fields_set__", "__fields_set__"})
_UNROUNDED = Context(MAX_PREC, Emin=MIN_EMIN, Emax=MAX_EMAX, traps=[])
#: The readers for classes that JSON serializes as strings. A time's string has its offset, but not its zone's class.
_JSON_READERS: dict[str, Callable[[Any], list[Any]]] = {
    "datetime.datetime": lambda moment: [str(moment)],
    "datetime.time": lambda moment: [str(moment)],
    "uuid.UUID": lambda uuid: [str(uuid)],
    "decimal.Decimal": lambda number: [tuple(Decimal.normalize(number, _UNROUNDED).as_tuple())],
}
#: By identity: a container in a model's fields, and the result of ``_as_in_json`` for it.
_JsonForms = dict[int, tuple[Any, Any]]


class NoFingerprint(ValueError):
    """A value is nested too deeply, has too many cycles, or has a part that cannot be read."""


def fingerprint(value: Any, substitute: Substitute) -> bytes:
    """Return the hash of a call's arguments for an idempotency key. Raises NoFingerprint.

    ``substitute`` may return the values to hash in place of an object. For a class it returns one value: the name.
    """

    def name_class(cls: type) -> str:
        (name,) = substitute(cls) or (cls.__name__,)
        return qualified_name(cls) if name == cls.__name__ else str(name)

    return ExactHasher(name_class, substitute=substitute, ignores_json_trip=True).hashed([value])


def fingerprint_of_arguments(arguments: Any, local: Objects) -> bytes:
    """Return the ``fingerprint`` of a call's arguments, in which handles and the ``local`` objects count by id."""
    return fingerprint(arguments, functools.partial(_stand_in_for, local))


def _stand_in_for(local: Objects, value: Any) -> list[Any] | None:
    """Return a process-independent substitute for a handle or a class in a fingerprint, or None for any other value.

    A handle becomes its object's id, without the ensemble's id, which changes in a recovery. The calling object (in
    ``local``, by identity) is sent as its handle, and so becomes its id too. A class becomes its name. But each value's
    class is hashed as well, and a handle's class depends on where it is held, so all handle classes become "handle".
    """
    if isinstance(value, type):
        is_local = any(info.class_name == value.__name__ for _, info in local.values())
        return ["handle" if is_local or issubclass(value, Reference) or is_actor_handle(value) else value.__name__]
    if is_actor_handle(type(value)) or is_ref_of_ray(type(value)):
        return [repr(value)]  # It contains Ray's id.
    if identity(value) in local:
        _, info = local[identity(value)]
        return [info.target]
    if isinstance(value, Reference):
        _, object_id = value.concoord_reference()
        return [object_id]
    return None


def qualified_name(cls: type) -> str:
    """Return "module.Outer.Inner" for a class, which is the same in every process of a program."""
    module = str(cls.__module__).replace("__mp_main__", "__main__")  # A script has that name in multiprocessing.
    in_module = name_of(cls).partition(":")[2] if goes_by_value(cls) else cls.__qualname__
    return f"{module}.{in_module}"


class ExactHasher:
    """Hashes an entire value, however large. As with ``==``, the order of a dict's items is ignored."""

    def __init__(
        self,
        name_class: Callable[[type], str],
        *,
        substitute: Substitute | None = None,
        normalize: Callable[[Any], Any] | None = None,
        ignores_json_trip: bool = False,
    ) -> None:
        """Prepare to hash one value. ``name_class`` returns the name that represents a class.

        ``normalize`` may replace each value, at any depth. ``substitute`` may replace the parts of an object, whose
        class still counts. With ``ignores_json_trip``, a value keeps its hash after a round trip through JSON.
        """
        self._name_class = name_class
        self._substitute = substitute
        self._normalize = normalize
        self._ignores_json_trip = ignores_json_trip
        self._types = TypeInfos(self._describe)
        #: The nesting level of each object on the current path, by identity.
        self._on_path: dict[int, int] = {}
        #: (object, hash) for each object that was read, by its identity. The hash is None if the object leads to a
        #: cycle, since it then depends on the path. The object is stored so that its identity cannot be reused.
        self._visited: dict[int, tuple[Any, bytes | None]] = {}
        #: The hashes of cyclic objects whose cycles do not pass through an ancestor. Such a hash can be reused while no
        #: object is being revisited, since no part of its cycles is then on the current path.
        self._closed: dict[int, bytes] = {}
        self._n_open_repeats = 0  # How many objects on the current path are being revisited.
        #: The outermost nesting level that a back reference from the current object has reached.
        self._lowest_level = MAX_DEPTH
        self._json_forms: _JsonForms = {}  # The memo for ``ignores_json_trip``.
        self._n_cycles = 0  # The back references so far. If it grows while an object is read, that leads to a cycle.
        self._n_repeats = 0  # The revisits so far. They are limited, since a clique has exponentially many paths.
        self._n_repeated_items = 0  # The items that those revisits have read, which are limited too.
        self._texts = LongTexts(strong_hash_of)  # Memoizes the hashes of long strings.

    def hashed(self, value: Any) -> bytes:
        """Return the hash of a value, or its encoding if it is short and plain. Raises NoFingerprint.

        This is a depth-first walk with memoization. A reference to an ancestor is hashed as its distance up the path.
        The hash of an object that reaches a cycle therefore depends on the path, and is reused only if its cycles are
        self-contained (``_closed``). Other such objects are reread on each visit, up to a limit.
        """
        if self._normalize is not None:
            value = self._normalize(value)
        if identity(type(value)) in PLAIN:
            return cast("bytes", self._texts.shortened(value)) if is_long_text(value) else plain_token(value)
        key = identity(value)
        if key in self._visited:
            _, known_hash = self._visited[key]
            if known_hash is not None:
                return known_hash
            if key in self._closed and not self._n_open_repeats:  # In a revisit, the path may be inside its cycles.
                self._n_cycles += 1  # Its ancestors lead to a cycle too.
                return self._closed[key]
            self._n_repeats += 1
        if self._n_repeats > _MAX_REPEATS or self._n_repeated_items > _MAX_REPEATED_ITEMS:
            raise NoFingerprint("they have too many cycles")
        depth = len(self._on_path)
        if depth == MAX_DEPTH:
            raise NoFingerprint(f"they are nested about {MAX_DEPTH} levels deep, or more")

        if key in self._on_path:
            self._n_cycles += 1
            self._lowest_level = min(self._lowest_level, self._on_path[key])
            return _joined([cycle_token(depth - self._on_path[key])])

        cycles_before = self._n_cycles
        lowest_before = self._lowest_level
        is_repeat = key in self._visited
        self._on_path[key] = self._lowest_level = depth
        self._n_open_repeats += is_repeat
        tokens = self._tokens(value)
        self._n_open_repeats -= is_repeat
        self._n_repeated_items += len(tokens) if is_repeat else 0
        del self._on_path[key]

        value_hash = _joined(tokens)
        has_cycles = self._n_cycles > cycles_before
        self._visited[key] = value, None if has_cycles else value_hash
        if has_cycles and self._lowest_level == depth:  # No back reference has pointed above this object.
            self._closed[key] = value_hash
        self._lowest_level = min(self._lowest_level, lowest_before)
        return value_hash

    def _tokens(self, value: Any) -> list[bytes]:
        """Return the tokens to hash for an object: those of its class, its parts and its items."""
        # The ``_substitute`` hook may supply other parts, such as only the target's id for a handle, whose remaining
        # contents differ between processes.
        info = self._types.of(type(value))
        if self._substitute is not None and not isinstance(value, type):
            replacement = self._substitute(value)
            if replacement is not None:
                return [info.token, *self._item_tokens(list, replacement)]
        tokens = [info.token]
        if not info.has_only_items:  # A builtin container has no parts, but a subclass may have attributes.
            tokens += self._item_tokens(list, self._parts(value, info))
        if info.container is not None:
            tokens += self._item_tokens(info.container, value)
        return tokens

    def _item_tokens(self, container: Any, value: Any) -> list[bytes]:
        """Return the number of a container's items, and their hashes. ``container`` is its ``TypeInfo.container``."""
        if container is set or container is frozenset:
            hashes = sorted(map(self.hashed, container.__iter__(value)))
        elif container is dict:
            hashes = sorted(self.hashed(key) + self.hashed(item) for key, item in dict.items(value))
        else:
            hashes = list(map(self.hashed, items_between(container, value, 0, container.__len__(value))))
        return [encode_plain(len(hashes)), *hashes]

    def _parts(self, value: Any, info: TypeInfo) -> list[Any]:
        """Return ``parts_of`` an object, with all items of an array, and with the code of an anonymous function."""
        cls = type(value)
        try:
            if issubclass(cls, type):
                return [self._name_class(counts_as(value)), value.__name__]
            if cls is CodeType:
                return parts_for_fingerprint(value)
            parts = parts_of(value, info, self._select_attributes)
            if cls is FunctionType and not _is_known_by_name(value):  # Different lambdas or closures may share a name.
                parts += _code_and_variables(value)
            return [  # ``Items`` is an array's lazy sequence of items. Read all of it.
                [part.size, part.cut(0, part.size, strong_hash_of)] if type(part) is Items else part for part in parts
            ]
        except Exception as error:  # User code may raise anything.
            if is_out_of_memory(error):
                raise
            raise NoFingerprint(f"reading a {type_name(cls)} has raised {summary_of(error)}") from error

    def _describe(self, cls: type) -> TypeInfo:
        """Return how to decompose instances of a class, covering all data that would be sent with an argument."""
        read = reader_of(cls, READERS)  # Arrays and tables have readers, since their pickles expose memory layout.
        if self._ignores_json_trip:
            read = _JSON_READERS.get(type_name(cls), read)  # Hash times, UUIDs and decimals by what JSON preserves.
        info = describe_type(cls, self._name_class(counts_as(cls)), read)  # A ``RangeIndex`` counts as an ``Index``.

        def reduce(value: Any) -> Any:
            """Read all that is sent: the items of an iterator, and what needs cloudpickle, like ``dict.keys()``."""
            if is_iterator(cls):
                return reduce_iterator(value)
            return cloudpickle.Pickler.dispatch_table.get(cls, info.reduce)(value)

        return info._replace(reduce=reduce)

    def _select_attributes(self, value: Any, info: TypeInfo, attributes: dict[str, Any]) -> dict[str, Any]:
        """Return the attributes to hash: all but cached values and, optionally, what a JSON round trip would change."""
        is_model = not _FIELDS_SET.isdisjoint(attributes) and type(attributes.get("__dict__")) is dict  # Of pydantic.
        if is_model and self._ignores_json_trip:
            # A model parsed from JSON has all its fields marked as set, including those that were at their defaults.
            attributes = {name: attribute for name, attribute in attributes.items() if name not in _FIELDS_SET}
            attributes["__dict__"] = _as_in_json(attributes["__dict__"], self._json_forms)
        return {
            name: attribute
            for name, attribute in list(attributes.items())  # A cached property counts if it was assigned or mutated.
            if not (name in info.cached and self._is_mere_cache(value, name, attribute))
        }

    def _is_mere_cache(self, value: Any, name: str, stored: Any) -> bool:
        """Return whether recomputing a cached property yields its stored value, so it was not assigned or mutated."""
        compute = getattr(getattr(type(value), name, None), "func", None)
        if compute is None:  # The hash that attrs stores.
            return True
        return self.hashed([stored]) == self.hashed(call_or_empty(lambda: [compute(copy.copy(value))]))


def _joined(tokens: list[bytes]) -> bytes:
    return TOKEN_MARK + b"#" + hash_tokens(tokens)


def _as_in_json(value: Any, known: _JsonForms) -> Any:
    """Normalize a pydantic model's fields (1.0 to 1, ``Kind.A`` to "a"), so that a JSON round trip keeps their hash.

    pydantic coerces values parsed from JSON, but not defaults. ``known`` memoizes the converted containers.
    """
    if type(value) in (dict, list, tuple):
        if identity(value) not in known:
            known[identity(value)] = value, value  # Stops the recursion in a cycle.
            if type(value) is dict:
                known[identity(value)] = value, {key: _as_in_json(item, known) for key, item in value.items()}
            else:
                known[identity(value)] = value, type(value)([_as_in_json(item, known) for item in value])
        _, converted = known[identity(value)]
        return converted
    if isinstance(value, enum.Enum) and isinstance(value, (str, int)):
        return value._value_
    return int(value) if type(value) is float and value.is_integer() else value


def _is_known_by_name(function: FunctionType) -> bool:
    """Return False for a lambda or a local function, and for a wrapper that has taken the name of what it wraps."""
    if "<" in function.__qualname__:
        return False
    return not (function.__closure__ and goes_by_value(function))


def _code_and_variables(function: FunctionType) -> list[Any]:
    """Return a function's code, and all values that are sent with it."""
    namespace = function.__globals__ if goes_by_value(function) else {}
    used = {
        name: namespace[name]
        for name in NameUses(function.__code__).loaded_globals(in_class_bodies=True)
        if name in namespace
    }
    return [function.__code__, function.__defaults__, function.__kwdefaults__, function.__closure__, used]
