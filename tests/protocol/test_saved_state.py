"""Saved state is joined from segments without a gap, and keeps what is known of its slots when it is cut."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from concoord_ray.errors import StorageCorrupt
from concoord_ray.protocol.batches import NOOP, SlotDigests
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.protocol.saved_state import SavedState, encode_slot_of_records
from concoord_ray.protocol.snapshots import SnapshotHeader, encode_header
from concoord_ray.protocol.user_code_faults import FaultRecord

SAVED = SavedState.of(encode_header(SnapshotHeader("here", 5)))


def test_segments_may_overlap_but_leave_no_gap_and_belong_to_one_ensemble() -> None:
    segments = [Segment("here", 4, (b"4", b"5")), Segment("here", 6, (b"6",), 9), Segment("here", 5, (b"5", b"6"))]
    assert SAVED.extended(segments, "the file") == replace(SAVED, values=(b"5", b"6"), python=9)
    for segment, text in ((Segment("here", 6, ()), "slots 5 to 5 are missing"), (Segment("other", 5, ()), "other")):
        with pytest.raises(StorageCorrupt, match=f"the file.*{text}"):
            SAVED.extended([segment], "the file")


def test_a_cut_keeps_the_fault_records_and_digests_of_the_slots_before_it() -> None:
    old, blamed, late = (FaultRecord((1,), "it", "crashed", slot, answered_below=8) for slot in (4, 5, 6))
    digests = SlotDigests(5, {1: 50}, {}), SlotDigests(6, {1: 60}, {})
    for last, added in (
        (encode_slot_of_records((late,), digests[1:]), ()),
        (encode_slot_of_records((), digests), (encode_slot_of_records((), digests[:1]),)),
        (
            encode_slot_of_records((old, blamed, late)),
            (encode_slot_of_records((old, replace(blamed, answered_below=6))),),
        ),
    ):
        assert replace(SAVED, values=(NOOP, NOOP, last)).below(6).values == (NOOP, *added)
    assert replace(SAVED, values=(NOOP, NOOP)).below(4) == SAVED
