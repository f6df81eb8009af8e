"""The compiler numbers awaits and saved values as each release did, so that it can resume that release's tasks."""

from __future__ import annotations

import json
import zipfile

import pytest

from tests.formats.frames.recording import FOLDER, record


@pytest.mark.filterwarnings("ignore:.* in a 'finally' block:SyntaxWarning")
@pytest.mark.parametrize("release", sorted({"1.0.0rc3", *(path.stem for path in FOLDER.glob("*.zip"))}))
def test_resume_points_and_saved_values_keep_their_numbers(release: str) -> None:
    with zipfile.ZipFile(FOLDER / f"{release}.zip") as archive:
        present = record(archive.read("functions.py").decode())
        golden = json.loads(archive.read("frames.json"))
    changed = [name for name in golden if present[name] != golden[name]]
    for name in sorted(changed, key=lambda name: len(golden[name]))[:1]:
        assert present[name] == golden[name], (
            f"{len(changed)} of {len(golden)} functions differ; the smallest is {name}"
        )
