"""The header of a snapshot, which every process can read without unpickling anything, and the errors of snapshots.

``snapshots.snapshot`` writes and reads what follows the header.
"""

from __future__ import annotations

import struct
import sys

import msgspec

from concoord_ray.errors import ConcoordError, StorageError
from concoord_ray.protocol.batches import RULES_VERSION
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import encode_message
from concoord_ray.protocol.executor_results import Sizes


class SnapshotFailed(ConcoordError):
    """A snapshot could not be taken, or an object could not be pickled for an upgrade.

    Nothing has changed.
    """

    def __init__(self, text: str, object_id: int | None = None, class_name: str = "", path: str = "") -> None:
        super().__init__(text)
        #: The id of the object that contains the unpicklable value, or None if no such object was found.
        self.object_id = object_id
        #: The name of that object's class.
        self.class_name = class_name
        #: The path from the object to the unpicklable value, as in ``self.jobs[3].lock``.
        self.path = path


#: Each release has a new format, since an earlier one would silently drop the fields that it does not know.
STATE_FORMAT = RULES_VERSION
#: The format of ``OLDEST_RELEASE``.
OLDEST_FORMAT = 9
_MAGIC = b"CCST"
#: Magic, format, and length of the header in bytes.
_PREFIX = struct.Struct(">4sHI")


class SnapshotUnusable(StorageError):
    """A snapshot cannot be loaded, because it is damaged, has another format, or belongs to another ensemble.

    Nothing has changed.
    """


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True):
    """The part of a snapshot that can be read without unpickling it."""

    ensemble: str
    #: The snapshot has the effects of every slot below this one.
    next_slot: int
    #: Data added by the replica, such as the next view.
    extra: bytes = b""
    #: The Python version that took it.
    python: tuple[int, int] = sys.version_info[:2]
    #: Why groups have incomplete data in this snapshot: the first few reasons, each of which names an object.
    gaps: tuple[str, ...] = ()
    sizes: Sizes = Sizes()
    #: One of those reasons, for an object whose data are entirely missing here but in the replica's memory; else empty.
    only_in_memory: str = ""


_decode_header = msgspec.msgpack.Decoder(SnapshotHeader).decode


def encode_header(head: SnapshotHeader) -> bytes:
    """Return the first bytes of a snapshot: magic, format and header."""
    encoded = encode_message(head)
    return _PREFIX.pack(_MAGIC, STATE_FORMAT, len(encoded)) + encoded


def header(data: bytes | ChunkedBytes) -> SnapshotHeader:
    """Return the header of a snapshot. Raises SnapshotUnusable."""
    decoded, _ = split_header(ChunkedBytes.of(data))
    return decoded


def format_of(snapshot: bytes) -> int:
    """Return the format number of a snapshot whose header is valid."""
    _, version, _ = _PREFIX.unpack_from(snapshot)
    return int(version)


def split_header(chunks: ChunkedBytes) -> tuple[SnapshotHeader, int]:
    """Validate and decode a snapshot's header. Return it with the offset of the body. Raises SnapshotUnusable."""
    prefix = chunks.cut(0, _PREFIX.size)  # ``cut(offset, length)`` returns a range of the snapshot's bytes.
    if len(prefix) < _PREFIX.size or not prefix.startswith(_MAGIC):
        raise SnapshotUnusable("These bytes are not a snapshot.")
    _, version, header_bytes = _PREFIX.unpack(prefix)
    if not 1 <= version <= STATE_FORMAT:
        raise SnapshotUnusable(
            f"The snapshot has format {version}, and this release has format {STATE_FORMAT}. Nothing was changed. "
            f"Use the release of concoord_ray that wrote it."
        )
    try:
        return _decode_header(chunks.cut(_PREFIX.size, header_bytes)), _PREFIX.size + header_bytes
    except msgspec.MsgspecError as error:
        raise SnapshotUnusable(f"The header of the snapshot is damaged: {error}") from error
