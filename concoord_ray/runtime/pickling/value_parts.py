"""Decompose a value into *parts* for hashing. Pickles cannot be hashed, since equal values may pickle differently.

``parts_of`` defines the rule: an object consists of everything that its pickle would contain, with two exceptions.
Cached properties are excluded. And an array, table or tensor consists of its items and labels, regardless of memory
layout (``array_and_table_parts``). The only user code that runs is what pickle would call, such as ``__getstate__``.

The hashes that follow this rule differ in which error they must avoid:

- ``state_digests`` and ``result_digests`` compare replicas. They must never report equal values as different, since the
  object would be repaired or quarantined. So they omit whatever they cannot read, or a snapshot does not preserve
  exactly.
- ``fingerprints`` deduplicates calls. It must never report different arguments as equal, since a call would be dropped.
  So it omits only what ``==`` also ignores, and raises if it cannot read something.

Ensembles store fingerprints, so a change to this module must not change any value's parts, or their order.
"""

from __future__ import annotations

import copyreg
import enum
import functools
import io
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from itertools import chain, compress, islice
from operator import length_hint, methodcaller
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from concoord_ray.interpreter.cpython.object_fields import has_no_c_fields
from concoord_ray.protocol.commands import PLAIN_TYPES, encode_plain
from concoord_ray.runtime import random_generators
from concoord_ray.runtime.pickling.cloudpickle_private import slot_names
from concoord_ray.runtime.safe_repr import identity, type_name

#: The identities of ``PLAIN_TYPES``. Looking up a user's class itself in a set would run its metaclass's ``__hash__``.
PLAIN = frozenset(map(identity, PLAIN_TYPES))
#: The first byte of each token that is not MessagePack. No MessagePack value begins with this byte.
TOKEN_MARK = b"\xc1"
#: No hash looks into objects that are nested more deeply.
MAX_DEPTH = 100
#: A dict or deque with more items than this is read backwards from its newest item, and only this many are sampled
#: from. Reaching the sample means iterating over the preceding items. That updates their reference counts, which
#: triggers copy-on-write of pages shared with the standby process. With a million items, all calls would pause for a
#: second.
MAX_SCAN_ITEMS = 10_000
#: Thousands of values may share one string or row. Up to these lengths, rereading it is faster than memoizing it.
SHORT_TEXT = 1000
SHORT_ROW = 64

#: For each container class, by identity: the builtin class whose methods read its items.
_CONTAINERS: dict[int, type] = {
    **{identity(cls): cls for cls in (list, tuple, deque, dict, OrderedDict, set, frozenset)},
    identity(Counter): dict,
    identity(defaultdict): dict,
}
#: The pickled state of these types ends with None until something reads their ``__dict__``, as a snapshot does.
_WITH_LAZY_DICT = functools.partial, io.BytesIO, io.StringIO
#: A class that defines one of these members customizes how its instances are pickled.
_PICKLING_HOOKS = frozenset(
    {"__reduce__", "__reduce_ex__", "__getstate__", "__getnewargs__", "__getnewargs_ex__", "__getattribute__"}
    | {"__slots__"}
)

#: Returns the hash of a buffer: ``checksum_of`` or ``strong_hash_of``.
Hash = Callable[[Any], bytes]
#: Returns the parts of a value that is not read through its pickle, such as an array.
Reader = Callable[[Any], "list[Any]"]
#: Returns the values to hash in place of an object, or None to hash the object itself.
Substitute = Callable[[Any], "list[Any] | None"]


class TypeInfo(NamedTuple):
    """How to decompose the instances of one class."""

    #: The bytes that represent the class in a hash.
    token: bytes
    #: The name of the nearest base that is a container, or defines ``__reduce__``.
    pickled_by: str
    #: The builtin class whose methods read the items, bypassing a subclass's overrides. None if not a container.
    container: Any
    #: Whether an instance has only items and no attributes: true for list, false for a subclass of list.
    has_only_items: bool
    #: Whether an instance's entire state is its ``__dict__``, which ``vars`` reads much faster than ``parts_of``.
    has_only_dict: bool
    reduce: Callable[[Any], Any]
    read: Reader | None
    #: The names of cached properties, and of the hash that attrs caches. These are not replicated state: a read may
    #: have stored a value on a single replica.
    cached: frozenset[str]


def describe_type(cls: type, name: str, read: Reader | None = None) -> TypeInfo:
    """Return how to decompose instances of a class. ``name`` represents it in hashes, and ``read`` replaces pickle."""
    reduce: Callable[[Any], Any]
    if is_iterator(cls):
        # A restored iterator may have a different class and only the remaining items, so all iterators hash alike.
        name = "iterator"
        reduce = _reduce_to_nothing
    else:
        registered = {identity(kind): reducer for kind, reducer in copyreg.dispatch_table.items()}
        # A snapshot gives some types an empty ``__dict__`` as a side effect, which must not change their hash.
        by_method = _reduce_without_empty_dict if issubclass(cls, _WITH_LAZY_DICT) else _reduce_by_method
        reduce = registered.get(identity(cls), by_method)  # By identity, so that no metaclass's ``__hash__`` runs.
    base = _pickling_base(cls)  # The nearest base that is a container or has a ``__reduce__``.
    # A reader ignores attributes, so the hundreds of members of an array's or a table's class need no search.
    cached = set() if read else members_of_type(cls, lambda kind: issubclass(kind, functools.cached_property))
    return TypeInfo(
        token=TOKEN_MARK + encode_plain(name),
        pickled_by=type_name(base),
        container=_CONTAINERS.get(identity(base)),
        has_only_items=False,  # It is true only for the exact builtin containers, which ``_BUILTIN_INFOS`` overrides.
        has_only_dict=read is None and consists_of_dict(cls),
        reduce=reduce,
        read=read,
        cached=frozenset({*cached, "_attrs_cached_hash"}),  # Not hashed: a read may fill these on a single replica.
    )


def members_of_type(cls: type, is_wanted: Callable[[type], object]) -> set[str]:
    """Return the names of the members of a class and its bases whose type ``is_wanted``. Each type is tested once."""
    namespaces = list(map(vars, cls.__mro__[:-1]))  # The last is ``object``.
    kinds = [kind for namespace in namespaces for kind in map(type, namespace.values())]
    wanted = {key for key, kind in dict(zip(map(identity, kinds), kinds, strict=True)).items() if is_wanted(kind)}
    return set(compress(chain(*namespaces), map(wanted.__contains__, map(identity, kinds)))) if wanted else set()


def consists_of_dict(cls: type) -> bool:
    """Return whether the ``__dict__`` of an instance is all that ``parts_of`` would find."""
    bases = cls.__mro__[:-1]
    is_written_in_python = type(cls) is type and has_no_c_fields(cls)
    if not (is_written_in_python and bases and cls.__dictoffset__):
        return False
    # Some classes of these two packages have a custom reader, or internal caches.
    if cls in copyreg.dispatch_table or type_name(cls).startswith(("pandas.", "concoord_ray.")):
        return False
    return all(_PICKLING_HOOKS.isdisjoint(vars(base)) for base in bases)


def pickles_its_attributes(cls: type) -> bool:
    """Return whether no base of a class customizes its pickle, except as a frozen dataclass with slots does."""
    hooks = _PICKLING_HOOKS - {"__slots__"}
    members = (vars(base)[name] for base in cls.__mro__[:-1] for name in hooks.intersection(vars(base)))
    is_generated = all(type(member) is FunctionType and member.__module__ == "dataclasses" for member in members)
    return is_generated and cls not in copyreg.dispatch_table


def is_iterator(cls: type) -> bool:
    """Return whether a class is one of Python's built-in iterators."""
    return hasattr(cls, "__next__") and cls.__module__ in ("builtins", "itertools", "_collections")


def _reduce_to_nothing(_: Any) -> str:
    return ""


_reduce_by_method: Callable[[Any], Any] = methodcaller("__reduce_ex__", 4)


def _reduce_without_empty_dict(value: Any) -> Any:
    reduced = _reduce_by_method(value)
    state = reduced[2] if type(reduced) is tuple and len(reduced) > 2 else None
    if type(state) is tuple and state and type(state[-1]) is dict and not state[-1]:
        return *reduced[:2], (*state[:-1], None), *reduced[3:]
    return reduced


def _pickling_base(cls: type) -> type:
    """Return the nearest base that determines how a class is pickled: a container, or a class with ``__reduce__``."""
    # A subclass of set counts as a set even if it has a ``__reduce__``, which would list the members in any order.
    for set_type in (set, frozenset):
        if issubclass(cls, set_type):
            return set_type
    return next(
        base
        for base in cls.__mro__
        if identity(base) in _CONTAINERS or "__reduce__" in vars(base) or "__reduce_ex__" in vars(base)
    )


_BUILTIN_INFOS = {
    identity(cls): describe_type(cls, cls.__name__)._replace(has_only_items=True)
    for cls in (list, tuple, dict, set, frozenset)
}


class TypeInfos:
    """A per-hasher cache of ``TypeInfo``s. It is keyed by identity, so it must not outlive the values being hashed."""

    def __init__(self, describe: Callable[[type], TypeInfo]) -> None:
        self._describe = describe
        self._by_identity = _BUILTIN_INFOS.copy()

    def of(self, cls: type) -> TypeInfo:
        """Return the ``TypeInfo`` of a class."""
        info = self._by_identity.get(identity(cls))
        if info is None:
            info = self._by_identity[identity(cls)] = self._describe(cls)
        return info


# The parts of an object.

#: Given an object, its ``TypeInfo`` and a dict of its attributes, returns the attributes to hash.
SelectAttributes = Callable[[Any, TypeInfo, "dict[str, Any]"], "dict[str, Any]"]


def without_caches(_: Any, info: TypeInfo, attributes: dict[str, Any]) -> dict[str, Any]:
    """Return an object's attributes without the stored values of its cached properties."""
    if info.cached.isdisjoint(attributes):
        return attributes
    return {name: attribute for name, attribute in attributes.items() if name not in info.cached}


def parts_of(value: Any, info: TypeInfo, select: SelectAttributes = without_caches) -> list[Any]:
    """Return an object's parts, with the attributes that ``select`` picks, but without a container's items."""
    name = name_parts(value)  # Classes, functions, modules and the like are hashed by name.
    if name is not None:
        return name
    if info.read is not None:  # A custom reader, as for an array.
        return info.read(value)
    if info.container is not None:  # The hasher reads the items. The setting is ``maxlen`` or ``default_factory``.
        return [_container_setting(value), *_attribute_parts(value, info, _container_state(value), select)]
    return parts_of_reduction(value, info, info.reduce(value), select)  # This raises if pickle would.


def is_read_by_reduction(value: Any, info: TypeInfo) -> bool:
    """Return whether ``parts_of`` uses ``parts_of_reduction`` for all instances of this value's class."""
    may_have_name = type(value).__name__ in random_generators.TYPE_NAMES or name_parts(value) is not None
    return info.read is None and info.container is None and not may_have_name


def parts_of_reduction(value: Any, info: TypeInfo, reduced: Any, select: SelectAttributes) -> list[Any]:
    """Return the parts of an object, given the result of its ``__reduce__``."""
    if isinstance(reduced, str):  # The name of a global.
        return [getattr(value, "__module__", None), reduced]
    arguments, state, list_items, dict_items = split_reduction(reduced)
    items = []
    if list_items is not None or dict_items is not None:
        items.append([list(list_items or ()), list(dict_items or ())])
    # This number encodes where the attributes begin, so that an argument is never mistaken for an item or attribute.
    layout = 2 * len(arguments) + len(items)
    return [layout, *arguments, *items, *_attribute_parts(value, info, state, select)]


def name_parts(value: Any) -> list[Any] | None:
    """Return the parts of a value that is hashed by name, or None for any other value.

    Classes, functions, modules, enum members and library-wide random generators are hashed by name.
    """
    cls = type(value)
    if issubclass(cls, type):
        return [type_name(value)]
    if issubclass(cls, FunctionType):
        return [value.__module__, value.__qualname__]
    if issubclass(cls, ModuleType):
        return [value.__name__]
    if issubclass(cls, enum.Enum):
        return [value._name_ or value._value_]  # A combination of flags may have no name.
    if cls.__name__ in random_generators.TYPE_NAMES and (location := random_generators.location_of(value)):
        return [location]
    return None


def split_reduction(reduced: tuple[Any, ...]) -> tuple[tuple[Any, ...], Any, Any, Any]:
    """Return (arguments, state, items of a list, items of a dict) from a ``__reduce__`` tuple.

    The arguments begin with the reduction's callable, unless that is just the ``__new__`` of the value's class.
    """
    padded: tuple[Any, ...] = (*reduced, None, None, None)
    function, args, state, list_items, dict_items = padded[:5]
    arguments = args[1:] if function is copyreg.__newobj__ else (function, *args)  # type: ignore[attr-defined]
    return arguments, state, list_items, dict_items


def has_slot_values(state: Any) -> bool:
    """Return whether a pickled state is the pair of an object's ``__dict__`` and the values of its slots."""
    return type(state) is tuple and len(state) == 2 and type(state[1]) is dict


def is_attribute_dict(state: Any) -> bool:
    """Return whether a pickled state is a dict of attributes by name."""
    return type(state) is dict and all(type(name) is str for name in state)


def _attribute_parts(value: Any, info: TypeInfo, state: Any, select: SelectAttributes) -> list[Any]:
    """Return the parts of a pickled state: one string with the sorted attribute names, followed by their values."""
    if state is None:
        return [""]
    if has_slot_values(state):
        in_dict, in_slots = state
        return _attribute_parts(value, info, in_dict, select) + _attribute_parts(value, info, in_slots, select)
    if not is_attribute_dict(state):
        return [None, state]  # A custom state is one part. None distinguishes it from a string of names.

    attributes = select(value, info, state)  # The hasher's filter, which by default drops cached properties.
    if type(attributes.get("__dict__")) is dict:  # pydantic keeps a model's fields one level down.
        others = {name: attribute for name, attribute in attributes.items() if name != "__dict__"}
        return _attribute_parts(value, info, (attributes["__dict__"], others), select)
    names = sorted(attributes)
    if "_cache" in attributes and type_name(type(value)).startswith("pandas."):  # pandas's cached properties.
        names.remove("_cache")
    return [repr(names), *map(attributes.__getitem__, names)] if names else [""]


def _container_setting(container: Any) -> Any:
    """Return a container's ``maxlen`` or ``default_factory``, or None if it has neither."""
    if issubclass(type(container), deque):
        return container.maxlen
    return container.default_factory if issubclass(type(container), defaultdict) else None


def _container_state(value: Any) -> Any:
    """Return the attributes of a container, as ``__getstate__`` does, which ``object`` lacks in Python 3.10."""
    if hasattr(type(value), "__getstate__"):
        return value.__getstate__()
    slots = {name: getattr(value, name) for name in slot_names(type(value)) if hasattr(value, name)}
    return getattr(value, "__dict__", None), slots


# The items of a container, and plain values.


def items_between(container: Any, value: Any, start: int, stop: int) -> list[Any]:
    """Return a value's items between two indexes, read through its builtin base class ``container`` (not a set).

    The result for a dict has each key followed by its value. A dict or deque has no random access, so if it has more
    than ``MAX_SCAN_ITEMS`` items, only the newest are sampled: index 0 is then the newest item.
    """
    if container is list or container is tuple:
        return list(container.__getitem__(value, slice(start, stop)))
    is_large = container.__len__(value) > MAX_SCAN_ITEMS
    if container is deque:
        return list(islice(deque.__reversed__(value) if is_large else deque.__iter__(value), start, stop))
    pairs = container.items(value)
    return list(chain.from_iterable(islice(reversed(pairs) if is_large else pairs, start, stop)))


def are_plain(values: Iterable[Any]) -> bool:
    """Return whether all values are of ``PLAIN_TYPES``, without running Python code for each."""
    return PLAIN.issuperset(map(identity, map(type, values)))


def are_short_and_plain(values: Collection[Any]) -> bool:
    """Return whether all values are of ``PLAIN_TYPES``, and none is a long string or bytes."""
    return are_plain(values) and max(map(length_hint, values), default=0) <= SHORT_TEXT


def is_long_text(value: Any) -> bool:
    """Return whether a value is a ``str`` or ``bytes`` that is longer than ``SHORT_TEXT``."""
    return (type(value) is str or type(value) is bytes) and len(value) > SHORT_TEXT


class LongTexts:
    """Memoizes the hashes of long strings and bytes, which many values may share."""

    def __init__(self, hash_of: Hash) -> None:
        self._hash_of = hash_of
        #: (text, hash) by identity. Holding the text prevents reuse of its identity.
        self._hashes: dict[int, tuple[Any, bytes]] = {}

    def shortened(self, value: Any) -> Any:
        """Return the hash of a long text, and any other value as it is."""
        if not is_long_text(value):
            return value
        if identity(value) not in self._hashes:
            self._hashes[identity(value)] = value, TOKEN_MARK + b"t" + self._hash_of(plain_token(value))
        _, text_hash = self._hashes[identity(value)]
        return text_hash


def plain_token(value: Any) -> bytes:
    """Return the bytes to hash for a value whose type is in ``PLAIN_TYPES``."""
    try:
        return encode_plain(value)
    except OverflowError:  # An int of more than 64 bits.
        return TOKEN_MARK + b"i" + encode_plain(value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True))
    except UnicodeEncodeError:  # A lone surrogate.
        return TOKEN_MARK + b"s" + encode_plain(value.encode("utf-8", "surrogatepass"))


def cycle_token(levels_up: int) -> bytes:
    """Return the bytes to hash for a back reference to the enclosing object that is ``levels_up`` levels out."""
    return TOKEN_MARK + b"^" + encode_plain(levels_up)
