"""The walk-throughs of the manual work as they are printed, in real terminals and with default settings."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from concoord_ray.on_ray.token_files import create_token
from tests.integration.drivers import Driver
from tests.integration.machines import with_descendants
from tests.integration.tools.test_tutorial import PROMPT, find_line
from tests.integration.waiting import until
from tests.package.test_documents import ROOT, TEXTS, blocks

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(900)]


def printed(page: str, title: str, language: str) -> list[str]:
    """Return the code blocks in one language under one heading of a page."""
    text = TEXTS[ROOT / "docs" / page].partition(f"# {title}\n")[2]
    return blocks(language, re.split(r"^##+ ", text, flags=re.MULTILINE)[0])


class Reader:
    """A reader with an empty home directory, who types into terminals there."""

    def __init__(self, home: Path, ray_directory: str) -> None:
        self.home = home
        self._variables = {"HOME": str(home), "RAY_TMPDIR": ray_directory, "RAY_USAGE_STATS_ENABLED": "0"}
        self._variables["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._terminals: list[Driver] = []

    def type(self, commands: str) -> Driver:
        """Open a terminal, and type commands into it."""
        shell = "import os, sys; os.execvp('bash', ['bash', '-ec', sys.argv[1]])"
        self._terminals.append(Driver("-c", shell, commands.removeprefix("$ "), cwd=self.home, **self._variables))
        return self._terminals[-1]

    def close(self) -> None:
        """Kill all that the reader has started. A Ray that has left its terminal still has this home directory."""
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if f"HOME={self.home}".encode() in (process / "environ").read_bytes().split(b"\0"):
                    for pid in with_descendants(int(process.name)):
                        os.kill(pid, signal.SIGKILL)
        for terminal in self._terminals:
            terminal.close()


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as short,
        contextlib.closing(Reader(tmp_path, short)) as it,
    ):
        yield it


def test_keeping_state_over_two_runs_and_then_in_two_terminals(reader: Reader) -> None:
    (reader.home / "visits.py").write_text(printed("keeping-state.md", "Try an archive locally", "py")[0])
    twice = printed("keeping-state.md", "Try an archive locally", "sh")[1]
    assert reader.type(twice).finish() == re.findall(r"# (.+)", twice) == ["visit 1", "visit 2"]

    (reader.home / "both.py").write_text(printed("two-clusters.md", "Try a hand-over", "py")[0])
    command = f"{twice.splitlines()[0]}\npython both.py"
    find_line(first := reader.type(command), "as the owner")
    find_line(second := reader.type(command), "as a guest")
    first.end(signal.SIGINT)
    find_line(second, "as the owner")
    second.end(signal.SIGINT)
    assert "concoord_ray.errors" not in first.stderr() + second.stderr()
    assert "did not shut down gracefully" not in second.stderr()


def test_concoords_tools_in_three_terminals_and_then_three_more(reader: Reader) -> None:
    (reader.home / "semaphore.py").write_text(printed("tools.md", "The ConCoord tutorial", "python")[0])
    generate, *members = printed("tools.md", "The ConCoord tutorial", "console")
    reader.type(generate).finish()
    terminals = []
    for command in members + printed("tools.md", "Run members from terminals", "console")[0].splitlines():
        terminals.append(reader.type(command))
        find_line(terminals[-1], "is ready")
        if command == members[-1]:
            session = printed("tools.md", "The ConCoord tutorial", "pycon")[0].splitlines()
            (reader.home / "prompt.py").write_text(PROMPT)
            (reader.home / "typed").write_text("\n".join(line[4:] for line in session if line.startswith(">>> ")))
            shown = [line for line in session if not line.startswith(">>> ")]
            assert reader.type('python prompt.py "$(cat typed)"').finish() == shown
    assert [terminal.end(signal.SIGINT) for terminal in reversed(terminals)] == [0] * 5


def test_running_it_and_changing_code_from_a_terminal(reader: Reader) -> None:
    create_token(reader.home / ".ray" / "auth_token")
    reader.type("ray start --head --port=0 --include-dashboard=false >ray.log 2>&1").finish()
    reader.type(printed("running.md", "Start an ensemble", "sh")[0]).finish()
    old, new, *_ = blocks("python", page := TEXTS[ROOT / "docs" / "changing-code.md"])
    holding = "with concoord.Lock.options(name='books').remote():\n    print('holds')\n    time.sleep(900)"
    (reader.home / "old.py").write_text(f"import time\n{old}{holding}")
    (reader.home / "shop.py").write_text(f"import concoord_ray as concoord\n{new.partition('concoord.init')[0]}")
    find_line(reader.type("python old.py"), "holds")
    reader.type(blocks("sh", page)[0] + printed("running.md", "Check health and status", "sh")[0]).finish()

    session = until(lambda: re.search(r"session (\d+)", "".join(reader.type("concoord ps").finish())))
    reader.type(printed("running.md", "Find who holds a lock", "sh")[0].replace("42", session[1])).finish()
    assert "books" not in "".join(reader.type("concoord ps").finish())
    reader.type(printed("running.md", "Resize, back up and stop", "sh")[0]).finish()
    assert (reader.home / "monday.backup").exists()
