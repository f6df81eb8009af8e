"""A method's traceback has the user's files and source lines, and is the same on every replica."""

from __future__ import annotations

import linecache
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from concoord_ray.protocol.sent_exceptions import error_text
from concoord_ray.runtime.pickling.class_versions.code_versions import version_of
from tests.executor.state_machine.log import calling
from tests.executor.state_machine.restored import RestoredLog
from tests.runtime.pickling.releases import Load, loader

SHOP = """\
import json

def parse(text):
    return json.loads(text)

class Shop:
    def __init__(self):
        self.later = lambda: 1 / 0

    def sell(self, text):
        try:
            return parse(text)
        except ValueError as error:
            raise KeyError("bad") from error

    def run(self, function=None):
        (function or self.later)()

    def both(self):
        try:
            self.later()
        except ZeroDivisionError as error:
            raise ExceptionGroup("several", [error]) from None
"""


@pytest.fixture
def load() -> Iterator[Load]:
    with loader() as function:
        yield function


def shop_in(folder: Path, load: Load, source: str = SHOP) -> Any:
    (folder / "shop.py").write_text(source, encoding="utf-8")
    return load(source, "shop", str(folder)).Shop


def traceback_of(cls: type, method: str, *args: Any, deleting: Path | None = None) -> str:
    """Return the traceback of a call, which a replica that was restored from a snapshot must give too."""
    log = RestoredLog()
    client = log.open()
    shop = client.create(cls)
    if deleting is not None:
        deleting.unlink()
    linecache.clearcache()
    log.restore()
    first = error_text(client.ask(calling(shop, method, *args)).payload)
    log.machines.reverse()
    assert error_text(client.ask(calling(shop, method, *args)).payload) == first
    return first


def test_a_traceback_has_the_users_lines_though_the_file_is_gone(tmp_path: Path, load: Load) -> None:
    file = tmp_path / "shop.py"
    text = traceback_of(shop_in(tmp_path, load), "sell", "{", deleting=file)
    assert text.startswith(f'Traceback (most recent call last):\n  File "{file}", line 12, in sell\n')
    assert f'  File "{file}", line 4, in parse\n    return json.loads(text)\n  File "json/__init__.py", line' in text
    assert text.endswith(
        f"""  File "{file}", line 14, in sell\n    raise KeyError("bad") from error\nKeyError: 'bad'\n"""
    )
    assert "concoord_ray" not in text


def test_stored_functions_and_arguments_have_their_lines(tmp_path: Path, load: Load) -> None:
    shop = shop_in(tmp_path, load)
    assert "line 8, in <lambda>\n    self.later = lambda: 1 / 0\n" in traceback_of(shop, "run")
    text = traceback_of(shop, "run", lambda: int("one"))
    assert f'File "{__file__}"' in text
    assert 'lambda: int("one"))\nValueError' in text


@pytest.mark.skipif(sys.version_info < (3, 11), reason="ExceptionGroup is new in Python 3.11")
def test_the_exceptions_in_a_group_have_their_lines(tmp_path: Path, load: Load) -> None:
    assert "self.later = lambda: 1 / 0" in traceback_of(shop_in(tmp_path, load), "both")


def test_a_cell_of_a_notebook_has_its_lines(load: Load, monkeypatch: pytest.MonkeyPatch) -> None:
    cell = "/no/such/folder/shop.py"  # IPython registers each cell like this.
    monkeypatch.setitem(linecache.cache, cell, (len(SHOP), None, SHOP.splitlines(keepends=True), cell))
    assert "return parse(text)" in traceback_of(load(SHOP, "shop", "/no/such/folder").Shop, "sell", "{")


def test_folders_and_comments_do_not_change_a_version(tmp_path: Path, load: Load) -> None:
    (tmp_path / "other").mkdir()
    first = version_of(shop_in(tmp_path, load))
    edited = "# A comment.\n" + SHOP.replace("json.loads(text)", "json.loads(text)  # Another.")
    assert version_of(shop_in(tmp_path / "other", load, edited)) == first
