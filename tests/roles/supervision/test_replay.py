"""A replay turns a snapshot and the log after it into a snapshot, in a real executor process."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from pathlib import Path

import pytest
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.executor.state_machine.quarantine.quarantine import CannotExecute
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Entry, ListMissingCode, Resume, encode_message
from concoord_ray.protocol.decoding import decode_batch
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.roles.messaging.member_directory import Boot
from concoord_ray.roles.supervision.replay import replay
from tests.executor.state_machine.log import SECOND_NS, Client, Log, calling, describe, refused, result, upgrading

BOOT = Boot("new", "another", b"", Config(), Role.REPLICA, 0, "concoord")


class RecordedLog(Log):
    """A log that keeps its values. Each slot takes a second."""

    compares = True

    def __init__(self) -> None:
        super().__init__()
        self.values: list[bytes] = []

    def decide(self, *entries: Entry) -> list[Reply]:
        self.time_ns += SECOND_NS
        digests = tuple(self.applied.digests)
        self.values.append(encode_message(Batch(self.time_ns, self.time_ns, entries, compares=True, digests=digests)))
        return super().decide(*entries)

    def saved(self) -> SavedState:
        return SavedState("here", values=tuple(self.values))


class Tally:
    def __init__(self) -> None:
        self.count = 0

    def add(self, deadly_file: str = "") -> int:
        if deadly_file and os.path.exists(deadly_file):
            os._exit(1)
        self.count += 1
        return self.count

    def add_from(self, file: str) -> int:
        self.count += int(Path(file).read_text())
        return self.count

    def spoil(self) -> None:
        self.local = threading.local()


def after_replay(client: Client, saved: SavedState) -> Client:
    """Return the client's session in the state that a replay leads to."""
    snapshot = asyncio.run(asyncio.wait_for(replay(BOOT, saved), 60))
    log = Log()
    for machine in log.machines:
        machine.restore(snapshot)
        machine.take_applied()
    log._slot = log.machines[0].next_slot
    later = Client(log, client.session)
    later.seq = client.seq
    return later


@pytest.fixture
def log() -> RecordedLog:
    return RecordedLog()


def test_a_snapshot_and_overlapping_segments_are_replayed_up_to_a_time(log: RecordedLog) -> None:
    client = log.open()
    tally = client.create(Tally)
    client.call(tally, "add")
    saved = SavedState.of(bytes(log.machines[0].snapshot()))
    for _ in range(5):
        client.call(tally, "add")
    segments = [Segment("here", 0, tuple(log.values[:5])), Segment("here", 4, tuple(log.values[4:]))]
    saved = saved.extended(segments, "a test")
    assert saved.next_slot == len(log.values)
    assert after_replay(client, saved.below(saved.next_slot - 2)).call(tally, "add") == 5


def test_a_crash_in_the_replay_costs_one_object_until_it_is_resumed_with_all_its_calls(
    log: RecordedLog, tmp_path: Path
) -> None:
    client = log.open()
    fragile, sound = client.create(Tally), client.create(Tally)
    for _ in range(3):
        client.call(fragile, "add", str(tmp_path / "deadly"))
        client.call(sound, "add")
    (tmp_path / "deadly").touch()
    client = after_replay(client, log.saved())
    assert client.call(sound, "add") == 4
    assert refused(client.ask(calling(fragile, "add"))) == "Quarantined"
    (tmp_path / "deadly").unlink()
    assert missing_code(client) == []
    client.ask(Resume(fragile))
    assert client.call(fragile, "add") == 4


@pytest.mark.parametrize("is_forced", [False, True])
def test_a_replay_that_answers_differently_is_quarantined_until_it_answers_rightly_or_is_forced(
    log: RecordedLog, tmp_path: Path, is_forced: bool
) -> None:
    client, step = log.open(), tmp_path / "step"
    fickle, sound = client.create(Tally), client.create(Tally)
    step.write_text("1")
    client.call(fickle, "add_from", str(step))
    client.call(sound, "add")
    step.write_text("5")
    client = after_replay(client, log.saved().below(len(log.values) - is_forced))  # The digests outlive the cut.
    assert client.call(sound, "add") == 2 - is_forced
    assert "Tally.add_from answers differently" in describe(client.ask(calling(fickle, "add")))
    assert missing_code(client) == [], "a start would resume it"
    machine = client.log.machines[0]
    before = machine.snapshot()
    with pytest.raises(CannotExecute, match=r"Tally\.add_from answers differently.*force=True"):
        client.ask(Resume(fickle))
    machine.restore(before)
    machine.take_applied()
    step.write_text("5" if is_forced else "1")
    client.ask(upgrading(fickle, Tally, force=True) if is_forced else Resume(fickle))
    assert client.call(fickle, "add") == (6 if is_forced else 2)


def test_an_object_that_is_reported_to_differ_is_replayed_with_all_its_calls(log: RecordedLog, tmp_path: Path) -> None:
    client, step = log.open(), tmp_path / "step"
    fickle = client.create(Tally)
    step.write_text("1")
    for _ in range(3):
        client.call(fickle, "add_from", str(step))
    client.call(fickle, "add")
    # The report comes only after the calls whose answers the replay contradicts.
    report = FaultRecord((fickle,), "self.count", "differs", slot=len(log.values) - 2, kind=FaultKind.STATE)
    log.values[-1] = encode_message(replace(decode_batch(log.values[-1]), differences=(report,)))
    step.write_text("5")
    assert after_replay(client, log.saved()).call(fickle, "add") == 17


def missing_code(client: Client) -> object:
    reply = client.log.machines[0].read(Entry(client.session, -1, (), encode_message(ListMissingCode())))
    assert reply is not None
    return result(reply)


def test_a_fault_record_beyond_the_time_to_stop_at_still_skips_its_call(log: RecordedLog) -> None:
    client = log.open()
    tally = client.create(Tally)
    client.call(tally, "add")
    client.call(tally, "add")
    fault = FaultRecord((tally,), "Tally.add", "hung", slot=len(log.values) - 1, entry=0)
    log.values.append(encode_message(replace(decode_batch(log.values[-1]), entries=(), fault_records=(fault,))))
    client = after_replay(client, log.saved().below(len(log.values) - 1))
    client.ask(Resume(tally))
    assert client.call(tally, "add") == 2


def test_an_object_that_cannot_be_pickled_does_not_stop_the_others(log: RecordedLog) -> None:
    client = log.open()
    spoiled, sound = client.create(Tally), client.create(Tally)
    client.call(spoiled, "spoil")
    client.call(sound, "add")
    client = after_replay(client, log.saved())
    assert client.call(sound, "add") == 2
    assert refused(client.ask(calling(spoiled, "add"))) == "Quarantined"


def test_a_log_of_another_python_is_replayed_only_if_it_has_no_compiled_code(log: RecordedLog) -> None:
    class SentByValue(Tally):
        def take(self) -> None:
            self.count -= 1

    def of_another_python(saved: SavedState) -> SavedState:
        return saved.extended([Segment("here", 0, tuple(log.values), sys.version_info.minor + 1)], "a test")

    client = log.open()
    tally = client.create(SentByValue)
    snapshot = SavedState.of(bytes(log.machines[0].snapshot()))
    client.call(tally, "add")
    with pytest.raises(ConfigurationError, match=rf"Restore it with Python 3\.{sys.version_info.minor + 1}"):
        after_replay(client, of_another_python(SavedState("here")))
    assert after_replay(client, of_another_python(snapshot)).call(tally, "add") == 2
