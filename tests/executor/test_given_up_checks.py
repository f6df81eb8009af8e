"""A check of ours that hangs or crashes is given up. Its object goes on, and so do all others."""

from __future__ import annotations

import asyncio
import traceback
from pathlib import Path
from typing import Any

import pytest

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.applied import NoticesChanged
from concoord_ray.protocol.commands import Delete
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.protocol.user_code_faults import FaultKind
from concoord_ray.roles.supervision.replay import replay
from tests.executor.state_machine.families.test_families import ask, family, id_of
from tests.executor.state_machine.log import upgrading
from tests.executor.state_machine.quarantine.test_quarantine import Fixed, JudgedLog, Worker
from tests.executor.test_quarantine import QUICK, call, others_unharmed, quarantined, strike
from tests.integration.waiting import until
from tests.roles.supervision.test_replay import BOOT
from tests.support.members import PATIENCE_S, Members, members


class Trap:
    """Can be pickled. While it is digested, it has the bug that a file names."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __getstate__(self) -> Any:
        if self.path.exists() and any(frame.name == "parts_of" for frame in traceback.extract_stack()):
            strike(self.path.read_text())
        return vars(self)


class Trapper(Worker):
    def keep(self, path: Path) -> None:
        self.total += 1
        self.trap = Trap(path)

    def give(self, path: Path) -> Trap:
        self.total += 1
        return Trap(path)


def warnings(here: Members) -> str:
    replicas = [role for (kind, _), role in here.roles.items() if kind is Role.REPLICA]
    return " ".join(note.text for role in replicas for note in vars(role)["_anti_entropy"].notices)


@pytest.mark.parametrize(
    ("method", "bug", "replicas", "is_replay"),
    [
        ("keep", "exit", 1, False),
        ("keep", "hang", 3, False),
        ("give", "exit", 1, True),
    ],
)
def test_the_object_goes_on_with_a_warning(
    tmp_path: Path, method: str, bug: str, replicas: int, is_replay: bool
) -> None:
    with members(replicas=replicas, method_timeout_s=3.0, **QUICK) as here, others_unharmed(here):
        trapper = here.create(Trapper, name="trapper").object_id
        (tmp_path / "bug").write_text("" if is_replay else bug)
        call(here, trapper, method, tmp_path / "bug")
        assert call(here, trapper, "add") == 2
        if is_replay:
            (tmp_path / "bug").write_text(bug)
            here.restart(Role.REPLICA)
        until(lambda: "called 'trapper' is no longer compared" in warnings(here))
        call(here, trapper, method, tmp_path / "bug")
        assert (call(here, trapper, "add"), any(quarantined(here))) == (4, False)
        here.client.call(Delete(trapper))
        until(lambda: not warnings(here))


def test_a_restore_gets_past_a_check_that_crashes(tmp_path: Path) -> None:
    log = JudgedLog()
    client = log.open()
    client.call(trapper := client.create(Trapper), "keep", tmp_path / "bug")
    log.decide(checksums=(trapper,))
    client.call(trapper, "add")
    (tmp_path / "bug").write_text("exit")
    saved = SavedState("here", values=tuple(log.batches))
    snapshot = asyncio.run(asyncio.wait_for(replay(BOOT, saved), 3 * PATIENCE_S))
    machine = StateMachine("here")
    machine.restore(snapshot)
    assert (machine.objects[trapper].instance.total, machine.quarantined) == (2, ())
    assert (list(machine.state.given_up_checks), machine.state.quarantines.incidents) == ([trapper], {})


def test_the_keys_of_a_family_are_given_up_together_until_a_later_upgrade() -> None:
    log = JudgedLog()
    client = log.open()
    ask(client, workers := family(client, Trapper), 1, "add")
    key = id_of(log, "all[1]")

    def is_checked() -> bool:
        log.decide(checksums=(key,))
        return any(key in digests.states for digests in log.applied.digests)

    assert is_checked()
    log.blame(workers, client.entry(upgrading(workers, Worker)), kind=FaultKind.CHECK)
    assert (is_checked(), ask(client, workers, 1, "add")) == (False, 2)
    client.upgrade(workers, Fixed)
    assert log.applied.events_of(NoticesChanged) == [NoticesChanged(())]
    assert is_checked()
