"""Report the progress of slow work, such as a restore, through a callback."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

#: A callback for the progress of slow work. Its arguments are a description, the amount done, and the total amount.
OnProgress = Callable[[str, int, int], None]


def ignore_progress(_description: str, _done: int, _total: int) -> None:
    """Ignore progress."""


@contextmanager
def reporting_step(progress: OnProgress, description: str) -> Iterator[None]:
    """Report the beginning and the end of work whose progress cannot be measured."""
    progress(description, 0, 0)
    yield
    progress(description, 1, 1)
