"""Calls that are open when the real last release stops go on in this one, whichever slot was its last."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from typing import NamedTuple

import pytest

from concoord_ray.protocol.batches import NOOP
from concoord_ray.protocol.commands import CancelResult
from concoord_ray.protocol.version_compatibility import LAST_RELEASE
from tests.executor.state_machine.log import Client, result
from tests.executor.state_machine.restored import RestoredLog
from tests.formats import open_calls
from tests.formats.open_calls import Saved, answers, play
from tests.support.releases import unpack_release

ANSWERS = [
    *(True, 2, 1, [6, 5], "CallCancelled", CancelResult.WITHDRAWN),  # The orders.
    *("TimeoutError", "CallCancelled", CancelResult.WITHDRAWN, "NoSuchObject", "KeyError"),  # The attempts.
    *([2, 2], ["first", "second"]),  # The other calls of the shop.
    *(3, ["first", "second", "4 left"], 0, 1, 1, 2),  # What the objects have at the end.
]


class Story(NamedTuple):
    """The state and the answers of the last release."""

    ids: dict[str, int]
    moments: list[Saved]
    answers: list[object]
    epilogue: Saved


@pytest.fixture(scope="module")
def story(tmp_path_factory: pytest.TempPathFactory) -> Story:
    folder = tmp_path_factory.mktemp("last")
    release = unpack_release(LAST_RELEASE, folder, "tests/executor")
    command = [sys.executable, open_calls.__file__, "story"]
    subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": release}, check=True, timeout=200)
    written_by, ids, moments, answered, epilogue = pickle.loads((folder / "story").read_bytes())
    assert written_by == LAST_RELEASE
    return Story(ids, [Saved(*each) for each in moments], answered, Saved(*epilogue))


def taken_over(saved: Saved) -> Client:
    """Return the story's session. The second state machine has the state as this release saves it."""
    log = RestoredLog()
    log.machines[0].restore(saved.snapshot)
    assert log.machines[0].state.unreadable == {}
    log.applied = log.machines[0].take_applied()
    log.batches = [NOOP] * log.machines[0].next_slot
    log.time_ns = saved.time_ns
    log.restore()
    log._nonce += 1  # The story's session has used the first.
    client = Client(log, 1)
    client.seq = saved.seq
    return client


def test_the_story_ends_as_it_does_without_an_update(story: Story) -> None:
    assert story.answers == ANSWERS
    for slot, saved in enumerate(story.moments):
        client = taken_over(saved)
        list(play(client, story.ids, saved.n_steps))
        assert answers(client, story.ids) == ANSWERS, f"after an update at moment {slot}"


def test_a_queued_call_keeps_its_place_and_the_object_its_limit(story: Story) -> None:
    client, desk = taken_over(story.epilogue), story.ids["desk"]
    onlooker = client.log.open()  # The visitors' own reads would wait for their queued calls.
    client.park(desk, "visit")
    for n_inside in (1, 1, 0):
        client.call(story.ids["tickets"], "put", "ticket")
        client.log.settle()
        assert result(onlooker.read(desk, "count")) == n_inside
