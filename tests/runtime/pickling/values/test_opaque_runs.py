"""The values of a collection are examined in runs, and each still gets the form that it would get alone."""

from __future__ import annotations

from fractions import Fraction
from typing import Any

import pytest

from concoord_ray.protocol.commands import Shape
from concoord_ray.runtime.pickling.values.opaque_values import OpaqueValue, _opaque_as


@pytest.mark.parametrize("position", [0, 1, 77, 499])
@pytest.mark.parametrize("odd", [{"text": "x" * 3000}, Fraction(1, 3)], ids=["large", "not builtin"])
def test_only_the_odd_value_among_small_ones_becomes_opaque(position: int, odd: Any) -> None:
    values = [odd if number == position else {"id": number} for number in range(500)]
    entries = _opaque_as(Shape.VALUES, dict(enumerate(values)))
    assert list(entries) == list(range(500))
    for sent in (_opaque_as(Shape.EACH, values), list(entries.values())):
        assert [index for index, value in enumerate(values) if sent[index] is not value] == [position]
        assert type(sent[position]) is OpaqueValue
        assert len(sent) == len(values)
