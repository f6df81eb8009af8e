"""The snapshots that a script archives when it leaves a running cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.older_saved_state import OlderLog
from concoord_ray.storage.archive.chain import Chain
from tests.integration.conftest import MakeEnsemble
from tests.integration.drivers import Drivers

pytestmark = pytest.mark.ray

#: Prints the key of the snapshot that was taken before its hook.
SCRIPT = """
import atexit, os
from concoord_ray.storage.archive.chain import Chain

def counter():
    return concoord.Counter.options(name="counter", ensemble="exits", get_if_exists=True).remote()

@ray.remote
class Helper:
    def increment(self):
        counter().increment()

@atexit.register
def at_exit():
    print(Chain(url, "exits").last().snapshot.key)
    exec(hook)

if is_attached:
    own = counter()
    own.increment()
else:
    os.environ["CONCOORD_ARCHIVE"] = url
    helper = Helper.remote()
    ray.get(helper.increment.remote())
"""


@pytest.mark.parametrize(
    ("is_attached", "hook", "count"),
    [
        (True, "own.getvalue()", 1),
        (True, "own.increment(); concoord.flush('exits')", 2),
        (True, "ray.get(ray.remote(lambda: counter().increment()).remote())", 2),
        pytest.param(False, "", 1, marks=pytest.mark.weekly),
        pytest.param(False, "ray.get(helper.increment.remote())", 2, marks=pytest.mark.weekly),
    ],
)
def test_a_second_snapshot_follows_only_a_hook_that_has_changed_an_object(
    own_ensemble: MakeEnsemble, drivers: Drivers, tmp_path: Path, is_attached: bool, hook: str, count: int
) -> None:
    url = tmp_path.as_uri()
    own_ensemble("exits", archive=url, replicas=1, acceptors=1)
    (before_the_hook,) = drivers.run(SCRIPT, url=url, is_attached=is_attached, hook=hook)
    chain = Chain(url, "exits")
    last = chain.end().manifest
    assert last.snapshot is not None
    assert (last.snapshot.key == before_the_hook) is (count == 1)

    saved = chain.state(last)
    machine = StateMachine(saved.ensemble)
    machine.restore(saved.snapshot)
    assert [counter.getvalue() for _, counter in machine.objects.instances(0, 1)] == [count]
    if hook.startswith("own"):  # Tasks and actors may log more after the driver's end.
        as_the_next_release_sees_it = OlderLog()
        for slot, value in enumerate(saved.values, saved.first_slot):
            as_the_next_release_sees_it.add(slot, value)
        assert as_the_next_release_sees_it.needed_below <= saved.first_slot
