"""The format of a snapshot file. A replica starts from such a file, and a backup has the same format.

The file is written atomically, and is used only if its checksums match. Its header has a separate checksum.
"""

from __future__ import annotations

import io
import os
import struct
import sys
import time
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from pathlib import Path
from typing import BinaryIO

import msgspec

from concoord_ray.errors import ConfigurationError, StorageCorrupt, StorageError
from concoord_ray.inputs.paths import local_path
from concoord_ray.protocol.batches import RULES_VERSION
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.snapshots import OLDEST_FORMAT
from concoord_ray.protocol.version_compatibility import too_old_error
from concoord_ray.storage.disk.durable_writes import replace_file, wrap_os_errors

#: The first bytes of snapshot files and watermarks.
MAGIC = b"CONCOORD"
#: Earlier releases must refuse these files, since they would execute an acceptor's log by their older rules.
FILE_FORMAT = RULES_VERSION
#: A snapshot file begins with the magic, the format, and the length of the header. Next come a checksum, which covers
#: this preamble and the header, and then the header.
_PREAMBLE = struct.Struct(">8sHH")
_CHECKSUM_BYTES = 8
_DIGEST_BYTES = 32
BLOCK_BYTES = 1 << 20


class OtherFormat(StorageError):
    """A file is undamaged, but this version of concoord_ray does not read its format. Nothing was changed."""


def check_format(path: Path | str, magic: bytes, version: int) -> None:
    """Raise OtherVersion if the file is too old, and ``OtherFormat`` if it is too new. Both fields are undamaged."""
    if magic != MAGIC or version < OLDEST_FORMAT:
        raise too_old_error(path)
    if version > FILE_FORMAT:
        raise OtherFormat(f"{path} is of format {version}: read it with the later release that wrote it.")


class FileHeader(msgspec.Struct, frozen=True, array_like=True):
    """The header of a snapshot file. ``python`` is the minor version (11 of 3.11) that wrote it."""

    ensemble: str
    slot: int
    python: int
    length_bytes: int
    digest: bytes


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(FileHeader).decode


def write_file(path: Path, data: bytes | ChunkedBytes, *, ensemble: str, slot: int, version: int = 0) -> None:
    """Write ``data``, the snapshot of ``ensemble`` at ``slot``, as a snapshot file. It replaces any file at ``path``.

    ``version`` chooses an earlier format. Raises ``StorageFailed``. A retry writes a new file, so it may succeed.
    """
    with wrap_os_errors(path):
        replace_file(path, blocks_of(file_pieces(data, ensemble=ensemble, slot=slot, version=version)))


def file_pieces(data: bytes | ChunkedBytes, *, ensemble: str, slot: int, version: int = 0) -> list[bytes]:
    """Return a snapshot file in pieces, to avoid copying ``data``. Pass ``version`` if ``data`` has an older format."""
    pieces = [data] if isinstance(data, bytes) else data.pieces
    header = FileHeader(
        ensemble=ensemble,
        slot=slot,
        python=sys.version_info.minor,  # Pickled code is valid only for this Python version.
        length_bytes=len(data),
        digest=_digest(pieces, _DIGEST_BYTES),
    )
    encoded = _encode(header)
    preamble = _PREAMBLE.pack(MAGIC, version or FILE_FORMAT, len(encoded))
    return [preamble, _digest((preamble, encoded), _CHECKSUM_BYTES), encoded, *pieces]


def parse_file(content: bytes, origin: str) -> tuple[FileHeader, bytes]:
    """Return the header and the snapshot from the bytes of a snapshot file, like ``read_file``.

    ``origin`` stands for the file's path in error messages.
    """
    return _read(origin, io.BytesIO(content))


def checked_target(path: str | Path) -> Path:
    """Validate the path of a backup before the slow work of taking it. Raises ConfigurationError if unwritable."""
    target = local_path(path, "path")
    if target.exists() and not target.is_file():
        kind = "a directory" if target.is_dir() else "no ordinary file"
        raise ConfigurationError(f"path={str(path)!r}: this is {kind}. Give the path of the file to write.")
    if not target.parent.is_dir():
        raise ConfigurationError(
            f"path={str(path)!r}: there is no directory {target.parent} on this machine. Create it."
        )
    if not os.access(target.parent, os.W_OK | os.X_OK):
        raise ConfigurationError(f"path={str(path)!r}: this process may not write to the directory {target.parent}.")
    return target


def read_file(path: Path) -> tuple[FileHeader, bytes]:
    """Read a snapshot.

    Raises ``StorageCorrupt`` unless every byte is as written, ``StorageFailed`` if it cannot be read, and the errors of
    ``check_format``.
    """
    with wrap_os_errors(path), path.open("rb") as file:
        return _read(path, file)


def verify_file(path: Path, until_s: float) -> FileHeader:
    """Check a snapshot file without keeping it in memory, and return its header. Raises the errors of ``read_file``.

    So that planning a restart from disk is quick, the check stops at the monotonic time ``until_s``, and assumes that
    the rest is intact.
    """
    state = blake2b(digest_size=_DIGEST_BYTES)
    with wrap_os_errors(path), path.open("rb") as file:
        header = _read_header(path, file)
        while block := file.read(BLOCK_BYTES):
            state.update(block)
            if time.monotonic() > until_s:
                return header
    _check_content(path, header, state.digest())
    return header


def _read(path: Path | str, file: BinaryIO) -> tuple[FileHeader, bytes]:
    header = _read_header(path, file)
    data = file.read(header.length_bytes)
    _check_content(path, header, _digest((data,), _DIGEST_BYTES))
    return header, data


def _read_header(path: Path | str, file: BinaryIO) -> FileHeader:
    """Read and check the header, and check the file's length. The file is then at the start of the snapshot."""
    preamble = file.read(_PREAMBLE.size)
    if len(preamble) < _PREAMBLE.size or not preamble.startswith(MAGIC):
        raise corrupt_file(path, "it does not start with a snapshot header")
    magic, version, header_bytes = _PREAMBLE.unpack(preamble)
    checksum = file.read(_CHECKSUM_BYTES)
    encoded = file.read(header_bytes)
    if _digest((preamble, encoded), _CHECKSUM_BYTES) != checksum:
        raise corrupt_file(path, "its header does not match the header's checksum")
    check_format(path, magic, version)  # After the checksum, so that damage is not mistaken for another version.
    header = _decode(encoded)
    begin = file.tell()
    length_bytes = file.seek(0, os.SEEK_END) - begin
    file.seek(begin)
    if length_bytes != header.length_bytes:
        raise corrupt_file(path, f"it holds {length_bytes} bytes of {header.length_bytes}")
    return header


def _check_content(path: Path | str, header: FileHeader, digest: bytes) -> None:
    if digest != header.digest:
        raise corrupt_file(path, "its content does not match the checksum")


def blocks_of(pieces: Iterable[bytes]) -> Iterator[memoryview]:
    """Cut pieces into blocks for writing."""
    for piece in pieces:
        with memoryview(piece) as view:
            for begin in range(0, len(view), BLOCK_BYTES):
                yield view[begin : begin + BLOCK_BYTES]


def _digest(pieces: Iterable[bytes], size_bytes: int) -> bytes:
    state = blake2b(digest_size=size_bytes)
    for piece in pieces:
        state.update(piece)
    return state.digest()


def corrupt_file(path: Path | str, reason: str) -> StorageCorrupt:
    """Return the error for a damaged snapshot file."""
    return StorageCorrupt(f"{path}: {reason}. It is not used; take an older one, or a peer's.")
