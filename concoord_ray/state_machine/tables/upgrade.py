"""Upgrade an object: pickle its group's data, load a copy with the new classes, migrate the copy, and swap it in.

The group does not change before the swap, and the swap runs no user code. So a failed upgrade has no effect. An upgrade
also fails if a timer that is pending after the migration could not be called. The objects of a family are upgraded
together: no group is swapped before all are migrated.

``migrate`` may start a background task again that the upgrade cancels. So such a task cleans up first, in the copy, and
is then ``done()``. If that fails, as when it needs migrated data, the copy is made anew, and the task cleans up later.

The upgraded object gets the new class, whatever that class is called. The other replicated objects of the group keep
their classes. Every other instance in the group gets the new class with the same full name, if there is one. Old code
that remains in use is changed to refer to the new classes. An opaque value is opened only if it has one of the new
classes, or if ``migrate`` reads it.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, NoReturn

import msgspec
from typing_extensions import override

from concoord_ray import coroutines
from concoord_ray.pickling.trial_pickling import by_identity, check_picklable
from concoord_ray.protocol.commands import Upgrade
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.user_code_faults import FaultKind
from concoord_ray.runtime.context import Alarm, CallContext, Effects, Primitive, entered
from concoord_ray.runtime.read_only_effects import ReadOnlyEffects
from concoord_ray.runtime.safe_repr import identity, read_signature
from concoord_ray.runtime.timer import Timer
from concoord_ray.state_machine.tables.answers import Answer, run
from concoord_ray.state_machine.tables.class_replacement import Rebuild, WouldShare
from concoord_ray.state_machine.tables.family_records import Blueprint
from concoord_ray.state_machine.tables.group_data import Loaded
from concoord_ray.state_machine.tables.group_picklers import removed_method
from concoord_ray.state_machine.tables.groups import Record
from concoord_ray.state_machine.tables.method_calls import loop_for_methods
from concoord_ray.state_machine.tables.object_table import ObjectTable, TableEffects
from concoord_ray.state_machine.tables.user_code import Code, Library

#: How many steps may run before ``migrate``, for each that is ready at first. A task may ignore its cancellation.
_CLEAN_UP_STEPS = 1000


def is_known(record: Record, command: Upgrade) -> bool:
    """Return whether an object has, or once had, every class version that an upgrade sends.

    For a forced upgrade the result is False, unless the object has had one with this ``upgrade_id`` and this class.
    """
    known = {record.info.about.class_id, *(class_id for class_id, _ in record.past_classes)}
    if command.force:
        has_had_it = bool(command.upgrade_id) and command.upgrade_id in known
        if not has_had_it or command.about.class_id != record.info.about.class_id:
            return False
    return known.issuperset((command.about.class_id, *command.classes))


def is_needed(record: Record, command: Upgrade) -> bool:
    """Return whether an upgrade changes an object.

    An upgrade to a version that the object has, or has had, does nothing. There is one exception: an upgrade to the
    present version runs if the object's group has code for another version of Python, because the command brings new
    copies of those classes.
    """
    if not is_known(record, command):
        return True
    is_present = command.about.class_id == record.info.about.class_id
    return is_present and not all(code.is_runnable for code in record.group.codes)


def upgrade_objects(
    objects: ObjectTable, context: CallContext, records: Sequence[Record], command: Upgrade
) -> Answer | None:
    """Give objects another class. If that fails for one of them, nothing changes and the error is returned."""
    error: Answer | None = run(context, _upgrade, (records, command, objects.library, objects.effects))
    return error


def _upgrade(records: Sequence[Record], command: Upgrade, library: Library, effects: TableEffects) -> None:
    """Give objects a new class. If user code raises, the error propagates and nothing has changed."""
    codes: list[Code] = []
    copies: list[_Migrating] = []
    mark(command.object_id, "__setstate__")
    try:
        # The objects' new class comes first.
        pickled_classes = {command.about.class_id: command.cls, **command.classes, **command.spares}
        for code_id, pickled in pickled_classes.items():
            # Retain each code at once, because a later code may use its classes.
            codes.append(library.retain(library.code_for(code_id, pickled)))
        names = {name: cls for code in reversed(codes) for name, cls in code.all_names().items()}
        by_id = dict(library.by_id)
        batches = _batches(records, _batch_key)
        for batch in batches:  # The loop may append to the list.
            groups = list(dict.fromkeys(record.group for record in batch))
            new_rebuild = partial(Rebuild, groups, library, effects, names, by_id)
            migrated = [record for record in batch if command.migrate and _migrates(record, command)]
            try:
                copies.append(_load(new_rebuild, batch, migrated, codes, effects))
            except WouldShare:
                batches += _batches(batch, attrgetter("group"))
            else:
                _migrate(copies[-1], batch, command, codes[0])
        for record in records:
            _describe_anew(record, command, codes[0])
        for copy in copies:
            copy.commit()
    except BaseException:
        for copy in copies:
            copy.discard()
        raise
    finally:
        for code in codes:
            library.release(code)


def _batches(records: Iterable[Record], key: Callable[[Record], object]) -> list[list[Record]]:
    by_key: dict[object, list[Record]] = {}
    for record in records:
        by_key.setdefault(key(record), []).append(record)
    return list(by_key.values())


def _batch_key(record: Record) -> object:
    """Return a value that is equal for groups which one pickle can copy. That is much faster than one for each."""
    group = record.group
    return group.codes if group.data is None and group.frozen is None else group


def _is_recompiled(record: Record, command: Upgrade) -> bool:
    """Return whether an upgrade brings the same source code, compiled by another version of Python."""
    about = record.info.about
    return bool(about.source) and about.source == command.about.source and about.python != command.about.python


def _migrates(record: Record, command: Upgrade) -> bool:
    """Return whether ``migrate`` is to run on an object: not for code that it has had, also under another Python."""
    return not is_known(record, command) and (command.force or not _is_recompiled(record, command))


def _load(
    new_rebuild: Callable[[], Rebuild],
    records: Sequence[Record],
    migrated: Sequence[Record],
    codes: Sequence[Code],
    effects: Effects,
) -> _Migrating:
    """Return a copy of the groups of ``records`` with the new class, in which ``migrated`` are ready to migrate."""

    def load() -> _Migrating:
        rebuild = new_rebuild()
        copy = _Migrating(effects, rebuild, rebuild.load_upgraded(records, codes, migrates=bool(migrated)), codes[0])
        copy.carry_over_tasks(migrated)
        return copy

    copy = load()
    if copy.clean_up():
        return copy
    copy.discard()
    return load()


def _migrate(migrating: _Migrating, records: Sequence[Record], command: Upgrade, code: Code) -> None:
    """Migrate the copies of ``records``, and check that they can go on."""
    rebuild = migrating.rebuild
    loaded = migrating.loaded
    others = by_identity(loaded.instances.values())
    for record in records:
        object_id = record.info.object_id
        instance = loaded.instances[object_id]
        context = CallContext(migrating, 0, 0, "", object_id)
        mark(object_id, "migrate")
        if type(instance) is Blueprint:
            context.begin_user_code()
            context.run(instance.prepare, (code.cls,))
        elif command.migrate and _migrates(record, command):
            # Each object gets its own copy of the function, or groups might come to share one of its variables.
            migrate = rebuild.receive(command.migrate)
            context.begin_user_code()  # Only now, since unpickling may have seeded the generators or drawn from them.
            with loop_for_methods(command.methods):
                context.run(migrate, (instance,))
        mark(object_id, "__getstate__", FaultKind.PICKLING)
        check_picklable(instance, others)
    deleted = [loaded.instances.get(object_id) for object_id in rebuild.group.deleted]
    _check_timers((*loaded.targets, *migrating.alarms), deleted)


def _describe_anew(record: Record, command: Upgrade, code: Code) -> None:
    """Give an object the ``info`` and ``past_classes`` that it has after an upgrade to ``code``."""
    before = record.info.about
    is_same = command.about.class_id == before.class_id or _is_recompiled(record, command)
    version = record.info.version
    if _migrates(record, command) or not is_same:
        version += 1
    past_classes = [(before.class_id, record.code.stored.full_name)]
    past_classes += ((sent_id, "") for sent_id in (*command.classes, command.upgrade_id) if sent_id)
    record.past_classes = tuple(dict.fromkeys((*record.past_classes, *past_classes)))
    methods, about = code.interface_of(command.methods, command.about)
    record.info = msgspec.structs.replace(
        record.info, class_name=command.class_name, methods=methods, about=about, version=version
    )


def _check_timers(targets: Iterable[Any], deleted: Iterable[Any]) -> None:
    """Raise TypeError if the callback of a pending timer among ``targets`` could not be called.

    A callback that is a method of one of the ``deleted`` instances is not checked, because it is never called.
    """
    never_called = {identity(instance) for instance in deleted if instance is not None}
    timers = (target.primitive for target in targets if isinstance(target, Alarm))
    for timer in timers:
        if type(timer) is not Timer or not timer.is_pending:
            continue
        if identity(getattr(timer._callback, "__self__", None)) in never_called:
            continue
        if obstacle := _find_obstacle(timer):
            raise TypeError(
                f"A pending timer could not be called after this upgrade: {obstacle}. Nothing has changed. Keep the "
                f"method until its timers have run, or let migrate cancel the timer and start another."
            )


def _find_obstacle(timer: Timer) -> str:
    """Return why a timer's callback cannot be called with its arguments, or "" if it can."""
    if name := removed_method(timer._callback):
        return f"the method {name!r} is gone"
    callback: Any = timer._callback
    args = timer._args
    keywords = {}
    if type(callback) is partial:
        args = (*callback.args, *args)
        keywords = callback.keywords
        callback = callback.func
    try:
        read_signature(callback, follow_wrapped=False).bind(*args, **keywords)
    except TypeError as error:
        return f"{getattr(callback, '__qualname__', 'its callback')} does not take the timer's arguments ({error})"
    except ValueError:  # Some builtins have no signature.
        pass
    return ""


class _Migrating(ReadOnlyEffects):
    """The ``Effects`` for ``migrate``, which may change a copy of the group, and start or cancel timers and tasks."""

    def __init__(self, effects: Effects, rebuild: Rebuild, loaded: Loaded, code: Code) -> None:
        """``rebuild`` has ``loaded`` the copy, with the new ``code``."""
        super().__init__(effects)
        self.rebuild = rebuild
        self.loaded = loaded
        self._code = code
        #: The event loop's callbacks, which run once the copy is swapped in.
        self._ready: deque[coroutines.Callback] = deque()
        self._has_refused = False
        #: The alarms that ``migrate`` has set. They are turned off if the upgrade fails.
        self.alarms: list[Alarm] = []

    def commit(self) -> None:
        """Swap the copy in."""
        self.rebuild.swap(self.loaded)
        for callback in self._ready:
            self._effects.schedule(callback)

    def discard(self) -> None:
        """Undo all that has reached beyond the copy."""
        for alarm in self.alarms:
            self._effects.turn_off(alarm)

    def carry_over_tasks(self, records: Iterable[Record]) -> None:
        """Move the tasks of these objects to the new code, or cancel them."""
        object_ids = [record.info.object_id for record in records if record.info.object_id in self.loaded.tasks]
        if not object_ids:
            return
        new_code = coroutines.NewCode(self.rebuild.functions)
        is_other_python = not all(code.is_runnable for code in self.rebuild.group.codes)
        for object_id in object_ids:
            tasks = self.loaded.tasks[object_id]
            with entered(CallContext(self, 0, 0, "", object_id)):
                tasks.note_upgrade(self._code.id, new_code.carry_over(tasks, is_other_python=is_other_python))

    def clean_up(self) -> bool:
        """Run the cancelled background tasks until they end or wait. Return False if anything fails meanwhile."""
        later = []
        n_left = _CLEAN_UP_STEPS * len(self._ready)
        while self._ready and n_left:
            callback = self._ready.popleft()
            task = coroutines.task_of(callback)
            if callback.function is None or (task is not None and not task.is_cleaning_up_in_background):
                later.append(callback)
                continue
            n_left -= 1
            mark(callback.owner.object_id, "migrate")
            context = CallContext(self, 0, 0, "", callback.owner.object_id)
            context.begin_user_code()
            with coroutines.running():
                outcome = run(context, callback.function, callback.args)
            if type(outcome) is Answer or self._has_refused:
                return False
        self._ready.extendleft(reversed(later))
        return True

    @override
    def changing_tasks(self) -> None:  # type: ignore[override]
        pass

    @override
    def schedule(self, callback: coroutines.Callback) -> None:  # type: ignore[override]
        self._ready.append(callback)

    @override
    def tasks_of(self, object_id: int) -> Any:
        if object_id not in self.rebuild.group.objects:  # It is deleted.
            return self._effects.tasks_of(object_id)
        if object_id not in self.loaded.tasks:
            self.loaded.tasks[object_id] = coroutines.Tasks(object_id)
            self.loaded.tasks[object_id].note_upgrade(self._code.id, [])
        return self.loaded.tasks[object_id]

    @override
    def id_of(self, object_id: int, instance: Any) -> int:
        record = self.rebuild.group.objects.get(object_id)
        others = () if record is None else record.group.objects
        return next((other_id for other_id in others if self.loaded.instances[other_id] is instance), object_id)

    @override
    def open_opaque(self, object_id: int, opaque: Any, *, for_good: bool = True) -> Any:
        return self.rebuild.open_opaque(opaque)

    @override
    def alarm(self, primitive: Primitive, seconds: float) -> Alarm:  # type: ignore[override]
        self.alarms.append(self._effects.alarm(primitive, seconds))
        return self.alarms[-1]

    @override
    def turn_off(self, alarm: Alarm) -> None:  # type: ignore[override]
        self._effects.turn_off(alarm)

    @override
    def caches(self, object_id: int) -> dict[Any, Any]:
        return {}  # Those of the object belong to its old data.

    @override
    def random(self) -> random.Random:
        return self._effects.random()

    @override
    def _refuse(self, what: str) -> NoReturn:
        self._has_refused = True
        raise TypeError(f"migrate cannot {what}, since that could not be undone: call a method after the upgrade")
