"""``local(restart_every_call=True)``: restore from a snapshot after every slot, and between event loop iterations.

This tests that objects survive a restart at every await. A *round* is one iteration of the replicated event loop. A
real replica runs many rounds in one slot, and can take a snapshot between two rounds only if its tasks have used up
their step budget. Here the next round is deferred to another slot, which follows immediately at the same ensemble time.
"""

from __future__ import annotations

import contextlib
import gc
import sys
import warnings
from collections.abc import Callable, Iterator
from functools import partial

from typing_extensions import override

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.execution_marker import MARKER
from concoord_ray.protocol.snapshots import SnapshotFailed
from concoord_ray.runtime import coroutines
from concoord_ray.runtime.context import current
from concoord_ray.runtime.pickling.interface.state import saving, size_of
from concoord_ray.runtime.primitives import Alarm, Primitive
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

#: The maximum number of rounds per command that get a restart, since tasks may wake each other for ever.
_MAX_ROUNDS = 100
#: A task with more consecutive ``sleep(0)`` calls than this is polling, and further restarts would show nothing new.
_MAX_SPINS = 10


class _NextRound(Primitive):
    """The callbacks of a deferred round."""

    def __init__(self, callbacks: list[coroutines.Callback]) -> None:
        self.object_id = callbacks[0].owner.object_id
        self._callbacks = callbacks

    @override
    def _on_alarm(self, alarm: Alarm) -> None:
        for callback in self._callbacks:
            current().effects.schedule(callback)


class Restarts:
    """The restarts of one replica."""

    def __init__(self, restart: Callable[[], None], on_failure: Callable[[SnapshotFailed], None]) -> None:
        self._restart = restart
        self._on_failure = on_failure
        #: Whether nothing has run since the last restart.
        self._is_fresh = False
        self._has_deferred = False
        self._n_rounds = 0
        self._n_entries = 0

    def begin_slot(self, machine: StateMachine, n_entries: int) -> None:
        """Reset the per-slot state, and install the hook that defers rounds."""
        self._n_rounds = self._n_rounds + 1 if self._has_deferred else 0
        self._has_deferred = False
        self._is_fresh = not n_entries
        self._n_entries = n_entries
        machine.effects.callbacks.intercept = partial(self._defer, machine)

    def end_slot(self) -> bool:
        """Restart from a snapshot. Return whether a round was deferred, so that another slot must follow."""
        try:
            self._restart()
        except SnapshotFailed as failure:
            # Ignore the failure if a deferred round may still make the state picklable.
            if not self._has_deferred:
                self._on_failure(failure)
        return self._has_deferred

    def _defer(self, machine: StateMachine, callbacks: list[coroutines.Callback]) -> bool:
        """Defer a round to a timer that fires after the next restart, if that is safe and useful. True if deferred."""
        # Run the first round after a restart, or nothing would progress. Limit the restarts: rounds may never end.
        if self._is_fresh or self._n_rounds >= _MAX_ROUNDS:
            self._is_fresh = False
            return False
        if 0 <= MARKER.entry < self._n_entries - 1:  # A later entry of this slot would overtake a deferred round.
            return False
        # Tasks that only spin on ``sleep(0)`` are polling, and more restarts would show nothing new.
        if all(task is not None and task.n_spins > _MAX_SPINS for task in map(coroutines.task_of, callbacks)):
            return False
        # An unreferenced object would be deleted before the deferred round could make the call that keeps it alive.
        if not machine.state.refcounts.is_referenced(callbacks[0].owner.object_id):
            return False
        with saving(machine.effects):
            # Callbacks may hold unpicklable values, such as a ``re.Match``. A restart would lose those, so do not
            # defer.
            if not call_or_empty(size_of, callbacks, {}, sys.maxsize):
                return False
        machine.state.timers.set(Alarm(_NextRound(callbacks), machine.effects.time_ns))
        self._has_deferred = True
        return True


@contextlib.contextmanager
def without_warnings_of_old_states() -> Iterator[None]:
    """Suppress "never awaited" warnings for coroutines in the states that restarts discard. Their copies do run."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        try:
            yield
        finally:
            gc.collect()
