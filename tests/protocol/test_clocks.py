"""How a jump of a clock is described."""

from __future__ import annotations

from concoord_ray.protocol.clocks import jump_text


def test_a_jump_has_a_direction_and_a_size() -> None:
    assert [jump_text(3600 * 10**9), jump_text(-35 * 10**8)] == ["ahead by 3,600.0 s", "back by 3.5 s"]
