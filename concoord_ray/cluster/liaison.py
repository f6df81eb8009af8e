"""The liaison deals with other clusters on behalf of one run that has an archive. It is an actor on the head node.

If its run owns the archive, the liaison hands the secret to guests, ends the run in order when the cluster is about to
end, and removes the run when another run has claimed the archive. If its run is a guest, the liaison watches the
archive, and takes over when the host ends (``cluster.guest``).

It is not a part of the reconciler, because it starts and stops whole runs, reconcilers included.
"""

from __future__ import annotations

import logging
import threading
import time
from typing import Any

import msgspec
import ray

from concoord_ray.archive.link import LinkKind
from concoord_ray.cluster import actors, environment, ownership, records
from concoord_ray.cluster.guest import Guest, build_replacement, guest_run
from concoord_ray.cluster.members import await_members, destroy, is_cluster_ending, stop
from concoord_ray.cluster.monitoring import EventRecorder
from concoord_ray.cluster.records import Phase, Plan, Run
from concoord_ray.errors import ConfigurationError
from concoord_ray.logs import ProcessLog
from concoord_ray.paxos.messages import Role
from concoord_ray.roles.directory import Boot

logger = logging.getLogger(__name__)

_ROUND_S = 0.5
#: How often the liaison of a run that owns the archive checks for guests' requests, and reads its leader's report.
_OWNER_INTERVAL_S = 2.0
_TIMEOUT_S = 120.0


def start_liaison(plan: Plan) -> Any:
    """Return the liaison's actor, which is started in the members' environment if there is none."""
    return actors.find_actor(plan.liaison_name) or environment.with_members_environment(plan, _create)


def _create(plan: Plan) -> Any:
    options = {**actors.options_of(plan.liaison_name), "memory": None, "resources": actors.on_head()}
    boot = msgspec.msgpack.encode(plan.boot(Role.CLIENT, 0))
    return actors.actor_class(LiaisonActor).options(**options, max_task_retries=-1).remote(boot)


def start_guest(plan: Plan, until_s: float) -> None:
    """Start the actors of a guest, and wait until it is ready to take over. Raises ConfigurationError."""
    liaison = start_liaison(plan)
    await_members(plan, until_s)
    if not actors.wait([liaison.ping.remote()], max(1.0, until_s - time.monotonic())):
        raise ConfigurationError(
            f"The liaison of {plan.name!r}, an actor on the head node, did not start in time. Ray's log of the actors "
            f"(ray logs actor) says why."
        )


class Liaison:
    """The loop of one run's liaison."""

    def __init__(self, plan: Plan) -> None:
        from concoord_ray.archive.admission import Doorkeeper  # noqa: PLC0415  # Its ciphers would slow every start.

        self._plan = plan
        self._doorkeeper = Doorkeeper(ownership.chain_of(plan).bucket, plan.run_id, plan.secret)
        self._guest: Guest | None = None
        self._look_at_s = 0.0
        self._was_over = False
        #: Whether this liaison has to call ``_start_next`` once its run is gone, because it removed that run itself.
        self._owes_run = False

    def run(self) -> None:
        """Loop until this liaison's run is gone and, if a new run should replace it, that run has been started."""
        told = ""
        while True:
            try:
                if not self._round():
                    return
                told = ""
            except Exception as error:  # The store, Ray's GCS and the members may all be away for a while.
                level = logging.INFO if str(error) == told else logging.WARNING
                logger.log(level, "the liaison of %r tries again: %s", self._plan.name, error)
                told = str(error)
                time.sleep(_OWNER_INTERVAL_S)
            time.sleep(_ROUND_S)

    def _round(self) -> bool:
        """Run one iteration of the loop. Return False if the liaison has finished and should exit."""
        plan, run = self._plan, records.find_run(self._plan)
        if run is None:
            self._finish_replacement()
            return self._owes_run and not self._start_next()
        if is_cluster_ending(plan.config) and not run.is_taking_over:
            logger.info("%r ends in order, because its cluster is being drained", plan.name)
            stop(plan, time.monotonic() + _TIMEOUT_S)
            return False
        if run.phase is Phase.STARTING and run.host is not None:
            self._guest = self._guest or Guest(run.plan, run.host)
            self._owes_run = True  # Whoever else stops this run kills this actor first.
            self._guest.step()
        elif time.monotonic() >= self._look_at_s:
            self._look_at_s = time.monotonic() + _OWNER_INTERVAL_S
            self._serve_owner(run)
        return True

    def _serve_owner(self, run: Run) -> None:
        plan, report = self._plan, ownership.find_report(self._plan)
        # Remove the run only if it is over in two checks in a row, so that a process that is stopping it has time to
        # finish. A guest gets here only while it is being stopped.
        was_over, self._was_over = self._was_over, run.is_guest or (report is not None and report.is_over)
        if was_over and self._was_over:
            self._owes_run = run.phase is Phase.RUNNING
            destroy(plan)
        elif run.phase is Phase.RUNNING and self._doorkeeper.answer():
            logger.warning("%r has handed its secret to a cluster that can write to its archive", plan.name)

    def _finish_replacement(self) -> None:
        """Start the run that has replaced this guest, if a restart of the liaison has interrupted that start."""
        run = records.find_record(self._plan.name).run
        if run is not None and run.plan.replaced_guest == self._plan.run_id:
            self._owes_run = True
            if run.phase is Phase.STARTING:
                build_replacement(run.plan)

    def _start_next(self) -> bool:
        """Start a guest of the archive's new owner, unless the name has a run here already. Return False to retry."""
        plan, until_s = self._plan, time.monotonic() + _TIMEOUT_S
        held = records.find_record(plan.name)
        if held.plan is not None:
            if held.plan.config.archive:
                start_liaison(held.plan)
            return True
        if is_cluster_ending(plan.config):
            return True
        last = ownership.chain_of(plan).end().link
        if last.kind is LinkKind.RELEASE or not ownership.members_answer(last):
            return True  # There is nobody to join. The next ``init`` starts from the archive.
        try:
            run = guest_run(plan.name, plan.config, last, until_s)
        except ConfigurationError as error:  # Another attempt would end in the same way.
            logger.warning("%s", error)
            return True
        if run is None or not records.propose(run, held):
            return False
        start_guest(run.plan, until_s)
        return True


class LiaisonActor:
    """The Ray actor around ``Liaison``."""

    def __init__(self, boot: bytes) -> None:
        self._plan = plan = Plan.of(msgspec.msgpack.decode(boot, type=Boot))
        self._log = ProcessLog(f"liaison of {plan.name}", level=plan.config.log_level, log_to=plan.config.log_to)
        EventRecorder(plan).start()
        actors.spare(plan.liaison_name)
        own = ray.get_runtime_context().current_actor
        threading.Thread(target=self._run, args=(own,), name="concoord-liaison", daemon=True).start()

    def _run(self, own: Any) -> None:
        Liaison(self._plan).run()
        ray.kill(own, no_restart=True)

    def ping(self) -> None:
        """Return as soon as the actor runs."""
