"""A work queue loses no item: each is acknowledged once, or becomes a dead letter."""

from __future__ import annotations

import queue
from dataclasses import dataclass
from typing import Any

import pytest
import ray
from hypothesis import given, settings
from hypothesis import strategies as st

import concoord_ray as concoord
from concoord_ray import DeadLetter, Delivery, ShutDown
from concoord_ray.objects import WorkQueue
from concoord_ray.protocol.commands import Cancel
from tests.machine.log import Handle
from tests.objects.calls import RestoredStory, Story


def brief(told: dict[str, Any]) -> dict[str, Any]:
    """Replace each delivery by its item and attempt."""
    return {who: (each.item, each.attempt) if isinstance(each, Delivery) else each for who, each in told.items()}


def drain(story: Story) -> list[tuple[Any, int]]:
    """Receive all items that are ready, and return each with its attempt."""
    told = story.does("drain", "receive_many", 100, timeout=0)["drain"]
    return [] if told is queue.Empty else [(each.item, each.attempt) for each in told]


@pytest.mark.parametrize("task", [None, "task"])
def test_only_the_unfinished_items_of_an_ended_receiver_come_back(task: str | None) -> None:
    story = RestoredStory(WorkQueue)
    story.call("p", "put_many", "abc")
    a, b = story.call("dead", "receive_many", 2, owner="main" if task is None else "main@task")
    assert [(each.item, each.id, each.attempt) for each in (a, b)] == [("a", 1, 1), ("b", 2, 1)]
    assert story.call("another", "ack", b) is True
    assert len(story.read("inspect").holders) == 1
    story.end("dead", task)
    assert story.call("another", "ack", a) is False
    assert drain(story) == [("c", 1), ("a", 2)]


def test_an_item_that_kills_its_receivers_holds_up_no_other_and_becomes_a_dead_letter() -> None:
    story = Story(WorkQueue)
    story.call("p", "put_many", ["poison", "good"])
    story.waits("j", "join")
    story.call("worker", "receive")
    story.ends("worker")
    good = story.call("worker", "receive")
    assert (good.item, story.call("worker", "ack", good)) == ("good", True)
    for attempt in range(2, 6):
        assert story.call("worker", "receive").attempt == attempt
        assert story.ends("worker") == ({"j": None} if attempt == 5 else {})
    assert story.read("dead_letters") == [DeadLetter("poison", 1, 5, "the receiver's process or Ray task ended")]


def test_the_idle_workers_of_a_lost_node_do_not_use_up_the_attempts_of_an_item() -> None:
    """They still wait until their sessions expire, which they do one after another within a second."""
    story, lost = RestoredStory(WorkQueue), [f"lost {number}" for number in range(8)]
    for name in (*lost, "alive"):
        story.does(name, "receive")
    story.does("p", "put", "a")
    for name in lost:
        story.end(name)
        story.waits_for(0.125)
    assert story.read("dead_letters") == []
    assert brief(story.waits_for(1)) == {"alive": ("a", 3)}


def test_an_item_comes_back_after_its_visibility_timeout_unless_that_is_extended() -> None:
    story = RestoredStory(WorkQueue, visibility_timeout=10)
    story.call("p", "put_many", "ab")
    a, b = story.call("hung", "receive_many", 2)
    story.does("first", "receive")
    story.does("second", "receive")
    assert story.waits_for(9) == {}
    assert story.call("another", "extend", a.receipt, 5) is True
    assert brief(story.waits_for(1)) == {"first": ("b", 2)}
    assert [story.call("hung", *late) for late in (("ack", b), ("nack", b), ("extend", b, 1))] == [False] * 3
    assert story.waits_for(3.9) == {}
    assert brief(story.waits_for(0.1)) == {"second": ("a", 2)}


def test_an_acknowledged_item_leaves_nothing_behind() -> None:
    story = Story(WorkQueue, visibility_timeout=10)
    story.call("p", "put", "a")
    delivery = story.call("c", "receive")
    assert [story.call("c", "ack", delivery) for _ in range(2)] == [True, False]
    machine = story.log.machines[0]
    assert story.log.applied.next_deadline_ns is None
    assert not any(session.holdings for session in machine.state.sessions.values())
    assert not any(each for each in vars(machine.objects.instances()[0][1]).values() if isinstance(each, dict))


def test_a_delivery_means_nothing_to_another_queue() -> None:
    story = Story(WorkQueue)
    client = story.session("c")
    other = client.create(WorkQueue)
    for each in (story.object_id, other):
        client.call(each, "put", "a")
    story.call("c", "receive")
    delivery = client.call(other, "receive")
    assert story.call("c", "ack", delivery) is False


def test_delayed_items_take_room_and_wait_for_their_time() -> None:
    story = RestoredStory(WorkQueue, maxsize=2)
    story.call("p", "put_many", "ab", delay=5)
    assert [story.read(size) for size in ("qsize", "empty", "full")] == [2, False, True]
    assert story.does("p", "put_nowait", "c") == {"p": queue.Full}
    assert story.does("p", "put_many", "cde") == {"p": ValueError}
    assert story.does("impatient", "put", "c", timeout=1) == story.does("p", "put", "c", 2) == {}
    assert story.does("early", "receive", timeout=1) == story.does("c", "receive_many", 9) == {}
    assert story.waits_for(4) == {"impatient": queue.Full, "early": queue.Empty}
    told = story.waits_for(1)
    assert ([each.item for each in told["c"]], told["p"]) == (["a", "b"], None)
    story.call("c", "nack", told["c"][0], delay=1)
    assert story.read("inspect").primitive == "<DWorkQueue ready=0 delayed=2 in_flight=1 dead=0>"
    story.waits_for(2)
    assert drain(story) == [("a", 2), ("c", 1)]


def test_dead_letters_can_be_put_back_or_discarded() -> None:
    story = RestoredStory(WorkQueue, max_attempts=1)
    story.call("p", "put_many", "abc")
    for delivery in story.call("c", "receive_many", 3):
        story.call("c", "nack", delivery, 60, reason=f"no {delivery.item}")
    assert story.call("p", "dead_letters", 1) == [DeadLetter("a", 1, 1, "no a")]
    assert story.does("p", "redrive", [1, "b"]) == {"p": TypeError}
    assert story.call("p", "discard_dead_letters", [2, 2, 9]) == 1
    story.call("p", "shutdown")
    assert story.call("p", "redrive", story.read("dead_letters")[1:]) == 1
    assert story.call("p", "redrive") == 1
    assert (drain(story), story.read("dead_letters")) == ([("c", 1), ("a", 1)], [])


def test_a_cancelled_receive_is_no_attempt_and_its_items_come_first() -> None:
    story = RestoredStory(WorkQueue, max_attempts=1, visibility_timeout=10)
    story.call("p", "put_many", "abc")
    unseen = story.does("c", "receive_many", 2)["c"]
    story.cancel("c")
    assert story.log.applied.next_deadline_ns is None
    assert drain(story) == [("a", 1), ("b", 1), ("c", 1)]
    assert story.call("c", "ack", unseen[0]) is False


def test_a_cancelled_put_removes_the_items_that_were_not_delivered() -> None:
    story = RestoredStory(WorkQueue)
    story.does("p", "put_many", "abc")
    story.does("q", "put", "later", 5)
    a, _ = story.call("c", "receive_many", 2)
    story.call("c", "nack", a)
    story.cancel("p")
    story.cancel("q")
    assert story.log.applied.next_deadline_ns is None
    story.end("c")
    assert drain(story) == [("a", 2), ("b", 2)]


def test_receive_waits_after_shutdown_until_all_work_is_finished() -> None:
    story = Story(WorkQueue, maxsize=1)
    story.call("p", "put", "a")
    story.does("p", "put", "b")
    assert story.does("x", "shutdown") == {"x": None, "p": ShutDown}
    assert story.does("p", "put", "c") == {"p": ShutDown}
    delivery = story.call("c", "receive")
    assert story.does("first", "receive") == story.does("second", "receive") == story.does("j", "join") == {}
    assert story.does("c", "nack", delivery, 1) == {"c": True}
    delivery = story.waits_for(1)["first"]
    assert story.does("c", "ack", delivery) == {"c": True, "second": ShutDown, "j": None}
    assert story.does("c", "receive", 0) == {"c": ShutDown}


def test_an_immediate_shutdown_drops_the_items_that_wait_or_come_back() -> None:
    story = Story(WorkQueue)
    story.call("p", "put_many", "abc")
    story.call("p", "put", "d", 5)
    story.call("dead", "receive")
    story.does("cancelled", "receive")
    story.does("j", "join")
    assert story.does("x", "shutdown", immediate=True) == {"x": None}
    assert story.does("c", "receive") == story.does("c", "redrive") == {"c": ShutDown}
    assert [story.cancel("cancelled"), story.end("dead")] == [{}, {"j": None}]
    assert (story.read("qsize"), story.log.applied.next_deadline_ns) == (0, None)


@pytest.mark.parametrize(
    "arguments", [{"max_attempts": 0}, {"visibility_timeout": 0}, {"visibility_timeout": float("nan")}]
)
def test_a_work_queue_refuses_limits_that_allow_nothing(arguments: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="give"):
        WorkQueue(**arguments)


def test_a_call_with_a_bad_argument_changes_nothing() -> None:
    story = Story(WorkQueue)
    story.call("p", "put", "a")
    delivery = story.call("c", "receive")
    for error, *call in (
        (TypeError, "ack", delivery.id),
        (TypeError, "put", "b", False),
        (TypeError, "extend", delivery, None),
        (ValueError, "put", "b", float("inf")),
        (ValueError, "nack", delivery, -1),
        (ValueError, "receive", -1),
        (ValueError, "receive_many", 0),
    ):
        assert story.does("c", *call) == {"c": error}
    assert story.read("inspect").primitive == "<DWorkQueue ready=0 delayed=0 in_flight=1 dead=0>"


def test_put_nowait_with_a_key_puts_once(concoord_local: Any) -> None:
    jobs = concoord.WorkQueue.remote()
    for _ in range(2):
        jobs.put_nowait.options(idempotency_key="order-17")("order", delay=60)
    concoord_local.restart()
    concoord_local.advance(60)
    assert [each.item for each in jobs.receive_many(9, timeout=0)] == ["order"]


def test_a_delivery_can_be_finished_whatever_has_become_of_its_item(concoord_local: Any) -> None:
    jobs, counter = concoord.WorkQueue.remote(), concoord.Counter.remote()
    jobs.put_many([{}, {}, counter])
    first, second, third = jobs.receive_many(3)
    first.item["result"] = second.item["result"] = (each for each in "It cannot be pickled.")
    concoord.delete(counter)
    assert jobs.extend(delivery=first, seconds=5) is jobs.ack(first) is jobs.ack.options(timeout=60)(third) is True
    assert ray.get(jobs.nack.remote(second)) is True
    assert "Acknowledge a delivery" in str(jobs.ack.__doc__)


class Stage:
    """Finishes a job and puts the next one, in one step."""

    def hand_on(self, source: Any, delivery: Delivery[str], target: Any) -> None:
        if source.ack(delivery):
            target.put(delivery.item.upper())


def test_a_method_can_acknowledge_and_have_its_effect_in_one_step() -> None:
    story = RestoredStory(WorkQueue)
    client, jobs = story.session("c"), Handle(story.object_id)
    story.call("p", "put", "a")
    stage, delivery = client.create(Stage), story.call("c", "receive")
    for _ in range(2):
        client.call(stage, "hand_on", jobs, delivery, jobs)
    assert drain(story) == [("A", 1)]


# Random calls, compared with a model.

ATTEMPTS, VISIBILITY_S = 2, 3


@dataclass
class Job:
    """An item of the model: "ready", "delayed", "out", "dead" or "done"."""

    state: str
    due_s: int = 0
    attempts: int = 0
    receipt: str = ""
    receiver: str = ""

    def fail(self, now_s: int, delay_s: int = 0) -> None:
        self.state = "dead" if self.attempts == ATTEMPTS else "delayed" if delay_s else "ready"
        self.due_s = now_s + delay_s


class Model:
    """Makes each call of a real queue too, and compares the results."""

    def __init__(self) -> None:
        self.story = RestoredStory(WorkQueue, ATTEMPTS, VISIBILITY_S)
        self.jobs: list[Job] = []
        self.deliveries: list[Delivery[int]] = []
        self.now_s = 0

    def having(self, state: str) -> list[Job]:
        return [job for job in self.jobs if job.state == state]

    def put(self, who: str, delay_s: int, _: int) -> None:
        self.story.call(who, "put", len(self.jobs), delay_s - 1)
        self.jobs.append(Job("delayed" if delay_s > 1 else "ready", self.now_s + delay_s - 1))

    def receive(self, who: str, n: int, cancels_if_0: int) -> None:
        told = self.story.does(who, "receive_many", n, 0)[who]
        deliveries = [] if told is queue.Empty else told
        assert len(deliveries) == min(n, len(self.having("ready")))
        self.deliveries += deliveries
        if cancels_if_0 == 0:
            self.story.session(who).send(Cancel(self.story.session(who).seq))
            return
        for delivery in deliveries:
            job = self.jobs[delivery.item]
            assert (job.state, job.attempts + 1, delivery.id) == ("ready", delivery.attempt, delivery.item + 1)
            self.jobs[delivery.item] = Job("out", self.now_s + VISIBILITY_S, delivery.attempt, delivery.receipt, who)

    def ack(self, who: str, _: int, which: int) -> None:
        if job := self._settle(who, "ack", which):
            job.state = "done"

    def nack(self, who: str, delay_s: int, which: int) -> None:
        if job := self._settle(who, "nack", which, delay_s - 1):
            job.fail(self.now_s, delay_s - 1)

    def extend(self, who: str, seconds: int, which: int) -> None:
        if job := self._settle(who, "extend", which, seconds):
            job.due_s = self.now_s + seconds

    def end(self, who: str, *_: int) -> None:
        self.story.session(who)
        self.story.ends(who)
        for job in self.having("out"):
            if job.receiver == who:
                job.fail(self.now_s)

    def wait(self, _: str, seconds: int, __: int) -> None:
        self.story.passes(seconds)
        self.now_s += seconds
        for job in self.jobs:
            if job.due_s <= self.now_s and job.state == "out":
                job.fail(self.now_s)
            elif job.due_s <= self.now_s and job.state == "delayed":
                job.state = "ready"

    def redrive(self, who: str, *_: int) -> None:
        assert self.story.call(who, "redrive") == len(self.having("dead"))
        self.jobs = [Job("ready") if job.state == "dead" else job for job in self.jobs]

    def _settle(self, who: str, method: str, which: int, *args: int) -> Job | None:
        if not self.deliveries:
            return None
        delivery = self.deliveries[-1 - which % len(self.deliveries)]
        job = self.jobs[delivery.item]
        is_current = (job.state, job.receipt) == ("out", delivery.receipt)
        assert self.story.call(who, method, delivery, *args) is is_current
        return job if is_current else None


CALLS = st.sampled_from(["put", "receive", "receive", "receive", "ack", "nack", "extend", "end", "wait", "redrive"])


@settings(max_examples=20)
@given(
    st.lists(st.tuples(CALLS, st.sampled_from("ab"), st.integers(1, 3), st.integers(0, 4)), min_size=15, max_size=30)
)
def test_random_calls_agree_with_a_model(calls: list[tuple[str, str, int, int]]) -> None:
    model = Model()
    for method, *arguments in [("put", "a", 1, 0)] * 3 + calls:
        getattr(model, method)(*arguments)
        counts = [len(model.having(state)) for state in ("ready", "delayed", "out", "dead")]
        shown = "<DWorkQueue ready={} delayed={} in_flight={} dead={}>".format(*counts)
        assert model.story.read("inspect").primitive == shown
    dead = [number for number, job in enumerate(model.jobs) if job.state == "dead"]
    assert sorted(each.item for each in model.story.read("dead_letters")) == dead
