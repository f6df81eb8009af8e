"""The disk of a simulated acceptor on real files: the production storage, with simulated time and damage.

The storage is opened as the acceptor's role opens it. It is appended to as ``GroupCommit`` does, but by events instead
of by a thread: the append itself is done when its simulated sync ends, or, if its process dies before that, at that
moment, and then the bytes that it wrote are torn (``storage_faults``). A dead process leaves the files as they were;
closing the storage in this process would tidy up, so the files are put back to that.

A power failure also takes back the watermark, which is written and mostly not synced. Of damage that comes on top of it
the storage promises to notice one kind, a missing last segment; every other strikes after a death of the process alone.
"""

from __future__ import annotations

import contextlib
import functools
import random
import shutil
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from concoord_ray.errors import StorageCorrupt, StorageFailed
from concoord_ray.paxos.messages import (
    Accepted,
    Ballot,
    Joined,
    Member,
    Promised,
    PValue,
    Record,
    Role,
    Truncated,
    View,
)
from concoord_ray.storage.disk.acceptor_storage import DurableStorage, stash_directory
from concoord_ray.storage.disk.watermark import WATERMARK_FILE as WATERMARK
from concoord_ray.storage.disk.watermark import Watermark, read_watermark
from tests.sim.disk import StoreProfile
from tests.sim.host import Host
from tests.sim.invariants import Broken, Watch
from tests.sim.storage_faults import (
    OPENING_STEPS,
    CommitFailure,
    Image,
    Moment,
    Scale,
    Steps,
    appending_with,
    damaged,
    from_another_life,
    read_image,
    segments_of,
    watching,
    write_image,
)

#: The directory for files that cost no disk; any other is only slower.
_RAM = Path("/dev/shm")
_PREFIX = "concoord-sim-"
_ABANDONED_S = 4 * 3600.0
_DIES_WHILE_OPENING = 0.15
_STOPS_IN_ORDER = 0.5
_LOSES_LOG = 0.2
_IS_EXCHANGED = 0.2
_POWER_FAILS = 0.4
_REMEMBERS_OLD = 0.05


@dataclass(slots=True)
class Written:
    """The state after replaying records in order. Truncated records do not count, even if they still take space."""

    joined: dict[int, View] = field(default_factory=dict)
    promised: dict[int, Ballot] = field(default_factory=dict)
    accepted: dict[tuple[int, int], PValue] = field(default_factory=dict)
    truncated: Truncated = Truncated(0, 0)  # noqa: RUF009  # It is frozen.

    def and_then(self, records: Iterable[Record]) -> Written:
        """Return this state after further records."""
        sum_ = replace(
            self, joined=dict(self.joined), promised=dict(self.promised), accepted=dict(self.accepted)
        )  # fmt: skip
        sum_.add(records)
        return sum_

    def add(self, records: Iterable[Record]) -> None:
        """Add records."""
        for record in records:
            if isinstance(record, Joined):
                self.joined[record.view.epoch] = record.view
            elif isinstance(record, Promised):
                self.promised[record.epoch] = record.ballot
            elif isinstance(record, Accepted):
                self.promised[record.epoch] = record.pvalue.ballot  # As the acceptor takes it, whatever came before.
                self.accepted[record.epoch, record.pvalue.slot] = record.pvalue
            else:
                self._truncate(record)

    def _truncate(self, record: Truncated) -> None:
        below = max(record.below, self.truncated.below)
        first = max(record.first_epoch, self.truncated.first_epoch)
        self.truncated = Truncated(below, first)
        self.joined = {epoch: view for epoch, view in self.joined.items() if epoch >= first}
        self.promised = {epoch: ballot for epoch, ballot in self.promised.items() if epoch >= first}
        self.accepted = {at: each for at, each in self.accepted.items() if at[0] >= first and at[1] >= below}

    def difference(self, other: Written) -> str:
        """Return the first few differences from another state, for reports."""
        parts: list[str] = []
        for name in ("joined", "promised", "accepted"):
            ours, theirs = getattr(self, name), getattr(other, name)
            keys = [key for key in sorted({*ours, *theirs}) if ours.get(key) != theirs.get(key)]
            parts += [f"{name} {key}: {ours.get(key)}, not {theirs.get(key)}" for key in keys[:2]]
        if self.truncated != other.truncated:
            parts.append(f"{self.truncated}, not {other.truncated}")
        return "; ".join(parts)


class ServedAsWritten:
    """A restarted acceptor has exactly the records of all ended commits, with or without the whole of a commit that was
    in progress.
    """

    def check(self, by: Member, records: Sequence[Record], written: Written, under_way: Sequence[Record]) -> Written:
        """Check that the disk returned one of the two states, and return it."""
        served = Written().and_then(records)
        if served == written:
            return written
        and_more = written.and_then(under_way)
        if served == and_more:
            return and_more
        raise Broken(self, f"{by} came back with {served.difference(and_more if under_way else written)}")


class UndamagedDiskIsAccepted:
    """After crashes and failed syncs alone, a disk's data are accepted, and its acceptor keeps its identity."""

    def refused(self, by: Member | None, reason: str) -> None:
        """Report that the data of an undamaged disk were refused."""
        raise Broken(self, f"{by} has an undamaged disk, and it was refused: {reason}")


class _Submission(NamedTuple):
    records: Sequence[Record]
    release: Callable[[], None]


class RealJournal:
    """Implements ``disk.Journal`` like ``GroupCommit``: records that arrive during a commit share the next one."""

    def __init__(
        self,
        me: Member,
        records: Sequence[Record],
        storage: DurableStorage,
        directory: Path,
        written: Written,
        broken: Callable[[], None],
        disk: RealDisk,
    ) -> None:
        self.me = me
        self.records = records
        self.storage = storage
        self._directory = directory
        self._written = written
        self._broken = broken
        self._disk = disk
        self._host, self._watch, self._rng = disk.parts
        self._run_id = self._host.run_id
        self._unreleased = 0
        self._waiting: list[_Submission] = []
        self._under_way: list[_Submission] = []
        #: The files when a commit failed: what was not synced then may be lost.
        self._at_failure: Moment | None = None
        self._has_failed = False

    def submit(self, records: list[Record], release: Callable[[], None]) -> None:
        if not records and not self._unreleased:
            release()
            return
        self._unreleased += 1
        self._waiting.append(_Submission(records, release))
        self._begin()

    def die(self) -> tuple[Image, list[Record]]:
        """End with the process. Return the files' contents, and the records of the commit in progress."""
        records = self._records_under_way()
        if self._at_failure is not None:
            is_lost = self._rng.random() < 0.7
            image = self._at_failure.after_power_failure(self._rng) if is_lost else self._at_failure.files
        elif records:
            image = self._cut_short(records)
        else:
            image = read_image(self._directory)
        self.storage.close()
        return image, records

    def _begin(self) -> None:
        if self._waiting and not self._under_way and not self._has_failed:
            self._under_way, self._waiting = self._waiting, []
            self._host.scheduler.after(self._disk.draw_delay_s(), self._commit)

    def _records_under_way(self) -> list[Record]:
        return [record for submission in self._under_way for record in submission.records]

    def _commit(self) -> None:
        """End a commit, which may fail. A paused process learns of it later."""
        if self._host.run_id != self._run_id:
            return
        records = self._records_under_way()
        if records and not self._append(records):
            self._host.dispatch(self._broken)
            return
        self._written.add(records)
        for record in records:
            self._watch.became_durable(self.me, record)
        group, self._under_way = self._under_way, []
        self._disk.appended()
        self._begin()
        self._host.dispatch(lambda: self._release(group))

    def _append(self, records: Sequence[Record]) -> bool:
        """Append records, and return whether nothing went wrong."""
        records = self._hastened(records, 0.05)
        failure = self._disk.draw_failure()
        if failure is None:
            with self._disk.scale.applied():
                self.storage.append(records)
            return True
        with self._disk.scale.applied(), appending_with(failure, self._directory, self._rng) as steps:
            try:
                self.storage.append(records)
            except StorageFailed:
                self._has_failed = True
        if self._has_failed:
            self._at_failure = steps.now()
            self._disk.count("failed commits")
            self._host.trace.log(self._host.name, f"disk: {failure.value}")
        return not self._has_failed

    def _hastened(self, records: Sequence[Record], probability: float) -> Sequence[Record]:
        """Perhaps add a truncation that drops nothing, but may begin a segment. Else few commits would."""
        return [*records, Truncated(0, 0)] if self._rng.random() < probability else records

    def _release(self, group: Sequence[_Submission]) -> None:
        for submission in group:
            submission.release()
            self._unreleased -= 1

    def _cut_short(self, records: Sequence[Record]) -> Image:
        """Cut an append short at any step, since the process dies during it. Return the files' contents."""
        with self._disk.scale.applied(), watching(Steps(self._directory)) as steps:
            self.storage.append(self._hastened(records, 0.6))
        moment = self._rng.choice([*steps.moments, steps.now()])
        how = self._rng.choice(("by a power failure", "by a power failure", "by a kill"))
        self._host.trace.log(self._host.name, f"disk: a commit is cut short {how}")
        self._disk.count(f"commits cut short {how}")
        if segments_of(moment.files) != segments_of(moment.listed) or any(".tmp" in name for name in moment.files):
            self._disk.count("changes of segment cut short")
        return moment.files if how == "by a kill" else moment.after_power_failure(self._rng)


def new_directory() -> Path:
    """A directory for the disks of one cluster, which its owner removes."""
    return Path(tempfile.mkdtemp(prefix=_PREFIX, dir=_parent()))


@functools.cache
def _parent() -> Path:
    """Return the parent of the directories, after removing those that killed processes have left."""
    parent = _RAM if _RAM.is_dir() else Path(tempfile.gettempdir())
    for left in parent.glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError):  # Its process has just removed it.
            if time.time() - left.stat().st_mtime > _ABANDONED_S:  # A process id says nothing in another namespace.
                shutil.rmtree(left, ignore_errors=True)
    return parent


class RealDisk:
    """Implements ``disk.AcceptorDisk``."""

    def __init__(self, host: Host, watch: Watch, profile: StoreProfile, root: Path) -> None:
        self._host = host
        self._watch = watch
        self._profile = profile
        self._rng = host.scheduler.stream(f"disk/{host.name}")
        self._directory = root / host.name
        self.scale = Scale.draw(self._rng)
        self._journal: RealJournal | None = None
        #: The owner of the data, and their contents after the last append that ended.
        self._member: Member | None = None
        self._written = Written()
        #: Records of the commit that was in progress when the process died.
        self._under_way: list[Record] = []
        self._damage = ""
        #: The files' contents at some times of this life of the data.
        self._old: deque[Image] = deque(maxlen=8)
        #: The files' contents in earlier lives.
        self._past: deque[Image] = deque(maxlen=4)
        #: The watermark before a power failure made it older.
        self._last_watermark = b""
        self._synced_position = 0
        host.on_crash(self._crashed)

    @property
    def remembers(self) -> bool:
        return self._member is not None and not self._damage

    def open(self, fresh: Member, broken: Callable[[], None]) -> RealJournal:
        if self._rng.random() < _DIES_WHILE_OPENING:
            self._die_while_opening(fresh)
        storage, refusal = self._open_as_role(fresh)
        try:
            records = storage.load()
            me = Member(Role.ACCEPTOR, fresh.index, storage.incarnation)
            self._check(me, records, refusal)
        except BaseException:
            storage.close()
            raise
        self._host.trace.log(self._host.name, f"disk opened by {me} with {len(records)} records")
        self._member, self._under_way, self._damage = me, [], ""
        self._watch_syncs(storage)
        self._old.append(read_image(self._directory))
        self._journal = RealJournal(me, records, storage, self._directory, self._written, broken, self)
        return self._journal

    def wipe(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)
        self._forget()

    def damage(self) -> None:
        """Damage the files, see ``storage_faults``. The storage must detect it, unless it has no effect."""
        if self._member is None:
            return
        if self._rng.random() < _LOSES_LOG:
            for name in segments_of(read_image(self._directory))[-1:]:
                (self._directory / name).unlink()
            self._damage = "the last segment is gone, after whatever else has happened"
        elif self._past and self._rng.random() < _IS_EXCHANGED:
            write_image(self._directory, from_another_life(read_image(self._directory), self._rng.choice(self._past)))
            self._damage = "the log is of another life"
            self.count("logs of another life")
        else:
            self._decay(self._member)
        self._host.trace.log(self._host.name, f"disk damaged: {self._damage}")

    def _decay(self, member: Member) -> None:
        (self._directory / WATERMARK).write_bytes(self._last_watermark)
        if self._rng.random() < _STOPS_IN_ORDER:
            try:
                self._opened(member).close()
            except StorageCorrupt as error:
                UndamagedDiskIsAccepted().refused(member, str(error))
        image, self._damage = damaged(read_image(self._directory), list(self._old), self._rng)
        write_image(self._directory, image)

    def close(self) -> None:
        """Close the open files at the end of the run."""
        if self._journal is not None:
            self._journal.storage.close()
            self._journal = None

    def draw_delay_s(self) -> float:
        """Draw the duration of a commit."""
        profile, rng = self._profile, self._rng
        stalls = rng.random() < profile.stall_probability
        return rng.uniform(profile.sync_min_s, profile.sync_max_s) + stalls * rng.uniform(0, profile.stall_max_s)

    def draw_failure(self) -> CommitFailure | None:
        """Draw whether and how a commit fails."""
        fails = self._rng.random() < self._profile.sync_failure_probability
        return self._rng.choice(list(CommitFailure)) if fails else None

    @property
    def parts(self) -> tuple[Host, Watch, random.Random]:
        """The objects that a disk shares with its journals."""
        return self._host, self._watch, self._rng

    def appended(self) -> None:
        """Now and then keep a copy of the files after a commit, to put it back later as old data."""
        if self._rng.random() < _REMEMBERS_OLD:
            self._old.append(read_image(self._directory))

    def count(self, what: str) -> None:
        """Count an event that every release should have seen."""
        self._watch.counts[f"disk: {what}"] += 1

    def _watch_syncs(self, storage: DurableStorage) -> None:
        """Record each sync of the watermark, the first of which was part of the opening."""
        sync = storage._watermark.sync

        def synced() -> None:
            sync()
            self._synced_position = self._acknowledged()

        self._synced_position = self._acknowledged()
        storage._watermark.sync = synced

    def _acknowledged(self) -> int:
        mark = read_watermark(self._directory)
        return 0 if mark is None else mark.position

    def _forget(self) -> None:
        self._past.extend(list(self._old)[-1:])
        self._member, self._damage = None, ""
        self._written, self._under_way = Written(), []
        self._old.clear()

    def _open_as_role(self, fresh: Member) -> tuple[DurableStorage, str]:
        """Open the data as ``roles.acceptor`` does: set corrupt data aside, and begin anew. Also return the error."""
        try:
            return self._opened(fresh), ""
        except StorageCorrupt as error:
            stash_directory(self._directory)
            return self._opened(fresh), str(error).replace(str(self._directory), "")

    def _opened(self, fresh: Member) -> DurableStorage:
        with self.scale.applied():
            return DurableStorage(
                self._directory, ensemble="e", role=fresh.role, index=fresh.index, incarnation=fresh.incarnation
            )

    def _die_while_opening(self, fresh: Member) -> None:
        """Simulate an earlier start that did not finish: its process died, or the disk failed."""
        does_die = self._rng.random() < 0.5
        steps = Steps(self._directory, 0 if does_die else self._rng.randint(1, OPENING_STEPS))
        try:
            with watching(steps):
                self._opened(fresh).close()
        except StorageFailed:
            if not steps.has_failed:
                raise
        except StorageCorrupt as error:
            if not self._damage:
                UndamagedDiskIsAccepted().refused(self._member, str(error))
            return
        if does_die:
            write_image(self._directory, self._rng.choice(steps.moments).files)
        if steps.has_failed or does_die:
            self.count("openings cut short")

    def _check(self, me: Member, records: Sequence[Record], refusal: str) -> None:
        if not self._damage and (refusal or self._member not in (None, me)):
            UndamagedDiskIsAccepted().refused(self._member, refusal or f"it is {me} now")
        if refusal:
            self._host.trace.log(self._host.name, f"disk refused: {refusal}")
        if me == self._member:
            served = ServedAsWritten().check(me, records, self._written, self._under_way)
            if self._under_way:
                self.count(f"commits in flight that {'vanished' if served is self._written else 'survived'}")
            if self._damage:
                self.count("damage without effect")
            self._written = served
        else:
            ServedAsWritten().check(me, records, Written(), ())
            if self._damage:
                self.count("damage found" if refusal else "damage that left nothing")
            self._forget()

    def _crashed(self) -> None:
        if self._journal is None:
            return
        synced_position = self._synced_position  # Closing the files here syncs them, too.
        image, self._under_way = self._journal.die()
        self._journal = None
        write_image(self._directory, image)
        self._old.append(image)
        if len(segments_of(image)) > 1:
            self.count("deaths with several segments")
        self._last_watermark = image[WATERMARK]
        if self._rng.random() < _POWER_FAILS:
            self._take_watermark_back(synced_position)

    def _take_watermark_back(self, synced_position: int) -> None:
        """Set the watermark back to any number since its last sync."""
        last = read_watermark(self._directory)
        assert last is not None
        mark = Watermark(self._directory, last.identity)
        mark.raise_to(self._rng.randint(synced_position, last.position))
        mark.close()
