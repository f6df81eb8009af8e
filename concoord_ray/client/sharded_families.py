"""Run an operation on each shard of a *family* (one object per key) across ensembles, and report partial failure.

Two rules prevent a key from having two objects. A shard serves keys only once the family's name is registered in all
ensembles, and a shard frees the name only once no shard serves keys. Creation and deletion visit the ensembles in name
order, so that a race between them is decided in the first ensemble.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator

from concoord_ray.errors import ConcoordError


class ShardsReached:
    """The ensembles in which an operation on a whole family has succeeded, and those in which it has failed."""

    def __init__(self, operation: str, ensembles: Iterable[str]) -> None:
        self._operation = operation
        self._ensembles = sorted(ensembles)
        #: For each ensemble that was tried, its error or None.
        self._errors: dict[str, Exception | None] = {}

    @contextlib.contextmanager
    def step(self, ensemble: str) -> Iterator[None]:
        """Record the ``with`` body's error for ``check``. Raise a user-code error in the first ensemble at once."""
        try:
            yield
            self._errors[ensemble] = None
        except Exception as error:
            is_users_first_error = not self._errors and not isinstance(error, ConcoordError)
            if len(self._ensembles) == 1 or is_users_first_error:
                raise
            self._errors[ensemble] = error

    def check(self) -> None:
        """Raise if a step has failed: with the same class if the error is one of this package's, else ConcoordError."""
        done = sorted(name for name, error in self._errors.items() if error is None)
        for ensemble, error in self._errors.items():
            if error is not None:
                left = [name for name in self._ensembles if name not in done]
                text = f"{self._operation} has reached the ensembles {done}, but not {left}. Repeat it to complete it."
                ours = (kind for kind in type(error).__mro__ if kind.__module__ == ConcoordError.__module__)
                raise next(ours, ConcoordError)(f"{text} In {ensemble!r}: {type(error).__name__}: {error}") from error


def in_each(operation: str, ensembles: Iterable[str], do: Callable[[str], object], last: str = "") -> None:
    """Call ``do`` with the name of each ensemble, but with ``last`` only after it has succeeded for all the others."""
    progress = ShardsReached(operation, ensembles)
    for name in sorted(ensembles, key=lambda name: (name == last, name)):
        if name == last:
            progress.check()
        with progress.step(name):
            do(name)
    progress.check()
