"""The chaos test's calls that fail: their errors are checked against what the objects have done."""

from __future__ import annotations

import itertools
import random
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import ray

import concoord_ray as concoord
from tests.integration.waiting import PATIENCE_S
from tests.sim.errands import Clerk, Errand, denies_effect, false_denials

_CALLS_A_VISIT = 6
#: The longer ones allow the fast path.
_TIMEOUTS_S = (0.002, 0.02, 0.15, 0.25)


class Diary:
    """It has no async method, so a call whose argument is not ready holds back the later ones."""

    def __init__(self) -> None:
        self.done: list[str] = []

    def note(self, name: str) -> None:
        self.done.append(name)

    def records(self) -> tuple[list[str], dict[str, str]]:
        return self.done, {}


@ray.remote
def _late(name: str) -> str:
    time.sleep(0.3)
    return name


class Errands:
    """Two clerks and a diary, and the errors that have denied their calls any effect."""

    def __init__(self, ensemble: str, seed: int) -> None:
        self._rng = random.Random(seed)
        self._numbers = itertools.count()
        self._denied: dict[str, str] = {}
        self._n_errors = 0
        closed = concoord.Semaphore.options(ensemble=ensemble).remote(0)
        clerks: Any = concoord.replicated(Clerk).options(ensemble=ensemble)
        self._clerks = [clerks.remote(closed) for _ in range(2)]
        self._diary: Any = concoord.replicated(Diary).options(ensemble=ensemble).remote()
        self._deleted = concoord.Counter.options(ensemble=ensemble).remote()
        concoord.delete(self._deleted)

    def visit(self) -> None:
        """Make impatient calls on several threads, while this one passes the diary a ref that is not ready."""
        with ThreadPoolExecutor(2) as pool:
            running = [pool.submit(self._call, self._draw()) for _ in range(_CALLS_A_VISIT)]
            ray.get(self._diary.note.remote(_late.remote("late")), timeout=PATIENCE_S)
            self._n_errors += sum(each.result(timeout=PATIENCE_S) for each in running)

    def _draw(self) -> tuple[str, Any, tuple[Any, ...]]:
        name = str(next(self._numbers))
        timeout_s = self._rng.choice(_TIMEOUTS_S)
        if self._rng.random() < 0.3:
            return name, self._diary.note.options(timeout=timeout_s), (name,)
        clerk, colleague = self._rng.choices(self._clerks, k=2)
        return name, clerk.run.options(timeout=timeout_s), (Errand.drawn(name, self._rng), colleague, self._deleted)

    def _call(self, drawn: tuple[str, Any, tuple[Any, ...]]) -> bool:
        """Return whether the call has failed."""
        name, method, args = drawn
        try:
            method(*args)
        except concoord.ConcoordError as error:
            if denies_effect(error):
                self._denied[name] = repr(error)
            return True
        return False

    def close(self) -> int:
        """Return the number of errors. Raises if one of them has denied an effect that its call has had."""
        wrong = false_denials(self._denied, [each.records() for each in (*self._clerks, self._diary)])
        assert not wrong, f"these calls have had an effect, although their errors deny it: {wrong}"
        return self._n_errors
