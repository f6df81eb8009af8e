"""Claim an archive for a new run, and find out whether its last owner is still alive.

An archive is an ensemble's copy in object storage: a **chain** of numbered manifests, each written by put-if-absent. A
run (an ensemble from one start to its stop) becomes the owner by writing a **claim** manifest, and ends with a
**release** manifest, which may name a successor cluster.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import as_completed

from concoord_ray.errors import ConfigurationError
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.on_ray.cluster.archive_requests import chain_of, notify_replicas
from concoord_ray.on_ray.cluster.initial_snapshot import Restored, check_retained_calls
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.protocol.net.probe import is_member
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.version_compatibility import RELEASE, is_older
from concoord_ray.roles.messaging.member_directory import MemberReport
from concoord_ray.roles.persistence.archiver import contacts, run_info
from concoord_ray.storage.archive.chain import Chain, time_text
from concoord_ray.storage.archive.manifest import Contact, Manifest, ManifestKind

logger = logging.getLogger(__name__)

#: The name of the rollback backup: an earlier release's last snapshot.
ROLLBACK_BACKUP = f"before-{RELEASE}.backup"
_PROGRESS_INTERVAL_S = 0.5
_PROBE_TIMEOUT_S = 3.0
_PROBES_AT_ONCE = 32


class ClaimLost(ConfigurationError):
    """Another run has written to the archive while this one was starting. Nothing was changed."""


def members_answer(members: Iterable[Contact], ensemble: str) -> bool:
    """Probe these members of an ensemble in parallel over TCP, and return whether any of them responds."""
    pool = ThreadPool(_PROBES_AT_ONCE, "concoord-probe")
    try:
        probes = [
            pool.submit(is_member, Address(host, port), member, ensemble, _PROBE_TIMEOUT_S)
            for member, host, port in members
        ]
        return any(probe.result() for probe in as_completed(probes))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)  # One answer is enough.


def download_state(chain: Chain, last: Manifest) -> SavedState:
    """Download the state as of the manifest ``last``. Raises OtherVersion if this package version cannot use it."""
    saved = chain.state(last).for_replay(f"The state in the archive {chain}")
    # A quarantined object may have retained calls that only an old release can replay. Refuse such a state, unless the
    # old owner has already stopped and handed over to this cluster. The error then comes when the object is resumed.
    if last.successor is None:
        check_retained_calls(saved, f"the archive {chain}")
    return saved


def log_start(plan: Plan, last: Manifest, state: Restored) -> None:
    """Log where a run continues from the archive, whether calls may be lost, and which data on disk it ignores."""
    chain = chain_of(plan)
    if last.kind is ManifestKind.RELEASE:
        logger.info("%r continues from %s, at %s", plan.name, chain, state.end)
    else:
        some_calls = f"call acknowledged before {time_text(last.as_of_ns)}; later calls may be missing"
        logger.warning(
            "%r continues from %s, whose last owner did not shut down gracefully. The state ends at %s, and has every "
            "%s. All processes' locks and permits are released, and new fencing tokens are higher than all earlier "
            "tokens.",
            *(plan.name, chain, state.end, "acknowledged call" if last.owner.archives_synchronously else some_calls),
        )
    # ``plan.replaced`` names superseded data directories, "ensemble id[.run id]". Warn of those of other ensembles.
    if others := [directory for directory in plan.replaced if directory.partition(".")[0] != plan.ensemble]:
        text = (
            "the archive takes precedence over these data in %s/%s, and deleting them loses whatever only they have: %s"
        )
        logger.warning(text, plan.config.storage, plan.name, ", ".join(others))


def record_rollback_backup(plan: Plan, location: str) -> None:
    """Record and log how to roll back an update: where the earlier release's last snapshot is stored."""
    text = (
        f"The last snapshot before {RELEASE} is kept in {location}. To go back, give it to the old release's "
        f"recover(), which loses all calls after that snapshot."
    )
    gcs.set_rollback_notice(plan, text)
    logger.warning("%s", text)


@contextlib.contextmanager
def callers_waiting(plan: Plan, after_manifest: int) -> Iterator[None]:
    """While the block loads the run's state, have its replicas tell clients to keep waiting instead of timing out."""
    is_done = threading.Event()

    def notify_periodically() -> None:
        while not is_done.wait(_PROGRESS_INTERVAL_S):  # Each repetition is a sign of progress.
            # "Seed" is the bootstrap snapshot. The replicas ignore this once any run has claimed the archive after
            # manifest ``after_manifest``, because the clients' leases may expire from then on.
            notify_replicas(plan, "expect_seed", after_manifest)

    threading.Thread(target=notify_periodically, name="concoord-progress", daemon=True).start()
    try:
        yield
    finally:
        is_done.set()


def claim(plan: Plan, previous: Manifest | None, state: Restored | None, reports: Iterable[MemberReport]) -> None:
    """Make the run the owner of its archive, before it serves. Idempotent, and any process may call it.

    The run starts from ``state``. If that is None, a run that already has a view (a Paxos membership) is restarting
    from the nodes' disks, and any other run starts empty. ``reports`` has the members' addresses, for the manifest.

    Raises ClaimLost if another run has written the manifest after ``previous``, so that ``state`` is stale (Rule A3).
    """
    chain = chain_of(plan)
    run = run_info(plan.boot(Role.REPLICA, 0))
    snapshot = b"" if state is None else state.snapshot
    # An earlier release cannot read what this one writes, so keep its last snapshot for a rollback (Rule A11).
    if previous is not None and previous.snapshot is not None and is_older(previous.owner.release, RELEASE):
        record_rollback_backup(plan, chain.preserve(previous.snapshot, ROLLBACK_BACKUP))
    is_restart = state is None and gcs.find_view(plan) is not None
    if not chain.claim(run, previous, contacts(reports), snapshot, is_restart=is_restart):
        raise ClaimLost(f"Another cluster has written to {chain} while {plan.name!r} was starting here. Try again.")
