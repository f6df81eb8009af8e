"""Deadlocks: the state machine reports holds and waits, and the observer finds the cycles among them."""

from __future__ import annotations

import random
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.api.operations.deadlocks import find_deadlocks
from concoord_ray.executor.state_machine.inspection import holders_and_waiters
from concoord_ray.objects import Condition, Election, Lock, RLock, RWLock, Semaphore
from concoord_ray.protocol.callers import CallSite
from concoord_ray.protocol.commands import CloseSession, ListWaits
from concoord_ray.protocol.reports import Deadlock, WaitGraph, decode_wait_graph
from tests.executor.state_machine.inspection.test_holders_and_waiters import ask
from tests.executor.state_machine.log import Client, Handle, Log, calling

WITH = CallSite(in_block=True, is_blocked=True)
BY_HAND = CallSite(is_blocked=True)
REMOTE = CallSite()


class Scene:
    """Objects and callers by name. Each caller is an actor with a session of its own."""

    def __init__(self, **objects: tuple[Any, ...]) -> None:
        self.log = Log()
        creator = self.log.open()
        self.ids = {name: creator.create(*made, name=name) for name, made in objects.items()}
        self.callers: dict[str, Client] = {}

    def call(self, who: str, name: str, method: str = "acquire", *args: Any, how: CallSite = WITH, **more: Any) -> None:
        if who not in self.callers:
            self.callers[who] = self.log.open()
        self.callers[who].send(replace(calling(self.ids[name], method, *args, **more), site=replace(how, actor=who)))

    def cross(self, method: str = "acquire", *, how: CallSite = WITH) -> None:
        """Let ann take a and wait for b, while bob takes b and waits for a."""
        for who, name in (("ann", "a"), ("bob", "b"), ("ann", "b"), ("bob", "a")):
            self.call(who, name, method, how=how)

    def waiting(self) -> set[str]:
        sessions = self.log.machines[0].state.sessions
        return {who for who, client in self.callers.items() if sessions[client.session].parked}

    def graph(self) -> WaitGraph:
        return decode_wait_graph(ask(self.log, ListWaits()))

    def deadlocks(self) -> tuple[Deadlock, ...]:
        return find_deadlocks(self.graph().contended)

    def found(self) -> list[tuple[set[str], str]]:
        return [(callers_in(deadlock), deadlock.doubt) for deadlock in self.deadlocks()]


def callers_in(deadlock: Deadlock) -> set[str]:
    return {waiting.actor for use in deadlock.objects for waiting in use.waiting}


@pytest.mark.parametrize(
    ("cls", "method", "how"),
    [
        (Lock, "acquire", WITH),
        (Lock, "acquire", BY_HAND),
        (RLock, "acquire", BY_HAND),
        (Condition, "acquire", BY_HAND),
        (Semaphore, "acquire", WITH),
        (RWLock, "acquire_write", BY_HAND),
        (Election, "campaign", BY_HAND),
    ],
)
def test_two_callers_that_wait_for_each_other_are_a_deadlock(cls: type, method: str, how: CallSite) -> None:
    scene = Scene(a=(cls,), b=(cls,), c=(cls,))
    scene.cross(method, how=how)
    for who, name in (("behind", "c"), ("behind", "a"), ("last", "c")):
        scene.call(who, name, method)
    (deadlock,) = scene.deadlocks()
    parts = {use.name: [use.holders[0].actor, *(who.actor for who in use.waiting)] for use in deadlock.objects}
    assert (parts, deadlock.doubt) == ({"a": ["ann", "bob"], "b": ["bob", "ann"]}, "")
    scene.log.machines[1].restore(scene.log.machines[1].snapshot())
    assert scene.deadlocks() == (deadlock,)


@pytest.mark.parametrize(
    ("holding", "waiting", "doubt"),
    [
        ({"ttl": 60}, {}, "has a ttl"),
        ({}, {"timeout": 60}, "has a timeout"),
        ({}, {"how": replace(WITH, has_timeout=True)}, "has a timeout"),
        ({}, {"how": REMOTE}, "has only started its call"),
    ],
)
@pytest.mark.parametrize(("cls", "method"), [(Lock, "acquire"), (Semaphore, "acquire"), (RWLock, "acquire_write")])
def test_a_cycle_that_can_end_by_itself_has_a_doubt(
    cls: type, method: str, holding: dict[str, Any], waiting: dict[str, Any], doubt: str
) -> None:
    scene = Scene(a=(cls,), b=(cls,))
    scene.call("ann", "a", method, **holding)
    scene.call("bob", "b", method)
    scene.call("ann", "b", method, **waiting)
    scene.call("bob", "a", method)
    ((callers, said),) = scene.found()
    assert callers == {"ann", "bob"}
    assert doubt in said


@pytest.mark.parametrize("cls", [Lock, Semaphore])
def test_a_caller_that_waits_for_itself_is_certainly_stuck_only_inside_a_block(cls: type) -> None:
    scene = Scene(nested=(cls,), signal=(cls,), queue=(cls,))
    for name, how in (("nested", WITH), ("signal", BY_HAND), ("queue", REMOTE)) * 2:
        scene.call(name, name, how=how)
    assert [(callers, bool(doubt)) for callers, doubt in scene.found()] == [({"nested"}, False), ({"signal"}, True)]


def test_a_cycle_through_a_semaphore_is_no_deadlock_while_another_holder_goes_on() -> None:
    scene = Scene(a=(Semaphore, 2), b=(Lock,), c=(Lock,))
    scene.call("cat", "a")
    scene.cross()
    assert scene.found() == []
    scene.call("dan", "c")
    scene.call("cat", "c")
    assert scene.found() == []
    scene.call("dan", "b")
    assert scene.found() == [({"ann", "bob", "cat", "dan"}, "")]


@pytest.mark.parametrize(("timeout", "expected"), [(-1, [({"ann", "bob"}, "")]), (60, [])])
def test_a_reader_waits_for_other_readers_behind_a_writer_that_stays(timeout: float, expected: object) -> None:
    scene = Scene(a=(RWLock,), b=(Lock,))
    scene.call("ann", "a", "acquire_read")
    scene.call("bob", "b")
    scene.call("writer", "a", "acquire_write", timeout=timeout)
    scene.call("ann", "b")
    scene.call("bob", "a", "acquire_read")
    assert scene.found() == expected


def test_a_wait_for_a_notification_needs_the_lock_of_its_condition() -> None:
    scene = Scene(a=(Condition,), b=(Lock,))
    scene.call("bob", "b")
    scene.call("bob", "a")
    scene.call("bob", "a", "wait")
    scene.call("ann", "a")
    assert scene.found() == []
    scene.call("ann", "b")
    assert scene.found() == [({"ann", "bob"}, "")]


def test_too_large_a_graph_is_cut_without_a_false_alarm(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(a=(Lock,), b=(Lock,))
    scene.cross()
    assert scene.graph().is_complete
    monkeypatch.setattr(holders_and_waiters, "MAX_ROWS", 3)
    assert (scene.graph().is_complete, scene.found()) == (False, [])


def test_a_deadlock_is_reported_exactly_if_callers_still_wait_after_all_others_have_finished() -> None:
    n_stuck = 0
    for seed in range(60):
        rng = random.Random(seed)
        scene = Scene(a=(Lock,), b=(Lock,), c=(Lock,), pool=(Semaphore, 3), table=(RWLock,))
        for _ in range(12):
            who = rng.choice(["ann", "bob", "cat", "dan", "eve"])
            steps: list[tuple[Any, ...]] = [
                (rng.choice("abc"),),
                ("a", "acquire_all", [Handle(scene.ids[rng.choice("bc")])]),
                ("pool", "acquire", True, None, rng.randint(1, 2)),
                ("table", rng.choice(["acquire_read", "acquire_write"])),
            ]
            if who not in scene.waiting():
                scene.call(who, *rng.choice(steps))
        found = scene.found()
        while running := sorted(scene.callers.keys() - scene.waiting()):
            scene.callers.pop(running[0]).send(CloseSession())
        assert all(callers <= scene.waiting() and not doubt for callers, doubt in found), seed
        assert bool(found) == bool(scene.waiting()), seed
        n_stuck += bool(found)
    assert 10 < n_stuck < 50
