"""A statement that changes a returned copy and drops it is refused, and no other statement is."""

from __future__ import annotations

import asyncio
import collections
import dataclasses
import datetime as dt
import functools
import logging
import types
from collections.abc import Iterator
from typing import Any

import numpy as np
import pandas as pd
import pytest

import concoord_ray as concoord
from concoord_ray import testing


@dataclasses.dataclass
class Row:
    n: int = 0
    tags: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(slots=True)
class SlottedRow:
    tags: list[str]


class Table:
    """Stands for the client of a database."""

    def insert(self, _: object) -> None: ...

    def __setitem__(self, *_: object) -> None: ...


class Shop:
    def __init__(self) -> None:
        self.items = ["a"]
        self.row = Row()

    def stock(self, *_: object) -> list[str]:
        return self.items

    @property
    def first(self) -> Row:
        return self.row

    async def fetch(self) -> list[str]:
        return self.items

    def __getitem__(self, _: object) -> Any:
        return types.MappingProxyType({2: {"weight": 1}})


SharedShop: Any = concoord.replicated(type("SharedShop", (Shop,), {}))

LOST = """
m["list"].append(1)
m.setdefault("new", []).append(1)
m["list"][0] += 5
m["set"].add(3)
m["dict"]["x"] = 1
m["dict"]["a"].append(1)
m["empty"].setdefault("b", []).append(1)
m["row"].n += 1
m["row"].added = 1
m["row"].tags.append("x")
m["slotted"].tags.append("x")
m["array"][0] = 1
m["frame"].loc[0, "a"] = 5
ref.get().append(1)
shop.items.append("b")
shop.first.n = 2
shop.stock().append("b")
shop[1][2]["weight"] = 5
"""
FINE = """
v = m["list"]; v.append(1); m["list"] = v
m["list"] += [1]
x = m["set"].pop()
min([[], []], key=shop.stock).append(1)
cached = functools.cache(m.get); cached("list").append(1)
collections.defaultdict(shop.stock)[0].append(1)
m["handle"].add(1)
m["handles"]["a"].add(1)
m["map"]["a"] = 1
m["table"].insert(1)
m["table"]["a"] = 1
m["logger"].propagate = True
m["proxies"]["a"] += [1]
shop.items += ["b"]
"""


@pytest.fixture
def names() -> Iterator[dict[str, Any]]:
    with testing.local():
        members = concoord.Set.remote()
        recent = concoord.proxy(concoord.replicated(collections.deque).remote(), collections.deque)
        values = {
            "list": [1],
            "set": {1},
            "dict": {"a": [], "n": 1, "day": dt.date(2020, 1, 1)},
            "empty": {},
            "row": Row(),
            "slotted": SlottedRow([]),
            "array": np.zeros(2),
            "frame": pd.DataFrame({"a": [1]}),
            "handle": members,
            "handles": {"a": members, "b": set()},
            "map": concoord.Map.remote(),
            "table": Table(),
            "logger": logging.getLogger(__name__),
            "proxies": {"a": recent},
        }
        yield {
            "m": concoord.Map.remote(values),
            "ref": concoord.AtomicReference.remote([]),
            "shop": concoord.proxy(SharedShop.remote(), Shop),
            "collections": collections,
            "functools": functools,
        }


def test_a_lost_change_is_refused(names: dict[str, Any]) -> None:
    for statement in LOST.strip().splitlines():
        with pytest.raises(TypeError, match="would be lost"):
            exec(compile(statement, statement, "exec"), names)


def test_other_statements_run(names: dict[str, Any]) -> None:
    for statement in FINE.strip().splitlines():
        exec(compile(statement, statement, "exec"), names)
    assert (names["m"]["list"], list(names["m"]["proxies"]["a"])) == ([1, 1, 1], [1])


def test_the_error_has_the_line_to_write(names: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match=r"value\.tags\.append\(\.\.\.\); return value'.*alter_and_get\(key, change\)"):
        names["m"]["row"].tags.append("x")


def test_an_awaited_call_is_checked_too(names: dict[str, Any]) -> None:
    async def main() -> None:
        with pytest.raises(TypeError, match="would be lost"):
            (await names["m"].get.aio("list")).append(1)
        with pytest.raises(TypeError, match="would be lost"):
            (await names["shop"].fetch()).append(1)
        assert await asyncio.gather(names["m"].get.aio("list")) == [[1]]

    asyncio.run(main())
