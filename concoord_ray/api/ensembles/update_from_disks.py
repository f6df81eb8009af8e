"""Start an ensemble that the last release has left on the nodes' disks.

Its acceptors' votes are a log that this release must not execute (``protocol.older_saved_state``). So the members do
not open those directories. A new run begins with the last snapshot, in directories of its own, and the old ones stay as
they are, as the way back. The run keeps the ensemble's id and secret, so handles and sessions go on as after any
shutdown.
"""

from __future__ import annotations

import time

from msgspec.structs import replace

from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster import members
from concoord_ray.on_ray.cluster.initial_snapshot import check_kept_calls, open_snapshot, retry_missing_code
from concoord_ray.on_ray.cluster.node_disks.state_on_disks import find_last_snapshot
from concoord_ray.on_ray.cluster.records import run_plan
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.handover.claiming import record_way_back
from concoord_ray.paxos.membership import Size
from concoord_ray.protocol.fencing_tokens import next_generation


class UpdateFromDisks:
    """The start of one ensemble from the last release's data."""

    def __init__(self, old: Plan, until_s: float) -> None:
        """Read the snapshot, and plan the ``run``. This changes nothing. Raises OtherVersion if it does not suffice."""
        self._last_snapshot = find_last_snapshot(old)
        check_kept_calls(self._last_snapshot.saved, self._last_snapshot.origin)
        state = open_snapshot(self._last_snapshot.saved).state
        size = state.size or Size(old.config.acceptors, old.config.replicas)
        config = replace(old.config, acceptors=size.acceptors, replicas=size.replicas)
        members.await_nodes(old.name, config, size, until_s)
        run_id = run_plan.new_run_id()
        plan = Plan(
            name=old.name,
            ensemble=old.ensemble,
            secret=old.secret,
            config=config,
            generation=next_generation(time.time(), (old.generation,), state.tokens.last_token),
            run_id=run_id,
            replaced=(*old.replaced, old.data_name or old.ensemble),
            data_name=f"{old.ensemble}.{run_id}",
            is_first=False,
        )
        self.run = Run(plan)

    def build(self, until_s: float) -> None:
        """Start the members of the ``run``, which has the ensemble's name by now."""
        plan = self.run.plan
        state = members.build(plan, until_s, self._last_snapshot.saved)
        record_way_back(plan, self._last_snapshot.origin)
        if state is not None and state.has_quarantines:
            retry_missing_code(connection_to(plan.name, plan.ensemble, plan.clients_id).client)
