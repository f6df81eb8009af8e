"""Stable hashes with which a later run of a ``durable_map`` job recognizes the same items and the same function.

An item's *label* is the item itself or the user's key for it, and the label's hash is its *key*. Its *digest* hashes
its contents, to detect changes. A value is *plain* if it can be compared across processes: numbers, strings,
containers, dataclasses and so on. *Data* means the arrays, models and non-dict mappings among a function's bound
arguments. The function's *signature* hashes only their plain parts. ``ExactHasher`` hashes an object graph by value.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import datetime as dt
import functools
import inspect
import logging
import marshal
import math
import pickle
import re
import reprlib
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from enum import Enum
from numbers import Integral, Number
from pathlib import PurePath
from types import MappingProxyType, SimpleNamespace
from typing import Any
from uuid import UUID

from ray.actor import ActorHandle, ActorMethod

from concoord_ray.api.durable_map.map_workers import DIGEST_BYTES, classes_of_script
from concoord_ray.api.shipped import MultiLock
from concoord_ray.client.handle_base import HandleBase
from concoord_ray.on_ray.caller.methods import Method
from concoord_ray.on_ray.caller.object_proxy import is_proxy
from concoord_ray.protocol.checksums import hash_tokens, strong_hash_of
from concoord_ray.runtime.packages.installed import is_installed
from concoord_ray.runtime.packages.pinned import NEVER_SENT
from concoord_ray.runtime.pickling.interface.digests import (
    ExactHasher,
    NoFingerprint,
    is_array_or_table,
    qualified_name,
)

#: A hasher retains every value that it has seen, so it is replaced after this many items.
_ITEMS_PER_HASHER = 1000
#: The plain types that are compared by their ``str``.
_KNOWN_BY_TEXT = (str, Number, PurePath, UUID, range, dt.date, dt.time, dt.timedelta)
#: A placeholder for a value such as a client, which may differ between two equivalent runs.
NOT_PLAIN = "<not plain>"
#: The modules whose mappings, such as ``os.environ``, differ in each process.
_OF_PROCESS = ("os", "multiprocessing.managers")
#: A digest is a hash of the item's value followed by a hash of its pickle. Zeros mark a missing hash.
_HASH_BYTES = DIGEST_BYTES // 2
_NO_HASH = bytes(_HASH_BYTES)
#: An item that is not plain is not pickled. This prefix marks a hash of its data in place of the hash of its pickle.
_OF_DATA = bytes(_HASH_BYTES // 2)
#: Later versions of ``marshal`` also write which values are shared or interned, and equal items may differ in that.
_MARSHAL_VERSION = 2
_NEED_NO_CONVERSION = frozenset({int, str, bytes, type(None)})
_is_installed = functools.cache(is_installed)


class MapItems:
    """The distinct items of one ``durable_map`` call.

    An item's **label** is its key in the call's result: the item itself, or what the user's ``key`` returns for it.
    The label's hash is its key in the replicated object. With a ``key``, an item may change and keep its label. So its
    **digest**, a hash of the whole item, is sent to the worker, and stored with its result.
    """

    def __init__(self, items: Iterable[Any], label_of: Callable[[Any], Any] | None) -> None:
        self.label_of = label_of
        self.by_label = _by_label(list(items), label_of)
        self._of_script = classes_of_script()
        #: The classes from ``__main__`` that the items use, by name.
        self.classes: dict[str, type] = {}
        for cls in set(map(type, self.by_label.values())):
            self._record_class(cls)
        #: The labels by their keys.
        self.labels = self._hash_labels()

    def _record_class(self, cls: type) -> str:
        if self._of_script.get(cls.__name__) is cls:
            self.classes[cls.__name__] = cls
        return qualified_name(cls)

    def _hash_labels(self) -> dict[bytes, Any]:
        """Return the labels by their keys. Raises TypeError if a label has no stable hash, or two labels collide."""
        labels: dict[bytes, Any] = {}
        hasher = ExactHasher(self._record_class, normalize=_normalized)
        for index, label in enumerate(self.by_label, 1):
            if not index % _ITEMS_PER_HASHER:  # A hasher retains every value that it has seen, so bound its memory.
                hasher = ExactHasher(self._record_class, normalize=_normalized)
            try:
                key = hash_tokens((hasher.hashed(label),))
            except NoFingerprint as error:
                raise TypeError(
                    f"durable_map cannot know {reprlib.repr(label)} by its value: {error}. Give it a key= that returns "
                    f"an item's id."
                ) from None
            first = labels.setdefault(key, label)
            # A NaN makes equal items distinct dict keys with the same hash. That is a duplicate, not a collision.
            if first is not label and not self._is_listed_twice(first, label):
                raise TypeError(
                    f"durable_map knows items by their value, and two that are not equal have the same: "
                    f"{reprlib.repr(label)}. Give it a key= that returns an item's id."
                )
        return labels

    def _is_listed_twice(self, first: Any, second: Any) -> bool:
        """Return whether two labels with one hash belong to equal items. A NaN makes them distinct dict keys."""
        return _are_equal(self.by_label[first], self.by_label[second])

    def keys_to_redo(self, redo: Iterable[Any] | None) -> bytes:
        """Return the concatenated keys of the items in ``redo``, which may list items or their labels."""
        if redo is None:
            return b""
        if isinstance(redo, (str, bytes)) or not isinstance(redo, Iterable):
            raise TypeError(f"redo={reprlib.repr(redo)}: give a list of items or keys, True, False or None.")
        chosen = {label for entry in redo for label in self._labels_named_by(entry)}
        return b"".join([key for key, label in self.labels.items() if label in chosen])

    def _labels_named_by(self, entry: Any) -> list[Any]:
        """Return the labels named by an entry of ``redo``, the user's list of the items or labels to recompute."""
        try:
            labels = [entry] if entry in self.by_label else []
        except TypeError:  # It is not hashable.
            labels = []
        cause = None
        if self.label_of is not None:  # The user's ``key`` function. Try the entry as an item.
            try:
                label = self.label_of(entry)
                item = self.by_label[label]
            except Exception as error:  # The user's ``key`` may raise anything if the entry is not an item.
                cause = error
            else:
                # If the entry is a label, ``key`` may accept it by accident: ``row[0]`` maps the label "ab" to "a".
                if not labels or _are_equal(item, entry):
                    labels.append(label)
        if not labels:
            raise ValueError(
                f"redo has {reprlib.repr(entry)}, which is neither an item of this run nor the key of one. Give a list "
                f"of those."
            ) from cause
        return labels

    def labelled(self, by_key: dict[bytes, Any]) -> dict[Any, Any]:
        """Return results or tracebacks by their labels, in the order of the items."""
        return {label: by_key[key] for key, label in self.labels.items() if key in by_key}


def _by_label(items: list[Any], label_of: Callable[[Any], Any] | None) -> dict[Any, Any]:
    """Index the items by label, dropping duplicates. Raise if a label is unhashable, or shared by unequal items."""
    by_label: dict[Any, Any] = {}
    for item in items:
        label = item if label_of is None else label_of(item)
        try:
            first = by_label.setdefault(label, item)
        except TypeError as error:
            raise TypeError(
                f"The result of durable_map is a dict, so each item needs a hashable key ({error}). Give it a key= "
                f"that returns one, as in key=lambda row: row['id']."
            ) from None
        if first is not item and not _is_same_input(first, item):
            reason = "are equal as keys of a dict" if label_of is None else "have the key"
            raise ValueError(
                f"Two different items {reason} {reprlib.repr(label)}, so only one would get a result. Give "
                f"durable_map a key= that tells them apart{', such as key=repr' if label_of is None else ''}."
            )
    return by_label


def _is_same_input(first: Any, second: Any) -> bool:
    """Return whether two items are duplicates. Equal items need not be, as ``True`` and 1 are not."""
    if not _are_equal(first, second):
        return False
    if type(first) is type(second) and type(first) in _NEED_NO_CONVERSION:
        return True
    hasher = ExactHasher(lambda _: "", normalize=_as_input, ignores_json_trip=True)
    try:
        return hasher.hashed([first]) == hasher.hashed([second])
    except NoFingerprint:  # Nothing tells them apart.
        return True


def _as_input(value: Any) -> Any:
    """Return what to compare for a part of an item: all that ``==`` ignores, except for the type of a number."""
    if isinstance(value, bool) or _is_a(value, "numpy", "bool_"):
        return bool(value)
    if isinstance(value, float) and (math.isnan(value) or (not value and math.copysign(1, value) < 0)):
        return [float, repr(float(value))]
    if isinstance(value, (Decimal, PurePath, dt.datetime, dt.time)):
        return [type(value), _text_of(value)]
    return _normalized(value)


def _text_of(value: Any) -> str:
    """Return ``str(value)``, and mark the second of two equal local times, such as 02:30 when summer time ends."""
    is_repeated = isinstance(value, (dt.datetime, dt.time)) and value.fold and value.utcoffset() is None
    return f"{value} again" if is_repeated else str(value)


def _are_equal(first: Any, second: Any) -> bool:
    """Return whether two items are equal. In plain items NaN equals NaN, as in the empty cells of a table."""
    with contextlib.suppress(ValueError, RuntimeError):  # Comparing arrays or tensors gives no single bool.
        if first is second or first == second:
            return True
    return type(first) is type(second) and _hash_of_value(first) == _hash_of_value(second) != _NO_HASH


def digest_of(item: Any) -> bytes:
    """Return the digest with which ``has_changed`` checks an item in a later run."""
    of_value = _hash_of_value(item)
    if of_value == _NO_HASH:  # Do not pickle it: an array may be large, and Ray would pin a ref's value forever.
        return _hash_of_plain_parts(item) + _hash_of_data(item)
    return of_value + _hash_of_pickle(item)


def has_changed(item: Any, digest: bytes) -> bool:
    """Return whether an item differs from the one with this digest. Only their plain parts and data count."""
    of_value = digest[:_HASH_BYTES]
    of_pickle = digest[_HASH_BYTES:]
    if of_pickle != _NO_HASH and of_pickle.startswith(_OF_DATA):
        return _hash_of_data(item) != of_pickle
    # Fast path: most items are unchanged, and pickles are much faster to compare. But equal items' pickles may differ.
    if of_value == _NO_HASH or (of_pickle != _NO_HASH and of_pickle == _hash_of_pickle(item)):
        return False
    if (current := _hash_of_value(item)) == _NO_HASH:
        current = _hash_of_plain_parts(item)
    return current not in (of_value, _NO_HASH)


def _hash_of_data(item: Any) -> bytes:
    """Return a hash of an item with its arrays, tables and instances of the user's classes; ``_NO_HASH`` if none."""
    has_data = False

    def normalize(part: Any) -> Any:
        nonlocal has_data
        if _is_a(part, "pandas", "Series"):  # A row of a table. Its own hash differs between versions of pandas.
            return {str(label): cell for label, cell in part.items()}
        comparable = as_comparable(part)
        if comparable is NOT_PLAIN and is_users_module(type(part).__module__) and not is_service(part):
            comparable = getattr(part, "__dict__", NOT_PLAIN)
        has_data = has_data or (comparable is not NOT_PLAIN and _as_plain(part) is NOT_PLAIN)
        return comparable

    try:
        hashed = ExactHasher(qualified_name, normalize=normalize).hashed([item])
    except NoFingerprint:
        return _NO_HASH
    return (_OF_DATA + strong_hash_of(hashed))[:_HASH_BYTES] if has_data else _NO_HASH


def _hash_of_pickle(item: Any) -> bytes:
    try:
        return strong_hash_of(pickle.dumps(item))[:_HASH_BYTES]
    except Exception:  # Pickling runs user code, which may raise anything. The item's value is compared then.
        return _NO_HASH


def _hash_of_value(item: Any) -> bytes:
    """Return a hash that equal plain items share, or ``_NO_HASH`` if any part of the item is not plain."""
    try:
        return strong_hash_of(_as_bytes(item))[:_HASH_BYTES]
    except (NoFingerprint, RecursionError):  # A value that contains itself is not plain either.
        return _NO_HASH


def _hash_of_plain_parts(item: Any) -> bytes:
    """Return the hash of what is plain in an item. Two items that share it need not be equal."""
    try:
        parts = _plain_parts(item)
    except RecursionError:  # It contains itself.
        return _NO_HASH
    return _NO_HASH if parts is NOT_PLAIN else _hash_of_value(parts)


def _plain_parts(value: Any) -> Any:
    """Strip a value's non-plain parts, so that the rest can still be hashed. A list keeps ``NOT_PLAIN`` for them."""
    if _is_a(value, "pandas", "Series"):
        value = {str(label): part for label, part in value.items()}  # Strings sort several times as fast as dates.
    elif _is_a(value, "numpy", "bool_"):  # Another run may have Python's bool here.
        value = bool(value)
    plain = _as_plain(value)
    if type(plain) is dict:
        parts = {key: _plain_parts(part) for key, part in plain.items() if _is_plain(key)}
        return {key: part for key, part in parts.items() if part is not NOT_PLAIN}
    if type(plain) is set:
        return set(filter(_is_plain, plain))
    return [_plain_parts(part) for part in plain] if type(plain) is list else plain


def _is_a(value: Any, module: str, class_name: str) -> bool:
    """Return whether a value is an instance of a library's class, without importing the library."""
    return issubclass(type(value), getattr(sys.modules.get(module), class_name, ()))


def _is_plain(value: Any) -> bool:
    return type(value) in _NEED_NO_CONVERSION or _hash_of_value(value) != _NO_HASH


def _as_bytes(value: Any) -> bytes:
    return marshal.dumps(_canonical(value), _MARSHAL_VERSION)


def _canonical(value: Any) -> Any:
    """Return a canonical form, the same for all equal plain values. Raises NoFingerprint for a non-plain value.

    The caller marshals and hashes this form. ``ExactHasher`` is many times slower, which matters for a million rows.
    """
    kind = type(value)
    if kind in _NEED_NO_CONVERSION:
        return value
    if kind is float:
        if value.is_integer():  # 1.0 equals 1.
            return int(value)
        return ... if math.isnan(value) else value  # NaNs differ in their bits, so ``...`` stands for them all.
    if kind is list or kind is tuple:
        return [part if type(part) in _NEED_NO_CONVERSION else _canonical(part) for part in value]
    if kind is dict:  # A dict becomes a pair and a set a 1-tuple, so that neither collides with a list.
        is_sortable = set(map(type, value)) <= {str}
        keys = sorted(value) if is_sortable else sorted(value, key=_as_bytes)
        return keys if is_sortable else _canonical(keys), _canonical([value[key] for key in keys])
    if kind is set:
        return (sorted(map(_as_bytes, value)),)
    if isinstance(value, (dt.datetime, dt.time)):
        return _text_of(value)
    if (plain := _as_plain(value)) is NOT_PLAIN:
        raise NoFingerprint("it is not plain")
    return _canonical(plain)


def _normalized(value: Any) -> Any:
    """Normalize numbers and strings, so that equal values such as 1, 1.0 and NumPy's 1 hash alike."""
    kind = type(value)
    if kind is int or kind is str or kind is tuple:
        return value
    if isinstance(value, float):
        return int(value) if value.is_integer() else float(value)
    if isinstance(value, Integral):
        with contextlib.suppress(TypeError):  # NumPy's ``timedelta64`` is an Integral that may have no int.
            return int(value)
    return "".join([value]) if kind.__module__ == "numpy" and isinstance(value, str) else value


def unbound(function: Any) -> tuple[Any, dict[str, Any]]:
    """Unwrap nested ``functools.partial``s. Return the inner function, and the bound arguments by parameter name."""
    args: tuple[Any, ...] = ()
    keywords: dict[str, Any] = {}
    while isinstance(function, functools.partial):
        args = function.args + args
        keywords = function.keywords | keywords
        function = function.func
    try:
        positional = dict(inspect.signature(function).bind_partial(*args).arguments)
    except (TypeError, ValueError):  # It has no signature, or will refuse the arguments.
        positional = {f"argument {number}": value for number, value in enumerate(args, 1)}
    return function, positional | keywords


def signature_of(function: Any) -> tuple[str, dict[str, bytes]]:
    """Return the ``map_object.Signature`` of a function or a class. Saved maps have it, so it must never change."""
    function, arguments = unbound(function)
    hashes = {}
    for name, value in arguments.items():
        if _as_plain(value) is not NOT_PLAIN:
            with contextlib.suppress(NoFingerprint):  # A value that contains itself is not plain either.
                hashes[name] = hash_tokens((ExactHasher(qualified_name, normalize=_as_plain).hashed(value),))
    return _name_of(function), hashes


class BoundData:
    """Hashes of the arrays, models and mappings in a function's bound arguments: their **data**, for short."""

    def __init__(self, function: Any) -> None:
        """Hash the data in each bound argument, and record which arguments cannot be fully compared between runs."""
        function, arguments = unbound(function)
        #: A hash of each argument that has data, by the parameter's name.
        self.hashes: dict[str, bytes] = {}
        #: The names of the arguments with a part that neither this hash nor the signature covers.
        self.uncompared: set[str] = {"self"} if _has_state(function) else set()  # As for ``model.predict``.
        # The arguments that contain data. The hasher's callback, ``_as_builtin``, adds to this set and to
        # ``uncompared``.
        self._with_data: set[str] = set()
        for name, value in arguments.items():
            hasher = ExactHasher(qualified_name, normalize=functools.partial(self._as_builtin, name))
            try:
                hashed = hasher.hashed([value])
            except NoFingerprint:  # The value cannot be hashed.
                self.uncompared.add(name)
                continue
            if name in self._with_data:  # The signature already covers an argument without data.
                self.hashes[name] = hashed

    def _as_builtin(self, name: str, part: Any) -> Any:
        """Return the value to hash for a part of the argument ``name``. Record if it is data, or is not comparable."""
        builtin = _as_plain(part)
        if builtin is NOT_PLAIN and (builtin := _as_data(part)) is not NOT_PLAIN:
            self._with_data.add(name)
        if (builtin is NOT_PLAIN or _loses_information(part, builtin)) and not is_service(part):
            self.uncompared.add(name)
        return builtin


def is_service(value: Any) -> bool:
    """Return whether a value is a handle, its method, a proxy or a logger, which carry no data to compare."""
    services = HandleBase, Method, MultiLock, ActorHandle, ActorMethod, logging.Logger, logging.LoggerAdapter
    return is_proxy(value) or isinstance(value, services)


def _loses_information(value: Any, builtin: Any) -> bool:
    """Return whether reducing ``value`` to its hashed form ``builtin`` loses information, so changes may be missed."""
    if value is builtin:
        return False
    if _is_a(value, "omegaconf", "Container"):  # Interpolations stay unresolved: "${now:%H}" differs in each run.
        return "${" in repr(builtin)
    if isinstance(value, Mapping) and not isinstance(value, dict) and type(builtin) is dict:
        return len(builtin) < len(getattr(value, "__dict__", ()))  # Only some of its attributes were hashed.
    if inspect.isroutine(value):  # ``map_source`` covers its code and its closure, but not all of its instance.
        return _has_state(value)
    return hasattr(type(value), "model_extra") and bool(value.model_extra)  # Pydantic's extra fields are not hashed.


def _has_state(function: Any) -> bool:
    """Return whether a function is an instance with contents, or a method of one, such as ``model.predict``."""
    owner = getattr(function, "__self__", function)
    if is_service(owner):
        return False
    # Functions, classes and modules have names. An instance without a ``__dict__``, such as an array, has contents.
    return owner is not None and not hasattr(owner, "__name__") and getattr(owner, "__dict__", None) != {}


def as_comparable(value: Any) -> Any:
    """Convert one level of a variable or an item, which is plain or data, to a builtin. Else return ``NOT_PLAIN``."""
    if is_service(value):
        return NOT_PLAIN
    if isinstance(value, (dt.datetime, dt.time)):
        return _text_of(value)
    if isinstance(value, re.Pattern):
        return [value.pattern, value.flags]
    if isinstance(value, (bytearray, deque)):
        return list(value) if isinstance(value, deque) else bytes(value)
    plain = _as_plain(bool(value) if _is_a(value, "numpy", "bool_") else value)
    return _as_data(value) if plain is NOT_PLAIN else plain


def is_users_module(name: str) -> bool:
    """Return whether a module is the user's own: it is neither installed nor a part of Python."""
    package = name.partition(".")[0]
    if package == "__main__" or package in NEVER_SENT:
        return package == "__main__"
    file = getattr(sys.modules.get(name), "__file__", None) or getattr(sys.modules.get(package), "__file__", None)
    return not _is_installed(file) if file else package not in sys.stdlib_module_names


def _as_data(value: Any) -> Any:
    """Convert an array, model or mapping to a form that hashes alike in every process; else return ``NOT_PLAIN``."""
    if _is_a(value, "numpy", "dtype") or _is_a(value, "torch", "dtype") or _is_a(value, "torch", "device"):
        return str(value)
    if _is_a(value, "numpy", "ndarray") and value.dtype == object:  # Its buffer holds pointers, so hash its items.
        return [value.tolist()]
    if is_array_or_table(type(value)):  # A known array, tensor or table type: hash its contents.
        return ExactHasher(lambda cls: cls.__name__).hashed(value)
    if _is_a(value, "torch.nn", "Module"):
        # The attributes that every module has differ between versions of PyTorch, and its hooks between runs.
        common = vars(sys.modules["torch.nn"].Module())
        declared = {name: part for name, part in vars(value).items() if name not in common}
        tensors = [*value.named_parameters(recurse=False), *value.named_buffers(recurse=False)]
        return [type(value), value.training, declared, tensors, *value.named_children()]
    if _is_a(value, "omegaconf", "Container"):
        return sys.modules["omegaconf"].OmegaConf.to_container(value)
    if type(value) is MappingProxyType:
        return dict(value)
    if isinstance(value, Mapping) and type(value).__module__ not in _OF_PROCESS:  # ``os.environ``, say, is excluded.
        # Do not read its items: they may be the files of a store to which the function writes. Also ignore
        # attributes that cannot hold items, such as the time at which a configuration was loaded.
        attributes = getattr(value, "__dict__", {})
        return {name: part for name, part in attributes.items() if isinstance(part, (Mapping, list))} or NOT_PLAIN
    return NOT_PLAIN


def _name_of(function: Any) -> str:
    """Return "score" or "Model.score", without the module or the function that it is defined in."""
    if isinstance(function, type):
        return function.__name__
    name = getattr(function, "__qualname__", None) or getattr(function, "__name__", type(function).__name__)
    return str(name).rpartition("<locals>.")[2]


def _as_plain(value: Any) -> Any:
    """Convert one level of a value to a comparable Python builtin without module names, or return ``NOT_PLAIN``.

    Module names are omitted, so that hashes still match if the code moves, as from a script to a module.
    """
    if is_proxy(value):  # A replicated object's proxy passes ``isinstance``, but may change while the map runs.
        return NOT_PLAIN
    if isinstance(value, Enum):
        return [value.name, value.value]
    value = _normalized(value)  # So that 1, 1.0 and NumPy's 1 hash alike.
    if value is None or type(value) in (int, float, str, bytes):
        return value
    if isinstance(value, _KNOWN_BY_TEXT):  # Paths, dates, UUIDs, decimals and the like.
        return str(value)
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, (list, tuple)):
        return list(value)
    if isinstance(value, (set, frozenset)):
        return set(value)
    if inspect.isroutine(value) or inspect.isclass(value):
        return _name_of(value)
    if dataclasses.is_dataclass(type(value)):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value) if field.compare}
    if isinstance(value, (argparse.Namespace, SimpleNamespace)) or hasattr(type(value), "model_dump"):
        return vars(value)  # ``model_dump`` marks a Pydantic model.
    return NOT_PLAIN
