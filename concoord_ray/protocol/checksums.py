"""Checksums and hashes of bytes. zlib-ng computes the same CRC-32 as zlib, about ten times faster."""

import hashlib
from collections.abc import Iterable
from typing import Any

from concoord_ray.protocol.deployments import ID_BYTES

try:
    from zlib_ng.zlib_ng import crc32
except ImportError:  # The client bundle does not include zlib-ng.
    from zlib import crc32  # type: ignore[assignment,unused-ignore]

__all__ = ["checksum_of", "crc32", "hash_text", "hash_tokens", "strong_hash_of"]


def checksum_of(memory: Any) -> bytes:
    """Return a fast checksum. It suffices for comparing replicas, where a collision only hides one divergence."""
    return crc32(memory).to_bytes(4, "big")


def strong_hash_of(memory: Any) -> bytes:
    """Return a cryptographic hash, for keys and versions, where a collision would give a wrong result."""
    return hashlib.blake2b(memory, digest_size=16).digest()


def hash_tokens(tokens: Iterable[bytes]) -> bytes:
    """Return the digest of tokens: 16 bytes."""
    return strong_hash_of(b"".join(tokens))


def hash_text(text: str) -> bytes:
    """Return the fingerprint of a text."""
    return hashlib.blake2b(text.encode(errors="backslashreplace"), digest_size=ID_BYTES).digest()
