"""Transfer a result that exceeds a network frame in pieces, from the reply cache to a process or a calling object.

The receiver asks for one piece at a time, so other calls run in between. Replicas may have different pickles of the
same result. Each piece therefore identifies its pickle, and the transfer restarts if a new leader has another.
"""

from __future__ import annotations

import msgspec

from concoord_ray.protocol.commands import Outcome, ResultPiece

#: The pieces received so far, by ``ResultPiece.checksum``. It has at most one key, and is plain data for snapshots.
ReceivedPieces = dict[int, list[bytes]]

decode_piece = msgspec.msgpack.Decoder(ResultPiece).decode


def cut_piece(outcome: Outcome, payload: bytes, offset: int, max_bytes: int) -> ResultPiece:
    """Return the piece of a reply's payload that starts at ``offset``."""
    checksum = hash(payload)  # Python caches it, so only the first piece reads the whole payload.
    return ResultPiece(outcome, len(payload), checksum, offset, payload[offset : offset + max_bytes])


def next_offset(received: ReceivedPieces) -> int:
    """Return the offset of the first missing piece."""
    return sum(len(data) for pieces in received.values() for data in pieces)


def add_piece(received: ReceivedPieces, piece: ResultPiece) -> bytes | None:
    """Add a piece, unless it is a duplicate. If it was the last, remove all pieces and return the whole payload."""
    if piece.checksum not in received:
        received.clear()
        received[piece.checksum] = []
    if piece.offset != next_offset(received):
        return None
    received[piece.checksum].append(piece.data)
    return b"".join(received.pop(piece.checksum)) if next_offset(received) == piece.size_bytes else None
