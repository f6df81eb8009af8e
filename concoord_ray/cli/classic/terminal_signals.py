"""Graceful shutdown for a foreground command: on Ctrl-C, on SIGTERM, and when its terminal or its output is closed."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import time
from collections.abc import Callable
from types import FrameType

#: Signals within this interval are debounced, since shells and wrappers repeat signals.
_REPEATED_S = 1.0
_POLL_INTERVAL_S = 0.1


class EndSignals:
    """Waits for Ctrl-C, SIGTERM, a terminal hangup (SIGHUP), or another reason to exit.

    Before and after that wait, a signal raises KeyboardInterrupt, unless it comes within ``_REPEATED_S`` of the
    previous signal.
    """

    def __init__(self) -> None:
        self._reasons: list[str] = []  # A list needs no lock, and a lock would be unsafe in a signal handler.
        self._is_waiting = False
        self._last_signal_s = -math.inf
        self.catch()

    def catch(self) -> None:
        """Install handlers for SIGINT, SIGTERM and SIGHUP. Ignored signals, as under ``nohup``, stay ignored."""
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._on_signal)

    def end(self, reason: str = "") -> None:
        """Make ``wait`` return ``reason``."""
        self._reasons.append(reason)

    def wait(self, prompt: str) -> str:
        """Print ``prompt``, and block. Return the reason that ``end`` is given, or "" if a signal comes first."""
        self._is_waiting = True  # Set this first, since a script may react to the prompt with a signal at once.
        say(prompt)
        sleep_until(lambda: bool(self._reasons))
        self._is_waiting = False
        return self._reasons.pop(0)

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        now_s = time.monotonic()
        is_repeated = now_s - self._last_signal_s < _REPEATED_S
        if not is_repeated:
            self._last_signal_s = now_s
        if number == signal.SIGHUP:
            _discard_output()
        if self._is_waiting:
            self.end()
        elif not is_repeated:
            raise KeyboardInterrupt


def sleep_until(is_over: Callable[[], bool]) -> None:
    """Block until ``is_over`` returns True, and let signal handlers run meanwhile.

    Python runs a handler only when the main thread runs. A wait without a timeout would miss a signal that comes just
    before it begins, or that another thread receives.
    """
    while not is_over():
        time.sleep(_POLL_INTERVAL_S)


def say(text: str) -> None:
    """Print a line. If the output is closed, discard all further output."""
    try:
        print(text, flush=True)
    except OSError:  # The terminal was closed, or the reader of a pipe has gone.
        _discard_output()


def _discard_output() -> None:
    """Discard everything that is printed from now on."""
    with contextlib.suppress(OSError):
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, 1)
        os.dup2(nowhere, 2)
