"""Callers of the real last release and of this one work with the ensembles of both. The nodes have the last one."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE
from tests.integration.drivers import ROOT, Driver
from tests.integration.waiting import until
from tests.support.releases import unpack_release

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(900)]

PATIENCE_S = 400.0
JOB = str(Path(__file__).parents[1] / "either_release.py")
HEAD = """
import ray, time
ray.init(address="local", num_cpus=2, include_dashboard=False, log_to_driver=False, object_store_memory=80_000_000)
print(ray.get_runtime_context().gcs_address)
time.sleep(900)
"""
WITH_THE_OLD_ENSEMBLE = f"""
import sys, pytest, ray, concoord_ray as concoord
ray.init(sys.argv[1], log_to_driver=False)
for refused in (concoord.shutdown, concoord.recover):
    with pytest.raises(concoord.OtherVersion, match="'old' has {LAST_RELEASE}"):
        refused("old")
handle = concoord.replicated(type("Box", (), {{"size": 3}})).options(ensemble="old").remote()
assert concoord.proxy(handle, object).size == 3
"""
STAYING = """
import sys, time, ray, concoord_ray as concoord
ray.init(sys.argv[1], log_to_driver=False)
print(concoord.init("new").name)
time.sleep(900)
"""
OWN_PACKAGE = """
import sys, ray, concoord_ray as concoord
ray.init(sys.argv[1], log_to_driver=False, runtime_env={"py_modules": [concoord]})
print(concoord.init("own", acceptors=1, replicas=1, timeout_s=300).status().release)
concoord.shutdown("own")
"""


class Releases:
    """A cluster whose nodes have the last release, and programs of either release in an empty directory."""

    def __init__(self, folder: Path) -> None:
        self.old, self.new, self._folder = unpack_release(LAST_RELEASE, folder / "old"), str(ROOT), folder
        self.head = Driver("-c", HEAD, cwd=folder, PYTHONPATH=self.old)
        self.address = self.head.line(PATIENCE_S)

    def start(self, release: str, *arguments: str) -> Driver:
        return Driver(*arguments, cwd=self._folder, PYTHONPATH=release)

    def run(self, release: str, *arguments: str) -> str:
        with contextlib.closing(self.start(release, *arguments)) as driver:
            return "\n".join(driver.finish(PATIENCE_S))

    def command(self, release: str, *arguments: str) -> str:
        return self.run(release, "-m", "concoord_ray", *arguments, "--address", self.address)


@pytest.fixture(scope="module")
def releases(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Releases]:
    made = Releases(tmp_path_factory.mktemp("releases"))
    try:
        yield made
    finally:
        made.head.close()


def test_callers_of_both_releases_use_the_ensembles_of_both(releases: Releases) -> None:
    old, new, address = releases.old, releases.new, releases.address
    releases.command(old, "init", "--ensemble", "old", "--acceptors", "1", "--replicas", "1")
    releases.run(new, JOB, address, old, "old", "new")
    releases.run(old, JOB, address, new, "new")
    releases.run(new, "-c", WITH_THE_OLD_ENSEMBLE, address)
    for release, name in ((old, "new"), (new, "old")):
        assert "account of" in releases.command(release, "ls", "--ensemble", name)
        assert "Objects in use: 0 of" in releases.command(release, "ps", "--ensemble", name)
    # A process of the ended jobs may count as a caller, until its session expires.
    until(lambda: f"Release {LAST_RELEASE}." in releases.command(new, "status", "--wait-ready", "--ensemble", "old"))
    with contextlib.closing(releases.start(old, "-c", STAYING, address)) as staying:
        assert staying.line(PATIENCE_S) == "new"
        shown = re.compile(f"Release {RELEASE}; callers: [0-9]+ of {LAST_RELEASE}")
        until(lambda: shown.search(releases.command(new, "status", "--wait-ready", "--ensemble", "new")))
    releases.command(old, "shutdown", "--ensemble", "old", "--yes")
    releases.command(new, "shutdown", "--ensemble", "new", "--yes")


def test_members_have_the_release_that_their_job_brings(releases: Releases) -> None:
    assert releases.run(releases.new, "-c", OWN_PACKAGE, releases.address) == RELEASE
