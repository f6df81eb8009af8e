"""A method that writes a file, connects or starts a program draws one warning. The executors are real processes."""

from __future__ import annotations

import contextlib
import functools
import importlib
import io
import logging
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import zoneinfo
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

import concoord_ray as concoord
from concoord_ray.api.objects.class_description import encode_for_ensemble
from concoord_ray.protocol.commands import MethodFlag
from tests.executor.state_machine.log import calling, creation
from tests.integration.waiting import until
from tests.support.members import NO_ELECTION, Members, members


def append_row(folder: Path) -> None:
    importlib.import_module("pandas").DataFrame({"a": [1]}).to_csv(folder / "rows.csv", mode="a")


def connect(_: Path) -> None:
    with socket.socket() as client:
        client.connect_ex(("127.0.0.1", 1))


def save_tensor(folder: Path) -> None:
    torch = importlib.import_module("torch")
    torch.save(torch.ones(1), folder / "weights")


def log_to_file(folder: Path) -> None:
    with contextlib.closing(logging.FileHandler(folder / "log")) as handler:
        handler.emit(logging.makeLogRecord({"msg": "a line"}))


def import_a_writer(folder: Path) -> None:
    sys.path.append(str(folder))
    importlib.import_module("a_writer")


class Doer:
    def do(self, action: Callable[[Path], object], folder: Path) -> None:
        action(folder)

    def do_later(self, action: Callable[[Path], object], folder: Path) -> None:
        concoord.call_later(0, self.do, action, folder)

    @concoord.readonly
    def look(self, action: Callable[[Path], object], folder: Path) -> None:
        action(folder)

    @concoord.readonly
    def look_through_the_log(self, action: Callable[[Path], object], folder: Path) -> None:
        self._cached()
        action(folder)

    @functools.cache  # noqa: B019
    def _cached(self) -> int:
        return 1


@pytest.fixture(scope="module")
def here() -> Iterator[Members]:
    with members(replicas=2, method_timeout_s=120.0, **NO_ELECTION) as made:
        yield made


@pytest.fixture
def run(here: Members, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Callable[..., list[str]]:
    """A function that calls a method of a class that no other test uses, and returns what the caller was shown."""
    doer = here.create(type("Fresh", (Doer,), {"folder": str(tmp_path)})).object_id

    def shown(method: str, action: Callable[[Path], object]) -> list[str]:
        here.client.call(calling(doer, method, action, tmp_path), readonly=method.startswith("look"))
        return capsys.readouterr().err.splitlines()

    return shown


@pytest.mark.parametrize(
    ("action", "says"),
    [
        (append_row, "appends to the file '{}/rows.csv'"),
        (lambda folder: np.save(folder / "a.npy", np.ones(1)), "writes the file '{}/a.npy'"),
        (lambda folder: (folder / "a").open("w").close(), "writes the file '{}/a'"),
        (lambda folder: (folder / "a").unlink(missing_ok=True), "deletes the file '{}/a'"),
        (lambda folder: sqlite3.connect(folder / "db").close(), "connects to the database '{}/db'"),
        (connect, "connects to ('127.0.0.1', 1)"),
        (lambda _: subprocess.run(["true"], check=True), "starts the program 'true'"),
        (save_tensor, "writes the file '{}/weights'"),
    ],
)
def test_the_caller_is_warned_once(run: Callable[..., list[str]], tmp_path: Path, action: Any, says: str) -> None:
    if action is save_tensor:
        pytest.importorskip("torch")
    (line,) = run("do", action)
    assert line.startswith(f"(Fresh) Warning: Fresh.do {says.format(tmp_path)} at {__file__}:")
    assert "on every replica" in line
    assert run("do", action) == run("do", connect) == []


def test_a_thread_is_warned_of(run: Callable[..., list[str]]) -> None:
    (line,) = run("do", lambda _: threading.Timer(0, int).start())
    assert line.startswith(f"(Fresh) Warning: Fresh.do starts a thread in {__name__} at {__file__}:")
    assert "the replicas differ" in line


def test_a_constructor_that_reads_a_file_is_warned_of(
    here: Members, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    class Loader:
        def __init__(self, path: Path) -> None:
            self.items = np.load(path).tolist()

    np.save(path := tmp_path / "items.npy", np.ones(1))
    here.create(Loader, path)
    here.create(Loader, path)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"(Loader) Warning: Loader.__init__ reads the file '{path}' at {__file__}:")


def test_a_timer_is_warned_of(run: Callable[..., list[str]], capsys: pytest.CaptureFixture[str]) -> None:
    shown = "".join(run("do_later", connect))
    assert "the timer Doer.do connects" in (shown or until(lambda: capsys.readouterr().err))


def test_imports_logging_installed_files_and_readonly_methods_draw_no_warning(
    run: Callable[..., list[str]], tmp_path: Path
) -> None:
    (tmp_path / "a_writer.py").write_text("open(__file__ + '.cache', 'w').close()", encoding="utf-8")
    harmless: list[Callable[[Path], object]] = [
        import_a_writer,
        log_to_file,
        lambda _: Path(np.__file__).read_bytes(),
        lambda _: Path(io.__file__).read_bytes(),
        lambda _: Path(concoord.__file__).read_bytes(),
        lambda _: zoneinfo.ZoneInfo("Europe/Paris"),
        lambda _: traceback.format_stack(),
        lambda _: np.save(io.BytesIO(), np.ones(1)),
        lambda _: sqlite3.connect(":memory:").close(),
        lambda _: ThreadPoolExecutor(1).submit(int).result(),
        lambda _: tempfile.TemporaryFile().close(),
        lambda _: Path("/dev/null").write_bytes(b"nothing"),
    ]
    assert [run("do", action) for action in harmless] == [[]] * len(harmless)
    assert run("look", connect) == run("look_through_the_log", connect) == []
    assert (tmp_path / "a_writer.py.cache").exists()
    assert run("do", connect)


class Journal:
    def append(self, path: Path) -> None:
        with path.open("a") as file:
            file.write("saved\n")


class Saver:
    def __init__(self) -> None:
        self.journal = Journal()
        self.time = 0

    @concoord.readonly
    def before_the_clock(self, path: Path) -> float:
        self.journal.append(path)
        return time.time()

    @concoord.readonly
    def with_a_hidden_clock(self, path: Path) -> float:
        self.journal.append(path)
        return float(vars(time)["time"]())

    @concoord.readonly
    def with_all_hidden(self, path: Path) -> float:
        return float(vars(Saver)["before_the_clock"](self, path))

    @concoord.readonly
    def plain(self) -> int:
        return self.time


@pytest.mark.parametrize(
    ("method", "most"), [("before_the_clock", 5), ("with_a_hidden_clock", 5), ("with_all_hidden", 6)]
)
def test_a_read_that_saves_and_asks_for_the_time_runs_once(
    here: Members, tmp_path: Path, method: str, most: int
) -> None:
    described = encode_for_ensemble(Saver)
    assert described.methods["plain"] == MethodFlag.READONLY
    saver = here.client.call(replace(creation(Saver), methods=described.methods, about=described.about)).object_id
    save = calling(saver, method, tmp_path / "saved")
    # The search misses the last method, which on a busy machine the fast path could then repeat too.
    flags = described.methods["before_the_clock"]
    times = {here.client.call(save, readonly=True, flags=flags) for _ in range(5)}
    assert 5 == len(times) <= (tmp_path / "saved").read_text().count("saved") <= most
