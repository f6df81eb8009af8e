"""The sandbox's settings of an object apply from the release that introduced them, and last through snapshots."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.batches import OLDEST_RULES_VERSION, RULES_VERSION, Batch
from concoord_ray.protocol.commands import NO_SESSION, Entry, OpenSession, encode_message
from concoord_ray.protocol.sandboxing import DEFAULT_SANDBOXING, Sandboxing
from tests.executor.state_machine.log import SECOND_NS, creation, result

CHOSEN = Sandboxing(" JST-9", is_strict=True)


class Plain:
    pass


@pytest.mark.parametrize(("rules", "expected"), [(OLDEST_RULES_VERSION, DEFAULT_SANDBOXING), (RULES_VERSION, CHOSEN)])
def test_a_replay_ignores_the_settings_if_the_old_release_did(rules: int, expected: Sandboxing) -> None:
    machine = StateMachine("here")
    session = NO_SESSION
    for command in (OpenSession(10 * SECOND_NS, "a test"), replace(creation(Plain), sandboxing=CHOSEN)):
        entry = Entry(session, 1, (), encode_message(command))
        machine.apply_batch(machine.next_slot, Batch(SECOND_NS, SECOND_NS, (entry,), rules_version=rules))
        (reply,) = machine.take_applied().replies
        session = session or result(reply)
    restored = StateMachine("here")
    restored.restore(machine.snapshot())
    assert restored.effects.sandboxing(result(reply).object_id) == expected
