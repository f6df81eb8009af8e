"""The real 0.7.0 and this release refuse each other's state and processes, and the manual's way across works."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

import pytest

from tests.integration.compatibility.test_releases import HEAD, PATIENCE_S
from tests.integration.drivers import ROOT, Driver
from tests.support.releases import TOO_OLD_RELEASE, unpack_release

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(900)]

PRELUDE = """
import pathlib, pickle, pytest, ray, concoord_ray as concoord
from functools import partial
ray.init(log_to_driver=False)
here = pathlib.Path.cwd()
"""
#: Leaves a storage directory, an archive and a backup, and the ensemble "running".
WRITE = """
concoord.init(storage=f"{here}/old")
concoord.Counter.options(name="hits").remote(7)
concoord.Map.options(name="prices").remote({"tea": 3})
concoord.backup(path="old/backup")
concoord.shutdown()
concoord.init(archive=f"file://{here}/old/archive")
concoord.shutdown()
counter = concoord.Counter.options(name="count", ensemble=concoord.init("running").name).remote()
(here / "handle").write_bytes(pickle.dumps(counter))
"""
#: Each of these prints one line for each attempt, with its error.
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
USE_ENSEMBLE = """
for attempt in (
    *(partial(getattr(concoord, name), "running") for name in ("init", "status", "restart", "recover", "shutdown")),
    partial(concoord.get, "count", ensemble="running"),
):
    print(repr(pytest.raises(concoord.OtherVersion, attempt).value))
"""
USE_HANDLE = """
with pytest.raises((concoord.OtherVersion, ModuleNotFoundError)) as refusal:
    pickle.loads((here / "handle").read_bytes()).increment()
print(repr(refusal.value))
"""
USE_DISKS = """
print(repr(pytest.raises(concoord.ConcoordError, concoord.init, storage=f"{here}/old", timeout_s=5).value))
"""
STILL_RUNS = 'print(concoord.get("count", ensemble="running").increment())'
SHOW = 'print(concoord.get("hits").getvalue(), concoord.get("prices")["tea"])'


class OneNode:
    """A cluster whose node has one release, for programs of any release."""

    def __init__(self, release: str, folder: Path) -> None:
        self._folder = folder
        self._head = Driver("-c", HEAD, cwd=folder, PYTHONPATH=release)
        self._address = self._head.line(PATIENCE_S)

    def run(self, release: str, program: str) -> list[str]:
        driver = Driver(
            "-c",
            PRELUDE + program,
            cwd=self._folder,
            PYTHONPATH=release,
            RAY_ADDRESS=self._address,
            CONCOORD_ACCEPTORS="1",
            CONCOORD_REPLICAS="1",
        )
        with contextlib.closing(driver):
            return driver.finish(PATIENCE_S)

    def close(self) -> None:
        self._head.close()


def every_byte(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


def test_the_old_release_is_refused_and_its_values_are_carried_over(tmp_path: Path) -> None:
    old, new = unpack_release(TOO_OLD_RELEASE, tmp_path / "release"), str(ROOT)
    page = (ROOT / "docs" / "upgrading.md").read_text(encoding="utf-8").replace("/data/", f"{tmp_path}/")
    *_, read_values, write_values = re.findall(r"(?s)```py\n(.*?)```", page)
    with contextlib.closing(OneNode(old, tmp_path)) as cluster:
        cluster.run(old, WRITE + read_values)
        before = every_byte(tmp_path / "old")
        errors = cluster.run(new, USE_STATE + USE_ENSEMBLE + USE_HANDLE)
        assert cluster.run(old, STILL_RUNS) == ["1"]
    with contextlib.closing(OneNode(new, tmp_path)) as cluster:
        errors += cluster.run(new, USE_STATE)
        assert cluster.run(new, write_values + SHOW) == ["7 3"]
    assert every_byte(tmp_path / "old") == before
    assert len(errors) == 23
    assert [each for each in errors if not re.match("OtherVersion.*read them with the old release", each)] == []


def test_the_old_release_refuses_this_one(tmp_path: Path) -> None:
    old, new = unpack_release(TOO_OLD_RELEASE, tmp_path / "release"), str(ROOT)
    with contextlib.closing(OneNode(new, tmp_path)) as cluster:
        cluster.run(new, WRITE)
        before = every_byte(tmp_path / "old")
        assert len(cluster.run(old, USE_ENSEMBLE + USE_HANDLE)) == 7
        assert "cannot work with" in cluster.run(old, USE_DISKS)[0]
        assert cluster.run(new, STILL_RUNS) == ["1"]
    with contextlib.closing(OneNode(old, tmp_path)) as cluster:
        errors = cluster.run(old, USE_STATE)
    assert every_byte(tmp_path / "old") == before
    assert len(errors) == 8
    assert [each for each in errors if not re.search("the version that wrote it|no node has a replica", each)] == []
