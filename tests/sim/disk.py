"""Modelled disks: an append-only log, acceptors' records on it, and replicas' snapshots.

What was synced survives a crash, of the rest a seeded prefix. A disk belongs to a host and outlives its crashes; the
part of it that one life of an acceptor uses is a ``Journal``.

Every step of a ``Store`` is numbered, and a crash can be asked for *instead of* the k-th. Running a scenario once
counts its steps; running it again for every k crashes it before each append, before each sync, inside it, and after it
but before the sync is reported: the last is the crash between persist and send.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, Protocol

import msgspec

from concoord_ray.paxos.messages import Member, Record, View
from tests.sim.clock import to_ns
from tests.sim.host import Crashed, Host
from tests.sim.invariants import Watch


class StoreStep(Enum):
    APPEND = "append"
    REPLACE = "replace"
    SYNC = "sync"
    SYNCED = "synced"
    REPORT = "report"


class Survival(Enum):
    """The fate of unsynced records in a crash."""

    NOTHING = "nothing"
    EVERYTHING = "everything"
    SEEDED_PREFIX = "seeded prefix"


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreProfile:
    sync_min_s: float = 0.0002
    sync_max_s: float = 0.002
    stall_probability: float = 0.0
    stall_max_s: float = 1.0
    survival: Survival = Survival.SEEDED_PREFIX
    #: Probability that a part of the first lost record is left.
    torn_probability: float = 0.0
    sync_failure_probability: float = 0.0


@dataclass(frozen=True, slots=True)
class Recovered:
    """The log that a restarted process finds. ``torn`` is the broken end of the log, which reading has cut off."""

    records: tuple[bytes, ...]
    torn: bytes | None


@dataclass(frozen=True, slots=True)
class _Write:
    records: tuple[bytes, ...]
    replaces: bool


class Store:
    """The disk of one host: an append-only log that can be replaced as a whole. It outlives the host's crashes."""

    def __init__(self, host: Host, profile: StoreProfile | None = None) -> None:
        self._host = host
        self._profile = profile or StoreProfile()
        self._rng = host.scheduler.stream(f"store/{host.name}")
        self._durable: list[bytes] = []
        self._unsynced: list[_Write] = []
        self._torn: bytes | None = None
        self._last_sync_ns = 0
        self._written = 0
        self._settled = 0
        self._fsync_failed = False
        self.steps = 0
        self.crash_at_step: int | None = None
        host.on_crash(self._crashed)

    @property
    def durable(self) -> tuple[bytes, ...]:
        """The records that survive any crash."""
        return tuple(self._durable)

    def durable_since(self, index: int) -> list[bytes]:
        """Return the records that survive any crash, from the ``index``-th on."""
        return self._durable[index:]

    @property
    def records(self) -> tuple[bytes, ...]:
        """The records that the running process has written, synced or not."""
        log = list(self._durable)
        _apply(log, self._unsynced)
        return tuple(log)

    def append(self, record: bytes) -> None:
        """Write one record. It is durable once a sync that began later has reported success."""
        self._begin(StoreStep.APPEND, f"{len(record)} B")
        self._write(_Write((bytes(record),), replaces=False))

    def replace(self, records: Sequence[bytes]) -> None:
        """Write a whole new log in place of the old one (a compaction): after a crash it is there entirely or not."""
        self._begin(StoreStep.REPLACE, f"{len(records)} records")
        self._write(_Write(tuple(map(bytes, records)), replaces=True))

    def sync(self, done: Callable[[OSError | None], None]) -> None:
        """Make everything written so far durable, then call ``done(None)`` on the host, or ``done(error)`` if fsync
        failed. After a failure nothing becomes durable any more, though a later sync may well report success: that is
        how Linux treats the pages of a failed fsync. Syncs end in the order in which they began.
        """
        self._begin(StoreStep.SYNC, f"{len(self._unsynced)} writes")
        profile, now_ns = self._profile, self._host.scheduler.now_ns
        delay_s = self._rng.uniform(profile.sync_min_s, profile.sync_max_s)
        if self._rng.random() < profile.stall_probability:
            delay_s += self._rng.uniform(0, profile.stall_max_s)
        fails = self._rng.random() < profile.sync_failure_probability
        self._last_sync_ns = max(self._last_sync_ns, now_ns + to_ns(delay_s))
        run_id, written = self._host.run_id, self._written
        self._host.scheduler.at_ns(self._last_sync_ns, lambda: self._synced(run_id, written, fails, done))

    def recover(self) -> Recovered:
        """Read the log after a crash, and cut off its torn end."""
        recovered = Recovered(tuple(self._durable), self._torn)
        self._torn = None
        return recovered

    def wipe(self) -> None:
        """Lose the disk."""
        self._durable.clear()
        self._unsynced.clear()
        self._settled = self._written
        self._torn = None
        self._host.trace.log(self._host.name, "store wiped")

    def _write(self, write: _Write) -> None:
        self._written += 1
        self._unsynced.append(write)

    def _begin(self, step: StoreStep, detail: str) -> None:
        if self._crashes_instead_of(step, detail):
            raise Crashed

    def _crashes_instead_of(self, step: StoreStep, detail: str) -> bool:
        self.steps += 1
        if self.steps == self.crash_at_step:
            self._host.trace.log(self._host.name, f"store step {self.steps}: crash instead of {step.value}")
            self._host.crash()
            return True
        self._host.trace.log(self._host.name, f"store step {self.steps}: {step.value} {detail}".rstrip())
        return False

    def _synced(self, run_id: int, written: int, fails: bool, done: Callable[[OSError | None], None]) -> None:
        if self._host.run_id != run_id or self._crashes_instead_of(StoreStep.SYNCED, "failed" if fails else ""):
            return
        if fails:
            self._fsync_failed = True
            self._host.dispatch(lambda: self._report(OSError("simulated fsync failure"), done))
            return
        if not self._fsync_failed:
            pending = written - self._settled
            _apply(self._durable, self._unsynced[:pending])
            del self._unsynced[:pending]
            self._settled = written
        self._host.dispatch(lambda: self._report(None, done))

    def _report(self, error: OSError | None, done: Callable[[OSError | None], None]) -> None:
        self._begin(StoreStep.REPORT, "")
        done(error)

    def _crashed(self) -> None:
        unsynced, self._unsynced = self._unsynced, []
        self._settled, self._fsync_failed = self._written, False
        if not unsynced:
            return
        survivors = {
            Survival.NOTHING: 0,
            Survival.EVERYTHING: len(unsynced),
            Survival.SEEDED_PREFIX: self._rng.randint(0, len(unsynced)),
        }[self._profile.survival]
        _apply(self._durable, unsynced[:survivors])
        lost = unsynced[survivors:]
        if lost and not lost[0].replaces and self._rng.random() < self._profile.torn_probability:
            record = lost[0].records[0]
            self._torn = record[: self._rng.randrange(len(record))] if record else b""
        torn = "" if self._torn is None else f", {len(self._torn)} B torn"
        self._host.trace.log(self._host.name, f"store kept {survivors} of {len(unsynced)} unsynced writes{torn}")


def _apply(log: list[bytes], writes: Sequence[_Write]) -> None:
    for write in writes:
        if write.replaces:
            log.clear()
        log.extend(write.records)


_encode_record = msgspec.msgpack.Encoder().encode
_decode_record = msgspec.msgpack.Decoder(Record).decode


class Journal(Protocol):
    """The disk of an acceptor, as used by one life of it."""

    #: The owner of the records. An acceptor with an intact disk keeps its identity.
    me: Member
    #: The records found at the start.
    records: Sequence[Record]

    def submit(self, records: list[Record], release: Callable[[], None]) -> None:
        """Make records durable; call ``release`` when these and all before them are."""


class AcceptorDisk(Protocol):
    """The disk of an acceptor's host."""

    @property
    def remembers(self) -> bool:
        """Whether an acceptor that is down will restart with the same identity."""

    def open(self, fresh: Member, broken: Callable[[], None]) -> Journal:
        """Open the disk for a new life: of the member that owns it, or of ``fresh`` if it is empty.

        ``broken`` is called if the disk fails.
        """

    def wipe(self) -> None:
        """Lose everything. Only while the host is down."""

    def damage(self) -> None:
        """Damage the data. Only while the host is down."""


class UnsyncedDisk:
    """Records that are written at once and never synced: they survive the process, and are lost with the node."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._journal: _UnsyncedJournal | None = None

    @property
    def remembers(self) -> bool:
        return self._journal is not None

    def open(self, fresh: Member, broken: Callable[[], None]) -> Journal:
        self._journal = self._journal or _UnsyncedJournal(fresh, self._watch)
        return self._journal

    def wipe(self) -> None:
        self._journal = None

    damage = wipe


class _UnsyncedJournal:
    def __init__(self, me: Member, watch: Watch) -> None:
        self.me = me
        self.records: Sequence[Record] = ()
        self._watch = watch

    def submit(self, records: list[Record], release: Callable[[], None]) -> None:
        self.records = (*self.records, *records)
        for record in records:
            self._watch.became_durable(self.me, record)
        release()


class ModelledDisk:
    """An acceptor's records on a ``Store``. The acceptor's identity is durable before it listens."""

    def __init__(self, store: Store, watch: Watch) -> None:
        self._store = store
        self._watch = watch
        self._identity: Member | None = None

    @property
    def remembers(self) -> bool:
        return self._identity is not None

    def open(self, fresh: Member, broken: Callable[[], None]) -> Journal:
        if self._identity is None:
            self._identity = fresh
        return GroupCommit(self._identity, self._store, self._watch, broken)

    def wipe(self) -> None:
        self._identity = None
        self._store.wipe()

    def damage(self) -> None:
        """Lose everything: an acceptor that finds damage begins anew."""
        self.wipe()


class GroupCommit:
    """A journal with at most one sync in flight. Records that are appended meanwhile share the next sync."""

    def __init__(self, me: Member, store: Store, watch: Watch, broken: Callable[[], None]) -> None:
        self.me = me
        self.records: Sequence[Record] = [_decode_record(data) for data in store.recover().records]
        self._broken = broken
        self._store = store
        self._watch = watch
        self._seen_durable = len(store.durable)
        self._written = 0
        self._durable = 0
        self._is_syncing = False
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque()

    def submit(self, records: list[Record], release: Callable[[], None]) -> None:
        for record in records:
            self._store.append(_encode_record(record))
        self._written += len(records)
        self._waiting.append((self._written, release))
        self._advance()

    def _advance(self) -> None:
        while self._waiting and self._waiting[0][0] <= self._durable:
            self._waiting.popleft()[1]()
        if self._waiting and not self._is_syncing:
            self._is_syncing = True
            written = self._written
            self._store.sync(lambda error: self._synced(written, error))

    def _synced(self, written: int, error: OSError | None) -> None:
        if error is not None:  # Never retried: the content of the disk is unknown now.
            self._broken()
            return
        for data in self._store.durable_since(self._seen_durable):
            self._seen_durable += 1
            self._watch.became_durable(self.me, _decode_record(data))
        self._is_syncing = False
        self._durable = written
        self._advance()


class Saved(NamedTuple):
    """A snapshot on a disk: the state when ``slot`` was next, and the view at that time."""

    slot: int
    view: View
    data: bytes


class SnapshotDisk:
    """The newest two snapshots of one replica, each complete, as ``disk.snapshot_files`` keeps them.

    A write takes a while. If the host crashes meanwhile, the snapshot is there or not. A damaged snapshot is detected,
    and the one before it is used.
    """

    _KEPT = 2

    def __init__(self, host: Host, rng: random.Random) -> None:
        self._host = host
        self._rng = rng
        self._kept: list[Saved] = []
        self._writing: Saved | None = None
        host.on_crash(self._crashed)

    @property
    def newest(self) -> Saved | None:
        """The snapshot from which a life that begins now starts."""
        return self._kept[0] if self._kept else None

    def write(self, saved: Saved, written: Callable[[], None]) -> None:
        """Write a snapshot; ``written`` is called on the host when it is complete."""
        self._writing = saved
        self._host.trace.log(self._host.name, f"snapshot of slot {saved.slot} begun")

        def done() -> None:
            self._finish()
            written()

        self._host.after(self._rng.choice((0.001, 0.01, 0.3)) * (1 + self._rng.random()), done)

    def damage(self) -> None:
        """Damage the newest snapshot."""
        if self._kept:
            self._host.trace.log(self._host.name, f"snapshot of slot {self._kept.pop(0).slot} damaged")

    def wipe(self) -> None:
        """Lose everything."""
        self._kept.clear()
        self._writing = None

    def _finish(self) -> None:
        if self._writing is not None:
            self._kept.insert(0, self._writing)
            del self._kept[self._KEPT :]
            self._writing = None

    def _crashed(self) -> None:
        if self._writing is not None and self._rng.random() < 0.5:
            self._finish()
        self._writing = None
