"""Objects of the real 1.0.0rc3 whose classes have ``@takes`` and ``@gives_back`` work in this release."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from tests.integration.drivers import ROOT, Driver
from tests.support.releases import unpack_release

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(900)]

POOL = """
import concoord_ray as concoord
from concoord_ray.threadingobject import DSemaphore

class Pool:
    def __init__(self):
        self.permits = DSemaphore(1)
    @concoord.takes
    def enter(self, timeout=None):
        return self.permits.acquire(timeout=timeout)
    @concoord.gives_back
    def leave(self):
        self.permits.release()
"""
START = """
import os, ray, concoord_ray as concoord
ray.init(address="local", num_cpus=2, include_dashboard=False, log_to_driver=False, object_store_memory=80_000_000)
concoord.init(storage=os.path.abspath("state"), acceptors=1, replicas=1, timeout_s=300)
"""
CREATE = """
import installed_pool
concoord.replicated(installed_pool.Pool).options(name="imported").remote()
concoord.replicated(Pool).options(name="sent").remote()
"""
USE = """
for pool in map(concoord.get, ["imported", "sent"]):
    print(pool.enter(), pool.enter(timeout=0.01), pool.leave(), pool.enter())
"""
UPGRADE = """
concoord.upgrade("sent", concoord.replicated(Pool), migrate=lambda pool: 1 / 0)
"""


def test_saved_classes_load_and_the_new_names_are_no_new_version(tmp_path: Path) -> None:
    installed = tmp_path / "site-packages"
    installed.mkdir()
    (installed / "installed_pool.py").write_text(POOL)
    renamed = POOL.replace("takes", "acquires").replace("gives_back", "releases")

    def run(release: str, program: str) -> list[str]:
        (tmp_path / "main.py").write_text(f"{program}concoord.shutdown()")
        with contextlib.closing(Driver("main.py", cwd=tmp_path, PYTHONPATH=f"{release}:{installed}")) as driver:
            return driver.finish(400)

    run(unpack_release("1.0.0rc3", tmp_path / "old"), POOL + START + CREATE)
    assert run(str(ROOT), renamed + START + USE + UPGRADE) == ["True False None True"] * 2
