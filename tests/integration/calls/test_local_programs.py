"""The programs that ``tests/testing/test_like_ray.py`` runs in a local ensemble have the same outcomes on Ray."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.testing.lock_programs import PROGRAMS

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.usefixtures("ensemble")]


@pytest.mark.parametrize(("program", "expected"), PROGRAMS)
def test_outcome_on_ray(program: Callable[[], Any], expected: Any) -> None:
    assert program() == expected
