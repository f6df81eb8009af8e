"""``durable_map`` in a local ensemble. ``tests/integration/outgoing`` has what needs processes."""

from __future__ import annotations

import datetime as dt
import gc
import io
import itertools
import logging
import math
import os
import pickle
import re
import sys
import threading
from collections import Counter, UserDict
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from operator import itemgetter
from pathlib import Path
from types import MappingProxyType
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import pydantic
import pytest
import ray
from rich.text import Text

import concoord_ray as concoord
from concoord_ray.api.durable_map import durable_maps
from concoord_ray.api.durable_map.map_hashes import BoundData, MapItems, digest_of, has_changed, signature_of
from concoord_ray.api.outgoing_calls import read_summary
from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.executor.state_machine.effects.effects import LogEffects
from concoord_ray.testing import LocalEnsemble, local
from concoord_ray.testing.local_actors import LocalMethod
from tests.executor.outgoing.actor_programs import Writer
from tests.executor.outgoing.programs import remote
from tests.integration.waiting import until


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


def hurried(ensemble: LocalEnsemble, outcome: Future[Any]) -> Future[Any]:
    """Skip the map's pauses until it has ended."""

    def has_ended() -> bool:
        ensemble.advance(16)
        return outcome.done()

    until(has_ended)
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
    results = concoord.durable_map(wrap(fixed), reversed(range(1, 11)), name="map", chunksize=3, redo=False)
    assert list(results.items()) == [(item, good.get(item, -item)) for item in reversed(range(1, 11))]
    assert Counter(runs) == Counter([*range(11), 5, 6])
    until(lambda: not concoord.inspect("map").n_outgoing)  # No actor is left.


def test_items_are_known_by_their_value() -> None:
    first = [1, "a", (2.0, None), Shard("mon", frozenset([0, 8]))]
    again = [1.0, "".join("a"), (2, None), Shard("mon", frozenset([8, 0]))]
    expected = concoord.durable_map(repr, first, name="map")
    assert concoord.durable_map(repr, [*again, "1", b"a"], name="map") == expected | {"1": "'1'", b"a": "b'a'"}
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

    first = in_background(lambda item: work("old", item), range(6), max_in_flight=2, redo=False)
    until(lambda: len(runs) == 2)
    second = in_background(lambda item: work("new", item), [0, 1, 2, 7], max_in_flight=3)
    until(lambda: len(runs) == 3 and "3 running, 4 waiting" in text())
    gate.set()
    assert first.result(60) == {0: "old"} | dict.fromkeys(range(1, 6), "new")
    assert second.result(60) == {0: "old", 1: "new", 2: "new", 7: "new"}
    assert sorted(runs) == [*(("new", item) for item in (1, 2, 3, 4, 5, 7)), ("old", 0), ("old", 1)]


@pytest.mark.parametrize("wrap", [remote, lambda it: remote(as_class(it))])
@pytest.mark.parametrize("change", ["timeout", "resources"])
def test_a_run_with_a_timeout_or_other_resources_does_not_wait_for_ever(
    wrap: Any, change: str, ensemble: LocalEnsemble
) -> None:
    gate = threading.Event()
    first = in_background(wrap(lambda _: gate.wait(60)), [1])
    until(lambda: concoord.list_objects() and "1 running" in text())
    fixed = wrap(lambda _: "fixed")
    second = (
        in_background(fixed, [1], timeout=0.2) if change == "timeout" else in_background(fixed.options(num_cpus=2), [1])
    )
    assert hurried(ensemble, second).result() == {1: "fixed"}
    assert "has taken over" in str(first.exception(60))
    gate.set()


def test_the_next_run_is_free_of_a_constructor_that_hangs(ensemble: LocalEnsemble) -> None:
    gate = threading.Event()
    is_loading = threading.Event()

    def hang(_: Any) -> None:
        is_loading.set()
        gate.wait(600)

    first = in_background(type("Model", (as_class(abs),), {"__init__": hang}), [1])
    assert is_loading.wait(60)
    second = in_background(as_class(lambda _: "fixed"), [1])
    assert hurried(ensemble, second).result() == {1: "fixed"}
    assert "has taken over" in str(first.exception(60))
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

    with pytest.raises(ZeroDivisionError) as raised:
        concoord.durable_map(partial(Model, 0), range(20), name="map", max_in_flight=3)
    assert "6 // factor" in str(raised.value.__cause__)
    assert "0 failed, 0 running, 0 waiting" in text()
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
        concoord.durable_map(bytes, [5 << 20], name="results")
    with pytest.raises(concoord.ItemsFailed, match=r"(?s)1 of the 2 items.*smaller chunksize"):
        concoord.durable_map(len, ["small", "large" * 450_000], name="items", max_in_flight=1)


class ApiError(Exception):
    """Like the errors of many clients, it can be pickled, and not unpickled."""

    def __init__(self, *, status: int) -> None:
        super().__init__(status)


@pytest.mark.parametrize("key", [None, str])
def test_each_remedy_for_results_that_cannot_be_read_costs_no_other_chunk(key: Any) -> None:
    items = range(6)
    run = partial(concoord.durable_map, name="map", key=key, chunksize=2)
    with pytest.raises(concoord.UnreadableValue):
        run(lambda item: ApiError(status=500) if item in (2, 5) else "old", items)
    until(lambda: "6 done" in text())
    with pytest.raises(concoord.UnreadableValue, match=r"4 of the results.*leave out") as raised:
        run(lambda _: "new", items, redo=False)
    assert list(run(lambda _: "new", [0, 1]).values()) == ["old"] * 2
    advised = eval(str(raised.value).partition("redo=")[2].rstrip("."))
    assert list(run(lambda _: "new", items, redo=advised).values()) == ["old"] * 2 + ["new"] * 4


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


def test_the_first_failure_is_logged_while_other_items_run(caplog: pytest.LogCaptureFixture) -> None:
    gate = threading.Event()

    def work(item: str) -> None:
        if item != "first":
            gate.wait(60)
        raise NameError(f"a typo in the {item}")

    outcome = in_background(work, ["first", "second", "third"], max_in_flight=1)
    try:
        until(lambda: caplog.messages)
    finally:
        gate.set()
    assert isinstance(outcome.exception(60), concoord.ItemsFailed)
    (message,) = caplog.messages
    assert message.startswith("The item 'first' of 'map' has failed.")
    assert "Traceback" in message
    assert "NameError: a typo in the first" in message


def test_it_shows_a_bar_on_a_terminal_and_lines_elsewhere(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", log := io.StringIO())
    concoord.durable_map(abs, range(5), name="map")
    assert log.getvalue().startswith("map: 0 of 5 done, 0 reused\nmap: 5 of 5 done, 0 reused, ")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "100")
    monkeypatch.setattr(sys, "stderr", terminal := type("Terminal", (io.StringIO,), {"isatty": lambda _: True})())
    concoord.durable_map(abs, range(10), name="map")
    first, *_, last = Text.from_ansi(terminal.getvalue().replace("\r", "\n").rstrip()).plain.strip().splitlines()
    assert re.fullmatch("map [━╸╺ -]+ 5 of 10 done, 5 reused", first)
    assert re.match("map [━-]+ 10 of 10 done, 5 reused", last)


async def asynchronous(item: Any) -> None:
    pass


def test_wrong_arguments_are_refused_before_anything_changes() -> None:
    cases: list[tuple[Any, Any, dict[str, Any], str]] = [
        (abs, [[1]], {}, "hashable key.*key="),
        (abs, [[1], [2]], {"key": len}, "Two different items have the key 1"),
        (abs, ["ab"], {"redo": "ab"}, "list of items"),
        (abs, [1], {"redo": [2]}, "redo has 2, which is neither"),
        (abs, [{"id": 1}], {"key": itemgetter("id"), "redo": {"id": 1}}, "redo has 'id'"),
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


# Another function, and items to do again.


def score(item: int, factor: int = 1, **_: Any) -> int:
    return item * factor


def test_another_function_is_refused_and_each_remedy_does_what_it_says() -> None:
    concoord.durable_map(partial(score, factor=10, token="secret", size=1), [1, 2], name="map")
    version = concoord.get("map").concoord_info().version
    other = partial(score, factor=1000, token="hidden", size=1)
    with pytest.raises(concoord.ObjectExists, match=r"score with another value for factor, token\.") as raised:
        concoord.durable_map(other, [1, 2], name="map", redo=[1])
    assert not any(value in str(raised.value) for value in ("10", "secret", "hidden"))
    assert concoord.durable_map(abs, [], name="map") == {}
    with pytest.raises(concoord.ObjectExists, match="the function score, and not abs"):
        concoord.durable_map(abs, [3], name="map")
    assert concoord.get("map").concoord_info().version == version
    assert concoord.durable_map(other, [1], name="another") == {1: 1000}
    assert concoord.durable_map(other, [1, 3], name="map", redo=False) == {1: 10, 3: 3000}
    assert concoord.durable_map(other, [2], name="map") == {2: 20}
    assert concoord.durable_map(abs, [1], name="map", redo=True) == {1: 1}
    assert concoord.durable_map(abs, [2], name="map") == {2: 2}


def test_a_function_is_known_by_its_name_and_its_plain_arguments() -> None:
    def bound(value: Any) -> Any:
        return signature_of(partial(score, option=value))

    moved: dict[str, Any] = {"__name__": "elsewhere"}
    exec("def score(item, added=0): return 'edited'", moved)
    assert signature_of(moved["score"]) == signature_of(score) == bound(threading.Lock())
    assert signature_of(partial(Shard, "mon")) == signature_of(partial(Shard, day="mon"))
    assert bound({"a": 1, "client": object()}) == bound({"client": io.StringIO(), "a": 1.0})
    forms: list[Callable[[str], Any]] = [Path, str.encode, lambda day: [{"a": Shard(day, frozenset()), "b": object()}]]
    for form in forms:
        assert bound(form("mon")) == bound(form("mon")) != bound(form("tue"))
    assert bound(min) != bound(max)


def layers(torch: Any, seed: int = 0, dropout: float = 0.0) -> Any:
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Dropout(dropout))


@pytest.mark.parametrize(
    ("library", "make"),
    [
        ("numpy", lambda _, n: np.full(2, n)),
        ("numpy", lambda _, n: {"a": [np.array(["a", n], object)]}),
        ("numpy", lambda _, n: np.dtype(f"i{n}")),
        ("pandas", lambda _, n: pd.DataFrame({"a": [n, math.nan], "b": ["x", "y"]})),
        ("collections", lambda _, n: UserDict(a=n)),
        ("types", lambda _, n: MappingProxyType({"a": n})),
        ("torch", lambda torch, n: torch.ones(2) * n),
        ("torch", lambda torch, n: getattr(torch, f"float{16 * n}")),
        ("torch", layers),
        ("torch", lambda torch, n: layers(torch, dropout=n / 10)),
    ],
)
def test_other_data_in_an_argument_are_refused(library: str, make: Any, caplog: pytest.LogCaptureFixture) -> None:
    first, same, other = (partial(score, weights=make(pytest.importorskip(library), n)) for n in (1, 1, 2))
    assert concoord.durable_map(first, [1], name="map") == concoord.durable_map(same, [1], name="map")
    with pytest.raises(concoord.ObjectExists, match="another value for weights"):
        concoord.durable_map(other, [1], name="map")
    concoord.durable_map(other, [1], name="map", redo=False)
    assert concoord.durable_map(other, [1], name="map") == {1: 1}
    assert not caplog.messages


def test_a_config_of_omegaconf_is_compared_without_resolving_it() -> None:
    create = pytest.importorskip("omegaconf").OmegaConf.create
    first, same, other, timed = (
        BoundData(partial(score, config=create({"model": {"rates": [rate]}, "missing": "???"})))
        for rate in (1, 1, 2, "${now:%H}")
    )
    assert first.hashes == same.hashes != other.hashes
    assert (first.uncompared, timed.uncompared) == (set(), {"config"})


def test_the_hash_of_an_array_stays_what_saved_maps_have() -> None:
    assert (
        BoundData(partial(score, weights=np.ones(2))).hashes["weights"].hex() == "c12399baac166d98b604aec44f036c749985"
    )


def test_a_map_that_resumes_names_the_arguments_that_it_has_not_compared(caplog: pytest.LogCaptureFixture) -> None:
    function = partial(score, factor=2, client=object(), mixed=[np.ones(2), object()], env=os.environ)
    for items, redo in ([1], None), ([2], None), ([1], True), ([1], False):
        concoord.durable_map(function, items, name="map", redo=redo)
    assert not caplog.messages
    assert concoord.durable_map(function, [1, 2], name="map") == {1: 2, 2: 4}
    (message,) = caplog.messages
    assert "earlier results: client, env, mixed. " in message
    assert BoundData(partial(UserDict(a=1).get, default=UserDict(a=1).get)).uncompared == {"self", "default"}
    model = pydantic.create_model("Open", __config__=pydantic.ConfigDict(extra="allow"))
    assert BoundData(partial(score, bare=model(), extended=model(rate=1))).uncompared == {"extended"}


def test_a_map_with_handles_and_a_logger_resumes_without_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    limiter = concoord.RateLimiter.options(name="limiter").remote(1000)
    log = logging.getLogger("scores")
    services: dict[str, Any] = {"limiter": limiter, "take": limiter.acquire, "log": log, "info": log.info}
    function = partial(score, factor=2, config={"log": logging.LoggerAdapter(log), "rate": 1}, **services)
    for items in [1], [1, 2]:
        assert concoord.durable_map(function, items, name="map") == {item: 2 * item for item in items}
    assert not caplog.messages
    assert not BoundData(limiter.acquire).uncompared
    assert BoundData(partial(score, mixed=[limiter, object()])).uncompared == {"mixed"}


def test_a_map_resumes_although_the_contents_of_a_bound_proxy_have_changed(caplog: pytest.LogCaptureFixture) -> None:
    cache = concoord.proxy(concoord.replicated(dict).options(name="cache").remote(), dict)
    for items in [1], [1, 2]:
        cache[len(items)] = "cached"
        assert len(concoord.durable_map(partial(score, factor=2, cache=cache), items, name="map")) == len(items)
    assert not caplog.messages


def test_a_function_that_carries_values_is_named_as_not_compared() -> None:
    def scaling_by(factor: int) -> Any:
        def scale(item: int) -> int:
            return factor * item

        return scale

    carriers = {"lookup": {"a": 1}.get, "product": np.ones(2).dot}
    others = {"function": score, "builtin": len, "closure": scaling_by(2), "of_class": dict.fromkeys}
    arguments: dict[str, Any] = {**carriers, **others}
    assert BoundData(partial(score, **arguments)).uncompared == set(carriers)
    function: Any
    for function in np.ones(2).dot, itemgetter(0):
        assert BoundData(function).uncompared == {"self"}
    for function in np.sqrt, np.mean, str.upper, math.sqrt, int:
        assert not BoundData(function).uncompared


def test_a_mapping_is_not_compared_by_the_time_at_which_it_was_loaded() -> None:
    def loaded_at(time_s: float) -> BoundData:
        settings = UserDict(a=1)
        vars(settings)["loaded_at"] = time_s
        return BoundData(partial(score, weights=settings))

    assert loaded_at(1.0).hashes == loaded_at(2.0).hashes != {}
    assert loaded_at(1.0).uncompared == {"weights"}


def test_a_map_resumes_after_a_run_of_a_release_that_hashed_no_data(caplog: pytest.LogCaptureFixture) -> None:
    ones, zeros = partial(score, weights=np.ones(2)), partial(score, weights=np.zeros(2))
    concoord.durable_map(ones, [1], name="map")
    module = durable_maps._object_module()
    older = type("DurableMap", (module.MapOfChunks,), {"__module__": module.__name__, "known_data": None})
    concoord.upgrade("map", older, lambda self: setattr(self, "_run", self._run + 1))
    for _ in range(2):
        assert concoord.durable_map(zeros, [1], name="map") == {1: 1}
    assert caplog.text.count("earlier results: weights. ") == 1
    with pytest.raises(concoord.ObjectExists):
        concoord.durable_map(ones, [1], name="map")


def test_a_caller_takes_no_results_of_one_that_starts_over_with_another_array() -> None:
    gate = threading.Event()

    def work(item: int, weights: Any) -> Any:
        assert gate.wait(60)
        return weights[item]

    first = in_background(partial(work, weights=np.ones(2)), [0])
    until(lambda: concoord.list_objects() and "1 running" in text())
    second = in_background(partial(work, weights=np.zeros(2)), [0], redo=True)
    try:
        with pytest.raises(concoord.ObjectExists, match=r"taken over .* weights"):
            first.result(30)
    finally:
        gate.set()
    assert second.result(60) == {0: 0}


@pytest.mark.parametrize("is_pool", [False, True])
def test_two_callers_with_other_arguments_get_no_mixture(is_pool: bool) -> None:
    gate = threading.Event()

    def work(item: int, factor: int) -> int:
        assert gate.wait(60)
        return item * factor

    @dataclass
    class Model:
        factor: int

        def __call__(self, item: int) -> int:
            return work(item, self.factor)

    function: Any = Model if is_pool else work
    first = in_background(partial(function, factor=10), [1, 2, 3], max_in_flight=2)
    until(lambda: concoord.list_objects() and "2 running, 1 waiting" in text())
    assert "Nothing has changed" in str(in_background(partial(function, factor=1000), [1]).exception(60))
    assert "2 running, 1 waiting" in text()
    second = in_background(partial(function, factor=1000), [1, 2, 3], redo=True)
    assert "has taken over" in str(first.exception(60))
    gate.set()
    assert second.result(60) == {1: 1000, 2: 2000, 3: 3000}


def test_a_run_without_items_gives_its_function_to_no_other_item() -> None:
    gate = threading.Event()
    first = in_background(lambda _: gate.wait(60), [1, 2], max_in_flight=1)
    until(lambda: concoord.list_objects() and "1 running" in text())
    concoord.durable_map(str, [], name="map")
    gate.set()
    assert first.result(60) == {1: True, 2: True}


def test_redo_replaces_only_the_results_that_it_names(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    paths = [tmp_path / name for name in "abc"]

    def run(content: str, **keywords: Any) -> str:
        for path in paths:
            path.write_text(content)
        return "".join(concoord.durable_map(Path.read_text, paths, name="map", chunksize=2, **keywords).values())

    assert run("1") == run("2") == run("2", redo=[]) == "111"
    assert "3 of 3 done, 3 reused" in capsys.readouterr().err
    assert run("3", redo=paths[1:]) == run("4") == "133"
    assert "3 of 3 done, 1 reused" in capsys.readouterr().err
    assert "3 done" in text()
    assert [run(content, redo=True) for content in "56"] == ["555", "666"]


def test_an_item_that_is_running_is_redone_too() -> None:
    gate = threading.Event()
    first = in_background(lambda _: gate.wait(60), [1, 2], redo=False)
    until(lambda: concoord.list_objects() and "2 running" in text())
    assert concoord.durable_map(lambda _: "new", [1], name="map", redo=[1]) == {1: "new"}
    gate.set()
    assert first.result(60) == {1: "new", 2: True}


def test_a_key_names_an_item_its_result_and_its_failure() -> None:
    run = partial(concoord.durable_map, lambda row: 6 // row["n"], name="map", key=lambda row: row["id"])
    with pytest.raises(concoord.ItemsFailed) as raised:
        run([{"id": "a", "n": 1}, {"id": "b", "n": 0}, {"id": "a", "n": 1}])
    assert (raised.value.results, list(raised.value.failures)) == ({"a": 6}, ["b"])
    rows = [{"id": "a", "n": 2}, {"id": "b", "n": 3}]
    assert run(rows[1:]) == {"b": 2}
    assert run(rows, redo=rows[:1]) == {"a": 3, "b": 2}


def test_redo_takes_keys_too() -> None:
    def redone(items: list[Any], key: Any, redo: Any) -> list[Any]:
        own = MapItems(items, key)
        return [label for hashed, label in own.labels.items() if hashed in own.keys_to_redo(redo)]

    rows = [{"id": number} for number in range(3)]
    assert redone(rows, itemgetter("id"), {0: "a traceback"}) == [0]
    assert redone(rows, itemgetter("id"), [rows[0], 2]) == [0, 2]
    assert redone([1, 2, 3], lambda item: item + 1, [2]) == [2, 3]
    assert redone([("ab", 1), ("a", 2)], itemgetter(0), ["ab"]) == ["ab"]


def test_changed_items_are_refused_and_each_remedy_does_what_it_says() -> None:
    def run(texts: str, **keywords: Any) -> str:
        rows = enumerate(texts)
        results = concoord.durable_map(lambda row: row[1], rows, name="map", key=itemgetter(0), chunksize=3, **keywords)
        return "".join(results.values())

    assert run("abcd") == "abcd"
    version = concoord.get("map").concoord_info().version
    with pytest.raises(concoord.ObjectExists, match=r"2 of the 5 items of 'map' differ.*redo=\[2, 3\]\.$"):
        run("abXcd", redo=[0])
    assert (concoord.get("map").concoord_info().version, "4 done" in text()) == (version, True)
    assert run("abXcd", redo=[2, 3]) == "abXcd"
    assert run("aYXcZ", redo=False) == run("aYXcZ", redo=[0]) == "abXcd"
    with pytest.raises(concoord.ObjectExists, match=r"redo=\[1\]\.$"):
        run("abXcZ")


def test_an_item_is_compared_although_it_was_running_or_another_of_its_chunk_has_failed() -> None:
    gate = threading.Event()

    def work(row: tuple[int, int]) -> int:
        assert gate.wait(60)
        return 6 // row[1]

    first = in_background(work, [(0, 0), (1, 1), (2, 2)], key=itemgetter(0), chunksize=3)
    until(lambda: concoord.list_objects() and "3 running" in text())
    second = in_background(work, [(1, 1), (2, 3), (3, 6)], key=itemgetter(0))
    until(lambda: "4 running" in text())
    gate.set()
    with pytest.raises(concoord.ObjectExists, match=r"redo=\[2\]\."):
        second.result(60)
    assert isinstance(first.exception(60), concoord.ItemsFailed)


def test_only_plain_parts_are_compared_and_by_their_values() -> None:
    text = "".join(["a", "b"])
    row = {"n": 1, "empty": math.nan, "tags": {0, 8}, "texts": [text, text], 5: Shard("mon", frozenset()), "x": 1e30}
    same = {
        "x": 1e30,
        5: Shard("mon", frozenset()),
        "texts": ["ab", "ab"],
        "tags": {8, 0},
        "empty": -math.nan,
        "n": 1.0,
    }
    assert not has_changed(same, digest_of(row))
    edits: list[Any] = [{"n": "1"}, {"empty": None}, {"tags": {0}}, {5: Shard("tue", frozenset())}, {"y": None}]
    assert all(has_changed(row | edit, digest_of(row)) for edit in edits)
    cyclic: list[Any] = []
    cyclic.append(cyclic)
    for other in row | {"client": object()}, cyclic:
        assert not has_changed(other, digest_of(row))
        assert not has_changed(row, digest_of(other))
    # Results keep their digests through releases and versions of Python.
    assert digest_of({"id": 1, "text": "a", "scores": [0.5, None]})[:8].hex() == "0cb57e06dfaf0eb7"
    assert digest_of((1, pd.Series({"text": "a", "parts": [object(), 2]})))[:8].hex() == "5ddcf2b363323240"


@pytest.mark.parametrize(
    "odd",
    [np.arange(3), np.True_, pd.NA, np.timedelta64(1, "D"), {object()}, {object(): 1}],
    ids=lambda it: type(it).__name__,
)
def test_an_edit_is_noticed_beside_a_part_that_is_not_plain(odd: Any) -> None:
    row = {"odd": odd, "text": "a"}
    assert not has_changed(pickle.loads(pickle.dumps(row)), digest_of(row))
    assert has_changed(row | {"text": "b"}, digest_of(row))


def test_an_edited_row_of_a_table_is_refused() -> None:
    def run(texts: str, size: int) -> Any:
        table = pd.DataFrame({"text": list(texts), "count": [1, pd.NA], "vector": [np.arange(2), np.arange(size)]})
        return concoord.durable_map(len, table.iterrows(), name="map", key=itemgetter(0))

    assert run("ab", 3) == run("ab", 3)
    for edit in ("ac", 3), ("ab", 4):
        with pytest.raises(concoord.ObjectExists, match="1 of the 2 items"):
            run(*edit)
    for same in pd.Series({"is_new": True}), {"is_new": np.True_}:
        assert not has_changed(same, digest_of({"is_new": True}))


def test_items_that_differ_only_in_an_array_cannot_share_a_key() -> None:
    with pytest.raises(ValueError, match="Two different items have the key 1"):
        MapItems([(1, np.zeros(2)), (1, np.ones(2))], itemgetter(0))


class Document:
    def __init__(self, text: str) -> None:
        self.text = text


NIGHT = dt.datetime.fromisoformat("2025-10-26 02:30")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (np.zeros(2), np.ones(2)),
        ({"vector": np.zeros(2)}, {}),
        (Document("a"), Document("b")),
        (bytearray(b"a"), bytearray(b"b")),
        (NIGHT, NIGHT.replace(fold=1)),
    ],
)
def test_an_item_is_compared_by_its_data(old: Any, new: Any) -> None:
    assert has_changed(new, digest_of(old))
    assert not has_changed(pickle.loads(pickle.dumps(old)), digest_of(old))


def test_a_client_in_an_item_is_not_compared() -> None:
    assert not has_changed([np.ones(2), io.StringIO("a")], digest_of([np.ones(2), io.StringIO("b")]))


@pytest.mark.parametrize(
    "items",
    [
        [NIGHT, NIGHT.replace(fold=1)],
        [("a", NIGHT.replace(tzinfo=ZoneInfo("Europe/Paris"), fold=fold)) for fold in (0, 1)],
        [dt.datetime.fromisoformat(f"2025-01-01 {time}") for time in ("12:00+00:00", "13:00+01:00")],
        [1, True],
        [0.0, -0.0],
        [Decimal("1.0"), Decimal("1.00")],
    ],
)
def test_equal_items_that_are_different_inputs_are_not_merged(items: list[Any]) -> None:
    with pytest.raises(ValueError, match=r"Two different items .* key=repr"):
        concoord.durable_map(repr, items, name="map")
    assert list(concoord.durable_map(repr, items, name="map", key=repr).values()) == list(map(repr, items))


def test_duplicates_are_merged() -> None:
    items = [1, 1.0, np.int64(1), "a", np.str_("a"), NIGHT, NIGHT.replace(), Path("a"), Path("./a"), (1, 2), (1.0, 2)]
    assert list(MapItems(items, None).by_label) == [1, "a", NIGHT, Path("a"), (1, 2)]
    assert len(MapItems([{"a": 1, "b": [2]}, {"b": [2], "a": 1}], len).by_label) == 1


@pytest.mark.parametrize("key", [None, itemgetter(0)])
def test_a_row_with_nan_may_be_listed_twice(key: Any) -> None:
    rows = [("a", float("nan")), ("a", float("nan"))]
    assert list(concoord.durable_map(len, rows, name="map", key=key).values()) == [2]


def test_pages_fit_into_small_frames() -> None:
    with local(max_frame_bytes=1 << 20):
        for redo, letter in (None, "a"), (False, "b"), (None, "b"):
            rows = [(number, letter * size) for number, size in enumerate([200_000, 400_000] * 4)]
            results = concoord.durable_map(lambda row: row[1], rows, name="map", key=itemgetter(0), redo=redo)
            assert results == {number: "a" * len(letters) for number, letters in rows}


def test_a_path_with_its_mtime_runs_again_when_the_file_changes(tmp_path: Path) -> None:
    file = tmp_path / "input"
    for mtime, content, expected in ((1, "old", "old"), (1, "unseen", "old"), (2, "new", "new")):
        file.write_text(content)
        os.utime(file, (mtime, mtime))
        results = concoord.durable_map(Path.read_text, [file], name="map", key=lambda it: (it, it.stat().st_mtime))
        assert results == {(file, mtime): expected}


def test_a_rerun_is_not_audited(monkeypatch: pytest.MonkeyPatch) -> None:
    actions: list[str] = []
    monkeypatch.setattr(LogEffects, "audit", lambda _self, _call, action: actions.append(action.split()[0]))
    for _ in range(2):
        concoord.durable_map(abs, [1], name="map")
    concoord.delete("map")
    assert actions == ["delete"]


# The limit, and the actors of a pool.


@pytest.mark.parametrize(
    ("wrap", "n_spares"), [(remote, 4), (as_class, 0), (lambda it: remote(num_gpus=1)(as_class(it)), 4)]
)
def test_the_default_limit_follows_the_cpus(
    wrap: Any, n_spares: int, ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = threading.Event()
    monkeypatch.setattr(os, "cpu_count", lambda: 1)
    outcome = in_background(wrap(lambda _: gate.wait(120)), range(20))
    until(lambda: concoord.list_objects() and f" {1 + n_spares} running" in text())
    monkeypatch.setattr(os, "cpu_count", lambda: 5)
    ensemble.advance(2)
    until(lambda: f" {5 + n_spares} running" in text())
    gate.set()
    assert len(outcome.result(60)) == 20


def test_a_pools_instances_are_disposed_of_before_the_map_returns(tmp_path: Path) -> None:
    concoord.durable_map(partial(Writer, tmp_path / "lines"), range(20), name="map", max_in_flight=1)
    assert (tmp_path / "lines").read_text().split() == [*map(str, range(20)), "end"]


def test_an_actor_that_takes_too_long_to_end_is_killed_and_fails_its_items(ensemble: LocalEnsemble) -> None:
    gate = threading.Event()
    slow = type("Model", (as_class(abs),), {"__ray_shutdown__": lambda _: gate.wait(600)})
    assert "its output may be lost" in str(hurried(ensemble, in_background(slow, [-1])).exception())
    gate.set()


@pytest.mark.parametrize("way", ["__ray_shutdown__", "__del__", "file"])
@pytest.mark.parametrize(("redo", "runs_again"), [(None, [2, 3]), (False, [])])
def test_a_failed_last_flush_fails_the_items_of_its_actor(way: str, redo: Any, runs_again: list[int]) -> None:
    runs: list[int] = []
    errors: list[OSError] = []

    def work(item: int) -> None:
        runs.append(item)

    def flush(_: Any) -> None:
        if errors:
            raise errors.pop()

    def open_file(self: Any) -> None:
        self.file = type("File", (io.StringIO,), {"flush": flush})()

    members = {"__init__": open_file} if way == "file" else {way: flush}
    run = partial(concoord.durable_map, type("Model", (as_class(work),), members), name="map")
    run([1])
    errors.append(OSError("No space left on device"))
    with pytest.raises(concoord.ItemsFailed, match=r"(?s)2 of the 3 items .*No space left") as raised:
        run([1, 2, 3], max_in_flight=1)
    assert list(raised.value.results) == [1]
    runs.clear()
    assert list(run([1, 2, 3], max_in_flight=1, redo=redo)) == [1, 2, 3]
    assert runs == runs_again


@pytest.mark.parametrize("slow_step", ["loading", "running"])
def test_actors_that_cannot_load_cost_no_item_while_one_can(slow_step: str) -> None:
    numbers = itertools.count()
    failed: list[None] = []
    gate = threading.Event()

    class Model:
        def __init__(self) -> None:
            if next(numbers):
                failed.append(None)
                raise MemoryError("The GPU is full.")
            assert slow_step != "loading" or gate.wait(60)

        def __call__(self, _: int) -> bool:
            return gate.wait(60)

    outcome = in_background(Model, range(60), max_in_flight=4)
    until(lambda: len(failed) >= 3 and concoord.inspect("map").n_outgoing == 2)  # The good actor, and its call.
    gate.set()
    assert outcome.result(60) == dict.fromkeys(range(60), True)


def test_the_third_constructor_in_a_row_ends_the_map_even_if_its_error_cannot_be_read(ensemble: LocalEnsemble) -> None:
    numbers = itertools.count(1)

    def refuse(_: Any) -> None:
        raise ApiError(status=next(numbers))

    outcome = in_background(type("Model", (as_class(abs),), {"__init__": refuse}), [1])
    with pytest.raises(concoord.ConcoordError, match=r"(?s)No actor of 'map' could start.*ApiError: 3"):
        hurried(ensemble, outcome).result()


@pytest.mark.parametrize("n_losses", [3, 4])
def test_an_item_may_lose_three_actors(n_losses: int, monkeypatch: pytest.MonkeyPatch) -> None:
    losses = [None] * n_losses
    call = LocalMethod.remote

    def lose_and_call(method: LocalMethod, *args: Any) -> Any:
        if method.name == "run" and losses:
            losses.pop()
            method.actor.concoord_kill(no_restart=True)
        return call(method, *args)

    monkeypatch.setattr(LocalMethod, "remote", lose_and_call)
    error = in_background(as_class(abs), [1]).exception(60)
    assert not losses
    assert error is None if n_losses == 3 else isinstance(error, concoord.ItemsFailed)


# What stays after a run.


@pytest.mark.parametrize("place", ["function", "item"])
def test_an_unnamed_object_lives_as_long_as_the_map_that_has_its_handle(
    place: str, ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    def exists() -> bool:
        gc.collect()
        concoord.Counter.options(name="other", get_if_exists=True).remote().increment()  # Reports dropped handles.
        return object_id in ensemble._clock.replicas[0].machine.objects.by_id

    seen = concoord.Counter.remote()
    object_id = seen.concoord_info().object_id
    if place == "function":
        with monkeypatch.context() as patch:  # A local ensemble would not pickle the function.
            patch.setattr(durable_maps, "stand_in", lambda: None)
            patch.setattr(durable_maps.map_workers, "count_cpus", lambda: 1)
            concoord.durable_map(partial(lambda counter, _: counter.increment(), seen), [1], name="map")
    else:
        concoord.durable_map(lambda counter: counter.increment(), [seen], name="map", key=lambda _: 1)
    assert seen.increment() == 2
    del seen
    assert exists()
    concoord.delete("map")
    until(lambda: not exists())


def is_dispatcher_needed() -> bool:
    return bool(read_summary(concoord.get("map").concoord_connection()).jobs)


@pytest.mark.parametrize("wrap", [lambda function: function, as_class])
def test_a_map_needs_its_dispatcher_only_while_items_run_or_await_a_retry(ensemble: LocalEnsemble, wrap: Any) -> None:
    has_begun = threading.Event()
    may_end = threading.Event()

    def fail(_item: int) -> None:
        has_begun.set()
        may_end.wait(60)
        raise ValueError

    outcome = in_background(wrap(fail), [1], retries=7)
    until(has_begun.is_set)
    assert is_dispatcher_needed()
    may_end.set()
    until(lambda: "0 running, 1 waiting" in text())
    assert is_dispatcher_needed()
    assert isinstance(hurried(ensemble, outcome).exception(), concoord.ItemsFailed)
    until(lambda: not is_dispatcher_needed())


def test_a_map_keeps_no_history_of_its_runs(ensemble: LocalEnsemble) -> None:
    for _ in range(2):
        concoord.durable_map(abs, [1], name="map")
    (replica,) = ensemble._clock.replicas
    (record,) = replica.machine.objects.by_id.values()
    assert (record.info.version, record.past_classes, record.migrations) == (2, (), None)


def test_maps_on_ray_share_a_class_only_if_their_functions_and_options_are_equal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def settings_id(table: list[int], num_cpus: int = 1) -> Any:
        task: Any = ray.remote(num_cpus=num_cpus)(lambda item: table[item])
        return durable_maps._settings_for(task, {}, None)[0]["settings_id"]

    monkeypatch.setattr(durable_maps, "stand_in", lambda: None)
    assert settings_id([1]) == settings_id([1])
    assert len({settings_id([1]), settings_id([2]), settings_id([1], num_cpus=2)}) == 3
