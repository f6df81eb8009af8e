"""Ask a run's replicas how far they have written to the archive, or tell them to release it.

The archive is the ensemble's copy in object storage: a chain of numbered manifests, which hold the log and name the
latest snapshot. Only one run (an ensemble from one start to its stop) owns it, until that run **releases** it or is
**fenced** by a new owner. ``archive.ownership`` decides when to release, and ``archive`` has the rules.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable
from typing import Any

from concoord_ray.errors import ArchiveUnavailable, QuorumLost
from concoord_ray.on_ray.cluster import member_requests, named_actors
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Role
from concoord_ray.roles.messaging.member_directory import ArchiveReport, MemberReport
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import Successor

logger = logging.getLogger(__name__)

_POLL_S = 0.05
#: How long to wait for a leader that can write to the archive, before the reason is reported.
_WRITER_TIMEOUT_S = 15.0
#: A driver that exits waits for a snapshot only if the last one was no larger than this.
_MAX_SNAPSHOT_BYTES = 64 << 20


def chain_of(plan: Plan) -> Chain:
    """Return a run's archive."""
    return Chain(plan.config.archive, plan.name)


def _replicas(plan: Plan) -> list[named_actors.Key]:
    return [(role, index) for role, index in named_actors.running_members(plan) if role is Role.REPLICA]


def best_report(reports: Iterable[MemberReport]) -> ArchiveReport | None:
    """Return the leader's ``ArchiveReport``, or None. If several replicas claim to lead, return the most advanced."""
    of_leaders = [report.archive for report in reports if report.archive is not None]
    return max(of_leaders, key=_progress_of, default=None)


def _progress_of(report: ArchiveReport) -> tuple[bool, bool, int, bool]:
    return report.is_over, bool(report.fenced), report.next_slot, report.has_written


def find_report(plan: Plan) -> ArchiveReport | None:
    """Ask the replicas about the archive. Return None if none of them leads."""
    return best_report(member_requests.describe(plan, _replicas(plan)).reports.values())


def notify_replicas(plan: Plan, method: str, *arguments: Any) -> int:
    """Call a method of every replica without waiting for it, and return the number of replicas."""
    actors = named_actors.find_members(plan, _replicas(plan)).values()
    for actor in actors:
        getattr(actor, method).remote(*arguments)
    return len(actors)


def lag_error(plan: Plan, report: ArchiveReport | None, outcome: str) -> Exception:
    """Return the error for an archive that is behind: QuorumLost if no leader reports, else ArchiveUnavailable."""
    if report is None:
        return QuorumLost(f"The ensemble {plan.name!r} has no leader to write to {chain_of(plan)}. {outcome}")
    reason = report.error or "The store is slow, or the state cannot be saved: see concoord.status()."
    return ArchiveUnavailable(f"The archive of {plan.name!r} is {report.lag_s:.0f} s behind. {reason} {outcome}")


def await_writer(plan: Plan, until_s: float, outcome: str) -> ArchiveReport:
    """Wait until a leader is writing to the archive, or the run is released or fenced. Return the leader's report.

    Callers use this to fail early, before they rely on the archive. Raises QuorumLost or ArchiveUnavailable at
    ``until_s``, or sooner if there is still no leader or its writes fail. ``outcome`` ends the error's text.
    """
    stuck_at_s = time.monotonic() + _WRITER_TIMEOUT_S
    while True:
        report = find_report(plan)
        if report is not None and (report.is_over or report.is_working):
            return report
        is_stuck = report is None or bool(report.error)  # A leader that is only slow gets until ``until_s``.
        if (is_stuck and time.monotonic() > stuck_at_s) or time.monotonic() > until_s:
            raise lag_error(plan, report, outcome)
        time.sleep(_POLL_S)


def await_executed_slots(plan: Plan, until_s: float) -> None:
    """Wait until the archive has every slot that has been executed so far. Raises at ``until_s``.

    This runs when a driver exits, since its cluster may be deleted next. The next cluster may have another version of
    Python, so this also waits for a snapshot if the log has compiled code, unless the state is large or unsavable.
    """
    slot = None
    while gcs.is_running(plan):
        reports = member_requests.describe(plan, _replicas(plan)).reports.values()
        if (report := best_report(reports)) is not None:  # The leader's report on the archive.
            if slot is None:  # Fix the target once, so that later calls cannot prolong the wait.
                slot = max(replica.applied_slot for replica in reports)
            can_save = report.snapshot_bytes <= _MAX_SNAPSHOT_BYTES and not any(replica.unsaved for replica in reports)
            needs_snapshot = can_save and report.snapshot_slot < min(slot, report.code_slot)
            if report.is_over or (report.next_slot >= slot and not needs_snapshot):  # ``is_over``: released or fenced.
                return
            if report.holds_up_calls and report.error:  # A synchronous archive is out, and has every acknowledged call.
                return
            if needs_snapshot:
                notify_replicas(plan, "archive_snapshot", min(slot, report.code_slot))
        if time.monotonic() > until_s:
            raise lag_error(plan, report, "If the cluster is deleted before that is repaired, those calls are lost.")
        time.sleep(_POLL_S)


def end_run(plan: Plan, successor: Successor | None = None) -> bool:
    """Tell the replicas to stop serving, and to release the archive (Rule A4). Return whether any replica exists."""
    return bool(notify_replicas(plan, "end_run", successor))


def release(plan: Plan, until_s: float) -> None:
    """Make a best-effort attempt, until ``until_s``, to release a run's archive before its members are killed."""
    while gcs.find_view(plan) is not None and end_run(plan):
        if (report := find_report(plan)) is not None and report.is_over:
            return
        if time.monotonic() > until_s:
            logger.warning("%r stops without releasing its archive, which may lack the last calls", plan.name)
            return
        time.sleep(_POLL_S)
