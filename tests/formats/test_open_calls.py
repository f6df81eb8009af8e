"""Calls that are open when the real last release stops go on in this one, whichever slot was its last."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from concoord_ray.objects import Semaphore
from concoord_ray.protocol.batches import NOOP
from concoord_ray.protocol.commands import CancelResult, CloseSession
from concoord_ray.protocol.version_compatibility import OLDEST_RELEASE
from tests.executor.state_machine.log import Client, result, upgrading
from tests.executor.state_machine.restored import RestoredLog
from tests.formats import open_calls
from tests.formats.open_calls import Desk, Saved, answers, play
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
    release = unpack_release(OLDEST_RELEASE, folder, "tests/executor")
    command = [sys.executable, open_calls.__file__, "story"]
    subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": release}, check=True, timeout=200)
    written_by, ids, moments, answered, epilogue = pickle.loads((folder / "story").read_bytes())
    assert written_by == OLDEST_RELEASE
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


def test_an_object_gets_its_max_concurrency_at_its_next_upgrade(story: Story) -> None:
    client, desk = taken_over(story.epilogue), story.ids["desk"]
    onlooker = client.log.open()  # The visitors' own reads would wait for their queued calls.

    def count_after(n_visits: int, n_tickets: int) -> int:
        for _ in range(n_visits):
            client.park(desk, "visit")
        client.call(story.ids["tickets"], "put_many", range(n_tickets))
        client.log.settle()
        return int(result(onlooker.read(desk, "count")))

    assert count_after(n_visits=1, n_tickets=0) == 3
    result(client.ask(replace(upgrading(desk, Desk), max_concurrency=1)))
    assert count_after(n_visits=2, n_tickets=3) == 1
    assert count_after(n_visits=0, n_tickets=2) == 0
    assert result(client.read(story.ids["tickets"], "qsize")) == 0


def test_a_semaphore_that_began_with_0_keeps_its_holders(story: Story) -> None:
    client = taken_over(story.epilogue)
    values = []
    for semaphore in (story.ids["signals"], client.create(Semaphore, 0)):
        client.call(semaphore, "release")
        holder = client.log.open()
        assert holder.call(semaphore, "acquire")
        holder.send(CloseSession())
        values.append(client.call(semaphore, "value"))
    assert values == [1, 0]
