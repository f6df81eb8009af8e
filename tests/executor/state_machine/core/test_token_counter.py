"""The counter of fencing tokens, by itself."""

from __future__ import annotations

from concoord_ray.executor.state_machine.state_machine import StateMachine


def test_ids_do_not_repeat_and_differ_between_ensembles() -> None:
    here = StateMachine("here").effects
    there = StateMachine("there").effects
    ids = [*here.new_ids(1), *here.new_ids(2500), *here.new_ids(1000), *here.new_ids(1), *there.new_ids(2500)]
    assert len(set(ids)) == len(ids)
    assert max(ids) < 2**53
