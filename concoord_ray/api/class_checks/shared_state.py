"""Find the lines of the user's code that change a global, a class attribute or a default.

Each Ray actor has its own copy of such a variable. Replicated objects of one class share it, and lose it with the last
of them. A memo and a lazy initialization are left alone, since sharing or losing those changes no answer. Neither is
anything reported that is in doubt: the executor warns of those changes (``user_code.shared_values``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from concoord_ray.api.class_checks.cache_patterns import maintains_cache, resets_cache
from concoord_ray.api.class_checks.inlining import inline_helpers
from concoord_ray.api.class_checks.mutations import changed_value
from concoord_ray.api.class_checks.references import CONTAINERS, AbstractFrame, Resolver, SharedVariable
from concoord_ray.interpreter.cpython.data_flow import Action, Operation, Root

#: The search enters at most this many frames for one class.
_MAX_FRAMES = 1000


class SharedChange(NamedTuple):
    """A line that changes a shared variable."""

    function: FunctionType
    operation: Operation
    #: Such as "the global CARTS".
    description: str


class SharedStateSearch:
    """Searches the functions of one class, and those to which they pass a shared value."""

    def __init__(self, cls: type, is_users: Callable[[Any], bool], functions: Iterable[FunctionType]) -> None:
        """``is_users`` tests a function, a class or a module. ``functions`` are all that the class is known to use."""
        self._is_users = is_users
        self._resolver = Resolver(cls, is_users, functions, trusts_items=True)
        #: By the key of each frame that was searched: the changes in it and below it that maintain no cache there.
        self._suspects: dict[object, list[SharedChange]] = {}
        #: The changes that maintain a cache in some frame.
        self._fills: list[SharedChange] = []

    def search(self, frame: AbstractFrame) -> list[SharedChange]:
        """Search a frame and those that it calls, and return the changes that maintain no cache within them."""
        if frame.key in self._suspects or len(self._suspects) >= _MAX_FRAMES or not self._is_users(frame.function):
            return self._suspects.get(frame.key, [])
        suspects = self._suspects[frame.key] = []  # This ends a recursion.
        changes: list[SharedChange] = []
        for operation in frame.operations:
            if description := self._changed_variable(operation, frame):
                change = SharedChange(frame.function, operation, description)
                (self._fills if maintains_cache(operation, frame.operations) else changes).append(change)
            if operation.action is Action.CALL and (called := self._resolver.called_frame(operation, frame)):
                changes += (change for change in self.search(called) if change not in changes)
        inlined = inline_helpers(frame, self._resolver, self._is_users) if changes else []
        operations = [each.operation for each in inlined]
        for change in changes:
            uses = [each.operation for each in inlined if each[:2] == change[:2]]
            is_fill = uses and all(maintains_cache(use, operations) for use in uses)
            (self._fills if is_fill else suspects).append(change)
        return suspects

    def changes_in(self, frame: AbstractFrame, *, is_entry: bool) -> Iterator[SharedChange]:
        """Yield a frame's harmful changes. Call ``search`` for all frames first, since caches span functions.

        ``is_entry`` says that callers can call the function itself. Any other may be a part of its caller's cache.
        """
        for change in self._suspects.get(frame.key, ()):
            fills = [fill for fill in self._fills if fill.description == change.description]
            is_part = not is_entry and change in fills
            if not (is_part or any(resets_cache(change.operation, fill.operation) for fill in fills)):
                yield change

    def _changed_variable(self, operation: Operation, frame: AbstractFrame) -> str:
        """Return the description of the shared variable that an operation changes, or ""."""
        action, target = operation.action, operation.target
        if action is Action.SET_VARIABLE:
            return f"the global {target.name}" if target.root is Root.GLOBAL else ""
        changed = target if action is Action.IN_PLACE else changed_value(operation)
        shared = None if changed is None else self._resolver.resolve(changed, frame)
        if type(shared) is not SharedVariable:
            return ""
        value = shared.value
        if action is Action.SET_ATTRIBUTE or target.name in ("setattr", "delattr"):
            if not self._resolver.has_own_attributes(value):
                return ""
            if action is Action.SET_ATTRIBUTE and issubclass(type(value), (type, ModuleType)):
                kind = "class attribute" if issubclass(type(value), type) else "global"
                return f"the {kind} {value.__name__}.{target.name}"
            return shared.description
        if target.name in ("next", "__next__"):
            return shared.description if hasattr(type(value), "__next__") else ""
        # A library's container may hold its settings, as Matplotlib's ``rcParams`` does.
        is_plain = type(value).__module__ in ("builtins", "collections") or self._is_users(type(value))
        return shared.description if is_plain and issubclass(type(value), CONTAINERS) else ""
