"""Decide which run owns an archive: look at its last link, claim it, and release it. The rules are in ``archive``.

The archive's last link decides which run starts:

| the last link | the run that starts |
| --- | --- |
| none | a new ensemble, or the one on the nodes' disks |
| a release | the same ensemble, with its sessions, locks and waiting calls |
| any other, and its members answer | none: ``OwnedElsewhere`` |
| any other, and the nodes' disks have its history and all of its slots | the one on the disks |
| any other, once it is stale | a new ensemble with the archive's state, as after a recovery |

The claim comes last, when the members have the state and only their first view is missing. So a start that fails leaves
the archive as it was.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
import uuid
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from msgspec.structs import replace

from concoord_ray.archive.chain import Chain, time_text
from concoord_ray.archive.link import ChainLink, Contact, LinkKind
from concoord_ray.cluster import actors, records
from concoord_ray.cluster.records import Plan
from concoord_ray.cluster.restart import find_replaced, next_generation
from concoord_ray.cluster.restoring import Restored
from concoord_ray.config import Config
from concoord_ray.errors import ArchiveUnavailable, ConfigurationError, QuorumLost
from concoord_ray.net.handshake import Address
from concoord_ray.net.knock import answers
from concoord_ray.net.probe import check_tls
from concoord_ray.paxos.messages import Role
from concoord_ray.roles.archiver import contacts, run_info
from concoord_ray.roles.directory import ArchiveReport, MemberReport

logger = logging.getLogger(__name__)

_LOOK_AGAIN_S = 0.05
_POLL_ARCHIVE_S = 1.0
_PROBE_TIMEOUT_S = 3.0
#: How long to wait for a leader that can write to the archive, before the reason is reported.
_PATIENCE_S = 15.0
#: The settings that a run does not inherit from the archive's last owner.
_OF_CLUSTER = ("acceptors", "replicas", "registries")


class OwnedElsewhere(ConfigurationError):
    """The archive belongs to a run in another cluster, whose members answer. ``link`` is the last link."""

    def __init__(self, chain: Chain, link: ChainLink) -> None:
        hosts = ", ".join(sorted({each.host for each in link.members}))
        super().__init__(
            f"{chain} belongs to an ensemble that runs in another cluster, on {hosts}. Call concoord.shutdown() there "
            f"first, or give another archive=."
        )
        self.link = link
        #: The archive's URL, as in ``Config``.
        self.archive = str(chain).rpartition("/")[0]


class Overtaken(ConfigurationError):
    """Another run has written to the archive while this one was starting. Nothing was changed."""


def chain_of(plan: Plan) -> Chain:
    """Return a run's archive."""
    return Chain(plan.config.archive, plan.name)


# Before a start.


def members_answer(link: ChainLink) -> bool:
    """Return whether any member that a link names still listens."""

    async def ask(members: Iterable[Contact]) -> bool:
        asked = (answers(Address(host, port), link.owner.ensemble, _PROBE_TIMEOUT_S) for _, host, port in members)
        return any(await asyncio.gather(*asked))

    with ThreadPoolExecutor(1) as other_thread:  # The calling thread may be running an event loop.
        return other_thread.submit(asyncio.run, ask(link.members)).result()


def _tls_mismatch(link: ChainLink) -> str:
    """Return how this process's TLS settings differ from those at the addresses in a link, or "" if they do not.

    A mismatch is only a hint, because another program may have the port of a member that has died.
    """
    try:
        with ThreadPoolExecutor() as threads:
            list(threads.map(check_tls, (Address(host, port) for _, host, port in link.members)))
    except ConfigurationError as error:
        return str(error)
    return ""


def await_vacancy(chain: Chain, last: ChainLink, until_s: float) -> ChainLink:
    """Wait until the last link is a release, or its owner counts as gone, and return that link.

    Raises OwnedElsewhere if the owner's members answer, and ConfigurationError at ``until_s``.
    """
    since_s, has_told = time.monotonic(), False
    while last.kind is not LinkKind.RELEASE:
        is_stale = last.is_stale(time.monotonic() - since_s)
        if members_answer(last):
            raise OwnedElsewhere(chain, last)
        if (newest := chain.after(last)) is not last:
            last, since_s = newest, time.monotonic()
        elif is_stale:
            break
        text = (
            f"{chain} was not released. Its owner last gave a sign of life at {time_text(last.wall_ns)}, and none of "
            f"its members answers here"
        )
        is_late = time.monotonic() > until_s
        if (is_late or not has_told) and (mismatch := _tls_mismatch(last)):
            text += f" ({mismatch.rstrip('.')})"
        if is_late:
            raise ConfigurationError(
                f"{text}. If it still runs, let this cluster reach it, or stop it. Else try again."
            )
        if not has_told:
            logger.warning("%s. It is replaced after %.0f s of silence.", text, last.owner.config.archive_takeover_s)
            has_told = True
        time.sleep(_POLL_ARCHIVE_S)
    return last


def inherited(config: Config, given: Mapping[str, Any], last: ChainLink) -> Config:
    """Return ``config`` with the limits and timeouts of the run that wrote ``last``, except for those in ``given``."""
    names = (Config.__struct_fields__ & last.owner.settings.keys()) - {*given, *_OF_CLUSTER}
    return replace(config, **{name: getattr(last.owner.config, name) for name in names})


def plan_after(name: str, config: Config, last: ChainLink) -> Plan:
    """Return the plan of a run that starts with the state of the last link.

    The ensemble keeps its id only if ``last`` is a release. After any other link the archive may lack some sessions and
    objects, and their numbers would be given out a second time under the same id.

    Raises ConfigurationError if the nodes' disks have an ensemble with a higher generation than ``last.owner``.
    """
    on_disks, replaced = find_replaced(config.storage, name) if config.storage else (0, ())
    if on_disks > last.owner.generation:
        raise ConfigurationError(
            f"The ensemble {name!r} in {config.storage} has gone on without {Chain(config.archive, name)} since "
            f"{time_text(on_disks * 10**9)}. To keep what the disks have, call concoord.recover({name!r}, storage=..., "
            f"archive=..., force=True). To start from the archive, move {config.storage}/{name} away on every node."
        )
    generation = next_generation((last.owner.generation, on_disks), time.time())
    ensemble = last.owner.ensemble if last.kind is LinkKind.RELEASE else uuid.uuid4().hex
    plan = Plan(name, ensemble, secrets.token_bytes(32), config, generation, replaced=replaced, after_link=last.number)
    return replace(plan, history=f"{ensemble}.{plan.run_id}") if last.kind is LinkKind.RELEASE else plan


def for_recovery(plan: Plan, old: Plan | None, until_s: float) -> Plan:
    """Return a recovery's ``plan``, completed so that it can claim its archive. Call this before ``old`` is stopped.

    Raises OwnedElsewhere if another cluster owns the archive.
    """
    chain = chain_of(plan)
    if not plan.config.archive or (last := chain.last()) is None:
        return plan
    if old is None or old.run_id != last.owner.run_id:
        last = await_vacancy(chain, last, until_s)
    generation = max(plan.generation, last.owner.generation + 1)
    return replace(plan, generation=generation, after_link=last.number, is_recovery=True)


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


# The claim.


def claim(plan: Plan, state: Restored | None, reports: Iterable[MemberReport]) -> None:
    """Make the run the owner of its archive, before it serves (Rule A3). Safe to repeat, from any process.

    The run begins with ``state``. If ``state`` is None, a run that has a first view continues from the nodes' disks,
    and any other run begins empty.

    Raises Overtaken if another run has written the link after ``plan.after_link``.
    """
    chain, run = chain_of(plan), run_info(plan.boot(Role.REPLICA, 0))
    previous = chain.read(plan.after_link) if plan.after_link else None
    if previous is not None and plan.is_recovery and (last := chain.after(previous)).owner == previous.owner:
        previous = last  # A recovery replaces the state, so later links of the same owner do not matter.
    seed, is_restart = b"" if state is None else state.seed, state is None and records.find_view(plan) is not None
    if not chain.claim(run, previous, contacts(reports), seed, is_restart=is_restart):
        raise Overtaken(f"Another cluster has written to {chain} while {plan.name!r} was starting here. Try again.")


# A running owner.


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


def _trouble(plan: Plan, report: ArchiveReport | None, outcome: str) -> Exception:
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
            raise _trouble(plan, report, outcome)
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
            raise _trouble(plan, report, "If the cluster is deleted before that is repaired, those calls are lost.")
        time.sleep(_LOOK_AGAIN_S)


def release(plan: Plan, until_s: float) -> None:
    """Have a run stop serving, and wait until the archive has its whole state and its release (Rule A4).

    No effect on a run that has never begun, or is gone. If this raises, the members go on trying. Safe to repeat.
    """
    while records.find_view(plan) is not None and _tell_replicas(plan, "end_run", None):
        report = find_report(plan)
        if report is not None and report.is_over:
            if report.fenced:
                logger.warning("%r: %s", plan.name, report.fenced)
            return
        if time.monotonic() > until_s:
            outcome = (
                f"It serves no calls any more, and goes on trying. Call concoord.shutdown({plan.name!r}) again; with "
                f"force=True it stops at once, and what the archive lacks is lost."
            )
            raise _trouble(plan, report, outcome)
        time.sleep(_LOOK_AGAIN_S)
