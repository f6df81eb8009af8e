"""The limits on unacknowledged answers, by themselves."""

from __future__ import annotations

from concoord_ray.config import Config
from concoord_ray.executor.state_machine.core.answer_limits import AnswerLimits
from concoord_ray.executor.state_machine.core.sessions import Session
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.batches import RULES_VERSION

CONFIG = Config()


def find_crowded(*kept_bytes: int) -> tuple[int, ...]:
    """Return the crowded ones among sessions 1, 2 and so on, which keep so many bytes."""
    state = StateMachine("here").state
    for session_id, size in enumerate(kept_bytes, 1):
        state.sessions._add(Session(session_id, session_id, 1, "a test"))
        state.sessions[session_id].cached_bytes = size
    state.sessions.cached_bytes = sum(kept_bytes)
    return AnswerLimits(state, CONFIG, lambda: RULES_VERSION).find_over_quota()


def test_a_session_is_crowded_above_its_own_limit() -> None:
    assert find_crowded(CONFIG.max_unacknowledged_bytes, CONFIG.max_unacknowledged_bytes + 1) == (2,)


def test_above_the_limit_of_all_sessions_a_modest_one_is_still_served() -> None:
    greedy = [CONFIG.max_reply_cache_bytes // 100 + 1] * 100
    assert find_crowded(*greedy[:90], 1) == ()
    assert find_crowded(*greedy, 1) == tuple(range(1, 101))
