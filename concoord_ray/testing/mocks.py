"""Let the methods in a local ensemble use the test's own mocks.

Classes and arguments reach the ensemble as pickles, and a mock cannot be pickled. So its pickle is a reference to it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any
from unittest import mock

#: The mocks that were pickled in the open blocks, by id.
_mocks: dict[int, mock.NonCallableMock] = {}


def same_mock(key: int) -> mock.NonCallableMock:
    """Return the mock that a pickle refers to."""
    return _mocks[key]


def _reduce(shared: mock.NonCallableMock, _protocol: int) -> tuple[Any, ...]:
    _mocks[id(shared)] = shared
    return same_mock, (id(shared),)


@contextlib.contextmanager
def sharing_mocks() -> Iterator[None]:
    """Make the copy of a mock be that mock itself, within the block."""
    with mock.patch.dict(_mocks), mock.patch.object(mock.NonCallableMock, "__reduce_ex__", _reduce):
        yield
