"""Find the line of the user's code that makes a call, for ``concoord ps`` and for warnings."""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import sys
import warnings
from types import FrameType

from concoord_ray.protocol.callers import CallSite

#: The files whose frames lie between the user's line and a call: this package's, and that of ``ExitStack``.
_BETWEEN = (__file__.rsplit(os.sep, 2)[0] + os.sep, contextlib.__file__)
_ENTERING = ("__enter__", "__aenter__")
#: A site is stored in the log and in the state, so each of its strings is truncated to this many final characters.
_MAX_CHARACTERS = 200

#: A file, a line number, the enclosing function, and whether the line enters a ``with`` block.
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


def warn_if_awaited(method: str, result: object) -> None:
    """Suggest ``.aio`` if the user's next bytecode instruction awaits the non-awaitable result of a blocking call.

    Python's TypeError follows, but only names the type of the result. Call this directly from the method that the user
    has called: it counts frames. It warns instead of raising, because the guess can be wrong: a Python builtin such as
    ``min`` has no frame, so it may have made the call, and the user may be awaiting the builtin's result instead.
    """
    frame = sys._getframe(1).f_back
    if frame is None or not frame.f_code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):
        return
    # Few callers block in a coroutine, so the others need not load this.
    from concoord_ray.interpreter.cpython.code_objects import awaits_next  # noqa: PLC0415

    if awaits_next(frame) and not inspect.isawaitable(result):
        text = (
            f"{method}() has blocked, and has returned its result, which cannot be awaited. Write: await "
            f"handle.{method}.aio(...)"
        )
        warnings.warn(text, RuntimeWarning, stacklevel=3)


def current_site() -> CallSite:
    """Return the site of the line that has called into this package, for a command that does not wait."""
    return call_site(calling_line(), "", "", is_blocked=False, has_timeout=False)


@functools.lru_cache(maxsize=1024)
def call_site(line: SourceLine, task: str, actor: str, *, is_blocked: bool, has_timeout: bool) -> CallSite:
    """Return a call's location for the log: with short strings, and encodable even if a file name is not UTF-8."""
    file, number, function, in_block = line  # ``in_block``: the line enters a ``with`` block.
    file, function, task, actor = (
        text[-_MAX_CHARACTERS:].encode(errors="backslashreplace").decode() for text in (file, function, task, actor)
    )
    return CallSite(
        file=file,
        line=number,
        function=function,
        task=task,  # The names of the caller's Ray task and actor, if any.
        actor=actor,
        in_block=in_block,
        is_blocked=is_blocked,  # Whether the caller is stuck until the reply, which matters for finding deadlocks.
        has_timeout=has_timeout,
    )
