"""The figures, call counts and own metrics of objects, as surveys and ``inspect`` report them."""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from ray.util import metrics

import concoord_ray as concoord
from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.executor.state_machine.inspection import object_monitor
from concoord_ray.objects import Counter, Election, LifoQueue, Lock, Map, PriorityQueue, Queue, Semaphore, WorkQueue
from concoord_ray.paxos.log import NEVER
from concoord_ray.protocol.commands import CallKey, Cancel
from concoord_ray.protocol.monitoring import OTHERS, SurveyResult
from tests.executor.state_machine.families.test_families import family, of_key
from tests.executor.state_machine.log import SECOND_NS, Client, Log, calling


class Surveyor:
    """Surveys the first state machine of a log, as its replica would."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self.number = 0

    def __call__(self, *, after_s: int = 0, first_slot: int = 0) -> SurveyResult:
        self.number += 1
        self._log.time_ns += after_s * SECOND_NS
        return self._log.machines[0].monitor.survey(self.number, self._log.time_ns, first_slot)

    def figures(self, *, after_s: int = 0) -> dict[str, dict[str, float]]:
        return {each.name: each.figures for each in self(after_s=after_s).overview.objects}


@pytest.fixture
def log() -> Log:
    return Log()


@pytest.fixture
def client(log: Log) -> Client:
    return log.open()


@pytest.fixture
def survey(log: Log) -> Surveyor:
    surveyor = Surveyor(log)
    surveyor()
    return surveyor


@pytest.fixture
def sandbox() -> Iterator[None]:
    with SANDBOX:
        yield


@pytest.mark.parametrize(
    ("cls", "take"), [(Queue, "get"), (PriorityQueue, "get"), (WorkQueue, "receive"), (LifoQueue, "get")]
)
def test_a_queue_has_the_age_of_its_oldest_item(client: Client, survey: Surveyor, cls: type, take: str) -> None:
    queue = client.create(cls, name="q")
    client.call(queue, "put", 1)
    survey()
    survey(after_s=10)
    client.call(queue, "put", 2)
    survey()
    assert survey.figures(after_s=5)["q"].items() >= {"depth": 2, "oldest_item_seconds": 15}.items()
    client.call(queue, take)
    assert survey.figures()["q"]["oldest_item_seconds"] == (15 if cls is LifoQueue else 5)
    client.call(queue, take)
    assert survey.figures()["q"].items() >= {"depth": 0, "oldest_item_seconds": 0}.items()


def test_a_hold_ages_while_the_ensemble_is_idle_and_a_survey_changes_no_state(
    log: Log, client: Client, survey: Surveyor
) -> None:
    lock = client.create(Lock, name="books")
    client.create(Election, name="boss")
    client.create(Lock)
    client.call(lock, "acquire")
    log.open().park(lock, "acquire")
    before = bytes(log.machines[0].snapshot())
    assert survey.figures(after_s=7) == {
        "books": {"waiters": 1, "holders": 1, "longest_hold_seconds": 7},
        "boss": {"waiters": 0, "holders": 0},
    }
    assert bytes(log.machines[0].snapshot()) == before


def test_objects_beyond_the_limit_are_summed_and_a_queue_displaces_one(
    client: Client, survey: Surveyor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(object_monitor, "MAX_LISTED", 2)
    monkeypatch.setattr(object_monitor, "_SWEEP_STEP", 2)
    maps = [client.create(Map, {1: 1}, name=f"m{index}") for index in range(4)]
    client.create(Queue, name="q")
    for _ in range(3):
        survey()
    client.call(maps[3], "set", 2, 2)
    *_, findings = surveys = [survey() for _ in range(3)]
    assert surveys[0].calls[OTHERS] == (1, 0)
    assert [each.name for each in findings.overview.objects] == ["m0", "q", OTHERS]
    assert (findings.overview.n_left_out, findings.overview.objects[-1].figures) == (3, {"entries": 4})


def test_each_call_counts_once_when_it_ends(log: Log, client: Client, survey: Surveyor) -> None:
    lock = client.create(Lock, name="books")
    entry = client.entry(calling(lock, "acquire"))
    log.decide(entry, entry)
    log.open().park(lock, "acquire")
    client.read(lock, "locked")
    assert survey().calls == {"books": (2, 0)}
    client.call(lock, "release")
    client.ask(calling(lock, "no_such_method"))
    assert survey().calls == {"books": (3, 1)}
    assert survey().calls == {"books": (0, 0)}


def test_a_wait_and_a_repeat_count_once_each(log: Log, client: Client, survey: Surveyor) -> None:
    queue = client.create(Queue, name="q")
    waiter = log.open()
    seq = waiter.park(queue, "get")
    put = replace(calling(queue, "put", 1), key=CallKey("first", b""))
    client.send(put)
    waiter.send(calling(queue, "qsize"), (seq, seq))  # This evicts the reply to the wait, before the survey.
    client.send(put)
    assert survey().calls == {"q": (4, 0)}
    waiter.send(Cancel(waiter.park(queue, "get")))
    assert survey().calls == {"q": (1, 1)}


def test_calls_that_another_process_has_counted_do_not_count(log: Log, client: Client, survey: Surveyor) -> None:
    counter = client.create(Counter, name="c")
    survey(first_slot=NEVER)
    client.call(counter, "increment")  # As a follower.
    assert survey(first_slot=log.machines[0].next_slot + 1).calls == {"c": (0, 0)}
    client.call(counter, "increment")  # The previous leader has proposed this.
    client.call(counter, "increment")
    assert survey().calls == {"c": (1, 0)}
    client.call(counter, "increment")
    survey.number += 1  # The executor has answered a survey, and this standby has then replaced it.
    assert survey().calls == {"c": (0, 0)}


class Shop:
    def __init__(self) -> None:
        self.sales = metrics.Counter("sales", tag_keys=("item",)).set_default_tags({"item": "tea"})
        self.stock = metrics.Gauge("stock")
        self.prices = metrics.Histogram("prices", boundaries=[1, 10])

    def sell(self, left: int | None, item: str = "tea") -> None:
        self.sales.inc(tags={"item": item})
        self.stock.set(left)
        self.prices.observe(value=3)

    @concoord.readonly
    def look(self) -> None:
        self.sales.inc(10)

    @concoord.readonly
    def look_at_clock(self) -> float:
        self.sales.inc(100)
        return concoord.now()


def measured(findings: SurveyResult) -> dict[tuple[str, ...], list[float]]:
    return {(metric.name, *dict(metric.tags).values()): values for metric, values in findings.measurements}


@pytest.mark.usefixtures("sandbox")
def test_a_follower_counts_no_measurement_but_knows_the_gauges(client: Client, survey: Surveyor) -> None:
    shop = client.create(Shop, name="shop")
    survey(first_slot=NEVER)
    client.call(shop, "sell", 7)
    assert measured(survey()) == {("stock", "shop"): [7]}
    client.call(shop, "sell", 6)
    client.call(shop, "sell", None, "milk")
    client.read(shop, "look")
    assert measured(survey()) == {
        ("sales", "shop", "tea"): [11],
        ("sales", "shop", "milk"): [1],
        ("prices", "shop"): [3, 3],
        ("stock", "shop"): [6],
    }


@pytest.mark.usefixtures("sandbox")
def test_a_read_that_runs_again_counts_once(log: Log, client: Client, survey: Surveyor) -> None:
    machine = log.machines[0]
    entry = client.entry(calling(client.create(Shop, name="shop"), "look_at_clock"))
    read = functools.partial(machine.read, entry, machine.next_slot)
    assert read() is None
    log.pass_time(1)
    assert read() is not None
    findings = survey()
    assert (measured(findings), findings.calls) == ({("sales", "shop", "tea"): [100]}, {"shop": (1, 0)})


@pytest.mark.usefixtures("sandbox")
def test_series_beyond_the_limit_are_dropped_and_counted(client: Client, survey: Surveyor, monkeypatch: Any) -> None:
    monkeypatch.setattr("concoord_ray.executor.state_machine.effects.method_metrics._MAX_SERIES", 3)
    shop = client.create(Shop, name="shop")
    for item in "abc":
        client.call(shop, "sell", 1, item)
    findings = survey()
    assert (len(findings.measurements), findings.n_dropped) == (3, 2)


@pytest.mark.usefixtures("concoord_local")
def test_inspect_has_the_figures_of_built_in_objects_and_the_sums_of_a_family() -> None:
    jobs = concoord.WorkQueue.options(name="jobs").remote()
    jobs.put_many(range(5))
    jobs.put(5, delay=100)
    jobs.reject(jobs.receive())
    jobs.receive()
    concoord.Semaphore.options(name="gpus").remote(4).acquire()
    concoord.RateLimiter.options(name="api").remote(1e-3, burst=5).acquire(2)
    sets = concoord.Set.options(name="sets").keyed()
    sets["a"].add(1)
    sets["b"].add(1)
    concoord.durable_map(abs, [-1, -2], name="map")
    for name, expected in {
        "jobs": {"depth": 3, "in_flight": 1, "delayed": 1, "dead_letters": 1},
        "gpus": {"holders": 1, "permits": 3, "waiters": 0},
        "api": {"permits": 3, "waiters": 0},
        "sets": {"entries": 2},
        "map": {"items_done": 2, "items_failed": 0, "items_running": 0, "items_waiting": 0, "remaining_seconds": 0},
    }.items():
        assert concoord.inspect(name).figures.items() >= expected.items()


def test_inspect_has_the_last_calls_without_their_arguments(concoord_local: Any) -> None:
    maps = concoord.Map.options(name="maps").keyed()
    for _ in range(20):
        maps["a"].set("password", "swordfish")
    maps["b"].set(1, 1)
    with pytest.raises(KeyError):
        maps["a"].pop("missing")
    calls = concoord.inspect("maps").last_calls
    assert len(calls) == 10
    assert [(call.key, call.method, call.outcome) for call in calls[:2]] == [
        ("'a'", "pop", "raised"),
        ("'b'", "set", "returned"),
    ]
    assert "swordfish" not in repr(calls)
    concoord_local.expire_session()
    (call,) = concoord.inspect("maps['b']").last_calls
    assert call == calls[1]


@pytest.mark.parametrize(
    ("value", "total"), [(sys.maxsize, 3 * sys.maxsize), (10**400, 0)], ids=["maxsize", "no float"]
)
def test_unlimited_permits_fit_into_a_survey(client: Client, survey: Surveyor, value: int, total: int) -> None:
    permits = family(client, Semaphore, value)
    for key in range(3):
        client.ask(of_key(permits, key, "acquire"))
    findings = survey()
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(findings), type=SurveyResult) == findings
    (row,) = findings.overview.objects
    assert row.figures.get("permits", 0) == pytest.approx(total)
