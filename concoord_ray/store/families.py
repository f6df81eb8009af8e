"""The state of a family: what it needs to create the object for a key.

A family is a named object with the code and methods of its class, but its instance is a ``Blueprint``. So it is
created, found, stored and quarantined like any other object. ``machine.families`` has the rules for its keys.
"""

from __future__ import annotations

import copy
from typing import Any

from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.protocol.tags import PACKAGE, stored
from concoord_ray.runtime.context import Primitive
from concoord_ray.runtime.introspection import identity, read_signature

#: Arguments of these types need no copy. A bare ``object`` is a sentinel, which a copy would not equal.
_IMMUTABLE = PLAIN_TYPES | {object}


@stored("Blueprint")
class Blueprint:
    """The arguments with which each object of a family is constructed."""

    def __init__(self, cls: type, args: tuple[Any, ...], kwargs: dict[str, Any], shared: list[Any]) -> None:
        """``shared`` are the replicated objects in the arguments. Raises what ``prepare`` raises."""
        self._args = args
        self._kwargs = kwargs
        self.shared = shared
        #: An instance that is never called, for ``Primitive._is_as_new``. None if the objects stay until deleted.
        self.new: Primitive | None = None
        #: Whether an object of the present class was found to be picklable. The others are constructed alike.
        self.is_checked = False
        self.prepare(cls)

    def __repr__(self) -> str:
        return "<family>"

    def prepare(self, cls: type) -> None:
        """Prepare to construct objects of ``cls``. Raises TypeError if its constructor does not take the arguments."""
        self.new, self.is_checked = None, False
        if _says_when_new(cls) and not self.shared:
            self.new = self.construct(cls)
            return
        # Any other constructor may have effects, such as timers, so it runs only for a key.
        try:
            read_signature(cls).bind(*self._args, **self._kwargs)
        except TypeError as error:
            raise TypeError(f"{cls.__name__}() does not take the arguments of keyed(): {error}") from None
        except ValueError:  # A subclass of a builtin may have no signature.
            pass

    def construct(self, cls: type) -> Any:
        """Return a new instance. It gets its own copy of each argument, except for replicated objects."""
        args, kwargs = self._args, self._kwargs
        if not _IMMUTABLE.issuperset(map(type, (*args, *kwargs.values()))):
            kept = (*self.shared, *(each for each in (*args, *kwargs.values()) if type(each) is object))
            args, kwargs = copy.deepcopy((args, kwargs), {identity(each): each for each in kept})
        return cls(*args, **kwargs)


def _says_when_new(cls: type) -> bool:
    """Return whether a class answers ``Primitive._is_as_new`` for all of its state.

    A user's subclass may have state that its base does not know of, so an inherited answer does not count.
    """
    if not issubclass(cls, Primitive) or cls._is_as_new is Primitive._is_as_new:
        return False
    return "_is_as_new" in vars(cls) or cls.__module__.startswith(f"{PACKAGE}.")
