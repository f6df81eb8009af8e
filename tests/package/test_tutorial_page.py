"""The tutorial works word for word in an empty directory.

To follow it with an installed wheel instead of this tree, name that virtual environment in ``TUTORIAL_VENV``.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.package.test_house import ROOT

PAGE = (ROOT / "docs" / "tutorial.md").read_text(encoding="utf-8")
FILES = dict(re.findall(r'^```py title="(.+?)"\n(.*?)^```$', PAGE, re.MULTILINE | re.DOTALL))
#: Each command of the page, with the lines that it prints.
COMMANDS = re.findall(r"^\$ (.+)\n((?:[^$`].*\n)+)", PAGE, re.MULTILINE)


def test_every_file_of_the_tutorial_is_named_in_its_text() -> None:
    assert FILES
    assert [name for name in FILES if f"`{name}`" not in PAGE] == []


@pytest.mark.weekly
@pytest.mark.ray
@pytest.mark.timeout(600)
def test_each_command_prints_what_the_tutorial_shows(tmp_path: Path) -> None:
    for name, code in FILES.items():
        (tmp_path / name).write_text(code, encoding="utf-8")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    environment |= {"RAY_ADDRESS": "local", "RAY_USAGE_STATS_ENABLED": "0", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
    programs = Path(os.environ.get("TUTORIAL_VENV", sys.prefix), "bin")
    assert COMMANDS
    for command, shown in COMMANDS:
        program, *arguments = shlex.split(command)
        done = subprocess.run(
            [programs / program, *arguments],
            cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=180, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        lines = [re.sub(r" in [\d.]+s$", "", line) for line in done.stdout.splitlines()]  # pytest adds its time.
        assert [line for line in lines if line in shown.splitlines()] == shown.splitlines(), command + done.stdout
