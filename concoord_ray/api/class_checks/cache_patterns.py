"""Recognize a memo, a lazy initialization and a set of warnings that were shown, among a function's operations.

Each changes a shared variable, but sharing or losing it changes no answer. The patterns are generous: a change that
only resembles one is still in every snapshot, and the executor warns of it (``user_code.shared_values``).
"""

from __future__ import annotations

from collections.abc import Sequence

from concoord_ray.api.class_checks.mutations import changed_value
from concoord_ray.interpreter.cpython.data_flow import (
    BARE_CALL,
    CALL,
    CALLS,
    COMPREHENSION,
    ITEM,
    Action,
    Operation,
    Root,
    Value,
)

_ASSIGNMENTS = Action.SET_VARIABLE, Action.SET_ATTRIBUTE
_LEN = Value(Root.GLOBAL, "len")
#: The methods with which a bounded memo makes room.
_EVICTING = frozenset({"clear", "pop", "popitem", "move_to_end"})
_WARNING = frozenset({"warn", "warning", "warn_explicit", "error"})
#: The functions that only help to word a warning.
_WORDING = frozenset({"format", "getLogger", "join", "len", "repr", "sorted", "str", "type"})


def maintains_cache(change: Operation, operations: Sequence[Operation]) -> bool:
    """Return whether ``change``, one of a function's ``operations``, belongs to one of the patterns."""
    if _is_eviction(change):
        variable = changed_value(change)
        return any(changed_value(each) == variable and _fills_memo(each, operations) for each in operations)
    if _fills_memo(change, operations) or _records_warning(change, operations):
        return True
    # One test may guard several variables, as in ``if MODEL is None: MODEL = load(); TOKENIZER = load()``.
    return _initializes(change, operations) and any(
        _initializes(each, operations) and _is_guarded(each, operations) for each in operations
    )


def resets_cache(change: Operation, fill: Operation) -> bool:
    """Return whether ``change`` only drops what ``fill``, a change of a cache in the same variable, restores."""
    if change.action in _ASSIGNMENTS:
        return change.arguments in ((Value(Root.CONSTANT, None),), (Value(Root.EMPTY),))
    is_by_key = fill.action is Action.SET_ITEM or fill.target.name == "setdefault"
    return _is_eviction(change) and (is_by_key or change.target.name == "clear")


def _records_warning(change: Operation, operations: Sequence[Operation]) -> bool:
    """Return whether a function does nothing but warn, and add the key, if a container lacks that key."""
    is_adding = change.action is Action.SET_ITEM or change.target.name in ("add", "append")
    tested = [each.target for each in operations if each.action is Action.TEST and each.arguments]
    if not (change.detour and is_adding and changed_value(change) in tested):
        return False
    others = [each for each in operations if each.detour == change.detour and each != change]
    names = {
        each.target.name if each.action is Action.CALL else "" for each in others if each.action is not Action.GET_ITEM
    }
    return not names.isdisjoint(_WARNING) and names <= _WARNING | _WORDING


def _is_eviction(change: Operation) -> bool:
    if change.action is Action.SET_ITEM:
        return len(change.arguments) == 1  # A ``del``.
    return change.action is Action.CALL and change.target.name in _EVICTING


def _fills_memo(store: Operation, operations: Sequence[Operation]) -> bool:
    """Return whether a function looks a key up, stores a value that it has computed, and uses it unchanged."""
    is_default = store.action is Action.CALL and store.target.name == "setdefault"
    variable = changed_value(store)
    if variable is None or not (is_default or store.action is Action.SET_ITEM) or len(store.arguments) != 2:
        return False
    key, value = store.arguments
    if not _is_computed(value) or _is_made_from(value, variable) or _counts(store, operations):
        return False
    items = variable.then(ITEM), variable.then("get").then(CALL), variable.then("setdefault").then(CALL)
    changed = filter(None, map(changed_value, operations))
    if any(_is_made_from(each, item) for each in changed for item in items):
        return False
    uses = [(each.action, each.target) for each in operations]  # No set: a slice has no hash before Python 3.12.
    is_read = (Action.GET_ITEM, variable) in uses or (Action.CALL, variable.then("get")) in uses
    results = [each.target for each in operations if each.action is Action.RETURN]
    is_returned = any(each in (value, Value(Root.UNKNOWN)) or _is_made_from(each, variable) for each in results)
    if is_default:
        return is_returned and value.name == CALL
    is_blank = value.name == BARE_CALL and not value.parent.steps  # Such as ``Account()``.
    is_used = is_returned or (is_read and (key.root is Root.CONSTANT or not is_blank))
    return is_used and (is_read or (Action.TEST, variable) in uses)


def _counts(store: Operation, operations: Sequence[Operation]) -> bool:
    """Return whether a store numbers its keys, or updates a value in every call, whereas a memo computes on a miss.

    Examples are ``IDS[key] = len(IDS)``, and ``COUNTS[key] = (lookup(key) or 0) + 1``.
    """
    value = store.arguments[-1]
    if value == _LEN.then(CALL):
        measured = (each.arguments for each in operations if each.action is Action.CALL and each.target == _LEN)
        return all(arguments == (changed_value(store),) for arguments in measured)
    updates = (each for each in operations if each.action is Action.IN_PLACE and each.target == value)
    return store.is_certain and (value.root is Root.COMPUTED or any(each.is_certain for each in updates))


def _is_computed(value: Value) -> bool:
    """Return whether a value is a result, or a tuple with one. Any other display is likely to be changed later."""
    if value == COMPREHENSION or value.root in (Root.COMPUTED, Root.UNKNOWN) or value.name in CALLS:
        return True
    return any(map(_is_computed, value.operands))


def _initializes(change: Operation, operations: Sequence[Operation]) -> bool:
    """Return whether a change assigns a value, other than an argument, or fills a container with fixed contents."""
    if not change.arguments:
        return False
    if change.action in _ASSIGNMENTS:
        (value,) = change.arguments
        return not (_is_made_from(value, change.target) or (value.root is Root.ARGUMENT and value.name not in CALLS))
    variable = changed_value(change)
    is_filling = change.action is Action.SET_ITEM or change.target.name in ("update", "extend")
    if variable is None or not is_filling or _is_eviction(change):
        return False
    return all(_is_fixed(value, operations) and not _is_made_from(value, variable) for value in change.arguments)


def _is_guarded(change: Operation, operations: Sequence[Operation]) -> bool:
    """Return whether the function tests if the variable of a change is set. ``self.model`` stands for ``cls.model``."""
    variable = change.target.parent if change.action is Action.CALL else change.target
    is_attribute = change.action is Action.SET_ATTRIBUTE
    for each in operations:
        is_same = each.target == variable or (is_attribute and each.target.steps[-1:] == variable.steps[-1:])
        if each.action is Action.TEST and is_same and not each.arguments:
            return True
        is_probe = each.action is Action.CALL and each.target.name in ("hasattr", "getattr")
        if is_probe and is_attribute and Value(Root.CONSTANT, variable.name) in each.arguments:
            return True
    return False


def _is_fixed(value: Value, operations: Sequence[Operation]) -> bool:
    """Return whether a value depends on no parameter: it comes from globals, and from calls with constants."""
    if value.root not in (Root.GLOBAL, Root.CONSTANT):
        return False
    calls = (each for each in operations if each.action is Action.CALL and _is_made_from(value, each.target))
    return all(argument.root in (Root.GLOBAL, Root.CONSTANT) for call in calls for argument in call.arguments)


def _is_made_from(value: Value, variable: Value) -> bool:
    if value.operands:
        return any(_is_made_from(operand, variable) for operand in value.operands)
    return value._replace(steps=value.steps[: len(variable.steps)]) == variable
