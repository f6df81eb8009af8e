"""The watermark: a file beside an acceptor's synced log that says how far the log must reach, and whose it must be.

A log whose end was lost or damaged looks like a log whose last append never finished. The watermark exposes that loss,
and a log copied from elsewhere, so that the acceptor does not silently forget promises and votes that it acknowledged.
"""

from __future__ import annotations

import os
import struct
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

import msgspec

from concoord_ray.errors import StorageCorrupt
from concoord_ray.storage.disk.acceptor_state import DataIdentity
from concoord_ray.storage.disk.durable_writes import replace_file, sync
from concoord_ray.storage.disk.snapshot_format import FILE_FORMAT, MAGIC, check_format

WATERMARK_FILE = "watermark"
#: The beginning of a watermark: magic, the format of the whole directory, and the position of the log's end.
_MARK = struct.Struct(">8sHQ")
_CHECKSUM_BYTES = 8


def _hash(data: bytes) -> bytes:
    return blake2b(data, digest_size=_CHECKSUM_BYTES).digest()


_encode = msgspec.msgpack.Encoder().encode
_decode_identity = msgspec.msgpack.Decoder(DataIdentity).decode


class WatermarkRecord(NamedTuple):
    """The content of a ``Watermark`` file: the position of the log's end, and the member's identity."""

    position: int
    identity: DataIdentity
    format: int


def read_watermark(directory: Path) -> WatermarkRecord | None:
    """Read the directory's watermark; None if there is none. Raises ``StorageCorrupt`` if it is damaged."""
    path = directory / WATERMARK_FILE
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    content = data[:-_CHECKSUM_BYTES]
    checksum = data[-_CHECKSUM_BYTES:]
    if len(content) <= _MARK.size or _hash(content) != checksum:
        raise StorageCorrupt(f"{path}: its {len(data)} bytes are not a valid watermark (position, member, checksum).")
    magic, version, position = _MARK.unpack_from(content)
    check_format(path, magic, version)  # Raises if the release that wrote it is too old or too new.
    try:
        return WatermarkRecord(position, _decode_identity(content[_MARK.size :]), version)
    except msgspec.MsgspecError as error:
        raise StorageCorrupt(f"{path}: its member record cannot be decoded: {error}") from error


class Watermark:
    """A small file beside the log, with the position of its end and the member's identity.

    A log that is cut short looks intact but is stale. Only a separate file can reveal that. The watermark is
    overwritten after each commit, so it is never ahead of what is durable. It is mostly written **without an fsync**,
    which would double the cost of a commit. So it is exact after the death of the process, and some seconds old after a
    power failure. Even then the loss of a whole segment is detected, because the first commit in each segment syncs the
    watermark. The position 0 means that nothing was acknowledged yet.

    The position alone would not reveal an intact log of another member or incarnation, which may be longer. So the
    watermark also holds its log's identity. It is created before the log, so the two agree whenever a process dies.
    """

    def __init__(self, directory: Path, identity: DataIdentity) -> None:
        self._identity = _encode(identity)
        self._descriptor = os.open(directory / WATERMARK_FILE, os.O_WRONLY)

    @staticmethod
    def create(directory: Path, identity: DataIdentity) -> None:
        """Make the file, durably, with nothing acknowledged yet."""
        path = directory / WATERMARK_FILE
        replace_file(path, [_encode_watermark(0, _encode(identity))])

    def raise_to(self, position: int) -> None:
        """Record the end of the log. The caller must have made the log durable up to there."""
        # Always the same number of bytes, within one disk sector: it is never half written.
        os.pwrite(self._descriptor, _encode_watermark(position, self._identity), 0)

    def sync(self) -> None:
        """Sync the watermark file to disk."""
        sync(self._descriptor)

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)


def _encode_watermark(position: int, identity: bytes) -> bytes:
    content = _MARK.pack(MAGIC, FILE_FORMAT, position) + identity
    return content + _hash(content)
