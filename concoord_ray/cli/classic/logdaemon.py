"""``concoord logdaemon``: receive the log messages of many members, print them, and write them to rotating files."""

from __future__ import annotations

import argparse
import logging
import sys
from concurrent.futures import Future
from io import TextIOWrapper
from logging.handlers import RotatingFileHandler
from typing import Any

from typing_extensions import override

from concoord_ray.cli.classic.log_receiver import LogReceiver
from concoord_ray.cli.classic.terminal_signals import sleep_until
from concoord_ray.errors import ConcoordError, ConfigurationError
from concoord_ray.inputs.paths import local_path
from concoord_ray.logs import DEFAULT_PORT
from concoord_ray.storage.disk.durable_writes import open_privately

_FORMAT = "%(asctime)s %(levelname)s [%(source)s] %(name)s: %(message)s"


def add_parser(subparsers: Any, _: argparse.ArgumentParser) -> None:
    """Add the subcommand."""
    parser = subparsers.add_parser(
        "logdaemon",
        help="receive the logs of ensembles",
        description="Receive the logs of all members of ensembles that were started with --log-to HOST:PORT, or "
        "log_to= in Python, and print them. With RAY_USE_TLS, senders need a certificate of the cluster. Without "
        "it, anybody who reaches the port can write to the log: open it only to a network that you trust.",
    )
    parser.add_argument(
        "-a",
        "--host",
        default="127.0.0.1",
        help="the address to listen at, 0.0.0.0 for all of this machine; default: %(default)s, for members here",
    )
    parser.add_argument("-p", "--port", type=int, default=DEFAULT_PORT, help="default: %(default)s")
    parser.add_argument("-f", "--file", metavar="FILE", help="keep the log in this file, too")
    parser.add_argument(
        "--file-mb", type=int, default=10, metavar="N", help="start a new file after N MB; default: %(default)s"
    )
    parser.add_argument(
        "--files", type=int, default=5, metavar="N", help="keep N older files: FILE.1, ...; default: %(default)s"
    )
    parser.set_defaults(run=run)


def run(options: argparse.Namespace) -> int:
    """Receive and print log messages until Ctrl-C, or until standard output is closed."""
    ended: Future[None] = Future()  # ``_Console`` sets an exception here if it cannot write to standard output.
    handlers: list[logging.Handler] = [_Console(ended)]
    if options.file:
        handlers.append(_open_file(options.file, options.file_mb, options.files))
    for handler in handlers:
        handler.setFormatter(logging.Formatter(_FORMAT))

    def handle(record: logging.LogRecord) -> None:
        for handler in handlers:
            handler.handle(record)

    receiver = LogReceiver(options.host, options.port, handle)
    print(f"Logs are received at {receiver.address}. Ctrl-C ends this.", file=sys.stderr, flush=True)
    try:
        sleep_until(ended.done)
        ended.result()  # Raises that exception.
    finally:
        receiver.close()
    return 0


class _Console(logging.StreamHandler):  # type: ignore[type-arg]  # Python 3.10 takes no type here.
    """Prints records to standard output. A write error, such as a closed pipe, ends the command through ``ended``."""

    def __init__(self, ended: Future[None]) -> None:
        super().__init__(sys.stdout)
        self._ended = ended

    @override
    def handleError(self, _: logging.LogRecord) -> None:
        error = sys.exc_info()[1]
        if not self._ended.done():
            has_reader_gone = isinstance(error, BrokenPipeError)
            self._ended.set_exception(
                error if has_reader_gone else ConcoordError(f"The output cannot be written: {error}.")
            )


class _File(RotatingFileHandler):
    """Writes records to rotating files that only this user can read.

    A write error is printed in one line, unless it repeats the last error. The next record is tried as usual.
    """

    _fault = ""

    @override
    def _open(self) -> TextIOWrapper:
        return open(self.baseFilename, "a", encoding="utf-8", errors="backslashreplace", opener=open_privately)

    @override
    def handleError(self, _: logging.LogRecord) -> None:
        fault = str(sys.exc_info()[1])
        if fault != self._fault:
            print(f"concoord logdaemon: cannot write {self.baseFilename}: {fault}", file=sys.stderr, flush=True)
        self._fault = fault


def _open_file(path: str, file_mb: int, files: int) -> logging.Handler:
    if file_mb < 1 or files < 1:
        raise ConfigurationError("--file-mb and --files: give numbers of at least 1.")
    try:
        return _File(local_path(path, "--file"), maxBytes=file_mb << 20, backupCount=files)
    except OSError as error:
        raise ConfigurationError(f"--file {path}: {error.strerror or error}.") from error
