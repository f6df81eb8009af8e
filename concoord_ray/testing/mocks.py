"""Let the methods in a local ensemble use the test's own mocks.

Classes and arguments reach the ensemble as pickles, and a mock cannot be pickled. So a mock is pickled as its id, and
unpickling looks up the original mock.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any
from unittest import mock

#: The mocks that were pickled within the active ``sharing_mocks`` blocks, by id.
_mocks: dict[int, mock.NonCallableMock] = {}


def same_mock(key: int) -> mock.NonCallableMock:
    """Return the mock that a pickle refers to."""
    return _mocks[key]


def _reduce(shared: mock.NonCallableMock, _protocol: int) -> tuple[Any, ...]:
    _mocks[id(shared)] = shared
    return same_mock, (id(shared),)


@contextlib.contextmanager
def sharing_mocks() -> Iterator[None]:
    """Pickle mocks by reference within the block, so that unpickling returns the original mock."""
    with mock.patch.dict(_mocks), mock.patch.object(mock.NonCallableMock, "__reduce_ex__", _reduce):
        yield
