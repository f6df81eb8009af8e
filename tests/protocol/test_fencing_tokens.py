"""Fencing tokens have one size, and never fall."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

import concoord_ray as concoord
from concoord_ray.protocol.fencing_tokens import next_generation, token_floor

NOW_S = 1_800_000_000


@given(st.lists(st.tuples(st.floats(0, 1e11), st.integers(0, 10**6 - 1), st.booleans()), max_size=6))
def test_tokens_grow_and_keep_their_size_whatever_the_clock_does(runs: list[tuple[float, int, bool]]) -> None:
    generation = last_token = 0
    for wall_s, drawn, is_token_known in runs:
        generation = next_generation(wall_s, [generation], last_token * is_token_known)
        assert last_token < token_floor(generation)
        last_token = token_floor(generation) + drawn
        assert 10**15 <= last_token < 2**53


def test_a_clock_that_was_set_back_leaves_room_for_a_long_run() -> None:
    first = next_generation(NOW_S)
    assert first + 2 * 10**9 < next_generation(NOW_S - 60, [first]) < next_generation(NOW_S - 50, [first])


def test_an_ensemble_that_is_made_again_goes_on_above_a_recovered_one() -> None:
    assert next_generation(NOW_S + 2, [next_generation(NOW_S)]) < next_generation(NOW_S + 3)


def test_the_large_tokens_of_earlier_releases_go_on() -> None:
    last_token = (NOW_S << 31) + 10**9
    assert token_floor(NOW_S) == NOW_S << 31
    assert last_token < next_generation(NOW_S - 60, [NOW_S])
    assert last_token < next_generation(NOW_S + 1, [0], last_token) < next_generation(NOW_S + 2, [NOW_S]) < 2**63


def test_a_local_ensemble_has_the_tokens_of_a_real_one() -> None:
    tokens = []
    for _ in range(2):
        with concoord.testing.local(), concoord.Lock.remote() as token:
            tokens.append(token)
    assert 10**15 < tokens[0] < tokens[1] < 2**53
