"""This release and the last one each load the functions and classes that the other has pickled by name."""

from __future__ import annotations

import json
import os
import pickle
import pkgutil
import subprocess
import sys
from pathlib import Path
from types import FunctionType

import cloudpickle
import pytest

import concoord_ray as concoord
from concoord_ray.former_modules import MOVED
from tests.support.last_release import unpack_last_release

#: The functions and classes that go by name to a Ray task, or to the relay of Ray Client, and back.
SENT = (
    "api.creation:_Copying",
    "api.ensemble:_shut_down",
    "api.ensemble:start_or_attach",
    "api.health:gather_status",
    "api.resizing:resize",
    "client_on_ray.object_refs:_is_unseen",
    "client_on_ray.relay:RelayActor",
    "client_on_ray.relay:_as_ray_raises",
    "cluster.environment:start_gateway",
    "cluster.run_plan:Plan",
    "cluster.run_plan:Rescued",
    "cluster.settings:check_implicit_start",
    "disk.snapshot_format:OtherFormat",
    "disk.decided_log_files:read_saved",
)
#: Loads our pickles, and answers with its own of these names and of all public ones.
_IN_LAST_RELEASE = """
import json, pickle, pkgutil, sys
import concoord_ray as concoord
sent = pickle.load(sys.stdin.buffer)
for name, pickled in sent.items():
    assert pickle.loads(pickled) is pkgutil.resolve_name(name), name
names = [*sent, *(f"concoord_ray:{name}" for name in concoord.__all__)]
json.dump({name: pickle.dumps(pkgutil.resolve_name(name)).hex() for name in names}, sys.stdout)
"""
#: Pickles a decorated class by value, as a driver does for a task that uses the class.
_DECORATING = """
import cloudpickle, functools, sys
import concoord_ray as concoord
@concoord.replicated(name="sums", replicate="state")
class Sums:
    @functools.cache
    def double(self, n): return 2 * n
    @functools.cached_property
    def one(self): return 1
    def add(self, n): return self.double(n) + self.one
sys.stdout.buffer.write(cloudpickle.dumps((Sums, Sums.options(name="other"))))
"""


def test_each_release_loads_the_names_that_the_other_has_pickled(tmp_path: Path) -> None:
    functions = [name for name in concoord.__all__ if type(getattr(concoord, name)) is FunctionType]
    functions.remove("durable_map")  # The last release does not have it.
    names = [*(f"concoord_ray.{name}" for name in SENT), *(f"concoord_ray:{name}" for name in functions)]
    ours = {name: cloudpickle.dumps(pkgutil.resolve_name(name)) for name in names}
    unpack_last_release(tmp_path)
    printed = subprocess.check_output(
        [sys.executable, "-c", _IN_LAST_RELEASE],
        input=pickle.dumps(ours),
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(tmp_path)},
        timeout=100,
    )
    for name, pickled in json.loads(printed).items():
        assert pickle.loads(bytes.fromhex(pickled)) is pkgutil.resolve_name(name), name


def test_a_task_can_use_a_class_that_the_last_release_has_decorated(tmp_path: Path) -> None:
    environment = os.environ | {"PYTHONPATH": unpack_last_release(tmp_path)}
    pickled = subprocess.check_output([sys.executable, "-c", _DECORATING], cwd=tmp_path, env=environment, timeout=100)
    with concoord.testing.local():
        for cls in pickle.loads(pickled):
            assert cls.remote().add(2) == 5
        assert set(concoord.list_objects()) == {"sums", "other"}


@pytest.mark.parametrize("former_module", MOVED)
def test_a_former_module_has_the_names_that_have_moved_and_no_others(former_module: str) -> None:
    module = pkgutil.resolve_name(f"concoord_ray.{former_module}:")
    for name, present_module in MOVED[former_module].items():
        assert getattr(module, name) is pkgutil.resolve_name(f"concoord_ray.{present_module}:{name}")
    assert not hasattr(module, "no_such_name")
