"""Do something for each part of a family that spreads over several ensembles, and say how far that has got."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from concoord_ray.errors import ConcoordError, ConfigurationError, NoSuchObject, OutcomeUnknown, QuorumLost

#: The errors of an ensemble that cannot be reached. They are no reason to leave out the others.
_UNREACHED = (QuorumLost, OutcomeUnknown, ConfigurationError, NoSuchObject)


class PartsReached:
    """The ensembles in which an operation on a whole family has succeeded, and those in which it has failed."""

    def __init__(self, what: str, ensembles: tuple[str, ...]) -> None:
        self._what = what
        self._ensembles = sorted(ensembles)
        self._reached: dict[str, None] = {}
        self._failed: dict[str, Exception] = {}

    @contextlib.contextmanager
    def step(self, ensemble: str) -> Iterator[None]:
        """Record the outcome of a block for one ensemble. If that cannot be reached, ``check`` raises later."""
        try:
            yield
        except Exception as error:
            if len(self._ensembles) == 1 or not (self._reached or isinstance(error, _UNREACHED)):
                raise
            self._failed[ensemble] = error
            if not isinstance(error, _UNREACHED):
                self.check()
        else:
            self._reached[ensemble] = None

    def check(self) -> None:
        """Raise if a step has failed: an error of the same class if that is one of ours, else ConcoordError."""
        for ensemble, error in reversed(self._failed.items()):
            done = [each for each in self._ensembles if each in self._reached and each not in self._failed]
            left = [each for each in self._ensembles if each not in done]
            text = f"{self._what} has reached the ensembles {done}, but not {left}. Repeat it to complete it."
            kind = type(error) if isinstance(error, ConcoordError) else ConcoordError
            raise kind(f"{text} In {ensemble!r}: {type(error).__name__}: {error}") from error
