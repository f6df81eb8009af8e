"""Find the line of the user's code that makes a call, for ``concoord ps`` and for warnings."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from types import FrameType

from concoord_ray.protocol.callers import CallSite

#: The files whose frames lie between the user's line and a call: this package's, and that of ``ExitStack``.
_BETWEEN = (__file__.rsplit(os.sep, 2)[0] + os.sep, contextlib.__file__)
_ENTERING = ("__enter__", "__aenter__")
#: A site is in the log and in the state, so only this many of the last characters of each text are kept.
_MOST_CHARACTERS = 200

#: A file, the number of a line, the function that has the line, and whether the line enters a ``with`` block.
SourceLine = tuple[str, int, str, bool]


def calling_line() -> SourceLine:
    """Return the line that has called into this package on this thread. It is empty on the package's own threads."""
    frame: FrameType | None = sys._getframe(1)
    in_block = False
    while frame is not None:
        code = frame.f_code
        if not code.co_filename.startswith(_BETWEEN):
            return code.co_filename, frame.f_lineno or 0, code.co_name, in_block
        in_block = in_block or code.co_name in _ENTERING
        frame = frame.f_back
    return "", 0, "", False


def own_site() -> CallSite:
    """Return the site of the line that has called into this package, for a command that does not wait."""
    return call_site(calling_line(), "", "", is_blocked=False, has_timeout=False)


@functools.lru_cache(maxsize=1024)
def call_site(line: SourceLine, task: str, actor: str, *, is_blocked: bool, has_timeout: bool) -> CallSite:
    """Return a ``CallSite`` that can always be encoded, even if a file's name is not valid UTF-8."""
    file, number, function, in_block = line
    file, function, task, actor = (
        text[-_MOST_CHARACTERS:].encode(errors="backslashreplace").decode() for text in (file, function, task, actor)
    )
    return CallSite(
        file=file,
        line=number,
        function=function,
        task=task,
        actor=actor,
        in_block=in_block,
        is_blocked=is_blocked,
        has_timeout=has_timeout,
    )
