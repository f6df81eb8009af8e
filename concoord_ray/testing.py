"""Ensembles for users' tests, and faults to inject into them. ``pytest_plugin`` offers both as fixtures."""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import ray

from concoord_ray.api import ensemble
from concoord_ray.cluster import actors, records, settings
from concoord_ray.cluster.attachment import attachment_to, detach
from concoord_ray.cluster.members import EnsembleStatus, MemberStatus
from concoord_ray.config import Config
from concoord_ray.errors import CallTimeout, NoSuchObject
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import Delete, ListObjects

_DEFAULT = settings.variable_of("ensemble")
_PATIENCE_S = 120.0
_POLL_S = 0.05


class Faults:
    """Injects faults into an ensemble.

    Each ``kill_*`` method first waits until the ensemble is at full strength, so repeated kills never lose state.
    """

    def __init__(self, target: ensemble.Ensemble) -> None:
        #: The ensemble that gets the faults.
        self.ensemble = target

    def kill_leader(self) -> MemberStatus:
        """Kill the leader's process, and return its last status once it is dead. Ray restarts it as a follower."""
        return self._kill(next(each for each in self.wait_ready().replicas if each.is_leader))

    def kill_acceptor(self) -> MemberStatus:
        """Kill an acceptor's process, and return its last status once it is dead. Ray restarts it with its votes."""
        return self._kill(self.wait_ready().acceptors[0])

    def expire_session(self, session: int | None = None) -> None:
        """End a session, by default this process's. Pass ``lock.inspect().holders[0].session`` to end a holder's.

        Everything that the session held is released, and its waiting calls raise SessionExpired. If no call is waiting,
        the process's next call that is not read-only raises SessionExpired.
        """
        client = attachment_to(self.ensemble.name).client
        client.wait_until_open(_PATIENCE_S)
        ensemble.kill_session(session or client.tracker.session_id or 0, ensemble=self.ensemble.name)

    def wait_ready(self) -> EnsembleStatus:
        """Wait until the ensemble is at full strength, and return its status. Raises CallTimeout after two minutes."""
        return self._wait_until(lambda status: status.is_ready)

    def _kill(self, member: MemberStatus) -> MemberStatus:
        def is_dead(status: EnsembleStatus) -> bool:
            members = (*status.replicas, *status.acceptors)
            return not any(each.alive and (each.node_id, each.pid) == (member.node_id, member.pid) for each in members)

        name = attachment_to(self.ensemble.name).plan.actor_name(Role(member.role), member.index)
        ray.kill(actors.find_actor(name), no_restart=False)
        self._wait_until(is_dead)
        return member

    def _wait_until(self, holds: Callable[[EnsembleStatus], bool]) -> EnsembleStatus:
        until_s = time.monotonic() + _PATIENCE_S
        while not holds(status := self.ensemble.status()):
            if time.monotonic() > until_s:
                raise CallTimeout(f"The ensemble has not settled within {_PATIENCE_S:.0f} s: {status}")
            time.sleep(_POLL_S)
        return status


class SharedEnsembles:
    """The ensembles that the tests of one pytest process share. There is one ensemble per size, with a unique name.

    They run on the user's Ray cluster if Ray is initialized; otherwise this class starts a local Ray. A user's fixture
    may start or stop Ray at any time, so ``ray.init`` and ``ray.shutdown`` are wrapped until ``close``.
    """

    def __init__(self) -> None:
        self._prefix = f"pytest-{secrets.token_hex(6)}"
        self._started: set[str] = set()
        self._owns_ray = False
        #: The size of the ensemble that a test uses now, 0 between tests.
        self._size = 0
        self._init_ray, self._stop_ray = ray.init, ray.shutdown
        self._patch = pytest.MonkeyPatch()
        self._patch.setattr(ray, "init", self._on_init)
        self._patch.setattr(ray, "shutdown", self._on_shutdown)

    def close(self) -> None:
        """Restore ``ray.init`` and ``ray.shutdown``, stop the ensembles, and stop Ray if this class started it."""
        self._patch.undo()
        self._stop_ensembles()
        if self._owns_ray:
            self._stop_ray()

    @contextlib.contextmanager
    def lend(self, size: int) -> Iterator[ensemble.Ensemble]:
        """Lend an empty ensemble with ``size`` acceptors and replicas, as the default of this process and job."""
        with pytest.MonkeyPatch.context() as patch:
            for setting in set(Config.__struct_fields__) - {"log_level"}:  # These are for the user's real ensembles.
                patch.delenv(settings.variable_of(setting), raising=False)
            if not ray.is_initialized():
                self._init_ray(address="local", include_dashboard=False)
                self._owns_ray = True
            patch.setenv(_DEFAULT, f"{self._prefix}-{size}")
            self._size = size
            try:
                yield self._start_empty()
            finally:
                self._size = 0
                if ray.is_initialized():
                    records.set_job_default(ray.get_runtime_context().get_job_id(), "")

    def _start_empty(self) -> ensemble.Ensemble:
        name = f"{self._prefix}-{self._size}"
        self._started.add(name)
        detach(name)  # The last test's session ends, with its calls.
        started = ensemble.init(name, acceptors=self._size, replicas=self._size)
        client = attachment_to(name).client
        for info in client.call(ListObjects(unnamed=True), readonly=True):
            with contextlib.suppress(NoSuchObject):  # It was deleted together with the object that stored it.
                client.call(Delete(info.object_id))
        records.set_job_default(ray.get_runtime_context().get_job_id(), name)
        return started

    def _stop_ensembles(self) -> None:
        while self._started:
            ensemble.shutdown(self._started.pop())

    def _on_init(self, *args: Any, **kwargs: Any) -> Any:
        if self._owns_ray and not (self._size and kwargs.get("ignore_reinit_error")):
            self._on_shutdown()
        with pytest.MonkeyPatch.context() as patch:
            if self._size:  # Ray's workers would keep the variable after the test.
                patch.delenv(_DEFAULT, raising=False)
            context = self._init_ray(*args, **kwargs)
        if self._size and not self._started:
            self._start_empty()
        return context

    def _on_shutdown(self, *args: Any, **kwargs: Any) -> None:
        self._stop_ensembles()
        self._owns_ray = False
        self._stop_ray(*args, **kwargs)
