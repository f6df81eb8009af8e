"""Report ended Ray jobs and processes to an ensemble, so that it deletes the objects that only they referenced.

The ensemble cannot detect this by itself: a silent process may only be paused, and a job may hold a handle that no
process uses, as in the code of a task. So a process on which an object depends records its name, or its job's name, in
the GCS as a **referrer**. A thread of the reconciler polls Ray about the referrers, and logs those that have ended.

A job is **working**, and outlives its driver, while an object that would survive the job has Ray calls or actors in it,
since those may use the job's other objects. Calls by objects that only this job keeps alive do not count: such an
object and its job would keep each other alive.

Each cluster reports only its own jobs, even if another cluster runs the ensemble. With an archive, the jobs of a
cluster that is gone are never reported, since that is indistinguishable from a partition. Without an archive, the
``init`` that starts the ensemble from its disks reports them.
"""

from __future__ import annotations

import contextlib
import logging
import time

import msgspec

from concoord_ray.client.client_thread import Client
from concoord_ray.on_ray.cluster import discovery, dispatchers
from concoord_ray.on_ray.cluster.records import gcs_entries
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.ray_private.cluster import ended_among
from concoord_ray.on_ray.ray_private.worker import current_job
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.callers import cluster_of, driver_of
from concoord_ray.protocol.commands import DescribeOutgoing, Ended
from concoord_ray.protocol.outgoing import OutgoingSummary

logger = logging.getLogger(__name__)

#: The poll interval. Ray lists every job that it has ever run, so the interval grows with the duration of a poll.
_MIN_PAUSE_S = 2.0
_MAX_PAUSE_S = 30.0
_PAUSE_FACTOR = 20
#: The grace period, under a single leader, in which other jobs' processes can register the handles that they received.
#: It is at least the session lease, since a pause that loses no lock must not lose an object.
_HANDOVER_S = 5.0


def report_ended_loop(plan: Plan) -> None:
    """Poll Ray for referrers that have ended, and report them to the ensemble, until this process is killed."""
    pause_s = _MIN_PAUSE_S
    # When to check each working job again. A job may keep working for months, and each check loads the leader.
    due_s: dict[str, float] = {}
    while True:
        time.sleep(pause_s)
        try:
            began_s = time.monotonic()
            referrers = gcs_entries.find_referrers(plan.name)
            due_s = {job: due_s[job] for job in referrers if job in due_s}
            ended = ended_among([name for name in referrers if due_s.get(name, began_s) <= began_s])
            # Ray lists every job that it has ever run, so polls get slower. Keep them to a small share of the time.
            pause_s = min(max(_MIN_PAUSE_S, _PAUSE_FACTOR * (time.monotonic() - began_s)), _MAX_PAUSE_S)
            if ended:
                working = _report(plan, ended, known=set(due_s))
                due_s |= dict.fromkeys(working.intersection(ended), began_s + _MAX_PAUSE_S)
        except Exception as error:  # Ray raises various errors while its GCS is down, and there may be no leader.
            logger.info("%r: cannot report the jobs that have ended, and tries again: %r", plan.name, error)


def report_previous_clusters(plan: Plan) -> None:
    """Log the end of all jobs of other Ray sessions, for an ensemble that has started from its disks."""
    boot = plan.boot(Role.CLIENT, 0)
    # Use a separate client: this process's shared client may still have to report an expired session to its next call.
    with contextlib.closing(Client(boot, discovery.RayDiscovery(boot), "init")) as client:
        client.start()
        client.call(Ended((), only_cluster=cluster_of(current_job())))


def _report(plan: Plan, ended: list[str], known: set[str]) -> set[str]:
    """After a grace period, log that the ``ended`` jobs and processes are gone. Return the jobs that are still working.

    The grace period lets other jobs register the handles that they have received, which needs a leader. So if the
    leader changes meanwhile, nothing is logged and the result is empty, and the next poll retries. For a working job,
    only the end of its driver is logged. An earlier call has already done that for the ``known`` jobs.
    """
    boot = plan.boot(Role.CLIENT, 0)
    with contextlib.closing(Client(boot, discovery.RayDiscovery(boot), "the reconciler")) as client:
        client.start()
        working = _working_jobs(plan, client)
        if (working & known).issuperset(ended):  # There is nothing new to log.
            return working
        client.wait_until_open(plan.config.quorum_timeout_s)
        leader = client.tracker.leader
        time.sleep(max(_HANDOVER_S, plan.config.session_ttl_s))  # A receiver may be paused for a whole session lease.
        working |= _working_jobs(plan, client)  # The first check may have fallen between two of an object's calls.
        if leader is None or client.tracker.leader != leader:
            return set()
        names = tuple(driver_of(name) if name in working else name for name in ended)
        client.call(Ended(names), timeout_s=plan.config.quorum_timeout_s)
        for name in set(ended) - working:
            gcs_entries.mark_referrer(plan.name, name, is_referrer=False)
        return working


def _working_jobs(plan: Plan, client: Client) -> set[str]:
    """Return the Ray jobs in which surviving objects have calls or actors."""
    answer = client.call(DescribeOutgoing(), readonly=True, timeout_s=plan.config.quorum_timeout_s)
    jobs = msgspec.msgpack.decode(answer, type=OutgoingSummary).working_jobs
    return {dispatchers.ray_job_of_dispatcher(job, plan.ensemble) for job in jobs}
