"""The requests by which a run claims its archive, watches its leader write to it, and releases it.

``archive.standing`` decides when, and the rules for the archive are in ``archive``.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import as_completed
from typing import Any

from concoord_ray.archive.chain import Chain, time_text
from concoord_ray.archive.link import ChainLink, Contact, LinkKind, Successor
from concoord_ray.cluster import actors, records
from concoord_ray.cluster.records import Plan
from concoord_ray.cluster.restoring import Restored
from concoord_ray.errors import ArchiveUnavailable, ConfigurationError, QuorumLost
from concoord_ray.net.handshake import Address
from concoord_ray.net.probe import is_member
from concoord_ray.paxos.messages import Role
from concoord_ray.roles.archiver import contacts, run_info
from concoord_ray.roles.directory import ArchiveReport, MemberReport
from concoord_ray.thread_pool import ThreadPool

logger = logging.getLogger(__name__)

_LOOK_AGAIN_S = 0.05
_PROGRESS_INTERVAL_S = 0.5
_PROBE_TIMEOUT_S, _PROBES_AT_ONCE = 3.0, 32
#: How long to wait for a leader that can write to the archive, before the reason is reported.
_PATIENCE_S = 15.0


class Overtaken(ConfigurationError):
    """Another run has written to the archive while this one was starting. Nothing was changed."""


def chain_of(plan: Plan) -> Chain:
    """Return a run's archive."""
    return Chain(plan.config.archive, plan.name)


def members_answer(members: Iterable[Contact], ensemble: str) -> bool:
    """Return whether any of these members of an ensemble still listens."""
    pool = ThreadPool(_PROBES_AT_ONCE, "concoord-probe")
    try:
        probes = [pool.submit(is_member, Address(host, port), ensemble, _PROBE_TIMEOUT_S) for _, host, port in members]
        return any(each.result() for each in as_completed(probes))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)  # One answer is enough.


def tell_of_start(plan: Plan, last: ChainLink, state: Restored) -> None:
    """Log where a run continues from the archive, whether calls may be lost, and which data on disk it ignores."""
    chain = chain_of(plan)
    if last.kind is LinkKind.RELEASE:
        logger.info("%r continues from %s, at %s", plan.name, chain, state.end)
    else:
        logger.warning(
            "%r continues from %s, whose last owner did not end in order. The state ends at %s, and has all that was "
            "acknowledged before %s; later calls may be missing. What was held is released, and fencing tokens are "
            "above all earlier ones.",
            *(plan.name, chain, state.end, time_text(last.as_of_ns)),
        )
    if others := [each for each in plan.replaced if each.partition(".")[0] != plan.ensemble]:
        text = "the archive takes precedence over these data in %s/%s, which may be deleted: %s"
        logger.warning(text, plan.config.storage, plan.name, ", ".join(others))


@contextlib.contextmanager
def callers_waiting(plan: Plan, after_link: int) -> Iterator[None]:
    """During a block that gets the state for a claim, have the run's replicas tell clients that it makes progress."""
    is_done = threading.Event()

    def keep_telling() -> None:
        while not is_done.wait(_PROGRESS_INTERVAL_S):
            _tell_replicas(plan, "expect_seed", after_link)

    threading.Thread(target=keep_telling, name="concoord-progress", daemon=True).start()
    try:
        yield
    finally:
        is_done.set()


def claim(plan: Plan, previous: ChainLink | None, state: Restored | None, reports: Iterable[MemberReport]) -> None:
    """Make the run the owner of its archive, before it serves (Rule A3). Safe to repeat, from any process.

    The run begins with ``state``. If ``state`` is None, a run that has a first view continues from the nodes' disks,
    and any other run begins empty.

    Raises Overtaken if another run has written the link after ``previous``.
    """
    chain, run = chain_of(plan), run_info(plan.boot(Role.REPLICA, 0))
    seed, is_restart = b"" if state is None else state.seed, state is None and records.find_view(plan) is not None
    if not chain.claim(run, previous, contacts(reports), seed, is_restart=is_restart):
        raise Overtaken(f"Another cluster has written to {chain} while {plan.name!r} was starting here. Try again.")


def _replicas(plan: Plan) -> list[actors.Key]:
    return [member for member in actors.running_members(plan) if member[0] is Role.REPLICA]


def best_report(reports: Iterable[MemberReport]) -> ArchiveReport | None:
    """Return the leader's ``ArchiveReport``, or None. If several replicas claim to lead, return the most advanced."""
    found = (each.archive for each in reports if each.archive is not None)
    return max(
        found, key=lambda each: (each.is_over, bool(each.fenced), each.next_slot, each.has_written), default=None
    )


def find_report(plan: Plan) -> ArchiveReport | None:
    """Ask the replicas about the archive. Return None if none of them leads."""
    return best_report(actors.describe(plan, _replicas(plan)).reports.values())


def _tell_replicas(plan: Plan, method: str, *arguments: Any) -> int:
    """Call a method of every replica without waiting for it, and return the number of replicas."""
    found = [actor for member in _replicas(plan) if (actor := actors.find_actor(plan.actor_name(*member))) is not None]
    for actor in found:
        getattr(actor, method).remote(*arguments)
    return len(found)


def trouble(plan: Plan, report: ArchiveReport | None, outcome: str) -> Exception:
    """Return the error for an archive that is behind: QuorumLost if no leader reports, else ArchiveUnavailable."""
    if report is None:
        return QuorumLost(f"The ensemble {plan.name!r} has no leader to write to {chain_of(plan)}. {outcome}")
    why = report.error or "The store is slow, or the state cannot be saved: see concoord.status()."
    return ArchiveUnavailable(f"The archive of {plan.name!r} is {report.lag_s:.0f} s behind. {why} {outcome}")


def await_writer(plan: Plan, until_s: float, outcome: str) -> ArchiveReport:
    """Wait until a leader keeps the archive up to date, or until the run is released or fenced.

    Raises QuorumLost or ArchiveUnavailable otherwise, with ``outcome`` as the end of the error's text.
    """
    patient_until_s = time.monotonic() + _PATIENCE_S
    while True:
        report = find_report(plan)
        if report is not None and (report.is_over or report.is_working):
            return report
        has_waited = time.monotonic() > patient_until_s and (report is None or bool(report.error))
        if has_waited or time.monotonic() > until_s:
            raise trouble(plan, report, outcome)
        time.sleep(_LOOK_AGAIN_S)


def checkpoint(plan: Plan, until_s: float, most_bytes: int) -> None:
    """Wait until the archive has every slot that has been executed so far, and a snapshot that covers those slots.

    No new snapshot is asked for if the previous one is larger than ``most_bytes``, or if the state cannot be saved.
    """
    slot = None
    while records.is_running(plan):
        reports = actors.describe(plan, _replicas(plan)).reports.values()
        if (report := best_report(reports)) is not None:
            slot = max(each.applied_slot for each in reports) if slot is None else slot
            can_save = report.snapshot_bytes <= most_bytes and not any(each.unsaved for each in reports)
            if report.is_over or (report.next_slot >= slot and (report.snapshot_slot >= slot or not can_save)):
                return
            if can_save:
                _tell_replicas(plan, "archive_snapshot", slot)
        if time.monotonic() > until_s:
            raise trouble(plan, report, "If the cluster is deleted before that is repaired, those calls are lost.")
        time.sleep(_LOOK_AGAIN_S)


def end_run(plan: Plan, successor: Successor | None = None) -> bool:
    """Tell the replicas to stop serving, and to release the archive (Rule A4). Return whether there are any."""
    return bool(_tell_replicas(plan, "end_run", successor))


def release(plan: Plan, until_s: float) -> None:
    """Try until ``until_s`` to have a run release its archive, just before its members are killed in any case."""
    while records.find_view(plan) is not None and end_run(plan):
        if (report := find_report(plan)) is not None and report.is_over:
            return
        if time.monotonic() > until_s:
            logger.warning("%r stops without releasing its archive, which may lack the last calls", plan.name)
            return
        time.sleep(_LOOK_AGAIN_S)
