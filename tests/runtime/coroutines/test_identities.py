"""A snapshot rebuilds nothing from a half-loaded value, and what was one thing is still one after it is loaded."""

from __future__ import annotations

import array
import asyncio
import builtins
import enum
import functools
import operator
import sys
import weakref
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from types import FunctionType, SimpleNamespace
from typing import Any, ClassVar

import pytest

from concoord_ray.runtime.pickling.groups.group_data import Reader, Writer
from tests.executor.state_machine.log import Log, calling, error, result, upgrading
from tests.runtime.coroutines.restored import RebornLog
from tests.runtime.coroutines.test_differential import VirtualLoop
from tests.runtime.coroutines.test_held_values import Recent
from tests.runtime.pickling.releases import Load


def check(cls: type, method: str, *arguments: Any) -> None:
    """Check that a method returns what it does on asyncio's loop, though a snapshot is loaded at each of its sleeps."""
    log = RebornLog()
    client = log.open()
    client.park(client.create(cls), method, *arguments)
    reply = next(reply for _ in range(20) for reply in log.pass_time(1))
    loop = VirtualLoop()
    try:
        assert result(reply) == loop.run_until_complete(getattr(cls(), method)(*arguments))
    finally:
        loop.close()


async def nap(value: Any = None) -> Any:
    return await asyncio.sleep(0.9, value)


class Sublist(list[Any]):
    def __iter__(self) -> Any:
        self.n_loops = vars(self).get("n_loops", 0) + 1
        return super().__iter__()


class Indexed:
    def __init__(self, items: list[Any]) -> None:
        self.items = items

    def __len__(self) -> int:
        return len(self.items)

    def __getitem__(self, index: int) -> Any:
        return self.items[index]


class Rewinding:
    def __iter__(self) -> Rewinding:
        self.left = 3
        return self

    def __next__(self) -> int:
        self.left -= 1
        if self.left < 0:
            raise StopIteration
        return self.left


@dataclass(frozen=True)
class Key:
    task: Any = field(compare=False)
    seen: list[int] = field(compare=False)
    name: str = ""


class Plain:
    pass


class AttributeDict(dict[str, Any]):
    def __init__(self) -> None:
        self.__dict__ = self


class Slotted:
    __slots__ = ("__dict__", "slot")

    def __init__(self) -> None:
        self.slot = self.other = 1


class Frames:
    async def loops(self, kind: Any, direction: Any) -> list[int]:
        self.items = kind([(number, asyncio.current_task()) for number in range(3)])
        return [await nap(number) for number, _ in direction(self.items)]

    async def shrinks(self, kind: Any, direction: Any) -> list[int]:
        items = kind([1, 2, 3])
        seen = []
        for item in direction(items):
            del items[:]
            seen.append(await nap(item))
            items.extend([4, 5, 6])
        return seen

    async def changes(self, direction: Any, method: str, *arguments: Any) -> list[Any]:
        items = deque([1, 2, 3], maxlen=3)
        seen = []
        try:
            for item in direction(items):
                seen.append(await nap(item))
                getattr(items, method)(*arguments)
                await nap()
        except RuntimeError as error:
            seen.append(str(error))
        return seen

    async def wraps(self) -> list[Any]:
        return [await nap(item) for item in enumerate(zip(Rewinding(), dict.fromkeys("abc"), strict=True))]

    async def hashes(self, names: list[str]) -> Any:
        self.keys = [Key(name and asyncio.current_task(), [], name) for name in names]
        table, members = dict.fromkeys(self.keys), set(self.keys)
        await nap()
        return [(key in table, key in members, list(vars(key))) for key in self.keys]

    async def groups(self) -> int:
        self.errors = [ValueError(asyncio.current_task())]
        group = vars(builtins)["ExceptionGroup"]("failed", self.errors)
        await nap()
        return len(group.exceptions)

    async def updates(self, kind: Any) -> Any:
        target: Any = self if kind is None else kind()
        vars(target).update(x=await nap(1))
        attributes = vars(target)
        target.y = await nap(2)
        return target.x, attributes["y"]

    async def meets_attributes_first(self) -> Any:
        target = SimpleNamespace(task=asyncio.current_task(), x=1)
        self.attributes = vars(target)
        await nap()
        return target.x


@pytest.mark.parametrize("direction", [iter, reversed])
@pytest.mark.parametrize("kind", [list, Sublist, tuple, deque, Indexed])
def test_a_loop_goes_on_though_its_items_lead_back_to_it(kind: type, direction: Any) -> None:
    check(Frames, "loops", kind, direction)


@pytest.mark.parametrize("direction", [iter, reversed])
@pytest.mark.parametrize("kind", [list, bytearray, functools.partial(array.array, "i")])
def test_a_loop_keeps_its_index_while_its_sequence_is_short(kind: type, direction: Any) -> None:
    check(Frames, "shrinks", kind, direction)


@pytest.mark.parametrize("direction", [iter, reversed])
@pytest.mark.parametrize("change", [("__setitem__", 1, 9), ("append", 9), ("rotate",), ("clear",)])
def test_a_loop_notices_the_changes_of_a_deque(change: tuple[Any, ...], direction: Any) -> None:
    check(Frames, "changes", direction, *change)


def test_a_wrapped_iterator_is_not_started_again() -> None:
    check(Frames, "wraps")


@pytest.mark.parametrize("names", [["a", "b"], ["", "b"]])
def test_a_key_is_not_hashed_by_the_defaults_of_its_class(names: list[str]) -> None:
    check(Frames, "hashes", names)


@pytest.mark.skipif(sys.version_info < (3, 11), reason="It has no exception groups.")
def test_a_group_has_all_its_exceptions() -> None:
    check(Frames, "groups")


@pytest.mark.parametrize("kind", [None, Plain, SimpleNamespace, AttributeDict, Slotted, ValueError, asyncio.Queue])
def test_an_object_has_one_dict(kind: Any) -> None:
    check(Frames, "updates", kind)


def test_an_object_that_is_reached_through_its_dict_is_whole() -> None:
    check(Frames, "meets_attributes_first")


# Variables of the code.


def one_at_a_time(method: Any) -> Any:
    running = 0

    @functools.wraps(method)
    async def wrapper(self: Any) -> Any:
        nonlocal running
        if running:
            return "busy"
        running += 1
        try:
            return await method(self)
        finally:
            running -= 1

    return wrapper


def holders() -> dict[str, Any]:
    """Return values for a variable, each with a function that finds a list inside."""
    instance = Plain()
    vars(instance)["items"] = []

    class Channel(enum.Enum):
        NEWS = 1

        def __init__(self, _: int) -> None:
            self.items: list[Any] = []

    return {
        "default": (ContextVar("items", default=list[Any]()), lambda holder: holder.get()),  # noqa: B039
        "enum": (Channel, lambda holder: holder.NEWS.items),
        "cache": (functools.cache(lambda: SimpleNamespace(items=[])), lambda holder: holder().items),
        "instance": (instance, lambda holder: holder.items),
        "defaultdict": (defaultdict(list), lambda holder: holder["new"]),
        "OrderedDict": (OrderedDict({(1, 2): []}), lambda holder: holder[1, 2]),
        "deque": (deque([[], []]), lambda holder: holder[1]),
        "deep": ([[[[[[]]]]]], lambda holder: holder[0][0][0][0][0]),
        "very deep": (
            functools.reduce(lambda inner, _: deque([inner]), range(20), deque[Any]()),
            lambda holder: functools.reduce(lambda outer, _: outer[0], range(20), holder),
        ),
        "oldest of many": (deque([[], *(() for _ in range(2001))]), lambda holder: holder[0]),
    }


@pytest.mark.parametrize("name", holders())
def test_a_frame_shares_what_is_inside_a_variable(name: str) -> None:
    holder, find = holders()[name]

    class Appender:
        async def append(self) -> Any:
            find(holder).append(await nap(1))
            return find(holder)

    check(Appender, "append")


def test_a_frame_shares_the_attributes_of_a_variable() -> None:
    settings = SimpleNamespace(level=0)

    class Updater:
        async def update(self) -> Any:
            vars(settings).update(level=await nap(1))
            return settings.level

    check(Updater, "update")


def test_the_vars_of_a_class_go_on_following_it() -> None:
    class Limits:
        most = 1

        async def raise_limit(self) -> Any:
            attributes = vars(type(self))
            type(self).most = await nap(2)
            return attributes["most"]

    check(Limits, "raise_limit")


def test_a_view_shares_the_memory_of_a_variable() -> None:
    table = pytest.importorskip("numpy").zeros(2)

    class Writing:
        async def write(self) -> Any:
            table[1:].fill(await nap(1))
            return table.tolist()

    check(Writing, "write")


def test_a_variable_is_corrected_as_an_attribute_is() -> None:
    shared: dict[str, Any] = {}

    class Filler:
        async def fill(self) -> Any:
            shared.update(recent=Recent(3), settings=AttributeDict())
            shared["recent"].update({1: 1, 2: 2})
            await nap()
            shared["settings"].level = 1
            return list(shared["recent"]), dict(shared["settings"])

    check(Filler, "fill")


def test_a_frame_keeps_an_entry_of_a_shared_weak_dictionary_alive() -> None:
    shared: dict[str, Any] = {}

    class Registering:
        async def register(self) -> Any:
            entry = Plain()
            shared["table"] = weakref.WeakValueDictionary(a=entry)
            is_found = await nap(entry) is shared["table"].get("a")
            del entry
            return is_found, len(shared["table"])

    check(Registering, "register")


def test_a_frame_shares_the_globals_of_a_function_inside_a_variable() -> None:
    namespace = {"__name__": "elsewhere", "nap": nap, "n_inside": 0}
    stay, count = (FunctionType(method.__code__, namespace) for method in (Room.stay, Room.count))
    handlers = SimpleNamespace(stay=stay, count=count)

    class Dispatching:
        async def dispatch(self) -> Any:
            await handlers.stay(self)
            return handlers.count(self)

    check(Dispatching, "dispatch")


def test_a_class_may_keep_its_own_instances() -> None:
    class Connection:
        opened: ClassVar[list[Any]] = []

    class Opener:
        async def open(self) -> Any:
            Connection.opened.append(Connection())
            return await nap(len(Connection.opened))

    check(Opener, "open")


@pytest.mark.parametrize("container", [set, weakref.WeakSet])
def test_a_frame_finds_its_function_in_a_shared_set(container: Any) -> None:
    listeners = container()

    class Listening:
        async def listen(self) -> int:
            callbacks = [lambda: None for _ in range(3)]
            listeners.update(callbacks)
            listeners.remove(await nap(callbacks[1]))
            return len(listeners)

    check(Listening, "listen")


@pytest.mark.parametrize("kind", [object, Plain, lambda: ("name", Plain())])
def test_a_frame_finds_its_member_of_a_shared_set(kind: Any) -> None:
    active = set()

    class Tickets:
        async def hold(self) -> int:
            tickets = [kind() for _ in range(3)]
            active.update(tickets)
            for ticket in tickets:
                active.discard(await nap(ticket))
            return len(active)

    check(Tickets, "hold")


def gate(version: int) -> type:
    class Gate:
        VERSION = version

        @one_at_a_time
        async def enter(self) -> Any:
            return await nap("entered")

    return Gate


def test_a_frame_shares_the_variables_of_its_decorator() -> None:
    log = RebornLog()
    client = log.open()
    object_id = client.create(gate(1))
    client.park(object_id, "enter")
    assert "would start anew" in str(error(client.ask(upgrading(object_id, gate(2)))))
    assert client.call(object_id, "enter") == "busy"
    assert list(map(result, log.pass_time(1))) == ["entered"]
    assert client.send(calling(object_id, "enter")) == []


n_inside = 0


class Room:
    async def stay(self) -> None:
        global n_inside  # noqa: PLW0603
        n_inside += 1
        try:
            await nap()
        finally:
            n_inside -= 1

    def count(self) -> int:
        return n_inside


def test_an_older_call_does_not_count_down_a_global_that_has_started_anew() -> None:
    class Hall:
        stay = Room.stay
        count = Room.count

    log = RebornLog()
    client = log.open()
    room = client.create(Room)
    client.park(room, "stay")
    client.upgrade(room, Hall, check=False)
    assert list(map(result, log.pass_time(1))) == [None]
    assert client.call(room, "count") == 0


def test_data_that_are_loaded_late_do_not_set_a_global_back() -> None:
    client = Log().open()
    first, second = client.create(Room), client.create(Room)
    client.park(first, "stay")
    machine = client.log.machines[0]
    group = machine.objects[first].group
    data = Writer(machine.objects.library, machine.effects).write(group, [])
    client.park(second, "stay")
    Reader(machine.objects.library, machine.effects).load(group, data)
    assert client.call(second, "count") == 2


def test_attributes_are_kept_as_the_variables_of_a_frame_are() -> None:
    n_bumps = 0

    class Cursor:
        def __init__(self) -> None:
            def bump() -> None:
                nonlocal n_bumps
                n_bumps += 1

            self.bump = bump
            self.rows = [SimpleNamespace(number=number) for number in range(3)]
            self.rows[0].cursor = iter(self.rows)

        def step(self) -> tuple[int, int]:
            self.bump()
            return next(self.rows[0].cursor).number, n_bumps

    client = RebornLog().open()
    object_id = client.create(Cursor)
    assert [client.call(object_id, "step") for _ in range(3)] == [(0, 1), (1, 2), (2, 3)]


def board(version: int) -> type:
    notes: list[int] = []
    settings = SimpleNamespace(level=0)
    handlers = {lambda: None, nap}

    class Board:
        VERSION = version

        async def append(self) -> Any:
            notes.append(await nap(1))
            return len(notes)

        async def update(self) -> Any:
            vars(settings).update(level=await nap(1))
            return settings.level

        async def discard(self) -> Any:
            handlers.discard(await nap(min(handlers, key=lambda handler: handler.__name__)))
            return len(handlers)

    return Board


@pytest.mark.parametrize("migrate", [(), (lambda _: None,)], ids=["upgrade", "migrate"])
@pytest.mark.parametrize("method", ["append", "update", "discard"])
def test_a_frame_shares_the_inside_of_a_variable_after_an_upgrade(method: str, migrate: tuple[Any, ...]) -> None:
    log = RebornLog()
    client = log.open()
    object_id = client.create(board(1))
    client.park(object_id, method)
    client.upgrade(object_id, board(2), *migrate)
    assert list(map(result, log.pass_time(1))) == [1]


ROUTED = """
import asyncio, collections, functools, types

STEP, NOTES, total = {step}, [], 0

async def on_note(_: int):
    global total
    NOTES.append(await asyncio.sleep(1, STEP))
    total += STEP
    return NOTES, total

{table}

class Routed:
    async def route(self):
        return await {handler}(0)
"""
#: Where a module keeps a function, and how a method gets it from there.
HANDLERS = [
    ("routes = {'note': on_note}", "routes['note']"),
    ("routes = collections.defaultdict(list, note=[on_note])", "routes['note'][0]"),
    ("router = types.SimpleNamespace(routes={'note': on_note})", "router.routes['note']"),
    ("bound = functools.partial(on_note)", "bound"),
    ("by_type = functools.singledispatch(lambda _: None); by_type.register(int, on_note)", "by_type"),
]


@pytest.fixture
def routed(request: pytest.FixtureRequest, load: Load, tmp_path: Path) -> Callable[[int], type]:
    """Return a function that loads the class of ``ROUTED`` with a step."""

    def routed(step: int) -> type:
        table, handler = request.param
        (folder := tmp_path / str(step)).mkdir()
        (folder / "routed.py").write_text(source := ROUTED.format(step=step, table=table, handler=handler))
        return load(source, "routed", str(folder)).Routed

    return routed


@pytest.mark.parametrize("routed", HANDLERS, indirect=True, ids=operator.itemgetter(1))
def test_the_changed_globals_of_a_handler_are_found_and_start_anew(routed: Callable[[int], type]) -> None:
    log = RebornLog()
    client = log.open()
    object_id = client.create(routed(1))
    client.park(object_id, "route")
    assert list(map(result, log.pass_time(1))) == [([1], 1)]
    client.park(object_id, "route")
    assert "'NOTES'" in str(error(client.ask(upgrading(object_id, routed(10)))))
    assert list(map(result, log.pass_time(1))) == [([1, 1], 2)]
    client.upgrade(object_id, routed(100), check=False)
    client.park(object_id, "route")
    assert list(map(result, log.pass_time(1))) == [([100], 100)]


def test_a_failed_migration_changes_no_variable_though_a_call_is_suspended() -> None:
    limits = [5]

    class Limited:
        def __init__(self) -> None:
            self.limits = limits

        async def most(self) -> Any:
            await nap()
            return self.limits + limits

    log = RebornLog()
    client = log.open()
    object_id = client.create(Limited)
    client.park(object_id, "most")
    reply = client.ask(upgrading(object_id, Limited, lambda self: self.limits.pop() // 0, force=True))
    assert isinstance(error(reply), ZeroDivisionError)
    assert list(map(result, log.pass_time(1))) == [[5, 5]]
