"""Service discovery through Ray: find the first view, and the addresses of the registries, which list all members.

A **run** is an ensemble's lifetime from one start to its stop. Clients and gateways outlive a run, and members do not.
While another Ray cluster owns the ensemble (the **remote owner**), clients and gateways use that cluster's registries.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging

import ray
from typing_extensions import override

from concoord_ray.on_ray.cluster.member_requests import DESCRIBE_TIMEOUT_S, decode_described
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.layout import Layout
from concoord_ray.on_ray.cluster.records.run_plan import NAMESPACE, Plan
from concoord_ray.paxos.messages import Role, View
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging.member_directory import (
    Boot,
    Discovery,
    MemberReport,
    MembersChanged,
)

logger = logging.getLogger(__name__)

#: How often a member checks whether the first view is decided, in case it misses the announcement.
_VIEW_POLL_S = 0.5


class RayDiscovery(Discovery):
    """Finds the first view in Ray's GCS, and the registries by their actor names.

    Clients and gateways follow their cluster from run to run. While another cluster owns the ensemble, they use its
    registries.

    Blocking requests to Ray run in threads, so the role's event loop never blocks.
    """

    def __init__(self, boot: Boot) -> None:
        self._plan = Plan.of(boot)
        self._role = boot.role
        self._index = boot.index
        self._is_member = boot.role not in (Role.CLIENT, Role.GATEWAY)
        #: The id of the run whose registries ``registries`` returned last.
        self._run_id: str | None = None
        #: Set when the first view has been announced. ``view`` then reads it without waiting for its next poll.
        self.view_announced = asyncio.Event()

    @override
    async def view(self) -> View:
        """Wait until the run's first view is decided in the GCS, and return it."""
        while True:
            try:
                view = await asyncio.to_thread(gcs.find_valid_view, self._plan)
            except Exception as error:  # Ray raises various errors while its GCS is down.
                logger.warning("cannot ask Ray for the first view (%s); trying again", error)
                view = None
            if view is not None:
                return view
            with contextlib.suppress(asyncio.TimeoutError):  # Poll too, in case the announcement of the view is lost.
                await asyncio.wait_for(self.view_announced.wait(), _VIEW_POLL_S)
            self.view_announced.clear()

    @override
    async def registries(self) -> dict[int, tuple[Address, int]]:
        """Return each registry's address and incarnation by index. Raises MembersChanged if another run now serves."""
        # A member sees only its own run. A client or gateway follows the ensemble to this cluster's current run.
        run = await asyncio.to_thread(gcs.find_run if self._is_member else gcs.find_for_clients, self._plan)
        if run is None:
            return {}
        owner = None if self._is_member or run.ownership is None else run.ownership.remote_owner
        serving_run_id = run.plan.run_id if owner is None else owner.run_id
        has_changed = run.plan.run_id != self._plan.run_id or self._run_id not in (None, serving_run_id)
        self._plan = run.plan  # Updated before raising, so that each change is reported only once.
        self._run_id = serving_run_id
        if has_changed:
            raise MembersChanged(run.plan.boot(self._role, self._index))  # With this process's settings for that run.
        if owner is not None:
            return {member.index: (Address(ip, port), member.incarnation) for member, ip, port in owner.registries}
        layout = run.layout or Layout.first(self._plan.config)  # Until the members are placed, assume the default.
        indices = [index for role, index in layout.members(self._plan.config) if role is Role.REGISTRY]
        reports = await asyncio.gather(*map(self._describe, indices))
        return {
            report.member.index: (report.address, report.member.incarnation) for report in reports if report is not None
        }

    async def _describe(self, index: int) -> MemberReport | None:
        try:
            actor = await asyncio.to_thread(
                ray.get_actor, self._plan.actor_name(Role.REGISTRY, index), namespace=NAMESPACE
            )
            encoded = await asyncio.wait_for(actor.describe.remote(), DESCRIBE_TIMEOUT_S)
        except (ValueError, asyncio.TimeoutError, ray.exceptions.RayError):  # Not created yet, or restarting.
            return None
        answer = decode_described(encoded)
        return answer if isinstance(answer, MemberReport) else None
