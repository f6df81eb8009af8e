"""Read, extend and prune the chain of one archive. Every method blocks, and may raise ``ArchiveUnavailable``.

The **chain** is a sequence of numbered **manifests** in object storage, each written by put-if-absent. A manifest holds
a part of the log and names a snapshot. Restoring its state takes that snapshot, and the log in the manifests from its
``first_manifest`` on. A **run** (an ensemble from one start to its stop) becomes the archive's owner by writing a
**claim** manifest, and is **fenced** (must stop) once another run has done so. **Retention** deletes the oldest
snapshots and manifests. It goes by ``age_s``, the total time for which the chain has had an owner.

Manifest 1,234,567 is the object ``log/000001/234/000001234567``. So three short listings find the last manifest, in
whatever order a store lists its objects.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime, timezone
from typing import NamedTuple

from msgspec.structs import replace

from concoord_ray.errors import ArchiveUnavailable, ConfigurationError, StorageCorrupt
from concoord_ray.errors.advice import advise
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.log_segments import Segment, encode_segment
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.snapshots import header
from concoord_ray.storage.archive.bucket import Bucket
from concoord_ray.storage.archive.manifest import (
    NO_STATE,
    Contact,
    Manifest,
    ManifestKind,
    RunInfo,
    SnapshotRef,
    decode_manifest,
    encode_manifest,
)
from concoord_ray.storage.archive.timeline import ClockReading
from concoord_ray.storage.disk.snapshot_format import file_pieces, parse_file

_LOG = "log"
_SNAPSHOTS = "snapshots"
_FENCED = "fenced"
_UPDATES = "updates"
_PROBE = "put-if-absent-probe"
#: The number of manifests that are downloaded at once.
MAX_CONCURRENT_READS = 16
#: How many further manifests a search tries instead of a damaged or missing manifest.
_NEIGHBOURS = 4


class ChainEnd(NamedTuple):
    """The last manifest, and whether the snapshot that it names exists in the bucket."""

    manifest: Manifest
    is_intact: bool


def key_of(number: int) -> str:
    """Return the name of a manifest's object."""
    return f"{_LOG}/{number // 1_000_000:06}/{number // 1000 % 1000:03}/{number:012}"


def time_text(wall_ns: int) -> str:
    """Return a wall time as ISO 8601, in UTC."""
    return datetime.fromtimestamp(wall_ns / 1e9, timezone.utc).isoformat(timespec="milliseconds")


def fenced_name(snapshot: SnapshotRef) -> str:
    """Return the name for the last state of a fenced run. It begins with the time, in UTC."""
    return f"{datetime.fromtimestamp(snapshot.wall_ns / 1e9, timezone.utc):%Y-%m-%dT%H-%M-%SZ}-{snapshot.run_id}"


class Chain:
    """The archive of the ensemble called ``name`` under ``url``."""

    def __init__(self, url: str, name: str) -> None:
        self._name = name
        self.bucket = Bucket(f"{url}/{name}")

    def __str__(self) -> str:
        return self.bucket.url

    # Reading.

    def find(self, number: int) -> Manifest | None:
        """Return a manifest, or None if there is none. This is one request. Raises StorageCorrupt."""
        key = key_of(number)
        data = self.bucket.get(key)
        return None if data is None else decode_manifest(data, number, self.bucket.url_of(key))

    def read(self, number: int) -> Manifest:
        """Return a manifest. Raises StorageCorrupt if it is missing or damaged."""
        if (manifest := self.find(number)) is None:
            raise StorageCorrupt(f"{self.bucket.url_of(key_of(number))} is missing.")
        return manifest

    def last(self) -> Manifest | None:
        """Return the last manifest, or None if the archive is empty. Raises StorageCorrupt."""
        for numbers in self._folders(backwards=True):
            if numbers:
                try:
                    return self.read(numbers[-1])
                except StorageCorrupt as error:
                    raise StorageCorrupt(f"{error} Put it back; or delete it, which loses the calls in it.") from error
        if self.snapshot_keys():  # Snapshots without manifests mean damage. Starting empty would lose the data.
            raise StorageCorrupt(
                f"{self.bucket.url_of(_LOG)} is missing, and the archive has only snapshots. Put it back. Or move "
                f"{self} elsewhere, and give its newest snapshot to "
                f"{advise('recover', self._name, source=..., archive=...)}, which loses all calls after that snapshot."
            )
        return None

    def after(self, known: Manifest) -> Manifest:
        """Return the last manifest, given a recent one. This is one request if ``known`` is still the last."""
        for _ in range(_NEIGHBOURS):  # A listing would take as many requests.
            if (following := self.find(known.number + 1)) is None:
                return known
            known = following
        return self.last() or known

    def end(self, known: Manifest | None = None) -> ChainEnd:
        """Return the last manifest of a chain that has been claimed, and whether its snapshot still exists.

        If all manifests were deleted, return ``known``, the last manifest that the writer has seen, as not intact: the
        writer continues from a new snapshot (Rule A8). Without ``known``, an empty chain raises StorageCorrupt.
        """
        if known is not None and not self.last_number():
            return ChainEnd(known, is_intact=False)
        if (manifest := self.last()) is None:
            raise StorageCorrupt(
                f"{self} is empty, although this run has claimed it. It was deleted, or is not the same place on every "
                f"node: file:// needs a file system that all nodes share."
            )
        return ChainEnd(replace(manifest, log=b""), self._is_intact(manifest))  # A writer does not need the log.

    def oldest(self, last: Manifest) -> Manifest:
        """Return the first manifest whose state can be restored."""
        first = self.first_number()

        def is_unrestorable(manifest: Manifest) -> bool:
            return manifest.first_manifest < first or manifest.next_slot == NO_STATE

        before = self.search(first, last.number, is_unrestorable)
        return self.read(first if before is None else min(before.number + 1, last.number))

    def snapshot_keys(self) -> dict[str, int]:
        """Return the names of the snapshots' objects, oldest first, each with its ``first_manifest``."""
        names = ((name, name.partition("-")[0]) for name in self.bucket.children(_SNAPSHOTS))
        return {f"{_SNAPSHOTS}/{name}": int(number) for name, number in names if number.isdigit()}

    def missing(self, manifest: Manifest) -> dict[str, int]:
        """Return the keys of the missing objects that a restore of ``manifest`` needs, each with its manifest's number.

        This detects external deletion while the owner can still repair it. A missing snapshot has the number
        ``first_manifest``. Nothing is downloaded, so damaged objects are not found.
        """
        keys = {key_of(number): number for number in range(manifest.first_manifest, manifest.number + 1)}
        for folder in sorted({key.rpartition("/")[0] for key in keys}):
            for name in self.bucket.children(folder):
                keys.pop(f"{folder}/{name}", None)
        if manifest.snapshot is not None and not self.bucket.exists(manifest.snapshot.key):
            return {manifest.snapshot.key: manifest.first_manifest, **keys}
        return keys

    def fenced_states(self) -> list[str]:
        """Return the URLs of the states that fenced runs have saved, oldest first (Rule A10)."""
        return [self.bucket.url_of(f"{_FENCED}/{name}") for name in self.bucket.children(_FENCED)]

    def state(self, manifest: Manifest, progress: Callable[[str, int, int], None] = lambda *_: None) -> SavedState:
        """Download the snapshot and log that restore the state of ``manifest``. StorageCorrupt names a bad object."""
        if manifest.next_slot == NO_STATE:  # The run restarted from its nodes' disks, and has uploaded nothing yet.
            raise StorageCorrupt(
                f"{self} has no state: its owner began from storage=, and ended before it had uploaded a snapshot. "
                f"Start on the nodes that have those data, or delete {self} to begin without them."
            )
        numbers = range(manifest.first_manifest, manifest.number + 1)
        segments = []
        pool = ThreadPool(MAX_CONCURRENT_READS, "concoord-archive")
        try:
            snapshot = pool.submit(self._snapshot, manifest.snapshot)
            for n_read, part in enumerate(pool.map(self.read, numbers), 1):
                segments += part.segments(self.bucket.url_of(key_of(part.number)))
                progress("Reading the archive", n_read, len(numbers) + 1)  # The snapshot counts as one more object.
            location = "" if manifest.snapshot is None else self.bucket.url_of(manifest.snapshot.key)
            owner = manifest.owner
            saved = SavedState(owner.ensemble, snapshot.result(), config=owner.config, snapshot_location=location)
        except StorageCorrupt as error:
            raise StorageCorrupt(
                f"The archive cannot be restored: {error} Put it back, or go back to a time before it with "
                f"{advise('recover', self._name, source=..., at=..., archive=...)}, which loses all later calls."
            ) from error
        finally:
            pool.shutdown(cancel_futures=True)
        progress("Reading the archive", len(numbers) + 1, len(numbers) + 1)
        return saved.extended(segments, str(self))

    # Writing.

    def append(self, manifest: Manifest, previous: Manifest | None, segment: Segment | None = None) -> ChainEnd:
        """Try to append ``manifest``, with the log ``segment``. Return the chain's end, perhaps another writer's."""
        return self.end_after(manifest, previous, is_put=self.put(manifest, segment))

    def put(self, manifest: Manifest, segment: Segment | None) -> bool:
        """Take the first step of ``append``, which is one request. Return False if the manifest's number is taken."""
        return self._create(manifest if segment is None else replace(manifest, log=encode_segment(segment)))

    def end_after(self, manifest: Manifest, previous: Manifest | None, *, is_put: bool) -> ChainEnd:
        """Take the second step of ``append``: return the chain's end, given the result of ``put``."""
        # A writer that was paused may succeed under a number that retention has freed. But then the snapshot that
        # ``previous`` names is gone too (Rule A6). In any doubtful case, list the chain to find its real end.
        if is_put and previous is not None and self._is_intact(previous):
            return ChainEnd(manifest, is_intact=True)
        end = self.end()
        # If the archive was deleted and another run has started a new chain, remove our manifest from it (Rule A8).
        if previous is not None and end == ChainEnd(manifest, is_intact=False) and self._was_recreated(previous):
            self.bucket.delete([key_of(manifest.number)])
            return self.end()
        return end

    def claim(
        self,
        run: RunInfo,
        previous: Manifest | None,
        members: tuple[Contact, ...] = (),
        bootstrap: bytes = b"",
        *,
        is_restart: bool = False,
    ) -> bool:
        """Write a run's first manifest after ``previous``, and return whether the run owns the archive now.

        It does not if the old owner has written another manifest since, whose calls this run would miss (Rule A3).

        The run starts from the snapshot ``bootstrap``, from its nodes' disks (``is_restart``), or empty. ``members``
        are its addresses. Idempotent. Raises ConfigurationError if the store does not have put-if-absent.
        """
        now_ns = time.time_ns()
        if previous is None:
            manifest = Manifest(
                number=1,
                kind=ManifestKind.CLAIM,
                owner=run,
                wall_ns=now_ns,
                as_of_ns=0,
                next_slot=NO_STATE if is_restart else 0,  # The state on the disks is not in the archive yet.
                founder=run.run_id,  # This distinguishes the chain from another that is started after its deletion.
            )
        else:
            manifest = previous.following(ManifestKind.CLAIM, run, now_ns)
        if not is_restart:
            # A log may be replayed only on a snapshot of the same ensemble and package release (Rule A11). If neither
            # has changed, ``bootstrap`` is the state that was restored from this chain, and needs no upload.
            is_same = previous and (previous.owner.ensemble, previous.owner.release) == (run.ensemble, run.release)
            if bootstrap and not is_same:
                manifest = self._with_uploaded_bootstrap(manifest, bootstrap)
            # Record the wall time at which the log resumes, for point-in-time recovery.
            manifest = manifest.with_readings([ClockReading(manifest.next_slot, now_ns)])
        manifest = replace(manifest, members=members)
        last = self.append(manifest, previous).manifest
        if last == manifest:
            self._check_put_if_absent()
        return last.owner.run_id == run.run_id

    def _check_put_if_absent(self) -> None:
        """Raise ConfigurationError unless the store refuses to create an object that exists.

        The object stays. So only an archive's first claim writes a name twice in a row, which GCS and R2 throttle.
        """
        content = b"This object tests the store for put-if-absent.\n"
        if self.bucket.create(_PROBE, content) and self.bucket.create(_PROBE, content):
            raise ConfigurationError(
                f"{self} is in a store that ignores put-if-absent (If-None-Match), so two clusters could own it at "
                f"once. Use a store, or a release of it, that has conditional writes."
            )

    def _with_uploaded_bootstrap(self, claim: Manifest, bootstrap: bytes) -> Manifest:
        """Upload the snapshot from which a run starts, and return the run's claim with a reference to that snapshot.

        The run's log needs this base if the chain is empty, or was written by another ensemble or package release.
        """
        snapshot = SnapshotRef(
            first_manifest=claim.number,
            slot=header(bootstrap).next_slot,
            run_id=claim.owner.run_id,
            size_bytes=len(bootstrap),
            wall_ns=claim.wall_ns,
            effort_bytes=claim.effort_bytes,  # The cumulative replay cost. Its growth makes the next snapshot due.
            age_s=claim.age_s,
        )
        self.upload(snapshot, bootstrap, claim.owner.ensemble)
        return replace(claim, next_slot=snapshot.slot, snapshot=snapshot, wall_ns=time.time_ns())  # After the upload.

    def upload(self, snapshot: SnapshotRef, data: bytes | ChunkedBytes, ensemble: str) -> None:
        """Write a snapshot, in the format of a backup."""
        self.bucket.put(snapshot.key, file_pieces(data, ensemble=ensemble, slot=snapshot.slot))

    def upload_fenced(self, snapshot: SnapshotRef, data: bytes | ChunkedBytes, ensemble: str) -> str:
        """Write the last state of a fenced run beside the chain, as a backup, and return its URL (Rule A10)."""
        key = f"{_FENCED}/{fenced_name(snapshot)}"
        self.bucket.put(key, file_pieces(data, ensemble=ensemble, slot=snapshot.slot))
        return self.bucket.url_of(key)

    def preserve(self, snapshot: SnapshotRef, name: str) -> str:
        """Copy a snapshot to a folder that retention does not prune, and return the copy's URL (Rule A11)."""
        key = f"{_UPDATES}/{name}"
        self.bucket.put(key, [self.bucket.get(snapshot.key) or b""])
        return self.bucket.url_of(key)

    def prune(self, last: Manifest, retention_s: float) -> None:
        """Delete the snapshots and manifests that only serve states over ``retention_s`` older than ``last``."""
        oldest_retained = self.search(
            self.first_number(), last.number, lambda manifest: manifest.age_s <= last.age_s - retention_s
        )
        if oldest_retained is None or oldest_retained.first_manifest == 1 or not self._is_intact(oldest_retained):
            return  # Nothing is old enough, or the snapshot that would become the oldest is missing.
        old = [
            key
            for key, first_manifest in self.snapshot_keys().items()
            if first_manifest < oldest_retained.first_manifest
        ]
        # Delete snapshots before manifests, so that a paused writer can tell that its number was freed (Rule A6). A
        # writer whose previous manifest names no snapshot checks for manifest 1 instead, so delete that now too.
        self.bucket.delete([key_of(1), *old])
        for numbers in self._folders(backwards=False):
            self.bucket.delete([key_of(number) for number in numbers if number < oldest_retained.first_manifest])
            if numbers and numbers[-1] >= oldest_retained.first_manifest:
                return

    def _create(self, manifest: Manifest) -> bool:
        """Put-if-absent a manifest. Return True if this call has written it, and False if its number is taken."""
        key = key_of(manifest.number)
        failure = ArchiveUnavailable(f"Cannot write {self.bucket.url_of(key)}: another write to it is under way.")
        try:
            if self.bucket.create(key, encode_manifest(manifest)):
                return True
        except ArchiveUnavailable as error:
            failure = error
        # A put is also refused while another is in flight, so only an existing object proves that the number is taken.
        with suppress(ArchiveUnavailable):  # A run with only read access must still learn that it is fenced.
            if self.bucket.exists(key):
                return False
        raise failure

    def _is_intact(self, manifest: Manifest) -> bool:
        """Return whether the snapshot that ``manifest`` names exists, or manifest 1 if it names none."""
        return self.bucket.exists(key_of(1) if manifest.snapshot is None else manifest.snapshot.key)

    def _was_recreated(self, known: Manifest) -> bool:
        """Return whether the chain that contained ``known`` was deleted, and another run has begun a new chain."""
        first = None if self.bucket.exists(key_of(known.number)) else self.find(1)
        return first is not None and first.founder != known.founder

    def _snapshot(self, snapshot: SnapshotRef | None) -> bytes:
        if snapshot is None:
            return b""
        url = self.bucket.url_of(snapshot.key)
        data = self.bucket.get(snapshot.key)
        if data is None:
            raise StorageCorrupt(f"{url} is missing.")
        file_header, content = parse_file(data, url)
        if (file_header.slot, len(content)) != (snapshot.slot, snapshot.size_bytes):
            raise StorageCorrupt(f"{url} is damaged: it holds another snapshot, of slot {file_header.slot}.")
        return content

    def _folders(self, *, backwards: bool) -> Iterator[list[int]]:
        """Yield the numbers of the manifests, folder by folder."""

        def names(prefix: str) -> list[str]:
            return sorted(filter(str.isdigit, self.bucket.children(prefix)), reverse=backwards)

        for millions in names(_LOG):
            for thousands in names(f"{_LOG}/{millions}"):
                yield sorted(map(int, names(f"{_LOG}/{millions}/{thousands}")))

    def last_number(self) -> int:
        """Return the number of the last manifest, which may be damaged; 0 if there is none."""
        return next((numbers[-1] for numbers in self._folders(backwards=True) if numbers), 0)

    def first_number(self) -> int:
        """Return the number below which retention has deleted the chain."""
        return 1 if self.bucket.exists(key_of(1)) else min(self.snapshot_keys().values(), default=1)

    def search(self, low: int, high: int, is_early: Callable[[Manifest], bool]) -> Manifest | None:
        """Return the last manifest from ``low`` to ``high`` for which ``is_early`` is true, or None. Uses bisection.

        ``is_early`` must be true only up to some point, as an age limit is. Unreadable manifests may lower the result.
        """
        last_early = None
        while low <= high:
            middle = (low + high) // 2
            # Use the first readable manifest from ``middle`` on, so that a few damaged ones do not derail the search.
            manifest = self._any_of(range(middle, min(high, middle + _NEIGHBOURS) + 1))
            if manifest is None and middle + _NEIGHBOURS < high:  # So many in a row: retention has deleted them.
                low = middle + 1
            elif manifest is not None and is_early(manifest):
                low = manifest.number + 1
                last_early = manifest
            else:
                high = middle - 1
        return last_early

    def _any_of(self, numbers: range) -> Manifest | None:
        """Return the first of these manifests that can be read."""
        for number in numbers:
            with suppress(StorageCorrupt):  # A restore that needs this manifest will name it.
                return self.read(number)
        return None
