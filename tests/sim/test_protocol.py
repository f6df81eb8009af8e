"""An acceptor crashes at every single step of its disk."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from tests.sim.disk import StoreProfile, Survival
from tests.sim.faults import FaultProfile
from tests.sim.host import HostState
from tests.sim.network import NetworkProfile
from tests.sim.protocol import ProtocolOnly
from tests.sim.scenario import Kind, draw

STORM_S = 0.25


def crashed_at(step: int | None, survival: Survival) -> ProtocolOnly:
    """A short run on a quiet network, whose first acceptor crashes instead of that step of its disk, and comes back."""
    scenario = draw(0, Kind.PROTOCOL)
    scenario = replace(
        scenario,
        config=msgspec.structs.replace(scenario.config, storage="on disk"),
        network=NetworkProfile(),
        store=StoreProfile(survival=survival, torn_probability=0.5),
        faults=FaultProfile(storm_s=0),
        think_max_s=0.02,
    )
    cluster = ProtocolOnly(scenario)
    store = cluster.world.stores["acceptor0"]
    store.crash_at_step = step
    cluster.start()
    for _ in range(50):
        cluster.world.run(STORM_S / 5)
        cluster.is_winding_down = cluster.scheduler.now_s >= STORM_S
        down = [host for host in cluster.members() if host.state is HostState.DOWN]
        for host in down:
            cluster.restart(host)
        if cluster.is_winding_down and not down and cluster.is_settled():
            return cluster
    raise AssertionError(f"crash instead of step {step}: {cluster.progress()}")


@pytest.mark.parametrize("survival", list(Survival))
def test_an_acceptor_may_crash_at_any_step_of_its_disk(survival: Survival) -> None:
    steps = crashed_at(None, survival).world.stores["acceptor0"].steps
    assert steps > 40
    for step in range(1, steps + 1):
        cluster = crashed_at(step, survival)
        assert cluster.world.hosts["acceptor0"].run_id == 1, f"it did not crash at step {step}"
        assert len(cluster.watch.slots.decided) > 5
