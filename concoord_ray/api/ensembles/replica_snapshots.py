"""Fetch a snapshot from one of the replicas that are alive, for a backup, a recovery or a restart."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence

import ray

from concoord_ray.api.ensembles.health import EnsembleStatus, MemberStatus
from concoord_ray.errors import CallTimeout, ConcoordError
from concoord_ray.on_ray.cluster import member_requests
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.protocol.snapshots import SnapshotFailed

logger = logging.getLogger(__name__)


def live_replicas(status: EnsembleStatus) -> list[MemberStatus]:
    """Return the replicas that are alive, the most advanced first."""
    living = [replica for replica in status.replicas if replica.alive]
    return sorted(living, key=lambda replica: replica.applied_slot or 0, reverse=True)


def replicas_to_ask(status: EnsembleStatus) -> list[MemberStatus]:
    """Return the live replicas in the order in which to ask them for a snapshot.

    The leader comes last, since it is the busiest. But if replicas have diverged, its state is authoritative.
    """
    return sorted(live_replicas(status), key=lambda replica: replica.is_leader, reverse=bool(status.drifting))


def snapshot_of_any(plan: Plan, replicas: Sequence[tuple[int, int]], until_s: float) -> tuple[int, bytes]:
    """Ask the replicas for a snapshot one by one, and return the index and snapshot of the first that succeeds.

    ``replicas`` holds (index, slot) pairs: that replica's snapshot must include all slots below ``slot``. Each replica
    gets a share of the remaining time. Raises CallTimeout, or SnapshotFailed if the state cannot be saved.
    """
    refusals = []
    for position, (index, slot) in enumerate(replicas):
        share_s = max(1.0, (until_s - time.monotonic()) / (len(replicas) - position))
        try:
            return index, member_requests.snapshot_of(plan, index, slot, share_s)
        except SnapshotFailed:  # All replicas hold the same state, so the others would fail too.
            raise
        except (ConcoordError, ray.exceptions.RayError) as error:
            refusals.append(f"replica {index}: {error}")
            logger.warning("replica %d of %r, at slot %d, gives no state: %s", index, plan.name, slot, error)
    advice = "with a larger timeout_s (--timeout)" if time.monotonic() >= until_s else "when they are back"
    raise CallTimeout(f"No replica of {plan.name!r} gave its state. Try again {advice}. {'; '.join(refusals)}")
