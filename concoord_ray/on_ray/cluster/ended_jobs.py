"""Tell an ensemble which Ray jobs and processes have ended, so that it deletes the objects that they have kept.

The ensemble cannot know that by itself: a silent process may only be paused, and a job may have a handle where no
process uses it, as in the code of a task. So a process on which an object depends leaves its name, or its job's, in the
GCS. A thread of the reconciler asks Ray about these names, and logs those that have ended.

A job also lasts while an object that would survive it has calls or actors in it, since those may use the job's other
objects. The calls of the other objects do not count: such an object and its job would keep each other alive.

Each cluster reports only its own jobs, also as the guest of another cluster. With an archive, nobody reports those of a
cluster that is gone, since nobody can tell it from one that is cut off. Without one, the ``init`` that starts the
ensemble from its disks does.
"""

from __future__ import annotations

import contextlib
import logging
import time

import msgspec

from concoord_ray.client.client_thread import Client
from concoord_ray.on_ray.cluster import discovery, dispatchers
from concoord_ray.on_ray.cluster.records import gcs_notes
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.ray_private.cluster import ended_among
from concoord_ray.on_ray.ray_private.worker import own_job
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.callers import cluster_of, driver_of
from concoord_ray.protocol.commands import DescribeOutgoing, Ended
from concoord_ray.protocol.outgoing import OutgoingSummary

logger = logging.getLogger(__name__)

#: The pause between two looks. Ray lists every job that it has ever run, so the pause grows with the time of a look.
_LEAST_PAUSE_S = 2.0
_MOST_PAUSE_S = 30.0
_PAUSE_FACTOR = 20
#: Processes of other jobs get this long, with one and the same leader, to record the handles that they have received.
#: If a lease is longer they get that, since a pause that costs no lock must not cost an object.
_HANDOVER_S = 5.0


def keep_reporting(plan: Plan) -> None:
    """Report ends until this process is killed."""
    pause_s = _LEAST_PAUSE_S
    # When to ask again about each job that had work. That may go on for months, and each question costs the leader.
    due_s: dict[str, float] = {}
    while True:
        time.sleep(pause_s)
        try:
            began_s = time.monotonic()
            keepers = gcs_notes.find_keepers(plan.name)
            due_s = {job: due_s[job] for job in keepers if job in due_s}
            ended = ended_among([name for name in keepers if due_s.get(name, began_s) <= began_s])
            pause_s = min(max(_LEAST_PAUSE_S, _PAUSE_FACTOR * (time.monotonic() - began_s)), _MOST_PAUSE_S)
            if ended:
                working = _report(plan, ended, known=set(due_s))
                due_s |= dict.fromkeys(working.intersection(ended), began_s + _MOST_PAUSE_S)
        except Exception as error:  # Ray raises various errors while its GCS is away, and there may be no leader.
            logger.info("%r: cannot report the jobs that have ended, and tries again: %r", plan.name, error)


def report_former_clusters(plan: Plan) -> None:
    """Log the end of all jobs of other Ray sessions, for an ensemble that has started from its disks."""
    boot = plan.boot(Role.CLIENT, 0)
    # The process's own client may owe its next call the news of an expired session.
    with contextlib.closing(Client(boot, discovery.RayDiscovery(boot), "init")) as client:
        client.start()
        client.call(Ended((), only_cluster=cluster_of(own_job())))


def _report(plan: Plan, ended: list[str], known: set[str]) -> set[str]:
    """Log the ends of these jobs and processes, and return the jobs with work. Do neither if the leader changes.

    Of a job with work only the driver has ended. The log has been told that of the ``known`` ones.
    """
    boot = plan.boot(Role.CLIENT, 0)
    with contextlib.closing(Client(boot, discovery.RayDiscovery(boot), "the reconciler")) as client:
        client.start()
        working = _working_jobs(plan, client)
        if (working & known).issuperset(ended):
            return working
        client.wait_until_open(plan.config.quorum_timeout_s)
        leader = client.tracker.leader
        time.sleep(max(_HANDOVER_S, plan.config.session_ttl_s))
        working |= _working_jobs(plan, client)  # The first look may have fallen between two calls.
        if leader is None or client.tracker.leader != leader:
            return set()
        names = tuple(driver_of(name) if name in working else name for name in ended)
        client.call(Ended(names), timeout_s=plan.config.quorum_timeout_s)
        for name in set(ended) - working:
            gcs_notes.mark_keeper(plan.name, name, is_keeper=False)
        return working


def _working_jobs(plan: Plan, client: Client) -> set[str]:
    """Return the Ray jobs in which surviving objects have calls or actors."""
    answer = client.call(DescribeOutgoing(), readonly=True, timeout_s=plan.config.quorum_timeout_s)
    jobs = msgspec.msgpack.decode(answer, type=OutgoingSummary).working_jobs
    return {dispatchers.ray_job_of_dispatcher(job, plan.ensemble) for job in jobs}
