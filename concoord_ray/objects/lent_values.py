"""Changes in place to the values of a ``Map`` or an ``AtomicReference``: roll them back, and report them to watchers.

A caller gets copies. But a method of a subclass, or of an object that has the container in an attribute, gets the
stored value itself, and may change it: ``self[user].append(tag)``. So a watched container **lends** such a value: it
keeps a copy, and compares the two when the **borrower** has run. That is an asyncio task, or else the current call.
"""

from __future__ import annotations

import copy
import pickle
from abc import abstractmethod
from collections.abc import Callable
from functools import partial
from types import FunctionType
from typing import Any, TypeVar

from concoord_ray.interpreter.cpython.value_uses import only_changes_argument
from concoord_ray.objects.watch_history import Watchable
from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.runtime import coroutines
from concoord_ray.runtime.context import current, executing
from concoord_ray.runtime.methods import stored_shapes
from concoord_ray.runtime.pickling.interface.values import builtin_pickle, for_reader, has_changed, opened

K = TypeVar("K")
V = TypeVar("V")

#: The first ``RULES_VERSION`` in which the containers guard their values, their claims and their owners.
_GUARDED_RULES = 14
#: What ``LendsValues._stored_value`` returns for a missing key.
ABSENT: Any = object()


def is_guarded() -> bool:
    """Return False while a slot from before ``_GUARDED_RULES`` is replayed."""
    call = executing()
    return call is None or call.effects.rules_version >= _GUARDED_RULES


def copy_of(value: Any) -> Any:
    """Return a deep copy of a value. For builtin types, pickle makes it many times faster than ``copy`` does."""
    if (data := builtin_pickle(value)) is not None:
        return pickle.loads(data)
    call = executing()
    return copy.deepcopy(value) if call is None else call.effects.copy(call.object_id, value)


def deferred_copy_of(value: Any) -> Callable[[], Any]:
    """Return a function that returns ``copy_of`` a value as it is now. Most of the work is done in that call."""
    if (data := builtin_pickle(value)) is not None:
        return partial(pickle.loads, data)
    copied = copy_of(value)
    return lambda: copied


def altered(value: Any, function: Callable[[Any], Any]) -> Any:
    """Return ``function`` of a copy of a value. Raises TypeError if it changes the copy instead of returning it."""
    argument = copy_of(value)
    result = function(argument)
    if result is None and type(value) not in PLAIN_TYPES and is_guarded():
        # ``roles.add(role)`` changes nothing if the role is there, but is as wrong.
        is_in_place = type(function) is FunctionType and only_changes_argument(function.__code__)
        if is_in_place or has_changed(argument, value):
            raise TypeError(
                f"The function changes its {type(value).__name__} in place and returns None, which would become the "
                f"new value. Nothing has changed. Return the value, as in 'lambda roles: roles.append(role) or roles'."
            )
    return copy_of(result)  # This refuses a result that cannot be stored, such as a generator.


class LendsValues(Watchable[K, V]):
    """Base of the containers whose watchers also hear of changes in place."""

    #: By the number of a task, or 0 for the current call: a copy of each value that it has borrowed.
    _lent_values: dict[int, dict[K, V]] | None = None

    @abstractmethod
    def _stored_value(self, key: K) -> V:
        """Return the value of a key as it is stored, or ``ABSENT``."""

    def _for_reader(self, key: K, stored: V) -> V:
        """Return a stored value for a method's result, and lend it if user code gets it."""
        if self._history is not None:
            self._lend(key, stored)
        return for_reader(self, stored)

    def _record_write(self, key: K, stored: V) -> None:
        """Tell the watchers of a new value. Its writer may go on to change it, so that is a loan too."""
        assert self._history is not None
        self._history.add(key, stored)
        for copies in (self._lent_values or {}).values():
            copies.pop(key, None)
        self._lend(key, stored)

    def _record_if_changed(self, key: K, before: V) -> None:
        """Tell the watchers if the value of a key differs from ``before``, a copy that the history then owns."""
        stored = self._stored_value(key)
        if self._history is None or stored is ABSENT or not has_changed(opened(stored), before):
            return
        self._history.replace_value(stored, before)
        self._history.add(key, stored)
        for copies in (self._lent_values or {}).values():
            if key in copies:
                copies[key] = copy_of(opened(stored))

    def _lend(self, key: K, stored: V) -> None:
        call = current()
        is_for_caller = stored_shapes(type(self)) and call.effects.is_object(call.object_id, self)
        if type(stored) in PLAIN_TYPES or is_for_caller or not is_guarded():
            return
        try:
            call.effects.check_writable()
            tasks = call.effects.tasks_of(call.object_id)
            task = tasks.running()
            borrower = 0 if task is None else task.number
            copies = (self._lent_values or {}).get(borrower, {})
            if key not in copies:
                copies[key] = copy_of(opened(stored))
        except TypeError:  # Reads and migrations do not borrow. A value without a copy, such as a lock, is no data.
            return
        if borrower not in (self._lent_values or {}):
            self._lent_values = (self._lent_values or {}) | {borrower: copies}
            if task is None:
                call.effects.schedule(coroutines.Callback(tasks, self._end_loans, (borrower,), None))
            else:
                task.add_done_callback(partial(self._end_loans, borrower))
        if task is not None:  # A task may never end, so also compare at its next await.
            call.effects.schedule(coroutines.Callback(tasks, self._check_loan, (borrower, key), None))

    def _check_loan(self, borrower: int, key: K) -> None:
        """Report a change to one borrowed value. Callbacks in snapshots refer to this method by name."""
        copies = (self._lent_values or {}).get(borrower, {})
        if key in copies:
            self._record_if_changed(key, copies[key])

    def _end_loans(self, borrower: int, _task: object = None) -> None:
        """Report the changes of a borrower that has ended. Callbacks in snapshots refer to this method by name."""
        assert self._lent_values is not None
        copies = self._lent_values.pop(borrower)
        if not self._lent_values:
            del self._lent_values
        for key, before in copies.items():
            self._record_if_changed(key, before)
