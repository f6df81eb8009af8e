"""When a new leader with a synchronous archive begins to serve."""

from __future__ import annotations

from concoord_ray.objects import Counter
from concoord_ray.paxos.log import NEVER
from concoord_ray.roles.replication.archive_gate import ArchiveGate
from tests.support.cluster import Cluster


def test_a_new_leader_serves_only_once_it_has_archived_its_adopted_slots() -> None:
    cluster = Cluster()
    cluster.client().create(Counter)
    core = cluster.leader.core
    gate = ArchiveGate(core.replica, core.clock, cluster.config)
    decided = core.replica.learner.next_slot
    core.replica.leader.adopted_below = decided + 1  # Until that slot is decided, it executes no earlier one either.
    states = []
    for next_slot, has_written in ((decided, True), (decided + 1, False), (decided + 1, True)):
        gate.record_progress(next_slot, has_written=has_written)
        gate.update(cluster.now_s)
        states.append((gate.is_closed, core.clock.is_stopped, gate.executable_below))
    assert states == [(True, True, NEVER), (True, True, NEVER), (False, False, decided + 1)]
