"""A new object is refused an append, a connection or a program before it happens."""

from __future__ import annotations

import contextlib
import importlib
import logging
import platform
import socket
import sqlite3
import subprocess
import sys
import tempfile
import types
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


LIBRARY = """
import functools, subprocess
VERSION, VERSIONS = None, {}
def ask(): return subprocess.check_output(["echo", "1.0"])
@functools.cache
def decorated(): return ask()
def in_global():
    global VERSION
    if VERSION is None: VERSION = ask()
def in_dict():
    if "tool" not in VERSIONS: VERSIONS["tool"] = ask()
def memoize(function, results={}):
    def wrapper():
        if not results: results[function] = function()
    return wrapper
in_closure = memoize(ask)
def in_named_class():
    if Tool.version is None: Tool.version = ask()
class Tool:
    version = None
    @classmethod
    def in_class(cls):
        if cls.version is None: cls.version = ask()
    def in_singleton(self):
        if self.version is None: self.version = ask()
    @staticmethod
    @functools.cache
    def static(): return ask()
    @functools.cache
    def method(self): return ask()
    def run(self): self.output = ask()
    def __init__(self): self.versions, self.history, self.shared = {}, [], VERSIONS
    def in_alias(self):
        if not self.shared: self.shared["tool"] = ask()
    def in_singletons_dict(self):
        if not self.versions: self.versions["tool"] = ask()
    @functools.cached_property
    def lazy(self): return ask().strip
    def record(self): self.history.append(ask())
def history(): pass
class Slotted:
    __slots__ = ("outputs",)
    def __init__(self): self.outputs = []
    def run(self): self.outputs.append(ask())
TOOL = Tool()
"""


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Return a function that evaluates an expression, in a method, among the globals of a fresh library."""
    library = types.ModuleType("lazy_library")
    exec(LIBRARY, vars(library))
    monkeypatch.setitem(sys.modules, library.__name__, library)
    handle = doer().remote()
    return lambda text: handle.do(lambda _: eval(text, vars(sys.modules["lazy_library"])), tmp_path)


@pytest.mark.parametrize(
    "call",
    [
        *("decorated", "in_global", "in_dict", "in_closure", "in_named_class"),
        *("Tool.in_class", "TOOL.in_singleton", "Tool.static", "TOOL.method"),
        *("TOOL.in_singletons_dict", "TOOL.lazy", "Tool().in_alias"),
    ],
)
def test_a_program_that_runs_once_per_process_is_not_refused(run: Callable[[str], None], call: str) -> None:
    """A replica on which a read had run the program would not see it, and so would answer differently."""
    run(f"{call}()")


@pytest.mark.parametrize("call", ["ask", "Tool().run", "Tool().lazy", "Tool().record", "Slotted().run"])
def test_a_program_that_runs_in_each_call_is_refused(run: Callable[[str], None], call: str) -> None:
    with pytest.raises(concoord.NotDeterministic, match="starts the program"):
        run(f"{call}()")


def test_a_class_opts_out_at_its_creation_or_by_an_upgrade(tmp_path: Path) -> None:
    lenient, upgraded = doer(determinism="warn").remote(), doer().remote()
    concoord.upgrade(upgraded, doer(determinism="warn"))
    concoord.upgrade(lenient, doer(), force=True)
    for handle in (lenient, upgraded):
        handle.do(append_row, tmp_path)
    assert (tmp_path / "rows.csv").read_text().split() == ["1", "1"]
