"""The CRC-32 of large data. zlib-ng computes the same values as zlib, about ten times faster."""

try:
    from zlib_ng.zlib_ng import crc32
except ImportError:  # The client bundle does not include zlib-ng.
    from zlib import crc32  # type: ignore[assignment,unused-ignore]

__all__ = ["crc32"]
