"""A new object is refused an append, a connection or a program before it happens."""

from __future__ import annotations

import contextlib
import importlib
import logging
import platform
import socket
import sqlite3
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

import concoord_ray as concoord

pytestmark = pytest.mark.usefixtures("concoord_local")
Action = Callable[[Path], object]


class Doer:
    def __init__(self) -> None:
        self.done: list[str] = []

    def do(self, action: Action, folder: Path) -> None:
        action(folder)

    @concoord.readonly
    def look(self, action: Action, folder: Path) -> None:
        action(folder)

    @concoord.readonly
    def count_and_look(self, action: Action, folder: Path) -> None:
        self.done.append("look")
        action(folder)


def doer(**options: Any) -> Any:
    return concoord.replicated(**options)(type("Doer", (Doer,), {}))


def append_row(folder: Path) -> None:
    pd.DataFrame({"a": [1]}).to_csv(folder / "rows.csv", mode="a", header=False, index=False)


def connect(folder: Path) -> None:
    with socket.socket(socket.AF_UNIX) as client:
        client.connect_ex(str(folder / "socket"))


def append_to_scratch(_: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        append_row(Path(folder))
        sqlite3.connect(Path(folder, "db")).close()


def log_to_file(folder: Path) -> None:
    with contextlib.closing(logging.FileHandler(folder / "log")) as handler:
        handler.emit(logging.makeLogRecord({"msg": "a line"}))


@pytest.mark.parametrize("method", ["do", "count_and_look"])
@pytest.mark.parametrize(
    ("action", "says"),
    [
        (append_row, "appends to the file"),
        (connect, "connects to"),
        (lambda folder: sqlite3.connect(folder / "db"), "connects to the database"),
        (lambda folder: subprocess.run(["touch", folder / "ran"], check=True), "starts the program 'touch'"),
    ],
)
def test_it_is_refused_before_it_happens(tmp_path: Path, method: str, action: Action, says: str) -> None:
    with pytest.raises(concoord.NotDeterministic, match=rf"Doer\.{method} {says}.* at {__file__}:"):
        getattr(doer().remote(), method)(action, tmp_path)
    assert not list(tmp_path.iterdir())


def test_what_is_harmless_to_repeat_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "appends_at_import.py").write_text("open(__file__ + '.cache', 'a').close()", encoding="utf-8")
    handle = doer().remote()
    handle.do(lambda _: importlib.import_module("appends_at_import").__name__, tmp_path)
    handle.do(lambda folder: (folder / "whole").write_text("same"), tmp_path)
    handle.do(lambda _: platform.architecture(), tmp_path)
    handle.do(append_to_scratch, tmp_path)
    handle.do(log_to_file, tmp_path)
    handle.look(append_row, tmp_path)
    assert {"appends_at_import.py.cache", "whole", "log", "rows.csv"} <= {path.name for path in tmp_path.iterdir()}


def test_a_class_opts_out_at_its_creation_or_by_an_upgrade(tmp_path: Path) -> None:
    lenient, upgraded = doer(determinism="warn").remote(), doer().remote()
    concoord.upgrade(upgraded, doer(determinism="warn"))
    concoord.upgrade(lenient, doer(), force=True)
    for handle in (lenient, upgraded):
        handle.do(append_row, tmp_path)
    assert (tmp_path / "rows.csv").read_text().split() == ["1", "1"]
