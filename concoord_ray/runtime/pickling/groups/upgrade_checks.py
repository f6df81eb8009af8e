"""Check whether an upgrade to a new class would break its objects, by inspecting a migrated copy before the swap.

An upgrade runs no ``__init__``, only the user's ``migrate`` function, and a suspended coroutine frame finishes with its
old code. So stored values, tasks and timers may not fit the new class. Each check adds **reasons** to refuse: texts
that say what would break, and what to do about it. A **blocker** is the phrase in a reason that names one broken use.
The keys of a family (one object per key) mostly have the same reasons, so each text is listed once.
"""

from __future__ import annotations

import decimal
import inspect
from abc import ABCMeta
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from types import FunctionType, MemberDescriptorType
from typing import Any, NamedTuple

from concoord_ray.errors import UpgradeRefused
from concoord_ray.interpreter.cpython.code_objects import returns_a_call
from concoord_ray.runtime import coroutines
from concoord_ray.runtime.brief_repr import StateRepr
from concoord_ray.runtime.class_members import find_definition, functions_in, user_defined_hash
from concoord_ray.runtime.constructor_attributes import constructed_attributes
from concoord_ray.runtime.coroutines.source import OLDER
from concoord_ray.runtime.pickling.class_versions.bytecode import variables_of
from concoord_ray.runtime.pickling.class_versions.code_versions import received_version
from concoord_ray.runtime.pickling.class_versions.schema_evolution import (
    constructor_fields,
    defaults_of,
    has_fixed_layout,
    is_same,
    known_fields,
)
from concoord_ray.runtime.pickling.groups.class_replacement import Rebuild
from concoord_ray.runtime.pickling.groups.group_picklers import removed_method
from concoord_ray.runtime.pickling.state.probe_pickling import instances_in
from concoord_ray.runtime.pickling.user_code.code_parts import (
    NO_PART,
    DeepParts,
    describe_variable,
    full_digest,
    last_name,
)
from concoord_ray.runtime.pickling.user_code.user_code import Code
from concoord_ray.runtime.primitives import Alarm
from concoord_ray.runtime.safe_repr import identity, read_signature
from concoord_ray.runtime.timer import Timer

_ABSENT: Any = object()
_METHODS = FunctionType, staticmethod, classmethod
_ONLY_IF_MISSING = "Let it check first what is there, or it overwrites your data when the next release passes it again."
_MOVE_VALUES = (
    f"In a migrate function (--migrate), move the value of whatever you have renamed to its new name, or that value is "
    f"lost. Then set what is really new, and delete the old names. {_ONLY_IF_MISSING}"
)


class Before(NamedTuple):
    """The class and the attributes that an object had before its upgrade."""

    #: None if the old class cannot be loaded.
    cls: type | None
    attributes: frozenset[str]

    @classmethod
    def of(cls, old_class: type | None, instance: Any) -> Before:
        """Describe an object's copy, on which ``migrate`` has yet to run."""
        return cls(old_class, _instance_attributes(instance))


class _EditedFields:
    """The attributes that a new version of a class adds to its constructor, and those that it removes."""

    def __init__(self, cls: type, old: Sequence[str], new: Sequence[str]) -> None:
        self.cls = cls
        self.added = [name for name in new if name not in old]
        self.removed = [name for name in old if name not in new and name not in known_fields(cls)]
        self._defaults = defaults_of(cls, self.added)

    def missing_in(self, instance: Any) -> list[str]:
        """Return the added attributes that are missing from an instance."""
        return [name for name in self.added if not _has(instance, name) or self._may_hide_value(instance, name)]

    def _may_hide_value(self, instance: Any, name: str) -> bool:
        """Return whether an attribute is at its default while a removed attribute is not, as after a rename."""
        if not self.removed or name not in self._defaults:
            return False
        default = self._defaults[name]
        left = [vars(instance)[old] for old in self.removed if old in _instance_attributes(instance)]
        return any(not is_same(value, default) for value in left) and is_same(getattr(instance, name), default)


def _with_added_fields(rebuild: Rebuild) -> list[_EditedFields]:
    """Return the edits that add fields to the classes of the values that were loaded."""
    changes = (
        _EditedFields(cls, old, constructor_fields(cls))
        for cls, versions in rebuild.old_fields.items()
        for old in sorted(versions)
    )
    return [change for change in changes if change.added]


def refuse_misfit(rebuild: Rebuild, new: Code, error: AttributeError | TypeError) -> None:
    """Raise UpgradeRefused if loading a copy has failed because of a new field without a default, or of new slots."""
    for change in _with_added_fields(rebuild):
        required = [name for name in change.added if name not in defaults_of(change.cls)]
        if change.cls.__name__ in str(error) and any(repr(name) in str(error) for name in required):
            raise UpgradeRefused(
                f"A stored {change.cls.__qualname__} lacks {', '.join(required)}, which this upgrade adds to its "
                f"fields. Nothing has changed. Named tuples, and the keys of dicts and sets, are built before migrate "
                f"runs, so give each new field a constant default."
            ) from error
    if not isinstance(error, TypeError) and any(map(has_fixed_layout, new.names.values())):
        raise UpgradeRefused(
            f"A stored value does not fit into the slots of its new class: {error}. Nothing has changed. Values "
            f"are loaded before migrate runs. So keep an old slot until migrate has moved its value to the new "
            f"one, and deleted the old. To add slots to a class, give it another name, and convert its values in "
            f"migrate."
        ) from error


class Checks:
    """Collects the reasons to refuse one upgrade."""

    def __init__(self, constructed: Sequence[str]) -> None:
        """Start collecting reasons. ``constructed`` are the attributes that the new constructor always assigns."""
        self._constructed = constructed
        #: The attributes in ``constructed`` that are missing from some object.
        self._missing: set[str] = set()
        #: The attributes of such an object's old constructor that the new one drops. The reason names them as a hint.
        self._removed: set[str] = set()
        #: Returns the attributes that a class's constructor assigns. Cached, since all keys have the same old class.
        self._constructed_by: Callable[[type], tuple[str, ...]] = cache(constructed_attributes)
        #: The attributes that ``migrate`` has added to some object. Each may replace a class attribute of its name.
        self._added: set[str] = set()
        self._reasons: dict[str, None] = {}  # An ordered set.

    def reasons(self) -> list[str]:
        """Return all reasons that were found."""
        missing = [name for name in self._constructed if name in self._missing]
        first = [_explain_attributes(missing, sorted(self._removed))] if missing else []
        return [*first, *self._reasons]

    def check_attributes(self, instance: Any, before: Before, load_old_class: Callable[[], type | None]) -> None:
        """Record the attributes that the new constructor would have given to an object, and that it is missing."""
        attributes = _instance_attributes(instance)
        self._added |= attributes - before.attributes
        if attributes.issuperset(self._constructed):  # The usual case, in which the old class need not be loaded.
            return
        self._missing.update(name for name in self._constructed if not _has(instance, name))
        change = _EditedFields(type(instance), self._constructed_by(load_old_class() or object), self._constructed)
        self._missing.update(name for name in change.missing_in(instance) if name not in attributes)
        self._removed.update(change.removed)

    def check_fields(self, rebuild: Rebuild, instances: Sequence[Any], pending: Sequence[Any]) -> bool:
        """Add a reason for stored values that miss a new field or attribute of their class. Return whether any do.

        The values are in the objects' ``instances``, or in the ``pending`` tasks, timers and waiting calls. ``rebuild``
        has loaded these copies with the new classes, and knows the old version of each class.
        """
        changes = _with_added_fields(rebuild)  # One for each class that has gained fields.
        object_classes = set(map(type, instances))  # Their attributes are left to ``check_attributes``.
        changes += (change for change in self._with_added_attributes(rebuild) if change.cls not in object_classes)
        if not changes and not rebuild.left_behind:
            return False
        values = instances_in((*instances, *pending), {change.cls for change in changes}.union(rebuild.left_behind))
        reasons = []
        # These classes have moved to another module and changed their fields, so stored values kept the old class.
        for old, new in rebuild.left_behind.items():
            # Check the class, not the value: even if ``migrate`` has added a field, the value has its old methods.
            missing = set(constructor_fields(new)).difference(known_fields(old), dir(old))
            if missing and any(type(value) is old for value in values):
                reasons.append(_explain_move(old, new, sorted(missing)))
        for change in changes:
            missing = {name for value in values if type(value) is change.cls for name in change.missing_in(value)}
            if missing:
                reasons.append(_explain_fields(change, sorted(missing), has_pending=bool(pending)))
        for reason in sorted(reasons):
            self._add(reason)
        return bool(reasons)

    def _with_added_attributes(self, rebuild: Rebuild) -> Iterator[_EditedFields]:
        """Yield the edits by which the constructors of stored values assign new attributes, other than fields."""
        for cls in filter(inspect.isclass, rebuild.old_fields):
            fields = constructor_fields(cls)
            for old in rebuild.old_classes(cls):
                # Without the old class, an attribute that pickles leave out on purpose would look new.
                if old is object and inspect.isfunction(getattr(cls, "__getstate__", None)):
                    continue
                change = _EditedFields(cls, self._constructed_by(old) + fields, self._constructed_by(cls) + fields)
                if change.added:
                    yield change

    def check_task(self, task: Any, upgraded: Mapping[int, Before]) -> None:
        """Add a reason for each use that would fail when a task resumes. ``upgraded`` has the objects, by identity."""
        for frame in coroutines.all_frames(task):
            for blocker in _frame_blockers(frame, upgraded):
                kind = "call" if isinstance(task, coroutines.CallTask) else "task"
                # The advice differs: ``migrate`` can find a task in an attribute, but has no way to find a call.
                who = "its caller" if kind == "call" else "migrate"
                self._add(
                    f"A {kind} of {task.method} is suspended in {task.location}, and will finish with the code that it "
                    f"began with. But {blocker}. Keep what it needs until it has ended, or let {who} cancel it, which "
                    f"loses the rest of its work."
                )

    def check_background_tasks(self, continuing: Sequence[Any], all_tasks: Sequence[Any]) -> None:
        """Add a reason for each background task that would go on with code that was edited, perhaps for ever."""
        if not continuing:  # This executor may not even have imported asyncio.
            return
        of_calls = coroutines.with_awaited(task for task in all_tasks if isinstance(task, coroutines.CallTask))
        for task in continuing:
            if task not in of_calls and coroutines.stays_in_older_code(task):
                self._add(
                    f"A background task of {task.method} is suspended in {task.location}, and would go on with its "
                    f"old code, which you have edited. Wait until it has ended, or replace it in a migrate function "
                    f"(--migrate), as in: self.task.cancel(); self.task = asyncio.create_task(self.{task.method}())."
                )

    def check_field_types(self, rebuild: Rebuild, roots: Sequence[Any]) -> None:
        """Add a reason for each field whose new type does not fit a value that is stored in ``roots``."""
        changes = rebuild.changed_types()
        values = instances_in(roots, {change.cls for change in changes}) if changes else []
        for change in changes:
            for name, annotation, value in change.misfits(value for value in values if type(value) is change.cls):
                wanted = annotation.__name__ if type(annotation) is type else annotation
                self._add(
                    f"The field {name} of {change.cls.__qualname__} now has the type {wanted}, but a stored value has "
                    f"a {type(value).__name__} there that does not fit. An upgrade converts no values, so convert "
                    f"them in a migrate function (--migrate). {_ONLY_IF_MISSING}"
                )

    def report_lost_results(self, functions: Iterable[str]) -> None:
        """Add a reason for each of these functions, as "module:function", whose cached results would be dropped."""
        for function in functions:
            self._add(
                f"The upgrade would drop the cached results of {function.replace(':', '.')}, since the new code has "
                f"another cache for it. If they can be computed again, rename the function. If one must stay the same, "
                f"such as a generated key, keep it in an attribute of self, and let migrate set that."
            )

    def check_timers(self, targets: Iterable[Any], upgraded: Mapping[int, Before]) -> None:
        """Add a reason for each pending timer among ``targets`` whose callback is gone or rejects its arguments.

        ``targets`` are the copy's waiters, alarms and grants. ``upgraded`` has the upgraded objects, by identity.
        """
        timers = (
            target.primitive for target in targets if isinstance(target, Alarm) and target.deadline_ns is not None
        )
        callback: Any
        for timer in timers:
            if type(timer) is Timer:  # The user has set it with ``concoord.call_later``.
                callback, args = timer._callback, timer._args
                is_users = True
            else:  # Most others are asyncio's own ``loop.call_later`` callbacks, so check only the objects' methods.
                callback, args = getattr(timer, "function", None), getattr(timer, "args", ())
                is_users = identity(getattr(callback, "__self__", None)) in upgraded
            if is_users and (blocker := _timer_blocker(callback, args)):
                self._add(
                    f"A pending timer could not be called after this upgrade: {blocker}. Keep the method until its "
                    f"timers have run, or let migrate cancel the timer and start another."
                )

    def check_variables(self, old: Rebuild, old_id: bytes, new: Code) -> list[str]:
        """Add a reason for each class attribute or global that methods have changed, and that the upgrade would reset.

        Return the variables of the new code that preserve such a changed value, so that the next upgrade checks them
        too. A value is preserved if both versions share a helper class, or if ``migrate`` has assigned it. ``old`` has
        loaded the objects' data, and gives access to the variables of the replaced code, whose id is ``old_id``.
        """
        # Use the stored list of changes: a replica may not have loaded the old code, and all must decide alike.
        changed = old.changed_variables(old_id)
        if not changed:
            return []
        new_parts = DeepParts(new.classes.values())
        variable_names = new_parts.user_variables()
        preserved = []
        for name in changed:
            matches = _matching_names(name, variable_names)
            if not matches:  # The variable was removed on purpose.
                continue
            # ``migrate`` has moved the value into ``self``, where it shadows the class attribute.
            if last_name(name) in self._added and all(_is_default(new.cls, other) for other in matches):
                continue
            value = old.old_value(old_id, name)
            if type(value) is decimal.Context:  # Each rounding sets one of its flags, which is no state worth saving.
                continue
            now = ""
            if value is not NO_PART:  # The old value could be loaded.
                if all(full_digest(new_parts.values[other]) == full_digest(value) for other in matches):
                    preserved += matches
                    continue
                now = f" It is now {StateRepr().line(value)}."
            self._add(
                f"A method has changed {describe_variable(name)}, which would start anew as the new source has "
                f"it.{now} Keep that value in an attribute of self instead, let migrate set it, and remove or rename "
                f"the variable. migrate cannot read the old variable, so stop the calls that change it, and read it "
                f"through a method: the text here may be shortened, or out of date."
            )
        return preserved

    def _add(self, reason: str) -> None:
        self._reasons[reason] = None


def _matching_names(variable: str, names: list[str]) -> list[str]:
    """Return the names that a variable has in the new code, where its class or its module may have been renamed."""
    exact = [name for name in names if name.rstrip("'") == variable.rstrip("'")]
    return exact or [name for name in names if last_name(name) == last_name(variable)]


def _is_default(cls: type, variable: str) -> bool:
    """Return whether a variable is an attribute of a class or of its bases, which an instance attribute shadows."""
    return any(variable == f"{base.__module__}:{base.__qualname__}.{last_name(variable)}" for base in cls.__mro__)


def _explain_attributes(missing: Sequence[str], removed: Sequence[str]) -> str:
    names = ", ".join(f"self.{name}" for name in missing)
    text = f"The new __init__ assigns {names}, which the object lacks, since an upgrade does not run __init__."
    if not removed:
        return f"{text} Set what is missing in a migrate function (--migrate). {_ONLY_IF_MISSING}"
    return f"{text} It no longer assigns {', '.join(f'self.{name}' for name in removed)}. {_MOVE_VALUES}"


def _explain_fields(change: _EditedFields, missing: Sequence[str], *, has_pending: bool) -> str:
    """Return the reason for stored values that miss new fields, with advice that suits the kind of edit."""
    are_fields = missing[0] in constructor_fields(change.cls)  # Declared fields, as opposed to attributes.
    origin = "this upgrade adds to its fields" if are_fields else "its new __init__ assigns"
    text = f"A stored {change.cls.__qualname__} lacks {', '.join(missing)}, which {origin}."
    if change.removed:
        text += f" The class no longer has {', '.join(change.removed)}. {_MOVE_VALUES}"
    elif not are_fields:
        text += f" An upgrade runs no __init__, so set what is missing in a migrate function. {_ONLY_IF_MISSING}"
    elif user_defined_hash(change.cls) not in (None, object.__hash__):
        text += (
            f" Give each new field a constant default, or let a migrate function replace each such value by a new one: "
            f"a dict or a set no longer finds a key that is changed in place. {_ONLY_IF_MISSING}"
        )
    else:
        text += f" Give each new field a constant default, or set it in a migrate function. {_ONLY_IF_MISSING}"
    if has_pending:
        text += " If only a call, a task or a timer has the value, let that end first."
    return text


def _explain_move(old: type, new: type, missing: Sequence[str]) -> str:
    return (
        f"A stored {old.__qualname__} lacks {', '.join(missing)}. It keeps its class of the module {old.__module__}, "
        f"since the one in {new.__module__} has other fields. In a migrate function, replace each such value by an "
        f"instance of the new class. Or move the class in one upgrade, and change its fields in the next."
    )


def _instance_attributes(instance: Any) -> frozenset[str]:
    """Return the names in an instance's ``__dict__``."""
    return frozenset(object.__getattribute__(instance, "__dict__") if type(instance).__dictoffset__ else ())


def _has(instance: Any, name: str) -> bool:
    """Return whether an instance has an attribute, or its class supplies it. No property runs."""
    found = inspect.getattr_static(instance, name, _ABSENT)
    # A slot may be empty, and only ``__getattr__`` itself knows what it supplies.
    if type(found) is MemberDescriptorType or (found is _ABSENT and hasattr(type(instance), "__getattr__")):
        return hasattr(instance, name)
    return found is not _ABSENT


# Suspended frames.


def _frame_blockers(frame: coroutines.Frame, upgraded: Mapping[int, Before]) -> Iterator[str]:
    """Yield the blockers of a suspended frame: uses of its object, or of a class, that would fail after it resumes.

    A frame finishes with its old code, but finds the new attributes and methods in ``self``. ``upgraded`` has the
    earlier class and attributes of each upgraded object, by its identity.
    """
    definition = frame.definition
    variables = frame.variables()
    # The frame may have a bound method already, as in ``self._ship(await self._pack())`` or ``wait_for(self._ready)``.
    needed = [value for name, value in variables.items() if name in frame.site.read_later]  # Variables read later.
    for name in filter(None, map(removed_method, (*frame.saved.values(), *needed))):
        yield f"self.{name} is gone"
    # Installed code, such as asyncio's, was not written for the user's class. Without a source no use is known.
    if definition.is_installed or definition.source is None:
        return
    # Only code that an upgrade has replaced can meet other versions of classes than it was written for.
    is_older = OLDER in definition.namespace
    # A frame that has not started has yet to run its whole function.
    for use in coroutines.uses_after(definition.source, frame.site.line if frame.position else None):
        # ``super()`` has no value to look at. Python makes it from these two variables.
        if use.variable == "super" and "self" in variables and "__class__" in variables:
            yield from _super_blockers(variables["__class__"], variables["self"], use.attribute)
        value = variables.get(use.variable) if use.variable in frame.cells else definition.namespace.get(use.variable)
        if identity(value) in upgraded and use.attribute:
            blocker = _object_blocker(value, upgraded[identity(value)], use)
        elif is_older and issubclass(type(value), type) and received_version(value) is not None:
            blocker = _class_blocker(value, use)
        else:  # It is neither an upgraded object nor a class that may have been replaced.
            continue
        if blocker:
            yield f"{'.'.join(filter(None, (use.variable, use.attribute)))} {blocker}"


def _super_blockers(cls: type, instance: Any, attribute: str) -> Iterator[str]:
    bases = type(instance).__mro__
    if cls not in bases:
        yield "super() needs the class under its old name"
    elif attribute and find_definition(bases[bases.index(cls) + 1 :], attribute)[0] is None:
        yield f"super().{attribute} is gone"


def _object_blocker(instance: Any, before: Before, use: coroutines.LaterUse) -> str:
    """Return why old code's later ``use`` of an attribute would break on the upgraded object, or "" if it would not."""
    old_class, old = find_definition(getattr(before.cls, "__mro__", ()), use.attribute)  # In the old class.
    if not _has(instance, use.attribute):
        # The upgrade is not to blame for an attribute that the object never had. Another call may yet assign it.
        has_had_it = use.attribute in before.attributes or (old_class and type(old) is not MemberDescriptorType)
        return "is gone" if has_had_it else ""
    new = inspect.getattr_static(instance, use.attribute, None)
    if type(old) is property and type(new) is FunctionType:  # ``if self.is_ready`` would always hold.
        return "has become a method"
    if type(old) is FunctionType and type(new) is property:
        return "has become a property"
    if use.arguments is None or type(new) not in _METHODS or type(old) not in _METHODS:  # Not a method call.
        return ""
    if _is_async(new) and not _is_async(old) and not use.is_awaited:  # Its body would silently never run.
        return "has become async"
    # The old code awaits the result, which still works if the new method passes on something awaitable.
    if _is_async(old) and not _is_async(new) and not _seems_to_return_awaitable(new, instance):
        return "is no longer async"
    if _call_blocker(old.__get__(instance, type(instance)), use.arguments):  # The call was already invalid.
        return ""
    return _call_blocker(getattr(instance, use.attribute), use.arguments)


def _is_async(method: Any) -> bool:
    return any(map(inspect.iscoroutinefunction, functions_in(method)))


def _seems_to_return_awaitable(method: Any, instance: Any) -> bool:
    """Guess whether a non-async method returns an awaitable, so that old code can still await its result.

    It must return the result of a call, and use an async function, asyncio or Ray.
    """
    for function in functions_in(method):
        if not returns_a_call(function.__code__):
            continue
        names = function.__code__.co_names
        variables = variables_of(function)
        used = [inspect.getattr_static(instance, name, None) for name in names]
        used += *variables.globals.values(), *variables.bound.values()
        if "asyncio" in names or "remote" in names or any(map(_produces_awaitables, used)):
            return True
    return False


def _produces_awaitables(value: Any) -> bool:
    """Return whether a value is an async function, or an object of asyncio such as a queue."""
    return _is_async(value) if type(value) in _METHODS else type(value).__module__.startswith("asyncio.")


def _class_blocker(cls: Any, use: coroutines.LaterUse) -> str:
    if use.attribute:
        return "" if hasattr(cls, use.attribute) else "is gone"
    # A metaclass may take other arguments than the signature says, as pydantic's does.
    is_plain = type(cls) in (type, ABCMeta) and not hasattr(cls, "__signature__")
    return _call_blocker(cls, use.arguments) if is_plain and use.arguments is not None else ""


def _call_blocker(function: Any, arguments: coroutines.Arguments) -> str:
    error = _binding_error(function, (None,) * arguments.n_positional, dict.fromkeys(arguments.keywords))
    return f"does not take its arguments any more ({error})" if error else ""


# Timers.


def _timer_blocker(callback: Any, args: tuple[Any, ...]) -> str:
    """Return why a timer's callback cannot be called with its arguments, or "" if it can."""
    if name := removed_method(callback):
        return f"the method {name!r} is gone"
    keywords = {}
    if type(callback) is partial:
        args = (*callback.args, *args)
        keywords = callback.keywords
        callback = callback.func
    if error := _binding_error(callback, args, keywords):
        return f"{getattr(callback, '__qualname__', 'its callback')} does not take the timer's arguments ({error})"
    return ""


def _binding_error(function: Any, args: tuple[Any, ...], keywords: Mapping[str, Any]) -> str:
    """Return Python's message for why a function does not accept these arguments, or "" if it does."""
    try:
        read_signature(function, follow_wrapped=False).bind(*args, **keywords)
    except TypeError as error:
        return str(error)
    except ValueError:  # Some builtins have no signature.
        pass
    return ""
