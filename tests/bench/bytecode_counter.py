"""Count the bytecodes that a thread executes. Executors run this file too, so it imports nothing of the tests."""

from __future__ import annotations

import mmap
import os
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

#: Members run on uvloop, which has no bytecodes; and the tests' own code is no part of a call.
_NOT_COUNTED = ("/asyncio/", "/selectors.py", "/tests/")


def new_counter(path: str) -> memoryview:
    """Return one number in a file, which all processes that open the file share."""
    with open(path, "a+b") as file:
        file.truncate(8)
        return memoryview(mmap.mmap(file.fileno(), 8)).cast("Q")


def count_in_this_thread(find_counter: Callable[[], memoryview | None]) -> None:
    """From now on, add a function's bytecodes to the counter that ``find_counter`` gives when it begins."""

    def enter(frame: FrameType, _event: str, _argument: object) -> Any:
        counter = find_counter()
        if counter is None or any(part in frame.f_code.co_filename for part in _NOT_COUNTED):
            return None

        def step(_frame: FrameType, event: str, _argument: object) -> Any:
            if event == "opcode":
                counter[0] += 1
            return step

        frame.f_trace_lines = False
        frame.f_trace_opcodes = True
        return step

    sys.settrace(enter)


def count_in_this_process(directory: str) -> None:
    """Count this thread's bytecodes in a file that is named after the process."""
    counter = new_counter(os.path.join(directory, str(os.getpid())))
    count_in_this_thread(lambda: counter)
