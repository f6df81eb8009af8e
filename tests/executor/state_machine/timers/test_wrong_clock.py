"""A wall clock that jumps changes ``now()`` while it is wrong, and no duration. Each call has a later time."""

from __future__ import annotations

import asyncio
import datetime as dt
import time
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Map, RateLimiter, Set
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.clocks import SKEW_NS
from concoord_ray.protocol.commands import Entry
from concoord_ray.protocol.user_code_faults import FaultRecord
from concoord_ray.runtime.context import now
from tests.executor.sandbox.test_sandbox import BEGAN_NS, SandboxedLog
from tests.executor.state_machine.families.test_families import ask, family
from tests.executor.state_machine.lifecycle.test_reinstate import Alarmed, reinstated
from tests.executor.state_machine.log import SECOND_NS, Client, Log, calling

DAY_S = 86_400
#: The right wall time at ensemble time 0.
BEGAN_S = 1_800_000_000


class Watch:
    def __init__(self) -> None:
        self.made_s = now()

    def time(self) -> float:
        return now()


class ClockedLog(Log):
    """Has a wall clock that can be wrong. The second state machine restarts from a snapshot before every slot."""

    def __init__(self) -> None:
        super().__init__()
        self.ahead_s = 0.0

    @property
    def right_s(self) -> float:
        return BEGAN_S + self.time_ns / SECOND_NS

    def decide(self, *entries: Entry) -> list[Reply]:
        first, second = self.machines
        second.restore(first.snapshot())
        wall_ns = BEGAN_S * SECOND_NS + self.time_ns + round(self.ahead_s * SECOND_NS)
        for machine in self.machines:
            machine.apply_batch(machine.next_slot, Batch(self.time_ns, wall_ns, entries))
        replies = first.take_applied().replies
        assert replies == second.take_applied().replies
        return replies

    def be_wrong(self, ahead_s: float, for_s: float) -> None:
        self.ahead_s = ahead_s
        self.pass_time(for_s)
        self.ahead_s = 0.0


@pytest.mark.parametrize(("ahead_s", "left_s"), [(DAY_S, 0), (3, 0), (-3, 0), (-DAY_S, 0), (0.75, 0.75)])
def test_now_is_right_as_soon_as_the_clock_is_except_after_a_small_step_back(ahead_s: float, left_s: float) -> None:
    log = ClockedLog()
    client = log.open()
    watch = client.create(Watch)
    log.be_wrong(ahead_s, 2)
    assert client.call(watch, "time") - log.right_s == pytest.approx(left_s, abs=1e-6 if left_s else 1e-5)
    log.pass_time(1)
    assert client.call(watch, "time") == log.right_s


@pytest.mark.parametrize("ahead_s", [DAY_S, -DAY_S])
@pytest.mark.parametrize(("cls", "write"), [(Map, "setdefault"), (Set, "add")])
def test_items_expire_on_time_whatever_the_clock_shows(cls: type, write: str, ahead_s: float) -> None:
    log = ClockedLog()
    client = log.open()
    items = client.create(cls)
    client.call(items, write, "before", ttl=600)
    log.ahead_s = ahead_s
    client.call(items, write, "meanwhile", ttl=10)
    log.be_wrong(ahead_s, 2)
    client.call(items, write, "after", ttl=1)
    sizes = []
    for seconds in (0.9, 0.1, 6.9, 0.1, 589.9, 0.1):
        log.pass_time(seconds)
        sizes.append(client.call(items, "size"))
    assert sizes == [3, 2, 2, 1, 1, 0]


def copied(source: Log, name: str, client: Client) -> int:
    """Add an object of ``source``, as one of another ensemble, to the log of ``client``."""
    earlier = StateMachine("here")
    earlier.restore(source.machines[0].snapshot(), load=False)
    info = earlier.objects.find(name)
    assert info is not None
    return int(reinstated(client, earlier.export_for_restore(info, name, "elsewhere")))


@pytest.mark.parametrize("age_s", [0, 2 * DAY_S])
def test_a_copy_from_an_older_or_younger_ensemble_keeps_the_time_that_it_had_left(age_s: int) -> None:
    source, log = ClockedLog(), ClockedLog()
    source.pass_time(age_s)
    log.pass_time(DAY_S)
    there, client = source.open(), log.open()
    there.create(Map, {"key": 1}, 5, name="items")
    there.create(Alarmed, name="alarmed")
    assert there.call(there.create(RateLimiter, 0.2, 1, name="limiter"), "acquire")
    source.pass_time(2)
    items, alarmed, limiter = (copied(source, name, client) for name in ("items", "alarmed", "limiter"))
    for seconds, is_over in ((2.5, False), (1.0, True)):
        log.pass_time(seconds)
        found = (
            client.call(items, "is_empty"),
            client.call(alarmed, "count"),
            client.call(limiter, "acquire", timeout=0),
        )
        assert found == (is_over,) * 3


class Stamps:
    """Notes the clocks in plain calls, in woken calls and in timers."""

    def __init__(self) -> None:
        self.seen: list[tuple[Any, ...]] = []
        self.is_open, self.waited = asyncio.Event(), 0

    def open(self) -> None:
        self.is_open.set()

    def note(self) -> None:
        self.seen.append((time.time(), dt.datetime.now(dt.timezone.utc), time.monotonic_ns(), concoord.now()))

    async def note_when_open(self) -> None:
        await self.is_open.wait()
        self.note()

    def note_later(self) -> None:
        concoord.call_later(1, self.ring, time.monotonic_ns())

    def ring(self, since_ns: int) -> None:
        self.waited += time.monotonic_ns() - since_ns >= SECOND_NS
        self.note()

    def report(self) -> tuple[int, list[tuple[Any, ...]]]:
        return self.waited, self.seen


def stamps() -> Any:
    log = SandboxedLog()
    client = log.open()
    noted = client.create(Stamps)
    for passed_ns in (0, 2000, SECOND_NS, 1):
        log.time_ns += passed_ns
        methods = ["note_when_open", "note", "note_later"] * 5
        opening = calling(noted, "open" if passed_ns else "note")
        faults = [FaultRecord((99,), "of another object", "crashed")] * (passed_ns == 2000)
        log.decide(*map(client.entry, (*(calling(noted, each) for each in methods), opening)), fault_records=faults)
    return client.call(noted, "report")


def test_each_call_is_later_than_the_one_before_and_no_timer_seems_early() -> None:
    waited, seen = stamps()
    assert (waited, len(seen)) == (10, 51)
    for clock in zip(*seen, strict=True):
        assert list(clock) == sorted(set(clock))
    assert seen[-1][0] == pytest.approx(BEGAN_NS / 1e9 + 2, abs=1e-4)
    assert sum(each[2] % SECOND_NS for each in seen) == 1_753_000, "later releases must replay the same times"


@pytest.mark.parametrize(
    ("passed_ns", "wall_passed_ns", "after"),
    [
        (1, 1, (1, 1, 4, {1: 1, 2: 3})),
        (4, 9, (4, 9, 1, {1: 1, 2: 3})),
        (9, 5, (9, 5, 0, {1: 1, 2: 3})),
        (6, 9, (6, 9, 0, {2: 2})),
        (-9, 9, (0, 9, 5, {1: 1, 2: 3})),
        (9, -SKEW_NS, (9, 0, 5, {1: 1, 2: 3})),
        (9, -SKEW_NS - 1, (9, -SKEW_NS - 1, 5, {1: 1, 2: 3})),
    ],
)
def test_the_time_that_both_clocks_have_moved_uses_up_the_common_lead_and_then_those_of_groups(
    passed_ns: int, wall_passed_ns: int, after: Any
) -> None:
    state = StateMachine("here").state
    state.clock.lead_ns, state.clock.own_leads_ns = 5, {1: 1, 2: 3}
    state.clock.time_ns = state.clock.wall_ns = 100
    state.clock.advance(Batch(100 + passed_ns, 100 + wall_passed_ns, ()))
    assert (
        state.clock.time_ns - 100,
        state.clock.wall_ns - 100,
        state.clock.lead_ns,
        state.clock.own_leads_ns,
    ) == after


def test_the_first_call_of_a_key_is_later_than_its_constructor(client: Client) -> None:
    watches = family(client, Watch)
    assert ask(client, watches, 1, "time") > client.log.machines[0].objects[watches + 1].instance.made_s
