"""Route the output of methods in the way that the caller's Ray job routes an actor's (``protocol.printed_text``).

- With a ``ray.LoggingConfig``, log records get that format, and no line gets a prefix.
- Ray's log files include a worker's streams, but not a driver's. So a driver also writes its own files there.
- A driver with ``log_to_driver=False`` writes only those files.
"""

from __future__ import annotations

import contextlib
import functools
import json
import logging

import ray

from concoord_ray.on_ray.cluster.records.run_plan import NAMESPACE
from concoord_ray.on_ray.ray_private.worker import (
    NO_JOB_HEADER,
    is_ray_client,
    is_worker,
    log_file_stem,
    logs_to_driver,
)
from concoord_ray.protocol.printed_text import Printed, TextKind, decode_output
from concoord_ray.roles.process.stream_writer import write_text


class JobLogs:
    """Writes the output of methods according to the logging settings of this process's Ray job."""

    def __init__(self) -> None:
        self._handler = _handler_of_logging_config()
        #: The level from which the job wants log records; 0 if it has no ``LoggingConfig``.
        self.level = 0 if self._handler is None else max(1, self._handler.level)
        is_driver = not (is_worker() or is_ray_client())
        self._file_stem = log_file_stem() if is_driver else None
        # The ``concoord`` command and spawned children set ``log_to_driver=False`` without the user having asked.
        self._is_quiet = is_driver and not logs_to_driver() and ray.get_runtime_context().namespace != NAMESPACE

    def write(self, output: bytes) -> None:
        """Write an encoded list of ``Printed``."""
        for printed in decode_output(output):
            text = self._text_of(printed)
            self._append_to_file(text, ".err" if printed.is_stderr else ".out")
            if not self._is_quiet or printed.kind is TextKind.WARNING:
                write_text(text, is_stderr=printed.is_stderr)

    def _text_of(self, printed: Printed) -> str:
        if self._handler is None:
            return printed.lines()
        lines = printed.data.decode(errors="backslashreplace").removesuffix("\n").split("\n")
        if printed.kind is TextKind.RECORDS:
            lines = [_formatted(line, self._handler) for line in lines]
        return "".join(f"{line}\n" for line in lines if line or printed.kind is not TextKind.RECORDS)

    def _append_to_file(self, text: str, suffix: str) -> None:
        if self._file_stem is None:
            return
        # The call has taken effect, so a full disk must not cost its caller the result.
        with contextlib.suppress(OSError), self._file_stem.with_suffix(suffix).open("ab") as file:
            header = "" if file.tell() else NO_JOB_HEADER
            file.write((header + text).encode(errors="backslashreplace"))


@functools.lru_cache(maxsize=1)
def job_logs(_connection_id: bytes) -> JobLogs:
    """Return the ``JobLogs`` for one connection to Ray. A forked child cannot ask Ray, and inherits the cached one."""
    return JobLogs()


def _handler_of_logging_config() -> logging.Handler | None:
    """Return the handler that a ``ray.LoggingConfig`` has given to both Ray's logger and the root logger."""
    of_ray = logging.getLogger("ray").handlers
    shared = (handler for handler in logging.getLogger().handlers if handler in of_ray)
    return next((handler for handler in shared if type(handler.formatter).__module__.startswith("ray.")), None)


def _formatted(line: str, handler: logging.Handler) -> str:
    """Format a JSON log record as the handler would, or return "" if it is filtered out. The filter adds Ray's ids."""
    try:
        record = logging.makeLogRecord(json.loads(line))
        if record.exc_text:  # Ray's JSON formatter includes the traceback only if ``exc_info`` is set.
            record.exc_info = (None, None, None)
        return handler.format(record) if handler.filter(record) else ""
    except Exception:  # The record was truncated, or the formatter rejects an attribute. The raw line is still useful.
        return line
