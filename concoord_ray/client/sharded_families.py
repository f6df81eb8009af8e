"""Do something for each shard of a family that spreads over several ensembles, and say how far that has got.

Two rules keep a key from having two objects. A shard serves keys only once the family has its name in all ensembles,
and a shard gives up the name only once no shard serves keys. Creation and deletion go through the ensembles in the
order of their names, so that a race between them is decided in the first.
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
        """Keep a block's error for ``check``. If the user's code fails in the first ensemble, raise that at once."""
        try:
            yield
            self._errors[ensemble] = None
        except Exception as error:
            is_users_first_error = not self._errors and not isinstance(error, ConcoordError)
            if len(self._ensembles) == 1 or is_users_first_error:
                raise
            self._errors[ensemble] = error

    def check(self) -> None:
        """Raise if a step has failed: an error of the same class if that is one of ours, else ConcoordError."""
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
