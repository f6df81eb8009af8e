"""The chain on real files: finding its end, restoring any time, damage, retention, and claims."""

from __future__ import annotations

import time
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.errors import ArchiveUnavailable, ConfigurationError, StorageCorrupt
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.commands import encode_message
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.protocol.snapshots import SnapshotHeader, encode_header
from concoord_ray.storage.archive.bucket import Bucket
from concoord_ray.storage.archive.chain import Chain, key_of, time_text
from concoord_ray.storage.archive.listing import list_archives
from concoord_ray.storage.archive.manifest import (
    Manifest,
    ManifestKind,
    RunInfo,
    SnapshotRef,
    encode_manifest,
    numeric_settings,
)
from concoord_ray.storage.archive.point_in_time import state_at
from concoord_ray.storage.archive.timeline import ClockReading, readings_in

RUN = RunInfo("run", "e", 0, "e", 1, "3.11")
OTHER = RunInfo("other", "f", 1, "f", 1, "3.11")
SECOND = 10**9


def snapshot_at(slot: int, ensemble: str = "e") -> bytes:
    return encode_header(SnapshotHeader(ensemble, slot))


@pytest.fixture
def chain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Chain:
    """Thirty manifests. The nth is written at second n, with slot n - 2 from just before. Each tenth has a snapshot."""
    monkeypatch.setattr(Bucket, "_sync", lambda *_: None)
    made = Chain(f"file://{tmp_path}", "default")
    claim = Manifest(1, ManifestKind.CLAIM, RUN, SECOND, SECOND, 0, age_s=1)
    last = made.append(claim.with_readings([ClockReading(0, SECOND)]), None).manifest
    for number in range(2, 31):
        now_ns, snapshot = number * SECOND, last.snapshot
        if number % 10 == 0:
            snapshot = SnapshotRef(number, last.next_slot, RUN.run_id, len(snapshot_at(last.next_slot)), now_ns)
            made.upload(snapshot, snapshot_at(last.next_slot), "e")
        stamp_ns = now_ns - SECOND // 2
        segment = Segment("e", last.next_slot, (encode_message(Batch(stamp_ns, stamp_ns, ())),))
        manifest = replace(
            last.following(ManifestKind.LOG, RUN, now_ns), next_slot=segment.next_slot, snapshot=snapshot
        )
        readings = [*readings_in(segment), ClockReading(segment.next_slot, now_ns, now_ns)]
        manifest = replace(manifest, age_s=number).with_readings(readings)
        last, is_whole = made.append(manifest, last, segment)
        assert is_whole
    return made


def path_of(chain: Chain, key: str) -> Path:
    return Path(chain.bucket.url_of(key).removeprefix("file://"))


def test_the_last_manifest_is_found_across_folders(chain: Chain) -> None:
    assert chain.after(chain.read(29)).number == 30
    for number in (999, 1000, 999_999, 1_000_000):
        chain.bucket.create(key_of(number), encode_manifest(replace(chain.read(30), number=number)))
        assert chain.end().manifest.number == number
        assert chain.after(chain.read(20)).number == chain.last_number() == number
    assert key_of(1_234_567) == "log/000001/234/000001234567"
    path_of(chain, key_of(2_000_000)).parent.mkdir(parents=True)
    assert chain.end().manifest.number == 1_000_000
    chain.prune(chain.read(30), 0.0)
    assert (chain.find(29), chain.read(999).number) == (None, 999)


def test_a_restore_reads_only_the_snapshot_and_the_manifests_after_it_and_reports_each(chain: Chain) -> None:
    chain.bucket.delete([key_of(19)])
    told: list[tuple[int, int]] = []
    saved = chain.state(chain.read(22), lambda _, done, total: told.append((done, total)))
    assert (saved.first_slot, saved.next_slot) == (18, 21)
    assert told == [(1, 4), (2, 4), (3, 4), (4, 4)]


def test_a_snapshot_that_was_replaced_by_another_is_not_restored(chain: Chain) -> None:
    _, older, newer = chain.snapshot_keys()
    path_of(chain, older).replace(path_of(chain, newer))
    with pytest.raises(StorageCorrupt, match="holds another snapshot, of slot 18"):
        chain.state(chain.read(30))


def test_a_listing_has_the_times_that_can_be_restored_and_those_of_all_snapshots(chain: Chain, tmp_path: Path) -> None:
    (contents,) = list_archives(f"file://{tmp_path}")
    assert (contents.earliest, contents.latest) == (time_text(SECOND), time_text(30 * SECOND))
    assert (contents.next_slot, contents.is_released, contents.gaps, contents.faults) == (29, False, (), ())
    listed = [(each.slot, each.time) for each in contents.snapshots]
    assert listed == [(number - 2, time_text(number * SECOND)) for number in (10, 20, 30)]


def test_a_gap_is_listed_and_refused_until_retention_passes_it(chain: Chain, tmp_path: Path) -> None:
    chain.bucket.put(key_of(20), [encode_manifest(replace(chain.read(20), follows_gap=True))])
    for gaps, text in (([(time_text(19 * SECOND), time_text(20 * SECOND))], "has a gap"), ([], "begins at")):
        assert [(list(each.gaps), each.faults) for each in list_archives(f"file://{tmp_path}")] == [(gaps, ())]
        with pytest.raises(ConfigurationError, match=text):
            state_at(chain, 19 * SECOND + 1)
        chain.prune(chain.read(30), 5)


@pytest.mark.parametrize(("second", "slots"), [(1, 0), (1.6, 1), (9.4, 8), (9.6, 9), (20, 19), (99, 29)])
def test_a_restore_ends_at_the_given_time(chain: Chain, second: float, slots: int) -> None:
    assert state_at(chain, int(second * SECOND)).next_slot == slots


@pytest.mark.parametrize("is_missing", [False, True])
@pytest.mark.parametrize("piece", ["manifest", "snapshot"])
def test_a_damaged_or_missing_piece_is_named(chain: Chain, piece: str, is_missing: bool) -> None:
    last = chain.read(25)
    assert last.snapshot is not None
    path = path_of(chain, key := key_of(25) if piece == "manifest" else last.snapshot.key)
    path.write_bytes(path.read_bytes()[:-1])
    if is_missing:
        path.unlink()
    with pytest.raises(StorageCorrupt, match=f"{path} is missing" if is_missing else str(path)):
        chain.state(last)
    assert chain.missing(last) == ({key: 25 if piece == "manifest" else 20} if is_missing else {})
    assert state_at(chain, 18 * SECOND).next_slot == 17


def test_a_search_passes_over_missing_manifests(chain: Chain) -> None:
    gone = {*range(1, 21), 25, 26, 27}
    chain.bucket.delete([key_of(number) for number in gone])
    for most in range(21, 31):
        found = chain.search(1, 30, lambda each, most=most: each.number <= most)
        assert found == chain.read(24 if most in gone else most)


def test_a_run_that_cannot_write_still_learns_that_it_is_fenced(chain: Chain, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Bucket, "create", Mock(side_effect=ArchiveUnavailable("read-only")))
    assert not chain.claim(OTHER, chain.read(29))
    with pytest.raises(ArchiveUnavailable, match="read-only"):
        chain.claim(OTHER, chain.read(30))
    url = chain.upload_fenced(SnapshotRef(30, 28, "other", 1, 61 * SECOND), b"x", "f")
    assert chain.fenced_states() == [url] == [f"{chain}/fenced/1970-01-01T00-01-01Z-other"]


def test_a_chain_with_a_damaged_end_or_only_snapshots_is_not_an_empty_archive(chain: Chain) -> None:
    last = chain.read(30)
    path_of(chain, key_of(30)).write_bytes(encode_manifest(chain.read(29)))
    with pytest.raises(StorageCorrupt, match=r"holds manifest 29\. Put it back"):
        chain.end(last)
    chain.bucket.delete([key_of(number) for number in range(1, 31)])
    assert chain.end(last) == (last, False)
    with pytest.raises(StorageCorrupt, match="has only snapshots"):
        chain.last()


def test_retention_keeps_what_its_oldest_time_needs(chain: Chain) -> None:
    for retention_s, first in ((30, 1), (21, 1), (20, 10), (5, 20)):
        chain.prune(chain.read(30), retention_s)
        assert [number for number in range(31) if chain.find(number)] == list(range(first, 31))
        assert list(chain.snapshot_keys().values()) == [number for number in (10, 20, 30) if number >= first]
    assert chain.oldest(chain.read(30)).number == 20
    assert state_at(chain, 25 * SECOND).next_slot == 24
    with pytest.raises(ConfigurationError, match="begins at 1970-01-01T00:00:20"):
        state_at(chain, 19 * SECOND)
    chain.bucket.delete([max(chain.snapshot_keys())])
    chain.prune(chain.read(30), 0.0)  # The last snapshot is lost, so the one before it is still needed.
    assert chain.state(chain.read(29)).next_slot == 28


def test_a_put_under_a_deleted_number_is_not_the_end_of_the_chain(chain: Chain) -> None:
    paused = chain.read(12)
    assert chain.claim(OTHER, chain.read(30), (), snapshot_at(29, "f"))
    chain.prune(chain.read(31), 0.0)
    assert chain.append(replace(paused, number=13), paused).manifest.owner == OTHER
    assert not chain.claim(RUN, None)


@pytest.mark.parametrize("is_locked_here", [False, True])
def test_a_deleted_archive_belongs_to_the_run_that_writes_first(
    chain: Chain, is_locked_here: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    last = chain.end().manifest
    chain.bucket.delete([*map(key_of, range(1, 31)), *chain.snapshot_keys()])
    if is_locked_here:
        monkeypatch.setattr(time, "time_ns", lambda: 1)  # The other run's clock is behind.
        assert chain.claim(OTHER, None)
    end = chain.append(replace(last, number=31), last)
    assert end.manifest.owner == chain.end().manifest.owner == (OTHER if is_locked_here else RUN)
    assert is_locked_here or not chain.claim(OTHER, None)
    assert is_locked_here or chain.append(replace(last, number=32), end.manifest).manifest.number == 32


def test_a_claim_fails_if_the_owner_has_written_since_and_is_safe_to_repeat(chain: Chain) -> None:
    assert not chain.claim(OTHER, chain.read(29), (), snapshot_at(28, "f"))
    for _ in range(2):
        assert chain.claim(OTHER, chain.read(30), (), snapshot_at(29, "f"))
    saved = chain.state(chain.end().manifest)
    assert (saved.ensemble, saved.snapshot, saved.values) == ("f", snapshot_at(29, "f"), ())


def test_a_claim_from_disks_has_no_state_that_could_pass_for_an_empty_one(tmp_path: Path) -> None:
    chain = Chain(f"file://{tmp_path}", "default")
    with pytest.raises(StorageCorrupt, match="is empty, although"):
        chain.end()
    assert chain.claim(RUN, None, is_restart=True)
    assert chain.end().is_intact
    with pytest.raises(StorageCorrupt, match="has no state"):
        chain.state(last := chain.end().manifest)
    for number in (2, 3, 4):
        last = chain.append(replace(last, number=number, next_slot=0), last).manifest
    assert chain.oldest(last).number == 2


@pytest.mark.parametrize(("data", "next_slot"), [(b"", 0), (snapshot_at(7), 7)])
def test_a_first_claim_has_the_state_that_the_run_begins_with(tmp_path: Path, data: bytes, next_slot: int) -> None:
    chain = Chain(f"file://{tmp_path}", "default")
    assert chain.claim(RUN, None, (), data)
    assert (chain.read(1).next_slot, chain.state(chain.read(1)).snapshot) == (next_slot, data)


def test_a_store_without_put_if_absent_is_refused(chain: Chain, monkeypatch: pytest.MonkeyPatch) -> None:
    def overwrite(self: Bucket, key: str, data: bytes) -> bool:
        self.put(key, [data])
        return True

    monkeypatch.setattr(Bucket, "create", overwrite)
    with pytest.raises(ConfigurationError, match="ignores put-if-absent"):
        chain.claim(OTHER, chain.read(30), (), snapshot_at(29, "f"))


@pytest.mark.parametrize("wall_ns", [0, 2**62])
def test_a_manifest_is_stale_only_after_a_silence_whatever_time_it_has(wall_ns: int) -> None:
    manifest = Manifest(1, ManifestKind.LOG, RUN, wall_ns, wall_ns, 0)
    assert (manifest.is_stale(29), manifest.is_stale(30)) == (False, True)


def test_manifests_keep_only_settings_that_are_numbers() -> None:
    config = Config(session_ttl_s=3.0, max_objects=5, runtime_env={"env_vars": {"KEY": "secret"}})
    assert replace(RUN, settings=numeric_settings(config)).config == replace(config, runtime_env={})
