"""The integers that stand for what is compared. Logs and snapshots have them, so they must not change."""

from __future__ import annotations

import pytest

from concoord_ray.state_machine.comparison_keys import (
    Counters,
    Digested,
    Due,
    HashedVariable,
    ObjectState,
    VariablesOf,
    decode_digested,
    decode_due,
)


@pytest.mark.parametrize(("subject", "key"), [(ObjectState(7), 7), (VariablesOf(7), -7)])
def test_the_keys_of_what_is_due(subject: Due, key: int) -> None:
    assert subject.key == key
    assert decode_due(key) == subject


@pytest.mark.parametrize(("subject", "key"), [(ObjectState(7), 7), (HashedVariable(7), -7), (Counters(), 0)])
def test_the_keys_of_what_is_digested(subject: Digested, key: int) -> None:
    assert subject.key == key
    assert decode_digested(key) == subject
