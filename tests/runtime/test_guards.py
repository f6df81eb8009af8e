"""Guarded methods: their calls wait until the guard is true."""

from __future__ import annotations

import sys
from typing import Any

import pytest

from concoord_ray.config import Config
from concoord_ray.errors import Overloaded
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    Acknowledge,
    Call,
    Cancel,
    CloseSession,
    Delete,
    Entry,
    MethodFlag,
    encode_message,
)
from concoord_ray.runtime.methods import method_flags, readonly, when
from concoord_ray.threadingobject import DBarrier, DSemaphore
from tests.state_machine.log import Client, Handle, Log, calling, error, refused, result


class Buffer:
    """A bounded buffer."""

    def __init__(self, capacity: int = 2) -> None:
        self.items: list[Any] = []
        self.capacity = capacity
        self.guards_seen = 0

    @when(lambda self: len(self.items) < self.capacity)
    def put(self, item: Any) -> None:
        self.items.append(item)

    @when(lambda self: self.items)
    def take(self) -> Any:
        return self.items.pop(0)

    @when(lambda self: len(self.items) >= 2)
    def take_two(self) -> list[Any]:
        return [self.items.pop(0), self.items.pop(0)]

    @when(lambda self: self.items)
    def take_and_raise(self) -> None:
        raise KeyError(self.items.pop(0))

    @when(lambda self: self.no_such_attribute)
    def blunder(self) -> None:
        raise AssertionError("its guard cannot hold")

    @when(lambda self: 10 // (2 - len(self.items)) and self.items)
    def half_blunder(self) -> None:
        raise AssertionError("its guard raises before it holds twice")

    @readonly
    def count(self) -> int:
        return len(self.items)


class Feeder:
    """Fills the buffer among its arguments, or the one that its constructor got."""

    def __init__(self, kept: Buffer | None = None) -> None:
        self.kept = kept

    def feed(self, buffer: Buffer, item: Any) -> None:
        buffer.items.append(item)

    @readonly
    def sees(self, buffer: Buffer) -> bool:
        return not buffer.items

    def feed_kept(self, item: Any) -> None:
        assert self.kept is not None
        self.kept.items.append(item)


class Gate:
    """Calls wait for a guard, and then for a semaphore."""

    def __init__(self) -> None:
        self.is_open = False
        self.permits = DSemaphore(1)

    @when(lambda self: self.is_open)
    def enter(self) -> bool:
        return self.permits.acquire()

    @when(lambda self: self.permits.acquire())
    def grab(self) -> bool:
        return True

    def open(self) -> None:
        self.is_open = True

    def leave(self) -> None:
        self.permits.release()


class Store:
    """Calls wait until there are enough items."""

    def __init__(self) -> None:
        self.stock: dict[str, int] = {}

    def add(self, kind: str, n: int) -> None:
        self.stock[kind] = self.stock.get(kind, 0) + n

    @when(lambda self, n, kind: self.stock.get(kind, 0) >= n)
    def take(self, kind: str, n: int = 1, note: str = "") -> str:
        self.stock[kind] -= n
        return f"{n} {kind}{note}"

    @when(lambda self, *kinds: all(self.stock.get(kind) for kind in kinds))
    def take_each(self, *kinds: str) -> str:
        for kind in kinds:
            self.stock[kind] -= 1
        return " and ".join(kinds)

    @when(lambda self, other: other.items)
    def copy(self, other: Buffer) -> list[Any]:
        return list(other.items)

    @when(lambda self, limit=3: sum(self.stock.values()) >= limit)
    def count(self) -> int:
        return sum(self.stock.values())


def answers(replies: list[Reply]) -> dict[int, Any]:
    """Return the results by session."""
    return {reply.session: result(reply) for reply in replies}


def test_guards_get_the_arguments_that_they_name(log: Log) -> None:
    few, many, other, producer = (log.open() for _ in range(4))
    store = producer.create(Store)
    many.park(store, "take", "nuts", n=3)
    few.park(store, "take", "nuts", note="!")
    other.park(store, "take", kind="bolts")
    assert answers(producer.send(calling(store, "add", "nuts", 2))) == {producer.session: None, few.session: "1 nuts!"}
    assert answers(producer.send(calling(store, "add", "bolts", 1))).keys() == {producer.session, other.session}
    assert answers(producer.send(calling(store, "add", "nuts", 2))).keys() == {producer.session, many.session}


def test_calls_whose_guards_hold_run_in_order_of_arrival(log: Log) -> None:
    first, second, third, producer = (log.open() for _ in range(4))
    store = producer.create(Store)
    first.park(store, "take", "nuts", 2)
    second.park(store, "take", "nuts", 1)
    third.park(store, "take", "nuts", 2)
    replies = producer.send(calling(store, "add", "nuts", 3))
    assert [reply.session for reply in replies] == [producer.session, first.session, second.session]


def test_guards_may_have_variable_arguments(log: Log) -> None:
    client, producer = log.open(), log.open()
    store = client.create(Store)
    client.park(store, "take_each", "nuts", "bolts")
    assert len(producer.send(calling(store, "add", "nuts", 1))) == 1
    assert answers(producer.send(calling(store, "add", "bolts", 1)))[client.session] == "nuts and bolts"


def test_guards_may_have_default_arguments_of_their_own(log: Log) -> None:
    client, producer = log.open(), log.open()
    store = client.create(Store)
    client.park(store, "count")
    assert answers(producer.send(calling(store, "add", "nuts", 3)))[client.session] == 3


@pytest.mark.parametrize("is_restored", [False, True])
def test_guards_may_depend_on_objects_among_the_arguments(is_restored: bool, log: Log) -> None:
    client, producer = log.open(), log.open()
    store, buffer = client.create(Store), client.create(Buffer)
    client.park(store, "copy", Handle(buffer))
    if is_restored:
        for executor in log.machines:
            executor.restore(executor.snapshot())
            executor.take_applied()
    assert answers(producer.send(calling(buffer, "put", "a")))[client.session] == ["a"]


def test_a_call_without_an_argument_of_its_guard_raises_an_error(client: Client) -> None:
    reply = client.ask(calling(client.create(Store), "take"))
    assert "lacks the argument 'kind'" in str(error(reply))


def test_a_guard_is_evaluated_once_for_all_calls_with_the_same_arguments(log: Log) -> None:
    clients = [log.open() for _ in range(20)]
    store = clients[0].create(Store)
    for client in clients:
        client.park(store, "take", "nuts")
        client.park(store, "count")
    evaluated: list[str] = []

    def fails(call: Call) -> bool:
        evaluated.append(call.method)
        return False

    assert log.machines[0].objects.by_id[store].guards.take_ready(fails) is None
    assert evaluated == ["take", "count"]


def test_waiting_calls_with_different_arguments_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Config, "max_guard_conditions", 3)
    log = Log()
    client, producer = log.open(), log.open()
    store = client.create(Store)
    for n in (5, 6, 7):
        client.park(store, "take", "nuts", n)
    client.park(store, "take", "nuts", 7)
    client.park(store, "count")
    assert isinstance(error(client.ask(calling(store, "take", "nuts", 8))), Overloaded)
    producer.send(calling(store, "add", "nuts", 5))
    producer.send(calling(store, "add", "nuts", 6))
    client.park(store, "take", "nuts", 8)


def test_guards_with_unknown_parameters_are_refused_by_the_decorator() -> None:
    with pytest.raises(
        TypeError, match=r"the guard of take takes the argument 'k', which is not a parameter of take.* n"
    ):

        class _Mistaken:
            @when(lambda self, k: k)
            def take(self, n: int) -> None: ...


def test_a_call_whose_guard_holds_runs_at_once(client: Client) -> None:
    buffer = client.create(Buffer)
    assert client.call(buffer, "put", "a") is None
    assert client.call(buffer, "take") == "a"


def test_a_call_waits_until_its_guard_holds(log: Log) -> None:
    consumer, producer = log.open(), log.open()
    buffer = consumer.create(Buffer)
    waiting = consumer.park(buffer, "take")
    replies = producer.send(calling(buffer, "put", "a"))
    assert {(r.session, r.seq): result(r) for r in replies} == {
        (producer.session, producer.seq): None,
        (consumer.session, waiting): "a",
    }
    assert result(producer.read(buffer, "count")) == 0


def test_waiting_calls_of_different_methods_run_in_order_of_arrival(log: Log) -> None:
    first, second, third, producer = (log.open() for _ in range(4))
    buffer = first.create(Buffer, 5)
    two = first.park(buffer, "take_two")
    one = second.park(buffer, "take")
    assert [r.seq for r in producer.send(calling(buffer, "put", "a")) if r.session == second.session] == [one]
    late = third.park(buffer, "take")
    replies = producer.send(calling(buffer, "put", "b"))
    assert [result(r) for r in replies if r.session == third.session and r.seq == late] == ["b"]
    assert len(producer.send(calling(buffer, "put", "c"))) == 1
    replies = producer.send(calling(buffer, "put", "d"))
    assert [result(r) for r in replies if r.session == first.session and r.seq == two] == [["c", "d"]]


def test_a_take_wakes_a_waiting_put(log: Log) -> None:
    """The woken put leaves a call waiting whose guard is still false."""
    client, producer, consumer = log.open(), log.open(), log.open()
    buffer = client.create(Buffer, 1)
    client.call(buffer, "put", "a")
    producer.park(buffer, "put", "b")
    consumer.park(buffer, "take_two")
    replies = client.send(calling(buffer, "take"))
    assert [result(r) for r in replies] == ["a", None]


def test_an_exception_of_a_woken_call_goes_to_its_own_caller(log: Log) -> None:
    consumer, producer = log.open(), log.open()
    buffer = consumer.create(Buffer)
    consumer.park(buffer, "take_and_raise")
    own, woken = producer.send(calling(buffer, "put", "a"))
    assert result(own) is None
    assert isinstance(error(woken), KeyError)


def test_an_exception_of_a_guard_goes_to_the_waiting_callers(log: Log) -> None:
    client, producer = log.open(), log.open()
    buffer = client.create(Buffer)
    (reply,) = client.send(calling(buffer, "blunder"))
    assert isinstance(error(reply), AttributeError)
    one, two = client.park(buffer, "half_blunder"), client.park(buffer, "half_blunder")
    replies = producer.send(calling(buffer, "put", "a"))
    assert {r.seq for r in replies if r.session == client.session} == {one, two}


def test_guards_cannot_acquire_permits(client: Client) -> None:
    gate = client.create(Gate)
    (reply,) = client.send(calling(gate, "grab"))
    assert "readonly" in str(error(reply))


def test_a_guarded_call_may_wait_for_a_semaphore_next(log: Log) -> None:
    holder, waiter, opener = log.open(), log.open(), log.open()
    gate = opener.create(Gate)
    first = holder.park(gate, "enter")
    second = waiter.park(gate, "enter")
    replies = opener.send(calling(gate, "open"))
    assert {(r.session, r.seq) for r in replies} == {(opener.session, opener.seq), (holder.session, first)}
    replies = opener.send(calling(gate, "leave"))
    assert [(r.session, r.seq, result(r)) for r in replies if r.session != opener.session] == [
        (waiter.session, second, True)
    ]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_guarded_call_never_runs_after_a_cancel_or_the_end_of_its_session(log: Log, is_cancelled: bool) -> None:
    consumer, producer = log.open(), log.open()
    buffer = consumer.create(Buffer)
    waiting = consumer.park(buffer, "take")
    consumer.send(Cancel(waiting) if is_cancelled else CloseSession())
    (own,) = producer.send(calling(buffer, "put", "a"))
    assert result(own) is None
    assert producer.call(buffer, "take") == "a"


class Room:
    """The guard of ``clean`` is true while no call waits at the barrier."""

    def __init__(self) -> None:
        self.barrier = DBarrier(5)

    def wait(self) -> int:
        return self.barrier.wait()

    def nothing(self) -> None:
        """Do nothing."""

    @when(lambda self: self.barrier.n_waiting == 0)
    def clean(self) -> str:
        return "cleaned"


@pytest.mark.parametrize("how", ["acknowledged", "elsewhere", "cancelled"])
def test_guards_are_evaluated_again_when_a_waiting_call_ends(how: str, log: Log) -> None:
    waiter, cleaner = log.open(), log.open()
    room, elsewhere = waiter.create(Room), waiter.create(Room)
    parked = waiter.park(room, "wait")
    cleaner.park(room, "clean")
    if how == "acknowledged":
        replies = waiter.send(Acknowledge(), (parked, parked))
    elif how == "elsewhere":
        replies = waiter.send(calling(elsewhere, "nothing"), (parked, parked))
    else:
        replies = waiter.send(Cancel(parked))
    assert [result(reply) for reply in replies if reply.session == cleaner.session] == ["cleaned"]


def test_deleting_an_object_ends_its_guarded_calls(log: Log) -> None:
    consumer, other = log.open(), log.open()
    buffer = consumer.create(Buffer)
    waiting = consumer.park(buffer, "take")
    replies = other.send(Delete(buffer))
    assert [refused(r) for r in replies if (r.session, r.seq) == (consumer.session, waiting)] == ["NoSuchObject"]
    assert other.call(other.create(Buffer), "put", "a") is None


@pytest.mark.parametrize("method", ["feed", "feed_kept"])
def test_guards_are_evaluated_when_another_object_changes_the_state(method: str, log: Log) -> None:
    consumer, producer = log.open(), log.open()
    buffer = consumer.create(Buffer)
    feeder = producer.create(Feeder, Handle(buffer))
    waiting = consumer.park(buffer, "take")
    args = (Handle(buffer), "a") if method == "feed" else ("a",)
    replies = producer.send(calling(feeder, method, *args))
    assert [result(r) for r in replies if (r.session, r.seq) == (consumer.session, waiting)] == ["a"]


class Relay:
    """Shares the items of the object that its constructor got."""

    def __init__(self, other: Relay | None = None) -> None:
        self.items: list[Any] = [] if other is None else other.items

    def put(self, item: Any) -> None:
        self.items.append(item)

    @when(lambda self: self.items)
    def take(self) -> Any:
        return self.items.pop(0)


@pytest.mark.parametrize("is_restored", [False, True])
def test_objects_that_share_state_through_a_deleted_one_still_wake_each_other(is_restored: bool, log: Log) -> None:
    producer, consumer = log.open(), log.open()
    first = producer.create(Relay)
    between = producer.create(Relay, Handle(first))
    last = producer.create(Relay, Handle(between))
    producer.send(Delete(between))
    waiting = consumer.park(last, "take")
    if is_restored:
        for executor in log.machines:
            executor.restore(executor.snapshot())
            executor.take_applied()
    replies = producer.send(calling(first, "put", "a"))
    assert [result(r) for r in replies if (r.session, r.seq) == (consumer.session, waiting)] == ["a"]


@pytest.mark.thorough
def test_calls_look_only_at_objects_in_which_calls_wait(log: Log, client: Client) -> None:
    """The cost of a call must not grow with the number of objects in its object's group."""
    hub = client.create(Feeder)
    items = [client.create(Buffer) for _ in range(500)]
    for item in items:
        client.call(hub, "feed", Handle(item), "a")
    waiting = client.create(Buffer)
    client.call(hub, "feed", Handle(waiting), "a")
    client.call(waiting, "take")
    client.park(waiting, "take")
    state = log.machines[0].state
    assert state.guards.may_be_ready(items[0]) == [waiting]
    steps = 0

    def count(*_: Any) -> None:
        nonlocal steps
        steps += 1

    before = sys.getprofile()
    sys.setprofile(count)
    try:
        state.guards.may_be_ready(items[0])
    finally:
        sys.setprofile(before)
    assert steps < 20
    for item in (hub, *items):
        client.send(Delete(item))
    client.send(Delete(waiting))
    assert state.objects.group(hub) is None


def test_reads_do_not_join_groups(log: Log, client: Client) -> None:
    """Reads run on the leader alone. Joining would wake calls there that still wait on the other replicas."""
    feeder, buffer = client.create(Feeder), client.create(Buffer)
    leader, follower = log.machines
    reply = leader.read(Entry(client.session, -1, (), encode_message(calling(feeder, "sees", Handle(buffer)))))
    assert reply is not None
    assert result(reply) is True
    assert client.call(feeder, "sees", Handle(buffer)) is True
    client.park(buffer, "take")
    assert leader.state.guards.may_be_ready(feeder) == follower.state.guards.may_be_ready(feeder) == []


def test_commands_on_unrelated_objects_evaluate_no_guard(log: Log, client: Client, other: Client) -> None:
    buffer, unrelated = client.create(Buffer), other.create(Buffer)
    client.park(buffer, "take")
    for executor in log.machines:
        assert executor.state.guards.may_be_ready(unrelated) == []
        assert executor.state.guards.may_be_ready(buffer) == [buffer]


def test_guarded_methods_are_flagged_as_parking_and_cannot_be_readonly() -> None:
    assert method_flags(Buffer)["take"] == MethodFlag.GUARDED | MethodFlag.PARKS
    with pytest.raises(TypeError, match="guarded"):
        readonly(Buffer.take)
    with pytest.raises(TypeError, match="readonly"):
        when(lambda self: True)(Buffer.count)
    with pytest.raises(TypeError, match="function of the object"):
        when(True)  # type: ignore[arg-type]


def test_a_call_of_a_missing_object_leaves_the_calls_that_wait_for_guards_alone(client: Client) -> None:
    buffer = client.create(Buffer)
    waiting = client.park(buffer, "take")
    assert [refused(each) for each in client.send(calling(buffer + 1, "put", "a"))] == ["NoSuchObject"]
    assert [each.seq for each in client.send(calling(buffer, "put", "a"))] == [client.seq, waiting]
