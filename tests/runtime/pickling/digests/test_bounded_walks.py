"""Every walk over a user's values takes time in proportion to their number, whatever their shape.

The work is counted in calls of Python functions and in memory, so that a busy machine makes no difference.
"""

from __future__ import annotations

import contextlib
import sys
import tracemalloc
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import pytest

from concoord_ray.executor.creation.constructor_arguments import argument_texts
from concoord_ray.executor.state_machine.inspection.state_preview import preview, short_repr
from concoord_ray.runtime import brief_repr
from concoord_ray.runtime.hash_numbers import rehash_keys
from concoord_ray.runtime.pickling.class_versions.code_digests import digest
from concoord_ray.runtime.pickling.digests import fingerprints, result_digests, state_digests
from concoord_ray.runtime.pickling.paths import path_to
from concoord_ray.runtime.pickling.state.probe_pickling import fault_of
from concoord_ray.runtime.pickling.user_code import code_parts
from concoord_ray.runtime.pickling.values.exceptions import encode_exception
from tests.executor.state_machine.log import Log, error, upgrading

_MOST_CALLS = 600_000
_MOST_BYTES = 20 << 20


@dataclass(eq=False)
class Task:
    name: Any
    after: Any


def layers(make: Callable[[int, Any], Any] = Task) -> Any:
    stage: list[Any] = []
    for _ in range(12):
        stage = [make(number, stage) for number in range(8)]
    return stage


def clique() -> Any:
    tasks = [Task(number, None) for number in range(20)]
    for task in tasks:
        task.after = set(tasks)
    return tasks


def clique_of_lists() -> Any:
    lists: list[Any] = [[] for _ in range(50)]
    for one in lists:
        one.extend(lists)
    return lists


def chain() -> Any:
    last = None
    for number in range(1500):
        last = Task(number, last)
    return last


def sharing(large: Any) -> Any:
    return [Task(number, large) for number in range(1000)]


def family() -> Any:
    parent = Task("parent", [])
    parent.after += (Task(number, parent) for number in range(100))
    return parent


def layers_above(last: Any) -> Any:
    return layers(lambda number, stage: Task(number, stage or last))


SHAPES: dict[str, Callable[[], Any]] = {
    "layers": layers,
    "layers of lists": lambda: layers(lambda _, stage: stage.copy()),
    "layers above a cycle": lambda: layers_above(family()),
    "clique": clique,
    "clique of lists": clique_of_lists,
    "chain": chain,
    "shared text": lambda: sharing("x" * 100_000),
    "shared list": lambda: sharing(list(range(2000))),
    "repeated text": lambda: [b"x" * 100_000] * 2000,
    "repeated row": lambda: [(0.5,) * 2000] * 2000,
    "shared row of texts": lambda: sharing(["x" * 900] * 100),
    "text in sets": lambda: [{text} for text in ["x" * 100_000] * 1000],
}


class Holder:
    def __init__(self, value: Any = None) -> None:
        self.value = value


def fingerprint(value: Any) -> None:
    with contextlib.suppress(fingerprints.NoFingerprint):
        fingerprints.fingerprint(value, lambda _: None)


def in_exception(value: Any) -> None:
    error = ValueError()
    vars(error)["value"] = [sys._getframe(), value]
    encode_exception(error)


WALKS: dict[str, Callable[[Any], object]] = {
    "examination": state_digests.digest_graph,
    "sample": lambda value: state_digests.Sampler(0).digest_of_state(value, 1000),
    "result": lambda value: result_digests.ResultHasher(0, ()).hashed(value),
    # These digests are stored, so they go on reading a long text in a set whole, at most once per unit of the budget.
    "variable": lambda value: digest(value, budget=100, seed=0),
    "names of variables": lambda value: code_parts.Parts([type("Shop", (), {"TABLE": value})]),
    "fingerprint": fingerprint,
    "fields of a model": lambda value: fingerprints._as_in_json(value, {}),
    "constructor": lambda value: argument_texts(Holder, (value,), {}, lambda _: None),
    "inspect": lambda value: (short_repr(Holder(value)), short_repr(Task(0, value)), preview(Holder(value), 10)),
    "exception": in_exception,
    "keys after a read": lambda value: rehash_keys([value]),
    "path": lambda value: path_to(value, ...),
    "trial pickle": lambda value: fault_of(value, {}),
}


def check_work(walk: Callable[[], object]) -> None:
    n_calls = 0

    def count(*_: object) -> None:
        nonlocal n_calls
        n_calls += 1
        assert n_calls < _MOST_CALLS

    tracer = sys.gettrace()
    tracemalloc.start()
    sys.settrace(count)
    try:
        walk()
    finally:
        sys.settrace(tracer)
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert n_calls < _MOST_CALLS
    assert peak_bytes < _MOST_BYTES


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("walk", WALKS)
def test_a_walk_does_little_work(monkeypatch: pytest.MonkeyPatch, walk: str, shape: str) -> None:
    monkeypatch.setattr(fingerprints, "_MAX_REPEATS", 500)
    monkeypatch.setattr(code_parts, "_MAX_REPEATED_ITEMS", 500)
    monkeypatch.setattr(brief_repr, "_MAX_PARTS", 500)
    value = SHAPES[shape]()
    check_work(lambda: WALKS[walk](value))


def test_a_value_that_grows_while_it_is_read_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    class Endless:
        def __getstate__(self) -> Any:
            return [Endless() for _ in range(9)]

    monkeypatch.setattr(state_digests, "_MAX_WORK", 1000)
    monkeypatch.setattr(result_digests, "_MAX_WORK", 1000)
    assert state_digests.digest_graph(Endless()) is None
    check_work(lambda: WALKS["result"](Endless()))


def test_arguments_with_a_text_that_thousands_share_are_told_apart() -> None:
    first, same, other = (fingerprints.fingerprint(["x" * 9999 + end] * 2000, lambda _: None) for end in "aab")
    assert first == same != other


@pytest.mark.parametrize("shape", ["layers", "layers above a cycle", "shared list", "repeated row"])
def test_a_fingerprint_reads_no_shared_value_twice(monkeypatch: pytest.MonkeyPatch, shape: str) -> None:
    monkeypatch.setattr(fingerprints, "_MAX_REPEATS", 0)
    assert fingerprints.fingerprint(SHAPES[shape](), lambda _: None)


def test_a_cycle_that_is_entered_at_another_place_is_read_anew() -> None:
    def hashed(first: Any, second: Any) -> bytes:
        return fingerprints.fingerprint([first, second.after[0], first], lambda _: None)

    shared = family()
    assert hashed(shared, shared) == hashed(family(), family())


def test_a_sweep_reads_once_what_many_cached_results_share() -> None:
    class View(Holder):
        @cached_property
        def cached(self) -> Any:
            return [self.value] if self.value else (each for each in "a")

    class Views:
        def fill(self) -> None:
            rows = [Holder() for _ in range(500)]
            self.views = [*(View(rows) for _ in range(500)), View()]
            assert all(view.cached for view in self.views)

    client = Log().open()
    client.call(client.create(Views), "fill")
    check_work(client.log.machines[0].snapshot)


def test_an_upgrade_is_refused_for_a_variable_with_countless_paths() -> None:
    class Planner:
        plan: Any = None

        def swap(self, plan: Any) -> int:
            former, type(self).plan = type(self).plan, plan
            return len(former or ())

    client = Log().open()
    client.call(planner := client.create(Planner), "swap", layers())
    Planner.added = lambda _: None
    assert "would start anew" in str(error(client.ask(upgrading(planner, Planner))))
    assert client.call(planner, "swap", None) == 8
