"""Mistakes in the calls that objects make of each other. ``mutants`` says what a mutant is."""

from __future__ import annotations

from typing import Any

from concoord_ray.executor.outgoing.mailbox import CallRef, Mailbox
from concoord_ray.executor.state_machine.effects.call_sender import CallSender
from concoord_ray.protocol.commands import Call
from tests.sim.mutants import mutant
from tests.sim.scenario import Kind


@mutant(Mailbox, "_send", Kind.TRANSFERS, "MoneyIsExact", seeds=10, weekly=False)
def _delivers_twice(original: Any, mailbox: Any, command: Any, after: Any = ()) -> Any:
    """An object's call is now and then delivered twice, under two numbers."""
    seq = original(mailbox, command, after)
    if type(command) is Call and command.method == "deposit" and not seq % 5:
        original(mailbox, command, after)
    return seq


@mutant(Mailbox, "accepts", Kind.TRANSFERS, "MoneyIsExact Liveness", seeds=30)
def _ignores_crossing(*_: Any) -> bool:
    """An answer is final although the object's cancellation has crossed it."""
    return True


@mutant(CallRef, "cancel_if_given_up", Kind.TRANSFERS, "MoneyIsExact Liveness", seeds=10)
def _goes_on_waiting(*_: Any) -> None:
    """An object's acquire goes on after its await was cancelled."""


@mutant(CallSender, "on_deletion", Kind.TRANSFERS, "NothingIsLeftHeld Liveness", seeds=10)
def _overlooks_deletion(*_: Any) -> None:
    """A deleted object keeps its permit."""
