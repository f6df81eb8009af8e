"""Describe what archives hold: which times can be restored, from which snapshots, and who owns them."""

from __future__ import annotations

from itertools import islice

import msgspec

from concoord_ray.archive.bucket import Bucket
from concoord_ray.archive.chain import Chain, time_text
from concoord_ray.archive.manifest import NO_STATE, Manifest, ManifestKind
from concoord_ray.errors import StorageCorrupt
from concoord_ray.thread_pool import ThreadPool

#: The number of manifests that are downloaded at once.
_AT_ONCE = 16
#: A listing names at most this many missing objects that the latest state needs.
_MOST_MISSING = 5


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
    #: Whether the last owner has ended in order. If it has not, ``last_written`` is the time of its last manifest, and
    #: ``hosts`` are the hosts of its members.
    is_released: bool
    last_written: str
    hosts: tuple[str, ...]
    snapshots: tuple[ListedSnapshot, ...]
    #: The missing or damaged manifests and snapshots that this listing has found. Of the older ones it checks only a
    #: few.
    faults: tuple[str, ...]
    #: The URLs of the last states of owners that were replaced while they ran. The archive may lack their last calls.
    fenced: tuple[str, ...]


def list_archives(url: str, name: str | None = None) -> list[Contents]:
    """Describe the archives of all ensembles under a URL, or that of one. Raises StorageError."""
    names = Bucket(url).children("", only_folders=True) if name is None else [name]
    chains = {each: Chain(url, each) for each in names}
    return [_contents(each, chain, last) for each, chain in chains.items() if (last := chain.last()) is not None]


def _contents(name: str, chain: Chain, last: Manifest) -> Contents:
    faults: list[str] = []

    def read(number: int) -> Manifest | None:
        try:
            return msgspec.structs.replace(chain.read(number), log=b"") if number <= last.number else None
        except StorageCorrupt as error:
            faults.append(str(error))
            return None

    keys = chain.snapshot_keys()
    oldest = chain.oldest(last)
    with ThreadPool(_AT_ONCE, "concoord-archive") as pool:
        manifests = dict(zip(keys, pool.map(read, keys.values()), strict=True))
    after_gaps = {each.number: each for each in manifests.values() if each and each.follows_gap}
    before_gaps = ((read(number - 1), after) for number, after in after_gaps.items() if number > oldest.number)
    gaps = tuple((time_text(before.as_of_ns), time_text(after.as_of_ns)) for before, after in before_gaps if before)
    faults += (f"{chain.bucket.url_of(key)} is missing." for key in islice(chain.missing(last), _MOST_MISSING))
    has_state = last.next_slot != NO_STATE
    return Contents(
        name,
        str(chain),
        time_text(oldest.as_of_ns) if has_state else "",
        time_text(last.as_of_ns) if has_state else "",
        gaps,
        max(0, last.next_slot),
        last.kind is ManifestKind.RELEASE,
        time_text(last.wall_ns),
        tuple(sorted({each.host for each in last.members})),
        tuple(
            ListedSnapshot(chain.bucket.url_of(key), int(key.split("-")[1]), time_text(each.wall_ns) if each else "")
            for key, each in manifests.items()
        ),
        tuple(sorted(set(faults))),
        tuple(chain.fenced_states()),
    )
