"""A member's output, and its executor's, never waits for the files behind it and never fails."""

from __future__ import annotations

import re
import subprocess
import sys

BEGINNING = """
import logging, os, subprocess, sys, threading
from concoord_ray.storage.disk.console import CONSOLE

def child(program):
    with CONSOLE.pipe_to(1) as stdout:
        subprocess.run([sys.executable, "-S", "-c", program], stdout=stdout, check=True)
    for thread in threading.enumerate():
        if thread.name == "concoord-pipe":
            thread.join()

logging.basicConfig(format="%(message)s")
CONSOLE.install()
"""
END = "logging.shutdown(); os._exit(0)"


def output_of(program: str) -> tuple[str, str]:
    ended = subprocess.run(
        [sys.executable, "-c", BEGINNING + program + END], capture_output=True, text=True, timeout=60, check=True
    )
    return ended.stdout, ended.stderr


def test_all_output_is_written_in_order_before_the_process_exits() -> None:
    program = "print('one'); child('print(2)'); print('three'); logging.error('last words')\n"
    assert output_of(program) == ("one\n2\nthree\n", "last words\n")


def test_output_that_a_stalled_or_full_file_does_not_take_is_dropped_and_counted() -> None:
    program = """
saved, (reading, stalled) = os.dup(1), os.pipe()
os.dup2(stalled, 1)
print("x" * 999_999)
child("print('x' * 8_999_999)")
os.close(reading)  # Every write fails from now on.
while CONSOLE._queue:
    CONSOLE.drain()
os.dup2(saved, 1)
print("again")
"""
    printed, told = output_of(program)
    assert printed == "again\n"
    assert 9_800_000 < int(re.findall(r"(\d+) bytes of output were dropped", told)[0]) <= 10_000_000
