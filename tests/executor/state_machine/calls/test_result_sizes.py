"""The estimate of a result's size, on which all replicas agree."""

from __future__ import annotations

import numpy as np
import pytest

from concoord_ray.executor.state_machine.calls.result_sizes import estimate_bytes

MB = 1 << 20


@pytest.mark.parametrize(
    "result",
    [bytes(MB), [bytes(MB // 64)] * 64, {"id": 1, "rows": ("x" * MB,)}, np.zeros(MB // 8), list(range(MB // 4))],
    ids=lambda result: type(result).__name__,
)
def test_bulk_data_are_counted(result):
    assert estimate_bytes(result) == pytest.approx(MB, rel=0.01)


def test_sharing_makes_no_difference():
    assert estimate_bytes([bytes(2000)] * 50) == estimate_bytes([bytes(2000) for _ in range(50)])


def test_a_result_whose_pickle_may_be_short_counts_as_nothing():
    assert estimate_bytes([["x" * 300] * 300] * 300) == 0


def test_a_cycle_ends_the_walk():
    cycle = []
    cycle += [cycle] * 100
    assert estimate_bytes(cycle) == 0
