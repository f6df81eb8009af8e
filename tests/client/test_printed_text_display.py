"""A stream that blocks or fails costs the caller neither its session nor its results."""

from __future__ import annotations

import io
import sys
import threading

import pytest

import concoord_ray as concoord
from concoord_ray.client.printed_text_display import Printer
from concoord_ray.protocol.commands import encode_message
from concoord_ray.protocol.printed_text import Printed
from concoord_ray.testing import LocalEnsemble
from tests.support.members import PATIENCE_S


def output_of(text: str) -> bytes:
    return encode_message([Printed("Talker", is_stderr=False, data=text.encode())])


def test_the_loop_never_waits_for_a_stream_and_drops_what_does_not_fit(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    is_writing = threading.Event()
    may_write = threading.Event()

    class Blocked(io.StringIO):
        def flush(self) -> None:
            is_writing.set()
            may_write.wait(PATIENCE_S)

    stream = Blocked()
    monkeypatch.setattr(sys, "stdout", stream)
    printer = Printer()
    writer = threading.Thread(target=printer.write, args=(output_of("first"),))
    writer.start()
    assert is_writing.wait(PATIENCE_S)
    for _ in range(20):
        printer.queue(output_of("x" * (1 << 20)))
    assert writer.is_alive()
    may_write.set()
    writer.join(PATIENCE_S)
    printer.write(output_of("last"))
    lines = stream.getvalue().splitlines()
    assert (lines[0], len(lines), lines[-1]) == ("(Talker) first", 18, "(Talker) last")
    assert capsys.readouterr().err.count("bytes of output were dropped") == 1


def test_a_narrow_closed_or_missing_stream_raises_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, "ascii"))
    Printer().write(output_of("é"))
    assert written.getvalue() == b"(Talker) \\xe9\n"
    sys.stdout.close()
    Printer().write(output_of("closed"))
    monkeypatch.setattr(sys, "stdout", None)
    Printer().write(output_of("missing"))


def test_a_method_of_a_local_ensemble_prints_directly(
    concoord_local: LocalEnsemble, capsys: pytest.CaptureFixture[str]
) -> None:
    @concoord.replicated
    class Talker:
        def say(self) -> None:
            print("once")  # noqa: T201

    Talker.remote().say()
    concoord_local.restart()
    assert capsys.readouterr().out == "once\n"
