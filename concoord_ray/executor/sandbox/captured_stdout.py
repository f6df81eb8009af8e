"""The executor's ``sys.stdout`` and ``sys.stderr``, which capture a call's output (``protocol.printed_text``).

``logging`` and ``warnings`` write to these streams too. The descriptors 1 and 2 stay as they are, so the output of C
code, and all that is written outside of calls, goes to the console of each replica.
"""

from __future__ import annotations

import io
import sys
from threading import get_ident
from typing import Any

from typing_extensions import override

from concoord_ray.runtime.context import executing


def capture_output() -> None:
    """Replace the two streams permanently. Call it on the thread that executes calls, before any user code runs."""
    sys.stdout = _as_text(_CapturedStream(1))
    sys.stderr = _as_text(_CapturedStream(2))


def _as_text(stream: _CapturedStream) -> io.TextIOWrapper:
    # With a buffer, the end of one call's output would become the beginning of the next call's.
    return io.TextIOWrapper(stream, "utf-8", "backslashreplace", write_through=True)


class _CapturedStream(io.FileIO):
    """The binary stream of one descriptor."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self._is_stderr = descriptor == 2
        self._thread = get_ident()

    @override
    def write(self, data: Any) -> int:
        # A library's background thread belongs to no call, and must not touch the state machine.
        call = executing() if get_ident() == self._thread else None
        if call is not None and call.effects.capture_output(call, bytes(data), is_stderr=self._is_stderr):
            return memoryview(data).nbytes
        return super().write(data)

    @override
    def close(self) -> None:
        """Stay open. Otherwise one object that closes ``sys.stdout`` would make every later ``print`` raise."""
