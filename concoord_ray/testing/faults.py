"""Inject faults into a real ensemble on Ray, so that users can test how their code survives them."""

from __future__ import annotations

import time
from collections.abc import Callable

import ray

from concoord_ray.api.ensembles import ensemble
from concoord_ray.api.ensembles.health import EnsembleStatus, MemberStatus
from concoord_ray.api.operations.sessions import kill_session
from concoord_ray.errors import CallTimeout
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster import named_actors
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.paxos.messages import Role

_TIMEOUT_S = 120.0
_POLL_S = 0.05


class Faults:
    """Injects faults into a real ensemble, to test how your program survives them.

    Get it from the fixture ``concoord_faults``. Each ``kill_*`` method first waits until all members are up, so
    repeated kills never lose state.

    Args:
        target: The ensemble, as returned by ``concoord.init``.

    Examples:
        ```py
        def test_a_lock_outlives_an_acceptor(concoord_faults):
            lock = concoord.Lock.remote()
            with lock:
                concoord_faults.kill_acceptor()
                assert lock.locked()
        ```
    """

    def __init__(self, target: ensemble.Ensemble) -> None:
        #: The ensemble into which the faults are injected.
        self.ensemble = target

    def kill_leader(self) -> MemberStatus:
        """Kill the leader's process, and wait until it is dead. Ray restarts it as a follower.

        Returns:
            The member's last status before it was killed.
        """
        return self._kill(next(replica for replica in self.wait_ready().replicas if replica.is_leader))

    def kill_acceptor(self) -> MemberStatus:
        """Kill an acceptor's process, and wait until it is dead. Ray restarts it with its data.

        Returns:
            The member's last status before it was killed.
        """
        return self._kill(self.wait_ready().acceptors[0])

    def expire_session(self, session: int | None = None) -> None:
        """End a session, as if its process had hung for too long.

        Everything that the session held is released, and its waiting calls raise SessionExpired. If no call is waiting,
        the process's next call that is not read-only raises SessionExpired.

        Args:
            session: The session number, such as ``lock.inspect().holders[0].session``. Defaults to this process's
                session.
        """
        client = connection_to(self.ensemble.name).client
        client.wait_until_open(_TIMEOUT_S)
        kill_session(session or client.tracker.session_id or 0, ensemble=self.ensemble.name)

    def wait_ready(self) -> EnsembleStatus:
        """Wait until all members are up and have caught up.

        Returns:
            The ensemble's status.

        Raises:
            CallTimeout: If the ensemble is not ready within two minutes.
        """
        return self._wait_until(lambda status: status.is_ready)

    def _kill(self, member: MemberStatus) -> MemberStatus:
        """Kill a member's actor, allowing Ray to restart it, and wait until the status shows that process dead."""

        def is_dead(status: EnsembleStatus) -> bool:
            members = (*status.replicas, *status.acceptors)
            alive = [(other.node_id, other.pid) for other in members if other.alive]
            return (member.node_id, member.pid) not in alive

        # A plan lists the ensemble's actors. Prefer the copy in Ray's GCS: this process's copy may predate a restart.
        plan = gcs.find_plan(self.ensemble.name) or connection_to(self.ensemble.name).plan
        name = plan.actor_name(Role(member.role), member.index)
        ray.kill(named_actors.find_actor(name), no_restart=False)
        self._wait_until(is_dead)
        return member

    def _wait_until(self, holds: Callable[[EnsembleStatus], bool]) -> EnsembleStatus:
        until_s = time.monotonic() + _TIMEOUT_S
        while not holds(status := self.ensemble.status()):
            if time.monotonic() > until_s:
                raise CallTimeout(f"The ensemble has not settled within {_TIMEOUT_S:.0f} s: {status}")
            time.sleep(_POLL_S)
        return status
