"""Diagnose firewalls: find members that are running but unreachable over TCP, from reports of connection attempts."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from concoord_ray.on_ray.caller.ensemble_connection import connections
from concoord_ray.on_ray.cluster import member_requests
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.protocol.net.connection import HANDSHAKE_TIMEOUT_S
from concoord_ray.roles.messaging.member_directory import MemberReport

_POLL_INTERVAL_S = 0.1
#: A running member's port counts as closed once it has been unreachable for this long.
_CLOSED_AFTER_S = 4.0
#: If the port is in fact open, a retry succeeds within this time.
_NEXT_ATTEMPT_S = 2.0


def find_closed_ports(plan: Plan) -> list[str]:
    """Return warnings about running members that other members, or this process, cannot connect to.

    Polls until pending connection attempts finish, which takes seconds only if a port is closed. After a failure it
    also waits for one retry, since the dialing process may have been paused, or the member may have just restarted.
    """
    until_s = time.monotonic() + 2 * HANDSHAKE_TIMEOUT_S
    while True:
        members = [] if gcs.is_guest(plan) else gcs.members_of(plan)  # A guest cluster's members are only standbys.
        unreached = list(find_unreached(plan, member_requests.describe(plan, members).reports.values()))
        closed = closed_port_warnings(unreached)
        if not unreached or time.monotonic() > until_s:
            return closed
        if closed:
            until_s = min(until_s, time.monotonic() + _NEXT_ATTEMPT_S)
        time.sleep(_POLL_INTERVAL_S)


class Unreached(NamedTuple):
    """A pending attempt to connect to a running member."""

    #: A description of the dialing process.
    dialer: str
    target: MemberReport
    for_s: float


def find_unreached(plan: Plan, reports: Collection[MemberReport]) -> Iterator[Unreached]:
    """Yield the pending attempts, by the members and by this process, to connect to a member in ``reports``."""
    running = {(report.member, report.address): report for report in reports}
    dialers = [(_node_text(report), report.unreached) for report in reports]  # Each attempt has its age in s.
    for connection in connections():  # This process's own clients.
        if connection.plan.ensemble == plan.ensemble and connection.is_usable():
            local_attempts = connection.client.tracker.messenger.peers.unreached()
            dialers.append((f"this process on node {connection.node_id:.8}", local_attempts))
    for dialer, attempts in dialers:
        for member, address, for_s in attempts:
            if (member, address) in running:  # Otherwise the member is dead or has moved, and no port is to blame.
                yield Unreached(dialer, running[member, address], for_s)


def _node_text(report: MemberReport) -> str:
    return f"node {report.node_id:.8} ({report.address.host})"


def closed_port_warnings(unreached: Iterable[Unreached]) -> list[str]:
    """Return one warning per node whose running members have been unreachable for at least ``_CLOSED_AFTER_S``."""
    ports: dict[str, set[str]] = defaultdict(set)
    dialers: dict[str, set[str]] = defaultdict(set)
    for dialer, target, for_s in unreached:
        if for_s >= _CLOSED_AFTER_S:
            node = _node_text(target)
            ports[node].add(f"port {target.address.port} ({target.member.role} {target.member.index})")
            dialers[node].add(dialer)
    return [
        f"{node} cannot be reached at {', '.join(sorted(ports[node]))} from {', '.join(sorted(dialers[node]))}, "
        f"although Ray reaches it. Open the ports, or give others as ports=(low, high) (--ports LOW-HIGH) to restart, "
        f"or to a first init."
        for node in sorted(ports)
    ]
