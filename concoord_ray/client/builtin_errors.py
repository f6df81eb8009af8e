"""Make the exceptions of built-in methods readable: shorten the huge values that they quote, and explain a timedelta.

The caller does this, so the rules cover every built-in method, Python's own messages, and older ensembles. An exception
that a user's code has raised stays as it is.
"""

from __future__ import annotations

import re
from typing import Any

from concoord_ray.inputs.quoting import shortened
from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.pickling.interface.values import RemoteTraceback

_FILE = re.compile(r'^  File "(.*?)"', re.MULTILINE)
#: Callers send the durations of built-in classes in seconds, but cannot tell which methods a subclass has inherited.
_COMPARED_TIMEDELTA = re.compile(r"'[<>]=?' not supported between instances of 'datetime.timedelta' and '(int|float)'")
_GIVE_SECONDS = (
    "An ensemble before 1.0.0rc5 takes a ttl, a delay or a timeout only in seconds. Pass its total_seconds(), or "
    "update the ensemble with concoord.restart(ENSEMBLE)."
)


class LongKeyError(KeyError):
    """A KeyError with a shortened message. As for a dict, ``args[0]`` is the whole key."""

    def __str__(self) -> str:
        return shortened(super().__str__())

    def __repr__(self) -> str:
        return shortened(super().__repr__())

    def __reduce__(self) -> tuple[Any, ...]:
        return KeyError, self.args  # Any release can load that.


def short_traceback(traceback: str) -> str:
    """Return the traceback of a method's exception, shortened unless a user's code has raised the exception."""
    return traceback if _ends_in_user_code(traceback) else shortened(traceback)


def readable(error: BaseException) -> BaseException:
    """Return a decoded exception, with a better message unless a user's code has raised it."""
    cause = vars(BaseException)["__cause__"].__get__(error)  # A user's class may override attribute access.
    if type(cause) is not RemoteTraceback or _ends_in_user_code(cause.text):
        return error
    if (traceback := shortened(cause.text)) != cause.text:
        if type(error) is KeyError:
            error = LongKeyError(*error.args)
        elif len(error.args) == 1 and type(error.args[0]) is str:
            error.args = (shortened(error.args[0]),)
        error.__cause__ = RemoteTraceback(traceback)
    elif type(error) is TypeError and _COMPARED_TIMEDELTA.fullmatch(str(error)):
        error.args = (f"{error}. {_GIVE_SECONDS}",)
    return error


def _ends_in_user_code(traceback: str) -> bool:
    files = _FILE.findall(traceback)  # A call with wrong arguments has no frame.
    return bool(files) and not files[-1].startswith(f"{PACKAGE}/")
