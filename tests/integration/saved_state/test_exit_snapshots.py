"""The archive's contents once a script has left a running cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.saved_state import has_compiled_code
from concoord_ray.storage.archive.chain import Chain
from tests.integration.conftest import MakeEnsemble
from tests.integration.drivers import Drivers

pytestmark = pytest.mark.ray

SCRIPT = """
import atexit, os

def counter():
    return concoord.AtomicLong.options(name="counter", ensemble="exits", get_if_exists=True).remote()

@ray.remote
class Helper:
    def increment(self):
        counter().increment_and_get()

atexit.register(lambda: exec(hook))
if is_attached:
    own = counter()
    own.increment_and_get()
else:
    os.environ["CONCOORD_ARCHIVE"] = url
    helper = Helper.remote()
    ray.get(helper.increment.remote())
"""


@pytest.mark.parametrize(
    ("is_attached", "hook", "count"),
    [
        (True, "own.alter_and_get(lambda value: value + 1)", 2),
        (True, "ray.get(ray.remote(lambda: counter().increment_and_get()).remote())", 2),
        pytest.param(False, "", 1, marks=pytest.mark.weekly),
        pytest.param(False, "ray.get(helper.increment.remote())", 2, marks=pytest.mark.weekly),
    ],
)
def test_it_has_every_call_and_a_new_snapshot_only_after_code(
    own_ensemble: MakeEnsemble, drivers: Drivers, tmp_path: Path, is_attached: bool, hook: str, count: int
) -> None:
    url = (tmp_path / "archive").as_uri()
    own_ensemble("exits", archive=url, storage=str(tmp_path / "disk"), replicas=1, acceptors=1)
    drivers.run(SCRIPT, url=url, is_attached=is_attached, hook=hook)
    chain = Chain(url, "exits")
    saved = chain.state(chain.end().manifest)
    assert not any(map(has_compiled_code, saved.values))  # So any version of Python can go on.

    machine = StateMachine(saved.ensemble)
    machine.restore(saved.snapshot)
    in_snapshot = [counter.get() for _, counter in machine.objects.instances(0, 1)]
    assert (in_snapshot == [count]) is ("alter" in hook)
    for slot, value in enumerate(saved.values, saved.first_slot):
        machine.apply(slot, value)
    assert [counter.get() for _, counter in machine.objects.instances(0, 1)] == [count]
