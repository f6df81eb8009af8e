"""A replay of an earlier release's log fails if it contradicts that release's callers, and only then."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from concoord_ray.errors import OtherVersion
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.batches import OLDEST_RULES_VERSION
from concoord_ray.protocol.commands import encode_message
from concoord_ray.protocol.decoding import decode_batch
from concoord_ray.protocol.saved_state import SavedState
from tests.executor.state_machine.log import Client
from tests.roles.supervision.test_replay import RecordedLog, after_replay


class Meter:
    """Its methods depend on a file, which stands for a rule that an update has changed."""

    def __init__(self) -> None:
        self.total = 0

    def add(self, file: str) -> int:
        self.total += int(Path(file).read_text())
        return self.total

    def add_one(self, file: str) -> str:
        self.total += 1
        return Path(file).read_text()

    def add_and_show(self, file: str) -> str:
        return f"{self.add(file)} in process {os.getpid()}"

    def crash_if(self, file: str) -> None:
        if Path(file).read_text() == "crash":
            os._exit(1)

    def get(self) -> int:
        return self.total


class Story:
    """One call of a meter, and the slots after it that confirm its outcome."""

    def __init__(self, folder: Path, method: str, n_later: int = 2) -> None:
        self.file = folder / "rule"
        self.file.write_text("1")
        self.log = RecordedLog()
        self.client = self.log.open(ttl_s=1000)
        self.meter = self.client.create(Meter)
        self.client.call(self.meter, method, str(self.file))
        for _ in range(n_later):
            self.log.decide()

    def replay(self, *, has_other_digests: bool = False, has_state_digests: bool = True) -> Client:
        values = []
        for slot, batch in enumerate(map(decode_batch, self.log.values)):
            digests = batch.digests
            if has_other_digests:
                digests = tuple(
                    replace(each, states={key: (budget, b"other") for key, (budget, _) in each.states.items()})
                    for each in digests
                )
            if not has_state_digests:  # As if the run had crashed before its next comparison.
                digests = tuple(replace(each, states={}) for each in digests)
            fields = {"applied_below": slot, "checked_slots": slot, "rules_version": OLDEST_RULES_VERSION}
            values.append(encode_message(replace(batch, digests=digests, **fields)))
        return after_replay(self.client, SavedState("here", values=tuple(values)))


def check_is_unharmed(machine: StateMachine) -> None:
    assert (machine.quarantined, machine.state.checks.list_differences()) == ((), ())


def test_state_digests_that_differ_between_the_releases_are_ignored(tmp_path: Path) -> None:
    story = Story(tmp_path, "add")
    later = story.replay(has_other_digests=True)
    assert later.call(story.meter, "get") == 1
    check_is_unharmed(later.log.machines[0])


def test_a_reply_that_differs_although_the_state_is_the_same_is_harmless(tmp_path: Path) -> None:
    story = Story(tmp_path, "add_one")
    story.file.write_text("2")
    later = story.replay()
    assert later.call(story.meter, "get") == 1
    check_is_unharmed(later.log.machines[0])


def test_a_reply_that_differs_in_every_process_is_harmless_without_a_state_digest(tmp_path: Path) -> None:
    story = Story(tmp_path, "add_and_show")
    later = story.replay(has_state_digests=False)
    assert later.call(story.meter, "get") == 1
    check_is_unharmed(later.log.machines[0])


def test_a_reply_that_has_changed_fails_the_replay_without_a_state_digest(tmp_path: Path) -> None:
    story = Story(tmp_path, "add")
    story.file.write_text("2")
    with pytest.raises(OtherVersion, match="object 1 answers a call in slot 2 differently"):
        story.replay(has_state_digests=False)


@pytest.mark.parametrize(
    ("method", "rule", "finding"),
    [
        ("add_and_show", "2", "object 1 answers a call in slot 2 differently"),
        ("add", "2", "object 1 answers a call in slot 2 differently"),
        ("add", "no number", "add of object 1.*raises when it is replayed: ValueError"),
        ("crash_if", "crash", "Meter.crash_if"),
    ],
)
def test_another_reply_a_new_exception_or_a_crash_fails_the_replay(
    tmp_path: Path, method: str, rule: str, finding: str
) -> None:
    story = Story(tmp_path, method)
    story.file.write_text(rule)
    with pytest.raises(OtherVersion, match=f"{finding}.*Nothing was changed.*with concoord_ray 1.0.0rc4"):
        story.replay()


def test_a_call_that_crashed_the_earlier_run_in_its_last_slot_only_quarantines_its_object(tmp_path: Path) -> None:
    story = Story(tmp_path, "crash_if", n_later=0)
    story.file.write_text("crash")
    assert [each.object_id for each in story.replay().log.machines[0].quarantined] == [story.meter]
