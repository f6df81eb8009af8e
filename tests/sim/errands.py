"""Errands that fail in many ways, and the check that an error which denies a call any effect is true.

The simulator and the chaos test share this module, so it knows nothing of either.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from typing import Any, NamedTuple

from concoord_ray import errors
from concoord_ray.executor.outgoing.handles import look_up
from concoord_ray.runtime.methods import readonly

_STEPS = ("return", "sleep", "call the deleted", "look up", "enter a block", "await a call", "pass on", "pass on")
_NEVER_RAN = (errors.NoSuchObject, errors.Overloaded, errors.QuorumLost, errors.FrameTooLarge)
_NEVER_RAN_UNLESS_WAITING = (errors.CallCancelled, errors.CallTimeout, errors.Quarantined, errors.SessionExpired)
#: With these words an error says that its call may have begun.
_HAS_WAITED = ("no longer waiting", "remains in effect", "The call was cancelled.")


def denies_effect(error: BaseException) -> bool:
    """Return whether an error tells its caller that the call has had no effect."""
    if isinstance(error, _NEVER_RAN_UNLESS_WAITING):
        return not any(words in str(error) for words in _HAS_WAITED)
    return isinstance(error, _NEVER_RAN)


class Errand(NamedTuple):
    """A call with a unique name. Each "pass on" among its steps makes another call, with the steps after it."""

    name: str
    steps: tuple[str, ...]
    patience_s: float

    @classmethod
    def drawn(cls, name: str, rng: random.Random) -> Errand:
        return cls(name, (*rng.choices(_STEPS, k=2), "return"), rng.choice((0.001, 0.01, 0.05)))


class Clerk:
    """Has the effect of an errand first, and then takes a step whose error it does not catch."""

    def __init__(self, closed: Any) -> None:
        """``closed`` is a semaphore without permits."""
        self._closed = closed
        self._done: list[str] = []
        self._denied: dict[str, str] = {}

    async def run(self, errand: Errand, colleague: Any, deleted: Any) -> None:
        self._done.append(errand.name)
        step = errand.steps[0]
        if step == "sleep":
            await asyncio.sleep(errand.patience_s)
        elif step == "call the deleted":
            await deleted.getvalue.aio()
        elif step == "look up":
            look_up("nobody", None)
        elif step == "enter a block":
            async with self._closed.holding(timeout=errand.patience_s):
                pass
        elif step == "await a call":
            await self._closed.acquire.options(timeout=errand.patience_s).aio()
        elif step == "pass on":
            await self._pass_on(Errand(f"{errand.name}+", errand.steps[1:], errand.patience_s), colleague, deleted)

    async def _pass_on(self, errand: Errand, colleague: Any, deleted: Any) -> None:
        try:
            await colleague.run.options(timeout=3 * errand.patience_s).aio(errand, self, deleted)
        except errors.ConcoordError as error:
            if denies_effect(error):
                self._denied[errand.name] = repr(error)
            raise

    @readonly
    def records(self) -> tuple[list[str], dict[str, str]]:
        """Return the errands that it has done, and the errors that have denied those which it has passed on."""
        return self._done, self._denied


def false_denials(denied: dict[str, str], records: Iterable[tuple[list[str], dict[str, str]]]) -> dict[str, str]:
    """Return the errors of the errands that were done all the same. ``denied`` has those that processes have got."""
    done: list[str] = []
    for own, passed_on in records:
        done += own
        denied = denied | passed_on
    return {name: denied[name] for name in done if name in denied}
