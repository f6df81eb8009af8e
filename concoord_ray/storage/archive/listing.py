"""Describe what archives hold: which times can be restored, from which snapshots, and who owns them.

An archive is a chain of numbered **manifests** in object storage, each with a part of the log and a snapshot's name. A
**gap** is a period whose log could not be uploaded, and which therefore cannot be restored.
"""

from __future__ import annotations

from itertools import islice

import msgspec

from concoord_ray.errors import StorageCorrupt
from concoord_ray.interpreter.thread_pool import ThreadPool
from concoord_ray.storage.archive.bucket import Bucket
from concoord_ray.storage.archive.chain import MAX_CONCURRENT_READS, Chain, time_text
from concoord_ray.storage.archive.manifest import NO_STATE, Manifest, ManifestKind

#: A listing names at most this many missing objects that the latest state needs.
_MAX_MISSING = 5


class ListedSnapshot(msgspec.Struct, frozen=True):
    """A snapshot in an archive. ``url`` is accepted wherever the URL of a backup is."""

    url: str
    slot: int
    #: The approximate time at which it was taken. Empty if the manifest after it is damaged or not written yet.
    time: str


class Contents(msgspec.Struct, frozen=True):
    """The archive of one ensemble. Times are ISO 8601, in UTC."""

    name: str
    url: str
    #: The earliest and the latest time that can be restored. Both are empty while the archive has no state.
    earliest: str
    latest: str
    #: The periods in between that cannot be restored, because the log could not be uploaded.
    gaps: tuple[tuple[str, str], ...]
    next_slot: int
    #: Whether the last owner has shut down cleanly. If it has not, ``last_written`` is the time of its last manifest,
    #: and ``hosts`` are the hosts of its members.
    is_released: bool
    last_written: str
    hosts: tuple[str, ...]
    snapshots: tuple[ListedSnapshot, ...]
    #: The missing or damaged manifests and snapshots that were found. Only a few of the older ones are checked.
    faults: tuple[str, ...]
    #: The URLs of the last states of owners that were replaced while they ran. The archive may miss their last calls.
    fenced: tuple[str, ...]


def list_archives(url: str, name: str | None = None) -> list[Contents]:
    """Describe the archives of all ensembles under a URL, or only that of ``name``. Raises StorageError."""
    names = Bucket(url).children("", only_folders=True) if name is None else [name]
    archives = []
    for ensemble_name in names:
        chain = Chain(url, ensemble_name)
        last = chain.last()
        if last is not None:
            archives.append(_contents(ensemble_name, chain, last))
    return archives


def _contents(name: str, chain: Chain, last: Manifest) -> Contents:
    """Describe one archive for a listing: its restorable period and gaps, its snapshots, and any damage found."""
    faults: list[str] = []

    def read(number: int) -> Manifest | None:  # Drops the manifest's log, which is large and not listed.
        try:
            return msgspec.structs.replace(chain.read(number), log=b"") if number <= last.number else None
        except StorageCorrupt as error:
            faults.append(str(error))
            return None

    first_numbers = chain.snapshot_keys()  # For each snapshot, the number of the first manifest after it.
    oldest = chain.oldest(last)  # The first manifest whose state can be restored.
    with ThreadPool(MAX_CONCURRENT_READS, "concoord-archive") as pool:
        first_manifests = dict(zip(first_numbers, pool.map(read, first_numbers.values()), strict=True))
    # A gap in the log ends at a snapshot, so only the first manifest after each snapshot needs to be checked.
    after_gaps = {after.number: after for after in first_manifests.values() if after and after.follows_gap}
    gaps = []
    for number, after in after_gaps.items():
        if number > oldest.number and (before := read(number - 1)):
            gaps.append((time_text(before.as_of_ns), time_text(after.as_of_ns)))
    faults += (f"{chain.bucket.url_of(key)} is missing." for key in islice(chain.missing(last), _MAX_MISSING))
    has_state = last.next_slot != NO_STATE  # An owner restarted from its nodes' disks may have uploaded nothing yet.
    return Contents(
        name=name,
        url=str(chain),
        earliest=time_text(oldest.as_of_ns) if has_state else "",
        latest=time_text(last.as_of_ns) if has_state else "",
        gaps=tuple(gaps),
        next_slot=max(0, last.next_slot),
        is_released=last.kind is ManifestKind.RELEASE,
        last_written=time_text(last.wall_ns),
        hosts=last.hosts,
        snapshots=tuple(_listed_snapshot(chain, key, manifest) for key, manifest in first_manifests.items()),
        faults=tuple(sorted(set(faults))),
        fenced=tuple(chain.fenced_states()),  # Final states saved by owners that lost the archive to another cluster.
    )


def _listed_snapshot(chain: Chain, key: str, first_manifest: Manifest | None) -> ListedSnapshot:
    _, slot, *_ = key.split("-")  # See ``SnapshotRef.key``.
    time = "" if first_manifest is None else time_text(first_manifest.wall_ns)
    return ListedSnapshot(chain.bucket.url_of(key), int(slot), time)
