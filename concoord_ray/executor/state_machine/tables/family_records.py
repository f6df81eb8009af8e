"""The replicated state of a *family*, which creates one object per key on demand.

A family is a named object with the code and methods of its class, but its instance is a ``KeyTemplate`` that stores the
constructor's arguments. So it is created, found, stored and quarantined like any other object. A key's object is
deleted when it is *as new*, meaning indistinguishable from a fresh instance, or when it has been idle for ``idle_ttl``.
Idle time is measured in *rounds*, each an eighth of that time. ``families`` has the rules.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable
from typing import Any

import msgspec

from concoord_ray.inputs.quoting import quoted
from concoord_ray.inputs.text import ends_in_carriage_return
from concoord_ray.protocol.commands import PLAIN_TYPES, ObjectInfo
from concoord_ray.protocol.family_keys import key_of
from concoord_ray.protocol.tags import PACKAGE, stored
from concoord_ray.runtime.context import executing
from concoord_ray.runtime.primitives import Primitive
from concoord_ray.runtime.safe_repr import memo_sharing, read_signature

#: Arguments of these types need no copy. A bare ``object`` is a sentinel, which a copy would not equal.
_IMMUTABLE = PLAIN_TYPES | {object}
#: The first ``RULES_VERSION`` in which a new family has one type of key.
_ONE_KEY_TYPE_RULES = 14


class Rounds(msgspec.Struct, array_like=True):
    """When the objects of a family with ``idle_ttl`` were last called. ``families.idle_keys`` has the rules."""

    length_ns: int
    #: The current round: its earliest end, its first slot, and its number.
    end_ns: int
    first_slot: int
    number: int = 0
    #: The round of each object's last call in the log, by object id.
    called: dict[int, int] = {}
    #: The idle objects that the next slots will delete.
    overdue: list[int] = []
    #: The objects that have an unfinished task, for the status.
    with_tasks: dict[int, None] = {}

    def record_call(self, object_id: int, *, has_tasks: bool) -> None:
        """Record that an object was called in the current round, or that one of its timers or tasks has run."""
        self.called[object_id] = self.number
        if has_tasks:
            self.with_tasks[object_id] = None
        else:
            self.with_tasks.pop(object_id, None)

    def advance(self, now_ns: int, slot: int, applied_below: int) -> bool:
        """Start the next round if it is due, and return whether it started.

        A read bypasses the log only if its key has a logged call in the current round, as the leader knows it. So a
        round may end only once the leader has executed its start, or a key that was just read could be deleted early.
        The leader had executed all slots below ``applied_below`` when it proposed ``slot``.
        """
        if now_ns < self.end_ns:
            return False
        self.end_ns = now_ns + self.length_ns  # Even if the round is only extended, below.
        if applied_below <= self.first_slot:  # The leader had not executed this round's start, so extend the round.
            return False
        self.number += 1
        self.first_slot = slot
        self.called = dict(self.called)  # A dict never shrinks, so copy it to free memory.
        return True

    def add_overdue(self, object_id: int) -> None:
        """Queue an idle object for its deletion."""
        self.overdue.append(object_id)

    def take_overdue(self, limit: int) -> list[int]:
        """Remove and return up to ``limit`` objects from the deletion queue."""
        due_ids = self.overdue[:limit]
        self.overdue = self.overdue[limit:]
        return due_ids


class FamilyRounds(dict[int, Rounds]):
    """The rounds of each non-empty family with ``idle_ttl``, by family id. ``called`` never lists a deleted object."""

    def begin(self, family_id: int, length_ns: int, now_ns: int, slot: int) -> Rounds:
        """Begin the first round of a family."""
        self[family_id] = Rounds(length_ns=length_ns, end_ns=now_ns + length_ns, first_slot=slot)
        return self[family_id]

    def end(self, family_id: int) -> None:
        """End the rounds of a family that has no objects any more."""
        self.pop(family_id, None)

    def forget(self, info: ObjectInfo) -> None:
        """Remove a family, or the object of a key, that is being deleted."""
        self.end(info.object_id)
        if info.family in self:
            self[info.family].called.pop(info.object_id, None)
            self[info.family].with_tasks.pop(info.object_id, None)


class TouchedObjects(dict[int, None]):
    """The dirty set: ids of the objects to check after the slot, since they may have become as new or idle.

    It is not in snapshots, so it must be empty between slots.
    """

    def mark(self, object_id: int) -> None:
        """Record that an object was called by its key, or that one of its hooks, timers or tasks has run."""
        self[object_id] = None

    def drain(self, process: Callable[[list[int]], None]) -> None:
        """Pass the ids to ``process``, then clear the set, including any ids that ``process`` has added."""
        process(list(self))
        self.clear()


@stored("Blueprint", version=2)
class KeyTemplate:
    """The arguments with which each object of a family is constructed."""

    idle_ttl_s: float | None = None
    #: By key text, the templates of the objects that were constructed before a ``configure``. Such an object is as new
    #: if it equals a fresh instance from its own template.
    earlier: dict[str, KeyTemplate] = {}  # noqa: RUF012  # This shared default is never added to.
    #: "strings" or "integers", as the first key was; empty before that. None in an older family, which takes both.
    key_type: str | None = None

    def __init__(self, cls: type, args: tuple[Any, ...], kwargs: dict[str, Any], shared: list[Any]) -> None:
        """``shared`` contains the common lock of a family of conditions. Raises what ``prepare`` raises."""
        self._args = args
        self._kwargs = kwargs
        self.shared = shared
        #: A fresh instance that is never called, for ``Primitive._is_as_new``. None if objects stay until deleted.
        self.new: Any = None
        #: Whether an object of the current class was found to be picklable. Later objects are constructed identically.
        self.is_checked = False
        call = executing()
        if call is None or call.effects.rules_version >= _ONE_KEY_TYPE_RULES:
            self.key_type = ""
        self.prepare(cls)

    def __repr__(self) -> str:
        return "<family>"

    @property
    def is_original(self) -> bool:
        """Whether the family was created with this template. In all formats, only ``replace`` sets ``earlier``."""
        return "earlier" not in vars(self)

    def prepare(self, cls: type) -> None:
        """Validate the arguments for ``cls``, and build ``self.new``, the fresh instance for as-new checks, if any.

        Raises TypeError if the constructor does not accept the arguments.
        """
        self.new = None
        self.is_checked = False  # The next key's object must be tested for picklability again.
        for template in dict.fromkeys(self.earlier.values()):  # Earlier arguments, with which some keys were built.
            with contextlib.suppress(TypeError, ValueError):  # Objects of a rejected template are never as new.
                template.prepare(cls)
        is_builtin = cls.__module__.startswith(f"{PACKAGE}.")
        has_as_new_check = _has_as_new_check(cls)
        # Running the constructor validates the arguments fully, but is done only where it has no side effects.
        if not self.shared and (has_as_new_check or is_builtin):  # ``shared`` is a lock common to all keys.
            new = self.construct(cls)
            # A map that starts with items cannot tell whether it still has exactly those items.
            if has_as_new_check and (not is_builtin or new._is_as_new(new)):
                self.new = new
            return
        # Any other constructor may have effects, such as timers, so it runs only for a key.
        try:
            read_signature(cls).bind(*self._args, **self._kwargs)
        except TypeError as error:
            raise TypeError(f"{cls.__name__}() does not take the family's arguments: {error}") from None
        except ValueError:  # A subclass of a builtin may have no signature.
            pass

    def replace(self, old: KeyTemplate, key_texts: list[str]) -> None:
        """Supersede the template ``old``, remembering which template constructed each existing key's object."""
        earlier = old.earlier
        old.earlier = {}
        self.idle_ttl_s = old.idle_ttl_s
        if self.key_type != old.key_type:
            self.key_type = old.key_type
        self.earlier = {}
        for key_text in key_texts:
            template = earlier.get(key_text, old)
            if template.new is not None:
                self.earlier[key_text] = template

    def refusal_of_key(self, family_name: str | None, key_text: str) -> TypeError | ValueError | None:
        """Return the error for a key that would be a second object for one thing, as "42" is beside 42."""
        if self.key_type is not None and key_text.endswith("\r'"):
            return ValueError(ends_in_carriage_return(f"The key {quoted(key_of(key_text))}"))
        if not self.key_type or self.key_type == _type_of_key(key_text):
            return None
        key = key_of(key_text)
        advice = "Write str(key)" if isinstance(key, int) else "If it is a number, write int(key)"
        return TypeError(
            f"The keys of the family {family_name!r} are {self.key_type}, as its first key was, and {quoted(key)} is "
            f"not. {advice}, or else use another family."
        )

    def record_key(self, key_text: str) -> None:
        """Record that a key has got an object. The first fixes the family's type of key."""
        if self.key_type == "":
            self.key_type = _type_of_key(key_text)

    def construct(self, cls: type) -> Any:
        """Return a new instance. It gets its own copy of each argument, except for a shared lock."""
        args = self._args
        kwargs = self._kwargs
        if not _IMMUTABLE.issuperset(map(type, (*args, *kwargs.values()))):
            sentinels = [argument for argument in (*args, *kwargs.values()) if type(argument) is object]
            args, kwargs = copy.deepcopy((args, kwargs), memo_sharing((*self.shared, *sentinels)))
        return cls(*args, **kwargs)


def _type_of_key(key_text: str) -> str:
    return "strings" if key_text.startswith("'") else "integers"


def _has_as_new_check(cls: type) -> bool:
    """Return whether a class implements ``Primitive._is_as_new`` for all of its state.

    A user-defined subclass may have state that its base does not know of, so an inherited method does not count.
    """
    if getattr(cls, "_is_as_new", Primitive._is_as_new) is Primitive._is_as_new:
        return False
    return "_is_as_new" in vars(cls) or cls.__module__.startswith(f"{PACKAGE}.")
