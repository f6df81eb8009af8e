"""The commands for saved state read times as people write them, and show their progress only on a terminal."""

from __future__ import annotations

from pathlib import Path

import pytest

from concoord_ray.cli.main import main
from concoord_ray.cli.saved_state import progress_bars


@pytest.mark.parametrize("is_terminal", [False, True])
def test_progress_is_drawn_only_on_a_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], is_terminal: bool
) -> None:
    monkeypatch.setattr("rich.console.Console.is_terminal", is_terminal)
    with progress_bars() as progress:
        progress("Replaying the log", 1, 4)
    said = capsys.readouterr()
    assert (said.out, "Replaying the log" in said.err, "25%" in said.err) == ("", is_terminal, is_terminal)


def test_listing_a_place_without_an_archive_says_so(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["archive", f"file://{tmp_path}"]) == 2
    assert f"file://{tmp_path} has no archive" in capsys.readouterr().err
