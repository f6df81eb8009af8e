"""Send each process's log messages to its console, and over the network to a log daemon or a terminal.

There are two loggers, as in ConCoord: ``ConsoleLogger`` and ``NetworkLogger``. Both are handlers of Python's
``logging``, and ``ProcessLog`` installs them.

A log daemon listens on a port (``classic.log_receiver``), with TLS if ``RAY_USE_TLS`` is set. A terminal that shows a
member's log opens no port: it fetches the member's lines through Ray (``ProcessLog.read``).

A line is one JSON object (``Line``) and a newline. Lines in flight are lost if a connection breaks.
Data from the network is never unpickled, and reaches a terminal only with control characters escaped.

Logging never blocks on the network. Lines go into a bounded queue; those that do not fit are dropped, and a later line
says how many.
"""

from __future__ import annotations

import logging
import os
import queue
import secrets
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Iterable
from logging.handlers import SocketHandler
from typing import Annotated, Any, NamedTuple

import msgspec
from typing_extensions import override

from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.protocol.net.tls import load_tls_contexts

logger = logging.getLogger(__name__)
_package = logging.getLogger(__name__.partition(".")[0])

DEFAULT_PORT = 12000
#: Environment variable with the log level of ensembles that were started without ``log_level``.
LEVEL_VARIABLE = "CONCOORD_LOG_LEVEL"
_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"

_MAX_TEXT = 8 << 10
_QUEUE_LINES = 4000
#: The number of recent lines that a process buffers, for a new receiver and for a terminal's next ``read``.
_RECENT_LINES = 2000

#: A connection is closed when its peer has read nothing for this long. The timeout is generous because the peer may be
#: a paused terminal.
PEER_TIMEOUT_S = 60.0
_RECONNECT_S = (0.1, 5.0)
#: How long an exiting process waits for its queued lines to be sent.
_FLUSH_S = 1.0
#: After this time without a connection, a ``NetworkLogger`` with ``gives_up`` removes itself.
_GIVE_UP_S = 30.0


class Line(msgspec.Struct, frozen=True):
    """One log record as it is sent."""

    time: Annotated[float, msgspec.Meta(ge=0, le=1e10)]
    level: Annotated[int, msgspec.Meta(ge=0, le=1000)]
    logger: str
    text: str
    source: str = ""


decode_line = msgspec.json.Decoder(Line).decode


class LogPosition(NamedTuple):
    """A reader's position in the log of a process."""

    #: A random id of the logging process. A restarted member gets a new id, because it counts ``lines`` from 0 again.
    process: int = 0
    lines: int = 0


class LogExcerpt(NamedTuple):
    """The result of ``ProcessLog.read``."""

    lines: list[bytes]
    #: The number of earlier lines that the process has dropped before they were read.
    missed: int
    end: LogPosition

    def records(self) -> list[logging.LogRecord]:
        """Return the lines as records that are safe to print, after a warning if lines were missed."""
        gap = [local_record(f"{self.missed} log lines came too fast, and were dropped")] if self.missed else []
        return gap + [record_of(decode_line(line)) for line in self.lines]


def level_of(name: str) -> int:
    """Return the number of a level such as "INFO". Raises ConfigurationError for an unknown one."""
    level = logging.getLevelName(name.strip().upper())
    if not isinstance(level, int):
        raise ConfigurationError(f"log level {name!r}: use DEBUG, INFO, WARNING, ERROR or CRITICAL.")
    return level


class _Encoder:
    """Encodes this process's log records as lines."""

    def __init__(self, source: str) -> None:
        self._source = f"{source}, pid {os.getpid()} on {socket.gethostname()}"
        self._formatter = logging.Formatter()  # The message, and the traceback if there is one.

    def encode(self, record: logging.LogRecord) -> bytes:
        text = self._formatter.format(record)
        if len(text) > _MAX_TEXT:
            text = f"{text[:_MAX_TEXT]}... ({len(text) - _MAX_TEXT} more characters)"
        text = text.encode("utf-8", "backslashreplace").decode()  # It may hold a lone surrogate.
        line = Line(record.created, record.levelno, record.name, text, self._source)
        return msgspec.json.encode(line) + b"\n"


class _Recent(logging.Handler):
    """A ring buffer of this process's most recent lines, with their levels."""

    def __init__(self, encoder: _Encoder) -> None:
        super().__init__()
        self._encoder = encoder
        self._lines: deque[tuple[int, bytes]] = deque(maxlen=_RECENT_LINES)
        self._process = secrets.randbits(62) + 1
        self._count = 0

    def read(self, after: LogPosition, level: int) -> LogExcerpt:
        """Return the buffered lines of at least ``level`` after ``after``; all, if that is another process's cursor."""
        assert self.lock is not None
        with self.lock:
            buffered = list(self._lines)
            count = self._count
        unread = count - after.lines if after.process == self._process else len(buffered)
        lines = [line for its_level, line in buffered[max(0, len(buffered) - unread) :] if its_level >= level]
        return LogExcerpt(lines, max(0, unread - len(buffered)), LogPosition(self._process, count))

    @override
    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._lines.append((record.levelno, self._encoder.encode(record)))
            self._count += 1
        except Exception:  # The arguments do not fit the format.
            self.handleError(record)


class ConsoleLogger(logging.StreamHandler):  # type: ignore[type-arg]  # Python 3.10 takes no type here.
    """A ``logging`` handler that prints to standard error, which Ray saves in a log file on the actor's node."""

    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter(_FORMAT))


class NetworkLogger(SocketHandler):
    """A ``logging`` handler that sends log messages to a ``concoord logdaemon``.

    It is Python's ``SocketHandler`` with JSON instead of pickles, and with a background thread that does the sending.
    Members install it themselves when the ensemble has the setting ``log_to``.

    Args:
        where: The daemon's host and port.
        encoder: Converts each log record to a line of JSON.
        recent: Lines to send first, which were logged before this handler existed.
        gives_up: Whether the handler removes itself after 30 seconds without a connection.
    """

    def __init__(
        self, where: Address, encoder: _Encoder, recent: Iterable[bytes] = (), *, gives_up: bool = False
    ) -> None:
        super().__init__(*where)
        self.retryStart, self.retryMax = _RECONNECT_S  # The limits of ``SocketHandler``'s reconnect backoff.
        self._where = where
        self._encoder = encoder
        self._gives_up = gives_up  # Whether to remove this handler after ``_GIVE_UP_S`` without a connection.
        self._tls = load_tls_contexts()
        #: Why the last attempt to connect has failed.
        self._fault = ""
        self._pid = os.getpid()  # Detects a forked child, which has no sending thread.
        self._lines: queue.Queue[bytes] = queue.Queue()
        self._dropped = 0  # The number of dropped lines that have not been reported yet.
        self._is_closed = False
        self._is_failing = False  # Whether the last attempt to send a line has failed.
        for line in recent:  # These lines were logged before this handler existed.
            self._lines.put(line)
        threading.Thread(target=self._run, name=f"concoord-log-to-{where}", daemon=True).start()

    @override
    def makePickle(self, record: logging.LogRecord) -> bytes:
        return self._encoder.encode(record)

    @override
    def makeSocket(self, timeout: float = PEER_TIMEOUT_S) -> socket.socket:
        """Connect. ``SocketHandler`` swallows errors, so store the reason for the next failure in ``_fault``."""
        self._fault = ""
        try:
            plain = super().makeSocket(timeout)
            self._fault = "TLS failed: "
            connection = plain if self._tls is None else self._tls.dialing.wrap_socket(plain)
        except OSError as error:
            self._fault += str(error)
            raise
        self._fault = "the connection was closed"  # If a later send fails, this is why.
        return connection

    def send(self, s: Any) -> None:
        """Queue a line. Drop it if the queue is full, or in a forked child, which has no sending thread."""
        if os.getpid() == self._pid and self._lines.unfinished_tasks < _QUEUE_LINES:
            self._lines.put(s)
        else:
            self._dropped += 1

    def flush(self) -> None:
        """Wait until the queued lines have been sent, for at most ``_FLUSH_S``."""
        until_s = time.monotonic() + (_FLUSH_S if os.getpid() == self._pid else 0.0)
        while self._lines.unfinished_tasks and not (self._is_failing or self._is_closed) and time.monotonic() < until_s:
            time.sleep(0.01)

    @override
    def close(self) -> None:
        """Tell the sending thread to end. That thread closes the socket."""
        self._is_closed = True
        if os.getpid() == self._pid:
            self._lines.put(b"")
        logging.Handler.close(self)

    def _run(self) -> None:
        """Send the queued lines, until ``close`` queues an empty one or the handler gives up."""
        while (line := self._lines.get()) and self._deliver(line):
            self._lines.task_done()
            if self._dropped and self._lines.empty():
                dropped = self._dropped
                self._dropped = 0
                logger.warning("%d log lines were dropped here, since %s did not accept them", dropped, self._where)
        logging.getLogger().removeHandler(self)
        super().close()

    def _deliver(self, line: bytes) -> bool:
        """Send a line, retrying until the receiver is reachable. Return False if the handler is closed or gives up."""
        began_s = time.monotonic()
        while not self._is_closed:
            if self.sock is not None and _is_readable(self.sock):  # A receiver never sends, so this means EOF.
                self.sock.close()
                self.sock = None
            super().send(line)  # ``SocketHandler`` connects if need be, and drops its socket after an error.
            was_failing = self._is_failing
            self._is_failing = self.sock is None
            if not self._is_failing:
                return True
            if self._gives_up and time.monotonic() - began_s > _GIVE_UP_S:
                return False
            if not was_failing:  # Warn only once per outage.
                logger.warning("cannot send the log to %s (%s); retrying", self._where, self._fault)
            time.sleep(self.retryStart)
        return False


def _is_readable(connection: socket.socket) -> bool:
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    return bool(poll.poll(0))


class ProcessLog:
    """The logging setup of this process: to its console, and to receivers."""

    def __init__(self, source: str, *, level: str = "", log_to: str = "") -> None:
        """Start logging. ``source`` describes this process. If ``level`` is empty, $CONCOORD_LOG_LEVEL applies.

        The receiver at the address ``log_to`` gets INFO lines even if the console does not show them. A wrong value in
        the environment is only logged, since the process has to start.
        """
        self._encoder = _Encoder(source)
        self._recent = _Recent(self._encoder)  # A ring buffer, for receivers and terminals that connect later.
        self._network: dict[Address, NetworkLogger] = {}
        logging.basicConfig(handlers=[ConsoleLogger()])  # Does nothing if Ray or the user has set up logging.
        level_error = ""
        try:
            self._level = level_of(level or os.environ.get(LEVEL_VARIABLE) or "WARNING")
        except ConfigurationError as error:
            self._level = logging.WARNING
            level_error = str(error)
        for handler in logging.getLogger().handlers:
            handler.setLevel(self._level)
        logging.getLogger().setLevel(self._level)
        # A later receiver may want more than the console shows.
        _package.setLevel(min(self._level, logging.INFO))
        logging.getLogger().addHandler(self._recent)
        if level_error:
            logger.warning("%s: %s", LEVEL_VARIABLE, level_error)
        if log_to:
            self.send_to(log_to, logging.getLevelName(_package.level), gives_up=False)

    def send_to(self, where: str, level: str = "INFO", *, gives_up: bool = True) -> None:
        """Also send log messages to the ``LogReceiver`` at ``where``, starting with recent ones. Safe to repeat.

        With ``gives_up``, sending ends if the receiver stays unreachable. Raises ConfigurationError for bad arguments.
        """
        address = Address.parse(where, DEFAULT_PORT)
        number = level_of(level)
        known = self._network.get(address)
        _package.setLevel(min(_package.level, number))
        if known is not None and known in logging.getLogger().handlers:  # A handler that gave up has removed itself.
            known.setLevel(min(known.level, number))
            return
        handler = NetworkLogger(
            address, self._encoder, self._recent.read(LogPosition(), number).lines, gives_up=gives_up
        )
        handler.setLevel(number)
        self._network[address] = handler
        logging.getLogger().addHandler(handler)

    def read(self, after: LogPosition, level: str) -> LogExcerpt:
        """Return the recent lines of at least ``level`` that follow the position ``after``.

        If the package's log level is above ``level``, lower it, so that such lines are recorded from now on.
        """
        number = level_of(level)
        if number < _package.level:
            _package.setLevel(number)
        return self._recent.read(after, number)


def record_of(line: Line) -> logging.LogRecord:
    """Return a line as a record that is safe to print."""
    return logging.makeLogRecord(
        {
            "name": printable(line.logger),
            "levelno": line.level,
            "levelname": logging.getLevelName(line.level),
            "msg": printable(line.text, "\n\t").replace("\n", "\n    "),  # So no text can look like another line.
            "created": line.time,
            "msecs": int(line.time % 1 * 1000),
            "source": printable(line.source),
        }
    )


def local_record(text: str) -> logging.LogRecord:
    """Return a warning that originates at the receiver, formatted like a received record."""
    return record_of(Line(time.time(), logging.WARNING, __name__, text, "logdaemon"))


def printable(text: str, allowed: str = "") -> str:
    """Escape all characters of a text that a terminal would interpret or not show, except those ``allowed``."""
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() or character in allowed else character.encode("unicode_escape").decode()
        for character in text
    )
