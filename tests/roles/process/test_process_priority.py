"""Members rank with ordinary processes for memory and CPUs, and notice when they are starved."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from concoord_ray.roles.process import memory_monitor, process_priority
from concoord_ray.roles.process.process_priority import CpuWaits, make_expendable, raise_priority

GB = 1 << 30
CHILD = 1 << 23


@pytest.fixture
def proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return an empty stand-in for /proc, which also stands for /sys/fs/cgroup."""
    for module, name in ((process_priority, "_PROC"), (memory_monitor, "_PROC"), (memory_monitor, "_CGROUP")):
        monkeypatch.setattr(module, name, tmp_path)
    return tmp_path


def write(root: Path, files: dict[str, object]) -> None:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{content}\n")


@pytest.mark.parametrize(
    ("raylet", "groups", "executor"),
    [
        (0, {"self/cgroup": "0::/"}, 8),
        (-997, {"self/cgroup": "0::/", "memory.max": 4 * GB}, -872),
        (940, {"self/cgroup": "0::/", "memory.max": 4 * GB}, 1000),
        (0, {"self/cgroup": "0::/job/step", "job/memory.max": 2 * GB, "job/step/memory.max": "max"}, 250),
        (0, {"self/cgroup": "4:memory:/job\n1:cpu:/", "memory/job/memory.limit_in_bytes": 2 * GB}, 250),
    ],
    ids=["machine", "guaranteed pod", "burstable pod", "nested groups", "version 1"],
)
def test_a_member_ranks_with_its_raylet_and_its_executor_goes_first(
    proc: Path, raylet: int, groups: dict[str, object], executor: int
) -> None:
    own, parent, child = (f"{pid}/oom_score_adj" for pid in (os.getpid(), os.getppid(), CHILD))
    write(proc, {own: 1000, parent: raylet, child: 0, "meminfo": f"MemTotal: {64 << 20} kB", **groups})
    raise_priority()
    make_expendable(CHILD)
    assert (int((proc / own).read_text()), int((proc / child).read_text())) == (raylet, executor)


@pytest.mark.parametrize(("least", "expected"), [(-20, 0), (5, 5), (20, 15)])
def test_every_thread_gets_as_much_priority_as_is_permitted(
    proc: Path, monkeypatch: pytest.MonkeyPatch, least: int, expected: int
) -> None:
    threads = {os.getppid(): 0, CHILD: 15, CHILD + 1: 15, CHILD + 2: -3}

    def set_priority(_: int, thread: int, niceness: int) -> None:
        if niceness < least:
            raise PermissionError
        threads[thread] = niceness

    write(proc, {f"self/task/{thread}": "" for thread in threads if thread >= CHILD})
    monkeypatch.setattr(os, "getpriority", lambda _, thread: threads[thread])
    monkeypatch.setattr(os, "setpriority", set_priority)
    raise_priority()
    assert list(threads.values()) == [0, expected, expected, -3]


@pytest.mark.usefixtures("proc")
def test_a_system_without_proc_is_left_alone() -> None:
    raise_priority()
    make_expendable(CHILD)
    assert not CpuWaits.measure().is_starved_since(CpuWaits(0.0, 0.0, 0))


@pytest.mark.parametrize(
    ("waited_s", "turns", "is_starved"),
    [(4.9, 10, True), (2.5, 12, True), (4.0, 800, False), (0.3, 2, False), (0.0, 0, False)],
    ids=["starved replica", "starved acceptor", "busy among equals", "one delay", "idle"],
)
def test_a_thread_is_starved_if_it_waits_much_and_long(waited_s: float, turns: int, is_starved: bool) -> None:
    assert CpuWaits(105.0, 7.0 + waited_s, 50 + turns).is_starved_since(CpuWaits(100.0, 7.0, 50)) is is_starved


def test_waits_are_read_from_the_kernels_statistics(proc: Path) -> None:
    write(proc, {"thread-self/schedstat": "123 2500000000 12"})
    assert CpuWaits.measure()[1:] == (2.5, 12)
