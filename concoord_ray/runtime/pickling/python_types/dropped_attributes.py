"""Preserve in snapshots what an object's default pickle would lose: some attributes, the exact class, or the items.

A replica that was restored from a snapshot would otherwise diverge from a replica that executed the whole log.
"""

from __future__ import annotations

import contextlib
import copyreg
import pickle
import re
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from functools import partial
from types import FunctionType, MemberDescriptorType
from typing import Any

from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.class_members import cached_by_class, find_definition
from concoord_ray.runtime.known_tools import RETRYING, retry_progress
from concoord_ray.runtime.pickling.cloudpickle_private import slot_names
from concoord_ray.runtime.safe_repr import type_name

Reducer = Callable[[Any], Any]
#: The descriptor of each container's only setting besides its items.
_SETTINGS: dict[type, Any] = {deque: vars(deque)["maxlen"], defaultdict: vars(defaultdict)["default_factory"]}
_PICKLING = {"__reduce__", "__reduce_ex__", "__getstate__"}
#: The members of builtin exceptions that are set in another way.
_LEFT_OUT = {"__suppress_context__", "message", "exceptions", "obj"}
#: Classes whose pickles omit attributes, such as those of a subclass. Each maps to a pattern of names that should stay
#: omitted: pandas's caches, the wrapper by which a scheduler checks the order of calls, and a metric's native part.
_LOSSY_PICKLES = {
    "collections.Counter": "__",
    "collections.defaultdict": "__",
    "json.decoder.JSONDecodeError": "$",
    "random.Random": "__",
    "pandas.core.generic.NDFrame": "_",
    "torch.optim.optimizer.Optimizer": "step$",
    **{f"ray.util.metrics.{name}": "_metric$" for name in ("Counter", "Gauge", "Histogram")},
}


def _reduce_with_attributes(skipped: str, value: Any) -> Any:
    """Reduce a value with all its attributes, except those whose names match the pattern ``skipped``."""
    preserved = {name: attribute for name, attribute in vars(value).items() if not re.match(skipped, name)}
    return with_attributes(value.__reduce_ex__(pickle.HIGHEST_PROTOCOL), preserved)


def _reduce_retrying(retrying: Any) -> Any:
    """Preserve the retry state of a suspended tenacity call, which is in a ``threading.local`` that is not pickled."""
    return with_attributes(retrying.__reduce_ex__(pickle.HIGHEST_PROTOCOL), retry_progress(retrying))


def dropped_from_exception(error: BaseException, *, with_context: bool) -> dict[str, Any]:
    """Return the attributes that pickle drops from an exception, in the order in which to set them."""
    dropped: dict[str, Any] = {} if error.__cause__ is None else {"__cause__": error.__cause__}
    if with_context:
        dropped |= context_of(error)
    # Setting ``__cause__`` also sets ``__suppress_context__``, so the latter must be restored afterwards.
    if dropped or error.__suppress_context__:
        dropped["__suppress_context__"] = error.__suppress_context__
    return dropped | _slots_of(error)


def context_of(error: BaseException) -> dict[str, Any]:
    """Return what Python implicitly attaches to an exception: ``__context__``, and the ``obj`` of an AttributeError."""
    attached = {"__context__": error.__context__}
    if issubclass(type(error), AttributeError):
        attached["obj"] = vars(AttributeError)["obj"].__get__(error)
    return {name: value for name, value in attached.items() if value is not None}


def _slots_of(error: BaseException) -> dict[str, Any]:
    """Return the attributes stored outside ``__dict__``: ``__slots__``, the ``errno`` of an OSError, and so on."""
    values: dict[str, Any] = {}
    kind: Any = type(error)
    for name, member in _member_descriptors(kind).items():
        with contextlib.suppress(AttributeError):  # The slot is empty.
            value = member.__get__(error)
            is_builtin = member.__objclass__.__module__ == "builtins" and value is not None and name not in _LEFT_OUT
            if is_builtin or "__slots__" in vars(member.__objclass__):
                values[name] = value
    return values


@cached_by_class
def _member_descriptors(kind: type) -> dict[str, Any]:
    members = {name: member for base in reversed(kind.__mro__) for name, member in vars(base).items()}
    return {name: member for name, member in members.items() if type(member) is MemberDescriptorType}


def pickling_base(kind: type) -> type:
    """Return the nearest base that defines a pickling method."""
    return next(base for base in kind.__mro__ if _PICKLING & vars(base).keys())


def with_attributes(reduced: Any, attributes: dict[str, Any]) -> Any:
    """Return a ``__reduce__`` tuple that also sets these attributes."""
    make, args, state, items, entries = (*reduced, None, None, None)[:5]
    return (make, args, (state, attributes), items, entries, _fill_with_attributes) if attributes else reduced


@stored("fill_whole")
def _fill_with_attributes(made: Any, both: tuple[Any, dict[str, Any]]) -> None:
    base_state, attributes = both
    if base_state is not None:
        made.__setstate__(base_state)
    for name, value in attributes.items():
        object.__setattr__(made, name, value)


def lossless_reducer(kind: type) -> Reducer | None:
    """Return a reducer for a type whose default pickle loses data or changes the class, or None for other types."""
    if _overrides_filling(kind):  # Pickle would add the items through a subclass's overridden methods.
        return reduce_container
    pickled_by = type_name(pickling_base(kind))
    if pickled_by in _LOSSY_PICKLES and kind.__dictoffset__:  # Known to omit attributes of the ``__dict__``.
        return partial(_reduce_with_attributes, _LOSSY_PICKLES[pickled_by])
    if pickled_by == RETRYING:  # Its progress is in a ``threading.local``, which is not pickled.
        return _reduce_retrying
    if type_name(kind) == "functools._HashedSeq":  # The key of a cache. Its stored hash may come from an address.
        return lambda key: (kind, (tuple(key),))
    return _reduce_exactly if _has_custom_new(kind) else None  # A ``__new__`` in Python may choose another class.


def _container_base(kind: type) -> Any:
    return next((base for base in (OrderedDict, dict, list, deque, set) if issubclass(kind, base)), None)


def _overrides_filling(kind: type) -> bool:
    """Return whether pickle would fill a container through overridden methods, and the class has no pickling hooks."""
    if _container_base(kind) is None or _has_python_method(kind, *_PICKLING, "__setstate__"):
        return False
    names = ["__setitem__"] if issubclass(kind, dict) else ["append", "extend"]
    if issubclass(kind, (OrderedDict, defaultdict, Counter, deque, set)):  # Pickle calls these classes.
        names += "__init__", "update"
    return _has_python_method(kind, *names)


def _has_python_method(kind: type, *names: str) -> bool:
    """Return whether a container subclass overrides one of these methods. ``Counter``'s definitions do not count."""
    definitions = (find_definition(kind.__mro__, name) for name in names)
    return any(type(method) is FunctionType and owner is not Counter for owner, method in definitions)


def reduce_container(container: Any) -> Any:
    """Reduce a container subclass so that unpickling adds the items through the builtin base class.

    Pickle would call the overridden methods before restoring the attributes. A bounded ``OrderedDict`` would then evict
    at its default size, a ``__setitem__`` that converts values would do so twice, and a read-only dict would raise. A
    constructor with a different signature than the base's would raise too, or misinterpret the items.
    """
    base = _container_base(type(container))
    items = base.items(container) if issubclass(base, dict) else base.__iter__(container)
    make, args, *_ = container.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    if make is type(container):  # Call only ``__new__``, and not the subclass's constructor.
        make, args = vars(copyreg)["__newobj__"], (make,)
    setting = next((field.__get__(container) for cls, field in _SETTINGS.items() if isinstance(container, cls)), None)
    return make, args, (state_of(container), setting, list(items)), None, None, _fill_container


@stored("fill_container")
def _fill_container(container: Any, saved: tuple[Any, Any, list[Any]]) -> None:
    """Restore a container's attributes, then add its items through the builtin base class, bypassing overrides.

    ``saved`` is (attributes, ``maxlen`` or ``default_factory``, items), as written by ``reduce_container``.
    """
    state, setting, items = saved
    fill(container, state)
    base = _container_base(type(container))
    if base is None:  # An upgrade has changed the class's bases since the snapshot was taken.
        raise TypeError(f"{type(container).__name__} is no container any more, so its items would be lost")
    if issubclass(type(container), defaultdict):
        _SETTINGS[defaultdict].__set__(container, setting)
    if issubclass(base, dict):
        for key, value in items:
            base.__setitem__(container, key, value)
    elif base is deque:
        deque.__init__(container, items, setting)
    elif base is set:
        set.update(container, items)
    else:
        list.extend(container, items)


def _has_custom_new(kind: Any) -> bool:
    """Return whether unpickling calls a ``__new__`` in Python without arguments, which may choose another class.

    SciPy's does: ``Normal(mu=1)`` would unpickle as a ``StandardNormal``.
    """
    is_ordinary = (kind.__reduce__, kind.__reduce_ex__) == (object.__reduce__, object.__reduce_ex__)
    has_arguments = hasattr(kind, "__getnewargs__") or hasattr(kind, "__getnewargs_ex__")
    return type(kind.__new__) is FunctionType and is_ordinary and not (has_arguments or issubclass(kind, type))


def _reduce_exactly(value: Any) -> Any:
    return _new_exactly, *value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)[1:]


@stored("new_exactly")
def _new_exactly(cls: Any) -> Any:
    with contextlib.suppress(TypeError):  # It needs arguments.
        made = cls.__new__(cls)  # It may return a singleton, which must be preserved.
        if type(made) is cls:
            return made
    return next(base.__new__ for base in cls.__mro__ if type(base.__new__) is not FunctionType)(cls)


def state_of(value: Any) -> Any:
    """Return the attributes and slots of a value, in the form that pickle gives them."""
    slots = {}
    for name in slot_names(type(value)):
        with contextlib.suppress(AttributeError):  # The slot is empty.
            slots[name] = getattr(value, name)
    attributes = getattr(value, "__dict__", None)
    return (attributes, slots) if slots else attributes


def split_state(state: Any) -> tuple[Any, Any]:
    """Split a pickled state into its ``__dict__`` part and its ``__slots__`` part. A missing part is None."""
    return state if isinstance(state, tuple) else (state, None)


def fill(obj: Any, state: Any) -> None:
    """Set an object's state as pickle does."""
    attributes, slots = split_state(state)
    if attributes:
        for name in vars(obj).keys() & attributes.keys():  # Existing keys would keep their position in the dict.
            del vars(obj)[name]
        vars(obj).update(attributes)
    for name, value in (slots or {}).items():
        setattr(obj, name, value)


@stored("set_attributes")
def set_attributes(made: Any, attributes: dict[str, Any] | None) -> None:
    """Give an unpickled object its attributes, without calling its ``__setstate__``."""
    if attributes:
        vars(made).update(attributes)
