"""The state of the real 0.8.0 is refused, until the real 0.9.0 has taken it over."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

import pytest

from concoord_ray.protocol.version_compatibility import OLDEST_RELEASE
from tests.integration.compatibility.test_releases import PATIENCE_S
from tests.integration.drivers import ROOT, Driver
from tests.support.releases import TOO_OLD_RELEASE, unpack_release

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(900)]

PRELUDE = """
import pathlib, pytest, ray, concoord_ray as concoord
from functools import partial
ray.init("local", num_cpus=1, include_dashboard=False, log_to_driver=False)
here = pathlib.Path.cwd()
"""
#: Counts once in a storage directory and once in an archive, and leaves a backup.
COUNT = """
for place in ({"storage": f"{here}/old"}, {"archive": f"file://{here}/old/archive"}):
    concoord.init(**place)
    print(concoord.Counter.options(name="hits", get_if_exists=True).remote().increment())
    (here / "old/backup").unlink(missing_ok=True)
    concoord.backup(path="old/backup")
    concoord.shutdown()
"""
#: Prints one line for each attempt, with its error.
USE_STATE = """
storage, archive = f"{here}/old", f"file://{here}/old/archive"
for attempt in (
    partial(concoord.init, storage=storage),
    partial(concoord.init, archive=archive),
    partial(concoord.init, storage=storage, archive=archive),
    partial(concoord.take_over, archive=archive),
    partial(concoord.recover, storage=storage, force=True),
    partial(concoord.recover, source=archive),
    partial(concoord.recover, source="old/backup"),
    partial(concoord.recover, source=next(here.glob("old/default/*/replica-0"))),
):
    print(repr(pytest.raises(concoord.ConcoordError, attempt).value))
"""


def run(release: str, program: str, folder: Path) -> list[str]:
    """Run a program of a release, which starts a Ray of its own."""
    size = {"CONCOORD_ACCEPTORS": "1", "CONCOORD_REPLICAS": "1"}
    with contextlib.closing(Driver("-c", PRELUDE + program, cwd=folder, PYTHONPATH=release, **size)) as driver:
        return driver.finish(PATIENCE_S)


def every_byte(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


def test_a_state_that_is_too_old_comes_along_by_way_of_the_oldest_release(tmp_path: Path) -> None:
    too_old, oldest = (unpack_release(each, tmp_path / each) for each in (TOO_OLD_RELEASE, OLDEST_RELEASE))
    assert run(too_old, COUNT, tmp_path) == ["1", "1"]
    before = every_byte(tmp_path / "old")
    errors = run(str(ROOT), USE_STATE, tmp_path)
    assert every_byte(tmp_path / "old") == before
    assert len(errors) == 8
    assert [each for each in errors if not re.match("OtherVersion.*First take the state over", each)] == []

    assert run(oldest, COUNT, tmp_path) == ["2", "2"]
    # The files of both earlier releases stay beside the new ones, and must not disturb the second start either.
    assert run(str(ROOT), COUNT + COUNT, tmp_path) == ["3", "3", "4", "4"]
