"""Chunked bytes behave like the bytes that they consist of."""

from __future__ import annotations

import pickle
import random

import pytest

from concoord_ray.protocol.chunks import ChunkedBytes

WHOLE = bytes(range(256)) * 5


def chunked(seed: int) -> ChunkedBytes:
    """Return the same bytes, cut differently for each seed."""
    rng, chunks, at = random.Random(seed), ChunkedBytes(), 0
    while at < len(WHOLE):
        size = rng.choice((0, 1, 7, 300))
        chunks.write(WHOLE[at : at + size])
        at += size
    return chunks


@pytest.mark.parametrize("seed", range(20))
def test_cuts_of_chunked_bytes_equal_slices_of_the_bytes(seed: int) -> None:
    chunks, rng = chunked(seed), random.Random(seed)
    assert (len(chunks), bytes(chunks)) == (len(WHOLE), WHOLE)
    assert chunks == ChunkedBytes.of(WHOLE)
    for _ in range(200):
        begin, size = rng.randrange(len(WHOLE) + 10), rng.randrange(400)
        assert chunks.cut(begin, size) == WHOLE[begin : begin + size]


@pytest.mark.parametrize("seed", range(20))
def test_the_reader_of_chunked_bytes_reads_like_a_file(seed: int) -> None:
    rng, reader, at = random.Random(seed), chunked(seed).reader(3), 3
    while at < len(WHOLE):
        size = rng.randrange(400)
        if rng.random() < 0.5:
            data = reader.read(size)
        else:
            buffer = bytearray(size)
            data = bytes(buffer[: reader.readinto(memoryview(buffer))])
        assert data == WHOLE[at : at + size]
        at += size
    assert reader.read(1) == b""
    assert chunked(seed).reader().readline() == WHOLE[: WHOLE.index(b"\n") + 1]


def test_empty_chunked_bytes_have_no_pieces() -> None:
    assert ChunkedBytes.of(b"").pieces == []
    assert (
        ChunkedBytes.of(b"").cut(0, 5) == ChunkedBytes().reader().read(5) == ChunkedBytes().reader().readline() == b""
    )


def test_small_values_are_pickled_into_many_pieces() -> None:
    """Other threads can run between two pieces."""
    chunks = ChunkedBytes()
    value = {number: (number, str(number)) for number in range(50_000)}
    pickle.Pickler(chunks, 5).dump(value)
    assert max(map(len, chunks.pieces)) < 100_000
    assert pickle.Unpickler(chunks.reader()).load() == value
