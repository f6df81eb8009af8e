"""A proxy delivers what a method changes in its arguments, and loses no item of a generator that drains its object."""

from __future__ import annotations

import array
import asyncio
import collections
import dataclasses
import io
import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pandas as pd
import pydantic
import pytest

import concoord_ray as concoord
from concoord_ray import testing


@dataclasses.dataclass
class Session:
    events: list[Any] = dataclasses.field(default_factory=list)
    last: Any = None


@dataclasses.dataclass(slots=True)
class Point:
    x: int = 0


class Model(pydantic.BaseModel):
    events: list[str] = []
    n: int = 0


class Sealed:
    """A value that nothing but its constructor can fill."""

    def __init__(self, n: int = 0) -> None:
        self.n = n

    def __reduce__(self) -> Any:
        return Sealed, (self.n,)


class Service:
    def __init__(self) -> None:
        self.items = collections.deque([1, 2, 3])
        self.attribute = lambda items: items.append(1)

    def run(self, function: Callable[[Any], Any], value: Any) -> Any:
        return function(value)

    async def run_later(self, function: Callable[[Any], Any], value: Any) -> None:
        await asyncio.sleep(0.01)
        function(value)

    def append_event(self, session: Session, event: Any) -> Session:
        session.events.append(event)
        session.last = {"event": event}
        return session

    async def append_later(self, session: Session, event: Any) -> int:
        session.events.append(event)
        await asyncio.sleep(0.01)
        session.events.append("later")
        return len(session.events)

    @concoord.readonly
    def fill(self, items: list[int]) -> None:
        items += self.items

    def __iter__(self) -> Iterator[int]:
        while self.items:
            yield self.items.popleft()


SharedService: Any = concoord.replicated(type("SharedService", (Service,), {}))


@pytest.fixture(params=[False, True], ids=["running", "restarting"])
def service(request: pytest.FixtureRequest) -> Iterator[Any]:
    with testing.local(restart_every_call=request.param):
        yield concoord.proxy(SharedService.remote(), Service)


def test_the_callers_own_values_change_and_keep_their_identities(service: Any) -> None:
    first, event = {"text": "a"}, {"text": "b"}
    session = Session([first])
    events = session.events
    assert service.append_event(session, event=event) is session
    assert session == Session([first, event], {"event": event})
    assert [session.events is events, events[0] is first, events[1] is session.last["event"] is event] == [True] * 3
    service.run(lambda items: items.pop(0), events)
    assert (events, first, events[0] is event) == ([{"text": "b"}], {"text": "a"}, True)


def test_async_methods_reads_and_attributes_deliver_their_changes(service: Any) -> None:
    session = Session()
    assert asyncio.run(service.append_later(session, "now")) == 2
    service.fill(session.events)
    service.attribute(session.events)
    assert session.events == ["now", "later", 1, 2, 3, 1]


KINDS: list[tuple[Callable[[], Any], Callable[[Any], Any], Callable[[Any], Any]]] = [
    (lambda: ({"a": [1]},), lambda value: value[0]["a"].clear(), repr),
    (lambda: {1, 2}, lambda value: value.discard(1), sorted),
    (lambda: collections.Counter("ab"), lambda value: value.update("a"), repr),
    (lambda: bytearray(b"a"), lambda value: value.extend(b"b"), repr),
    (lambda: array.array("i"), lambda value: value.append(1), repr),
    (Point, lambda value: setattr(value, "x", 1), repr),
    (Session, lambda value: delattr(value, "events"), vars),
    (
        Model,
        lambda value: (value.events.append("a"), setattr(value, "n", 1)),
        lambda value: value.model_dump(exclude_unset=True),
    ),
    (lambda: np.zeros(2), lambda value: value.fill(1), repr),
    (lambda: pd.DataFrame({"a": [1]}), lambda value: value.insert(0, "b", 2), repr),
    (lambda: random.Random(1), lambda value: value.random(), lambda value: value.random()),
    (lambda: np.random.default_rng(1), lambda value: value.random(), lambda value: value.random()),
    (io.StringIO, lambda value: value.write("a"), lambda value: value.getvalue()),
]


def test_each_kind_of_argument_ends_as_after_a_local_call(service: Any) -> None:
    for make, change, show in KINDS:
        sent, local = make(), make()
        assert service.run(change, sent) == change(local)
        assert show(sent) == show(local)


def test_a_change_that_cannot_be_delivered_raises(service: Any) -> None:
    assert service.run(lambda value: value.n, Sealed(3)) == 3
    with pytest.raises(TypeError, match="run was executed, and has changed a Sealed"):
        service.run(lambda value: setattr(value, "n", 1), Sealed())


def test_a_generator_that_drains_its_object_must_be_read_to_its_end(service: Any) -> None:
    with pytest.raises(TypeError, match=r"removes the items that it yields.*list\(proxy\)"):
        next(iter(service))
    assert list(service.items) == [1, 2, 3]
    drained = [item for item in service]  # noqa: C416
    assert (drained, list(service.items)) == ([1, 2, 3], [])


def test_what_the_caller_changes_meanwhile_is_kept(service: Any) -> None:
    async def main() -> None:
        await asyncio.gather(service.append_later(session, "a"), service.append_later(session, "b"), add_own())

    async def add_own() -> None:
        session.events.append("own")

    session = Session()
    asyncio.run(main())
    assert sorted(session.events) == ["a", "b", "later", "later", "own"]


def test_two_changes_to_a_container_are_merged_or_refused(service: Any) -> None:
    async def change_both(value: Any, remote: Callable[[Any], Any], local: Callable[[Any], Any]) -> Any:
        call = asyncio.create_task(service.run_later(remote, value))
        await asyncio.sleep(0)
        local(value)
        await call
        return value

    both = change_both({"a": 1, "b": 1, "c": 1}, lambda d: d.update(d=d.pop("a")), lambda d: d.update(b=2))
    assert asyncio.run(both) == {"b": 2, "c": 1, "d": 1}
    assert asyncio.run(change_both({1, 2}, lambda s: s.remove(1), lambda s: s.add(3))) == {2, 3}
    items = [2, 1]
    with pytest.raises(TypeError, match="changed it meanwhile"):
        asyncio.run(change_both(items, list.sort, lambda items: items.append(0)))
    assert items == [2, 1, 0]


def test_the_other_items_of_a_changed_container_stay_the_callers_own(service: Any) -> None:
    calls: list[int] = []
    unset, member = object(), Sealed()
    options = {"on_done": lambda: calls.append(1), "limit": unset, "members": {member}}
    service.run(lambda options: options.setdefault("retries", options["members"].add(1)), options)
    options["on_done"]()
    assert (calls, options["limit"], options["members"], options["retries"]) == ([1], unset, {member, 1}, None)


def test_changes_to_builtin_values_reach_the_callers_own(service: Any) -> None:
    first, second = {"n": 1}, {"n": 2, "seen": {"a"}, "data": bytearray(b"a")}
    rows = [first, second, ()]
    service.run(lambda rows: rows[0].update(n=1.0), rows)
    assert type(first["n"]) is float
    service.run(lambda rows: (rows[1]["seen"].add("b"), rows[1]["data"].clear(), rows.reverse()), rows)
    assert (rows[1] is second, rows[2] is first, second["seen"], second["data"]) == (True, True, {"a", "b"}, b"")
