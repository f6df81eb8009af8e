"""Keep this process's attachments: one client per ensemble, with the gateway of this process's node.

Attachments are tied to Ray's worker id, which is new after every ``ray.init``: an attachment never outlives the
connection to the cluster that it was made on.

A forked child has lost its threads and Ray, and any question to GCS would hang there. So it makes attachments with new
sessions from what its parent knew: direct calls work, ``.remote()`` is refused.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import itertools
import os
import socket
import sys
import threading
import time
from collections import deque
from pathlib import Path
from typing import Any

import ray

from concoord_ray.client import calls
from concoord_ray.client.calls import SubmittedCall
from concoord_ray.client.client import Client
from concoord_ray.cluster import records
from concoord_ray.cluster.actors import RayDiscovery, gateway_index
from concoord_ray.cluster.environment import gateway_on
from concoord_ray.cluster.ray_private import TASKS, OwnRefs, actor_class, connection_check, is_worker, own_refs
from concoord_ray.cluster.ray_private import worker_id as ray_worker_id
from concoord_ray.cluster.records import Plan
from concoord_ray.errors import ConfigurationError, NoSuchObject
from concoord_ray.net.handshake import Address
from concoord_ray.paxos.messages import Role
from concoord_ray.roles.directory import Boot, Directory
from concoord_ray.rsm.command import Command

#: Time that a call takes from here to the leader while nothing fails: at most, and usually.
_ARRIVED_S = 1.0
_ON_ITS_WAY_S = 0.05
#: Interval of a call's checks whether those before it have ended.
_LOOK_S = 0.0002


class Attachment:
    """This process's connection to one ensemble."""

    def __init__(
        self, plan: Plan, worker_id: bytes, inherited: Directory | None = None, inherited_node_id: str = ""
    ) -> None:
        """``inherited`` is the parent's directory in a forked child."""
        self.plan = plan
        #: Whether the connection to Ray that it was made on still stands.
        self._is_connected = connection_check()
        boot = plan.boot(Role.CLIENT, 0)
        self._is_inherited = inherited is not None
        name_callers()
        discovery = _OwnDiscovery(boot, worker_id) if inherited is None else None
        # After ray.shutdown nobody can release what this process holds, so the session ends with the connection to Ray.
        description = f"{_program()}pid {os.getpid()} on {socket.gethostname()}"
        node_id = _node_id() if inherited is None else inherited_node_id
        self.node_id = node_id
        self.client = Client(
            boot,
            discovery,
            description,
            lambda: ray_worker_id() == worker_id,
            gateway=gateway_index(node_id),
            is_task_running=TASKS.is_running,
            is_current=(lambda: True) if self._is_inherited else lambda: _is_current(plan, worker_id),
        )
        if inherited is not None:
            self.client.learn(inherited)
        self.client.start()
        #: Time of the last ``.remote()`` call through the gateway.
        self._by_gateway_s = -_ARRIVED_S
        #: Calls that ``.remote()`` made directly and that had not ended when the last one was made.
        self._direct: deque[SubmittedCall] = deque()
        #: Numbers this process's calls at the gateway, which keeps them in order.
        self.orders = itertools.count()
        # Started even if ``.remote()`` is never called: the gateway notices when this process dies.
        self._gateway: Any = gateway_on(plan, node_id) if inherited is None else None

    def is_usable(self) -> bool:
        """Return whether calls can be made over it."""
        return not self.client.is_closed and self._is_connected()

    @functools.cached_property
    def _own_refs(self) -> OwnRefs | None:
        # In workers Ray takes its core down before anything here can hear of it, and a core that is used then ends the
        # process. Nor would Ray tell a worker when others have dropped such a ref, so it would never be idle.
        return None if self._is_inherited or is_worker() else own_refs()

    # ``.remote()`` makes some calls directly and others through the gateway. The methods below keep them in order:
    # without failures, one process's calls are executed in the order in which it made them.

    def own_refs_in_order(self) -> OwnRefs | None:
        """Return a source of refs that this process resolves itself, for a ``.remote()`` call without the gateway.

        Return None if there are no such refs, or if the call could overtake an earlier one that is at the gateway.
        """
        since_s = time.monotonic() - self._by_gateway_s
        is_arrived = since_s > _ARRIVED_S and self.client.has_gateway
        if since_s < _ON_ITS_WAY_S or not (is_arrived or self.client.travelling.is_empty):
            return None
        return self._own_refs

    def made_directly(self, call: SubmittedCall) -> None:
        """Note a call that was made without the gateway."""
        with contextlib.suppress(IndexError):  # Another thread was faster.
            while self._direct[0].ending is not None:
                self._direct.popleft()
        self._direct.append(call)

    def wait_for_direct_calls(self) -> None:
        """Keep the next call, which takes the gateway, from overtaking earlier direct calls; for a second at most."""
        until_s = time.monotonic() + _ARRIVED_S
        for call in self._direct.copy():
            while call.ending is None and time.monotonic() < until_s:
                time.sleep(_LOOK_S)

    def made_by_gateway(self) -> None:
        """Note that a call was made through the gateway."""
        self._by_gateway_s = time.monotonic()

    @property
    def gateway(self) -> Any:
        """The actor handle of this node's gateway."""
        if self._is_inherited:
            raise ConfigurationError(
                "This process was forked from one that uses Ray, which does not work in forked children. Call "
                "handle.method(...) or await handle.method.aio(...) here, or start the process by 'spawn'."
            )
        return self._gateway


class _OwnDiscovery(RayDiscovery):
    """Discovery that asks Ray only while the connection is the same. Later questions would start a new Ray."""

    def __init__(self, boot: Boot, worker_id: bytes) -> None:
        super().__init__(boot)
        self._worker_id = worker_id

    async def registries(self) -> dict[int, tuple[Address, int]]:
        """See ``Discovery``."""
        is_ending = not threading.main_thread().is_alive()  # Then the executor takes no more work.
        return await super().registries() if ray_worker_id() == self._worker_id and not is_ending else {}


_attachments: dict[str, Attachment] = {}
#: In a forked child: what its parent was attached to. The parent's attachments are kept so that they are not finalized.
_inherited: dict[str, tuple[Plan, Directory, str]] = {}
_parents: list[Attachment] = []
_lock = threading.Lock()


def attachments() -> list[Attachment]:
    """Return all attachments of this process."""
    return list(_attachments.values())


def find_attachment(name: str, ensemble: str | None = None, run_id: str | None = None) -> Attachment | None:
    """Return the attachment to the ensemble called ``name``, made if needed; None if there is no such ensemble.

    A known attachment to this ``ensemble`` and ``run_id`` is returned without asking GCS. Otherwise the result is for
    whatever holds the name now.
    """
    known = _attachments.get(name)
    if known is not None and known.is_usable() and _is_meant(known.plan, ensemble, run_id):
        return known
    worker_id = ray_worker_id()
    if not worker_id:
        return None
    with _lock:
        known = _attachments.get(name)
        is_usable = known is not None and known.is_usable()
        if known is not None and is_usable and _is_meant(known.plan, ensemble, run_id):
            return known
        plan, directory, node_id = _inherited.get(name, (None, None, ""))
        if plan is None and not _parents:
            held = records.find_holder(name)
            plan = None if held.is_ending else held.plan
        if plan is None:
            return None
        if known is not None and is_usable and plan.run_id == known.plan.run_id:
            return known  # The caller's ids are out of date.
        if known is not None and is_usable:
            known.client.declare_gone()
        elif known is not None:
            known.client.close()
        made = _attachments[name] = Attachment(plan, worker_id, directory, node_id)
        return made


def is_forked() -> bool:
    """Return whether this process was forked from an attached one, and so must not ask Ray."""
    return bool(_parents)


def _is_meant(plan: Plan, ensemble: str | None, run_id: str | None) -> bool:
    return ensemble in (None, plan.ensemble) and run_id in (None, plan.run_id)


def _is_current(plan: Plan, worker_id: bytes) -> bool:
    """Return whether this run of the ensemble still holds its name. True also when GCS cannot be asked."""
    if ray_worker_id() != worker_id or not threading.main_thread().is_alive():
        return True
    return records.is_held_by(plan)


def _program() -> str:
    """Return what ``concoord ps`` shows before the pid: the class of an actor, or else the name of the script."""
    name = actor_class() if is_worker() else Path(sys.argv[0] if sys.argv else "").name
    return "" if name.startswith("-") or not name else f"{name}, "


def _node_id() -> str:
    return str(ray.get_runtime_context().get_node_id())


def attachment_to(name: str, ensemble: str | None = None, run_id: str | None = None) -> Attachment:
    """Return the attachment to an ensemble. Raises ConfigurationError if there is none."""
    found = _attachments.get(name)
    if found is not None and found.plan.ensemble == ensemble and run_id is None and found.is_usable():
        return found  # The case of every call.
    found = find_attachment(name, ensemble, run_id)
    if found is None:
        if not ray.is_initialized():
            raise ConfigurationError("Ray is not initialized here: call ray.init() or concoord.init() first.")
        if records.find_holder(name).is_ending:
            raise ConfigurationError(
                f"The ensemble {name!r} is being stopped. Call concoord.init({name!r}) to start it again after that."
            )
        raise ConfigurationError(
            f"There is no ensemble called {name!r} on this Ray cluster. Start it with concoord.init(name={name!r}); "
            f"those that exist: {', '.join(records.plan_names()) or 'none'}."
        )
    return found


def ask(name: str, question: Command, *, readonly: bool = True) -> tuple[Attachment, Any]:
    """Return the answer of the ensemble called ``name``, and the attachment that gave it.

    If the ensemble that this process was attached to is gone, ask the one that has its name now.
    """
    while True:
        attachment = attachment_to(name)
        try:
            return attachment, attachment.client.call(question, readonly=readonly)
        except NoSuchObject:
            if not attachment.client.is_gone:
                raise


def detach(name: str) -> None:
    """Close this process's connection to an ensemble that is about to be stopped, and say so to unfinished calls."""
    with _lock:
        known = _attachments.pop(name, None)
    if known is not None:
        known.client.is_gone = True
        known.client.close()


def _detach_all() -> None:
    while _attachments:
        _attachments.popitem()[1].client.close()


def _forget_in_child() -> None:
    """Drop the parent's attachments in a forked child: their threads do not run here."""
    global _lock  # noqa: PLW0603  # Another thread may have held it at the fork.
    _lock = threading.Lock()
    for name, attachment in _attachments.items():
        _inherited[name] = (attachment.plan, attachment.client.directory, attachment.node_id)
        _parents.append(attachment)
        for descriptor in attachment.client.descriptors():
            with contextlib.suppress(OSError):
                os.close(descriptor)
    _attachments.clear()


def name_callers() -> None:
    """Name the callers in this process after their Ray tasks, if it runs any: a driver never does."""
    if is_worker():
        calls.ray_tasks = TASKS


name_callers()  # The first call of a task must have its name.
atexit.register(_detach_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_in_child)
