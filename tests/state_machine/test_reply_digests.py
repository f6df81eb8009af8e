"""A replica checks its replies against the digests that the leader has logged."""

from __future__ import annotations

import sys
import warnings
from functools import lru_cache, partial
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.objects import Map, Queue
from concoord_ray.protocol.commands import RULES_0_2, RULES_VERSION, Batch, FaultRecord
from concoord_ray.runtime.methods import readonly
from concoord_ray.state_machine.state_machine import StateMachine
from concoord_ray.threadingobject import DQueue
from tests.state_machine.log import Log, calling, describe, result


class Oracle:
    """Answers with whatever the test has put into it."""

    answer: Any = None

    def __init__(self) -> None:
        self.queue: Any = DQueue()

    def ask(self) -> Any:
        if isinstance(self.answer, Exception):
            raise self.answer
        return self if self.answer is NotImplemented else self.answer

    @readonly
    def peek(self) -> None: ...

    def wait(self, _concoord_command: Any) -> Any:
        return self.queue.get(_concoord_command=_concoord_command)

    def hand_on(self) -> None:
        self.queue.put(self.answer)


def faults(answered: Any, replayed: Any, method: str = "ask", between: Any = lambda: None) -> list[FaultRecord]:
    """Return what a replica finds whose answer was ``replayed``, even after a snapshot that came before the check."""
    log = Log()
    client = log.open()
    oracle = client.create(Oracle)
    waiting = (client.entry(calling(oracle, "wait")),) if method == "hand_on" else ()
    batch = Batch(0, 0, (*waiting, client.entry(calling(oracle, method))), rules_version=RULES_VERSION)
    for machine, answer in zip(log.machines, (answered, replayed), strict=True):
        machine.objects[oracle].instance.answer = answer
        machine.objects[oracle].instance.hidden = machine is log.machines[0]
        machine.apply_batch(machine.next_slot, batch)
        between()
    restored = StateMachine("here")
    restored.restore(log.machines[1].snapshot())
    assert restored.take_applied().replied[-1:] == log.machines[1].take_applied().replied, "it may have to log them"
    restored.apply_batch(restored.next_slot, Batch(0, 0, (), replied=tuple(log.machines[0].take_applied().replied)))
    assert restored.state.unchecked == {}
    return restored.take_applied().differing


class Model:
    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)


@pytest.mark.parametrize("replayed", [KeyError("a"), "a", ["a"]])
def test_an_exception_counts_by_its_class_and_a_fault_names_its_method(replayed: Any) -> None:
    assert not faults(ValueError(f"bad {id(1)}"), ValueError("worded otherwise"))
    assert not faults(NotImplemented, NotImplemented), "the object itself counts as a handle, whatever its state"
    (fault,) = faults(ValueError("a"), replayed)
    assert (fault.method, fault.entry, "peek" in fault.cause) == ("Oracle.ask", 0, True)


def test_the_answer_to_a_call_that_has_waited_is_checked_too() -> None:
    assert [each.method for each in faults(1, 2, "hand_on")] == ["Oracle.wait or Oracle.hand_on"]


def test_of_a_librarys_object_only_public_attributes_count_and_only_in_one_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    package = sys.modules[__name__.partition(".")[0]]
    appear = partial(monkeypatch.setattr, package, "__version__", "1", raising=False)  # As by the package's import.
    assert not faults(Model(size=1, _cache=1), Model(size=1, _cache=1), between=appear)
    assert not faults(Model(size=1, _cache=1), Model(size=1, _cache=2))
    assert faults(Model(size=1), Model(size=2))
    assert not faults(Model(size=1), Model(length=1), between=lambda: setattr(package, "__version__", "2"))
    assert faults(1, 2, between=lambda: setattr(package, "__version__", "3"))


@pytest.mark.parametrize(
    ("cls", "call", "rules_version", "is_digested"),
    [
        (Queue, ("qsize",), RULES_VERSION, False),
        (Map, ("alter_and_get", "key", lambda _: 1), RULES_VERSION, True),
        (Oracle, ("ask",), RULES_0_2, False),
    ],
)
def test_digests_are_kept_only_of_a_users_code_and_not_of_an_earlier_releases_log(
    cls: type, call: Any, rules_version: int, is_digested: bool
) -> None:
    log = Log()
    client = log.open()
    entry, machine = client.entry(calling(client.create(cls), *call)), log.machines[0]
    machine.state.rules_version = rules_version
    machine.apply_batch(machine.next_slot, Batch(0, 0, (entry,), rules_version=rules_version))
    assert bool(machine.state.unchecked) is is_digested


def test_digests_are_kept_until_the_leader_has_logged_theirs_or_later_ones() -> None:
    client = Log().open()
    oracle, machine = client.create(Oracle), client.log.machines[0]
    slots = range(machine.next_slot, machine.next_slot + 3)
    for slot, method in zip(slots, ("ask", "wait", "hand_on"), strict=True):
        machine.apply_batch(slot, Batch(0, 0, (client.entry(calling(oracle, method)),)))
    applied = machine.take_applied()
    digests = [each.by_object for each in applied.replied[:2]]
    assert digests == [{oracle: 0x49662D3D}, {oracle: 0xCB13377F}], "later releases check logs with such digests"
    machine.check_replies(applied.replied[1])
    assert (applied.unchecked_slot, machine.take_applied().unchecked_slot) == (slots[0], slots[2])


@pytest.mark.parametrize("rules_version", [RULES_0_2, RULES_VERSION])
def test_a_read_that_fills_a_cache_goes_through_the_log(monkeypatch: pytest.MonkeyPatch, rules_version: int) -> None:
    class Lazy:
        @readonly
        @lru_cache  # noqa: B019
        def make(self, is_storable: bool) -> Any:
            return [self] if is_storable else (each for each in "a")

        @readonly
        def use(self, is_storable: bool = True) -> bool:
            return bool(self.make(is_storable))

    monkeypatch.setattr("tests.state_machine.log.RULES_VERSION", rules_version)
    client, is_new = Log().open(), rules_version == RULES_VERSION
    lazy = client.create(Lazy)
    assert ("fills a cache" in describe(client.read(lazy, "use"))) is is_new
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        for is_storable in (True, False):
            assert result(client.ask(replace(calling(lazy, "use", is_storable), was_read=True)))
    assert (len(warned), client.log.applied.replied) == (2 * is_new, [])
    client.log.machines[0].restore(client.log.machines[0].snapshot())
    assert result(client.read(lazy, "use"))
