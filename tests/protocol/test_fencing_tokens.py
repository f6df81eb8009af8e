"""Fencing tokens have one size, and never fall."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

import concoord_ray as concoord
from concoord_ray.protocol.fencing_tokens import next_generation

NOW_S, NOW_US = 1_800_000_000, 1_800_000_000 * 10**6


@given(st.lists(st.tuples(st.floats(0, 1e11), st.integers(0, 10**6 - 1), st.booleans()), max_size=6))
def test_tokens_grow_and_keep_their_size_whatever_the_clock_does(runs: list[tuple[float, int, bool]]) -> None:
    generation = last_token = 0
    for wall_s, drawn, is_token_known in runs:
        generation = next_generation(wall_s, [generation], last_token * is_token_known)
        assert last_token < generation
        last_token = generation + drawn
        assert 10**15 <= last_token < 2**53


@pytest.mark.parametrize(
    ("wall_s", "known", "last_token", "generation"),
    [
        (NOW_S, [0, NOW_US - 2 * 10**6], 0, NOW_US),
        (0, [], 0, 10**15),
        (10**11, [], 0, 8 * 10**15),
        # Lost calls may have drawn tokens. A clock that is not ahead cannot tell how long the last run has lasted.
        (NOW_S, [], NOW_US - 1, NOW_US - 1 + 10**6),
        (NOW_S, [NOW_US, 0], 0, NOW_US + 2**31 + NOW_US % 2**31),
    ],
)
def test_a_generation_is_the_time_unless_that_is_too_low(
    wall_s: int, known: list[int], last_token: int, generation: int
) -> None:
    assert next_generation(wall_s, known, last_token) == generation


def test_a_local_ensemble_has_the_tokens_of_a_real_one() -> None:
    tokens = []
    for _ in range(2):
        with concoord.testing.local(), concoord.Lock.remote() as token:
            tokens.append(token)
    assert 10**15 < tokens[0] < tokens[1] < 2**53
