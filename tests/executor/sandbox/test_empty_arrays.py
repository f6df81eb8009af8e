"""In a method, ``numpy.empty`` and its relatives give zeros."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from numpy import empty

from concoord_ray.executor.sandbox.sandbox import SANDBOX

LIKE = np.ones((4, 4)).T
ARRAYS: dict[str, Callable[[], Any]] = {
    "empty": lambda: np.empty((4, 4), order="F"),
    "imported by name": lambda: empty(shape=16),
    "records": lambda: np.empty(8, dtype=[("a", "i1"), ("b", "f8")]),
    "empty_like": lambda: np.empty_like(LIKE),
    "another shape": lambda: np.empty_like(LIKE[::2], dtype="f4", shape=(2, 4, 4)),
    "masked": lambda: np.ma.masked_all(16).data,
}


def leave_garbage() -> None:
    """Free memory that is not zero. NumPy gives it to the next arrays of that size."""
    garbage = [np.full(size, 0xAB, "u1") for size in (72, 128) for _ in range(8)]
    garbage.clear()


@pytest.mark.parametrize("name", ARRAYS)
def test_an_empty_array_is_as_numpy_makes_it_but_has_zeros(name: str) -> None:
    with SANDBOX:
        leave_garbage()
        inside = ARRAYS[name]()
    leave_garbage()
    outside = ARRAYS[name]()
    assert not any(inside.tobytes())
    assert any(outside.tobytes())
    assert (inside.dtype, inside.shape, inside.strides) == (outside.dtype, outside.shape, outside.strides)


def test_arrays_of_objects_still_have_none_and_the_functions_can_be_pickled() -> None:
    with SANDBOX:
        assert np.empty(2, object).tolist() == np.empty_like(LIKE[0, :2], dtype=object).tolist() == [None, None]
        assert pickle.loads(pickle.dumps((np.empty, np.empty_like))) == (np.empty, np.empty_like)


def test_an_empty_tensor_has_zeros() -> None:
    torch = pytest.importorskip("torch")
    like = torch.ones(50, 50)
    makers: list[Callable[[], Any]] = [
        lambda: torch.empty(50, 50, requires_grad=True),
        lambda: torch.empty_like(like),
        lambda: torch.empty_strided((50, 50), (1, 50)),
        lambda: torch.empty_permuted((50, 50), (1, 0)),
        lambda: like.new_empty((50, 50)),
        lambda: like.new_empty_strided((50, 50), (1, 50)),
    ]
    with SANDBOX:
        for make in makers:
            garbage = [torch.full((50, 50), 7.0) for _ in range(8)]
            del garbage[::2]
            assert not make().any()
        with torch.device("meta"):
            assert torch.empty(3).is_meta
        assert torch.empty(50, 50, out=like).all()
        assert torch.vmap(torch.empty_like)(like).shape == like.shape
        assert torch.empty((2, 2), layout=torch.sparse_coo).is_sparse
        assert pickle.loads(pickle.dumps(torch.empty)) is torch.empty
