from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.rsm.releases import Load, loader


@pytest.fixture
def load() -> Iterator[Load]:
    with loader() as load:
        yield load
