"""Durable storage: a member loads the records that it has appended, and truncated ones free their space."""

from __future__ import annotations

import copy
import random
from pathlib import Path
from unittest.mock import patch

import pytest

from concoord_ray.errors import StorageError, StorageFailed
from concoord_ray.paxos.acceptor import Acceptor
from concoord_ray.paxos.messages import (
    Ballot,
    Joined,
    Member,
    Message,
    P1a,
    P2a,
    Ping,
    Promised,
    Record,
    Role,
    Truncated,
    View,
)
from concoord_ray.storage.disk import vote_log
from concoord_ray.storage.disk.acceptor_storage import DurableStorage, stash_directory
from concoord_ray.storage.disk.durable_writes import sync_data
from concoord_ray.storage.disk.vote_log import segment_paths
from tests.storage.disk.pieces import (
    HIGH,
    INCARNATION,
    LOW,
    START,
    VIEW,
    accepted,
    accepted_slots,
    opened,
    records,
    small_segments,
)

LEADER = Member(Role.REPLICA, 0, 1)
SLOTS_AN_EPOCH = 50


def size_bytes(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.iterdir())


def view(epoch: int) -> View:
    return View(epoch, (Member(Role.ACCEPTOR, 0, INCARNATION),), (0,), epoch * SLOTS_AN_EPOCH)


def restored(storage: DurableStorage) -> Acceptor:
    one = Acceptor(Member(Role.ACCEPTOR, 0, storage.incarnation), page_bytes=1 << 20)
    one.restore(storage.load())
    return one


def memory(one: Acceptor) -> tuple[View | None, int, list[Message]]:
    """Return all answers of an acceptor, from a copy, because asking makes it promise."""
    asked = copy.deepcopy(one)
    asked.outputs.take()
    for epoch in range(20):
        asked.receive(LEADER, Ping(epoch, epoch, 0))
        asked.receive(LEADER, P1a(view(epoch), Ballot(1 << 40, 0, 1), 0))
    return one.view, one.truncated_below, [send.message for send in asked.outputs.take().send]


class Leaders:
    """Random messages of changing leaders to one acceptor, over several epochs."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._slot = 0

    def message(self) -> P1a | P2a | Ping:
        """Draw the next message."""
        rng = self._rng
        self._slot += rng.random() < 0.5
        epoch = max(0, self._slot // SLOTS_AN_EPOCH - (rng.random() < 0.2))
        ballot = Ballot(rng.randrange(self._slot // 10 + 1), rng.randrange(3), rng.getrandbits(64))
        kind = rng.random()
        if kind < 0.15:
            return P1a(view(epoch), ballot, 0)
        if kind < 0.2:
            return Ping(epoch, 0, max(0, self._slot - rng.randrange(20, 80)))
        if kind < 0.5:  # Of the leader that leads for ten slots.
            ballot = Ballot(self._slot // 10, 3, 9)
        return P2a(epoch, ballot, max(0, self._slot - rng.randrange(10)), rng.randbytes(rng.choice((3, 40, 2000))))


@pytest.mark.parametrize("seed", range(4))
def test_a_restored_acceptor_answers_as_before(tmp_path: Path, seed: int) -> None:
    leaders, rng = Leaders(seed), random.Random(seed)
    live = Acceptor(Member(Role.ACCEPTOR, 0, INCARNATION), page_bytes=1 << 20)
    for run_id in range(6):
        with small_segments(), opened(tmp_path / "data", incarnation=INCARNATION + run_id) as storage:
            assert memory(restored(storage)) == memory(live)
            live = restored(storage)
            for _ in range(120):
                for _ in range(rng.choice((1, 1, 5))):
                    live.receive(LEADER, leaders.message())
                storage.append(live.outputs.take().persist)
            assert memory(restored(storage)) == memory(live)
    assert live.truncated_below > 0
    assert live.view is not None
    assert live.view.epoch > 1


def test_records_are_loaded_in_an_order_that_can_be_replayed(tmp_path: Path) -> None:
    next_view = view(1)
    appended: list[Record] = [
        *START,
        accepted(3),
        Joined(next_view),
        Promised(1, HIGH),
        accepted(2),
        accepted(3, b"new"),
    ]
    with opened(tmp_path / "data") as storage:
        storage.append(appended)
        storage.append([accepted(51, epoch=1, ballot=HIGH), Truncated(2, 0)])
    assert records(tmp_path / "data") == [
        Joined(VIEW), Joined(next_view), Truncated(2, 0), accepted(2), accepted(3, b"new"),
        accepted(51, epoch=1, ballot=HIGH), Promised(0, LOW), Promised(1, HIGH),
    ]  # fmt: skip


def test_the_promise_of_an_accepted_slot_survives_its_truncation(tmp_path: Path) -> None:
    with opened(tmp_path / "data") as storage:
        storage.append([*START, accepted(0, ballot=HIGH)])
        storage.append([Truncated(1, 0)])
    assert records(tmp_path / "data") == [Joined(VIEW), Truncated(1, 0), Promised(0, HIGH)]


def test_truncation_removes_all_records_of_dropped_epochs(tmp_path: Path) -> None:
    with opened(tmp_path / "data") as storage:
        storage.append([*START, accepted(1), accepted(9), Joined(view(1)), accepted(50, epoch=1)])
        storage.append([Truncated(2, 1)])
        storage.append([Truncated(1, 0), accepted(1, epoch=1), accepted(9), Promised(0, HIGH)])  # All of it too late.
    kept = [Joined(view(1)), Truncated(2, 1), accepted(50, epoch=1), Promised(1, LOW)]
    assert records(tmp_path / "data") == kept


@pytest.mark.parametrize("votes", [1, 1000])
def test_an_append_of_any_size_is_one_sync(tmp_path: Path, votes: int) -> None:
    with opened(tmp_path / "data") as storage, patch.object(vote_log, "sync_data", wraps=sync_data) as sync:
        storage.append([*START, *accepted_slots(range(votes))])
        storage.append([])
        assert sync.call_count == 1
    assert records(tmp_path / "data") == [START[0], *accepted_slots(range(votes)), START[1]]


def test_values_of_any_size_are_loaded(tmp_path: Path) -> None:
    values = [accepted(slot, bytes([slot]) * size) for slot, size in enumerate((1, 1000, 4096, 100_000, 5_000_000))]
    with opened(tmp_path / "data") as storage:
        storage.append([*START, *values])
        storage.append([accepted(3, b"small")])
    assert records(tmp_path / "data")[1:-1] == [*values[:3], accepted(3, b"small"), values[4]]


def test_existing_data_keep_their_incarnation(tmp_path: Path) -> None:
    with opened(tmp_path / "a" / "b", incarnation=INCARNATION) as storage:
        assert storage.incarnation == INCARNATION
    with opened(tmp_path / "a" / "b", incarnation=5) as storage:
        assert storage.incarnation == INCARNATION
    with opened(tmp_path / "a" / "c", incarnation=5) as storage:
        assert storage.incarnation == 5


def test_a_data_directory_has_a_lock_a_watermark_and_a_segment_that_only_its_user_can_read(tmp_path: Path) -> None:
    data = tmp_path / "data"
    for _ in range(2):
        records(data)
        modes = {file.name: file.stat().st_mode & 0o777 for file in data.iterdir()}
        assert modes == dict.fromkeys(("lock", "watermark", f"votes-{1:020}"), 0o600)


def test_data_of_another_member_are_refused_and_left_alone(tmp_path: Path) -> None:
    with opened(tmp_path / "data") as storage:
        storage.append(START)
    with (
        pytest.raises(StorageError, match="acceptor 0 of ensemble 'e', not of acceptor 0 of ensemble 'other'"),
        opened(tmp_path / "data", ensemble="other"),
    ):
        pass
    with pytest.raises(StorageError, match="not of acceptor 1"), opened(tmp_path / "data", index=1):
        pass
    with pytest.raises(StorageError, match="not of replica 0"), opened(tmp_path / "data", role=Role.REPLICA):
        pass
    assert records(tmp_path / "data") == list(START)


def test_set_aside_makes_room_for_a_new_incarnation(tmp_path: Path) -> None:
    data = tmp_path / "data"
    for run_id in (1, 2):
        with opened(data, incarnation=run_id) as storage:
            assert storage.incarnation == run_id
            storage.append([accepted(run_id)])
            with pytest.raises(StorageError, match="in use by process"):
                stash_directory(data)
        assert stash_directory(data) == tmp_path / f"data.corrupt-{run_id}"
    assert records(tmp_path / "data.corrupt-1") == [accepted(1), Promised(0, LOW)]
    assert records(tmp_path / "data.corrupt-2") == [accepted(2), Promised(0, LOW)]
    with pytest.raises(StorageFailed, match="No such file"):
        stash_directory(data)


def test_only_the_last_directories_set_aside_are_kept(tmp_path: Path) -> None:
    """Numbers are not reused, so the highest is the newest."""
    data = tmp_path / "data"
    for name in ("data.corrupt-x", "data.2", "data.retired-1"):
        (tmp_path / name).mkdir()
    for number in range(1, 13):
        data.mkdir()
        (data / "file").write_bytes(b"%d" % number)
        assert stash_directory(data) == tmp_path / f"data.corrupt-{number}"
    left = {path.name: path for path in tmp_path.iterdir()}
    assert left.keys() == {f"data.corrupt-{n}" for n in range(5, 13)} | {"data.corrupt-x", "data.2", "data.retired-1"}
    assert (left["data.corrupt-12"] / "file").read_bytes() == b"12"


def test_a_large_vote_stays_in_its_segment_until_it_is_truncated(tmp_path: Path) -> None:
    data = tmp_path / "data"
    large = accepted(10, b"v" * 3_000_000)
    with opened(data) as storage:
        storage.append([*START, large])
        (first,) = segment_paths(data)
        for below in range(1, 11):
            storage.append([accepted(10 + below), Truncated(below, 0)])
            assert segment_paths(data)[0] == first
            assert size_bytes(data) < 3_200_000
    assert large in records(data)
    with opened(data) as storage:
        storage.append([Truncated(11, 0)])
    assert size_bytes(data) < 100_000
    assert records(data) == [START[0], Truncated(11, 0), *accepted_slots(range(11, 21)), START[1]]


def test_no_segment_is_begun_in_a_directory_that_was_moved(tmp_path: Path) -> None:
    with small_segments(), opened(tmp_path / "data") as storage:
        (tmp_path / "data").rename(tmp_path / "moved")
        storage.append([*START, accepted(1), Truncated(1, 0)])
    assert accepted(1) in records(tmp_path / "moved")


def test_a_removed_earlier_segment_is_noticed_and_written_again(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with small_segments(), opened(data) as storage:
        storage.append([*START, accepted(1), Truncated(1, 0)])
        was_intact = storage.is_intact
        segment_paths(data)[0].unlink()
        assert was_intact
        assert not storage.is_intact
        storage.replaced_by(storage.write_copy()).close()
    assert accepted(1) in records(data)


def test_disk_use_is_flat_over_many_slots(tmp_path: Path) -> None:
    data, sizes, group, kept = tmp_path / "data", [], 100, 2000
    with opened(data) as storage:
        storage.append(START)
        for slot in range(0, 200_000, group):
            truncation = [Truncated(slot - kept, 0)] if slot % 1000 == 0 and slot > kept else []
            storage.append([*accepted_slots(range(slot, slot + group)), *truncation])
            sizes.append(size_bytes(data))
    assert max(sizes) < 3 << 20
    assert max(sizes[len(sizes) // 2 :]) <= max(sizes[: len(sizes) // 2]) * 1.05
    assert len(records(data)) < 2 * kept
