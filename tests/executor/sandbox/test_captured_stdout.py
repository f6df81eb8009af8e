"""A method's printed text shows once, in the process that has called it. The executors are real processes."""

# ruff: noqa: T201

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.client import session
from concoord_ray.client.client_thread import Client
from concoord_ray.client.pending_call import PARKS
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import OpenSession
from concoord_ray.protocol.printed_text import decode_output
from concoord_ray.storage.disk.console import CONSOLE
from concoord_ray.threadingobject import DEvent
from tests.executor.state_machine.log import calling, creation, upgrading
from tests.integration.waiting import until
from tests.support.members import NO_ELECTION, PATIENCE_S, Members, members


class Talker:
    def __init__(self, greeting: str = "") -> None:
        self.event = DEvent()
        self.opened = asyncio.Event()
        if greeting:
            print(greeting)

    def say(self, text: str) -> None:
        print(text)

    def say_nothing(self) -> None:
        pass

    def complain(self) -> None:
        print("no newline", end="")
        logging.getLogger("talker").warning("a warning")
        logging.getLogger("talker").info("too quiet")
        sys.stdout.buffer.write(b"not UTF-8: \xff\n")
        raise ValueError

    def close_stdout(self) -> None:
        sys.stdout.close()

    @concoord.readonly
    def tell_time(self) -> float:
        print("before the clock")
        return time.time()

    @concoord.readonly
    def fill_cache(self) -> int:
        print("before the cache")
        return self._cached()

    @functools.cache  # noqa: B019
    def _cached(self) -> int:
        return 1

    def say_later(self, text: str, seconds: float) -> None:
        concoord.call_later(seconds, self.say, text)

    @concoord.blocking
    def wait(self) -> Any:
        print("begins to wait")
        return self.event.wait()

    async def enter(self) -> None:
        await self.opened.wait()
        print("has entered")

    def open(self) -> None:
        print("opens")
        self.opened.set()
        self.event.set()


@pytest.fixture(scope="module")
def console(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The file that has the standard output and error of all executors."""
    path = tmp_path_factory.mktemp("executors") / "console"
    with path.open("ab") as file, pytest.MonkeyPatch.context() as patch:
        patch.setattr(CONSOLE, "pipe_to", lambda _: contextlib.nullcontext(file.fileno()))
        yield path


@pytest.fixture(scope="module")
def ensemble(console: Path) -> Iterator[Members]:
    with members(replicas=2, **NO_ELECTION) as made:
        yield made


@pytest.fixture
def here(ensemble: Members, console: Path) -> Iterator[Members]:
    """An ensemble whose executors must write nothing themselves."""
    console.write_text("")
    yield ensemble
    assert console.read_text() == ""


@contextlib.contextmanager
def caller(here: Members) -> Iterator[tuple[Client, list[str]]]:
    """Return a new client, and the list in which it puts the lines that it would show."""
    client = here.another_client()
    lines: list[str] = []

    def note(output: bytes) -> None:
        for printed in decode_output(output):
            lines.extend(printed.lines().splitlines())

    client.tracker.show_output = note
    try:
        yield client, lines
    finally:
        client.close()


def test_a_blocking_call_has_printed_once_when_it_returns(here: Members, capsys: pytest.CaptureFixture[str]) -> None:
    talker = here.create(Talker, "hello").object_id
    assert capsys.readouterr() == ("(Talker) hello\n", "")
    for number in range(30):  # The later ones take the fast path.
        here.client.call(calling(talker, "say", f"{number}\nmore"))
        assert capsys.readouterr() == (f"(Talker) {number}\n(Talker) more\n", "")


def test_a_method_that_raises_shows_its_output_on_the_right_streams(
    here: Members, capsys: pytest.CaptureFixture[str]
) -> None:
    talker = here.create(Talker).object_id
    here.client.call(calling(talker, "close_stdout"))
    with pytest.raises(ValueError):  # noqa: PT011
        here.client.call(calling(talker, "complain"))
    assert capsys.readouterr() == ("(Talker) no newline\n(Talker) not UTF-8: \\xff\n", "(Talker) a warning\n")


def test_an_object_may_keep_a_stream_as_a_logger_of_loguru_does(here: Members) -> None:
    class Keeper:
        def __init__(self) -> None:
            self.stream = sys.stderr

        def has_stderr(self) -> bool:
            return self.stream is sys.stderr

    assert here.client.call(calling(here.create(Keeper).object_id, "has_stderr"))


def test_a_read_that_runs_twice_prints_once(here: Members) -> None:
    talker = here.create(Talker).object_id
    with caller(here) as (client, lines):
        client.call(calling(talker, "tell_time"), readonly=True)
        client.call(calling(talker, "fill_cache"), readonly=True)
    assert lines == ["(Talker) before the clock", "(Talker) before the cache"]


def test_waiting_and_woken_calls_print_in_their_own_process(here: Members) -> None:
    talker = here.create(Talker).object_id
    with caller(here) as (waiter, of_waiter), caller(here) as (opener, of_opener):
        entering = waiter.submit(calling(talker, "enter"), flags=PARKS)
        waiting = waiter.submit(calling(talker, "wait"), flags=PARKS)
        until(lambda: of_waiter == ["(Talker) begins to wait"])
        opener.call(calling(talker, "open"))
        entering.result(PATIENCE_S)
        waiting.result(PATIENCE_S)
    assert of_waiter == ["(Talker) begins to wait", "(Talker) has entered"]
    assert of_opener == ["(Talker) opens"]


class AsyncTalker:
    def __init__(self) -> None:
        self.event = asyncio.Event()

    async def wait(self) -> None:
        print("begins to wait")
        await self.event.wait()
        print("has woken")

    async def open(self) -> None:
        self.event.set()
        print("opens")


def test_an_async_method_prints_in_its_own_caller_after_it_has_waited(here: Members) -> None:
    talker = here.create(AsyncTalker).object_id
    with caller(here) as (waiter, of_waiter), caller(here) as (opener, of_opener):
        waiting = waiter.submit(calling(talker, "wait"), flags=PARKS)
        until(lambda: of_waiter)
        opener.call(calling(talker, "open"))
        waiting.result(PATIENCE_S)
    assert of_waiter == ["(AsyncTalker) begins to wait", "(AsyncTalker) has woken"]
    assert of_opener == ["(AsyncTalker) opens"]


def test_a_timer_prints_in_the_last_caller(here: Members, capsys: pytest.CaptureFixture[str]) -> None:
    talker = here.create(Talker).object_id
    with caller(here) as (client, lines):
        client.call(calling(talker, "say_later", "rings", 0.0))
        until(lambda: lines)
    assert lines == ["(Talker) rings"]
    assert capsys.readouterr().out == ""


def test_a_timer_without_a_caller_prints_on_the_leader(here: Members, capsys: pytest.CaptureFixture[str]) -> None:
    talker = here.create(Talker).object_id
    with caller(here) as (client, lines):
        client.call(calling(talker, "say_later", "rings", 0.2))
    # On a slow machine the caller is still there when the timer rings.
    shown = lines or until(lambda: list(capsys.readouterr().out.splitlines()))
    until(lambda: len(set(here.applied_slots())) == 1)
    assert shown + capsys.readouterr().out.splitlines() == ["(Talker) rings"]


def test_the_leader_prints_for_a_caller_that_shows_no_output(
    ensemble: Members, console: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    here = ensemble
    talker = here.create(Talker).object_id
    monkeypatch.setattr(session, "OpenSession", lambda ttl_ns, description, **_: OpenSession(ttl_ns, description))
    with caller(here) as (client, lines):
        client.call(calling(talker, "say", "a command"))
        client.call(calling(talker, "tell_time"), readonly=True)
    assert lines == []
    assert capsys.readouterr().out == "(Talker) a command\n"
    assert "before the clock" in console.read_text()


def test_a_flood_is_cut_and_counted(here: Members) -> None:
    talker = here.create(Talker).object_id
    with caller(here) as (client, lines):
        client.call(calling(talker, "say", "x" * 2_000_000))
        client.call(calling(talker, "say", "next"))
    kept, note, following = lines
    assert kept == "(Talker) " + "x" * (512 << 10)
    assert note.startswith(f"(concoord) {2_000_001 - (512 << 10)} more bytes of output were dropped")
    assert following == "(Talker) next"


def test_a_migration_prints_in_the_process_that_upgrades(here: Members) -> None:
    talker = here.create(Talker).object_id
    with caller(here) as (client, lines):
        client.call(upgrading(talker, type("Talker", (Talker,), {}), lambda _: print("migrates")))
        until(lambda: lines)
    assert lines == ["(Talker) migrates"]


def test_a_replay_prints_nothing(console: Path, capsys: pytest.CaptureFixture[str]) -> None:
    console.write_text("")
    with members(replicas=2) as here, caller(here) as (client, lines):  # The shared ensemble is slow to restart.
        talker = here.create(Talker).object_id
        client.call(calling(talker, "say_later", "rings", 0.0))
        until(lambda: lines)
        client.call(calling(talker, "say", "once"))
        for role in here.roles.values():
            if role.messenger.me.role is Role.REPLICA:
                os.kill(role._supervisor._executor.pid, signal.SIGKILL)
        client.call(calling(talker, "say_nothing"))
        here.restart(Role.REPLICA)
        client.learn(here.directory())
        here.client.learn(here.directory())
        client.call(calling(talker, "say", "after"))
    assert lines == ["(Talker) rings", "(Talker) once", "(Talker) after"]
    assert capsys.readouterr().out == console.read_text() == ""


def test_the_next_leader_has_the_output_of_a_reply_that_was_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    with members(replicas=2) as here, caller(here) as (client, lines):
        talker = client.call(creation(Talker)).object_id
        leader = client.tracker.requests.leader
        assert leader is not None
        lost: list[Reply] = []
        monkeypatch.setattr(here.roles[Role.REPLICA, leader]._core, "answer", lost.append)
        saying = client.submit(calling(talker, "say", "once"))
        until(lambda: any(reply.output for reply in lost))
        here.stop(Role.REPLICA, leader)
        saying.result(PATIENCE_S)
    assert lines == ["(Talker) once"]


class Handled:
    def __init__(self, label: str) -> None:
        if label:
            handler = logging.StreamHandler()
            handler.setFormatter(logging.Formatter(f"{label}: %(message)s"))
            logging.getLogger("handled").addHandler(handler)

    def warn(self) -> None:
        logging.getLogger("handled.child").warning("once")


def test_each_object_logs_by_the_handler_that_it_has_added(here: Members) -> None:
    objects = [here.create(Handled, label).object_id for label in ("a", "b", "c", "")]
    with caller(here) as (client, lines):
        for object_id in objects:
            client.call(calling(object_id, "warn"))
    assert lines == [f"(Handled) {label}: once" for label in "abca"]
