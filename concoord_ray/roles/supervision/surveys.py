"""Decide when an executor is surveyed for the metrics of its objects, and which of its slots count.

Every replica executes every slot, and may replay it. So that a call counts at most once, only the leader counts, only
in the slots that it has proposed, and only in slots that no earlier survey has covered.
"""

from __future__ import annotations

from collections.abc import Callable

from concoord_ray.paxos.log import NEVER
from concoord_ray.protocol.executor_messages import Survey
from concoord_ray.protocol.monitoring import SurveyResult


class Surveys:
    """The surveys of one replica. There are none until ``request`` is called."""

    def __init__(self) -> None:
        #: Whether the executor's next request should be a survey.
        self.is_due = False
        self._on_findings: Callable[[SurveyResult], None] | None = None
        self._now_ns = 0
        self._first_own_slot = NEVER
        self._last = SurveyResult(next_slot=0, is_sweeping=False)
        self._covered_slot = 0  # Surveys have covered the slots below this one.
        self._n_answered = 0

    def request(
        self, on_findings: Callable[[SurveyResult], None], now_ns: int, first_own_slot: int, applied_slot: int
    ) -> None:
        """Ask for a survey, unless this is an idle follower. ``first_own_slot`` is ``NEVER`` on a follower."""
        is_leader_involved = min(first_own_slot, self._first_own_slot) != NEVER
        self.is_due |= is_leader_involved or self._last.is_sweeping or self._last.next_slot != applied_slot
        self._on_findings = on_findings
        self._now_ns = now_ns
        self._first_own_slot = first_own_slot

    def on_new_state(self) -> None:
        """Tell an executor that has taken over which slots count, before it replays any."""
        self.is_due = self._on_findings is not None

    def begin(self) -> Survey:
        """Return the request for the survey that is due."""
        self.is_due = False
        return Survey(self._n_answered + 1, self._now_ns, max(self._first_own_slot, self._covered_slot))

    def end(self, findings: SurveyResult) -> None:
        """Pass on the response to a survey."""
        self._n_answered += 1
        self._covered_slot = max(self._covered_slot, findings.next_slot)
        self._last = findings
        assert self._on_findings is not None
        self._on_findings(findings)
