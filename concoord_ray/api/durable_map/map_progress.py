"""Show the progress of a ``durable_map``: as a bar on a terminal, and otherwise as occasional log lines."""

from __future__ import annotations

import datetime as dt
import sys
from time import monotonic  # A test of a local ensemble may put mocks into the module.

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn

_BAR_CHARACTERS = 20
#: The interval after the first log line. It doubles with each further line.
_FIRST_INTERVAL_S = 5.0
_MAX_INTERVAL_S = 60.0


class _Bar:
    """One line on a terminal. It starts no thread and redirects no stream, since the process is the user's."""

    def __init__(self, name: str, n_items: int) -> None:
        self._progress = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(_BAR_CHARACTERS),
            TextColumn("{task.fields[text]}", markup=False),
            console=Console(file=sys.stderr, force_terminal=True, force_jupyter=False),
            auto_refresh=False,
            redirect_stdout=False,
            redirect_stderr=False,
        )
        self._task = self._progress.add_task(name, total=n_items, text="")

    def draw(self, n_ended: int, text: str) -> None:
        """Redraw the line, or begin a new line after ``end_line``."""
        self._progress.update(self._task, completed=n_ended, text=text, refresh=True)
        if not self._progress.live.is_started:
            self._progress.start()
            self._progress.console.show_cursor()  # rich hides it, and a job that is killed would leave it hidden.

    def end_line(self) -> None:
        self._progress.stop()


class ProgressDisplay:
    """A context manager that writes progress to ``sys.stderr``, and shows the final counts on exit."""

    def __init__(self, name: str, n_items: int, n_reused: int) -> None:
        """``n_reused`` items were finished by earlier runs, and do not count towards the rate."""
        self._name = name
        self._n_items = n_items
        self._n_reused = n_reused
        self._bar = _Bar(name, n_items) if sys.stderr.isatty() else None
        self._began_s = self._due_s = monotonic()
        self._interval_s = _FIRST_INTERVAL_S
        #: The latest line, if it was not written.
        self._unwritten = ""

    def __enter__(self) -> ProgressDisplay:
        return self

    def __exit__(self, *_: object) -> None:
        self.end_line()
        if self._unwritten:
            print(self._unwritten, file=sys.stderr, flush=True)  # noqa: T201

    def end_line(self) -> None:
        """End the bar's line on a terminal, so that other text starts on a new line."""
        if self._bar is not None:
            self._bar.end_line()

    def show(self, n_done: int, n_failed: int, n_older_chunks: int) -> None:
        """Redraw the progress bar. Without a terminal, print a line instead, rate-limited with exponential backoff."""
        text = self._text(n_done, n_failed, n_older_chunks)
        if self._bar is not None:
            self._bar.draw(n_done + n_failed, text)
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
