"""The outbox and its refs, command by command. The test plays the dispatcher."""

from __future__ import annotations

import asyncio
import pickle
import sys
from typing import Any

import msgspec
import pytest

from concoord_ray.executor.outgoing import outbox
from concoord_ray.executor.state_machine.effects.outgoing_calls import find_outbox
from concoord_ray.protocol.commands import Attach, Exchange, FindRefs
from concoord_ray.protocol.outgoing import (
    Completions,
    DispatchRequest,
    DispatchRequests,
    RefKey,
    RefResult,
    RefsInUse,
    ResultKind,
)
from concoord_ray.runtime.pickling.ray_types.actor_handles import ActorHandle
from concoord_ray.runtime.pickling.ray_types.ray_tasks import RemoteTask
from tests.executor.state_machine.log import Log, calling, error, result
from tests.executor.state_machine.restored import RestoredLog

FAILURE = RefResult(ResultKind.FAILED, pickle.dumps(KeyError("lost")), "lost")


def value_of(value: Any) -> RefResult:
    return RefResult(ResultKind.VALUE, pickle.dumps(value))


def stored(name: str) -> RefResult:
    return RefResult(ResultKind.STORED, b"a place", str(RefKey("", "", name)))


class Worker:
    def __init__(self) -> None:
        self.refs: list[Any] = []

    def start(self, *indexes: int, **options: Any) -> int:
        """Call a task with earlier refs, and return the line of that call."""
        task = RemoteTask("work", b"code", 1).options(**options)
        made, line = task.remote(*(self.refs[index] for index in indexes)), sys._getframe().f_lineno
        self.refs += made if type(made) is list else [made]
        return line

    def ask_actor(self) -> None:
        self.refs.append(ActorHandle(b"id", "Server", "cluster", b"").serve.remote())

    def drop(self) -> None:
        self.refs = []

    def cancel(self, *, force: bool = False) -> None:
        self.refs[0].cancel_call(force=force)

    async def get(self, index: int = 0) -> Any:
        return await self.refs[index]

    async def time_out(self) -> int:
        """Return how many futures the ref keeps after several awaits that have timed out."""
        for _ in range(3):
            self.refs[0].future().cancel()
        await asyncio.sleep(0)
        return len(self.refs[0]._waiting)

    def compare(self) -> Any:
        first, second = self.refs
        return first == second, first == first.id, len({first, second, first}), len(first.binary())


class Story:
    """One worker, its caller and its dispatcher."""

    def __init__(self, log: Log) -> None:
        self.log = log
        self.caller, self.dispatcher = log.open(), log.open()
        self.worker = self.caller.create(Worker)
        self.term = 0
        #: The replies that the caller's waiting calls have got.
        self.replies: list[Any] = []

    def call(self, method: str, *args: Any, **kwargs: Any) -> Any:
        return self.caller.call(self.worker, method, *args, **kwargs)

    def attach(self) -> list[DispatchRequest]:
        self.term = result(self.dispatcher.ask(Attach("", "here")))
        return self.tell()

    def tell(self, **news: Any) -> list[DispatchRequest]:
        *woken, answer = self.dispatcher.send(Exchange("", self.term, {self.worker: Completions(**news)}))
        self.replies += woken
        return msgspec.msgpack.decode(result(answer), type=DispatchRequests).requests

    def confirm(self, *orders: DispatchRequest) -> list[DispatchRequest]:
        return self.tell(received=[(order.call_id, order.revision) for order in orders])

    def finish(self, order: DispatchRequest, outcome: RefResult, index: int = 0) -> list[DispatchRequest]:
        return self.tell(received=[(order.call_id, order.revision)], results=[(order.call_id, index, outcome)])

    def refs_in_use(self, *awaited: str) -> RefsInUse:
        return msgspec.msgpack.decode(result(self.log.look(FindRefs("", awaited, collects=True))), type=RefsInUse)

    @property
    def calls(self) -> list[outbox.OutboxCall]:
        return list(find_outbox(self.log.machines[0].objects.record(self.worker)) or ())


@pytest.fixture
def story() -> Story:
    return Story(RestoredLog())


def test_a_call_is_offered_until_its_present_order_is_confirmed(story: Story) -> None:
    line = story.call("start")
    (order,) = story.attach()
    assert [(call.label, call.file, call.line) for call in story.calls] == [("work", __file__, line)]
    assert story.tell() == [order]
    story.call("cancel", force=True)
    (revised,) = story.confirm(order)
    assert (revised.submission, revised.cancel) == (None, {"force": True, "recursive": True})
    assert story.confirm(revised) == []


@pytest.mark.parametrize("is_orderly", [False, True])
def test_the_next_dispatcher_repeats_only_offered_calls_and_a_loss_counts(story: Story, is_orderly: bool) -> None:
    story.call("start")
    story.confirm(*story.attach())
    story.call("start")
    if is_orderly:
        story.dispatcher.ask(Exchange("", story.term, {}, is_last=True))
    specs = [order.submission for order in story.attach()]
    assert [spec and (spec.is_repeat, spec.n_losses) for spec in specs] == [(True, not is_orderly), (False, 0)]


def test_each_result_is_taken_once_and_the_call_ends_with_the_last(story: Story) -> None:
    story.call("start", num_returns=2)
    (order,) = story.attach()
    for answer in ("first", "repeated"):
        story.finish(order, value_of(answer), index=1)
    assert (story.call("get", 1), len(story.calls)) == ("first", 1)
    story.finish(order, value_of(None))
    assert (story.calls, story.call("compare")) == ([], (False, False, 2, 28))


def test_a_call_without_results_returns_no_ref_and_a_negative_number_is_refused(story: Story) -> None:
    story.call("start", num_returns=0)
    assert len(story.calls[0].results) == 1
    assert type(error(story.caller.ask(calling(story.worker, "get")))) is TypeError
    assert "num_returns=-1" in str(error(story.caller.ask(calling(story.worker, "start", num_returns=-1))))


def test_a_large_result_is_fetched_when_it_is_awaited(story: Story) -> None:
    story.call("start")
    (order,) = story.attach()
    assert story.finish(order, stored("large")) == []
    story.caller.park(story.worker, "get")
    (fetching,) = story.tell()
    assert (fetching.submission, fetching.fetch, story.calls[0].label) == (
        None,
        {0: stored("large")},
        "the value of work",
    )
    story.finish(fetching, value_of(5))
    assert list(map(result, story.replies)) == [5]


def test_a_fetched_result_is_not_asked_for_again(story: Story) -> None:
    story.call("start", num_returns=2)
    story.caller.park(story.worker, "get")
    (order,) = story.attach()
    (fetching,) = story.finish(order, stored("large"))
    story.finish(fetching, value_of(5))
    assert story.calls[0].fetching == {}


def test_a_call_whose_awaited_result_is_large_runs_again_if_the_value_is_lost(story: Story) -> None:
    story.call("start")
    story.caller.park(story.worker, "get")
    (order,) = story.attach()
    (fetching,) = story.finish(order, stored("large"))
    assert (order.submission and order.submission.awaited, fetching.fetch) == ([True], {0: stored("large")})
    assert story.finish(fetching, stored("large")) == []
    (repeated,) = story.attach()
    assert (repeated.submission is not None, repeated.fetch, story.replies) == (True, {}, [])


def test_a_value_is_in_use_while_the_state_has_its_ref_also_after_a_snapshot() -> None:
    story = Story(Log())
    story.call("start")
    (order,) = story.attach()
    pending = str(RefKey("", "here", f"{story.worker}.{order.call_id}.0"))
    assert story.refs_in_use(pending).keys & {pending}
    story.finish(order, stored("kept"))
    for machine in story.log.machines:
        machine.restore(machine.snapshot())
    assert story.refs_in_use(pending).keys & {pending, stored("kept").text} == {stored("kept").text}
    story.call("drop")
    assert stored("kept").text not in story.refs_in_use().keys


def test_an_error_is_unread_and_then_also_dropped(story: Story) -> None:
    story.call("start")
    (order,) = story.attach()
    story.finish(order, FAILURE)
    ref_id = f"{order.call_id}.0"
    assert story.refs_in_use().unread == [(story.worker, ref_id, False)]
    story.call("drop")
    assert story.refs_in_use().unread == [(story.worker, ref_id, True)]
    story.tell(dropped={ref_id: False})
    assert story.refs_in_use().unread == []


@pytest.mark.parametrize(
    ("method", "args", "is_before"),
    [("get", (), False), ("get", (), True), ("start", (0,), False), ("start", (0,), True), ("cancel", (), True)],
)
def test_an_error_that_is_awaited_passed_on_or_asked_for_is_not_reported(
    story: Story, method: str, args: tuple[int, ...], is_before: bool
) -> None:
    story.call("start")
    (order,) = story.attach()
    if not is_before:
        story.finish(order, FAILURE)
    story.caller.send(calling(story.worker, method, *args))
    story.finish(order, FAILURE)
    assert story.refs_in_use().unread == []


def test_the_unread_errors_are_bounded(story: Story, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "_MAX_UNREAD", 2)
    for _ in range(3):
        story.call("start")
    orders = story.attach()
    for order in orders:
        story.finish(order, FAILURE)
    assert [ref_id for _, ref_id, _ in story.refs_in_use().unread] == [f"{order.call_id}.0" for order in orders[1:]]


def test_an_actors_call_cannot_be_cancelled_by_force(story: Story) -> None:
    story.call("ask_actor")
    assert "force=True" in str(error(story.caller.ask(calling(story.worker, "cancel", force=True))))
    assert [(call.label, call.cancel) for call in story.calls] == [("Server.serve", None)]


def test_awaits_that_time_out_leave_nothing_in_the_ref(story: Story) -> None:
    story.call("start")
    assert story.call("time_out") == 1
