"""The object of a key stays exactly while a new one would behave differently."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

import concoord_ray as concoord
from concoord_ray.objects import Event, Map, Queue, RateLimiter, Semaphore, Set
from concoord_ray.protocol.callers import BlockId
from concoord_ray.protocol.commands import Acknowledge, Cancel, CloseSession
from tests.executor.state_machine.families.test_families import ask, family, names, of_key
from tests.executor.state_machine.log import Log


@pytest.mark.parametrize(
    ("cls", "args", "staying", "going"),
    [
        (Event, (), [("set",)], ("clear",)),
        (Event, (), [("wait",)], None),
        (Map, (), [("set", 1, 2, 60)], ("clear",)),
        (Map, ({1: 2},), [("clear",)], None),
        (Set, (), [("add", 1)], ("discard", 1)),
        (Queue, (), [("put", 1), ("get",)], ("task_done",)),
        (Queue, (), [("put", 1), ("task_done",)], ("get",)),
        (Queue, (), [("get",)], None),
        (Queue, (), [("shutdown",)], None),
        (Semaphore, (1,), [("resize", 2)], ("resize", 1)),
        (Semaphore, (0,), [("release",)], ("acquire",)),
        (Semaphore, (0,), [("resize", 0)], None),
        (RateLimiter, (1, 2), [("set_rate", 2)], ("set_rate", 1)),
        (RateLimiter, (1, 2), [("charge", 9)], ("refund", 9)),
    ],
)
def test_a_key_stays_while_it_differs(cls: type, args: Any, staying: list[Any], going: Any) -> None:
    client = Log().open()
    keys = family(client, cls, *args)
    for call in [*staying, going] if going else staying:
        if client.send(of_key(keys, 1, *call)):  # An answer that may yet be cancelled would keep the key too.
            client.send(Acknowledge(), (1, client.seq))
        client.log.pass_time(1.5)
        assert names(client.log) == (["all"] if call is going else ["all", "all[1]"])
    assert not list(client.log.machines[0].state.timers.live()), "a timer would keep the object in memory"


@pytest.mark.parametrize("options", [{}, {"ttl": 1}, {"ttl": 1, "detach": True}], ids=["dies", "hangs", "detached"])
def test_a_key_goes_when_a_process_has_died_in_its_block(options: dict[str, Any]) -> None:
    log = Log()
    semaphores = family(log.open(), Semaphore, 2)
    holder = log.open()
    block = BlockId("main", 10, is_exact=bool(options), is_named=True, is_detached="detach" in options)
    holder.send(replace(of_key(semaphores, 1, "acquire", **options), block=block))
    assert names(log) == ["all", "all[1]"]
    log.pass_time(1.5)
    holder.send(CloseSession())
    log.pass_time(1.5)
    assert names(log) == ["all"]


def test_a_key_stays_while_its_last_signal_may_come_back() -> None:
    client = Log().open()
    gates = family(client, Semaphore, 0)
    ask(client, gates, 1, "release")
    assert ask(client, gates, 1, "acquire") is True
    client.log.pass_time(1.5)
    client.send(Cancel(client.seq))
    assert ask(client, gates, 1, "value") == 1


def test_a_watched_map_stays_until_it_is_idle_and_the_next_has_later_versions() -> None:
    client = Log().open()
    maps = family(client, Map, idle_ttl_s=8)
    first = ask(client, maps, 1, "version", reader="a watch")
    assert names(client.log) == ["all", "all[1]"]
    for _ in range(30):
        client.log.pass_time(1.001)
    assert ask(client, maps, 1, "version", reader="a watch") == first + 30 * 1_001_000


def test_a_key_keeps_its_own_settings_even_if_they_are_its_familys_former_ones(concoord_local: Any) -> None:
    permits = concoord.Semaphore.options(name="permits").keyed(1)
    limits = concoord.RateLimiter.options(name="limits").keyed(1, 1)
    with permits[1], limits[1]:
        permits.configure(5)
        limits.configure(5, 5)
        permits[1].resize(1)
        limits[1].set_rate(1, 1)
    for _ in range(3):
        concoord_local.advance(2)
    assert (permits[1].value(), limits[1].available()) == (1, 1)
