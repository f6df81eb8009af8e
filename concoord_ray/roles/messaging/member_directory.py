"""A member's start parameters (``Boot``), and the directory of members by which it finds its peers.

The directory is a hint, never an authority. Every member reports to every **registry** (a discovery service) over a
persistent connection; when that closes, the registry drops the member. Registries push the whole directory, which is
small, to every connection, regularly and after each relevant change.

A member that a registry does not list may still be running: it has just started, or lost a connection. So
``DirectoryCache`` retains known members for a while; connecting to a member that is gone does no harm.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import msgspec

from concoord_ray.config import Config
from concoord_ray.paxos.messages import Member, Role, View, ordinal_of
from concoord_ray.protocol.commands import Quarantine
from concoord_ray.protocol.executor_results import Divergence, ExecutorLoad, Sizes
from concoord_ray.protocol.net.handshake import Address

#: An archive that lags by more than this is late.
_LATE_S = 10.0


class Boot(msgspec.Struct, frozen=True):
    """The parameters with which a member starts.

    They are the argument of the actor's constructor, and are small enough for Ray to keep them inline for restarts.
    """

    name: str
    ensemble: str
    secret: bytes
    config: Config
    role: Role
    index: int
    namespace: str
    generation: int = 0
    #: The id of the ensemble's run. A run lasts from one start to the next shutdown (``records.run_plan``).
    run_id: str = ""
    #: The ids of the ensembles that a recovery has replaced with this ensemble.
    replaced: tuple[str, ...] = ()
    #: The name of the data directories, if that is not the ensemble's id (``Plan.data_name``).
    data_name: str = ""
    #: The first of the runs that have followed one another in this cluster (``Plan.first_run_id``).
    first_run_id: str = ""
    #: Whether the ensemble started without any saved state (``Plan.is_first``).
    is_first: bool = True

    def __repr__(self) -> str:
        return f"<boot of {self.role} {self.index} in {self.name!r} ({self.ensemble})>"  # Without the secret.

    def data_directory(self, temp_dir: str = "") -> Path:
        """Return the directory for this member's data: in ``storage``, or else in its node's ``temp_dir`` directory."""
        from concoord_ray.storage.disk.data_directories import directory_of  # noqa: PLC0415  # Clients need no disk.

        if self.config.storage:
            folder = directory_of(self.config.storage, self.name, self.data_name or self.ensemble)
            return folder / f"{self.role}-{self.index}"
        if not temp_dir:
            raise ValueError(f"{self!r} has no directory for its data: give storage=, or ProcessInfo.temp_dir.")
        return Path(temp_dir, f"{self.name}-{self.run_id}", f"{self.role}-{self.index}")


class ProcessInfo(msgspec.Struct, frozen=True):
    """The process in which a role runs, and its node."""

    host: str
    node_id: str
    pid: int
    #: Whether Ray has started this actor before.
    is_restarted: bool = False
    #: The node's directory for the data of members without ``storage=`` (``disk.temp_storage``).
    temp_dir: str = ""
    #: The node's directory in memory, for the tails of journals (``disk.journal``); empty if there is none.
    shared_memory: str = ""
    #: The ports at which the role may listen, in the order in which it tries them; empty for any.
    ports: tuple[int, ...] = ()


def gateway_index(node_id: str) -> int:
    """Return the index of a node's gateway: a number derived from the node id."""
    return int.from_bytes(hashlib.blake2b(node_id.encode(), digest_size=6).digest(), "big")


class MembersChanged(Exception):
    """The ensemble has passed from one run to another. A client must discard the members of the earlier run."""

    def __init__(self, boot: Boot | None = None) -> None:
        #: The parameters for a client of the other run, if they are known.
        self.boot = boot


class Discovery(Protocol):
    """Looks up the first view and the registries, for a process that has no connection to any member yet.

    ``cluster.discovery`` implements this protocol with Ray.

    Clients that cannot ask Ray use ``client.Hints``.
    """

    async def view(self) -> View:
        """Wait until the view of epoch 0 is decided, and return it."""

    async def registries(self) -> dict[int, tuple[Address, int]]:
        """Return the registries that answer: by index, the current address and incarnation.

        Raises MembersChanged if the registries now belong to another run than at the previous call. The call after that
        returns the new run's registries.
        """


class ArchiveReport(msgspec.Struct, frozen=True, array_like=True):
    """A leader's report about the archive."""

    #: The archive has every slot below ``next_slot``, and a snapshot of those below ``snapshot_slot``.
    #: ``next_slot`` is -1 while the archive has no state, or while the leader does not know what the archive has.
    next_slot: int
    snapshot_slot: int
    snapshot_bytes: int
    #: For how long an executed slot has been missing from the archive; 0 if none is missing.
    lag_s: float
    #: Whether this leader has written to the archive.
    has_written: bool
    #: Why the last request has failed; else empty.
    error: str = ""
    #: Whether the run has stopped serving permanently, and whether it has written its release to the archive.
    is_ending: bool = False
    is_released: bool = False
    #: If another run has claimed the archive without a release, a text that says so; else empty.
    fenced: str = ""
    #: Whether the fenced run has saved its last state. ``fenced`` then says where.
    is_saved: bool = False
    #: Everything that a restore needs was verified to exist, after every slot below this one had been archived.
    checked_slot: int = -1
    #: The last ``Manifest``, encoded, without its members. The next leader continues from it if all are deleted.
    last_manifest: bytes = b""
    #: The last manifest's ``code_slot``.
    code_slot: int = 0
    #: Whether the leader accepts no call, because it has to write to the archive first.
    holds_up_calls: bool = False

    @property
    def is_late(self) -> bool:
        """Whether the lag is well above what is normal."""
        return self.lag_s > _LATE_S

    @property
    def is_working(self) -> bool:
        """Whether the archive contains a state, and this leader keeps it up to date."""
        return self.has_written and self.next_slot >= 0 and not (self.error or self.is_late)

    @property
    def is_over(self) -> bool:
        """Whether the members may be removed: the run has written its release, or is fenced and has saved itself."""
        return self.is_released or self.is_saved


class MemberReport(msgspec.Struct, frozen=True, array_like=True):
    """A member's report about itself."""

    member: Member
    address: Address
    node_id: str
    pid: int
    #: The newest view that the member knows, None before the first.
    view: View | None = None
    is_leader: bool = False
    #: Replicas: every slot below this one has been applied. It does not decrease while slots are re-executed, since a
    #: backup or a restart treats it as the end of the answered calls.
    applied_slot: int = 0
    #: Replicas: the user code that has been executing for longer than a moment, as "object.method"; else empty.
    executing: str = ""
    #: Replicas: the slot that their executor has not got past for an election timeout, unless it is starting.
    stuck_slot: int | None = None
    #: Replicas: how busy their executor is. Reports to the registries leave this field empty.
    load: ExecutorLoad | None = None
    #: Replicas: the effects of every slot below this one are on disk.
    durable_slot: int = 0
    #: Replicas: the fault in user code at which their executor waits for a fault record or a snapshot; else empty.
    stopped: str = ""
    #: Replicas: the quarantined objects. Reports to the registries leave this field empty.
    quarantined: tuple[Quarantine, ...] = ()
    #: Replicas: why the last attempt to take a snapshot failed (empty if it succeeded), and that attempt's slot.
    unsaved: str = ""
    tried_slot: int = 0
    #: Replicas: a warning if their node is short of memory for their state; else empty. Reports to the registries leave
    #: this field empty.
    memory_warning: str = ""
    #: Acceptors: they have dropped their votes for the slots below this one.
    dropped_below: int = 0
    #: Why the member's files are missing, or without ``storage=`` cannot be written. Empty while they are in order.
    data_fault: str = ""
    #: Replicas with an archive: set by the leader, and by a replica that knows that the run is over; else None.
    archive: ArchiveReport | None = None
    #: Replicas: warnings about objects that diverge between replicas. Reports to the registries leave this field empty.
    divergences: tuple[Divergence, ...] = ()
    #: Replicas: the last jumps of wall time that they have seen as the leader, within the last day; as texts.
    clock_jumps: tuple[str, ...] = ()
    #: The leader: the indices of the lagging replicas, possibly including itself, and the length of the decided log.
    lagging: tuple[int, ...] = ()
    decided_slot: int = 0
    #: Replicas: the highest fencing token in the slots that they have applied.
    last_token: int = 0
    #: Replicas: what libraries have warned of while their last snapshot was pickled.
    pickling_warnings: tuple[str, ...] = ()
    #: Replicas: what they have measured as the leader, if their link was slow then and still is; else empty.
    slow_link: str = ""
    release: str = ""
    #: The leader: the number of sessions, by the release of their processes.
    callers: dict[str, int] = {}
    #: The members whose ports have not answered this one, and for how many seconds (``Peers.unreached``). Reports to
    #: the registries leave this field empty.
    unreached: tuple[tuple[Member, Address, float], ...] = ()
    #: By the name of a setting, the share of that limit that is in use. Reports to the registries leave this empty.
    limits: dict[str, float] = {}
    #: The Unix times between which the member's TLS certificate is valid, and that of its CA.
    certificates: tuple[tuple[int, int], ...] = ()
    #: Replicas: the sizes in the last snapshot that they have taken or restored. Not in reports to the registries.
    sizes: Sizes = Sizes()
    #: Replicas: a notice about the objects that poll; else empty. Not in reports to the registries.
    polling: str = ""
    #: Replicas: the Ray jobs that need a dispatcher, and have none with a session.
    unserved_jobs: tuple[str, ...] = ()
    #: Replicas: the status notices of ``Usage``. Not in reports to the registries.
    state_notes: tuple[str, ...] = ()
    #: Replicas: the warnings of ``Usage``. Not in reports to the registries.
    state_warnings: tuple[str, ...] = ()


class Report(msgspec.Struct, frozen=True, array_like=True, tag=40, tag_field="type"):
    """Member to registry: my current report."""

    report: MemberReport


class Directory(msgspec.Struct, frozen=True, array_like=True, tag=41, tag_field="type"):
    """Registry to every connection: the reports of all members that are connected to it."""

    members: tuple[MemberReport, ...]
    #: The members whose next report is overdue, although their connections are open.
    late: tuple[Member, ...] = ()

    def registries(self) -> dict[int, tuple[Address, int]]:
        """Return the last known address and incarnation of each registry, by index."""
        known = [report for report in self.members if report.member.role is Role.REGISTRY]
        return {report.member.index: (report.address, report.member.incarnation) for report in known}

    def members_of(self, role: Role) -> dict[int, Member]:
        """Return the current member at each index of a role."""
        return {report.member.index: report.member for report in self.members if report.member.role is role}

    def find(self, role: Role, index: int) -> MemberReport | None:
        """Return the report of the current member at an index of a role."""
        for report in self.members:
            if report.member.role is role and report.member.index == index:
                return report
        return None

    def newest_view(self) -> View | None:
        """Return the newest view that any member knows."""
        views = [report.view for report in self.members if report.view is not None]
        return max(views, key=lambda view: view.epoch, default=None)


class AskDirectory(msgspec.Struct, frozen=True, array_like=True, tag=44, tag_field="type"):
    """Client to any member: send me your ``Directory``.

    Clients that cannot ask Ray where the registries are now send this to the replicas.
    """


class Moved(msgspec.Struct, frozen=True, array_like=True, tag=48, tag_field="type"):
    """Leader to client: my run has released the archive to another cluster. Drop its members; use these registries."""

    registries: tuple[tuple[Member, Address], ...]


class _PushPeriod(msgspec.Struct):
    """A period in which a registry has pushed its directory without a gap."""

    since_s: float
    until_s: float


class DirectoryCache:
    """Merges the directories that the registries push to this process.

    The attribute ``directory`` holds the latest report for each role and index.

    **A member is evicted** if no registry has listed it for ``evict_after_s``, and at least one registry kept pushing
    during all that time, with no gap above ``silent_after_s``. By then every running member that can reach that
    registry has reported to it. The period restarts when a registry starts, restarts, or comes back after a pause or a
    lost connection. So no member is evicted while all registries are unreachable.

    **Never evicted** are members that are connected to this process; members that the newest view names (acceptors by
    incarnation, replicas by index); and the newest registry of each ordinal, through which a forked client process
    finds the other members. A member that was evicted wrongly returns as soon as a registry lists it.
    """

    def __init__(self, silent_after_s: float, evict_after_s: float) -> None:
        self.directory = Directory(())
        self._silent_after_s = silent_after_s
        self._evict_after_s = evict_after_s
        self._push_periods: dict[Member, _PushPeriod] = {}
        #: When each known member was last listed by a registry, or connected to this process.
        self._known_at_s: dict[Member, float] = {}

    def merge(self, registry: Member, pushed: Directory, now_s: float, is_connected: Callable[[Member], bool]) -> None:
        """Merge the directory that ``registry`` has pushed, and evict members that have long been unlisted.

        Eviction needs a registry that has pushed without a gap for the whole timeout, since only then has every running
        member had time to report to it. Members for which ``is_connected`` is true are never evicted.
        """
        period = self._record_push(registry, now_s)
        latest = {}
        for report in (*self.directory.members, *pushed.members):  # A pushed report replaces the cached report.
            latest[report.member.role, report.member.index] = report
        directory = Directory(tuple(latest.values()))
        named = {report.member for report in pushed.members}
        known_at_s = {}  # When each member was last listed or connected.
        for report in directory.members:
            member = report.member
            is_alive = member in named or is_connected(member)
            known_at_s[member] = now_s if is_alive else self._known_at_s.get(member, now_s)
        self._known_at_s = known_at_s
        if now_s - period.since_s >= self._evict_after_s:
            directory = self._evict_stale(directory, now_s)
        self.directory = directory

    def _record_push(self, registry: Member, now_s: float) -> _PushPeriod:
        """Extend a registry's period of uninterrupted pushes, or start a new one after a gap, and return it.

        Only after a long such period does a member's absence from the pushes suggest that it is gone: the member has
        had time to report to that registry. Other registries' periods that ended long ago are dropped, to free memory.
        """
        self._push_periods = {
            other: period
            for other, period in self._push_periods.items()
            if other == registry or now_s - period.until_s <= self._evict_after_s
        }
        period = self._push_periods.get(registry)
        if period is None or now_s - period.until_s > self._silent_after_s:
            period = _PushPeriod(since_s=now_s, until_s=now_s)
            self._push_periods[registry] = period
        period.until_s = now_s
        return period

    def _evict_stale(self, directory: Directory, now_s: float) -> Directory:
        retained = [
            report
            for report in directory.members
            if now_s - self._known_at_s[report.member] < self._evict_after_s or _is_needed(report.member, directory)
        ]
        return directory if len(retained) == len(directory.members) else Directory(tuple(retained))


def _is_needed(member: Member, directory: Directory) -> bool:
    """Return whether a member is the newest registry of its ordinal, or is in the newest view."""
    if member.role is Role.REGISTRY:
        ordinal = ordinal_of(member.index)
        newest = max(index for index in directory.registries() if ordinal_of(index) == ordinal)
        return member.index == newest
    view = directory.newest_view()
    return view is not None and view.has(member)
