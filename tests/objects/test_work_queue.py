"""A work queue loses no item: each is acknowledged once, or becomes a dead letter."""

from __future__ import annotations

import itertools
import queue
import random
from dataclasses import astuple, dataclass
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import DeadLetter, Delivery, ShutDown
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import WorkQueue
from concoord_ray.protocol.batches import Batch
from tests.executor.state_machine.log import Handle, calling, result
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
    story = RestoredStory(WorkQueue, retry_delay=0)
    ids = story.call("p", "put_many", "abc")
    a, b = story.call("dead", "receive_many", 2, owner="main" if task is None else "main@task")
    assert [(each.item, each.id, each.attempt) for each in (a, b)] == [("a", ids[0], 1), ("b", ids[1], 1)]
    assert story.call("another", "ack", b) is True
    assert len(story.read("inspect").holders) == 1
    story.end("dead", task)
    assert story.call("another", "ack", a) is False
    assert drain(story) == [("c", 1), ("a", 2)]


def test_an_item_that_kills_its_receivers_holds_up_no_other_and_becomes_a_dead_letter() -> None:
    story = Story(WorkQueue, retry_delay=0)
    poison, _ = story.call("p", "put_many", ["poison", "good"])
    story.waits("j", "join")
    story.call("worker", "receive")
    story.ends("worker")
    good = story.call("worker", "receive")
    assert (good.item, story.call("worker", "ack", good)) == ("good", True)
    for attempt in range(2, 6):
        assert story.call("worker", "receive").attempt == attempt
        assert story.ends("worker") == ({"j": None} if attempt == 5 else {})
    assert story.read("dead_letters") == [DeadLetter("poison", poison, 5, "the receiver's process or Ray task ended")]


def test_the_idle_workers_of_a_lost_node_do_not_use_up_the_attempts_of_an_item() -> None:
    """They still wait until their sessions expire, which they do one after another within a second."""
    story, lost = RestoredStory(WorkQueue, retry_delay=0), [f"lost {number}" for number in range(8)]
    for name in (*lost, "alive"):
        story.does(name, "receive")
    story.does("p", "put", "a")
    for name in lost:
        story.end(name)
        story.waits_for(0.125)
    assert story.read("dead_letters") == []
    assert brief(story.waits_for(1)) == {"alive": ("a", 3)}


def test_an_item_comes_back_after_its_visibility_timeout_unless_that_is_extended() -> None:
    story = RestoredStory(WorkQueue, visibility_timeout=10, retry_delay=0)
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
    assert ([each.item for each in told["c"]], type(told["p"])) == (["a", "b"], int)
    story.call("c", "nack", told["c"][0], delay=1)
    assert story.read("inspect").primitive == "<DWorkQueue ready=0 delayed=2 in_flight=1 dead=0>"
    story.waits_for(2)
    assert drain(story) == [("a", 2), ("c", 1)]


def test_dead_letters_can_be_put_back_or_discarded() -> None:
    story = RestoredStory(WorkQueue, max_attempts=1)
    a, b, _ = story.call("p", "put_many", "abc")
    for delivery in story.call("c", "receive_many", 3):
        story.call("c", "nack", delivery, 60, reason=f"no {delivery.item}")
    assert story.call("p", "dead_letters", 1) == [DeadLetter("a", a, 1, "no a")]
    assert story.does("p", "redrive", [a, "b"]) == {"p": TypeError}
    assert story.call("p", "discard_dead_letters", [b, b, 9]) == 1
    story.call("p", "shutdown")
    assert story.call("p", "redrive", story.read("dead_letters")[1:]) == 1
    assert story.call("p", "redrive") == 1
    assert (drain(story), story.read("dead_letters")) == ([("c", 1), ("a", 1)], [])


def test_a_redriven_item_goes_to_a_receiver_that_waits() -> None:
    story = Story(WorkQueue, max_attempts=1)
    story.call("p", "put", "a")
    story.call("c", "nack", story.call("c", "receive"))
    assert story.does("waiting", "receive") == {}
    assert brief(story.does("operator", "redrive")) == {"operator": 1, "waiting": ("a", 1)}


@pytest.mark.parametrize("method", ["put", "put_nowait"])
def test_a_put_returns_the_id_of_its_item(method: str) -> None:
    story = Story(WorkQueue)
    assert story.call("p", method, "a") == story.call("c", "receive").id


def test_a_cancelled_receive_is_no_attempt_and_its_items_come_first() -> None:
    story = RestoredStory(WorkQueue, max_attempts=1, visibility_timeout=10)
    story.call("p", "put_many", "abc")
    unseen = story.does("c", "receive_many", 2)["c"]
    story.cancel("c")
    assert story.log.applied.next_deadline_ns is None
    assert drain(story) == [("a", 1), ("b", 1), ("c", 1)]
    assert story.call("c", "ack", unseen[0]) is False


def test_a_waiting_call_goes_on_when_the_one_before_it_times_out_or_is_undone() -> None:
    story = Story(WorkQueue, maxsize=2)
    story.call("p", "put", "a")
    assert story.does("large", "put_many", "bc", timeout=1) == story.does("small", "put", "d") == {}
    assert story.waits_for(1).keys() == {"large", "small"}
    story.does("first", "receive_many", 2)
    story.does("second", "receive")
    assert brief(story.cancel("first")) == {"second": ("a", 1)}


def test_a_cancelled_put_removes_the_items_that_were_not_delivered() -> None:
    story = RestoredStory(WorkQueue, retry_delay=0)
    story.does("p", "put_many", "abc")
    story.does("q", "put", "later", 5)
    a, _ = story.call("c", "receive_many", 2)
    story.call("c", "nack", a)
    story.cancel("p")
    story.cancel("q")
    assert story.log.applied.next_deadline_ns is None
    story.end("c")
    assert drain(story) == [("a", 2), ("b", 2)]


def test_a_cancelled_put_leaves_the_items_of_the_puts_around_it() -> None:
    story = Story(WorkQueue)
    for who in ("before", "cancelled", "after"):
        story.does(who, "put_many", [who] * 2)
    story.cancel("cancelled")
    assert [item for item, _ in drain(story)] == ["before", "before", "after", "after"]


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
    assert "has no more items" in str(story.fails("c", "receive", 0))


@pytest.mark.parametrize("detach", [False, True])
def test_a_crawler_puts_its_links_after_shutdown_while_it_holds_a_page(*, detach: bool) -> None:
    story = Story(WorkQueue, visibility_timeout=60)
    story.call("p", "put", 0)
    story.call("p", "shutdown")
    for _ in range(61):
        page = story.call("c", "receive", detach=detach)
        story.call("c", "put_many", [link for link in (2 * page.item + 1, 2 * page.item + 2) if link < 61])
        assert story.does("p", "put", 0) == {"p": ShutDown}
        story.call("c", "ack", page)
        assert story.does("c", "put", 0) == {"c": ShutDown}
    assert (story.does("c", "receive"), story.read("stats").done) == ({"c": ShutDown}, 61)


def test_only_an_immediate_shutdown_refuses_the_puts_of_a_process_with_a_delivery() -> None:
    story = Story(WorkQueue, maxsize=1)
    story.call("p", "put", "a")
    story.call("c", "receive")
    story.call("p", "put", "b")
    assert story.does("p", "put", "c") == story.does("c:thread", "put", "d") == {}
    assert story.does("x", "shutdown") == {"x": None, "p": ShutDown}
    assert type(story.does("other", "receive")["c:thread"]) is int
    assert story.does("c", "put", "e") == {}
    assert story.does("x", "shutdown", immediate=True) == {"x": None, "c": ShutDown}
    assert story.does("c", "put", "f") == {"c": ShutDown}


def test_an_immediate_shutdown_drops_the_items_that_wait_or_come_back() -> None:
    story = Story(WorkQueue)
    story.call("p", "put_many", "abcd")
    story.call("p", "put", "e", 5)
    postponed = story.call("c", "receive")
    story.call("dead", "receive")
    story.does("cancelled", "receive")
    story.does("j", "join")
    assert story.does("x", "shutdown", immediate=True) == {"x": None}
    assert story.does("c", "receive") == story.does("c", "redrive") == {"c": ShutDown}
    assert story.call("c", "release", postponed, 5) is True
    assert [story.cancel("cancelled"), story.end("dead")] == [{}, {"j": None}]
    assert (story.read("qsize"), story.log.applied.next_deadline_ns) == (0, None)


@pytest.mark.parametrize(
    "arguments",
    [{"max_attempts": 0}, {"visibility_timeout": 0}, {"visibility_timeout": float("nan")}, {"retry_delay": -1}],
)
def test_a_work_queue_refuses_limits_that_allow_nothing(arguments: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="give"):
        WorkQueue(**arguments)


def test_a_call_with_a_bad_argument_changes_nothing() -> None:
    story = Story(WorkQueue)
    story.call("p", "put", "a")
    delivery = story.call("c", "receive")
    for expected, *call in (
        (TypeError, "ack", delivery.id),
        (TypeError, "put", "b", False),
        (TypeError, "extend", delivery, None),
        (ValueError, "put", "b", float("inf")),
        (ValueError, "nack", delivery, 2e9),
        (ValueError, "release", delivery, float("nan")),
        (TypeError, "release", delivery, "30"),
        (TypeError, "reject", delivery.id),
        (TypeError, "state", delivery),
        (TypeError, "remove", delivery),
        (ValueError, "receive", -1),
        (ValueError, "receive_many", 0),
    ):
        assert story.does("c", *call) == {"c": expected}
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
    jobs.put_many([{}, {}, counter, {}])
    first, second, third, fourth = jobs.receive_many(4)
    first.item["result"] = second.item["result"] = fourth.item["result"] = (each for each in "It cannot be pickled.")
    concoord.delete(counter)
    assert jobs.extend(delivery=first, seconds=5) is jobs.ack(first) is jobs.ack.options(timeout=60)(third) is True
    assert ray.get(jobs.nack.remote(second)) is jobs.release(fourth) is True
    assert "Acknowledge a delivery" in str(jobs.ack.__doc__)


def waits_s(story: Story, failures: int) -> list[float]:
    """Put an item, let it fail again and again, and return how long it has waited each time. Then remove it."""
    item_id, found = story.call("p", "put", "a"), []
    for _ in range(failures):
        story.call("c", "nack", story.call("c", "receive"))
        found.append(((story.log.applied.next_deadline_ns or 0) - story.log.time_ns) / 1e9)
        story.passes(found[-1])
    assert story.call("p", "remove", item_id) is True
    return found


def test_retry_delays_double_up_to_their_limit_and_differ_between_items() -> None:
    story = Story(WorkQueue, max_attempts=None, retry_delay=2, max_retry_delay=30)
    of_items = [waits_s(story, 6) for _ in range(8)]
    limits = (2, 3), (4, 6), (8, 12), (16, 24), (20, 30), (20, 30)
    for found, (least, most) in zip(zip(*of_items, strict=True), limits, strict=True):
        assert least <= min(found) < max(found) - least / 10 < max(found) <= most
    story.call("p", "configure", max_retry_delay=1)
    assert waits_s(story, 2) == [1, 1]


def test_the_retry_delay_stays_at_its_limit_after_any_number_of_attempts() -> None:
    story = Story(WorkQueue, max_attempts=None, max_retry_delay=30)
    story.call("p", "put", "a")
    delivery = story.call("c", "receive")
    for machine in story.log.machines:
        machine.objects.instances()[0][1]._in_flight[delivery.receipt].attempts = 10**6
    story.call("c", "nack", delivery)
    assert (story.waits_for(19), drain(story), story.waits_for(11), drain(story)) == ({}, [], {}, [("a", 10**6 + 1)])


@pytest.mark.parametrize("failure", ["nack", "end", "timeout"])
def test_with_the_defaults_a_job_outlasts_an_outage_of_a_minute(failure: str) -> None:
    story = Story(WorkQueue, visibility_timeout=0.25)
    story.call("p", "put_many", range(10))
    for _ in range(60):
        for delivery in [] if story.read("stats").ready == 0 else story.call("c", "receive_many", 10):
            assert failure != "nack" or story.call("c", "nack", delivery)
        if failure == "end":
            story.session("c")
            story.ends("c")
        story.passes(1)
    story.passes(60)
    assert sorted(item for item, _ in drain(story)) == list(range(10))


def test_released_items_come_first_in_their_order_and_have_used_no_attempt() -> None:
    story = RestoredStory(WorkQueue, max_attempts=1)
    story.call("p", "put_many", "abcd")
    for order in itertools.permutations(range(3)):
        prefetched = story.call("c", "receive_many", 3)
        assert [story.call("c", "release", prefetched[index]) for index in (*order, 0)] == [True, True, True, False]
    assert drain(story) == [("a", 1), ("b", 1), ("c", 1), ("d", 1)]


def test_a_postponed_item_goes_behind_the_others_and_the_last_rejection_ends_a_join() -> None:
    story = Story(WorkQueue, max_attempts=1)
    story.call("p", "put_many", "ab")
    story.call("c", "release", story.call("c", "receive"), delay=30)
    story.waits_for(30)
    b, a = story.call("c", "receive_many", 2)
    assert story.does("j", "join") == {}
    assert (story.does("c", "reject", b), story.does("c", "reject", a, "no")) == ({"c": True}, {"c": True, "j": None})
    assert story.read("dead_letters") == [DeadLetter("b", b.id, 1, ""), DeadLetter("a", a.id, 1, "no")]


def test_a_job_that_is_always_interrupted_holds_up_no_other_and_becomes_a_dead_letter() -> None:
    story = Story(WorkQueue, max_attempts=2, retry_delay=0)
    story.call("p", "put_many", ["hangs", "good"])
    attempts = []
    while story.read("qsize"):
        delivery = story.call("c", "receive")
        attempts.append((delivery.item, delivery.attempt))
        assert len(attempts) < 20
        if delivery.item == "hangs":
            story.call("c", "end_processing", delivery.receipt, "a timeout", is_interrupted=True)
    assert attempts == [("hangs", 1), ("good", 1), *[("hangs", 1)] * 10, ("hangs", 2)]
    assert story.read("dead_letters")[0].reason == "interrupted 12 times, at last by a timeout"


@pytest.mark.parametrize("task", [None, "task"])
def test_a_detached_delivery_outlives_its_receiver_until_its_visibility_timeout(task: str | None) -> None:
    story, owner = RestoredStory(WorkQueue, visibility_timeout=10, retry_delay=0), f"main@{task or ''}"
    story.call("p", "put_many", "abc")
    a, _ = story.call("c", "receive_many", 2, detach=True, owner=owner)
    story.call("c", "receive", owner=owner)
    story.end("c", task)
    story.waits_for(9)
    assert len(story.read("inspect").holders) == 2
    assert story.call("writer", "ack", a) is True
    story.waits_for(1)
    assert drain(story) == [("c", 2), ("b", 2)]


def test_a_detached_receive_goes_on_waiting_when_its_task_has_ended() -> None:
    story = RestoredStory(WorkQueue, visibility_timeout=10)
    story.does("c:main@task", "receive", detach=True)
    assert story.end("c", "task") == {}
    assert story.does("p", "put", "a")["c:main@task"].item == "a"


def test_detach_needs_a_visibility_timeout() -> None:
    story = RestoredStory(WorkQueue)
    assert "visibility_timeout=" in str(story.fails("c", "receive", detach=True))
    story.call("p", "configure", visibility_timeout=10)
    assert story.does("detached", "receive_many", 2, detach=True) == story.does("c", "receive") == {}
    assert story.does("p", "configure", visibility_timeout=None) == {"p": None, "detached": ValueError}


def test_configure_changes_all_that_is_given_or_nothing_and_applies_to_waiting_puts() -> None:
    story = RestoredStory(WorkQueue, maxsize=3, retry_delay=0)
    story.call("p", "put_many", "ab")
    assert story.does("large", "put_many", "cde") == story.does("small", "put", "f") == {}
    assert story.does("x", "configure", maxsize=9, retry_delay=-1) == {"x": ValueError}
    assert story.does("x", "configure", maxsize=2) == {"x": None, "large": ValueError}
    assert story.does("x", "configure", maxsize=3).keys() == {"x", "small"}
    for delivery in story.call("c", "receive_many", 3):
        story.call("c", "nack", delivery)
    story.call("x", "configure", max_attempts=1)
    story.call("c", "nack", story.call("c", "receive"))
    assert [(each.item, each.attempts) for each in story.read("dead_letters")] == [("a", 2)]


def test_ids_do_not_repeat_in_a_queue_that_is_made_again_or_recovered_or_in_another_ensemble() -> None:
    story, ids = Story(WorkQueue), []
    client, backup = story.session("p"), story.log.machines[0].snapshot()
    for count in (1, 999, 1000, 1001, 1):
        ids += client.call(client.create(WorkQueue), "put_many", range(count))
    for name, token in (("here", 1_798_431_217_052_114), ("here", 1_798_431_218_052_114), ("elsewhere", 0)):
        moving, later = StateMachine("here"), StateMachine(name)
        moving.restore(backup)
        later.restore(moving.moved_to(name))
        put = client.entry(calling(story.object_id, "put_many", range(100)))
        now_ns = story.log.time_ns
        later.apply_batch(later.next_slot, Batch(now_ns, now_ns, (put,), last_token=token))
        ids += result(client.only(later.take_applied().replies))
    assert len(set(ids)) == len(ids)
    assert max(ids) < 2**53


class Stage:
    """Finishes a job and puts the next one."""

    async def hand_on(self, source: Any, delivery: Delivery[str], target: Any) -> None:
        if await source.ack.remote(delivery):
            await target.put.remote(delivery.item.upper())


def test_a_method_can_acknowledge_and_have_its_effect_once() -> None:
    story = RestoredStory(WorkQueue)
    client, jobs = story.session("c"), Handle(story.object_id)
    story.call("p", "put", "a")
    stage, delivery = client.create(Stage), story.call("c", "receive")
    for _ in range(2):
        client.finish(calling(stage, "hand_on", jobs, delivery, jobs))
    assert drain(story) == [("A", 1)]


# Random calls, compared with a model.

ATTEMPTS, VISIBILITY_S, RETRY_S = 2, 3, 1
STATES = {"ready": "ready", "delayed": "delayed", "out": "in_flight", "dead": "dead"}


@dataclass
class Job:
    """An item of the model: "ready", "delayed", "out", "dead", "done" or "removed". Its item is its number."""

    number: int
    priority: int
    state: str = "new"
    id: int = 0
    due_s: int = 0
    attempts: int = 0
    receipt: str = ""
    #: The session whose end takes the delivery back; empty if the delivery is detached.
    receiver: str = ""


class Model:
    """Makes each call of a real queue too, and compares the results."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.maxsize = 4
        story = RestoredStory if seed == 0 else Story
        self.story = story(WorkQueue, ATTEMPTS, VISIBILITY_S, 4, retry_delay=RETRY_S, max_retry_delay=RETRY_S)
        self.jobs: list[Job] = []
        self.deliveries: list[Delivery[int]] = []
        #: The puts that wait for room, by caller: the jobs and their delay.
        self.puts: dict[str, tuple[list[Job], int]] = {}
        #: The caller and the jobs of the last put that was answered, until it is cancelled.
        self.last_put: tuple[str, list[Job]] | None = None
        #: What the real queue has answered in this step, and the model has not accounted for yet.
        self.told: dict[str, Any] = {}
        self.now_s = 0

    def step(self, names: str) -> None:
        """Take one of the named steps, and compare."""
        getattr(self, self.rng.choice(names.split()))()
        self.admit()
        assert self.told == {}
        counts = tuple(len(self.having(state)) for state in ("ready", "delayed", "out", "dead", "done"))
        assert astuple(self.story.read("stats")) == counts
        assert {each.id for each in self.story.read("dead_letters")} == {job.id for job in self.having("dead")}
        for job in self.rng.sample(self.jobs[-9:], min(len(self.jobs), 1)):
            assert self.story.call("x", "state", job.id) == STATES.get(job.state)

    def admit(self) -> None:
        """Add the jobs of the waiting puts, in order, until one does not fit. The real queue must have done so."""
        for who, (jobs, delay_s) in list(self.puts.items()):
            if len(self.having("ready", "delayed")) + len(jobs) > self.maxsize:
                break
            del self.puts[who]
            self.last_put = who, jobs
            for job, item_id in zip(jobs, self.told.pop(who), strict=True):
                job.id = item_id
                self.enqueue(job, delay_s)

    def having(self, *states: str) -> list[Job]:
        return [job for job in self.jobs if job.state in states]

    def does(self, who: str, method: str, *args: Any, **kwargs: Any) -> Any:
        self.told |= self.story.does(who, method, *args, **kwargs)
        return self.told.pop(who)

    def enqueue(self, job: Job, delay_s: int) -> None:
        job.state, job.due_s = "delayed" if delay_s else "ready", self.now_s + delay_s

    def fail(self, job: Job, delay_s: int = RETRY_S) -> None:
        self.enqueue(job, delay_s)
        if job.attempts == ATTEMPTS:
            job.state = "dead"

    def put(self) -> None:
        who, priority, delay_s = f"put {len(self.jobs)}", self.rng.choice((-1, 0, 0, 2)), self.rng.choice((0, 0, 2))
        if len(self.puts) < 3:
            jobs = [Job(len(self.jobs) + n, priority) for n in range(self.rng.choice((1, 1, 3)))]
            self.jobs += jobs
            self.puts[who] = jobs, delay_s
            self.told |= self.story.does(who, "put_many", [job.number for job in jobs], delay_s, priority=priority)

    def cancel_put(self) -> None:
        for who in list(self.puts)[:1]:
            del self.puts[who]
            self.told |= self.rng.choice((self.story.cancel, self.story.end))(who)

    def undo_put(self) -> None:
        if self.last_put is not None:
            (who, jobs), self.last_put = self.last_put, None
            self.told |= self.story.cancel(who)
            for job in jobs:
                if job.state in ("ready", "delayed") and job.attempts == 0:
                    job.state = "removed"

    def receive(self) -> None:
        who, n, detach = self.rng.choice("ab"), self.rng.randint(1, 3), self.rng.random() < 0.3
        best = sorted((job.priority for job in self.having("ready")), reverse=True)[:n]
        told = self.does(who, "receive_many", n, 0, detach=detach)
        deliveries = [] if told is queue.Empty else told
        assert [self.jobs[each.item].priority for each in deliveries] == best
        self.deliveries += deliveries
        if not self.puts and self.rng.random() < 0.2:
            assert self.story.cancel(who) == {}
            return
        for delivery in deliveries:
            job = self.jobs[delivery.item]
            assert (job.state, job.attempts + 1, job.id) == ("ready", delivery.attempt, delivery.id)
            job.state, job.due_s, job.attempts = "out", self.now_s + VISIBILITY_S, delivery.attempt
            job.receipt, job.receiver = delivery.receipt, "" if detach else who

    def ack(self) -> None:
        if job := self._settle("ack"):
            job.state = "done"

    def nack(self) -> None:
        delay_s = self.rng.choice((None, 0, 2))
        if job := self._settle("nack", delay_s):
            self.fail(job, RETRY_S if delay_s is None else delay_s)

    def release(self) -> None:
        delay_s = self.rng.choice((0, 2))
        if job := self._settle("release", delay_s):
            self.enqueue(job, delay_s)
            job.attempts -= 1

    def reject(self) -> None:
        if job := self._settle("reject"):
            job.state = "dead"

    def purge(self) -> None:
        assert self.does("x", "purge") == len(self.having("ready", "delayed"))
        for job in self.having("ready", "delayed"):
            job.state = "removed"

    def extend(self) -> None:
        seconds = self.rng.randint(1, 4)
        if job := self._settle("extend", seconds):
            job.due_s = self.now_s + seconds

    def remove(self) -> None:
        for job in self.rng.sample(self.jobs[-9:], min(len(self.jobs), 1)):
            is_waiting = job.state in ("ready", "delayed")
            assert self.does("x", "remove", job.id) is is_waiting
            job.state = "removed" if is_waiting else job.state

    def end(self) -> None:
        who = self.rng.choice("ab")
        self.story.session(who)
        self.story.ends(who)
        for job in self.having("out"):
            if job.receiver == who:
                self.fail(job)

    def wait(self) -> None:
        seconds = self.rng.randint(1, 3)
        self.told |= self.story.waits_for(seconds)
        self.now_s += seconds
        for job in self.having("out", "delayed"):
            if job.due_s <= self.now_s and job.state == "out":
                self.fail(job)
            elif job.due_s <= self.now_s:
                job.state = "ready"

    def redrive(self) -> None:
        assert self.does("x", "redrive") == len(self.having("dead"))
        for job in self.having("dead"):
            job.state, job.attempts = "ready", 0

    def configure(self) -> None:
        self.maxsize = self.rng.randint(3, 8)
        self.does("x", "configure", maxsize=self.maxsize)

    def _settle(self, method: str, *args: Any) -> Job | None:
        if not self.deliveries:
            return None
        delivery = self.rng.choice(self.deliveries[-4:])
        job = self.jobs[delivery.item]
        is_current = (job.state, job.receipt) == ("out", delivery.receipt)
        assert self.does("x", method, delivery, *args) is is_current
        return job if is_current else None


EVERYTHING = "put receive " * 4 + "ack nack release release reject extend end wait wait "
EVERYTHING += "cancel_put undo_put remove purge redrive configure"
#: Among all steps it is rare that several puts wait, and that there is room for some of them.
NEARLY_FULL = "put put put cancel_put cancel_put undo_put remove remove receive"


@pytest.mark.parametrize(
    ("seed", "steps"),
    [*((seed, EVERYTHING) for seed in range(12)), *((seed, NEARLY_FULL) for seed in range(12, 16))],
    ids=range(16),
)
def test_random_calls_agree_with_a_model(seed: int, steps: str) -> None:
    model = Model(seed)
    for _ in range(120):
        model.step(steps)
