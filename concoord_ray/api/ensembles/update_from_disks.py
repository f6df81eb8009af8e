"""Start an ensemble without an archive from the data that an earlier release has left on the nodes' disks."""

from __future__ import annotations

from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster import members
from concoord_ray.on_ray.cluster.initial_snapshot import retry_missing_code
from concoord_ray.on_ray.cluster.older_disks import plan_update
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.handover.claiming import record_rollback_backup
from concoord_ray.storage.disk.data_directories import directory_of


class UpdateFromDisks:
    """Starts one ensemble from an earlier release's data, as ``cluster.older_disks`` describes."""

    def __init__(self, old: Plan, until_s: float) -> None:
        """Read the state of the stopped run ``old``, and plan the new run. Raises as ``plan_update`` does."""
        plan, self._saved = plan_update(old, until_s)
        self._old_data = directory_of(old.config.storage, old.name, old.data_name or old.ensemble)
        self.run = Run(plan)

    def build(self, until_s: float) -> None:
        """Start the members of ``run``, which must already be recorded under the ensemble's name."""
        plan = self.run.plan
        state = members.build(plan, until_s, self._saved)
        record_rollback_backup(plan, self._saved.snapshot_location or f"a replica's directory in {self._old_data}")
        if state is not None and state.has_quarantines:
            retry_missing_code(connection_to(plan.name, plan.ensemble, plan.clients_id).client)
