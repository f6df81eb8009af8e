"""A model of clusters around one bucket, whose every step is chosen by the shipped ``archive.ownership``.

A step is an observation and then an action, and anything may happen between the two. That stands for pauses of any
length. A cluster's own leader may also write during an observation, after the chain was read. An action may
be cut short at each of its writes, which stands for crashes and for lost answers. The members of a run are reduced to
what they do to the chain: write a manifest, write the release, be fenced, or die.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from concoord_ray.paxos.messages import Member, Role
from concoord_ray.storage.archive import ownership
from concoord_ray.storage.archive.manifest import Contact, Manifest, ManifestKind, RunInfo, Successor
from concoord_ray.storage.archive.ownership import (
    AskForHandOver,
    Begin,
    ClaimAfter,
    DesiredState,
    End,
    Follow,
    OwnershipRecord,
    OwnershipState,
    Reason,
    Release,
    Secret,
    Source,
    Step,
    Wait,
    WithdrawRequest,
    Writing,
)

CALL, STAND_BY, OWN = DesiredState.CALL, DesiredState.STAND_BY, DesiredState.OWN
SERVING = (OwnershipState.OWNER, OwnershipState.RELEASING)
REGISTRY = (Contact(Member(Role.REGISTRY, 0, 1), "host", 1),)


class Run(RunInfo, frozen=True):
    """A ``RunInfo`` that can be hashed."""

    settings: tuple[()] = ()
    keeps_s: float = 0.0

    @property
    def retention_s(self) -> float:
        return self.keeps_s


class Cluster(NamedTuple):
    #: None before ``init``, after a shutdown and after a loss.
    ownership: OwnershipRecord | None
    retention_s: float
    #: The desired state with which it has started.
    first_desired: DesiredState
    #: The step that it has chosen and not yet taken, with the manifest that it has seen.
    chosen: tuple[Step, Manifest | None] | None = None
    #: Whether no other cluster reaches its members.
    is_cut_off: bool = False
    is_drained: bool = False
    #: Whether its members have acknowledged calls that are not in the bucket, and whether they have ended.
    is_ahead: bool = False
    is_over: bool = False
    was_guest: bool = False
    #: The run whose data its disks have, as a copy of another cluster's volumes.
    disks: Run | None = None
    n_runs: int = 0


class World(NamedTuple):
    clusters: tuple[Cluster, ...]
    last: Manifest | None = None
    #: Whether ``archive_takeover_s`` has passed since ``last`` was written.
    is_silent: bool = False
    request: tuple[str, Successor] | None = None
    #: How many more faults and commands of an operator may happen.
    budget: int = 0
    #: The ensemble ids that have lost acknowledged calls.
    lossy: frozenset[str] = frozenset()
    #: Whether anything has happened after which sessions may end.
    has_failed: bool = False

    def having(self, index: int, **fields: object) -> World:
        changed = self.clusters[index]._replace(**fields)
        return self._replace(clusters=(*self.clusters[:index], changed, *self.clusters[index + 1 :]))

    def written(self, kind: ManifestKind, run: RunInfo, successor: Successor | None = None) -> World:
        number = 1 if self.last is None else self.last.number + 1
        manifest = Manifest(number, kind, run, 0, 0, 0, members=REGISTRY, successor=successor)
        return self._replace(last=manifest, is_silent=False)


class Breach(AssertionError):
    """A rule of ``archive.ownership`` does not hold."""


def check(holds: object, rule: str) -> None:
    if not holds:
        raise Breach(rule)


def run_id(cluster: Cluster) -> str:
    return cluster.ownership.run.run_id if cluster.ownership and cluster.ownership.run else ""


def has_asked(world: World, own: Cluster) -> bool:
    return bool(world.request and own.ownership and world.request[1].cluster == own.ownership.cluster)


def offer_of(record: OwnershipRecord) -> Successor:
    return Successor(record.cluster, record.run.run_id, REGISTRY) if record.run else Successor(record.cluster)


class Observation:
    """Implements ``Facts`` for one cluster of a world."""

    can_call_owner = True
    delays_drain = successor_is_busy = False  # They only delay a step, as a pause does.

    def __init__(self, world: World, own: Cluster, *, holds_here: bool = False) -> None:
        self.last, self.is_silent, self.is_drained = world.last, world.is_silent, own.is_drained
        self.holds_here = holds_here
        self.has_asked = has_asked(world, own)
        self._world, self._own = world, own

    @property
    def owner_answers(self) -> bool:
        owner = self.last and self.last.owner.run_id
        return any(run_id(each) == owner and not each.is_cut_off for each in self._world.clusters)

    @property
    def has_disks(self) -> bool:
        return bool(self._own.disks and self.last and self._own.disks.data_name == self.last.owner.data_name)

    @property
    def writing(self) -> Writing:
        return Writing.OVER if self._own.is_over else Writing.WORKING

    @property
    def asked_by(self) -> Successor | None:
        request = self._world.request
        return request[1] if request and request[0] == run_id(self._own) else None

    @property
    def ready_guest(self) -> Successor | None:
        records = (each.ownership for each in self._world.clusters if each.ownership and not each.is_cut_off)
        return next((offer_of(record) for record in records if record.state is OwnershipState.GUEST), None)


def begin(world: World, index: int, step: Begin, last: Manifest | None) -> World:
    own = world.clusters[index]
    record = own.ownership
    assert record is not None
    check(record.state not in SERVING or own.is_over, "S4: members are removed before their state is safe")
    if step.source is Source.DISKS:
        check(own.disks and last and last.kind is not ManifestKind.RELEASE, "S3: the disks lack the archive's calls")
    name, old = f"{record.cluster}{own.n_runs}", own.disks if step.source is Source.DISKS else record.run
    secret = {Secret.NEW: name, Secret.KEPT: old and old.secret_id, Secret.ASKED: last and last.owner.secret_id}
    ensemble = old.ensemble if old and step.source is Source.DISKS else step.ensemble or name
    data_name = old.data_name if old and step.source is Source.DISKS else name
    keeps_s = max(record.run.retention_s if record.run else own.retention_s, step.least_retention_s)
    identity = name, ensemble, step.above_generation + 1, data_name
    run = Run(*identity, 0, "", (), secret[step.secret] or "", keeps_s=keeps_s)
    if record.run and own.was_guest and not world.has_failed:
        check((run.ensemble, run.secret_id) == (record.run.ensemble, record.run.secret_id), "S7: sessions end")
    if step.state is OwnershipState.CLAIMING and last and step.source is not Source.RECOVERY:
        check(last.kind is ManifestKind.RELEASE or last != world.last or world.is_silent, "S1: an owner is deposed")
    was_guest = own.was_guest or step.secret is Secret.ASKED
    fields = {"is_ahead": False, "is_over": False, "was_guest": was_guest, "n_runs": own.n_runs + 1}
    world = world._replace(has_failed=world.has_failed or bool(last and step.secret is Secret.NEW and not was_guest))
    return world.having(index, ownership=ownership.record_of_new_run(record, step, run, last), **fields)


def claim(world: World, index: int, after_manifest: int) -> World | None:
    """Write the claim by put-if-absent. Return None if the chain has gone on."""
    own, last = world.clusters[index], world.last
    record = own.ownership
    assert record is not None
    assert record.run is not None
    if (0 if last is None else last.number) != after_manifest:
        return None
    check(record.desired is not DesiredState.CALL, "S5: a mere client claims")
    if last is not None:
        is_own = last.owner.run_id == record.deposed
        check(last.kind is ManifestKind.RELEASE or world.is_silent or is_own, "S1: an owner is deposed")
        check(record.run.generation > last.owner.generation, "S2: the generation does not rise")
        is_kept = (
            not own.was_guest
            or record.desired is DesiredState.RECOVER
            or record.run.retention_s >= last.owner.retention_s
        )
        check(is_kept, "S6: a guest shortens the retention")
        lacks = last.owner.ensemble in world.lossy or any(
            each.is_ahead and run_id(each) == last.owner.run_id for each in world.clusters
        )
        is_same = record.run.ensemble == last.owner.ensemble and record.source is not Source.DISKS
        check(not (is_same and lacks), "S3: sessions go on without all calls")
    return world.written(ManifestKind.CLAIM, record.run)


def act(world: World, index: int, step: Step, seen: Manifest | None) -> Iterator[World]:
    """Yield the world after each write of a step. The process may crash after any of them."""
    record = world.clusters[index].ownership
    assert record is not None
    if isinstance(step, Begin):
        if step.source is Source.RECOVERY:  # ``recover`` kills its cluster's own run.
            world = world.having(index, ownership=replace(record, state=None, run=None))
        yield begin(world, index, step, seen)
    elif isinstance(step, End):
        check(record.state not in SERVING, "S4: members are removed before their state is safe")
        yield world.having(index, ownership=None)
    elif isinstance(step, AskForHandOver) and seen is not None:
        yield world._replace(request=(seen.owner.run_id, offer_of(record)))
    elif isinstance(step, WithdrawRequest):
        yield world._replace(request=None)
    elif isinstance(step, (Follow, ClaimAfter, Release)):
        record = ownership.record_before_step(record, step)
        yield (world := world.having(index, ownership=record))
        if not isinstance(step, ClaimAfter):
            return
        if claimed := world if step.is_written else claim(world, index, step.after_manifest):
            yield claimed
            yield claimed.having(index, ownership=record.as_owner(), is_ahead=True)


def seen(world: World, index: int, own: Cluster | None = None) -> Step | None:
    """Return a cluster's next step, None if it waits. ``own`` is what has become of it since it read the chain."""
    own = own or world.clusters[index]
    if own.ownership is None:
        return None
    step = ownership.next_step(own.ownership, Observation(world, own))
    if isinstance(step, End) and goes_on_elsewhere(world, own.ownership):
        with_holders = ownership.next_step(own.ownership, Observation(world, own, holds_here=True))
        check(with_holders != step, "S9: holders are cut off")
    waits_for = step.reason if isinstance(step, Wait) else ""
    if not own.ownership.is_owner:
        returns = partial(ownership.is_fulfilled, own.ownership, waits_for)
        check(not returns(DesiredState.OWN), "S11: take_over returns in a guest")
        check(own.ownership.remote_owner or not returns(None), "S11: nobody is called")
    if own.is_drained and own.ownership.run and not ownership.holds_up_drain(own.ownership, is_drained=True):
        check(own.ownership.state is OwnershipState.CLIENT, "S12: a drain returns while members may serve")
    return None if isinstance(step, Wait) else step


def goes_on_elsewhere(world: World, record: OwnershipRecord) -> bool:
    """Return whether a cluster's sessions are served by another cluster, or are about to be."""
    last, run = world.last, record.run
    if last is None or run is None or world.is_silent:
        return False
    is_awaited = last.successor is not None and last.successor.cluster != record.cluster
    is_shared = (run.ensemble, run.secret_id) == (last.owner.ensemble, last.owner.secret_id)
    return is_shared and (is_awaited or last.kind is not ManifestKind.RELEASE)


def members_step(world: World, index: int) -> World | None:
    """Return the world after the next write of a cluster's leader, unless that is only a sign of life."""
    own = world.clusters[index]
    if own.ownership is None or own.ownership.run is None or own.ownership.state not in SERVING or own.is_over:
        return None
    if world.last is None or world.last.owner != own.ownership.run:  # It is fenced, and saves its state aside.
        return world.having(index, is_over=True, is_ahead=False)
    if own.ownership.state is OwnershipState.RELEASING:
        released = world.written(ManifestKind.RELEASE, own.ownership.run, own.ownership.successor)
        return released.having(index, is_over=True, is_ahead=False)
    return world.written(ManifestKind.LOG, own.ownership.run) if world.is_silent else None


def time_passes(world: World) -> World | None:
    """Let the last manifest become silent, if its run has ended or is gone."""
    last = world.last
    if last is None or world.is_silent:
        return None
    is_alive = any(run_id(each) == last.owner.run_id and not each.is_over for each in world.clusters)
    return None if is_alive else world._replace(is_silent=True)


def disturbances(world: World, index: int) -> Iterator[World]:
    """Yield the world after each fault, and each command of an operator, that can happen to one cluster."""
    own = world.clusters[index]
    record = own.ownership
    if record is None:
        return
    failed = world._replace(has_failed=True)
    lossy = world.lossy | {record.run.ensemble} if record.run and own.is_ahead else world.lossy
    lost = failed._replace(lossy=lossy).having(index, ownership=None, chosen=None, is_ahead=False, is_over=False)
    yield lost
    if ownership.is_unattended(record, has_controller=False):  # A shutdown then has the effect of that loss.
        check(record.state not in SERVING, "S4: a shutdown removes members before their state is safe")
    if ownership.may_finish_claim(record, has_view=False):
        check(not record.after_manifest, "S3: members without a state follow a run that had one")
    if world.last is not None and world.last.owner == record.run and not own.is_over:
        yield failed._replace(is_silent=True).having(index, is_cut_off=True)  # From the bucket and the others.
        yield failed.having(index, is_cut_off=True)  # It goes on writing.
        if world.clusters[-1].ownership and not world.clusters[-1].n_runs:
            yield failed.having(len(world.clusters) - 1, disks=record.run, chosen=None)
    if not own.is_drained:
        yield world.having(index, is_drained=True)
    if record.state is None or record.desired is DesiredState.RECOVER:
        return
    for desired in desired_states_after_requests(record, own.first_desired) - {record.desired}:
        yield world.having(index, ownership=replace(record, desired=desired), chosen=None)
    if record.state is OwnershipState.OWNER and not own.is_drained:  # A drained cluster refuses a recovery.
        recovering = OwnershipRecord(record.cluster, DesiredState.RECOVER, deposed=run_id(own))
        yield lost.having(index, ownership=recovering)


def desired_states_after_requests(record: OwnershipRecord, earlier: DesiredState) -> set[DesiredState]:
    """Return the cluster's desired state after each request of a user, and after the failure of the last one."""
    after = {ownership.desired_after_request(record, "", desired) for desired in (None, CALL, STAND_BY, OWN)}
    check(record.desired is CALL or CALL not in after, "S10: a cluster loses the right to take over")
    undone = ownership.desired_after_failure(record, record.desired, earlier)
    check(
        OWN not in (undone, ownership.desired_after_failure(record, record.desired, OWN)),
        "S10: a take_over goes on asking",
    )
    if record.desired is DesiredState.LEAVE:  # An init ends a shutdown that only waits for holders.
        after.add(ownership.desired_after_request(record, Reason.HOLDERS if record.is_outside else "", None))
    return {*after, undone, ownership.desired_after_request(record, "", DesiredState.LEAVE)}


def successors(world: World) -> Iterator[World]:
    for index, own in enumerate(world.clusters):
        if own.chosen is not None:
            yield from act(world.having(index, chosen=None), index, *own.chosen)
        elif isinstance(step := seen(world, index), (Follow, End)):  # These write nothing that others read.
            yield from act(world, index, step, world.last)
        elif step is not None:
            yield world.having(index, chosen=(step, world.last))
        if written := members_step(world, index):
            yield written
            if own.chosen is None and (step := seen(world, index, written.clusters[index])):
                yield written.having(index, chosen=(step, world.last))
        if world.budget:
            yield from disturbances(world._replace(budget=world.budget - 1), index)
    successor = world.last and world.last.successor
    is_slow = any(
        successor and each.ownership and each.ownership.cluster == successor.cluster for each in world.clusters
    )
    if world.budget >= is_slow and (later := time_passes(world)):  # A successor that takes so long counts as a fault.
        yield later._replace(budget=world.budget - is_slow)


def check_settles(world: World, settled: set[World]) -> None:
    """Check Rule S8: heal the network, and let everybody take turns without faults. Time passes last."""
    world = world._replace(budget=0, clusters=tuple(each._replace(is_cut_off=False) for each in world.clusters))
    way: list[World] = []
    while world not in settled:
        check(len(way) < 100, "S8: the clusters never settle")
        way.append(before := world)
        for index in range(len(world.clusters)):
            world = members_step(world, index) or world
            chosen, world = world.clusters[index].chosen, world.having(index, chosen=None)
            if chosen or (step := seen(world, index)):
                *_, world = world, *act(world, index, *(chosen or (step, world.last)))
        if world == before and (world := time_passes(world) or world) == before:
            check_is_settled(world)
            break
    settled.update(way)


def check_is_settled(world: World) -> None:
    records = [(each.ownership, each.is_drained) for each in world.clusters if each.ownership is not None]
    owners = [record for record, _ in records if record.state is OwnershipState.OWNER]
    may_own = any(record.desired is not DesiredState.CALL and not is_drained for record, is_drained in records)
    check(len(owners) == may_own, f"S8: the archive has {len(owners)} owners")
    check(all(is_drained or record.desired in (CALL, STAND_BY) for record, is_drained in records), "S8: a request")
    for own in world.clusters:
        if (record := own.ownership) and record.is_outside and record.desired is not OWN:
            check(not has_asked(world, own), "S10: a request for a hand-over stays in the bucket")
            offers = ownership.next_step(record, Observation(world, own)) == Wait(Reason.SETTLED, offers=True)
            check(offers or record.desired is CALL or own.is_drained, "S8: a guest does not offer its members")
            check(record.has_members or not offers, "S8: a client offers members")
    for record, _ in records if owners else ():
        owner = owners[0].run
        assert owner is not None
        follows = record.remote_owner and record.remote_owner.run_id == owner.run_id and record.run
        check(record is owners[0] or (follows and follows.secret_id == owner.secret_id), "S8: a cluster calls nobody")


def search(desired_states: tuple[DesiredState, ...], budget: int) -> int:
    """Visit every state of clusters that start at once with these requests. Return their number, or raise Breach."""
    clusters = (
        Cluster(OwnershipRecord("abc"[index], desired), 3.0 - index, desired)
        for index, desired in enumerate(desired_states)
    )
    first = World(tuple(clusters), budget=budget)
    parents: dict[World, World | None] = {first: None}
    waiting, settled = deque([first]), set[World]()
    while waiting:
        world = waiting.popleft()
        try:
            check_settles(world, settled)
            for following in successors(world):
                if following not in parents:
                    parents[following] = world
                    waiting.append(following)
        except Breach as breach:
            way: list[World] = [world]
            while (parent := parents[way[-1]]) is not None:
                way.append(parent)
            raise Breach("\n".join([f"{breach}, after these states:", *map(summary, reversed(way))])) from None
    return len(parents)


def summary(world: World) -> str:
    last = world.last and f"{world.last.number} {world.last.kind.value} {world.last.owner.run_id}"
    parts = (
        f"{run_id(each)} {each.ownership.state and each.ownership.state.value} ({each.ownership.desired.value})"
        f"{' drained' * each.is_drained}{' cut off' * each.is_cut_off} {each.chosen[0] if each.chosen else ''}"
        if each.ownership
        else "-"
        for each in world.clusters
    )
    return f"manifest {last}{' silent' * world.is_silent} | {' | '.join(parts)}"
