"""Run a registry, for service discovery: collect the members' reports, and push that directory to every connection.

Ray declares unreachable machines dead, and restarts their members elsewhere, while the old processes may still run. So
two processes may report with the same index. The registry keeps listing the process that it already knows until that
process falls silent, so that the directory does not alternate between the two.

Ray may have replaced the registry itself in this way. So the registry regularly asks Ray which process is the registry
with its index, and exits if that is another process. Nothing is lost, since members report to the replacement too.
"""

from __future__ import annotations

import asyncio
import logging
import time

from typing_extensions import override

from concoord_ray.paxos.messages import Member, Role
from concoord_ray.roles.messaging.member_directory import Boot, Directory, Discovery, MemberReport, ProcessInfo, Report
from concoord_ray.roles.messaging.messenger import SILENT_AFTER_S, MessageHandler, Messenger
from concoord_ray.roles.messaging.wire import WireMessage, encode
from concoord_ray.roles.process.fail_stop import exit_broken

logger = logging.getLogger(__name__)

#: How often the directory is pushed even if it has not changed, as a heartbeat.
_PUSH_INTERVAL_S = 1.0
#: A member is listed as late when it has not reported for this long.
_LATE_AFTER_S = 1.0
#: How often to check whether Ray has started another registry with this index.
_ASK_INTERVAL_S = 5.0


class RegistryRole(MessageHandler):
    """One registry of one ensemble. It has only soft state: the reports from connections that are still open."""

    def __init__(self, boot: Boot, process: ProcessInfo, discovery: Discovery) -> None:
        self.messenger = Messenger(boot, process, discovery, self)
        self._discovery = discovery
        #: By role and index: the last report, and when it came.
        self._members: dict[tuple[Role, int], MemberReport] = {}
        self._heard_at_s: dict[tuple[Role, int], float] = {}
        self._is_push_scheduled = False
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Start listening, and start the tasks that push the directory and check for a replacement of this registry."""
        await self.messenger.start()
        self._record(self.messenger.local_report())
        loop = asyncio.get_running_loop()
        self._tasks = [loop.create_task(self._push_periodically()), loop.create_task(self._exit_when_replaced())]
        for task in self._tasks:
            self.messenger.fail_stop.watch(task)

    async def stop(self) -> None:
        """Leave the ensemble."""
        for task in self._tasks:
            task.cancel()
        await self.messenger.stop()

    @override
    def receive(self, source: Member, messages: list[WireMessage]) -> None:
        """Record the reports that a member sends about itself. Ignore all other messages."""
        for message in messages:
            if isinstance(message, Report) and message.report.member == source:
                self._record(message.report)

    @override
    def connected(self, member: Member) -> None:
        """Send the directory at once."""
        self.messenger.peers.send(member, encode(self._directory()))

    @override
    def disconnected(self, member: Member) -> None:
        key = (member.role, member.index)
        known = self._members.get(key)
        if known is not None and known.member == member and not self.messenger.peers.is_connected(member):
            del self._members[key], self._heard_at_s[key]
            self._push_soon()

    def _record(self, report: MemberReport) -> None:
        """Store a report, unless another process at the same index is still being heard from."""
        key = (report.member.role, report.member.index)
        known = self._members.get(key)
        now_s = time.monotonic()
        is_another = known is not None and known.member != report.member
        if is_another and now_s - self._heard_at_s[key] < SILENT_AFTER_S:
            return
        self._members[key] = report
        self._heard_at_s[key] = now_s
        if known is None or _urgent_fields(known) != _urgent_fields(report):  # Such as the address or the leadership.
            self._push_soon()  # Other changes, such as a replica's progress, wait for the periodic push.

    def _directory(self) -> Directory:
        since_s = time.monotonic() - _LATE_AFTER_S
        late = []
        for key, heard_at_s in self._heard_at_s.items():
            member = self._members[key].member
            if heard_at_s < since_s and member != self.messenger.me:  # A registry sends itself no reports.
                late.append(member)
        return Directory(tuple(self._members.values()), tuple(late))

    def _push_soon(self) -> None:
        """Push the directory at the end of the event loop iteration, so that a burst of reports causes one push."""
        if not self._is_push_scheduled:
            self._is_push_scheduled = True
            asyncio.get_running_loop().call_soon(self.messenger.fail_stop.step, self._push)

    def _push(self) -> None:
        self._is_push_scheduled = False
        self.messenger.peers.broadcast(encode(self._directory()))

    async def _push_periodically(self) -> None:
        while True:
            await asyncio.sleep(_PUSH_INTERVAL_S)
            self._push()

    async def _exit_when_replaced(self) -> None:
        """Poll Ray for the registry with this index, and exit if Ray has restarted it as another process."""
        while True:
            await asyncio.sleep(_ASK_INTERVAL_S)
            try:
                registries = await self._discovery.registries()
            except Exception as error:  # Ray raises various errors while its GCS is away.
                logger.info("%s cannot ask Ray for itself: %s", self.messenger.me, error)
                continue
            me = self.messenger.me
            if me.index in registries:
                _, incarnation = registries[me.index]
                if incarnation != me.incarnation:
                    exit_broken(me, RuntimeError("Ray has started another registry in the place of this one."))


def _urgent_fields(report: MemberReport) -> tuple[object, ...]:
    """Return the fields of a report whose change is pushed at once. A replica's progress is not among them."""
    archive = report.archive and (report.archive.is_over, report.archive.fenced, report.archive.checked_slot)
    return report.member, report.address, report.view, report.is_leader, archive
