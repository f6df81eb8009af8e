"""Both bundles work where only Ray is installed: unpacked, and as ``py_modules`` of Ray's ``runtime_env``."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from concoord_ray.cli.classic.bundle import write_bundle
from tests.support.pythons import bare_python

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(400)]

CLUSTER = """
import subprocess, sys
import ray
ray.init(address="local", num_cpus=4, include_dashboard=False, log_to_driver=False)
for command in {commands!r}:
    command = [sys.executable, *command, ray.get_runtime_context().gcs_address]
    done = subprocess.run(command, capture_output=True, text=True)
    print(done.stdout, done.stderr[-2000:] if done.returncode else "", sep="", end="", flush=True)
"""

#: A job of Ray whose processes get the package from the bundle.
JOB = """
import sys
import ray
ray.init(sys.argv[2], runtime_env={"py_modules": [sys.argv[1]]}, log_to_driver=False)

@ray.remote
def count():
    import concoord_ray as concoord
    concoord.init(replicas=1, acceptors=1)
    counter = concoord.Counter.options(name="hits").remote()
    counter.increment()
    found = ray.get(counter.increment.remote()), "py_modules" in concoord.__file__
    concoord.shutdown()
    return found

@ray.remote
def import_client():
    import concoord_ray.cli.classic.proxy
    return "py_modules" in concoord_ray.cli.classic.proxy.__file__

print(ray.get(import_client.remote() if "+client" in sys.argv[1] else count.remote()))
"""

#: A program that finds the package, and its libraries, in a plain folder.
OWN_CLASS = """
import sys
sys.path.insert(0, sys.argv[1])
from concoord_ray.runtime.pickling.values.values import encode_class
from concoord_ray.runtime.pickling.values.class_resolution import ClassTable

class Account:
    def balance(self):
        return 7

print(ClassTable({}).load(encode_class(Account))().balance())
"""


def test_bundles_run_where_only_ray_is_installed(tmp_path: Path) -> None:
    server, client = (write_bundle(kind, tmp_path / "dist") for kind in ("server", "client"))
    with zipfile.ZipFile(server) as archive:
        archive.extractall(tmp_path / "unpacked")
    concoord = str(tmp_path / "unpacked" / "concoord")
    commands = [
        [concoord, "init", "--replicas", "1", "--acceptors", "1", "--address"],
        [concoord, "shutdown", "--address"],
        ["-c", JOB, str(server)],
        ["-c", JOB, str(client)],
        ["-c", OWN_CLASS, str(tmp_path / "unpacked")],
    ]
    python = bare_python(tmp_path / "ray", "ray")
    pip = str(Path(sys.executable).parent)  # Which Ray runs to unpack a wheel.
    done = subprocess.run(
        [python, "-c", CLUSTER.format(commands=commands)],
        env={**os.environ, "PATH": os.pathsep.join((pip, os.environ["PATH"])), "PYTHONPATH": ""},
        cwd=tmp_path, timeout=380, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.stdout.splitlines() == [
        "Ensemble 'default' runs: acceptors 1, replicas 1, registries 1, placement SPREAD.",
        "Ensemble 'default' is stopped.",
        "(2, True)",
        "True",
        "7",
    ], done.stderr
