"""Start an ensemble from the data that the previous release of this package left on the nodes' disks.

This release must not replay the old release's log (``protocol.older_saved_state``), so the members do not open the old
directories. A new *run* (one start-to-stop lifetime of the ensemble) bootstraps from the last snapshot in new
directories, and the old directories stay untouched for a rollback. The run keeps the ensemble's id and secret, so
handles and sessions continue as after any shutdown.
"""

from __future__ import annotations

import time

from msgspec.structs import replace

from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster import members
from concoord_ray.on_ray.cluster.initial_snapshot import check_retained_calls, open_snapshot, retry_missing_code
from concoord_ray.on_ray.cluster.node_disks.state_on_disks import find_last_snapshot
from concoord_ray.on_ray.cluster.records import run_plan
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.handover.claiming import record_rollback_backup
from concoord_ray.paxos.membership import Size
from concoord_ray.protocol.fencing_tokens import next_generation


class UpdateFromDisks:
    """Starts one ensemble from the previous release's data."""

    def __init__(self, old: Plan, until_s: float) -> None:
        """Plan the new run, without side effects. Raises OtherVersion if calls were logged after the last snapshot."""
        self._last_snapshot = find_last_snapshot(old)
        # Also refuse a snapshot with calls retained for a quarantined object, which only the old release can replay.
        check_retained_calls(self._last_snapshot.saved, self._last_snapshot.origin)
        state = open_snapshot(self._last_snapshot.saved).state
        size = state.size or Size(old.config.acceptors, old.config.replicas)  # A resize overrides the settings.
        config = replace(old.config, acceptors=size.acceptors, replicas=size.replicas)
        members.await_nodes(old.name, config, size, until_s)
        run_id = run_plan.new_run_id()
        plan = Plan(
            name=old.name,
            ensemble=old.ensemble,
            secret=old.secret,
            config=config,
            # The new run's fencing tokens must start above every token that the old run has issued.
            generation=next_generation(time.time(), (old.generation,), state.tokens.last_token),
            run_id=run_id,
            replaced=(*old.replaced, old.data_name or old.ensemble),  # Marks the old directories as superseded.
            data_name=f"{old.ensemble}.{run_id}",
            is_first=False,  # It does not start empty.
        )
        self.run = Run(plan)

    def build(self, until_s: float) -> None:
        """Start the members of ``run``, which must already be recorded under the ensemble's name."""
        plan = self.run.plan
        state = members.build(plan, until_s, self._last_snapshot.saved)
        record_rollback_backup(plan, self._last_snapshot.origin)
        if state is not None and state.has_quarantines:
            retry_missing_code(connection_to(plan.name, plan.ensemble, plan.clients_id).client)
