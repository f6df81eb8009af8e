"""The object of a key stays exactly while a new one would behave differently."""

from __future__ import annotations

from typing import Any

import pytest

from concoord_ray.objects import Event, Map, Queue, RateLimiter, Semaphore, Set
from tests.machine.log import Log
from tests.machine.test_families import ask, family, names, of_key


@pytest.mark.parametrize(
    ("cls", "args", "staying", "going"),
    [
        (Event, (), [("set",)], ("clear",)),
        (Event, (), [("wait",)], None),
        (Map, (), [("set", 1, 2, 60)], ("clear",)),
        (Map, ({1: 2},), [("clear",)], None),
        (Set, (), [("add", 1)], ("discard", 1)),
        (Queue, (), [("put", 1), ("get",)], ("task_done",)),
        (Queue, (), [("shutdown",)], None),
        (Semaphore, (1,), [("resize", 2)], ("resize", 1)),
        (RateLimiter, (1, 2), [("set_rate", 2)], ("set_rate", 1)),
        (RateLimiter, (1, 2), [("charge", 9)], ("refund", 9)),
    ],
)
def test_a_key_stays_while_it_differs(cls: type, args: Any, staying: list[Any], going: Any) -> None:
    client = Log().open()
    keys = family(client, cls, *args)
    for call in staying:
        client.send(of_key(keys, 1, *call), (1, client.seq))
        client.log.pass_time(1.5)
        assert names(client.log) == ["all", "all[1]"]
    if going is not None:
        client.send(of_key(keys, 1, *going), (1, client.seq))
        client.log.pass_time(1.5)
        assert names(client.log) == ["all"]


def test_a_watched_map_stays_until_it_is_idle_and_the_next_has_later_versions() -> None:
    client = Log().open()
    maps = family(client, Map, idle_ttl_s=8)
    first = ask(client, maps, 1, "version", reader="a watch")
    assert names(client.log) == ["all", "all[1]"]
    for _ in range(30):
        client.log.pass_time(1.001)
    assert ask(client, maps, 1, "version", reader="a watch") > first + 1_000_000
