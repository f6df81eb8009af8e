"""Turn saved state (a snapshot and a log) into the bootstrap snapshot, from which a new run of the ensemble starts.

The log is replayed in a separate executor on one of the run's replicas (``supervision.replay``), because a replica has
the members' libraries and enough memory. The calling process then rewrites only the snapshot's core (its bookkeeping,
without the objects), and loads no user code. An object is **quarantined** (disabled) if its code is missing or faulty.
Its unreplayed calls are retained. A **run** is an ensemble's lifetime from one start to its stop.
"""

from __future__ import annotations

import logging
import secrets
import time
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

import ray

from concoord_ray.errors import CallTimeout, ConcoordError, ConfigurationError, NoSuchObject, OtherVersion, Quarantined
from concoord_ray.on_ray.cluster import member_requests, named_actors
from concoord_ray.on_ray.cluster.progress import OnProgress, ignore_progress
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.batches import OLDEST_RULES_VERSION
from concoord_ray.protocol.commands import ListMissingCode, Quarantine, Resume
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.protocol.saved_state import EarlierState, SavedState
from concoord_ray.protocol.snapshots import STATE_FORMAT, format_of
from concoord_ray.protocol.version_compatibility import RELEASE_OF_FORMAT
from concoord_ray.storage.archive.chain import time_text

if TYPE_CHECKING:
    from concoord_ray.client.client_thread import Client
    from concoord_ray.executor.state_machine.state_machine import StateMachine

logger = logging.getLogger(__name__)

_POLL_S = 0.2


class Restored(NamedTuple):
    """The state from which a run starts: one snapshot, into which any saved log has been replayed."""

    #: A snapshot of the ensemble that is to start, without view and size.
    snapshot: bytes
    #: The first slot that the state does not include.
    next_slot: int
    #: The wall time of the state's last slot, 0 if there is no such slot.
    wall_ns: int
    #: Whether any object is quarantined.
    has_quarantines: bool = False

    @property
    def end(self) -> str:
        """The end of the state, for messages: "slot 17 (2026-03-01T12:00:05.250+00:00)"."""
        return f"slot {self.next_slot} ({time_text(self.wall_ns)})" if self.wall_ns else f"slot {self.next_slot}"


def restore_state(plan: Plan, saved: SavedState, until_s: float, progress: OnProgress = ignore_progress) -> Restored:
    """Replay ``saved``, and return the result as the initial state of the run that ``plan`` identifies.

    The run's members must have started, and must not have a view yet.

    Objects whose calls cannot be replayed are quarantined, with a warning. Raises the errors of ``replay_log``.
    """
    # A rollback's objects are outdated copies that could repeat side effects, so their Ray calls wait for a resume.
    is_rollback = isinstance(saved, EarlierState)
    if saved.values:  # There is a log after the snapshot. Any replica can replay it.
        index = min(index for role, index in gcs.members_of(plan) if role is Role.REPLICA)
        saved = SavedState.of(replay_log(plan, index, saved, until_s, progress))
    if not is_rollback and (restored := _continue_unopened(plan, saved)) is not None:  # The fast path.
        return restored
    machine = open_snapshot(saved)
    for quarantine in machine.quarantined:
        logger.warning("in the restored state of %r, %s", plan.name, quarantine)
    # Give the state the new run's identity, and serialize it.
    bootstrap = machine.moved_to(plan.ensemble, plan.generation, plan.first_run_id, is_copy=is_rollback)
    return Restored(bootstrap, machine.next_slot, machine.state.clock.wall_ns, bool(machine.quarantined))


def _continue_unopened(plan: Plan, saved: SavedState) -> Restored | None:
    """The fast path of ``restore_state``: reuse the snapshot without loading it into a state machine.

    This covers most restarts and hand-overs between clusters, during which calls wait. Return None if there is no
    snapshot, or if it needs the slow path: to report quarantined objects, or to change its ensemble id or format.
    """
    # Imported lazily, to keep a process's first call fast.
    from concoord_ray.executor.state_machine.snapshots import snapshot  # noqa: PLC0415

    if not saved.snapshot:
        return None
    stored = snapshot.read_stored(saved.snapshot)
    if stored.quarantines.cases or stored.ensemble != plan.ensemble or format_of(saved.snapshot) != STATE_FORMAT:
        return None
    return Restored(snapshot.for_next_run(saved.snapshot, plan.first_run_id), stored.next_slot, stored.wall_ns)


def find_quarantined(saved: SavedState) -> tuple[Quarantine, ...]:
    """Return the quarantined objects in the snapshot of ``saved``. It is opened only if there are any."""
    # Imported lazily, to keep a process's first call fast.
    from concoord_ray.executor.state_machine.snapshots.snapshot import read_stored  # noqa: PLC0415

    return open_snapshot(saved).quarantined if read_stored(saved.snapshot).quarantines.cases else ()


def retry_missing_code(client: Client) -> None:
    """Resume the objects that were quarantined for missing code, since a run that has just started may have it.

    Each attempt is an ordinary ``Resume`` in the log. If it fails, the object stays quarantined, with its retained
    calls. A failure costs the replicas a rollback, so the remaining objects with the same cause are then skipped.
    """
    name = client.boot.name
    try:
        for object_ids in client.call(ListMissingCode(), readonly=True):  # One list of objects for each cause.
            try:
                for object_id in object_ids:
                    with suppress(NoSuchObject):  # It was deleted meanwhile.
                        client.call(Resume(object_id))
                logger.warning("%r has resumed %d objects whose code was missing", name, len(object_ids))
            except Quarantined as error:
                logger.info("%r has tried missing code again: %s", name, error)
    except ConcoordError as error:
        logger.warning("%r has not tried its missing code again; concoord.resume does that: %s", name, error)


def open_snapshot(saved: SavedState) -> StateMachine:
    """Load the snapshot of ``saved``, to inspect or rewrite its core. The objects stay pickled: no user code runs.

    Raises SnapshotUnusable, or ConfigurationError if the log in ``saved`` has code compiled by another Python version.
    """
    # Imported lazily, to keep a process's first call fast.
    from concoord_ray.executor.state_machine.state_machine import StateMachine  # noqa: PLC0415

    saved.check_python()
    machine = StateMachine(saved.ensemble)
    if saved.snapshot:
        machine.restore(saved.snapshot, load=False)
    return machine


def last_token_of(saved: SavedState) -> int:
    """Return the highest fencing token that ``saved`` shows without a replay. Raises as ``open_snapshot`` does."""
    logged = (decode_outline(value).last_token for value in saved.values[-1:])
    return max([open_snapshot(saved).state.tokens.last_token, *logged])


def check_retained_calls(saved: SavedState, origin: str) -> None:
    """Raise OtherVersion if a snapshot has retained calls of a release whose rules this one lacks."""
    if not saved.snapshot or format_of(saved.snapshot) >= OLDEST_RULES_VERSION:
        return
    machine = open_snapshot(saved)
    cases = machine.state.quarantines.cases  # By object id. A case has an ``incident`` if it has retained calls.
    if waiting := [quarantine for quarantine in machine.quarantined if cases[quarantine.object_id].incident]:
        writer = RELEASE_OF_FORMAT[format_of(saved.snapshot)]
        raise OtherVersion(
            f"The state in {origin} has answered calls that only concoord_ray {writer} can replay, since "
            f"{waiting[0]} Nothing was changed. First resume, upgrade or delete each such object with {writer}."
        )


def replay_log(
    plan: Plan, index: int, saved: SavedState, until_s: float, progress: OnProgress = ignore_progress
) -> bytes:
    """Have the replica at ``index`` replay ``saved`` without touching its own state. Return the resulting snapshot.

    Raises CallTimeout at ``until_s``, ConfigurationError if that replica is lost, or the errors of ``replay``.
    """
    actor = named_actors.find_actor(plan.actor_name(Role.REPLICA, index))
    total = len(saved.values)
    text = f"Replica {index} of {plan.name!r} has not replayed the {total} slots of the saved log"
    if actor is None:
        raise ConfigurationError(f"{text}: it is gone. Try again.")
    key = secrets.token_hex(8)  # Identifies this replay when its progress is polled.
    result = actor.replay.remote(key, saved, max(1.0, until_s - time.monotonic()))
    try:
        while not member_requests.wait_for_all([result], _POLL_S):
            if time.monotonic() > until_s:
                raise CallTimeout(f"{text} in time. Try again with a larger timeout_s (--timeout).")
            for count in member_requests.wait_for_all([actor.replayed_slots.remote(key)], _POLL_S):
                progress("Replaying the log", ray.get(count), total)
        snapshot: bytes = ray.get(result)
    except ray.exceptions.RayError as error:
        cause = error.cause if isinstance(error, ray.exceptions.RayTaskError) else error
        if isinstance(cause, ConcoordError):
            raise cause from None
        raise ConfigurationError(f"{text}: {cause}") from error
    progress("Replaying the log", total, total)
    return snapshot
