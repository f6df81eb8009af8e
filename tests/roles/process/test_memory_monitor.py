"""How much memory a node has left, and which code has taken too much of it."""

from __future__ import annotations

from pathlib import Path

import pytest

from concoord_ray.roles.process import memory_monitor
from concoord_ray.roles.process.memory_monitor import MemoryGrowth, MemoryUse

MB = 1 << 20


def stopped_at(left: int, *, replicas: int = 1, state: int = 50, is_pickling: bool = False) -> int | None:
    """Return the megabytes at which code is stopped that grows on several replicas; None if it fills the node."""
    growth = MemoryGrowth(MemoryUse(state * MB, left * MB), is_pickling=is_pickling)
    for taken in range(0, left // replicas + 1, 10):
        if growth.add(MemoryUse((state + taken) * MB, (left - replicas * taken) * MB)):
            return taken
    return None


def test_code_is_stopped_when_it_has_taken_more_than_is_left() -> None:
    assert [stopped_at(3000, replicas=count) for count in (1, 3, 5)] == [1510, 760, 510]
    assert stopped_at(3000, replicas=3, state=5000) == 760


def test_code_may_take_nearly_all_of_a_large_node() -> None:
    assert stopped_at(60_000) == 57_960


def test_code_is_not_blamed_for_a_node_that_others_have_filled() -> None:
    assert stopped_at(500) is None
    growth = MemoryGrowth(MemoryUse(5000 * MB, 3000 * MB), is_pickling=False)
    assert growth.add(MemoryUse(5100 * MB, -100 * MB)) == ""


def test_pickling_may_copy_the_state() -> None:
    assert stopped_at(1500, state=1000, is_pickling=True) is None
    assert stopped_at(1500, is_pickling=True) == 760


def test_a_state_gets_a_warning_before_its_snapshot_would_fill_the_node() -> None:
    assert MemoryUse(1000 * MB, 2000 * MB).warning == ""
    assert "take 1,000 MB, and only 1,999 MB are left" in MemoryUse(1000 * MB, 1999 * MB).warning


V1 = {"memory/memory.usage_in_bytes": 900, "memory/memory.stat": "active_file 1\ntotal_inactive_file 300"}
V2 = {"memory.current": 900, "memory.stat": "anon 600\nactive_file 100\ninactive_file 200"}


@pytest.mark.parametrize(
    ("files", "environment", "expected"),
    [
        ({}, {}, 350 << 10),
        ({}, {"RAY_memory_usage_threshold": "0.5"}, -100 << 10),
        ({}, {"RAY_min_memory_free_bytes": "1024"}, 399 << 10),
        ({**V2, "memory.max": "max"}, {}, 350 << 10),
        ({**V2, "memory.max": 1000}, {}, 350),
        ({**V1, "memory/memory.limit_in_bytes": 1 << 62}, {}, 350 << 10),
        ({**V1, "memory/memory.limit_in_bytes": 1000}, {}, 350),
    ],
)
def test_the_memory_left_is_that_below_rays_threshold(
    files: dict[str, object],
    environment: dict[str, str],
    expected: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "memory").mkdir()
    for name, content in {**files, "meminfo": "MemTotal: 1000 kB\nMemFree: 10 kB\nMemAvailable: 400 kB"}.items():
        (tmp_path / name).write_text(f"{content}\n")
    monkeypatch.setattr(memory_monitor, "_PROC", tmp_path)
    monkeypatch.setattr(memory_monitor, "_CGROUP", tmp_path)
    monkeypatch.setattr("os.environ", environment)
    assert memory_monitor.left_bytes() == expected
