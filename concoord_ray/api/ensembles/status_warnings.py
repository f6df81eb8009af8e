"""Write the texts for ``EnsembleStatus.warnings`` and ``EnsembleStatus.notes`` (the *notices*).

A warning makes ``EnsembleStatus.is_ready`` false, unless it is about a limit or a divergent object. A notice never
does. The texts about placement are in ``placement.placement_warnings``, and those about limits in
``telemetry.limit_warnings``.
"""

from __future__ import annotations

import sys
import sysconfig
from collections.abc import Collection, Iterable

from concoord_ray.errors import ConfigurationError
from concoord_ray.errors.advice import advise
from concoord_ray.on_ray.cluster import named_actors
from concoord_ray.on_ray.cluster.placement import placement_warnings
from concoord_ray.on_ray.cluster.placement.placement import Observed
from concoord_ray.on_ray.cluster.records import gcs, gcs_entries
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.layout import Layout
from concoord_ray.on_ray.cluster.records.run_plan import restarter_name
from concoord_ray.on_ray.cluster.records.settings import read_switch, variable_of
from concoord_ray.on_ray.ray_private.self_test import untested_release
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.executor_results import ExecutorLoad
from concoord_ray.roles.messaging.member_directory import ArchiveReport, MemberReport
from concoord_ray.roles.telemetry.slow_log import advice_on
from concoord_ray.storage.archive.ownership import Reason

#: A slow method is listed in ``EnsembleStatus.notes`` if it takes at least this share of the executor's time.
_MIN_REPORTED_SHARE = 0.1
NEWEST_TESTED_PYTHON = (3, 14)
_ALLOW_UNTESTED = "allow_untested_python"


def member_warnings(observed: Observed) -> list[str]:
    """Return the warnings about members: missing or badly placed, short of memory, stuck, or of mixed releases."""
    reports = observed.reports.values()
    return [
        *placement_warnings.warnings_of(observed),
        *_memory_warnings(reports),
        *_stall_warnings(reports),
        *_release_warnings(reports),
    ]


def member_notices(
    observed: Observed, furthest: MemberReport | None, load: ExecutorLoad, archive: ArchiveReport | None
) -> tuple[str, ...]:
    """Return the notices in the members' reports. ``furthest`` is the leader's, or else the most advanced replica's."""
    reports = observed.reports.values()
    return (
        *placement_warnings.notices_of(observed),
        *_slow_method_notices(load),
        *([furthest.polling] if furthest is not None and furthest.polling else []),  # Objects that poll with timers.
        *(() if furthest is None else furthest.state_notes),
        *_archive_notices(archive),
        *clock_notices(reports),
        *dict.fromkeys(text for report in reports for text in report.pickling_warnings),  # Without duplicates.
        *_slow_link_notices(reports),
    )


def run_notices(run: Run | None) -> list[str]:
    """Return the notices in a run's GCS record: what blocks its hand-over, and where its rollback snapshot is."""
    if run is None:
        return []
    notices = []
    # A guest's status already names its blocker, and a wait for the archive's writer has a separate notice.
    if run.obstacle and not run.is_guest and run.waits_for != Reason.WRITER:
        notices.append(run.obstacle)
    if run.way_back:
        notices.append(run.way_back)
    return notices


def restart_notices(name: str) -> list[str]:
    """Return a notice if the process that requested a restart has died, leaving a second set of members."""
    # Read the record again, since a restart may have finished normally between the first two checks.
    if not gcs.find_secondary(name) or named_actors.find_actor(restarter_name(name)) or not gcs.find_secondary(name):
        return []
    text = (
        f"A restart has lost its process, so there is a second set of members. If they had all started, it goes on. "
        f"Otherwise they stay idle until you repeat it, with the settings that it had: {advise('restart', name)}."
    )
    return [text]


def _memory_warnings(reports: Iterable[MemberReport]) -> list[str]:
    """Return a warning for each replica that is short of memory."""
    short = sorted((report.member.index, report.memory_warning) for report in reports if report.memory_warning)
    return [f"Replica {index} is short of memory: {warning}" for index, warning in short]


def _stall_warnings(reports: Collection[MemberReport]) -> list[str]:
    """Return a warning for each replica whose executor is stuck at a slot that another replica has executed."""
    furthest = max((report.applied_slot for report in reports), default=0)
    return [
        f"The executor of replica {report.member.index}, a child of process {report.pid}, is stuck at slot "
        f"{report.stuck_slot}, which another replica has passed. If it stays so, it is replaced."
        for report in reports
        if report.stuck_slot is not None and report.stuck_slot < furthest
    ]


def _release_warnings(reports: Iterable[MemberReport]) -> list[str]:
    """Return a warning if Ray has restarted a member with a package that was updated on its node meanwhile."""
    releases = sorted({report.release for report in reports if report.member.role is not Role.GATEWAY})
    text = f"Members have the releases {' and '.join(releases)}, and refuse each other."
    return [f"{text} Call concoord.restart(ENSEMBLE)."] if len(releases) > 1 else []


def _slow_method_notices(load: ExecutorLoad) -> list[str]:
    """Return a notice, with advice, for each slow method that takes a notable share of the executor's time."""
    slow = [timing for timing in load.methods if timing.longest_s and timing.share >= _MIN_REPORTED_SHARE]
    return [
        f"{timing.method} is slow, up to {timing.longest_s:.2f} s a call. {advice_on(timing.method)}" for timing in slow
    ]


def _archive_notices(report: ArchiveReport | None) -> list[str]:
    """Return the notices about an archive that is lagging or failing, or about a run that is handing over.

    They are not warnings, because a warning fails readiness probes, and an asynchronous archive must not stop calls.
    """
    if report is None:
        return []
    if report.is_ending:  # ``fenced`` has a text if another run has claimed the archive by force.
        reason = report.fenced or "This run serves no more calls: it hands over to the archive."
        return [f"{reason} {report.error}".strip()]
    if report.holds_up_calls:
        return [f"Calls wait until the leader can write to the archive. {report.error}".strip()]
    if report.error or report.is_late:
        return [f"The archive is {report.lag_s:.0f} s behind. {report.error}".strip()]
    return []


def clock_notices(reports: Iterable[MemberReport]) -> list[str]:
    """Return a notice for each replica that recently saw the wall clock jump while it was the leader."""
    return [
        f"The leader's clock has jumped {'; then '.join(report.clock_jumps)}. concoord.now() has followed it, and "
        f"timers and ttls are not affected. Check that the nodes' clocks are synchronized."
        for report in reports
        if report.clock_jumps
    ]


def _slow_link_notices(reports: Iterable[MemberReport]) -> list[str]:
    """Return a notice for each current or previous leader whose network link is slow."""
    return [
        f"Replica {report.member.index} on node {report.node_id:.8} ({report.address.host}) has a slow link: "
        f"{report.slow_link}. "
        f"{'It leads, so all calls wait for it' if report.is_leader else 'It no longer leads'}."
        for report in reports
        if report.slow_link
    ]


def starvation_notices(run: Run, nodes: Collection[str]) -> list[str]:
    """Return a notice for each live node on which members are starved of CPU, with the remedy."""
    layout = run.layout or Layout.first(run.plan.config)  # Maps each member's index to its node.
    names: dict[gcs.Starved, list[str]] = {}
    for role, index, starved in sorted(run.starved, key=lambda entry: entry[:2]):
        # An entry in ``run.starved`` outlives its member's removal or move. Gateways are per node, and in no layout.
        is_there = (role, index) in layout.members(run.plan.config) and layout.nodes[index] == starved.node_id
        if starved.node_id in nodes and (is_there or role is Role.GATEWAY):
            names.setdefault(starved, []).append(f"{role} {index}" if is_there else "the gateway")
    notices = []
    for starved, members in names.items():
        remedy = "Run less on that node, or choose other nodes with label_selector."
        if starved.niceness > 0:
            remedy = (
                f"They run at niceness {starved.niceness}, and may not change that. Set RAY_worker_niceness=0 where "
                f"Ray starts, or in the env_vars of concoord.restart(ENSEMBLE, runtime_env=...)."
            )
        notices.append(f"Other processes on node {starved.node_id:.8} starve {', '.join(members)} of CPU. {remedy}")
    return notices


def version_notices() -> list[str]:
    """Return notices about untested versions of Python or Ray, and about features that fail with this Ray.

    They are not warnings, because a warning fails readiness probes, and these conditions never clear by themselves.
    """
    return [*untested_python(), *untested_release(), *gcs_entries.find_ray_failures()]


def untested_python() -> list[str]:
    """Return a list with one message if this Python is too new or is a special build, and otherwise an empty list."""
    is_special_build = any(map(sysconfig.get_config_var, ("Py_GIL_DISABLED", "Py_DEBUG")))
    if sys.implementation.name == "cpython" and not is_special_build and sys.version_info[:2] <= NEWEST_TESTED_PYTHON:
        return []
    major, minor = NEWEST_TESTED_PYTHON
    text = (
        f"concoord_ray was not tested with this Python ({sys.version}), and it relies on the interpreter's "
        f"internals, so it may lose data silently. Use an ordinary build of CPython 3.10 to {major}.{minor}."
    )
    return [text]


def refuse_untested_python() -> None:
    """Raise ConfigurationError if an ensemble is to start on an untested Python, and the user has not allowed that."""
    for text in untested_python():
        if not read_switch(_ALLOW_UNTESTED):
            raise ConfigurationError(f"{text} To try it all the same, set {variable_of(_ALLOW_UNTESTED)}=1.")
