"""Find running members whose ports cannot be reached, as behind a firewall, from the reports of those who dial them."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator

from concoord_ray.client_on_ray.ensemble_connection import connections
from concoord_ray.cluster import gcs, member_requests
from concoord_ray.cluster.run_plan import Plan
from concoord_ray.net.connection import HANDSHAKE_TIMEOUT_S
from concoord_ray.roles.member_directory import MemberReport

_LOOK_AGAIN_S = 0.1
#: The port of a running member counts as closed when it has not answered for this long.
_CLOSED_AFTER_S = 4.0
#: If the port is open after all, a further attempt has succeeded within this time.
_NEXT_ATTEMPT_S = 2.0


def find_closed_ports(plan: Plan) -> list[str]:
    """Return warnings about running members that other members, or this process, cannot connect to.

    Attempts to connect that are under way are waited for, which takes some seconds only if a port is closed. So is the
    attempt after a failed one, since the process that dialed may have been paused, or the member just restarted.
    """
    until_s = time.monotonic() + 2 * HANDSHAKE_TIMEOUT_S
    while True:
        members = [] if gcs.is_guest(plan) else gcs.members_of(plan)
        unreached = list(find_unreached(plan, member_requests.describe(plan, members).reports.values()))
        closed = closed_port_warnings(unreached)
        if not unreached or time.monotonic() > until_s:
            return closed
        if closed:
            until_s = min(until_s, time.monotonic() + _NEXT_ATTEMPT_S)
        time.sleep(_LOOK_AGAIN_S)


def find_unreached(plan: Plan, reports: Collection[MemberReport]) -> Iterator[tuple[str, MemberReport, float]]:
    """Yield who waits for a running member's port to answer, that member's report, and for how many seconds."""
    running = {(each.member, each.address): each for each in reports}
    dialers = [(f"node {each.node_id:.8} ({each.address.host})", each.unreached) for each in reports]
    for connection in connections():
        if connection.plan.ensemble == plan.ensemble and connection.is_usable():
            own = connection.client.tracker.messenger.peers.unreached()
            dialers.append((f"this process on node {connection.node_id:.8}", own))
    for source, unreached in dialers:
        for member, address, for_s in unreached:
            if (member, address) in running:
                yield source, running[member, address], for_s


def closed_port_warnings(unreached: Iterable[tuple[str, MemberReport, float]]) -> list[str]:
    """Return a warning for each node that has running members whose ports have long not answered."""
    nodes: dict[str, tuple[set[str], set[str]]] = {}
    for source, target, for_s in unreached:
        if for_s >= _CLOSED_AFTER_S:
            sources, ports = nodes.setdefault(f"node {target.node_id:.8} ({target.address.host})", (set(), set()))
            sources.add(source)
            ports.add(f"port {target.address.port} ({target.member.role} {target.member.index})")
    return [
        f"{node} cannot be reached at {', '.join(sorted(ports))} from {', '.join(sorted(sources))}, although Ray "
        f"reaches it. Open the ports, or give others as ports=(low, high) to restart(), or to a first init()."
        for node, (sources, ports) in sorted(nodes.items())
    ]
