"""A frame of the vote log has the bytes that every release writes, however it is assembled."""

from __future__ import annotations

import struct
import zlib

import msgspec
import pytest

from concoord_ray.paxos.messages import Accepted, Promised
from concoord_ray.storage.disk.vote_log import frame_of
from tests.storage.disk.pieces import LOW, accepted


@pytest.mark.parametrize("size_bytes", [1, 65_535, 65_536, 65_537, 1_000_000])
@pytest.mark.parametrize("vote_at", [slice(None), slice(None, None, -1), slice(1, None)], ids=["last", "first", "only"])
def test_a_frame_is_the_plain_encoding_with_zlibs_checksum(size_bytes: int, vote_at: slice) -> None:
    both: list[Promised | Accepted] = [Promised(0, LOW), accepted(3, (b"\xc4\0" * size_bytes)[:size_bytes])]
    records = both[vote_at]
    content = msgspec.msgpack.encode(records)
    start, rest, end = frame_of(records, 700)
    assert start + rest == struct.pack(">QQI", len(content), end, zlib.crc32(content)) + content
    assert end == 700 + len(start + rest)


def test_a_large_vote_is_not_copied() -> None:
    vote = accepted(3, bytes(100_000))
    assert frame_of([vote], 0)[1] is vote.pvalue.value
