"""Members have the environment of the cluster or of the ensemble, whichever job starts them."""

from __future__ import annotations

from pathlib import Path

import pytest

import concoord_ray as concoord
from tests.integration.conftest import MakeEnsemble
from tests.integration.drivers import Drivers
from tests.integration.members import a_voter, await_all_alive, await_restart, kill
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]

JOB = """
import json, os, sys, warnings
# As 'ray job submit' starts a driver.
variables = {"JOB_SECRET": "secret", "PYTHONPATH": site}
os.environ.update(variables, RAY_JOB_CONFIG_JSON_ENV_VAR=json.dumps({"runtime_env": {"env_vars": variables}}))
sys.path.insert(0, site)
import ray, shelf
import concoord_ray as concoord
from concoord_ray.on_ray.cluster import named_actors

ray.init(address, runtime_env={"working_dir": site}, log_to_driver=False)
concoord.init(name, acceptors=1, replicas=1)

def inherited(_):
    return "JOB_SECRET" in os.environ or os.path.exists("shelf.py")

assert ray.get(ray.remote(inherited).remote(None))
actors = map(named_actors.find_actor, named_actors.all_names(name))
print(ray.get([actor.__ray_call__.remote(inherited) for actor in actors]))

@concoord.replicated(ensemble=name)
class Reader:
    def version(self):
        return shelf.VERSION

with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always", concoord.LibraryMismatch)
    try:
        print(Reader.remote().version())
    except Exception as error:
        print(repr(error))
print(*(each.message for each in caught))
"""


def install(root: Path, version: str) -> str:
    """Return a directory with the library ``shelf`` in this version."""
    site = root / version / "site-packages"
    (about := site / f"shelf-{version}.dist-info").mkdir(parents=True)
    (about / "METADATA").write_text(f"Name: shelf\nVersion: {version}\n")
    (about / "top_level.txt").write_text("shelf\n")
    (site / "shelf.py").write_text(f"VERSION = {version!r}\n")
    return str(site)


def test_members_inherit_nothing_from_the_job_that_starts_them(cluster: str, drivers: Drivers, tmp_path: Path) -> None:
    try:
        inherited, error, warning = drivers.run(
            JOB, connect=False, timeout_s=200, address=cluster, name="of-a-job", site=install(tmp_path, "1.0")
        )
        assert inherited == str([False] * 5)
        assert "shelf" in error
        assert "shelf is 1.0 here, and missing on the members" in warning
        assert concoord.Counter.options(ensemble="of-a-job").remote().increment() == 1
    finally:
        concoord.shutdown("of-a-job")


def test_members_have_the_runtime_env_of_init(
    cluster: str, drivers: Drivers, own_ensemble: MakeEnsemble, tmp_path: Path
) -> None:
    own_ensemble("own-env", acceptors=1, replicas=1, runtime_env={"env_vars": {"PYTHONPATH": install(tmp_path, "1.0")}})
    _, version, warning = drivers.run(
        JOB, connect=False, timeout_s=200, address=cluster, name="own-env", site=install(tmp_path, "2.0")
    )
    assert version == "1.0"
    assert "shelf is 2.0 here, and 1.0 on the members" in warning


def test_a_runtime_env_that_cannot_be_set_up_is_an_error(own_ensemble: MakeEnsemble) -> None:
    with pytest.raises(concoord.ConfigurationError, match=r"(?s)could not be set up.*nowhere"):
        own_ensemble("bad-env", runtime_env={"working_dir": "file:///nowhere.zip"})


def test_a_member_whose_constructor_has_failed_is_started_again(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    """Ray never restarts such an actor. Here its first call, ``gc.freeze``, raises once."""
    fail = tmp_path / "fail"
    (tmp_path / "sitecustomize.py").write_text(
        "import gc, os\n"
        "def freeze():\n"
        f"    if os.path.exists({str(fail)!r}):\n"
        f"        os.remove({str(fail)!r})\n"
        "        raise OSError('once')\n"
        "gc.freeze = freeze\n"
    )
    name = own_ensemble("fails-once", replicas=1, runtime_env={"env_vars": {"PYTHONPATH": str(tmp_path)}}).name
    old = a_voter(await_all_alive(name))
    fail.touch()
    kill(old)
    await_restart(name, "acceptors", old)
    until(lambda: concoord.status(name).is_ready)
    assert not fail.exists()
