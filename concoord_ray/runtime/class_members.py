"""Inspect a user's class as its author wrote it, ignoring the members that this package injects into it."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial, partialmethod
from types import FunctionType, MethodType
from typing import Any, TypeVar

#: The limit on unwrapping, since an object with a ``__getattr__`` may have an endless chain of ``__wrapped__``.
_MAX_WRAPPERS = 8

_Found = TypeVar("_Found")
_Function = TypeVar("_Function")
_added_methods: set[Any] = set()
_caches_by_class: list[Any] = []


class OnClass:
    """A descriptor for an attribute, such as ``remote``, that ``@replicated`` adds to a class.

    Replicas get the class without the added attribute. If the class's author defined an attribute of the same name,
    instances and subclasses still see the author's attribute.
    """

    def __init__(self, cls: type, name: str) -> None:
        self.name = name
        #: A list with the author's attribute that this descriptor replaces; empty if the class had none.
        self.covered = [member for key, member in without_additions(vars(cls)).items() if key == name]

    def __get__(self, instance: Any, owner: type) -> Any:
        return self.of_class(instance, owner)

    def of_class(self, instance: Any, owner: type) -> Any:
        """Return the attribute that this descriptor shadows, as if ``@replicated`` had not added the descriptor.

        ``@replicated`` adds descriptors such as ``remote`` to a class, which must not hide the author's attribute of
        the same name. That attribute is in the same class (``covered``, a list of at most one), or else inherited. It
        is bound to ``instance`` and ``owner`` as by ``__get__``. Raises AttributeError if there is none.
        """
        mro = owner.__mro__
        if not any(vars(base).get(self.name) is self for base in mro):
            mro = instance.__mro__  # ``inspect`` passes the class as ``instance``, and its metaclass as ``owner``.
        index_of_self = next(index for index, base in enumerate(mro) if vars(base).get(self.name) is self)
        inherited = [vars(base)[self.name] for base in mro[index_of_self + 1 :] if self.name in vars(base)]
        hidden = self.covered or inherited
        if not hidden:
            subject = f"type object {owner.__name__!r}" if instance is None else f"{owner.__name__!r} object"
            raise AttributeError(f"{subject} has no attribute {self.name!r}")
        member = hidden[0]
        bind = getattr(type(member), "__get__", None)
        return member if bind is None else bind(member, instance, owner)


def added_method(function: _Function) -> _Function:
    """Mark a function that replicas inject into users' classes, so that it is not mistaken for user code."""
    _added_methods.add(function)
    return function


def is_added_method(member: Any) -> bool:
    """Return whether the member of a class is an ``added_method``."""
    return type(member) is FunctionType and member in _added_methods


def without_additions(members: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes of a class as its author wrote them, without those that this package has added."""
    written = {}
    for name, member in members.items():
        if is_added_method(member):
            continue
        if not isinstance(member, OnClass):
            written[name] = member
        elif member.covered:
            written[name] = member.covered[0]
    return written


def find_definition(mro: tuple[type, ...], name: str) -> tuple[type | None, Any]:
    """Return the first class in ``mro`` that defines ``name``, and the value in that class's ``__dict__``.

    Return (None, None) if no class defines the name.
    """
    for base in mro:
        if name in vars(base):
            written = without_additions({name: vars(base)[name]})
            if written:
                return base, written[name]
    return None, None


def user_defined_hash(cls: type) -> Any:
    """Return a class's ``__hash__``, ignoring the one that replicas inject (``hash_numbers``)."""
    return find_definition(cls.__mro__, "__hash__")[1] if is_added_method(cls.__hash__) else cls.__hash__


def functions_in(obj: Any) -> Iterator[FunctionType]:
    """Yield the Python functions inside a method, property, wrapper or partial; wrapped ones come first.

    This lets checks of a user's bytecode, such as the scan for nondeterminism, see through decorators.
    """
    for _ in range(_MAX_WRAPPERS):  # Bounded, since a ``__getattr__`` may invent an endless chain of ``__wrapped__``.
        if isinstance(obj, (staticmethod, classmethod, MethodType)):
            obj = obj.__func__
        elif isinstance(obj, property):
            obj = obj.fget
        elif isinstance(obj, (partial, partialmethod, cached_property)):
            obj = obj.func
        elif not issubclass(type(obj), (FunctionType, type)) and hasattr(obj, "__wrapped__"):
            obj = obj.__wrapped__  # A wrapper object, such as ``lru_cache``. Wrapper functions are yielded below.
        else:
            break
    if isinstance(obj, FunctionType):
        wrapped = vars(obj).get("__wrapped__")
        if wrapped is not None and wrapped is not obj:
            yield from functions_in(wrapped)
        yield obj


def user_defined_attribute(cls: type, name: str) -> Any:
    """Return the attribute ``name`` of a class, or None if it has none. Ignore what ``@replicated`` has added."""
    added = inspect.getattr_static(cls, name, None)
    try:
        return added.of_class(None, cls) if isinstance(added, OnClass) else getattr(cls, name)
    except AttributeError:  # Such as an abstract class's ``__abstractmethods__``.
        return None


def getter_of(attribute: Any) -> Any:
    """Return the method behind a property, or the attribute itself if it is not a property."""
    if isinstance(attribute, cached_property):
        return attribute.func
    return attribute.fget if isinstance(attribute, property) else attribute


def is_builtin(cls: type) -> bool:
    """Return whether a class belongs to this package, as opposed to being user-defined."""
    return str(cls.__module__).startswith("concoord_ray.")


def cache_if_builtin(read: Callable[[type], _Found]) -> Callable[[type], _Found]:
    """Memoize a function of a class for built-in classes only, because a user-defined class may be modified."""
    read_once: Callable[[type], _Found] = functools.cache(read)

    @functools.wraps(read)
    def read_class(cls: type) -> _Found:
        return read_once(cls) if is_builtin(cls) else read(cls)

    return read_class


def cached_by_class(function: Callable[[type], _Found]) -> Callable[[type], _Found]:
    """Memoize a function of a class until ``clear_class_caches``. Weak keys would slow down every lookup."""
    cached = functools.lru_cache(maxsize=256)(function)
    _caches_by_class.append(cached)
    return cached


def clear_class_caches() -> None:
    """Clear the ``cached_by_class`` caches, which would keep hundreds of old class versions and their globals alive."""
    for cached in _caches_by_class:
        cached.cache_clear()
