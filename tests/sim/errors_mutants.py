"""Errors that deny a call an effect which it has had. ``mutants`` says what a mutant is."""

from __future__ import annotations

from typing import Any

from concoord_ray.client.call_timeouts import CallTimeouts
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.executor.state_machine.tables import answers
from tests.sim.mutants import mutant
from tests.sim.scenario import Kind


@mutant(answers, "for_caller", Kind.ERRORS, "ErrorsAreTrue", seeds=3, weekly=False)
def _passes_inner_errors_on(error: BaseException, _method: str) -> BaseException:
    """The error of a method's own call reaches the method's caller as it is."""
    return error


@mutant(PendingCall, "may_have_run", Kind.ORDER, "ErrorsAreTrue", seeds=10)
def _forgets_sending(*_: Any) -> bool:
    """A call that times out is said to have no effect, although it was sent."""
    return False


@mutant(CallTimeouts, "time_out", Kind.ERRORS, "NoFailureWithoutFaults", seeds=1, first_seed=11)  # It has no faults.
def _gives_up_at_once(timeouts: CallTimeouts, call: PendingCall) -> None:
    """A call that times out has an unknown outcome, although the log could have decided it."""
    if call.outcome is None:
        timeouts._abandon(call)
