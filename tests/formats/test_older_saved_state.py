"""Which saved states of earlier releases are replayed, and that the others are refused and left as they are."""

from __future__ import annotations

import math
import re
import shutil
import struct
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.api.ensembles.update_from_disks import UpdateFromDisks
from concoord_ray.api.saved_state.backups import backup_writer
from concoord_ray.api.saved_state.restore_sources import read_source
from concoord_ray.errors import ConfigurationError, Diverged, OtherVersion, StorageCorrupt
from concoord_ray.executor.state_machine.quarantine.quarantine import CannotExecute
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.on_ray.cluster import members
from concoord_ray.on_ray.cluster.initial_snapshot import check_retained_calls
from concoord_ray.on_ray.cluster.node_disks import disk_scan, node_disk, start_from_disks
from concoord_ray.on_ray.cluster.node_disks.state_on_disks import find_replaced, find_saved
from concoord_ray.on_ray.cluster.older_disks import adopted_values
from concoord_ray.on_ray.cluster.progress import ignore_progress
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.paxos.messages import Accepted, Ballot, PValue, stop_sign
from concoord_ray.protocol.batches import OLDEST_RULES_VERSION, RULES_VERSION, Batch
from concoord_ray.protocol.commands import (
    Acknowledge,
    CloseSession,
    Command,
    Deliver,
    Entry,
    ExpireSession,
    Flush,
    OpenSession,
    Outcome,
    Resize,
    Resume,
    encode_message,
)
from concoord_ray.protocol.object_sessions import session_of
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.snapshots import OLDEST_FORMAT, format_of
from concoord_ray.protocol.user_code_faults import FaultRecord
from concoord_ray.protocol.version_compatibility import OLDEST_RELEASE, RELEASE, RELEASE_OF_FORMAT
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import RunInfo
from concoord_ray.storage.disk.acceptor_storage import read_votes
from concoord_ray.storage.disk.data_directories import LOCK_NAME
from concoord_ray.storage.disk.snapshot_files import snapshot_path
from concoord_ray.storage.disk.snapshot_format import OtherFormat, write_file
from concoord_ray.storage.disk.watermark import Watermark, read_watermark
from tests.executor.state_machine.log import SECOND_NS, Log, calling
from tests.executor.state_machine.quarantine.test_quarantine import JudgedLog, Worker
from tests.formats.write import write_directories
from tests.storage.disk.pieces import accepted, opened
from tests.storage.disk.remnants import FIRST, NAME, Disk

NEEDS_LOG = f"has calls in the log of an earlier release.*Nothing was changed.*with concoord_ray {OLDEST_RELEASE}"
TOO_OLD = f"by a release before {OLDEST_RELEASE}.*Nothing was changed.*First take the state over"


def slot_at(second: float, *commands: Command, session: int = 1, **fields: Any) -> bytes:
    """Return the value of a slot as the oldest release's leader has logged it."""
    entries = tuple(Entry(session, 1, (), encode_message(command)) for command in commands)
    time_ns = round(second * SECOND_NS)
    return encode_message(Batch(time_ns, time_ns, entries, **{"rules_version": OLDEST_FORMAT, **fields}))


#: Logs after the last snapshot. No process has called anything in the first kind.
OF_A_SHUTDOWN = {
    "nothing": [],
    "digests": [slot_at(0)],
    "timers": [slot_at(1000), slot_at(1001), slot_at(0), slot_at(1060)],
    "the end of a lease": [slot_at(1000, ExpireSession(1, 0))],
    "a call between objects": [
        slot_at(1000, calling(1, "add"), session=session_of(2)),
        slot_at(1001, Deliver(2, 1, 1, Outcome.PLAIN, b""), session=0),
    ],
    "a change of members": [slot_at(0), stop_sign(FIRST)],
    "a driver's exit": [slot_at(1000, Acknowledge()), slot_at(1001, Flush()), slot_at(1002, CloseSession())],
    "timers after a driver's exit": [slot_at(1000, Flush()), slot_at(1001, CloseSession()), slot_at(1002)],
    "a timer long after a driver's exit": [slot_at(1000, Flush()), slot_at(1001, CloseSession()), slot_at(1070)],
    "a worker's late acknowledgement": [slot_at(1000, CloseSession()), slot_at(1001, Acknowledge(), session=2)],
}
OF_A_CRASH = {
    "a call": [slot_at(1000, calling(1, "add")), slot_at(1001)],
    "a new session": [slot_at(1000), slot_at(1001, OpenSession(SECOND_NS, "a reader"))],
    "a call beside a flush": [slot_at(1000, Flush(), calling(1, "add"))],
    "a fault": [slot_at(0, fault_records=(FaultRecord((1,), "add", "crashed"),))],
}


def in_format(snapshot: bytes, version: int) -> bytes:
    return snapshot[:4] + struct.pack(">H", version) + snapshot[6:]


def contents(folder: Path) -> dict[Path, bytes]:
    """Return the files' contents. A lock is left out, since it has a process's id."""
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and not is_transient(path)}


def is_transient(path: Path) -> bool:
    return path.name.endswith(LOCK_NAME) or not path.stat().st_size


@pytest.fixture(scope="module")
def snapshot() -> bytes:
    """A snapshot with the oldest release's format."""
    client = Log().open()
    client.create(Worker, name="worker")
    return in_format(bytes(client.log.machines[0].snapshot()), OLDEST_FORMAT)


@pytest.fixture
def crashed(tmp_path: Path, snapshot: bytes, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with an archive and the directories of two members, in which the oldest release has left a log."""
    with monkeypatch.context() as patch:
        for module in ("acceptor_storage", "watermark", "snapshot_format"):
            patch.setattr(f"concoord_ray.storage.disk.{module}.FILE_FORMAT", OLDEST_FORMAT)
        write_directories(tmp_path, snapshot, [slot_at(0)] * SavedState.of(snapshot).next_slot + OF_A_CRASH["a call"])
    return tmp_path


def test_every_format_since_that_of_0_9_0_is_read_and_keeps_its_golden_files() -> None:
    """The page Compatibility promises this until 2.0."""
    assert (OLDEST_RELEASE, OLDEST_FORMAT) == ("0.9.0", 9)
    assert list(RELEASE_OF_FORMAT) == list(range(OLDEST_FORMAT, RULES_VERSION + 1))
    for released in range(OLDEST_FORMAT, RULES_VERSION):
        assert list(Path(__file__).parent.glob(f"format{released}-*.backup"))
    for released in range(OLDEST_FORMAT + 1, RULES_VERSION):  # 0.9.0 has no scenes.
        for minor in range(10, 15):
            assert Path(__file__).with_name(f"format{released}-python3{minor}.backup").exists()
            assert Path(__file__).with_name("scenes").joinpath(f"scenes{released}-python3{minor}.zip").exists()


# Sources.


@pytest.mark.parametrize("case", OF_A_SHUTDOWN)
def test_what_a_shutdown_has_logged_after_its_snapshot_is_replayed(snapshot: bytes, case: str) -> None:
    saved = replace(SavedState.of(snapshot), values=tuple(OF_A_SHUTDOWN[case])).for_replay("it")
    machine = StateMachine("here")
    machine.restore(saved.snapshot)
    for slot, value in enumerate(saved.values, saved.first_slot):
        machine.apply(slot, value)
    assert machine.next_slot == saved.first_slot + len(OF_A_SHUTDOWN[case])


@pytest.mark.parametrize("case", OF_A_CRASH)
def test_what_a_crash_has_left_in_the_log_is_refused(snapshot: bytes, case: str) -> None:
    with pytest.raises(OtherVersion, match=NEEDS_LOG):
        replace(SavedState.of(snapshot), values=tuple(OF_A_CRASH[case])).for_replay("it")


@pytest.mark.parametrize("rules_version", range(OLDEST_RULES_VERSION, RULES_VERSION + 1))
def test_a_log_of_known_rules_stays(rules_version: int) -> None:
    values = slot_at(1, calling(1, "add"), rules_version=rules_version), stop_sign(FIRST)
    assert SavedState("here", values=values).for_replay("it").values == values


def test_a_log_of_unknown_rules_is_refused_in_every_source_and_its_snapshot_named(
    crashed: Path, snapshot: bytes
) -> None:
    before, archive = contents(crashed), f"file://{crashed}/archive"
    end_ns = Chain(archive, "default").end().manifest.as_of_ns
    for source, wall_ns in ((archive, None), (archive, end_ns), (str(crashed / "replica-0"), None)):
        with pytest.raises(OtherVersion, match=NEEDS_LOG) as refusal:
            read_source(source, "default", wall_ns, ignore_progress)
        (named,) = re.findall(r"The last snapshot is (\S+):", str(refusal.value))
        assert read_source(named, "default", None, ignore_progress).saved.snapshot == snapshot
    assert contents(crashed) == before


def test_a_backup_is_read_unless_it_is_too_old(snapshot: bytes, tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    backup_writer(backup)(snapshot)
    assert backup.read_bytes()[8:10] == struct.pack(">H", OLDEST_FORMAT), "that release reads it too"
    assert read_source(backup, "default", None, ignore_progress).saved.snapshot == snapshot
    backup_writer(backup)(in_format(snapshot, OLDEST_FORMAT - 1))
    with pytest.raises(OtherVersion, match=TOO_OLD):
        read_source(backup, "default", None, ignore_progress)


def test_the_log_in_an_archive_follows_a_snapshot_of_its_own_release(snapshot: bytes, tmp_path: Path) -> None:
    chain = Chain(f"file://{tmp_path}", "default")
    old = RunInfo("old", "here", 1, "here", 3, "3.12", release=OLDEST_RELEASE)
    assert chain.claim(old, None, bootstrap=snapshot)
    machine = StateMachine("here")
    machine.restore(snapshot, load=False)
    assert chain.claim(replace(old, run_id="new", release=RELEASE), chain.last(), bootstrap=machine.moved_to("here"))
    assert format_of(chain.state(chain.end().manifest).snapshot) == RULES_VERSION


# The state machine.


@pytest.mark.parametrize("rules_version", [OLDEST_RULES_VERSION - 1, RULES_VERSION + 1])
def test_no_slot_of_unknown_rules_is_executed(rules_version: int) -> None:
    with pytest.raises(Diverged, match="whose rules this one lacks"):
        StateMachine("here").apply_batch(0, Batch(1, 1, (), rules_version=rules_version))


def test_retained_calls_are_replayed_only_if_their_rules_are_known() -> None:
    log = JudgedLog()
    client = log.open()
    worker = client.create(Worker, name="worker")
    slot = len(log.batches)
    client.call(worker, "add", 1)
    log.replay_with_fault(worker, slot)
    machine = log.machines[0]
    own = bytes(machine.snapshot())
    check_retained_calls(SavedState.of(in_format(own, OLDEST_RULES_VERSION)), "it")
    with pytest.raises(
        OtherVersion, match=f"only concoord_ray {OLDEST_RELEASE} can replay.*worker.*Nothing was changed"
    ):
        check_retained_calls(SavedState.of(in_format(own, OLDEST_FORMAT)), "it")

    # A hand-over takes such a state all the same.
    for incident in machine.state.quarantines.incidents.values():
        incident.batches = [replace(batch, rules_version=OLDEST_FORMAT) for batch in incident.batches]
    with pytest.raises(CannotExecute, match="whose rules this one lacks"):
        machine.apply_batch(machine.next_slot, Batch(0, 0, (client.entry(Resume(worker)),)))

    machine.restore(own)
    for incident in machine.state.quarantines.incidents.values():
        incident.batches = [replace(batch, rules_version=OLDEST_RULES_VERSION) for batch in incident.batches]
    machine.apply_batch(machine.next_slot, Batch(0, 0, (client.entry(Resume(worker)),)))
    assert machine.quarantined == ()


# The nodes' disks.


def test_an_acceptor_does_not_open_the_votes_of_an_earlier_release(crashed: Path) -> None:
    before = contents(crashed)
    votes = read_votes(crashed / "acceptor-0")
    assert votes is not None
    assert votes.format == OLDEST_FORMAT
    with (
        pytest.raises(OtherFormat, match="an earlier release"),
        opened(crashed / "acceptor-0", ensemble="here"),
    ):
        pass
    assert contents(crashed) == before


def test_a_log_of_the_last_release_that_lacks_acknowledged_commits_is_detected(crashed: Path) -> None:
    mark = read_watermark(crashed / "acceptor-0")
    assert mark is not None
    with closing(Watermark(crashed / "acceptor-0", mark.identity)) as watermark:
        watermark.raise_to(mark.position + 1)
    with pytest.raises(StorageCorrupt, match="was acknowledged"):
        read_votes(crashed / "acceptor-0")


class Stopped:
    """The disk of a cluster's only node, with the data of an earlier release."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._disk = Disk(root, "here", generation=7)
        self._monkeypatch = monkeypatch
        #: The slot of the snapshot, which only one replica has. Another has an older one.
        self.slot = 0
        monkeypatch.setattr(disk_scan, "scan_nodes", lambda *_, **__: disk_scan.DiskScan(self.scan(), {}))
        monkeypatch.setattr(disk_scan, "read_on", lambda _, read, *arguments: read(*arguments))
        monkeypatch.setattr(members, "await_nodes", lambda *_: None)
        monkeypatch.setattr(gcs, "find_plan", lambda _: None)

    def scan(self) -> disk_scan.Finds:
        return [("node", data) for data in node_disk.scan_disk(str(self._disk.root), NAME, math.inf)]

    def write(self, values: Sequence[bytes], version: int = OLDEST_FORMAT) -> None:
        """Write the snapshots, and votes for ``values`` after the last. The first acceptor has missed these."""
        client = Log().open()
        client.create(Worker, name="worker")
        machine = client.log.machines[0]
        self.slot = machine.next_slot
        self._disk.save(0, self.slot - 1)
        path = self._disk.save(1, self.slot) / snapshot_path(Path(), self.slot)
        write_file(path, in_format(bytes(machine.snapshot()), version), ensemble="here", slot=self.slot)
        earlier = accepted(self.slot - 1, slot_at(1000, calling(1, "add")))
        later = [accepted(slot, value) for slot, value in enumerate(values, self.slot)]
        with self._monkeypatch.context() as patch:
            patch.setattr("concoord_ray.storage.disk.acceptor_storage.FILE_FORMAT", version)
            patch.setattr("concoord_ray.storage.disk.watermark.FILE_FORMAT", version)
            patch.setattr("concoord_ray.storage.disk.snapshot_format.OLDEST_FORMAT", version)
            for index in range(3):
                self._disk.vote(index, FIRST, earlier, *(later if index else ()))

    def update(self) -> UpdateFromDisks:
        before = contents(self._disk.root)
        try:
            run = start_from_disks.find_data(str(self._disk.root), NAME, until_s=0.0)
            assert run is not None
            assert run.release != RELEASE
            return UpdateFromDisks(run.plan, until_s=0.0)
        finally:
            assert contents(self._disk.root) == before


@pytest.fixture
def stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Stopped:
    return Stopped(tmp_path, monkeypatch)


@pytest.mark.parametrize("case", OF_A_SHUTDOWN)
def test_after_a_shutdown_a_new_run_begins_with_the_newest_snapshot(stopped: Stopped, case: str) -> None:
    stopped.write(OF_A_SHUTDOWN[case])
    update = stopped.update()
    plan = update.run.plan
    assert (update.run.release, update.run.view, update._saved.first_slot) == (RELEASE, None, stopped.slot)
    assert len(update._saved.values) == len(OF_A_SHUTDOWN[case])
    assert (plan.ensemble, plan.replaced) == ("here", ("here",))
    assert plan.data_name not in ("", "here")
    assert plan.generation > 7


@pytest.mark.parametrize("case", OF_A_CRASH)
def test_after_a_crash_the_disks_of_unknown_rules_are_refused(stopped: Stopped, case: str) -> None:
    stopped.write(OF_A_CRASH[case])
    with pytest.raises(OtherVersion, match=f"{NEEDS_LOG}.*The last snapshot is .*replica-1"):
        stopped.update()


@pytest.mark.parametrize("lost", [None, 0, 1, 2])
def test_after_a_crash_any_majority_of_the_disks_gives_the_log_and_its_size(
    stopped: Stopped, tmp_path: Path, lost: int | None
) -> None:
    commands = calling(1, "add"), Resize(None, 5), calling(1, "add")
    values = [slot_at(1000, command, rules_version=OLDEST_RULES_VERSION) for command in commands]
    stopped.write(values, OLDEST_RULES_VERSION)
    if lost is not None:
        shutil.rmtree(next(tmp_path.rglob(f"acceptor-{lost}")))
    update = stopped.update()
    assert (update._saved.first_slot, list(update._saved.values)) == (stopped.slot, values)
    assert (update.run.plan.config.acceptors, update.run.plan.config.replicas) == (3, 5)


def test_the_log_is_chosen_from_the_votes_as_in_phase_1() -> None:
    def vote(epoch: int, ballot: int, slot: int, value: bytes) -> Accepted:
        return Accepted(epoch, PValue(Ballot(ballot, 0, 0), slot, value))

    to_second = stop_sign(replace(FIRST, epoch=1, first_slot=9))
    votes = [
        *(vote(0, 1, 4, b"in the snapshot"), vote(0, 2, 5, b"highest"), vote(0, 1, 5, b"lower")),
        *(vote(0, 1, 7, b"after a gap"), vote(0, 2, 8, to_second), vote(0, 1, 9, b"void")),
        *(vote(1, 0, 9, b"second epoch"), vote(2, 0, 10, b"of no stop-sign")),
    ]
    assert adopted_values(votes, 0, 5, b"noop") == (b"highest", b"noop", b"after a gap", to_second, b"second epoch")
    assert adopted_values(votes[:6], 1, 9, b"noop") == ()  # A snapshot just after the stop-sign.


@pytest.mark.parametrize("is_node_old", [False, True])
def test_the_disks_of_a_release_before_the_oldest_are_refused(
    stopped: Stopped, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_node_old: bool
) -> None:
    stopped.write([], OLDEST_FORMAT - 1)
    if is_node_old:
        monkeypatch.setattr("concoord_ray.storage.disk.snapshot_format.OLDEST_FORMAT", OLDEST_FORMAT - 1)
    with pytest.raises(OtherVersion, match=TOO_OLD):
        stopped.update()
    with pytest.raises(OtherVersion, match=TOO_OLD):
        find_saved(str(tmp_path), NAME, None)
    with pytest.raises(OtherVersion, match=TOO_OLD):
        find_replaced(str(tmp_path), NAME)


def test_a_node_with_the_last_release_cannot_vouch_for_its_votes(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    stopped.write(OF_A_CRASH["a call"])
    ((node, data),) = stopped.scan()
    as_it_reports = {
        index: votes and replace(votes, reader_format=OLDEST_FORMAT) for index, votes in data.acceptors.items()
    }
    monkeypatch.setattr(stopped, "scan", lambda: [(node, replace(data, acceptors=as_it_reports))])
    with pytest.raises(ConfigurationError, match=f"Install concoord_ray {RELEASE} on every node"):
        stopped.update()
