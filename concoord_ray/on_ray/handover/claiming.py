"""Claim an archive for a run, and find out whether its last owner still runs."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import as_completed

from concoord_ray.errors import ConfigurationError
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.on_ray.cluster.archive_requests import chain_of, tell_replicas
from concoord_ray.on_ray.cluster.initial_snapshot import Restored, check_kept_calls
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

#: The name of the file with an earlier release's last snapshot.
WAY_BACK = f"before-{RELEASE}.backup"
_PROGRESS_INTERVAL_S = 0.5
_PROBE_TIMEOUT_S = 3.0
_PROBES_AT_ONCE = 32


class ClaimLost(ConfigurationError):
    """Another run has written to the archive while this one was starting. Nothing was changed."""


def members_answer(members: Iterable[Contact], ensemble: str) -> bool:
    """Return whether any of these members of an ensemble still listens."""
    pool = ThreadPool(_PROBES_AT_ONCE, "concoord-probe")
    try:
        probes = [
            pool.submit(is_member, Address(host, port), member, ensemble, _PROBE_TIMEOUT_S)
            for member, host, port in members
        ]
        return any(probe.result() for probe in as_completed(probes))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)  # One answer is enough.


def download_state(plan: Plan, chain: Chain, last: Manifest) -> SavedState:
    """Return the state with which a run goes on after ``last``. Raises OtherVersion if this release cannot.

    An earlier release's last snapshot is copied first, since that release cannot read what follows (Rule A11).
    """
    saved = chain.state(last).without_older_log(f"The state in the archive {chain}")
    if last.successor is None:  # A hand-over cannot be taken back, and ``resume`` refuses such calls.
        check_kept_calls(saved, f"the archive {chain}")
    if last.snapshot is not None and is_older(last.owner.release, RELEASE):
        record_way_back(plan, chain.keep(last.snapshot, WAY_BACK))
    return saved


def log_start(plan: Plan, last: Manifest, state: Restored) -> None:
    """Log where a run continues from the archive, whether calls may be lost, and which data on disk it ignores."""
    chain = chain_of(plan)
    if last.kind is ManifestKind.RELEASE:
        logger.info("%r continues from %s, at %s", plan.name, chain, state.end)
    else:
        logger.warning(
            "%r continues from %s, whose last owner did not shut down gracefully. The state ends at %s, and has every "
            "call acknowledged before %s; later calls may be missing. All processes' locks and permits are released, "
            "and new fencing tokens are higher than all earlier tokens.",
            *(plan.name, chain, state.end, time_text(last.as_of_ns)),
        )
    if others := [directory for directory in plan.replaced if directory.partition(".")[0] != plan.ensemble]:
        text = (
            "the archive takes precedence over these data in %s/%s, and deleting them loses whatever only they have: %s"
        )
        logger.warning(text, plan.config.storage, plan.name, ", ".join(others))


def record_way_back(plan: Plan, place: str) -> None:
    """Tell operators where the earlier release's last snapshot is kept."""
    text = (
        f"The last snapshot before {RELEASE} is kept in {place}. To go back, give it to the old release's recover(), "
        f"which loses all calls since the update."
    )
    gcs.set_way_back(plan, text)
    logger.warning("%s", text)


@contextlib.contextmanager
def callers_waiting(plan: Plan, after_manifest: int) -> Iterator[None]:
    """Have the run's replicas tell clients to keep waiting, while the block gives them their state."""
    is_done = threading.Event()

    def keep_telling() -> None:
        while not is_done.wait(_PROGRESS_INTERVAL_S):
            tell_replicas(plan, "expect_seed", after_manifest)

    threading.Thread(target=keep_telling, name="concoord-progress", daemon=True).start()
    try:
        yield
    finally:
        is_done.set()


def claim(plan: Plan, previous: Manifest | None, state: Restored | None, reports: Iterable[MemberReport]) -> None:
    """Make the run the owner of its archive, before it serves. Safe to repeat, from any process.

    The run begins with ``state``. If ``state`` is None, a run that has a first view continues from the nodes' disks,
    and any other run begins empty.

    Raises ClaimLost if another run has written the manifest after ``previous``, whose state is then stale (Rule A3).
    """
    chain = chain_of(plan)
    run = run_info(plan.boot(Role.REPLICA, 0))
    seed = b"" if state is None else state.seed
    is_restart = state is None and gcs.find_view(plan) is not None
    if not chain.claim(run, previous, contacts(reports), seed, is_restart=is_restart):
        raise ClaimLost(f"Another cluster has written to {chain} while {plan.name!r} was starting here. Try again.")
