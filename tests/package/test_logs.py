"""Logs over the network: records arrive once, and neither side can block the other."""

from __future__ import annotations

import contextlib
import logging
import pickle
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from concoord_ray import logs
from concoord_ray.cli.classic import log_receiver
from concoord_ray.cli.classic.log_receiver import LogReceiver
from concoord_ray.errors import ConfigurationError
from concoord_ray.logs import LogPosition, NetworkLogger, ProcessLog
from tests.integration.waiting import until
from tests.support.certificates import use

PATIENCE_S = 20.0


class Received:
    """A log receiver, and the records that it has received."""

    def __init__(self, port: int = 0) -> None:
        self.records: list[logging.LogRecord] = []
        self.receiver = LogReceiver("127.0.0.1", port, self.records.append)
        self.address = self.receiver.address

    @property
    def texts(self) -> list[str]:
        return [record.getMessage() for record in self.records]

    def wait_for(self, *texts: str) -> None:
        """Wait until these texts have arrived in this order, perhaps with others in between."""
        until(lambda: [text for text in self.texts if text in texts] == list(texts))


@pytest.fixture
def received() -> Iterator[Received]:
    made = Received()
    yield made
    made.receiver.close()


@pytest.fixture
def log() -> Iterator[Callable[..., ProcessLog]]:
    """``ProcessLog``, whose changes of the root logger are undone afterwards."""
    root, package = logging.getLogger(), logging.getLogger("concoord_ray")
    before = root.handlers[:], root.level, package.level, [handler.level for handler in root.handlers]
    yield ProcessLog
    for handler in root.handlers:
        if handler not in before[0]:
            handler.close()
    root.handlers[:], level, package_level, levels = before
    root.setLevel(level)
    package.setLevel(package_level)
    for handler, its_level in zip(root.handlers, levels, strict=True):
        handler.setLevel(its_level)


def say(*texts: str) -> None:
    for text in texts:
        logging.getLogger("concoord_ray.test").warning("%s", text)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        port: int = reserved.getsockname()[1]
    return port


def send(received: Received, data: bytes) -> socket.socket:
    connection = socket.create_connection(received.address, PATIENCE_S)
    connection.sendall(data)
    return connection


def line(text: str, **fields: Any) -> bytes:
    known = {"time": 1.5, "level": 30, "logger": "a.b", "text": text}
    return msgspec.json.encode(known | fields) + b"\n"


def test_a_record_arrives_with_its_level_time_source_and_traceback(
    received: Received, log: Callable[..., ProcessLog]
) -> None:
    log("replica 1 of here", log_to=str(received.address))
    try:
        int("missing")
    except ValueError:
        logging.getLogger("concoord_ray.test").exception("it %s", "failed")
    until(lambda: received.records)
    (record,) = received.records
    assert (record.name, record.levelname) == ("concoord_ray.test", "ERROR")
    assert record.source.startswith("replica 1 of here, pid ")
    assert record.getMessage().startswith("it failed\n    Traceback")
    assert record.getMessage().endswith(": 'missing'")
    assert abs(record.created - time.time()) < 60


def test_records_logged_while_the_receiver_is_away_arrive_later(log: Callable[..., ProcessLog]) -> None:
    first = Received()
    log("replica 1 of here", log_to=str(first.address))
    say("one")
    first.wait_for("one")
    first.receiver.close()
    say("two", "three")
    second = Received(first.address.port)
    say("four")
    second.wait_for("two", "three", "four")
    second.receiver.close()


def test_a_full_queue_drops_lines_and_reports_their_number(
    log: Callable[..., ProcessLog], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logs, "_QUEUE_LINES", 10)
    port = free_port()
    log("replica 1 of here", log_to=f"127.0.0.1:{port}")
    say(*(f"{number} {'x' * 100}" for number in range(100)))
    received = Received(port)
    until(lambda: any("were dropped here" in text for text in received.texts))
    say("after")
    received.wait_for("after")
    numbers = [int(text.split()[0]) for text in received.texts if text.endswith("x")]
    assert numbers == list(range(len(numbers)))
    dropped = sum(int(text.split()[0]) for text in received.texts if "were dropped here" in text)
    assert dropped >= 100 - len(numbers) > 0  # The handler's own records may be among them.
    received.receiver.close()


def test_a_stalled_receiver_does_not_block_logging_or_get_lines_twice(
    log: Callable[..., ProcessLog],
) -> None:
    goes_on = threading.Event()
    records: list[logging.LogRecord] = []

    def handle(record: logging.LogRecord) -> None:
        goes_on.wait(PATIENCE_S)
        records.append(record)

    receiver = LogReceiver("127.0.0.1", 0, handle)
    log("replica 1 of here", log_to=str(receiver.address))
    said = [f"{number} {'x' * 1000}" for number in range(2000)]
    say(*said)
    assert not records
    goes_on.set()
    until(lambda: len(records) >= len(said))
    assert [record.getMessage() for record in records] == said
    receiver.close()


def test_a_receiver_that_is_set_later_gets_earlier_records(received: Received, log: Callable[..., ProcessLog]) -> None:
    process = log("replica 1 of here")
    logging.getLogger("concoord_ray.test").info("quiet")
    say("early")
    process.send_to(str(received.address), "INFO")
    process.send_to(str(received.address), "INFO")
    logging.getLogger("concoord_ray.test").info("late")
    received.wait_for("quiet", "early", "late")


def test_a_handler_that_gives_up_removes_itself(
    log: Callable[..., ProcessLog], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logs, "_GIVE_UP_S", 0.01)
    log("replica 1 of here").send_to(f"127.0.0.1:{free_port()}")
    say("nobody hears this")
    until(lambda: not any(isinstance(each, NetworkLogger) for each in logging.getLogger().handlers))


@pytest.mark.parametrize(
    "junk",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x00\xff" * 100 + b"\n",
        pickle.dumps({"msg": "hello"}) + b"\n",
        b"[" * 50_000 + b"\n",
        b"x" * 300_000 + b"\n",
        b'{"sender": "x"}\n',
        line("inf", time=1e300),
        line("level", level=10**30),
        line("text")[:-20] + b"\n",
    ],
)
def test_the_receiver_reports_invalid_lines_and_reads_on(received: Received, junk: bytes) -> None:
    with send(received, line("before")) as sender, send(received, junk) as stranger:
        received.wait_for("before")
        until(lambda: any("no log line" in text for text in received.texts))
        stranger.sendall(line("from the same connection"))
        sender.sendall(line("after"))
        until(lambda: {"from the same connection", "after"} <= set(received.texts))


def test_a_partial_line_does_not_block_other_senders(received: Received) -> None:
    whole = line("in two parts")
    with send(received, whole[:20]) as slow, send(received, line("beside it")):
        received.wait_for("beside it")
        slow.sendall(whole[20:])
        received.wait_for("beside it", "in two parts")


def test_control_characters_and_line_breaks_are_escaped(received: Received) -> None:
    with send(received, line("a\x1b[2Jb\x9bc\rd\n2026-01-01 CRITICAL forged", source="me\nyou")):
        until(lambda: received.records)
    assert received.texts == ["a\\x1b[2Jb\\x9bc\\rd\n    2026-01-01 CRITICAL forged"]
    assert received.records[0].source == "me\\nyou"


def test_idle_connections_do_not_keep_senders_out(received: Received, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_receiver, "_MAX_SENDERS", 5)
    with send(received, line("one")) as known:
        received.wait_for("one")
        strangers = [socket.create_connection(received.address, PATIENCE_S) for _ in range(20)]
        with send(received, line("two")):
            received.wait_for("one", "two")
        known.sendall(line("three"))
        received.wait_for("one", "two", "three")
        for stranger in strangers:
            stranger.close()


def test_senders_that_have_fallen_silent_keep_no_other_out(received: Received, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_receiver, "_MAX_SENDERS", 4)
    texts = [f"line {number}" for number in range(8)]
    with contextlib.ExitStack() as senders:
        for count, text in enumerate(texts, 1):
            senders.enter_context(send(received, line(text)))
            received.wait_for(*texts[:count])


def test_a_port_in_use_raises_configuration_error(received: Received) -> None:
    with pytest.raises(ConfigurationError, match=r"cannot listen on 127\.0\.0\.1:\d+: .*in use"):
        LogReceiver("127.0.0.1", received.address.port, received.records.append)


def test_an_invalid_log_level_in_the_environment_is_logged(
    log: Callable[..., ProcessLog], monkeypatch: pytest.MonkeyPatch, received: Received
) -> None:
    monkeypatch.setenv("CONCOORD_LOG_LEVEL", "LOUD")
    log("replica 1 of here", log_to=str(received.address))
    until(lambda: received.texts)
    assert "'LOUD'" in received.texts[0]


def test_a_reader_gets_each_line_once_and_is_told_of_gaps(
    log: Callable[..., ProcessLog], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logs, "_RECENT_LINES", 3)
    process, position = log("replica 1 of here"), LogPosition(process=-1, lines=7)  # From before a restart.

    def read(level: str = "INFO") -> list[str]:
        nonlocal position
        excerpt = process.read(position, level)
        position = excerpt.end
        return [record.getMessage() for record in excerpt.records()]

    say("one", "two")
    assert (read(), read("DEBUG")) == (["one", "two"], [])
    logging.getLogger("concoord_ray.test").debug("shown")
    assert read("DEBUG") == ["shown"]
    logging.getLogger("concoord_ray.test").debug("hidden")
    assert read() == []
    say(*"abcde")
    assert read() == ["2 log lines came too fast, and were dropped", "c", "d", "e"]


def test_with_tls_only_senders_with_a_certificate_are_heard(
    log: Callable[..., ProcessLog], monkeypatch: pytest.MonkeyPatch, certificates: Path
) -> None:
    use(monkeypatch, certificates)
    received = Received()
    with send(received, line("forged")), socket.create_connection(received.address, PATIENCE_S):
        until(lambda: any("Set RAY_USE_TLS alike" in text for text in received.texts))
        log("replica 1 of here", log_to=str(received.address))
        said = [str(number) for number in range(200)]
        say(*said)
        received.wait_for(*said)
        received.receiver.close()
    assert "forged" not in received.texts


def test_with_tls_no_line_is_sent_in_clear(
    received: Received,
    log: Callable[..., ProcessLog],
    monkeypatch: pytest.MonkeyPatch,
    certificates: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    use(monkeypatch, certificates)
    log("replica 1 of here", log_to=str(received.address))
    say("private")
    until(lambda: "TLS failed" in caplog.text and received.texts)
    (told,) = received.texts
    assert "uses TLS, and this process does not" in told
