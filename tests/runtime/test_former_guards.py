"""``@when`` is gone. Its error shows code that works, and an object of the last release waits for its upgrade."""

from __future__ import annotations

import asyncio
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import concoord_ray as concoord
from concoord_ray.cluster.initial_snapshot import check_no_guards
from concoord_ray.objects import Counter
from concoord_ray.protocol.commands import CloseSession, Delete, MethodFlag, Resume, decode_refusal
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.state_machine.state_machine import StateMachine
from tests.coroutines.test_last_release import log_after
from tests.state_machine.log import Client, Log, calling, creation, refused, result, upgrading
from tests.state_machine.test_families import of_key

#: Leaves objects with guards: one with a waiting call, two in a group with a counter, and a family.
_WRITER = """
import pathlib
import concoord_ray as concoord

@concoord.replicated
class Buffer:
    def __init__(self, *others):
        self.items, self.others = ["old"], others
    def put(self, item):
        self.items.append(item)
    def put_later(self, item):
        concoord.call_later(5, self.items.append, item)
    @concoord.when(lambda self, n: len(self.items) >= n)
    def take(self, n):
        return [self.items.pop(0) for _ in range(n)]

with concoord.testing.local() as ensemble:
    alone = Buffer.options(name="alone").remote()
    alone.put_later("late")
    waiting = alone.take.remote(9)
    counter = concoord.Counter.options(name="counter").remote(41)
    Buffer.options(name="second").remote(Buffer.options(name="first").remote(counter))
    Buffer.options(name="family").keyed()[7].put("of a key")
    pathlib.Path("snapshot").write_bytes(bytes(ensemble._clock.replicas[0].machine.snapshot()))
"""


def advice() -> str:
    with pytest.raises(concoord.ConfigurationError, match=r"has removed @concoord\.when") as raised:
        concoord.when(lambda self: self.items)
    return str(raised.value)


@pytest.fixture
def shown(load: Callable[..., Any], tmp_path: Path) -> type:
    """The class that the error shows."""
    source = "import asyncio\nimport concoord_ray as concoord\n" + textwrap.dedent(advice().partition("\n\n")[2])
    (tmp_path / "shown.py").write_text(source)
    cls: type = load(source, "shown", str(tmp_path)).Buffer
    return cls


def add_condition(buffer: Any) -> None:
    buffer.changed = asyncio.Condition()


def test_the_replacement_in_the_error_waits_and_gives_nothing_to_a_dead_caller(log: Log, shown: type) -> None:
    dead, consumer, producer = (log.open() for _ in range(3))
    buffer = producer.create(shown)
    dead.park(buffer, "take")
    consumer.park(buffer, "take")
    dead.send(CloseSession())
    assert result(consumer.only(producer.send(calling(buffer, "put", "a")))) == "a"


def test_a_class_with_a_guard_is_refused_for_a_new_object_and_in_an_upgrade(client: Client, shown: type) -> None:
    flags = {"take": int(MethodFlag.GUARDED | MethodFlag.PARKS)}  # As a caller of the last release sends them.
    existing = client.create(Counter)
    for command in (creation(shown), upgrading(existing, shown)):
        refusal = decode_refusal(client.ask(replace(command, methods=flags)).payload)
        assert refusal.error == "ConfigurationError"
        assert "Buffer.take has a @concoord.when guard" in refusal.message
        assert refusal.message.endswith(advice().partition("\n\n")[2])
    assert (len(client.log.machines[0].objects), client.call(existing, "increment")) == (1, 1)


def quarantined(log: Log) -> set[str | None]:
    return {each.name for each in log.machines[0].quarantined}


def restart_one(log: Log) -> None:
    machine = StateMachine(log.machines[0].state.ensemble)
    machine.restore(log.machines[0].snapshot())
    for each in log.machines[0], machine:
        each.take_applied()
    log.machines[1] = machine


def test_objects_of_the_last_release_wait_in_quarantine_for_their_upgrade(tmp_path: Path, shown: type) -> None:
    log = log_after(_WRITER, tmp_path)
    log.time_ns = log.machines[0].state.clock.time_ns
    ids: dict[Any, int] = {record.info.name: each for each, record in log.machines[0].objects.by_id.items()}
    restart_one(log)  # From a snapshot of this release, before any slot.
    (to_the_waiting_call,) = log.decide()
    assert refused(to_the_waiting_call) == "Quarantined"
    assert "concoord.upgrade('alone', NewClass, migrate)" in decode_refusal(to_the_waiting_call.payload).message
    assert quarantined(log) == {"alone", "first", "second", "family", "family[7]"}

    restart_one(log)
    client = log.open()
    log.pass_time(10)
    for command in (Resume(ids["alone"]), calling(ids["alone"], "take", 1), of_key(ids["family"], 8, "put", "new")):
        assert refused(client.ask(command)) == "Quarantined"
    assert client.call(ids["counter"], "increment") == 42, "the rest of a group goes on"

    for name in ("alone", "first", "family"):
        client.upgrade(ids[name], shown, add_condition)
    assert quarantined(log) == {"second"}
    restart_one(log)
    log.pass_time(1)
    assert [client.call(ids["alone"], "take") for _ in range(2)] == ["old", "late"]
    assert [result(client.ask(of_key(ids["family"], 7, "take"))) for _ in range(2)] == ["old", "of a key"]
    assert refused(client.ask(calling(ids["second"], "take", 1))) == "Quarantined"
    client.ask(Delete(ids["second"]))
    assert quarantined(log) == set()

    # A restart names them, but only as long as the last release runs.
    with pytest.raises(concoord.ConfigurationError, match="First delete them") as raised:
        check_no_guards(SavedState.of((tmp_path / "snapshot").read_bytes()))
    named = [line.split("'")[1] for line in str(raised.value).splitlines() if line.endswith("in its method take")]
    assert named == ["alone", "first", "second", "family"]


def test_a_thaw_leaves_the_guarded_objects_of_a_group_suspended(tmp_path: Path, shown: type) -> None:
    """The copy that ``restore`` makes from an old backup is frozen at first."""
    source = log_after(_WRITER, tmp_path).machines[0]
    info = source.objects.find("second")
    assert info is not None
    client = Log().open()
    copy = result(client.ask(source.reinstatement(info, "copy", "here"))).object_id
    assert refused(client.ask(Resume(copy))) == "Quarantined"
    assert len(client.log.machines[0].quarantined) == 2
    assert refused(client.ask(calling(copy, "take", 1))) == "Quarantined"
    client.upgrade(copy, shown, add_condition)
    assert (client.call(copy, "take"), quarantined(client.log)) == ("old", {None})
