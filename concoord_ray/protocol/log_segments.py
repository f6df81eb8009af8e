"""A segment encodes consecutive decided slots. The decided log is stored as segments, on disks and in archives alike.

A segment is a prefix, a body in MessagePack, and a checksum of both. So segments can be appended to one file, and a
reader detects where a crash has truncated that file.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Iterator
from hashlib import blake2b

import msgspec

from concoord_ray.errors import StorageCorrupt, StorageError
from concoord_ray.protocol.batches import RULES_VERSION
from concoord_ray.protocol.snapshots import OLDEST_FORMAT
from concoord_ray.protocol.version_compatibility import too_old_error

#: Earlier releases must refuse these segments, since they know only earlier rules.
SEGMENT_FORMAT = RULES_VERSION
_MAGIC = b"CCLG"
#: Magic, format, and length of the body in bytes.
_PREFIX = struct.Struct(">4sHQ")
_CHECKSUM_BYTES = 16


class Segment(msgspec.Struct, frozen=True, array_like=True):
    """The values that one ensemble has decided for consecutive slots."""

    ensemble: str
    first_slot: int
    values: tuple[bytes, ...]
    #: The ensemble's minor version of Python, such as 11 for 3.11. The values may contain code compiled for it.
    python: int = sys.version_info.minor

    @property
    def next_slot(self) -> int:
        """The first slot after this segment."""
        return self.first_slot + len(self.values)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Segment).decode


def encode_segment(segment: Segment) -> bytes:
    """Return a segment as bytes."""
    body = _encode(segment)
    checked = _PREFIX.pack(_MAGIC, SEGMENT_FORMAT, len(body)) + body
    return checked + _checksum(checked)


def decode_segments(data: bytes, origin: str) -> Iterator[Segment]:
    """Yield the segments that were appended to form ``data``. ``origin`` is the file or URL that errors name.

    Raises StorageCorrupt at the first segment that is damaged or incomplete, after yielding those before it.
    Raises StorageError if a segment is intact, but of a later release; and OtherVersion if it is too old.
    """
    view = memoryview(data)
    begin = 0
    while begin < len(view):
        body_begin = begin + _PREFIX.size
        if body_begin > len(view):
            raise StorageCorrupt(f"{origin}: the segment at byte {begin} is incomplete.")
        magic, version, body_bytes = _PREFIX.unpack_from(view, begin)
        end = body_begin + body_bytes
        if magic != _MAGIC or view[end : end + _CHECKSUM_BYTES] != _checksum(view[begin:end]):
            raise StorageCorrupt(f"{origin}: the segment at byte {begin} is incomplete or does not match its checksum.")
        if version < OLDEST_FORMAT:
            raise too_old_error(origin)
        if version > SEGMENT_FORMAT:
            raise StorageError(f"{origin} is of format {version}: read it with the later release that wrote it.")
        yield _decode(view[body_begin:end])
        begin = end + _CHECKSUM_BYTES


def _checksum(data: bytes | memoryview) -> bytes:
    return blake2b(data, digest_size=_CHECKSUM_BYTES).digest()
