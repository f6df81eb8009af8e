"""Show the progress of a ``durable_map``: as a bar on a terminal, and otherwise as occasional log lines."""

from __future__ import annotations

import datetime as dt
import shutil
import sys
from time import monotonic  # A test of a local ensemble may put mocks into the module.

_BAR_CHARACTERS = 20
#: The interval after the first log line. It doubles with each further line.
_FIRST_INTERVAL_S = 5.0
_MAX_INTERVAL_S = 60.0


class ProgressDisplay:
    """A context manager that writes progress to ``sys.stderr``, and shows the final counts on exit."""

    def __init__(self, name: str, n_items: int, n_reused: int) -> None:
        """``n_reused`` items were finished by earlier runs, and do not count towards the rate."""
        self._name = name
        self._n_items = n_items
        self._n_reused = n_reused
        self._is_terminal = sys.stderr.isatty()
        self._began_s = self._due_s = monotonic()
        self._interval_s = _FIRST_INTERVAL_S
        #: The latest line, if it was not written.
        self._unwritten = ""

    def __enter__(self) -> ProgressDisplay:
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_terminal or self._unwritten:
            print(self._unwritten, file=sys.stderr, flush=True)  # noqa: T201

    def end_line(self) -> None:
        """End the bar's line on a terminal, so that other text starts on a new line."""
        if self._is_terminal:
            print(file=sys.stderr)  # noqa: T201

    def show(self, n_done: int, n_failed: int, n_older_chunks: int) -> None:
        """Redraw the progress bar. Without a terminal, print a line instead, rate-limited with exponential backoff."""
        text = self._text(n_done, n_failed, n_older_chunks)
        if self._is_terminal:
            bar = "#" * (_BAR_CHARACTERS * (n_done + n_failed) // max(1, self._n_items))
            line = f"{self._name} [{bar:{_BAR_CHARACTERS}}] {text}"[: shutil.get_terminal_size().columns - 1]
            # Overwrite the previous bar, and erase the rest of the line.
            print(f"\r{line}\x1b[K", end="", file=sys.stderr, flush=True)  # noqa: T201
            return
        self._unwritten = f"{self._name}: {text}"  # If it is not printed now, it may be printed on exit.
        if monotonic() >= self._due_s:
            print(self._unwritten, file=sys.stderr, flush=True)  # noqa: T201
            self._unwritten = ""
            self._due_s = monotonic() + self._interval_s
            self._interval_s = min(2 * self._interval_s, _MAX_INTERVAL_S)

    def _text(self, n_done: int, n_failed: int, n_older_chunks: int) -> str:
        """Format the counts, this run's rate and the time left. *Reused* results, from earlier runs, add no rate."""
        parts = [f"{n_done:,} of {self._n_items:,} done", f"{self._n_reused:,} reused"]
        if n_failed:
            parts.append(f"{n_failed:,} failed")
        if n_older_chunks:
            parts.append(f"{n_older_chunks:,} in flight from an earlier run")
        rate = (n_done + n_failed - self._n_reused) / max(monotonic() - self._began_s, 1e-3)
        if rate > 0:
            parts.append(f"{rate:,.{0 if rate >= 100 else 2}f} items/s")
            if n_left := self._n_items - n_done - n_failed:
                parts.append(f"{dt.timedelta(seconds=round(n_left / rate))} left")
        return ", ".join(parts)
