"""A manifest is one object of an archive's chain. It says which run wrote it, and which state can be restored from it.

A manifest is stored as magic bytes, a map in MessagePack, and a checksum. Unknown fields are ignored, so that a version
of this package with another protocol can still tell who owns an archive. A **run** is an ensemble from one start to its
stop.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.errors import StorageCorrupt, StorageError
from concoord_ray.paxos.messages import Member
from concoord_ray.protocol.log_segments import Segment, decode_segments
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, is_older
from concoord_ray.storage.archive.timeline import ClockReading, Span, continued

_MAGIC = b"CCLK"
_CHECKSUM_BYTES = 16
_DEFAULTS = Config()
#: ``Manifest.next_slot`` while the archive has no state yet, because the run has begun from its nodes' disks.
NO_STATE = -1


class ManifestKind(str, enum.Enum):
    """The kind of a manifest, which says whether it begins, continues or ends the ownership of the archive."""

    #: The first manifest of a run.
    CLAIM = "claim"
    #: The next part of the log, if there is any, and a heartbeat.
    LOG = "log"
    #: The last manifest of a run that has shut down cleanly.
    RELEASE = "release"


class RunInfo(msgspec.Struct, frozen=True):
    """The run that has written a manifest."""

    run_id: str
    ensemble: str
    generation: int
    #: The name of its data directories. Runs that continue from the same disks share the name.
    data_name: str
    protocol: int
    python: str
    #: Its numeric settings that differ from the defaults. Non-numeric settings are left out: they may contain secrets.
    settings: dict[str, int | float] = {}
    #: A hash of its secret, by which another cluster knows whether its own clients can call this run.
    secret_id: str = ""
    #: The URL under which it accesses the archive, by which a copy is recognized.
    url: str = ""
    #: Its release of this package. An earlier release cannot read what it writes.
    release: str = ""
    #: Whether it acknowledges a call only when the archive has it.
    archives_synchronously: bool = False

    @property
    def config(self) -> Config:
        """The settings with which the run executes its log."""
        known: dict[str, Any] = {name: self.settings[name] for name in Config.__struct_fields__ & self.settings.keys()}
        return Config(**known)

    @property
    def can_hand_over(self) -> bool:
        """Whether this release of the package can take over from the run while the run is serving."""
        return not is_older(self.release, LAST_RELEASE)

    @property
    def retention_s(self) -> float:
        """The run's ``archive_retention_s``."""
        return self.settings.get("archive_retention_s", _DEFAULTS.archive_retention_s)

    def has_other_url(self, url: str) -> bool:
        """Return whether the run's archive has another URL. The archive at ``url`` is then a copy, or an alias."""
        return self.url not in ("", url)


def numeric_settings(config: Config) -> dict[str, int | float]:
    """Return the value for ``RunInfo.settings``, which later clusters inherit.

    ``archive_may_lose_calls`` is not among them: only its own settings may make a cluster unsafe.
    """
    defaults = msgspec.structs.asdict(_DEFAULTS)
    values = {name: getattr(config, name) for name in defaults}
    return {name: value for name, value in values.items() if type(value) in (int, float) and value != defaults[name]}


class SnapshotRef(msgspec.Struct, frozen=True):
    """A snapshot in the archive."""

    #: The log after the snapshot is in the manifests from this number on.
    first_manifest: int = msgspec.field(name="first_link")  # The former name stays in saved manifests.
    slot: int
    run_id: str
    size_bytes: int
    #: When it was taken.
    wall_ns: int
    #: The chain's ``effort_bytes`` before ``first_manifest``.
    effort_bytes: int = 0
    #: The chain's ``age_s`` when the snapshot was begun.
    age_s: float = 0.0

    @property
    def key(self) -> str:
        """The snapshot's key in the bucket.

        The key includes ``wall_ns``, so that a deposed leader's late upload cannot overwrite another snapshot.
        """
        return f"snapshots/{self.first_manifest:012}-{self.slot}-{self.run_id}-{self.wall_ns}"


class Contact(NamedTuple):
    """A member, and where it listens."""

    member: Member
    host: str
    port: int


class Successor(msgspec.Struct, frozen=True):
    """A cluster to which the owner of an archive hands it over."""

    #: The id of that cluster's first run (``Plan.first_run_id``).
    cluster: str
    #: Its waiting run, and that run's replicas and registries, to which the owner sends its clients. Both may be empty.
    run_id: str = ""
    members: tuple[Contact, ...] = ()


class Manifest(msgspec.Struct, frozen=True):
    """One numbered object of an archive's chain. The first has the number 1."""

    number: int
    kind: ManifestKind
    owner: RunInfo
    #: When it was written, by the writer's clock.
    wall_ns: int
    #: The chain up to this manifest contains every slot below ``next_slot``. These slots include all calls that were
    #: answered before the wall time ``as_of_ns``, which goes back if the clock does.
    as_of_ns: int
    next_slot: int
    #: The snapshot with which a restore begins. None if a restore replays the log from slot 0, in manifest 1.
    snapshot: SnapshotRef | None = None
    #: The owner's replicas and registries.
    members: tuple[Contact, ...] = ()
    #: The estimated cost, in bytes, of replaying the chain up to this manifest. Its growth makes snapshots due.
    effort_bytes: int = 0
    #: Whether the slots between the previous manifest and ``snapshot`` are in no manifest (Rule A7).
    follows_gap: bool = False
    #: An encoded segment, or nothing.
    log: bytes = b""
    #: The total time that owners have spent on the chain, by their monotonic clocks.
    age_s: float = 0.0
    #: The spans of continuous wall time (``timeline``): the previous manifest's last, and those that begin here.
    stretches: tuple[Span, ...] = ()
    #: The id of the run that wrote manifest 1. It distinguishes this chain from a chain started after its deletion.
    founder: str = ""
    #: In a release: the cluster that is to claim next. Other clusters leave the archive to it for a time.
    successor: Successor | None = None
    #: No later slot has compiled code. Another version of Python can restore the state if the snapshot has reached it.
    code_slot: int = 0

    @property
    def first_manifest(self) -> int:
        """The first manifest that a restore of this manifest's state reads."""
        return 1 if self.snapshot is None else self.snapshot.first_manifest

    @property
    def hosts(self) -> tuple[str, ...]:
        """The hosts of the owner's members, sorted."""
        return tuple(sorted({contact.host for contact in self.members}))

    def is_stale(self, watched_s: float) -> bool:
        """Return whether the owner counts as dead after ``watched_s`` without a newer manifest.

        The manifest's wall time is ignored: with a wrong clock on either side, a live owner would lose its archive.
        """
        return watched_s >= self.owner.config.archive_takeover_s

    def following(self, kind: ManifestKind, owner: RunInfo, wall_ns: int) -> Manifest:
        """Return the next manifest, with the same state as this one and no log."""
        manifest = replace(self, number=self.number + 1, kind=kind, owner=owner, wall_ns=wall_ns, members=())
        return replace(manifest, follows_gap=False, log=b"", stretches=self.stretches[-1:], successor=None)

    def with_readings(self, readings: Iterable[ClockReading], *, may_have_stopped: bool = False) -> Manifest:
        """Return a copy with the ``stretches`` and the ``as_of_ns`` that follow from these readings of the clocks."""
        stretches = continued(self.stretches, self.number, readings, may_have_stopped=may_have_stopped)
        return replace(self, stretches=stretches, as_of_ns=stretches[-1].end_ns) if stretches else self

    def segments(self, origin: str) -> list[Segment]:
        """Return the log in this manifest. ``origin`` is the URL that errors name."""
        return list(decode_segments(self.log, origin))


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Manifest).decode


def encode_manifest(manifest: Manifest) -> bytes:
    """Return a manifest as bytes."""
    checked = _MAGIC + _encode(manifest)
    return checked + blake2b(checked, digest_size=_CHECKSUM_BYTES).digest()


def decode_manifest(data: bytes, number: int, origin: str) -> Manifest:
    """Decode and verify manifest ``number``, read from the URL ``origin``. Raises StorageCorrupt if it is damaged."""
    checked = memoryview(data)[:-_CHECKSUM_BYTES]
    checksum = data[-_CHECKSUM_BYTES:]
    if not data.startswith(_MAGIC) or blake2b(checked, digest_size=_CHECKSUM_BYTES).digest() != checksum:
        raise StorageCorrupt(f"{origin} is damaged: it does not match its checksum.")
    try:
        manifest = _decode(checked[len(_MAGIC) :])
    except msgspec.MsgspecError as error:  # The checksum matches, so this is not damage.
        raise StorageError(f"{origin} is of another format ({error}): use the version that wrote it.") from error
    if manifest.number != number:  # An intact manifest is stored under the wrong key.
        raise StorageCorrupt(f"{origin} is damaged: it holds manifest {manifest.number}.")
    return manifest
