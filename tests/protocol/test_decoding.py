"""Slots come back as they were written, and their large commands are not copied."""

from __future__ import annotations

from concoord_ray.paxos.messages import stop_sign
from concoord_ray.protocol.batches import NOOP, Batch
from concoord_ray.protocol.commands import LARGE_BYTES, Call, Delete, Entry, encode_message
from concoord_ray.protocol.decoding import decode_batch, decode_large_command, decode_outline
from concoord_ray.protocol.saved_state import encode_slot_of_records
from tests.paxos.pieces import view


def test_only_a_large_command_is_a_view_of_its_slot() -> None:
    batch = Batch(1, 2, tuple(Entry(3, 4, ((1, 2),), bytes(LARGE_BYTES + more)) for more in (0, 1)))
    decoded = decode_batch(encode_message(batch))
    assert (decoded, [type(each.command).__name__ for each in decoded.entries]) == (batch, ["bytes", "memoryview"])
    for command in (Call(1, "put", "main", b"arguments"), Delete(1)):
        assert decode_large_command(encode_message(command)) == command


def test_neither_a_stop_sign_nor_a_slot_for_fault_records_has_a_time() -> None:
    value = stop_sign(view())
    assert decode_batch(value) == decode_outline(value) == Batch(0, 0, (), value)
    assert decode_batch(encode_slot_of_records(())) == decode_batch(NOOP) == Batch(0, 0, ())
