"""Reading /proc/PID/stat."""

import os
import subprocess
import sys

import pytest

from concoord_ray.interpreter.process_stat import read_stat

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="It reads /proc.")


def test_a_name_with_spaces_and_brackets_shifts_no_field(tmp_path):
    program = tmp_path / "a) Z 1 (b"
    program.symlink_to("/bin/sh")
    with subprocess.Popen([program, "-c", "read line"], stdin=subprocess.PIPE) as child:
        stat = read_stat(child.pid)
    assert stat.state in "RSD"
    assert stat.parent == os.getpid()
    assert stat.start_ticks >= read_stat(os.getpid()).start_ticks > 0
    with pytest.raises(FileNotFoundError):
        read_stat(child.pid)


def test_the_cpu_time_is_in_seconds():
    before = os.times()
    cpu_s = read_stat(os.getpid()).cpu_s
    after = os.times()
    assert before.user + before.system - 0.05 <= cpu_s <= after.user + after.system + 0.05
