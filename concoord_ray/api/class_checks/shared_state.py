"""Find the lines of the user's code that change a global, a class attribute or a default.

Each Ray actor has its own copy of such a variable. Replicated objects of one class share it, and lose it with the last
of them. A memo and a lazy initialization are left alone, since sharing or losing those changes no answer. Neither is
anything reported that is in doubt: the executor warns of those changes (``user_code.shared_values``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from concoord_ray.api.class_checks.cache_patterns import maintains_cache
from concoord_ray.api.class_checks.data_flow import Action, Operation, Root
from concoord_ray.api.class_checks.mutations import changed_value
from concoord_ray.api.class_checks.references import CONTAINERS, AbstractFrame, Resolver, SharedVariable

#: The search enters at most this many frames for one class.
_MAX_FRAMES = 1000


class SharedChange(NamedTuple):
    """A line that changes a shared variable."""

    function: FunctionType
    line: int
    #: Such as "the global CARTS".
    description: str


class SharedStateSearch:
    """Searches the functions of one class, and those to which they pass a shared value."""

    def __init__(self, cls: type, is_users: Callable[[Any], bool], functions: Iterable[FunctionType]) -> None:
        """``is_users`` tests a function, a class or a module. ``functions`` are all that the class is known to use."""
        self._is_users = is_users
        self._resolver = Resolver(cls, is_users, functions, trusts_items=True)
        self._seen: set[object] = set()

    def changes_in(self, frame: AbstractFrame) -> Iterator[SharedChange]:
        """Yield the changes that a frame makes, unless it was searched before."""
        if frame.key in self._seen or len(self._seen) >= _MAX_FRAMES or not self._is_users(frame.function):
            return
        self._seen.add(frame.key)
        for operation in frame.operations:
            description = self._changed_variable(operation, frame)
            if description and not maintains_cache(operation, frame.operations):
                yield SharedChange(frame.function, operation.line, description)
            if operation.action is Action.CALL and (called := self._resolver.called_frame(operation, frame)):
                yield from self.changes_in(called)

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
