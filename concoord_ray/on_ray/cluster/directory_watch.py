"""Read the members' status reports from the directory that the registries push, instead of polling the members.

A Ray call to each member every second would cost as much CPU as everything else that an idle ensemble does, and would
fill Ray's traces. The registries push the same reports anyway, at most two seconds old.
"""

from __future__ import annotations

import asyncio

from concoord_ray.on_ray.cluster.discovery import RayDiscovery
from concoord_ray.on_ray.cluster.named_actors import Key
from concoord_ray.on_ray.cluster.records.layout import Layout
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.net.sockets import ServerThread
from concoord_ray.roles.messaging.member_directory import MemberReport
from concoord_ray.roles.messaging.messenger import MessageHandler, Messenger


class DirectoryWatch(MessageHandler):
    """Stays connected to the registries of a run, on a dedicated thread, until it is closed."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        boot = plan.boot(Role.CLIENT, 0)
        self.messenger = Messenger(boot, None, RayDiscovery(boot), self)
        self._thread = ServerThread("concoord-directory", self._serve)

    def reports(self, layout: Layout) -> dict[Key, MemberReport]:
        """Return the reports of the layout's members, without those that are stale or come from the wrong node."""
        directory = self.messenger.listed  # The directory that the registries have pushed last.
        members = layout.members(self.plan.config)
        reports: dict[Key, MemberReport] = {}
        for report in directory.members:
            role = report.member.role
            index = report.member.index
            if (
                (role, index) in members
                and report.node_id == layout.nodes[index]  # Otherwise the layout has since put this member elsewhere.
                and report.member not in directory.late  # Its next report is overdue, so this report is stale.
            ):
                reports[role, index] = report
        return reports

    def close(self) -> None:
        """Make the thread close its connections and exit."""
        self._thread.close(0.0)

    async def _serve(self, is_closed: asyncio.Event) -> None:
        await self.messenger.start()
        await is_closed.wait()
        await self.messenger.stop()
