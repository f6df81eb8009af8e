"""Values that pickle alone would change are after an await, and a snapshot, what they were before."""

from __future__ import annotations

import asyncio
import configparser
import contextlib
import dataclasses
import decimal
import enum
import functools
import itertools
import re
import threading
import traceback
import weakref
from collections import Counter, OrderedDict
from typing import Any

import pytest

from tests.executor.state_machine.log import result
from tests.runtime.coroutines.restored import RebornLog


class Recent(OrderedDict[int, int]):
    def __init__(self, size: int) -> None:
        super().__init__()
        self.size = size

    def __setitem__(self, key: int, value: int) -> None:
        super().__setitem__(key, value)
        if len(self) > self.size:
            self.popitem(last=False)


class Cents(list[int]):
    def append(self, euros: int) -> None:
        super().append(100 * euros)

    def extend(self, amounts: Any) -> None:
        super().extend(100 * euros for euros in amounts)

    async def append_cent(self) -> None:
        super().append(await asyncio.sleep(1, 1))


class ReadOnly(dict[str, int]):
    def __setitem__(self, key: str, value: int) -> None:
        raise ValueError("It is read-only.")


class Team(set[int]):
    def __init__(self, name: str) -> None:
        self.name = name


class Votes(Counter[int]):
    def __init__(self, name: str) -> None:
        self.name = name


class Sized:
    size: int

    def __new__(cls, size: int) -> Any:
        made = super().__new__(cls)
        made.size = size
        return made


class Priority(enum.Enum):
    HIGH = 1
    LOW = 2


class Transaction:
    async def __aenter__(self) -> Transaction:
        return self

    async def __aexit__(self, *raised: Any) -> bool:
        await asyncio.sleep(1)
        self.outcome = "committed" if raised[2] is None else traceback.format_exception(*raised)[-1].strip()
        return True


class Holder:
    def __init__(self) -> None:
        self.n = 0
        self.proxy = weakref.proxy(self)

    async def bounded(self) -> Any:
        recent = Recent(3)
        recent.update({1: 1, 2: 2, 3: 3})
        recent.move_to_end(1)
        await asyncio.sleep(1)
        return list(recent)

    async def converting(self) -> Any:
        cents = Cents([5])
        await cents.append_cent()
        return list(cents)

    async def made_in_own_ways(self) -> Any:
        read_only, sized = ReadOnly(a=1), Sized(2)
        await asyncio.sleep(1)
        return dict(read_only), sized.size

    async def with_own_constructors(self) -> Any:
        team, votes = Team("a"), Votes("b")
        team.add(1)
        votes[2] += 1
        await asyncio.sleep(1)
        return set(team), team.name, dict(votes), votes.name

    async def context(self) -> Any:
        handled = KeyError(Sized(1))
        kept, lost, long = ValueError(), ValueError(), ValueError()
        kept.__context__ = handled
        lost.__context__ = KeyError(re.match("a", "a"))
        for _ in range(5000):
            long, long.__context__ = ValueError(), long
        await asyncio.sleep(1)
        return kept.__context__ is handled, lost.__context__ is not None, long.__context__ is not None

    async def missing_attributes(self) -> Any:
        errors = []
        owner: Any
        for owner in self, Sized(1), re.finditer("a", "a"):
            try:
                _ = owner.missing
            except AttributeError as error:
                errors.append(error)
        await asyncio.sleep(1)
        return errors[0].obj is self, [error.name for error in errors]

    async def exit_stack(self) -> Any:
        lock = threading.Lock()
        with contextlib.ExitStack() as stack:
            stack.enter_context(lock)
            stack.enter_context(decimal.localcontext()).prec = 3
            await asyncio.sleep(1)
            inside = lock.locked(), decimal.getcontext().prec
        return inside, lock.locked(), decimal.getcontext().prec

    async def members_of_errors(self) -> Any:
        failure = OSError()
        failure.errno = 5
        failure.__suppress_context__ = True
        await asyncio.sleep(1)
        return failure.errno, failure.__suppress_context__

    async def own_variables(self) -> Any:
        await asyncio.sleep(1)
        return list(locals())

    async def weak_containers(self) -> Any:
        event = asyncio.Event()
        tables: Any = weakref.WeakValueDictionary(a=event), weakref.WeakKeyDictionary({event: 1})
        members = weakref.WeakSet([event])
        await asyncio.sleep(1)
        before = tables[0]["a"] is event, tables[1][event], event in members
        del event
        return before, *map(len, tables), len(members)

    async def weak_references(self) -> Any:
        deaths: list[Any] = []
        event = asyncio.Event()
        living, dead = weakref.ref(event, deaths.append), weakref.ref(asyncio.Event())
        method = weakref.WeakMethod(event.set)
        await asyncio.sleep(1)
        before = living() is event, dead(), method() == event.set
        del event
        return before, deaths == [living], method()

    async def sentinels(self) -> Any:
        unset = vars(configparser)["_UNSET"]
        missing = dataclasses.MISSING
        await asyncio.sleep(1)
        return unset is vars(configparser)["_UNSET"], missing is dataclasses.MISSING

    async def cache_key(self) -> Any:
        key = functools.partial(vars(functools)["_make_key"], (), {"a": 1}, typed=False)
        cache = {key(): 1}
        await asyncio.sleep(1)
        return cache.get(key())

    async def through_proxy(self) -> Any:
        proxy = self.proxy
        proxy.n = await asyncio.sleep(1, 1)
        return self.n

    async def transaction(self) -> Any:
        async with Transaction() as transaction:
            raise KeyError
        return transaction.outcome

    async def counter(self) -> Any:
        self.ids = itertools.count()
        for number in self.ids:
            if await asyncio.sleep(number, number):
                break
        return next(self.ids)

    async def members(self) -> Any:
        return [await asyncio.sleep(index, priority.name) for index, priority in enumerate(Priority)]


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ("bounded", [2, 3, 1]),
        ("converting", [5, 1]),
        ("made_in_own_ways", ({"a": 1}, 2)),
        ("with_own_constructors", ({1}, "a", {2: 1}, "b")),
        ("context", (True, True, True)),
        ("exit_stack", ((True, 3), False, 28)),
        ("missing_attributes", (True, ["missing"] * 3)),
        ("members_of_errors", (5, True)),
        ("own_variables", ["self"]),
        ("weak_containers", ((True, 1, True), 0, 0, 0)),
        ("weak_references", ((True, None, True), True, None)),
        ("sentinels", (True, True)),
        ("cache_key", 1),
        ("through_proxy", 1),
        ("transaction", "KeyError"),
        ("counter", 2),
        ("members", ["HIGH", "LOW"]),
    ],
)
def test_a_value_is_the_same_after_a_snapshot(method: str, expected: Any) -> None:
    client = RebornLog().open()
    client.park(client.create(Holder), method)
    assert result(client.log.pass_time(2)[0]) == expected
