"""``concoord status``: show the members of an ensemble, and its faults.

*Replicas* execute calls, and *acceptors* vote on the log. An acceptor that has lost its data may not vote until a view
change (a reconfiguration) admits it again. A *quarantined* object has been taken out of service.
"""

from __future__ import annotations

import argparse
import dataclasses
import time
from collections.abc import Iterator
from typing import Any

import msgspec

from concoord_ray.api.ensembles import ensemble, health
from concoord_ray.api.ensembles.health import EnsembleStatus, MemberStatus
from concoord_ray.api.names import or_default
from concoord_ray.cli.options import add_command, add_number, add_output_options, add_timeout
from concoord_ray.cli.output import NODE_CHARACTERS, columns, show
from concoord_ray.logs import printable
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.protocol.executor_results import ExecutorLoad

_POLL_INTERVAL_S = 0.5
_HEADINGS = ("ROLE", "INDEX", "STATE", "NODE", "PID", "ADDRESS", "APPLIED")


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand. ``anywhere`` is the parent parser with the options of all commands (``--address``)."""
    parser = add_command(
        subparsers,
        anywhere,
        "status",
        _status,
        help="show the members of an ensemble",
        description="Show the members of an ensemble. The exit code is 1 if it has no leader, or no majority of its "
        "acceptors.",
    )
    add_output_options(parser)
    parser.add_argument(
        "--wait-ready",
        action="store_true",
        help="wait until the ensemble runs at full strength, every replica has caught up, and the members are as well "
        "spread as the cluster allows; exit with 1 if it is not in time",
    )
    add_number(parser, "--tolerate", 0, (0, 99), "also require that it survives the loss of N nodes")
    add_timeout(parser, "--wait-ready waits so long")


def _status(options: argparse.Namespace) -> int:
    """Print the status. Return 1 if no call can be executed, or if ``--wait-ready`` or ``--tolerate`` is not met."""
    connect(options.address)
    until_s = time.monotonic() + (options.timeout if options.wait_ready else 0)

    def meets_demands(status: EnsembleStatus) -> bool:
        is_well = status.is_ready if options.wait_ready else status.is_healthy
        return is_well and status.tolerates_node_failures >= options.tolerate

    def is_final(status: EnsembleStatus) -> bool:  # Whether further waiting is pointless.
        # Under an autoscaler the members may stay on the head node. More nodes would then not help ``--tolerate``.
        return meets_demands(status) or (status.is_ready and status.stays_on_head)

    def fetch() -> EnsembleStatus:
        while time.monotonic() < until_s:  # Only with ``--wait-ready``.
            plan = gcs.find_plan(options.name)  # None until the ensemble is started.
            if plan is not None and is_final(status := health.gather_status(plan)):
                return status
            time.sleep(_POLL_INTERVAL_S)
        return ensemble.status(options.name)

    return 0 if meets_demands(show(options, fetch, status_as_text, status_as_plain)) else 1


def status_as_plain(status: EnsembleStatus) -> dict[str, Any]:
    """Convert a status to a dictionary for JSON. Addresses become "host:port", and states and faults become text."""

    def plain(member: MemberStatus) -> dict[str, Any]:
        address = None if member.address is None else str(member.address)
        return dataclasses.asdict(member) | {"address": address, "state": state_of(member)}

    fields: dict[str, Any] = msgspec.to_builtins(status)
    fields.update(has_quorum=status.has_quorum, is_ready=status.is_ready)  # Properties, which are not converted.
    fields.update(problem=problem_of(status) or None, faults=faults_of(status))  # As in the text output.
    fields["leader"] = None if status.leader is None else plain(status.leader)
    for role in ("replicas", "acceptors", "registries", "gateways"):
        fields[role] = [plain(member) for member in getattr(status, role)]
    return fields


def status_as_text(status: EnsembleStatus) -> str:
    """Format a headline and a table of members, then fault tolerance, versions, archive lag, load, notes and faults."""
    problem = problem_of(status)
    if problem or status.leader is None:  # Without a leader there is always a problem.
        summary = problem
    else:
        summary = f"replica {status.leader.index} leads, a majority of acceptors votes."
    lines = [f"Ensemble {status.name!r}, epoch {status.epoch}: {summary}"]
    lines += columns([_HEADINGS, *(tuple(_cells(member)) for member in _members(status))])
    if status.is_healthy:
        n_domains = status.tolerates_domain_failures
        domains = "" if n_domains is None else f"; failure domains: {n_domains}"
        lines.append(f"Node failures tolerated: {status.tolerates_node_failures}{domains}.")
        lines += [f"Warning: {warning}" for warning in status.warnings]
    if status.release is not None:  # The members' package version. ``callers`` counts the clients of each version.
        callers = ", ".join(f"{count} of {release}" for release, count in sorted(status.callers.items()))
        lines.append(f"Release {status.release}{f'; callers: {callers}' if callers else ''}.")
    if status.archive_lag_s is not None:
        lines.append(f"Lag of the archive: {status.archive_lag_s:.1f} s.")
    lines += _load_lines(status.load)  # What has kept the leader's executor busy.
    lines += [f"Note: {printable(note)}" for note in status.notes]
    lines += [printable(fault) for fault in faults_of(status)]
    return "\n".join(lines)


def _load_lines(load: ExecutorLoad) -> list[str]:
    """Return the lines that say which methods, objects and callers have kept the executor busy."""
    if not load.methods:
        return []
    shares = ", ".join(f"{printable(timing.method)} {timing.share:.0%}" for timing in load.methods)
    lines = [f"The executor was busy for {load.busy:.0%} of the last {load.period_s:.0f} s: {shares}."]
    for kind, busiest in (("object", load.objects), ("caller", load.callers)):
        top_share = max((share for _, share in busiest), default=0.0)
        lines += [f"  {share:4.0%} {kind}: {printable(name)}" for name, share in busiest if share >= top_share / 10]
    return lines


def _members(status: EnsembleStatus) -> tuple[MemberStatus, ...]:
    return (*status.replicas, *status.acceptors, *status.registries, *status.gateways)


def faults_of(status: EnsembleStatus) -> list[str]:
    """Return a line for each distinct fault, naming the members that have it, then one for each quarantined object.

    The faults of members that cannot serve come first.
    """
    faulty: dict[str, list[str]] = {}
    for member in sorted(_members(status), key=lambda member: member.alive):
        faults = [member.fault] if member.fault else []
        if member.executing is not None:  # The method that has run for more than a second.
            faults.append(f"executing for long: {member.executing}")
        if member.role == "acceptor" and member.alive and not member.in_view:
            faults.append("started without data, and does not vote before a view change")
        for fault in faults:
            faulty.setdefault(fault, []).append(f"{member.role} {member.index}")
    return [f"{', '.join(who)}: {fault}" for fault, who in faulty.items()] + list(map(str, status.quarantined))


def problem_of(status: EnsembleStatus) -> str:
    """Return why the ensemble cannot serve calls, and what to do about it. Empty if the ensemble is healthy."""
    recover = "concoord recover" + ("" if status.name == or_default() else f" --ensemble {status.name}")
    if status.is_guest and not status.is_healthy:  # This cluster is a standby for the cluster that runs the ensemble.
        return "THE OTHER CLUSTER DOES NOT SERVE, no call is executed. This one takes over if it has ended or is gone."
    if not status.has_quorum:
        advice = (
            "Wait for the others, or bring them back: their last known state is shown below. The manual's page on "
            "failures says what to do if their nodes are gone."
        )
        if _has_lost_votes(status):  # No majority would vote even if all silent acceptors came back.
            advice = (
                f"Too many have started without data. Go on with what is left, which may lack the last calls: {recover}"
            )
        return f"NO MAJORITY of acceptors votes, no call is executed. {advice}"
    if status.leader is None:
        return "NOBODY LEADS, no call is executed. The replicas elect a leader by themselves: look again in a moment."
    return ""


def _has_lost_votes(status: EnsembleStatus) -> bool:
    """Return whether there would be no majority even if all unresponsive acceptors came back with their data."""
    n_possible = sum(acceptor.in_view or not acceptor.alive for acceptor in status.acceptors)
    # Without a replica the status has only the first view, which lacks every acceptor that has joined since.
    knows_view = any(replica.alive for replica in status.replicas)
    return knows_view and status.voters is not None and 2 * n_possible <= status.voters


def _cells(member: MemberStatus) -> Iterator[str]:
    is_gateway = member.role == "gateway"
    yield member.role
    yield "" if is_gateway else str(member.index)  # A gateway is identified by its node.
    yield state_of(member)
    yield (member.node_id or "")[:NODE_CHARACTERS]
    yield "" if member.pid is None else str(member.pid)
    yield "" if member.address is None else str(member.address)
    yield "" if member.applied_slot is None else str(member.applied_slot)


def state_of(member: MemberStatus) -> str:
    """Return the state of a member in a few words."""
    if not member.alive:
        return "does not answer" if member.fault is None else "cannot serve"
    if member.executing is not None:
        return "is busy"
    if member.role == "replica":
        return "leads" if member.is_leader else "follows"
    if member.role == "acceptor":
        return "votes" if member.in_view else "does not vote"
    return "serves"
