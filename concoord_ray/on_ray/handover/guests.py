"""The messages between the cluster that owns an archive and its **guests**, the standby clusters that may take over.

A guest asks for the ensemble's secret, sends a **join request** that lists its waiting members, and may ask for a
hand-over. Each message names the owner's run, and goes through the archive's bucket, in the formats of
``archive.join_requests``. This module decides when to write and when to read. It imports that module lazily, since its
ciphers would slow every start.
"""

from __future__ import annotations

import contextlib
import logging
import time
from typing import TYPE_CHECKING, NamedTuple

from concoord_ray.errors import ArchiveUnavailable
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.on_ray.cluster import archive_requests, members
from concoord_ray.on_ray.cluster.initial_snapshot import open_snapshot
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.handover import claiming
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.roles.persistence.archiver import contacts
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import Manifest, ManifestKind, Successor
from concoord_ray.storage.archive.ownership import (
    Begin,
)

if TYPE_CHECKING:
    from concoord_ray.storage.archive.join_requests import JoinHandler

logger = logging.getLogger(__name__)

#: How long a cluster waits for the owner's secret.
_ANSWER_TIMEOUT_S = 30.0
#: The same if the owner uses another URL for the archive, which suggests that this archive is only a copy.
_COPY_TIMEOUT_S = 10.0
_ANSWER_POLL_S = 0.25
#: How often a cluster repeats a request, since another cluster's request may have replaced it.
_ASK_AGAIN_S = 5.0
#: How often a guest rewrites its join request, since its members' addresses may change.
_JOIN_INTERVAL_S = 15.0
#: How long a join request waits for members that start for the first time, and for members that have run before.
_START_TIMEOUT_S = 30.0
_RESTART_TIMEOUT_S = 2.0
#: How often the owner reads the requests.
_READ_INTERVAL_S = 2.0


# The guest's side.


def ask_for_secret(chain: Chain, url: str, manifest: Manifest, step: Begin) -> bytes:
    """Ask a manifest's owner for the ensemble's secret, which a guest needs to call it, and poll for the reply.

    Return ``b""`` if the owner does not reply soon, or is no longer the owner. ``url`` is this cluster's ``archive=``.
    """
    from concoord_ray.storage.archive.join_requests import SecretRequest  # noqa: PLC0415

    owner = manifest.owner
    request = SecretRequest(chain.bucket, owner.run_id)
    # If the owner uses another URL, this archive may be a copy that the owner never reads, so give up sooner.
    until_s = time.monotonic() + (_COPY_TIMEOUT_S if owner.has_other_url(url) else _ANSWER_TIMEOUT_S)
    has_asked = False
    ask_at_s = 0.0
    while (secret := request.secret()) is None:
        if time.monotonic() >= ask_at_s:  # Repeat the request, since another cluster's request may overwrite it.
            is_late = time.monotonic() > until_s
            if has_asked and (is_late or not claiming.members_answer(manifest.members, owner.ensemble)):
                return b""
            request.ask()
            has_asked = True
            ask_at_s = time.monotonic() + _ASK_AGAIN_S
        manifest = chain.after(manifest)  # Advance to the newest manifest.
        if manifest.kind is ManifestKind.RELEASE or manifest.owner != owner:
            return b""
        time.sleep(_ANSWER_POLL_S)
    more = "It takes over when that cluster ends; with init(takeover=False) or CONCOORD_TAKEOVER=0 it would only call."
    logger.warning(
        "this cluster joins the ensemble of %s (%s) as a %s. It runs on %s, in the cluster whose head is %s. %s",
        *(chain, owner.ensemble, step.state.value, ", ".join(manifest.hosts), request.head),
        more if step.has_members else "It never takes over.",  # ``step`` describes the run that will join.
    )
    return secret


class _SentJoinRequest(NamedTuple):
    """A join request that this cluster has written."""

    owner_run_id: str
    guest: Successor
    renew_at_s: float


class Outbox:
    """Writes this cluster's join and hand-over requests to the owner, and rate-limits their repetition."""

    def __init__(self, chain: Chain) -> None:
        self._bucket = chain.bucket
        self._last_join: _SentJoinRequest | None = None
        #: When to repeat the request for a hand-over; None if there is no request.
        self._ask_at_s: float | None = None

    @property
    def has_asked(self) -> bool:
        """Whether this cluster has a request for a hand-over that is neither withdrawn nor fulfilled."""
        return self._ask_at_s is not None

    def announce(self, owner_run_id: str, cluster: str) -> None:
        """Notify the owner that this cluster is about to start a guest, so that a shutdown there can wait for it."""
        from concoord_ray.storage.archive.join_requests import submit_join_request  # noqa: PLC0415

        submit_join_request(self._bucket, owner_run_id, Successor(cluster))

    def publish_members(self, owner_run_id: str, plan: Plan) -> Successor:
        """Start the guest's members, and publish their addresses in a join request, unless that was done recently.

        An owner that stops can then name this guest as its successor, and direct its clients to those addresses.
        """
        from concoord_ray.storage.archive.join_requests import submit_join_request  # noqa: PLC0415

        timeout_s = _START_TIMEOUT_S
        last = self._last_join
        if last is not None and last.guest.run_id == plan.run_id:
            if last.owner_run_id == owner_run_id and time.monotonic() < last.renew_at_s:
                return last.guest
            timeout_s = _RESTART_TIMEOUT_S  # These members have run before, so wait for them only briefly.
        reports = members.await_members(plan, time.monotonic() + timeout_s)
        guest = Successor(plan.first_run_id, plan.run_id, tuple(sorted(contacts(reports))))  # Cluster, run, addresses.
        # Open an empty snapshot only to import the state machine now, and not while callers wait for the hand-over.
        open_snapshot(SavedState(plan.ensemble, b""))
        submit_join_request(self._bucket, owner_run_id, guest)
        self._last_join = _SentJoinRequest(owner_run_id, guest, renew_at_s=time.monotonic() + _JOIN_INTERVAL_S)
        return guest

    def is_request_due(self) -> bool:
        """Return whether a cluster that wants a hand-over has to write its request now."""
        return self._ask_at_s is None or time.monotonic() >= self._ask_at_s

    def ask_for_hand_over(self, owner_run_id: str, plan: Plan) -> None:
        """Publish the guest's members, and ask the owner to release the archive to them."""
        from concoord_ray.storage.archive.join_requests import ask_for_hand_over  # noqa: PLC0415

        guest = self.publish_members(owner_run_id, plan)
        ask_for_hand_over(self._bucket, owner_run_id, guest)
        self._ask_at_s = time.monotonic() + _ASK_AGAIN_S

    def withdraw_request(self) -> None:
        """Delete the request for a hand-over."""
        from concoord_ray.storage.archive.join_requests import withdraw_request  # noqa: PLC0415

        withdraw_request(self._bucket)
        self.clear_request()

    def clear_request(self) -> None:
        """Treat the hand-over request as settled. It names the last owner's run, so no later run acts on it."""
        self._ask_at_s = None


# The owner's side.


class Inbox:
    """Reads the requests of other clusters to this cluster's run, while that owns the archive."""

    def __init__(self, chain: Chain) -> None:
        self._bucket = chain.bucket
        self._handler: JoinHandler | None = None
        #: The run whose requests ``_handler`` reads.
        self._run_id = ""
        self._read_at_s = 0.0

    @property
    def asked_by(self) -> Successor | None:
        """The cluster that has asked for a hand-over, in the last request that was read."""
        return None if self._handler is None else self._handler.asked_by

    def read(self, plan: Plan) -> None:
        """Poll, at a limited rate, for a request to the owner's run. Reply if it asks for the secret."""
        from concoord_ray.storage.archive.join_requests import JoinHandler  # noqa: PLC0415

        if time.monotonic() < self._read_at_s:
            return
        if self._handler is None or self._run_id != plan.run_id:
            self._handler = JoinHandler(self._bucket, plan.run_id, plan.secret)
            self._run_id = plan.run_id
        self._read_at_s = time.monotonic() + _READ_INTERVAL_S
        # Ignore a bucket outage, which the leader reports anyway. Raising would abort the controller's step, and so
        # keep it from removing a run that has lost the archive.
        with contextlib.suppress(ArchiveUnavailable):
            if self._handler.answer():  # This also records a request for a hand-over, in ``asked_by``.
                logger.warning("%r has handed its secret to a cluster that can write to its archive", plan.name)


def is_guest_starting(plan: Plan) -> bool:
    """Return whether a cluster has announced to this run that it is starting members. Raises ArchiveUnavailable."""
    return any(not guest.members for guest in _find_guests(plan))


def find_ready_guest(plan: Plan) -> Successor | None:
    """Return a guest that has sent this run a join request, and whose members respond. Raises ArchiveUnavailable."""
    guests = _find_guests(plan)
    with ThreadPool() as threads:
        answering = threads.map(lambda guest: claiming.members_answer(guest.members, plan.ensemble), guests)
        return next((guest for guest, answers in zip(guests, answering, strict=True) if answers), None)


def _find_guests(plan: Plan) -> list[Successor]:
    from concoord_ray.storage.archive.join_requests import find_join_requests  # noqa: PLC0415

    return find_join_requests(archive_requests.chain_of(plan).bucket, plan.run_id)
