"""Word the warnings and the notes of an ensemble's status.

A warning makes ``EnsembleStatus.is_ready`` false, unless it is about a limit or a drifting object. A note never does.
The texts about placement are in ``cluster.placement``, and those about limits in ``roles.limit_warnings``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from concoord_ray.cluster import gcs, gcs_notes
from concoord_ray.cluster.gcs import Run
from concoord_ray.cluster.placement import Layout
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.executor_results import ExecutorLoad
from concoord_ray.ray_private.self_test import untested_release
from concoord_ray.roles.member_directory import ArchiveReport, MemberReport
from concoord_ray.roles.slow_log import advice_on

#: A slow method is listed in ``EnsembleStatus.notes`` if it takes at least this share of the executor's time.
_NOTED_SHARE = 0.1


def memory_warnings(reports: Iterable[MemberReport]) -> list[str]:
    """Return a warning for each replica that is short of memory."""
    short = sorted((report.member.index, report.memory_warning) for report in reports if report.memory_warning)
    return [f"Replica {index} is short of memory: {warning}" for index, warning in short]


def stall_warnings(reports: Collection[MemberReport]) -> list[str]:
    """Return a warning for each replica whose executor is stuck at a slot that another replica has executed."""
    furthest = max((each.applied_slot for each in reports), default=0)
    return [
        f"The executor of replica {each.member.index}, a child of process {each.pid}, is stuck at slot "
        f"{each.stuck_slot}, which another replica has passed. If it stays so, it is replaced."
        for each in reports
        if each.stuck_slot is not None and each.stuck_slot < furthest
    ]


def release_warnings(reports: Iterable[MemberReport]) -> list[str]:
    """Return a warning if Ray has restarted a member with a package that was updated on its node meanwhile."""
    releases = sorted({each.release for each in reports if each.member.role is not Role.GATEWAY})
    text = f"Members have the releases {' and '.join(releases)}, and refuse each other. Call concoord.restart()."
    return [text] if len(releases) > 1 else []


def divergence_texts(report: MemberReport | None, *, are_warnings: bool) -> tuple[str, ...]:
    """Return the warnings, or the notes, about objects that have differed between the replicas."""
    notes = () if report is None else report.divergences
    return tuple(note.text for note in notes if note.is_warning == are_warnings)


def slow_method_notes(load: ExecutorLoad) -> list[str]:
    """Return a note, with advice, for each slow method that takes a notable share of the executor's time."""
    slow = [each for each in load.methods if each.longest_s and each.share >= _NOTED_SHARE]
    return [f"{each.method} is slow, up to {each.longest_s:.2f} s a call. {advice_on(each.method)}" for each in slow]


def archive_notes(report: ArchiveReport | None) -> list[str]:
    """Return the texts for ``EnsembleStatus.notes`` about an archive that is behind or failing, or a run that ends.

    They are not warnings, because a warning fails readiness probes, and trouble with the bucket must not stop calls.
    """
    if report is not None and report.is_ending:
        ending = report.fenced or "This run serves no more calls: it hands over to the archive."
        return [f"{ending} {report.error}".strip()]
    if report is None or not (report.error or report.is_late):
        return []
    return [f"The archive is {report.lag_s:.0f} s behind. {report.error}".strip()]


def clock_notes(reports: Iterable[MemberReport]) -> list[str]:
    """Return a note for each replica that has lately seen wall time jump while it led."""
    return [
        f"The leader's clock has jumped {'; then '.join(each.clock_jumps)}. concoord.now() has followed it, and timers "
        f"and ttls are not affected. Check that the nodes' clocks are synchronized."
        for each in reports
        if each.clock_jumps
    ]


def slow_link_notes(reports: Iterable[MemberReport]) -> list[str]:
    """Return a note for each present or former leader whose link is slow."""
    return [
        f"Replica {each.member.index} on node {each.node_id:.8} ({each.address.host}) has a slow link: "
        f"{each.slow_link}. {'It leads, so all calls wait for it' if each.is_leader else 'It no longer leads'}."
        for each in reports
        if each.slow_link
    ]


def starvation_notes(run: Run, nodes: Collection[str]) -> list[str]:
    """Return a note for each live node on which members are starved of CPU, with the remedy."""
    layout = run.layout or Layout.first(run.plan.config)
    names = dict[gcs.Starved, list[str]]()
    for role, index, starved in sorted(run.starved, key=lambda each: each[:2]):
        is_there = (role, index) in layout.members(run.plan.config) and layout.nodes[index] == starved.node_id
        if starved.node_id in nodes and (is_there or role is Role.GATEWAY):
            names.setdefault(starved, []).append(f"{role} {index}" if is_there else "the gateway")
    notes = []
    for starved, members in names.items():
        remedy = "Run less on that node, or choose other nodes with label_selector."
        if starved.niceness > 0:
            remedy = (
                f"They run at niceness {starved.niceness}, and may not change that. Set RAY_worker_niceness=0 where "
                f"Ray starts, or in the env_vars of concoord.init(runtime_env=...)."
            )
        notes.append(f"Other processes on node {starved.node_id:.8} starve {', '.join(members)} of CPU. {remedy}")
    return notes


def notes_on_ray() -> list[str]:
    """Return texts that say what no longer holds with this cluster's Ray, and whether it is newer than the tested ones.

    In the status they are not warnings, because a warning fails readiness probes, and no waiting would end them.
    """
    return [*untested_release(), *gcs_notes.find_losses()]
