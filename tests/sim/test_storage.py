"""The production storage under the simulator, seed by seed, and the hands that spoil it.

More of them: ``python -m tests.sim --kind storage --seeds 20000``. ``CONCOORD_SIM_SEEDS`` sets how many run here.
"""

from __future__ import annotations

import itertools
import random
import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

from concoord_ray.errors import StorageFailed
from concoord_ray.paxos.messages import Promised, Record, Role, Truncated
from concoord_ray.storage.disk import vote_log
from concoord_ray.storage.disk.acceptor_state import DataIdentity
from concoord_ray.storage.disk.acceptor_storage import DurableStorage
from concoord_ray.storage.disk.watermark import WATERMARK_FILE as WATERMARK
from concoord_ray.storage.disk.watermark import Watermark
from tests.sim.invariants import Broken
from tests.sim.real_disk import ServedAsWritten, Written, new_directory
from tests.sim.run import run, run_many
from tests.sim.scenario import Kind
from tests.sim.storage_faults import (
    OPENING_STEPS,
    CommitFailure,
    Image,
    Scale,
    Steps,
    appending_with,
    damaged,
    flipped,
    mixed,
    read_image,
    watching,
    write_image,
)
from tests.sim.test_seeds import JOBS, SEEDS, counts_of_sound_runs
from tests.storage.disk.pieces import HIGH, START, VIEW, accepted, last_segment, opened, records
from tests.support.seeds import PATIENCE_S, SEED

#: Least number of events in every CI run, per hundred seeds.
SEEN = {
    "disk: damage found": 40,
    "disk: damage without effect": 25,
    "disk: logs of another life": 5,
    "disk: commits in flight that survived": 50,
    "disk: commits in flight that vanished": 40,
    "disk: commits cut short by a power failure": 30,
    "disk: changes of segment cut short": 5,
    "disk: deaths with several segments": 10,
    "disk: failed commits": 50,
    "disk: openings cut short": 50,
    "truncations": 50,
    "views": 30,
}


@pytest.mark.timeout(PATIENCE_S)
def test_consensus_on_real_files_keeps_all_invariants() -> None:
    counts = counts_of_sound_runs(Kind.STORAGE, SEEDS)
    if SEED:  # Fresh seeds may lack a rare fault by chance.
        return
    rare = {name: counts[name] for name, least in SEEN.items() if counts[name] * 100 < least * SEEDS}
    assert not rare, "this hardly happens: the storm proves nothing about it"


def test_a_storage_seed_gives_the_same_trace_in_every_process() -> None:
    """Where the files are, and the names of temporary ones, leave no trace."""
    seeds = range(4)
    here = [(outcome.trace_hash, outcome.counts) for outcome in (run(seed, Kind.STORAGE) for seed in seeds)]
    elsewhere = [(outcome.trace_hash, outcome.counts) for outcome in run_many(seeds, Kind.STORAGE, JOBS)]
    assert here == elsewhere
    assert len({trace_hash for trace_hash, _ in here}) == len(here)


def test_a_run_removes_its_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not even of one that failed."""
    monkeypatch.setattr("tests.sim.real_disk._parent", lambda: tmp_path)
    assert run(0, Kind.STORAGE, plan=()).failure == ""
    assert not list(tmp_path.iterdir())
    monkeypatch.setattr("tests.sim.real_disk.RealJournal._commit", lambda self: 1 / 0)
    assert run(0, Kind.STORAGE).invariant == "ZeroDivisionError"
    assert not list(tmp_path.iterdir())


@pytest.fixture
def data() -> Iterator[Path]:
    """The directory of a storage with some records."""
    root = new_directory()
    with opened(root / "data") as storage:
        storage.append([*START, *(accepted(slot) for slot in range(40))])
    yield root / "data"
    shutil.rmtree(root)


@pytest.fixture(params=["data", "nothing", "half created", "half created, with all but the word for it"])
def before(data: Path, request: pytest.FixtureRequest) -> Image:
    """The files that an opening finds."""
    if request.param == "data":
        return read_image(data)
    shutil.rmtree(data)
    if request.param == "nothing":
        return {}
    with opened(data, incarnation=2), closing(Watermark(data, DataIdentity("e", Role.ACCEPTOR, 0, 2))) as mark:
        mark.raise_to(0)
    if request.param == "half created":
        last_segment(data).write_bytes(b"half")
    return read_image(data)


def test_opening_a_storage_can_be_cut_short_at_any_step(data: Path, before: Image) -> None:
    """The process dies before it, or the disk refuses it: the next opening knows nothing of that."""
    write_image(data, before)
    written = records(data)
    write_image(data, before)
    with watching(Steps(data)) as whole:
        records(data)
    assert 5 < len(whole.moments) <= OPENING_STEPS, "some steps never fail in a simulation"
    for step, moment in enumerate(whole.moments, 1):
        write_image(data, moment.files)
        assert records(data) == written
        write_image(data, before)
        with watching(Steps(data, step)), pytest.raises(StorageFailed):
            records(data)
        assert records(data) == written


def append_for_ever(storage: DurableStorage, written: list[Record]) -> None:
    """Append records until an append fails, and insert each before the promise at the end of ``written``."""
    for slot in itertools.count(40):
        storage.append([accepted(slot, b"v" * 3000)])
        written.insert(-1, accepted(slot, b"v" * 3000))


@pytest.mark.parametrize("failure", list(CommitFailure))
def test_a_storage_refuses_appends_after_a_failed_commit_and_keeps_the_records_before_it(
    data: Path, failure: CommitFailure
) -> None:
    written = records(data)
    with opened(data) as storage:
        with appending_with(failure, data, random.Random(1)), pytest.raises(StorageFailed):
            append_for_ever(storage, written)
        with pytest.raises(StorageFailed, match="failed before"):
            storage.append([accepted(99)])
    is_there = failure is CommitFailure.SYNC
    assert records(data)[:-1] == written[:-1] + [accepted(len(written) - 2, b"v" * 3000)] * is_there


def test_a_commit_whose_sync_has_failed_is_written_again_before_it_is_served(data: Path) -> None:
    """The kernel has it in its cache, but takes it for written."""
    with opened(data) as storage, watching(Steps(data, 1, ("sync",))), pytest.raises(StorageFailed):
        storage.append([accepted(40, b"only in the cache")])
    with patch.object(vote_log, "write_at", wraps=vote_log.write_at) as write:
        assert accepted(40, b"only in the cache") in records(data)
    assert any(b"only in the cache" in b"".join(call.args[2]) for call in write.call_args_list)


@pytest.mark.parametrize("copied_bytes", [0, 1 << 20])
def test_a_commit_that_begins_a_segment_is_served_whole_or_not_at_all_after_a_power_failure(
    data: Path, copied_bytes: int
) -> None:
    rng = random.Random(1)
    with Scale(growth_bytes=0, copied_bytes=copied_bytes, zeros_bytes=700).applied(), opened(data) as storage:
        storage.append([Truncated(1, 0)])
        storage.append([accepted(40)])
        before = storage.load()
        with watching(Steps(data)) as steps:
            storage.append([accepted(41, b"v" * 3000), Truncated(40, 0), accepted(42, b"w", HIGH)])
        moments = [*steps.moments, steps.now()]
        after = storage.load()
    outcomes = []
    for moment in moments * 20:
        write_image(data, moment.after_power_failure(rng))
        outcomes.append(records(data))
        assert outcomes[-1] == after or (outcomes[-1] == before and moment is not moments[-1])
    assert before in outcomes


def test_damage_can_hit_every_file_and_its_description_names_the_changed_ones() -> None:
    rng = random.Random(1)
    image = {"votes-0": bytes(range(256)) * 32, "votes-1": b"log" * 1000, WATERMARK: b"w" * 16, "lock": b"17\n"}
    old = [{name: content[::-1] for name, content in image.items()}]
    struck: Counter[str] = Counter()
    for _ in range(500):
        spoilt, story = damaged(image, old, rng)
        changed = {name for name in image if spoilt.get(name) != image[name]}
        assert all(name in story or "watermark" in story for name in changed)
        struck.update(changed)
    assert min(struck[name] for name in image) > 20


def test_flipped_keeps_the_first_bytes_and_mixed_takes_whole_sectors() -> None:
    rng = random.Random(1)
    assert all(flipped(b"some bytes", rng, 5)[:5] == b"some " for _ in range(100))
    sectors = {mixed(b"a" * 1024, b"b" * 1024, rng) for _ in range(100)}
    assert sectors == {one * 512 + other * 512 for one in (b"a", b"b") for other in (b"a", b"b")}


@pytest.mark.parametrize(
    "served",
    [
        [*START, accepted(0)],
        [*START, accepted(0), accepted(1), accepted(2)],
        [*START, accepted(0), accepted(1, b"other")],
        [*START, accepted(0), accepted(1), Promised(0, HIGH)],
        [*START, accepted(0), accepted(1), Truncated(1, 0)],
        [accepted(0), accepted(1)],
        [],
    ],
)
def test_served_as_written_detects_lost_new_changed_and_reordered_records(served: list[Record]) -> None:
    """Cases: lost, new, changed and reordered records. The next test has the two valid cases."""
    written = Written().and_then([*START, accepted(0), accepted(1)])
    with pytest.raises(Broken, match="came back with"):
        ServedAsWritten().check(VIEW.acceptors[0], served, written, [accepted(2), accepted(3)])


def test_served_as_written_accepts_a_commit_in_progress_as_a_whole_or_not_at_all() -> None:
    before: list[Record] = [*START, accepted(0), accepted(1)]
    under_way: list[Record] = [accepted(2, b"", HIGH), accepted(0, b"", HIGH), Truncated(1, 0)]
    after: list[Record] = [START[0], Truncated(1, 0), accepted(1), accepted(2, b"", HIGH), Promised(0, HIGH)]
    written = Written().and_then(before)
    for served in (before, after):
        found = ServedAsWritten().check(VIEW.acceptors[0], served, written, under_way)
        assert found.truncated.below == (0 if served is before else 1)
    promise_taken_back = [START[0], Truncated(1, 0), accepted(2, b"", HIGH), accepted(1)]
    with pytest.raises(Broken, match="promised 0"):
        ServedAsWritten().check(VIEW.acceptors[0], promise_taken_back, written, under_way)
