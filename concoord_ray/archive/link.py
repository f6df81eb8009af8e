"""A link is one object of an archive's chain. It says which run wrote it, and which state can be restored from it.

A link is stored as magic bytes, a map in MessagePack, and a checksum. Unknown fields are ignored, so that a version of
this package with another protocol can still tell who owns an archive.
"""

from __future__ import annotations

import enum
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from concoord_ray.config import Config
from concoord_ray.errors import StorageCorrupt, StorageError
from concoord_ray.paxos.messages import Member
from concoord_ray.protocol.segments import Segment, decode_segments

_MAGIC = b"CCLK"
_CHECKSUM_BYTES = 16
#: ``ChainLink.next_slot`` while the archive has no state yet, because the run has begun from its nodes' disks.
NO_STATE = -1


class LinkKind(str, enum.Enum):
    """The kind of a link, which says whether it begins, continues or ends the ownership of the archive."""

    #: The first link of a run.
    CLAIM = "claim"
    #: The next part of the log, if there is any, and a sign of life.
    LOG = "log"
    #: The last link of a run that has ended in order.
    RELEASE = "release"


class RunInfo(msgspec.Struct, frozen=True):
    """The run that has written a link."""

    run_id: str
    ensemble: str
    generation: int
    #: The name of its data directories. Runs that go on from the same disks have the same history.
    history: str
    protocol: int
    python: str
    #: Its numeric settings that differ from the defaults. Non-numeric settings are left out: they may contain secrets.
    settings: dict[str, int | float] = {}

    @property
    def config(self) -> Config:
        """The settings with which the run executes its log."""
        known: dict[str, Any] = {name: self.settings[name] for name in Config.__struct_fields__ & self.settings.keys()}
        return Config(**known)


def numeric_settings(config: Config) -> dict[str, int | float]:
    """Return the value for ``RunInfo.settings``."""
    defaults = msgspec.structs.asdict(Config())
    values = ((name, getattr(config, name)) for name in defaults)
    return {name: each for name, each in values if isinstance(each, (int, float)) and each != defaults[name]}


class SnapshotRef(msgspec.Struct, frozen=True):
    """A snapshot in the archive."""

    #: The log after the snapshot is in the links from this number on.
    first_link: int
    slot: int
    run_id: str
    size_bytes: int
    #: When it was taken.
    wall_ns: int
    #: The chain's ``effort_bytes`` before ``first_link``.
    effort_bytes: int = 0

    @property
    def key(self) -> str:
        """The snapshot's key in the bucket.

        The key includes ``wall_ns``, so that a deposed leader's late upload cannot overwrite another snapshot.
        """
        return f"snapshots/{self.first_link:012}-{self.slot}-{self.run_id}-{self.wall_ns}"


class Contact(NamedTuple):
    """A member, and where it listens."""

    member: Member
    host: str
    port: int


class ChainLink(msgspec.Struct, frozen=True):
    """One link. The first has the number 1."""

    number: int
    kind: LinkKind
    owner: RunInfo
    #: When it was written, by the writer's clock.
    wall_ns: int
    #: The chain up to this link has every slot below ``next_slot``. These slots include all calls that were answered
    #: before the wall time ``as_of_ns``.
    as_of_ns: int
    next_slot: int
    #: The snapshot with which a restore begins. None if a restore replays the log from slot 0, in link 1.
    snapshot: SnapshotRef | None = None
    #: The owner's replicas and registries.
    members: tuple[Contact, ...] = ()
    #: The estimated cost, in bytes, of reading and replaying the chain up to this link. Its growth makes snapshots due.
    effort_bytes: int = 0
    #: Whether the slots between the previous link and ``snapshot`` are in no link (Rule A7).
    follows_gap: bool = False
    #: An encoded segment, or nothing.
    log: bytes = b""

    @property
    def first_link(self) -> int:
        """The first link that a restore of this link's state reads."""
        return 1 if self.snapshot is None else self.snapshot.first_link

    def is_stale(self, watched_s: float, wall_ns: int) -> bool:
        """Return whether this link is too old to show that its owner is alive.

        The caller has seen no newer link for ``watched_s``. The link is stale once that reaches ``archive_takeover_s``.
        If the link is already that old at ``wall_ns``, half of that time suffices. Some watching is still needed, as
        clocks may differ between clusters, and an idle owner writes a link within that half. A link that is ten times
        as old is stale at once.
        """
        takeover_s, age_s = self.owner.config.archive_takeover_s, (wall_ns - self.wall_ns) / 1e9
        is_old = age_s >= takeover_s and watched_s >= takeover_s / 2
        return is_old or watched_s >= takeover_s or age_s >= 10 * takeover_s

    def segments(self, origin: str) -> list[Segment]:
        """Return the log in this link. ``origin`` is the URL that errors name."""
        return list(decode_segments(self.log, origin))


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(ChainLink).decode


def encode_link(link: ChainLink) -> bytes:
    """Return a link as bytes."""
    checked = _MAGIC + _encode(link)
    return checked + blake2b(checked, digest_size=_CHECKSUM_BYTES).digest()


def decode_link(data: bytes, number: int, origin: str) -> ChainLink:
    """Decode the link with this number. Raises StorageCorrupt, which names ``origin``, unless it is as written."""
    checked, checksum = memoryview(data)[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
    if not data.startswith(_MAGIC) or blake2b(checked, digest_size=_CHECKSUM_BYTES).digest() != checksum:
        raise StorageCorrupt(f"{origin} is damaged: it does not match its checksum.")
    try:
        link = _decode(checked[len(_MAGIC) :])
    except msgspec.MsgspecError as error:
        raise StorageError(f"{origin} is of another format ({error}): use the version that wrote it.") from error
    if link.number != number:
        raise StorageCorrupt(f"{origin} is damaged: it holds link {link.number}.")
    return link
