"""Segments come back as they were written, and no damage goes unnoticed."""

from __future__ import annotations

import pytest

from concoord_ray.errors import StorageCorrupt
from concoord_ray.protocol.log_segments import Segment, decode_segments, encode_segment

FIRST, SECOND = Segment("e", 5, (b"a", b"", b"ccc")), Segment("e", 8, (b"d",))
DATA = encode_segment(FIRST) + encode_segment(SECOND)


def test_appended_segments_are_read_in_order() -> None:
    assert list(decode_segments(DATA, "log")) == [FIRST, SECOND]
    assert FIRST.next_slot == SECOND.first_slot


def test_a_file_that_is_cut_off_yields_its_complete_segments() -> None:
    boundary = len(encode_segment(FIRST))
    for end in range(boundary + 1, len(DATA)):
        segments = decode_segments(DATA[:end], "log")
        assert next(segments) == FIRST
        with pytest.raises(StorageCorrupt, match=f"log: the segment at byte {boundary}"):
            next(segments)


def test_every_changed_byte_is_noticed() -> None:
    for index in range(len(DATA)):
        damaged = bytearray(DATA)
        damaged[index] ^= 1
        with pytest.raises(StorageCorrupt):
            list(decode_segments(bytes(damaged), "log"))
