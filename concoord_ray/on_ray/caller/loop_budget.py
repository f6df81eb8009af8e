"""Decide whether ``.remote()`` may block an event loop to wait for a reply.

The alternative, an unresolved ref, also costs the loop time: to create it, and to share the GIL with the threads that
resolve it. Each method has a credit balance, and may wait while waiting is the cheaper option. So waiting stops by
itself for a slow method, a contended lock, a slow disk or a distant leader, and is retried occasionally. A successful
wait is free if the loop has no other task.
"""

from __future__ import annotations

import asyncio
import time

#: The loop time that an unresolved ref costs, as a multiple of the time to start the call. The remainder is spent
#: when it resolves. ``make bench ARGS=--loop`` shows the total, as the time per call with 100 tasks.
_COST_FACTOR = 3.0
#: The cap on each sample of that cost, since a sample may include a stall, or the start of the gateway itself.
_MAX_COST_S = 0.0015
#: The weight of a new sample in the moving average.
_SAMPLE_WEIGHT = 0.05
#: The cap on the saved time that a method may spend on later waits. It covers a short run of late replies.
_MAX_CREDIT_S = 0.03
#: The cap on a debt, so that the effect of one long stall soon wears off.
_MAX_DEBT_S = 0.006
#: The fraction of its cost that a call without a wait adds to the credit. This bounds the overhead of futile waits.
_RETRY_SHARE = 0.02
#: Hysteresis: a method gets this loan when it starts waiting, and repays it when it stops. A single wait would be an
#: unfair sample, since the first is slowed by the threads that still watch the last ref.
_LOAN_S = 0.003
#: A method starts with a debt of about 30 calls, in which the moving average settles.
_FIRST_CREDIT_S = -0.0003
#: The loop's tasks are counted at most this often, since that takes long if there are thousands.
_COUNT_TASKS_S = 0.05


class LoopBudget:
    """The time that each method has saved by waiting. It needs no lock: a race only adds or omits a wait."""

    def __init__(self) -> None:
        #: For each method, the moving average of the loop time that an unresolved ref costs.
        self._costs_s: dict[str, float] = {}
        self._credits_s: dict[str, float] = {}
        #: The loop that has already waited in its current iteration.
        self._blocked_loop: asyncio.AbstractEventLoop | None = None
        self._is_alone = False
        self._count_at_s = 0.0

    def may_wait(self, method: str) -> bool:
        """Return whether a call may wait. Only one per iteration may, so that concurrent calls overlap."""
        return self._credits_s.get(method, 0.0) > 0 and self._blocked_loop is not asyncio.get_running_loop()

    def waited(self, method: str, took_s: float, *, has_result: bool) -> None:
        """Record a wait. Unless the call ``has_result`` now, the wait has saved nothing."""
        if (now_s := time.monotonic()) >= self._count_at_s:
            self._count_at_s = now_s + _COUNT_TASKS_S
            self._is_alone = len(asyncio.all_tasks()) <= 1
        saved_s = self._costs_s.get(method, 0.0) if has_result else 0.0
        self._add(method, saved_s if has_result and self._is_alone else saved_s - took_s)
        self._blocked_loop = asyncio.get_running_loop()
        self._blocked_loop.call_soon(setattr, self, "_blocked_loop", None)

    def used_unresolved_ref(self, method: str, took_s: float) -> None:
        """Record how long it took to start a call with an unresolved ref."""
        cost_s = self._costs_s.get(method, 0.0)
        cost_s += _SAMPLE_WEIGHT * (min(_COST_FACTOR * took_s, _MAX_COST_S) - cost_s)
        self._costs_s[method] = cost_s
        self._add(method, _RETRY_SHARE * cost_s)

    def _add(self, method: str, time_s: float) -> None:
        before_s = self._credits_s.get(method, _FIRST_CREDIT_S)
        credit_s = before_s + time_s
        if (credit_s > 0) != (before_s > 0):
            credit_s += _LOAN_S if credit_s > 0 else -_LOAN_S
        self._credits_s[method] = max(-_MAX_DEBT_S, min(credit_s, _MAX_CREDIT_S))
