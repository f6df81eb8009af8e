"""The counter of fencing tokens, by itself."""

from __future__ import annotations

from concoord_ray.protocol.execution_marker import mark
from concoord_ray.state_machine.state_machine import StateMachine
from concoord_ray.state_machine.tables.replication_modes import Mode
from concoord_ray.state_machine.token_counter import TokenCounter

COPIED = 1
LOCK = 2


def draw(counter: TokenCounter, object_id: int) -> int:
    mark(object_id, "acquire")
    token = counter.next_token()
    mark(0, "")
    return token


def test_ids_do_not_repeat_and_differ_between_ensembles() -> None:
    here = StateMachine("here").effects
    there = StateMachine("there").effects
    ids = [*here.new_ids(1), *here.new_ids(2500), *here.new_ids(1000), *here.new_ids(1), *there.new_ids(2500)]
    assert len(set(ids)) == len(ids)
    assert max(ids) < 2**53


def test_a_lock_gets_the_leaders_token_however_many_a_copied_object_has_drawn() -> None:
    states = [StateMachine("here").state, StateMachine("here").state]
    for state in states:
        state.modes[COPIED] = Mode.DECLARED
    leader, follower = (state.tokens for state in states)
    draw(leader, COPIED)
    token = draw(leader, LOCK)

    follower.begin_slot({LOCK: leader.draws[LOCK]})
    for _ in range(3):
        draw(follower, COPIED)
    assert draw(follower, LOCK) == token
