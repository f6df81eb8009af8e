"""Freed memory is used again without page faults, and goes back to the system when it is trimmed."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has these settings")

#: It runs in a process of its own, since the settings cannot be taken back.
_PROGRAM = """
import os, resource, sys, threading
from concoord_ray.interpreter import allocator

def resident_bytes():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGESIZE")

def count_faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    values = [b"x" * (10 << 20) for _ in range(5)]
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

def work():
    before_bytes = resident_bytes()
    count_faults()
    faults = count_faults()
    allocator.shrink_heap_of_thread()
    allocator.Trimmer().trim()
    print(faults, resident_bytes() - before_bytes)

allocator.retain_until_trimmed()
work() if sys.argv[1] == "main" else threading.Thread(target=work).start()
"""


@pytest.mark.parametrize("thread", ["main", "another"])
def test_large_values_reuse_their_pages_until_a_trim(thread: str) -> None:
    printed = subprocess.check_output([sys.executable, "-c", _PROGRAM, thread], text=True)
    faults, kept_bytes = map(int, printed.split())
    assert faults < 1000, "fresh pages would take 12,800"
    assert kept_bytes < 8 << 20
