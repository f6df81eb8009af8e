"""The state machine by which clusters decide who owns an archive. ``handover.controller`` performs its steps.

Several Ray clusters may share an ensemble's archive, a chain of numbered **manifests** in object storage. One cluster's
**run** (its ensemble from one start to its stop) is the **owner**, which serves calls, from its **claim** manifest to
its **release** manifest. Any other cluster is a **client** that calls the owner, or a **guest** that also has members
ready to take over. A cluster is **drained** when it is about to end. **Holders** are processes that hold locks or the
like. A cluster's **ownership state** belongs to its current run, and only moves forward::

    CLIENT        GUEST ──▶ CLAIMING ──▶ OWNER ──▶ RELEASING

Every other change is a ``Begin``: the run is replaced by a new run. That is how a cluster starts, recovers,
replaces an owner that has vanished, and stays on as a client after it has handed over. Its processes keep their
sessions if the new run has the same ensemble id and secret.

A user's ``init``, ``take_over`` or ``shutdown`` only changes the cluster's desired state, and waits. A cluster **may
own** the archive unless it is drained, or its user wants only to ``CALL`` the owner or to ``LEAVE`` (shut down).

An owner is **silent** if the last manifest (``seen.last``) has not changed for a timeout. A release may **reserve** the
archive for a named successor for a time. Clients need a run's ensemble id and **secret** to call it. A run's fencing
tokens count up from its **generation**. The step ``End`` removes the cluster's run, or refuses to begin one. The local
run's leader writes the manifests; its **writing** is ``OVER`` once it is released or deposed, with all state uploaded.

``next_step`` is a pure function of the cluster's stored ``OwnershipRecord`` and of the ``Facts`` that it observes. So a
process that crashes between two steps, or during a step, resumes by calling it again. The facts may be stale, which
is harmless because a claim is a put-if-absent (Rule A3). ``tests/storage/archive/test_ownership.py`` searches all
states of three clusters for a breach of these rules:

- S1. A claim follows a release, or a manifest whose owner has been silent and does not answer. Only a recovery may
  depose a live run, and only its own cluster's.
- S2. Each claim has a higher generation than the one before.
- S3. The ensemble keeps its id, and so its sessions, only if the next run has every call that was acknowledged.
- S4. Members that have served are removed only when their state is in the bucket.
- S5. A cluster that may not own the archive never claims it.
- S6. A cluster that has been a guest retains old states at least as long as the previous owner.
- S7. The clients of a cluster keep their ensemble id and secret through every hand-over between clusters that it knows.
- S8. Once nothing fails any more, one cluster owns the archive if any may. The other clusters call its members, and
  those that may take over submit join requests.
- S9. A cluster whose processes may hold anything does not end while another cluster serves their sessions, or while
  the archive is reserved for one that will.
- S10. Only a shutdown revokes a cluster's right to take over. A failed ``take_over`` withdraws its request.
- S11. ``init`` returns only in a cluster that serves or calls an owner, and ``take_over`` only in one that serves.
- S12. A drain returns only when the cluster cannot own the archive any more.
"""

from __future__ import annotations

import enum
from typing import Protocol

import msgspec
from msgspec.structs import replace

from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.version_compatibility import RELEASE, is_older
from concoord_ray.storage.archive.manifest import Contact, Manifest, ManifestKind, RunInfo, Successor


class OwnershipState(str, enum.Enum):
    """A run's relation to its archive."""

    #: It has no members. Its clients call those of another cluster.
    CLIENT = "client"
    #: The same, but it has members, which wait for a first view.
    GUEST = "guest"
    #: Its members are being given their state. Then it writes its claim, and decides their first view.
    CLAIMING = "claiming"
    OWNER = "owner"
    #: It stops serving as soon as it can, and writes its final state and its release.
    RELEASING = "releasing"


class DesiredState(str, enum.Enum):
    """The state that a cluster's user has asked for."""

    #: ``init(takeover=False)``
    CALL = "call"
    #: ``init()``: own the archive whenever no other cluster does.
    STAND_BY = "stand by"
    #: ``take_over()``. It becomes ``STAND_BY`` once it is fulfilled.
    OWN = "own"
    #: ``recover()``. It too becomes ``STAND_BY``.
    RECOVER = "recover"
    #: ``shutdown()``
    LEAVE = "leave"


class Source(str, enum.Enum):
    """The origin of a claiming run's state."""

    NOTHING = "nothing"
    DISKS = "disks"
    ARCHIVE = "archive"
    #: The process that has called ``recover`` has it.
    RECOVERY = "recovery"


class Secret(enum.Enum):
    """The origin of a new run's secret."""

    #: Inherited from the replaced run, so the cluster's clients continue. For ``Source.DISKS``, from the disks.
    KEPT = enum.auto()
    #: From the archive's owner (``archive.join_requests``).
    ASKED = enum.auto()
    NEW = enum.auto()


class Reason(str, enum.Enum):
    """The reason why a cluster waits."""

    #: The steady state: this cluster serves, or calls the cluster that does.
    SETTLED = "settled"
    #: The last owner's members do not answer, and it is not yet known to be silent.
    SILENCE = "silence"
    #: The archive was released to another cluster, which has not claimed it yet.
    SUCCESSOR = "successor"
    #: No cluster owns the archive, and this one may not.
    VACANCY = "vacancy"
    #: This run's leader has to bring the archive up to date first.
    WRITER = "writer"
    #: Some process still holds a lock, a permit or a job.
    HOLDERS = "holders"


class EndReason(enum.Enum):
    """The reason why a cluster ends its run, or refuses to begin one."""

    SHUTDOWN = enum.auto()
    #: Another cluster runs the ensemble, and this one can neither call it nor replace it.
    OTHER_OWNER = enum.auto()
    #: The cluster has no run yet, and is being drained.
    DRAINED = enum.auto()
    #: A recovery has begun, and can no longer claim the archive.
    RECOVERY_FAILED = enum.auto()


class Writing(enum.Enum):
    """Whether the local run's leader is writing to the archive."""

    WORKING = enum.auto()
    #: There is no leader, or it cannot write, or it is busy with a release.
    BLOCKED = enum.auto()
    #: The run was released or fenced, and all its state is in the bucket.
    OVER = enum.auto()


class RemoteOwner(msgspec.Struct, frozen=True):
    """The run in another cluster whose members serve this cluster's clients."""

    run_id: str
    registries: tuple[Contact, ...]

    @classmethod
    def of(cls, run_id: str, members: tuple[Contact, ...]) -> RemoteOwner:
        """Return the owner that has these members."""
        return cls(run_id, tuple(sorted(contact for contact in members if contact.member.role is Role.REGISTRY)))


class OwnershipRecord(msgspec.Struct, frozen=True):
    """A cluster's stored record of its ownership state and desired state."""

    #: The id of its first run, by which other clusters know it.
    cluster: str
    desired: DesiredState
    #: Its current run. Both are None before the first.
    state: OwnershipState | None = None
    run: RunInfo | None = None
    remote_owner: RemoteOwner | None = None
    #: Where the state of a claiming run comes from, and the number of the manifest that its claim follows. That number
    #: is 0 if the archive was empty.
    source: Source = Source.ARCHIVE
    after_manifest: int = 0
    #: In a recovery, the id of this cluster's run that is replaced.
    deposed: str = ""
    #: The cluster to which it releases the archive.
    successor: Successor | None = None

    @property
    def is_outside(self) -> bool:
        """Whether the cluster is a client or a guest."""
        return self.state in (OwnershipState.CLIENT, OwnershipState.GUEST)

    @property
    def is_owner(self) -> bool:
        """Whether the cluster's members serve, and have not been told to release the archive."""
        return self.state is OwnershipState.OWNER

    @property
    def is_claiming(self) -> bool:
        """Whether the cluster's members are about to serve."""
        return self.state is OwnershipState.CLAIMING

    @property
    def has_members(self) -> bool:
        """Whether the cluster has local members, which serve or wait."""
        return self.state is not OwnershipState.CLIENT

    @property
    def has_left(self) -> bool:
        """Whether the cluster only has to remove its run. An ``End`` records this first, in case it is interrupted."""
        return self.is_outside and self.desired is DesiredState.LEAVE

    def is_leaving(self, waits_for: str) -> bool:
        """Return whether a shutdown is in progress, and is not merely waiting for the cluster's holders."""
        return self.desired is DesiredState.LEAVE and waits_for != Reason.HOLDERS

    def as_owner(self) -> OwnershipRecord:
        """Return the record of this claiming run once it has begun to serve."""
        desired = DesiredState.STAND_BY if self.desired in (DesiredState.OWN, DesiredState.RECOVER) else self.desired
        return OwnershipRecord(self.cluster, desired, OwnershipState.OWNER, self.run)


class Facts(Protocol):
    """The facts that a cluster can observe. Most cost a request, so ``next_step`` reads only those that it needs."""

    @property
    def last(self) -> Manifest | None:
        """The last manifest, None if the archive is empty."""

    @property
    def is_silent(self) -> bool:
        """Whether this cluster has seen no manifest after ``last`` for its owner's ``archive_takeover_s``."""

    @property
    def owner_answers(self) -> bool:
        """Whether any member that ``last`` names listens."""

    @property
    def successor_is_busy(self) -> bool:
        """Whether the successor that ``last`` names may still be loading a large state, since its members answer."""

    @property
    def can_call_owner(self) -> bool:
        """Whether the owner of ``last`` has the same versions of the protocol and of Python as this cluster."""

    @property
    def has_disks(self) -> bool:
        """Whether this cluster's disks can restart the run of ``last``, with at least the slots of the archive."""

    @property
    def is_drained(self) -> bool:
        """Whether this cluster is about to end."""

    @property
    def writing(self) -> Writing:
        """The report of this cluster's leader."""

    @property
    def has_asked(self) -> bool:
        """Whether this cluster has asked for a hand-over, and has not withdrawn that request."""

    @property
    def asked_by(self) -> Successor | None:
        """The cluster that has asked this run to hand over, unless its members are gone."""

    @property
    def ready_guest(self) -> Successor | None:
        """A guest of this run whose members answer."""

    @property
    def delays_drain(self) -> bool:
        """Whether anything is held, and the drain's timeout has not passed."""

    @property
    def holds_here(self) -> bool:
        """Whether a process of this cluster may hold anything."""


class Wait(msgspec.Struct, frozen=True):
    """Change nothing, and observe again."""

    reason: Reason
    #: Whether the cluster meanwhile submits a join request, which lists its waiting members as the owner's successors.
    offers: bool = False


class Begin(msgspec.Struct, frozen=True):
    """Replace the cluster's run, if it has one, by a new run, and remove the old run's members."""

    state: OwnershipState
    #: The new run's ensemble id; empty for a new id.
    ensemble: str
    secret: Secret
    #: Its generation is above this one, which is -1 if there is none to follow.
    above_generation: int = -1
    #: The minimum for its ``archive_retention_s``.
    least_retention_s: float = 0.0
    source: Source = Source.ARCHIVE

    @property
    def has_members(self) -> bool:
        """Whether the new run has local members."""
        return self.state is not OwnershipState.CLIENT

    @property
    def needs_manifest(self) -> bool:
        """Whether the step uses the last manifest. A cluster that only removes its members needs no bucket."""
        return self.has_members or self.secret is not Secret.KEPT


class Follow(msgspec.Struct, frozen=True):
    """Point the cluster's clients at the members of ``owner``."""

    owner: RemoteOwner


class AskForHandOver(msgspec.Struct, frozen=True):
    """Ask the owner to release the archive to this cluster."""


class WithdrawRequest(msgspec.Struct, frozen=True):
    """Withdraw this cluster's request for a hand-over."""


class ClaimAfter(msgspec.Struct, frozen=True):
    """Give the members their state, write the claim after this manifest, and begin to serve."""

    after_manifest: int
    #: Whether an earlier attempt has written the claim already.
    is_written: bool = False


class Release(msgspec.Struct, frozen=True):
    """Have the members stop serving, and write the release."""

    successor: Successor | None


class End(msgspec.Struct, frozen=True):
    """Remove the cluster's run, and notify its clients. A cluster without a run refuses to begin one."""

    reason: EndReason = EndReason.SHUTDOWN


Step = Wait | Begin | Follow | AskForHandOver | WithdrawRequest | ClaimAfter | Release | End


def next_step(record: OwnershipRecord, seen: Facts) -> Step:
    """Return what the cluster does next."""
    if record.is_owner:
        return _as_owner(record, seen)
    if record.state is OwnershipState.RELEASING:
        return _while_releasing(record, seen)
    if record.is_claiming:
        return _while_claiming(record, seen)
    if record.desired is DesiredState.RECOVER:
        return _before_recovery(record, seen)
    return _from_outside(record, seen)


# How the record changes, and what it means for users' calls.


def record_before_step(record: OwnershipRecord, step: Follow | ClaimAfter | Release | End) -> OwnershipRecord:
    """Return the record that a cluster stores before it takes a step."""
    if isinstance(step, End):
        return replace(record, desired=DesiredState.LEAVE)
    if isinstance(step, Follow):
        return replace(record, remote_owner=step.owner)
    if isinstance(step, ClaimAfter):
        return replace(record, state=OwnershipState.CLAIMING, remote_owner=None, after_manifest=step.after_manifest)
    return replace(record, state=OwnershipState.RELEASING, successor=step.successor)


def record_of_new_run(record: OwnershipRecord, step: Begin, run: RunInfo, last: Manifest | None) -> OwnershipRecord:
    """Return the record of ``run``, which the cluster begins by this step."""
    new = OwnershipRecord(record.cluster, record.desired, state=step.state, run=run)
    if step.state is OwnershipState.CLAIMING:
        return replace(
            new, source=step.source, after_manifest=0 if last is None else last.number, deposed=record.deposed
        )
    if last is not None and step.secret is Secret.ASKED:
        return replace(new, remote_owner=RemoteOwner.of(last.owner.run_id, last.members))
    return replace(new, remote_owner=record.remote_owner)


def owner_to_join(record: OwnershipRecord, step: Step, seen: Facts) -> str:
    """Return the id of the run whose guest the cluster is going to be because of this step; empty if there is none."""
    if isinstance(step, Begin) and step.state is OwnershipState.GUEST and seen.last is not None:
        return seen.last.owner.run_id
    if isinstance(step, Release) and step.successor and record.is_owner and _may_own(record, seen):
        return step.successor.run_id
    return ""


def desired_after_request(record: OwnershipRecord, waits_for: str, desired: DesiredState | None) -> DesiredState:
    """Return the desired state after a user's request. None is an ``init`` that does not mention ``takeover``."""
    if desired is DesiredState.LEAVE:
        return desired
    if record.desired is DesiredState.LEAVE and not record.is_leaving(waits_for):  # It has only stayed for its holders.
        return desired or DesiredState.STAND_BY
    if desired is DesiredState.OWN and record.desired in (DesiredState.CALL, DesiredState.STAND_BY):
        return record.desired if record.is_owner else desired
    if desired is DesiredState.STAND_BY and record.desired is DesiredState.CALL:
        return desired
    return record.desired


def desired_after_failure(record: OwnershipRecord, desired: DesiredState | None, earlier: DesiredState) -> DesiredState:
    """Return the desired state after a request has failed. ``earlier`` is the desired state before that request.

    A failed ``take_over`` must not take effect later. A shutdown can be rolled back until the release begins.
    """
    if record.desired is desired is DesiredState.OWN:
        return DesiredState.CALL if earlier is DesiredState.CALL and record.is_outside else DesiredState.STAND_BY
    if record.desired is desired is DesiredState.LEAVE and record.is_owner:
        return replace(record, desired=earlier).as_owner().desired  # The cluster may have taken over meanwhile.
    return record.desired


def is_fulfilled(record: OwnershipRecord, waits_for: str, desired: DesiredState | None) -> bool:
    """Return whether an ``init`` or a ``take_over`` with this desired state may return."""
    return record.is_owner or (waits_for == Reason.SETTLED and desired is not DesiredState.OWN)


def is_unattended(record: OwnershipRecord, *, has_controller: bool) -> bool:
    """Return whether only users' processes act for a run. It has not served, so a shutdown removes it at once."""
    return record.is_claiming and not has_controller


def may_finish_claim(record: OwnershipRecord, *, has_view: bool) -> bool:
    """Return whether any process can finish an unattended start, because its members need no more state."""
    return has_view or record.source is Source.NOTHING


def holds_up_drain(record: OwnershipRecord, *, is_drained: bool) -> bool:
    """Return whether a drain has to wait, because the cluster is releasing the archive or still has members."""
    return record.state is OwnershipState.RELEASING or (is_drained and record.has_members)


# The decisions of ``next_step``.


def _may_own(record: OwnershipRecord, seen: Facts) -> bool:
    return record.desired not in (DesiredState.CALL, DesiredState.LEAVE) and not seen.is_drained


def _as_client(record: OwnershipRecord) -> Begin:
    """Return the step that removes the cluster's members. Its clients continue, with the same id and secret."""
    assert record.run is not None
    return Begin(OwnershipState.CLIENT, record.run.ensemble, Secret.KEPT)


def _shares_clients(record: OwnershipRecord, other: RunInfo) -> bool:
    """Return whether this cluster's clients can call the other run, since it has their ensemble id and secret."""
    return record.run is not None and (record.run.ensemble, record.run.secret_id) == (other.ensemble, other.secret_id)


def _is_ready_guest(record: OwnershipRecord, owner: RunInfo) -> bool:
    """Return whether the cluster has waiting members whose settings let them serve after ``owner``."""
    run = record.run
    if run is None or record.state is not OwnershipState.GUEST:
        return False
    return run.ensemble == owner.ensemble and run.generation > owner.generation and run.retention_s >= owner.retention_s


def _is_reserved(record: OwnershipRecord, seen: Facts, release: Manifest) -> bool:
    """Return whether a released archive is still reserved for another cluster."""
    is_for_other = release.successor is not None and release.successor.cluster != record.cluster
    return is_for_other and (not seen.is_silent or seen.successor_is_busy)


def _await_successor(record: OwnershipRecord, release: Manifest) -> Follow | Wait:
    """Connect the clients to the successor's members early, so that they are served as soon as it has a leader."""
    successor = release.successor
    if successor is not None and successor.run_id and _shares_clients(record, release.owner):
        return _redirect(record, successor.run_id, successor.members) or Wait(Reason.SUCCESSOR)
    return Wait(Reason.SUCCESSOR)


def _redirect(record: OwnershipRecord, run_id: str, members: tuple[Contact, ...]) -> Follow | None:
    """Return the step that points the clients at these members, or None if the clients already know them."""
    owner = RemoteOwner.of(run_id, members)
    known = record.remote_owner
    is_known = known is not None and known.run_id == run_id and owner.registries in ((), known.registries)
    return None if is_known else Follow(owner)


def _is_from_local_run(record: OwnershipRecord, manifest: Manifest | None) -> bool:
    return manifest is not None and record.run is not None and manifest.owner.run_id == record.run.run_id


def _as_owner(record: OwnershipRecord, seen: Facts) -> Step:
    """Choose the owner's next step: keep serving, or release the archive for a hand-over, drain or shutdown."""
    if seen.writing is Writing.OVER:  # The run was released or deposed, and its state is in the bucket.
        return _as_client(record)  # Remove the members, and stay on as a client.
    if seen.writing is Writing.BLOCKED:  # The leader cannot write now, so a release would only stop the calls.
        return Wait(Reason.WRITER)
    if seen.asked_by is not None:  # Another cluster has requested a hand-over.
        return Release(seen.asked_by)
    if _may_own(record, seen):
        return Wait(Reason.SETTLED)
    # Drained or shutting down. If no guest is ready to serve the holders' sessions, a drain lets them finish first, up
    # to a timeout.
    if seen.ready_guest is None and record.desired is not DesiredState.LEAVE and seen.delays_drain:
        return Wait(Reason.HOLDERS)
    return Release(seen.ready_guest)


def _while_releasing(record: OwnershipRecord, seen: Facts) -> Step:
    """Choose the next step during a release. The members stay until their state is in the bucket (Rule S4)."""
    last = seen.last
    if last is not None:
        if not _is_from_local_run(record, last):  # Another run has claimed the archive.
            if _shares_clients(record, last.owner) and (step := _redirect(record, last.owner.run_id, last.members)):
                return step  # Point the local clients at the new owner first.
        elif last.kind is ManifestKind.RELEASE:  # This run's release is written.
            # Stay until a named successor has claimed the archive, or its reservation ends. Then remove the members.
            return _await_successor(record, last) if _is_reserved(record, seen, last) else _as_client(record)
        else:
            # Repeat the idempotent step even if writing is over: the release came after ``last`` was read, and may name
            # a successor that the next iteration has to see.
            return Release(record.successor)
    # Remove the members only once their leader has put all their state into the bucket.
    return _as_client(record) if seen.writing is Writing.OVER else Release(record.successor)


def _while_claiming(record: OwnershipRecord, seen: Facts) -> Step:
    """Choose the next step of a cluster that has started to claim, and may have been interrupted or overtaken since."""
    last = seen.last
    if _is_from_local_run(record, last):
        return ClaimAfter(record.after_manifest, is_written=True)
    number = 0 if last is None else last.number
    is_vacant = number == record.after_manifest or (last is not None and last.owner.run_id == record.deposed)
    if is_vacant and _may_own(record, seen):
        return ClaimAfter(number)
    return End(EndReason.RECOVERY_FAILED) if record.desired is DesiredState.RECOVER else _as_client(record)


def _before_recovery(record: OwnershipRecord, seen: Facts) -> Step:
    """Choose the next step of a ``recover()`` that has no run yet: claim the archive, wait, or refuse.

    A recovery may depose a live run only of its own cluster (Rule S1).
    """
    if seen.is_drained:
        return End(EndReason.DRAINED)
    last = seen.last
    if last is not None and last.kind is ManifestKind.RELEASE:
        if _is_reserved(record, seen, last):
            return Wait(Reason.SUCCESSOR)
    elif last is not None and last.owner.run_id != record.deposed:  # ``deposed``: the local run to be replaced.
        if seen.owner_answers:
            return End(EndReason.OTHER_OWNER)
        if not seen.is_silent:  # It does not answer, but may still be alive and writing.
            return Wait(Reason.SILENCE)
    generation = last.owner.generation if last else 0
    # A new ensemble id ("") and secret end all sessions: the recovered state may miss acknowledged calls (Rule S3).
    return Begin(OwnershipState.CLAIMING, "", Secret.NEW, above_generation=generation, source=Source.RECOVERY)


def _from_outside(record: OwnershipRecord, seen: Facts) -> Step:
    """Choose the next step of a non-owner: a client, a guest, or a cluster that has no run yet."""
    if record.is_outside and record.desired is not DesiredState.OWN and seen.has_asked:
        return WithdrawRequest()  # No ``take_over`` wants the requested hand-over any more (Rule S10).
    if record.desired is DesiredState.LEAVE and record.remote_owner is not None and not seen.holds_here:
        return End()  # No local process holds anything, so the shutdown need not wait (Rule S9).
    if record.state is OwnershipState.GUEST and not _may_own(record, seen):
        return _as_client(record)  # Remove its waiting members, which must not take over (Rule S5).
    last = seen.last
    # An owner is gone only if it neither writes nor answers. Either alone may be a fault of the network (Rule S1).
    if last is None or last.kind is ManifestKind.RELEASE or (seen.is_silent and not seen.owner_answers):
        return _without_owner(record, seen)
    return _beside_owner(record, seen, last)


def _without_owner(record: OwnershipRecord, seen: Facts) -> Step:
    """Choose the next step if the archive is empty or released, or its owner is gone: claim it, if that is allowed."""
    last = seen.last
    if last is not None and last.kind is ManifestKind.RELEASE and _is_reserved(record, seen, last):
        return _await_successor(record, last)  # Wait for the cluster for which the archive is reserved.
    if record.desired is DesiredState.LEAVE:
        return End()  # No cluster serves its sessions, so it need not wait for holders (Rule S9).
    if not _may_own(record, seen):  # Wait for another cluster's claim. A drained cluster begins no first run.
        return Wait(Reason.VACANCY) if record.run or record.desired is DesiredState.CALL else End(EndReason.DRAINED)
    if last is None:
        return _take_empty(record, seen)
    return _take_released(record, last) if last.kind is ManifestKind.RELEASE else _take_abandoned(record, seen, last)


def _take_empty(record: OwnershipRecord, seen: Facts) -> Step:
    if record.run is not None:  # If an archive is deleted under a guest, its owner rewrites it.
        return Wait(Reason.SILENCE)
    if seen.has_disks:
        return Begin(OwnershipState.CLAIMING, "", Secret.KEPT, above_generation=0, source=Source.DISKS)
    return Begin(OwnershipState.CLAIMING, "", Secret.NEW, source=Source.NOTHING)


def _take_released(record: OwnershipRecord, release: Manifest) -> Step:
    """Succeed an owner that has shut down cleanly. No call is missing, so the ensemble keeps its id (Rule S3)."""
    owner = release.owner
    if _is_ready_guest(record, owner):
        return ClaimAfter(release.number)
    secret = Secret.KEPT if record.run is not None and record.run.ensemble == owner.ensemble else Secret.NEW
    return _begin_claiming(record, owner, owner.ensemble, secret)


def _take_abandoned(record: OwnershipRecord, seen: Facts, last: Manifest) -> Step:
    """Succeed an owner that has vanished. The archive may be missing its last calls, which its disks would have."""
    if record.run is None and seen.has_disks:
        generation = last.owner.generation
        return Begin(OwnershipState.CLAIMING, "", Secret.KEPT, above_generation=generation, source=Source.DISKS)
    return _begin_claiming(record, last.owner, "", Secret.NEW)  # A new id ends all sessions (Rule S3).


def _begin_claiming(record: OwnershipRecord, owner: RunInfo, ensemble: str, secret: Secret) -> Begin:
    """Return the step that starts from the archive. An ex-guest retains old states as long as ``owner`` (Rule S6)."""
    retention_s = 0.0 if record.run is None else owner.retention_s
    return Begin(
        OwnershipState.CLAIMING, ensemble, secret, above_generation=owner.generation, least_retention_s=retention_s
    )


def _beside_owner(record: OwnershipRecord, seen: Facts, last: Manifest) -> Step:
    """Choose the next step while another cluster's run owns the archive and may be alive.

    Join the owner and point the local clients at it. If this cluster may take over, also keep guest members ready, and
    request a hand-over if the user has called ``take_over``.
    """
    owner = last.owner
    # An earlier version of this package (``RELEASE``) could not read what the owner writes (Rule A11).
    may_succeed = _may_own(record, seen) and not is_older(RELEASE, owner.release)
    state = OwnershipState.GUEST if may_succeed else OwnershipState.CLIENT
    if not _shares_clients(record, owner):  # The local clients lack the owner's ensemble id or secret.
        return _join(record, seen, owner, state)
    if step := _redirect(record, owner.run_id, last.members):
        return step
    if record.desired is DesiredState.LEAVE:  # A shutdown gets here only while local holders remain (Rule S9).
        return Wait(Reason.HOLDERS)
    if may_succeed and not _is_ready_guest(record, owner):
        return _begin_beside(owner, state, Secret.KEPT)  # Start members whose settings let them succeed this owner.
    if may_succeed and record.desired is DesiredState.OWN:
        return AskForHandOver()
    return Wait(Reason.SETTLED, offers=may_succeed)  # With ``offers``, it tells the owner that its members are ready.


def _join(record: OwnershipRecord, seen: Facts, owner: RunInfo, state: OwnershipState) -> Step:
    """Choose the next step of a cluster without the owner's secret, to join as ``state``: a guest or a client."""
    if record.desired is DesiredState.LEAVE:
        return End()  # The owner does not serve this cluster's sessions, so no holder has to be waited for.
    if not seen.owner_answers:  # Wait until it answers, or has been silent for long enough to be replaced.
        return Wait(Reason.SILENCE)
    if seen.can_call_owner:
        return _begin_beside(owner, state, Secret.ASKED)  # Begin a run with the secret, requested from the owner.
    # The versions differ, so this cluster's clients cannot call the owner. It can only take over.
    wants_hand_over = state is OwnershipState.GUEST and record.desired is DesiredState.OWN
    if not (wants_hand_over and owner.can_hand_over):  # An owner of too old a version cannot hand over.
        return End(EndReason.OTHER_OWNER)
    if not _is_ready_guest(record, owner):  # Start members first, to be able to claim within the reservation.
        return _begin_beside(owner, state, Secret.NEW)
    return AskForHandOver()


def _begin_beside(owner: RunInfo, state: OwnershipState, secret: Secret) -> Begin:
    """Return the step that begins a guest or a client, with the settings that a successor of ``owner`` needs."""
    return Begin(state, owner.ensemble, secret, above_generation=owner.generation, least_retention_s=owner.retention_s)
