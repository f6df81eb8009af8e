"""Mistakes in making outgoing calls. ``mutants`` says what a mutant is."""

from __future__ import annotations

from typing import Any

from concoord_ray.executor.outgoing.actors import ActorLife
from concoord_ray.executor.outgoing.outbox import OutboxCall
from concoord_ray.executor.state_machine.effects.outgoing_calls import OutgoingCalls
from tests.sim.mutants import mutant
from tests.sim.scenario import Kind


@mutant(OutgoingCalls, "_find_job", Kind.OUTBOX, "CallsLeaveOnce", seeds=40, weekly=False)
def _takes_any_term(original: Any, calls: Any, session: Any, name: str, term: int) -> Any:
    """A dispatcher that was replaced is not fenced off."""
    return original(calls, session, name, calls._state.dispatchers.last_term)


@mutant(OutboxCall, "mark_offered", Kind.OUTBOX, "CallsLeaveOnce", seeds=10)
def _forgets_offer(call: Any) -> None:
    """An outgoing call counts as lost only if its dispatcher had confirmed it."""


@mutant(ActorLife, "on_resubmit", Kind.OUTBOX, "CallsLeaveOnce", seeds=20)
def _keeps_old_handle(life: Any) -> None:
    """The state keeps the handle that an actor had before its dispatcher was lost."""


@mutant(OutgoingCalls, "_complete_long_poll", Kind.OUTBOX, "Liveness", seeds=10)
def _never_wakes(calls: Any, job: Any) -> None:
    """A dispatcher is not told of a timer's outgoing call."""
