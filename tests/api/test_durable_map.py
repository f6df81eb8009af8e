"""``durable_map`` in a local ensemble. ``tests/integration/outgoing`` has what needs processes."""

from __future__ import annotations

import io
import pickle
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.api import durable_maps
from concoord_ray.executor.sandbox import SANDBOX
from concoord_ray.testing import LocalEnsemble, local
from tests.integration.waiting import until
from tests.outgoing.programs import remote


@pytest.fixture(autouse=True)
def ensemble(monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalEnsemble]:
    monkeypatch.setattr(durable_maps, "_POLL_S", 0.02)
    with local(max_frame_bytes=4 << 20) as started:
        yield started


def in_background(function: Any, items: Any, **keywords: Any) -> Future[Any]:
    outcome: Future[Any] = Future()

    def run() -> None:
        try:
            outcome.set_result(concoord.durable_map(function, items, name="map", **keywords))
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome


def text() -> str:
    return concoord.inspect("map").text


def as_class(function: Callable[[Any], Any]) -> type:
    return type("Model", (), {"__call__": lambda _, item: function(item)})


@dataclass(frozen=True)
class Shard:
    day: str
    parts: frozenset[int]


@pytest.mark.parametrize("chunksize", [1, 4])
@pytest.mark.parametrize("wrap", [lambda function: function, remote, as_class, lambda it: remote(as_class(it))])
def test_a_second_run_does_only_what_has_failed_or_is_new(wrap: Any, chunksize: int) -> None:
    runs: list[int] = []

    def buggy(item: int) -> Any:
        runs.append(item)
        return threading.Lock() if item == 6 else 10 // (item - 5)

    def fixed(item: int) -> int:
        runs.append(item)
        return -item

    with pytest.raises(concoord.ItemsFailed, match=r"(?s)2 of the 9 items of 'map' have failed: 5, 6.*buggy") as raised:
        concoord.durable_map(wrap(buggy), [*range(9), 0], name="map", chunksize=chunksize)
    error = pickle.loads(pickle.dumps(raised.value))
    good = {item: 10 // (item - 5) for item in range(9) if item not in (5, 6)}
    assert error.results == good
    assert "ZeroDivisionError" in error.failures[5]
    assert "cannot pickle" in error.failures[6]
    assert "7 done, 2 failed, 0 running, 0 waiting" in text()
    assert "5: ZeroDivisionError" in text()
    results = concoord.durable_map(wrap(fixed), reversed(range(1, 11)), name="map", chunksize=3)
    assert list(results.items()) == [(item, good.get(item, -item)) for item in reversed(range(1, 11))]
    assert Counter(runs) == Counter([*range(11), 5, 6])
    until(lambda: not concoord.inspect("map").n_outgoing)  # No actor is left.


def test_items_are_known_by_their_value() -> None:
    first = [1, "a", (2.0, None), Shard("mon", frozenset([0, 8]))]
    again = [1.0, "".join("a"), (2, None), Shard("mon", frozenset([8, 0]))]
    expected = concoord.durable_map(repr, first, name="map")
    assert concoord.durable_map(str, [*again, "1", b"a"], name="map") == expected | {"1": "1", b"a": "b'a'"}
    assert concoord.durable_map(str, [], name="map") == {}
    concoord.delete("map")
    assert concoord.durable_map(str, ["a"], name="map") == {"a": "a"}


def test_callers_join_the_work_and_an_old_failure_gets_the_new_code() -> None:
    runs: list[Any] = []
    gate = threading.Event()

    def work(version: str, item: int) -> str:
        runs.append((version, item))
        assert gate.wait(60)
        assert (version, item) != ("old", 1)
        return version

    first = in_background(partial(work, "old"), range(6), max_in_flight=2)
    until(lambda: len(runs) == 2)
    second = in_background(partial(work, "new"), [0, 1, 2, 7], max_in_flight=3)
    until(lambda: len(runs) == 3 and "3 running, 4 waiting" in text())
    gate.set()
    assert first.result(60) == {0: "old"} | dict.fromkeys(range(1, 6), "new")
    assert second.result(60) == {0: "old", 1: "new", 2: "new", 7: "new"}
    assert sorted(runs) == [*(("new", item) for item in (1, 2, 3, 4, 5, 7)), ("old", 0), ("old", 1)]


@pytest.mark.parametrize("wrap", [remote, lambda it: remote(as_class(it))])
@pytest.mark.parametrize("change", ["timeout", "resources"])
def test_a_run_with_a_timeout_or_other_resources_does_not_wait_for_ever(wrap: Any, change: str) -> None:
    gate = threading.Event()
    first = in_background(wrap(lambda _: gate.wait(60)), [1])
    until(lambda: concoord.list_objects() and "1 running" in text())
    fixed = wrap(lambda _: "fixed")
    second = (
        in_background(fixed, [1], timeout=0.2) if change == "timeout" else in_background(fixed.options(num_cpus=2), [1])
    )
    assert second.result(60) == first.result(60) == {1: "fixed"}
    gate.set()


def test_the_same_timeout_frees_the_next_run_from_a_constructor_that_hangs() -> None:
    gate = threading.Event()
    hanging = type("Model", (as_class(abs),), {"__init__": lambda _: gate.wait(60) and None})
    first = in_background(hanging, [1], timeout=0.2)
    until(lambda: concoord.list_objects() and "1 running" in text())
    second = in_background(as_class(lambda _: "fixed"), [1], timeout=0.2)
    assert second.result(20) == first.result(20) == {1: "fixed"}
    gate.set()


def test_retries_back_off_and_each_item_has_its_own_timeout(ensemble: LocalEnsemble) -> None:
    times: dict[str, list[float]] = {"flaky": [], "slow": [], "good": []}
    gate = threading.Event()

    def work(item: str) -> Any:
        times[item].append(ensemble.now)
        assert item != "flaky" or len(times[item]) == 3
        return item != "slow" or gate.wait(60)

    outcome = in_background(work, times, retries=2, timeout=0.2, chunksize=3)

    def has_ended() -> bool:
        ensemble.advance(0.5)
        return outcome.done()

    until(has_ended)
    gate.set()
    error: Any = outcome.exception()
    assert error.results == {"flaky": True, "good": True}
    assert "TimeoutError" in error.failures["slow"]
    assert {item: len(each) for item, each in times.items()} == {"flaky": 3, "slow": 3, "good": 1}
    first, second, third = times["flaky"]
    assert second - first >= 1
    assert third - second >= 2


def test_a_task_keeps_its_retry_exceptions() -> None:
    errors = [KeyError(), KeyError()]

    def work(_: int) -> None:
        if errors:
            raise errors.pop()

    assert concoord.durable_map(remote(retry_exceptions=[KeyError])(work), [1], name="map") == {1: None}


def test_a_pool_constructs_each_instance_once_and_reports_a_constructor_that_raises() -> None:
    made: list[int] = []

    class Model:
        def __init__(self, factor: int) -> None:
            self.factor = 6 // factor
            made.append(factor)

        def __call__(self, item: int) -> int:
            return self.factor * item

    with pytest.raises(concoord.ItemsFailed, match="ZeroDivisionError"):
        concoord.durable_map(partial(Model, 0), range(20), name="map", max_in_flight=2)
    assert concoord.durable_map(partial(Model, 2), range(20), name="map", max_in_flight=2)[19] == 57
    assert made in ([2], [2, 2])


class Unloadable:
    def __init__(self) -> None:
        self.data = bytes(700_000)

    def __setstate__(self, state: dict[str, Any]) -> None:
        assert not SANDBOX.has_this_thread
        vars(self).update(state)


def test_results_come_in_pages_and_are_not_unpickled_on_the_replica(ensemble: LocalEnsemble) -> None:
    """A chunk of these is too large, and so are all together."""
    results = concoord.durable_map(lambda _: Unloadable(), range(30), name="map", chunksize=4)
    assert [len(result.data) for result in results.values()] == [700_000] * 30
    ensemble.restart()
    assert concoord.inspect("map").size_bytes is None
    assert text().startswith("<DurableMap: 30 done, 0 failed")
    with pytest.raises(concoord.ItemsFailed, match=r"ResultTooLarge.*return its path"):
        concoord.durable_map(bytes, [5 << 20], name="map")
    with pytest.raises(concoord.ItemsFailed, match=r"(?s)1 of the 2 items.*smaller chunksize"):
        concoord.durable_map(len, ["small", "large" * 450_000], name="map", max_in_flight=1)


class ApiError(Exception):
    """Like the errors of many clients, it can be pickled, and not unpickled."""

    def __init__(self, *, status: int) -> None:
        super().__init__(status)


def test_a_result_that_cannot_be_read_names_its_item_and_costs_no_other() -> None:
    with pytest.raises(concoord.UnreadableValue, match=r"leave out .* \[2\]"):
        concoord.durable_map(lambda it: ApiError(status=500) if it == 2 else it, [1, 2], name="map", max_in_flight=1)
    assert concoord.durable_map(str, [1], name="map") == {1: 1}


def test_it_goes_on_from_a_snapshot_at_every_step() -> None:
    with local(restart_every_call=True):
        assert concoord.durable_map(as_class(abs), [-1, -2, -3], name="map") == {-1: 1, -2: 2, -3: 3}


def test_delete_stops_it() -> None:
    gate = threading.Event()
    runs: list[int] = []

    def work(item: int) -> None:
        runs.append(item)
        gate.wait(60)

    outcome = in_background(work, range(9), max_in_flight=1)
    until(lambda: runs)
    concoord.delete("map")
    gate.set()
    assert isinstance(outcome.exception(60), concoord.NoSuchObject)
    assert runs == [0]


def test_it_shows_a_bar_on_a_terminal_and_lines_elsewhere(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", log := io.StringIO())
    concoord.durable_map(abs, range(5), name="map")
    assert log.getvalue().startswith("map: 0 of 5 done\nmap: 5 of 5 done, ")
    monkeypatch.setattr(sys, "stderr", terminal := type("Terminal", (io.StringIO,), {"isatty": lambda _: True})())
    concoord.durable_map(abs, range(10), name="map")
    assert terminal.getvalue().startswith("\rmap [##########          ] 5 of 10 done")


async def asynchronous(item: Any) -> None:
    pass


def test_wrong_arguments_are_refused_before_anything_changes() -> None:
    cases: list[tuple[Any, Any, dict[str, Any], str]] = [
        (abs, [[1]], {}, "hashable"),
        (abs, [object(), object()], {}, "not equal"),
        (Shard, [1], {}, "__call__"),
        (asynchronous, [1], {}, "async"),
        (5, [1], {}, "takes a function"),
        (abs, [1], {"chunksize": 0}, "chunksize"),
        (abs, [1], {"max_in_flight": 0}, "max_in_flight"),
        (abs, [1], {"timeout": 0}, "timeout"),
    ]
    for function, items, keywords, expected in cases:
        with pytest.raises((TypeError, ValueError), match=expected):
            concoord.durable_map(function, items, name="map", **keywords)
    assert not concoord.list_objects()
    concoord.Counter.options(name="map").remote()
    with pytest.raises(concoord.ObjectExists, match="Counter"):
        concoord.durable_map(abs, [1], name="map")
    assert not ray.is_initialized()
