"""Tracebacks of replicated methods, with the file, line number and source line of the user's code.

A replica cannot read the user's files: they may be on another machine, edited since, or cells of a notebook. So the
process that sends a function attaches its source lines to the bytecode, as an extra constant that no instruction uses.
The lines then follow the bytecode into the log and into snapshots. They are not part of a class's version.

A traceback's text is part of a reply, so it must be identical on every replica, and contains no node-specific path.
"""

from __future__ import annotations

import functools
import linecache
import traceback
from pathlib import PurePath
from types import CodeType, FrameType
from typing import Any

from concoord_ray.protocol.tags import PACKAGE
from concoord_ray.runtime.coroutines.source import MARK, has_source, read_source

#: The internal packages whose frames are shown, because their functions are the methods that users call.
_SHOWN_PACKAGES = (f"{PACKAGE}.objects.", f"{PACKAGE}.cli.classic.")


def with_source(code: CodeType) -> CodeType:
    """Return ``code`` with its source lines attached. Functions that are defined inside it get their lines too."""
    return code if has_source(code) else _with_source(code, code.co_filename)


def clear_source_cache() -> None:
    """Make ``with_source`` reread the files. A file that did not match its code may have been reverted since."""
    _with_source.cache_clear()


@functools.lru_cache(maxsize=4096)
def _with_source(code: CodeType, file: str) -> CodeType:
    """Implement ``with_source``. ``file`` is in the cache's key, since different files may have equal bytecode."""
    linecache.checkcache(file)
    numbers = sorted({number for _, _, number in code.co_lines() if number})
    lines = tuple((number, linecache.getline(file, number).strip()) for number in numbers)
    constants = (with_source(constant) if type(constant) is CodeType else constant for constant in code.co_consts)
    full_source = read_source(code)  # Replicas recompile an async function, so they need its full source.
    return code.replace(co_consts=(*constants, (MARK, lines) if full_source is None else full_source.as_constant()))


def format_traceback(error: BaseException) -> str:
    """Format an exception and its causes as Python does, but without this package's internal frames."""
    root = traceback.TracebackException(type(error), error, error.__traceback__, limit=0)  # No frames yet.
    pending: list[tuple[Any, Any]] = [(root, error)]
    for summary, exception in pending:  # Give each chained exception our frames, with the attached source lines.
        frames = [
            _entry(frame, number) for frame, number in traceback.walk_tb(exception.__traceback__) if _is_shown(frame)
        ]
        summary.stack = traceback.StackSummary.from_list(frames)
        causes = (summary.__cause__, exception.__cause__), (summary.__context__, exception.__context__)
        pending += ((of_cause, cause) for of_cause, cause in causes if of_cause is not None)
        if getattr(summary, "exceptions", None):  # An ExceptionGroup.
            pending += zip(summary.exceptions, exception.exceptions, strict=True)
    return "".join(root.format())


def _is_shown(frame: FrameType) -> bool:
    module = str(frame.f_globals.get("__name__"))
    return not module.startswith(f"{PACKAGE}.") or module.startswith(_SHOWN_PACKAGES)


def _entry(frame: FrameType, number: int) -> tuple[str, int, str, str]:
    """Return file, line number, function and source line. An installed file is named as in "json/decoder.py"."""
    code = frame.f_code
    if has_source(code):
        _, lines = code.co_consts[-1]
        return code.co_filename, number, code.co_name, dict(lines).get(number, "")
    path = PurePath(code.co_filename)
    # The path keeps one part for each part of the module's name, and one more for a package's ``__init__.py``.
    depth = str(frame.f_globals.get("__name__")).count(".") + 1 + (path.stem == "__init__")
    return "/".join(path.parts[-depth:]), number, code.co_name, linecache.getline(code.co_filename, number or 0)
