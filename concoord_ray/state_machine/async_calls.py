"""Run the callbacks of the event loop (``coroutines``), after the command or the timers that have made them ready.

Each callback, such as a step of a task, runs as a timer's does: as code of its object, without a caller.

A group's callbacks run in rounds, as in asyncio, until none is left. Tasks may keep waking each other for ever, as by
``sleep(0)``. So after ``_STEPS_PER_TURN`` the rest is put off by an alarm, and other commands run meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from typing_extensions import override

from concoord_ray import coroutines
from concoord_ray.protocol.execution_marker import mark
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import Alarm, CallContext, Primitive, current, entered
from concoord_ray.state_machine.calls import Calls
from concoord_ray.state_machine.divergence_checks import note_run
from concoord_ray.state_machine.tables.answers import run
from concoord_ray.state_machine.tables.deadlines import ON_HOLD_NS
from concoord_ray.state_machine.tables.groups import Group
from concoord_ray.state_machine.tables.user_code import Code, Parts

#: No new round begins after this many steps, which take some 15 ms.
_STEPS_PER_TURN = 500
#: A task that has done ``sleep(0)`` this often in a row most likely polls. It then gets only a few steps in a turn, so
#: that it costs other calls as little as a timer without a delay.
_POLLING_SPINS = 25
_STEPS_PER_POLL = _STEPS_PER_TURN // 3
#: The pause after a turn, for each callback that has run in it. It is longer than they usually take.
_PAUSE_NS = 100_000


@stored("PostponedCallbacks")
class _PostponedCallbacks(Primitive):
    """Callbacks of one object that were ready, and are put off."""

    def __init__(self, object_id: int, callbacks: list[coroutines.Callback]) -> None:
        self.object_id = object_id
        self._callbacks = callbacks

    @override
    def _rings(self, alarm: Alarm) -> None:
        for callback in self._callbacks:
            current().effects.schedule(callback)


def run_callbacks(calls: Calls) -> None:
    """Run the callbacks that are ready, and those that these make ready. ``Calls.ready`` is empty afterwards."""
    by_group: dict[Group | None, list[coroutines.Callback]] = {}
    for callback in _take_ready(calls):
        by_group.setdefault(calls.state.objects.group(callback.owner.object_id), []).append(callback)
    by_group.pop(None, None)  # Their objects are gone.
    with coroutines.running():
        for callbacks in by_group.values():
            _take_turn(calls, callbacks)


def _take_ready(calls: Calls) -> list[coroutines.Callback]:
    ready = calls.ready
    calls.ready = []
    return ready


def _take_turn(calls: Calls, callbacks: list[coroutines.Callback]) -> None:
    """Run one group's callbacks. Each group has its own budget, so that it does not depend on the others."""
    steps = n_run = 0
    later: list[coroutines.Callback] = []
    while callbacks and steps < _STEPS_PER_TURN:
        for callback in callbacks:
            if _is_quarantined(calls, callback.owner.object_id):
                later.append(callback)
            elif not callback.cancelled():
                steps += _run(calls, callback)
                n_run += 1
        callbacks = _take_ready(calls)
    _put_off(calls, later + callbacks, _PAUSE_NS * min(max(1, n_run), _STEPS_PER_TURN))


def _run(calls: Calls, callback: coroutines.Callback) -> int:
    """Run a callback, and return the number of steps that it counts as."""
    object_id = callback.owner.object_id
    task = coroutines.task_of(callback)
    name = getattr(callback.function, "__name__", "a callback") if task is None else task.method
    mark(object_id, f"{calls.state.objects.class_name(object_id)}.{name}")
    calls.touched[object_id] = None
    note_run(calls.state, object_id, name, calls.marker.entry)
    # The callback of a timer must not seem early to the code that has set it.
    calls.tick(object_id, max(0, callback.lead_ns - calls.lead_ns(object_id)))
    context = CallContext(calls, 0, 0, "", object_id)
    context.begin_user_code()
    calls.resumed = None if task is None else task.owner.waiter_of(task)
    error = run(context, _call, (callback.function, callback.args))
    calls.resumed = None
    calls.tick(object_id)
    if error is not None:
        calls.report_error(object_id, f"the {'callback' if task is None else 'task'} {name}", error)
    return _STEPS_PER_POLL if task is not None and task.n_spins > _POLLING_SPINS else 1


def _call(function: Any, args: tuple[Any, ...]) -> None:
    function(*args)


def _is_quarantined(calls: Calls, object_id: int) -> bool:
    objects = calls.state.objects
    group = objects.group(object_id)
    record = objects.record(object_id)
    return (group is not None and group.frozen is not None) or (record is not None and record.suspension is not None)


def _put_off(calls: Calls, callbacks: list[coroutines.Callback], pause_ns: int) -> None:
    """Set an alarm for each object's callbacks. That of a quarantined object rings when the quarantine has ended."""
    state = calls.state
    by_object: dict[int, list[coroutines.Callback]] = {}
    for callback in callbacks:
        by_object.setdefault(callback.owner.object_id, []).append(callback)
    for object_id, own in by_object.items():
        alarm = Alarm(_PostponedCallbacks(object_id, own), state.time_ns + pause_ns)
        group = state.objects.group(object_id)
        if group is not None and group.frozen is not None:
            group.frozen.alarms.append(alarm)
            continue
        if _is_quarantined(calls, object_id):
            alarm.deadline_ns = ON_HOLD_NS
        state.timers.set(alarm)
        state.objects.note_target(object_id)
        calls.may_have_timers = True


def carry_over(calls: Calls, object_ids: Iterable[int], *, is_other_python: bool) -> list[str]:
    """Move the tasks in the groups of upgraded objects to the new code. Return the await of each cancelled one."""
    cancelled = []
    new_codes: dict[tuple[Code, ...], coroutines.NewCode] = {}
    for group in dict.fromkeys(filter(None, map(calls.state.objects.group, object_ids))):
        for object_id, record in group.objects.items():
            if record.tasks is None or not record.tasks.pending:
                continue
            if group.codes not in new_codes:
                parts = Parts((cls for code in group.codes for cls in code.classes.values()), has_items=False)
                new_codes[group.codes] = coroutines.NewCode(parts.functions)
            with entered(CallContext(calls, 0, 0, "", object_id)):
                cancelled += new_codes[group.codes].carry_over(record.tasks, is_other_python=is_other_python)
    return cancelled
