"""Methods that call Ray tasks, in a local ensemble."""

from __future__ import annotations

import asyncio
import runpy
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.cli.inspect import report_as_text
from concoord_ray.cli.ps import lock_table_as_text
from concoord_ray.errors import ResultTooLarge, UnreadableValue
from concoord_ray.executor.outgoing import outbox
from concoord_ray.on_ray.dispatcher import loop, ref_store
from concoord_ray.runtime.context import executing
from concoord_ray.runtime.pickling.class_versions.code_versions import required_packages
from concoord_ray.testing import LocalEnsemble, local
from tests.executor.outgoing import programs
from tests.executor.outgoing.programs import EXPECTED, Refused, await_file, echo, refuse, remote, zeros
from tests.integration.waiting import until

replicated: Any = concoord.replicated
Programs = replicated(type("Programs", (programs.Programs,), {}))
Runner = replicated(type("Runner", (programs.Runner,), {}))


@pytest.fixture
def ensemble() -> Iterator[LocalEnsemble]:
    with local(max_frame_bytes=4 << 20) as started:
        yield started


@pytest.mark.parametrize("restarts", [False, True])
def test_programs_do_as_in_an_actor(restarts: bool, tmp_path: Path) -> None:
    with local(restart_every_call=restarts):
        handle = Programs.remote(str(tmp_path))
        assert {name: ray.get(getattr(handle, name).remote(), timeout=60) for name in EXPECTED} == EXPECTED
        assert Runner.remote().wait_for_all(3) == [0, 1, 2]


def test_a_timer_calls_a_task_which_has_the_tests_variables_and_the_real_clock(ensemble: LocalEnsemble) -> None:
    times = []
    note = remote(lambda: times.append(time.time()))

    @replicated
    class Ticking:
        def __init__(self) -> None:
            concoord.call_later(1e6, note.remote)

    Ticking.options(name="ticking").remote()
    ensemble.advance(1e6)
    assert until(lambda: times)[0] < ensemble.now - 1e5


def test_self_arrives_as_a_handle_and_comes_back_as_one(ensemble: LocalEnsemble) -> None:
    runner = Runner.remote()
    assert runner.call_with_self(remote(lambda handle: (handle.keep([5]), handle)[1])) == runner
    assert runner.give() == 5


def test_a_method_passes_handles_on_to_a_task(ensemble: LocalEnsemble) -> None:
    counter, counters = concoord.Counter.remote(), concoord.Counter.options(name="counters").keyed(10)
    count = remote(lambda one, key, family: [each.increment() for each in (one, key, family["a"])])
    assert Runner.remote().call(count, counter, counters["a"], counters) == [1, 11, 12]


def test_a_ref_is_returned_and_stored(ensemble: LocalEnsemble) -> None:
    runner = Runner.remote()
    ref = runner.start(echo, 3)
    assert ray.get(ref, timeout=60) == 3
    assert [runner.keep([ref]), runner.keep([ref])] == [True, True]
    queue: Any = concoord.Queue.remote()
    queue.put({"batch": ref})
    ensemble.restart()
    assert (queue.get(), runner.give(), runner.finish()) == ({"batch": ref}, ref, 3)


def test_a_ref_that_has_come_back_cancels_its_call(ensemble: LocalEnsemble, tmp_path: Path) -> None:
    @replicated
    class Cancelling(programs.Runner):
        def cancel(self, refs: list[Any]) -> None:
            ray.cancel(*refs)

    runner, other = (Cancelling.remote() for _ in range(2))
    ref = runner.start(await_file, str(tmp_path / "open"))
    with pytest.raises(TypeError, match="only its own calls"):
        other.cancel([ref])
    runner.cancel([ref])
    with pytest.raises(ray.exceptions.TaskCancelledError):
        ray.get(runner.finish.remote(), timeout=60)
    (tmp_path / "open").touch()


def test_the_caller_gets_the_tasks_own_exception(ensemble: LocalEnsemble) -> None:
    with pytest.raises(Refused, match="in refuse"):
        ray.get(Runner.remote().call.remote(refuse, 1), timeout=60)


def test_only_the_error_of_a_dropped_ref_is_reported(ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ref_store, "GRACE_S", 0.0)
    monkeypatch.setattr(loop, "_SCAN_S", 0.0)
    runner = Runner.options(name="runner").remote()
    runner.start(refuse, 1)
    runner.drop(refuse, 2)
    failure = until(lambda: concoord.inspect("runner").timer_failure)
    assert (failure.count, "Refused: 2" in failure.traceback) == (1, True)


class Fragile:
    def __reduce__(self) -> Any:
        return _load_outside_of_replicas, ()


def _load_outside_of_replicas() -> Any:
    return __import__("missing_library") if executing() else Fragile()


@pytest.mark.parametrize("is_stored_first", [False, True])
def test_a_result_that_is_too_large_to_await_stays_in_its_ref(ensemble: LocalEnsemble, is_stored_first: bool) -> None:
    @replicated
    class Measuring:
        async def measure(self, is_stored_first: bool) -> Any:
            ref = zeros.remote(3 << 20)
            if is_stored_first:
                await programs.length.remote(ref)
            for _ in range(2):
                try:
                    return await ref
                except ResultTooLarge:
                    pass
            return await programs.length.remote(ref)

    assert Measuring.remote().measure(is_stored_first) == 3 << 20


def test_a_bad_result_is_an_error_at_its_await(ensemble: LocalEnsemble) -> None:
    runner = Runner.remote()
    with pytest.raises(concoord.OutcomeUnknown, match=ResultTooLarge.__name__) as caught:
        runner.call(zeros, 3 << 20)
    assert "without awaiting" in str(caught.value.__cause__)
    with pytest.raises(UnreadableValue, match="missing_library"):
        runner.call(remote(lambda: [Fragile()]))
    with pytest.raises(UnreadableValue, match="cannot pickle"):
        runner.call(remote(lambda: [threading.Lock()]))
    assert runner.call(echo, 1) == 1


def _version(answer: int, gate: Any) -> Any:
    @remote
    def work() -> Any:
        assert pytest.__version__
        return gate(60) and answer

    @replicated
    class Versioned:
        async def run(self) -> Any:
            return await work.remote(), await work.remote()

    return Versioned


def test_an_upgrade_replaces_the_task_for_later_calls(ensemble: LocalEnsemble) -> None:
    gate = threading.Event()
    first = _version(1, gate.wait)
    assert "pytest" not in required_packages(first)
    handle = first.options(name="versioned").remote()
    ref = handle.run.remote()
    until(lambda: concoord.ps().outgoing[0].state == "submitted")
    ensemble.restart()
    for text in (lock_table_as_text(concoord.ps()), report_as_text(concoord.inspect("versioned"))):
        assert "calls work  submitted, 0.0 s old  attempt 1  test_local.py:" in text
    concoord.upgrade(handle, _version(2, gate.wait), migrate=lambda _: None)
    gate.set()
    assert ray.get([ref, handle.run.remote()], timeout=60) == [(1, 1), (2, 2)]  # A frame keeps its closure.


_SCRIPT = """
import asyncio, ray, concoord_ray as concoord
from tests.executor.outgoing.programs import await_file

@ray.remote
def version():
    return {0}

@concoord.replicated
class Job:
    def __init__(self, path):
        self.ref = await_file.remote(path)
        self.tasks = [asyncio.create_task(self.unchanged()), asyncio.create_task(self.changed())]
    async def unchanged(self):
        return await self.ref, await version.remote()
    async def changed(self):
        return await self.ref, {0}, await version.remote()
    async def result(self):
        return await asyncio.gather(*self.tasks)
"""


@pytest.mark.filterwarnings("ignore:.*older code")
def test_an_unchanged_job_gets_the_upgraded_task_and_keeps_its_refs(ensemble: LocalEnsemble, tmp_path: Path) -> None:
    def load(version: int) -> Any:
        (file := tmp_path / f"job{version}.py").write_text(_SCRIPT.format(version))
        return runpy.run_path(str(file), run_name="__main__")

    job = load(1)["Job"].options(name="job").remote(str(tmp_path / "open"))
    new = load(2)
    concoord.upgrade(job, new["Job"], check=False)  # The edited task keeps its old code.
    (tmp_path / "open").touch()
    assert ray.get(job.result.remote(), timeout=60) == [("opened", 2), ("opened", 1, 1)]


def test_keys_make_calls_and_a_failed_constructor_makes_none(ensemble: LocalEnsemble) -> None:
    seen: list[int] = []
    note = remote(lambda *numbers: seen.extend(numbers))

    class Starting:
        def __init__(self, number: int) -> None:
            self.ref = note.remote(number)
            self.share = 1 / number

        async def finish(self) -> None:
            await self.ref

    starting = replicated(Starting)
    with pytest.raises(ZeroDivisionError):
        starting.options(name="failed").remote(0)
    family = starting.options(name="family").keyed(1)
    ray.get([family[key].finish.remote() for key in "ab"], timeout=60)
    assert seen == [1, 1]


def test_an_idle_key_stays_while_its_call_runs(
    ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(loop.Dispatcher, "is_busy", False)  # Otherwise ``advance`` waits for the call.
    family = Runner.options(name="idle", idle_ttl=10).keyed()
    family["a"].start(await_file, str(tmp_path / "gate"))
    ensemble.advance(30)
    (tmp_path / "gate").touch()
    assert ray.get(family["a"].finish.remote(), timeout=60) == "opened"
    ensemble.advance(30)
    assert "a" not in family


def test_the_pending_refs_of_a_wait_can_be_cancelled(ensemble: LocalEnsemble, tmp_path: Path) -> None:
    class Racing:
        async def race(self, gate: str) -> Any:
            ref = await_file.remote(gate)
            _, (pending,) = await asyncio.wait([ref, echo.remote(1)], return_when=asyncio.FIRST_COMPLETED)
            programs.touch.remote(gate)
            return pending.cancel(), await ref, pending.cancelled()

    assert ray.get(replicated(Racing).remote().race.remote(str(tmp_path / "gate")), timeout=60) == (
        True,
        "opened",
        True,
    )


def test_an_objects_calls_are_bounded(ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(outbox, "MAX_CALLS", 1)
    runner = Runner.remote()
    runner.start(await_file, str(tmp_path / "open"))
    with pytest.raises(concoord.OutcomeUnknown, match="Overloaded") as caught:
        runner.drop(echo, 1)
    assert "Semaphore" in str(caught.value.__cause__)
    (tmp_path / "open").touch()
    assert (runner.finish(), runner.call(echo, 2)) == ("opened", 2)


@pytest.mark.parametrize(
    ("method", "advice"),
    [
        (lambda _: ray.get(echo.remote(1)), "await ref"),
        (lambda _: ray.wait([echo.remote(1)]), "asyncio.wait"),
        (lambda _: asyncio.to_thread(print), "await task.remote"),
        (lambda _: ray.get_actor("name"), r"concoord.get\(name\).*await task.remote"),
        (lambda _: ray.get_runtime_context().current_actor, "current_actor, write self"),
        (lambda self: self.method.remote(), "Call it directly"),
    ],
)
def test_the_decorator_says_what_to_write_instead(method: Any, advice: str) -> None:
    with pytest.raises(concoord.NotDeterministic, match=advice):
        replicated(type("Wrong", (), {"method": method}))


def test_what_the_decorator_cannot_see_is_refused_at_the_call(ensemble: LocalEnsemble) -> None:
    @replicated
    class Hidden:
        def use_ray(self, name: str) -> None:
            getattr(ray, name)([])

        def count(self, counter: Any) -> None:
            counter.increment()

        @concoord.readonly
        def read(self) -> None:
            echo.remote(1)

    hidden = Hidden.remote()
    with pytest.raises(TypeError, match="await ref"):
        hidden.use_ray("get")
    with pytest.raises(TypeError, match="in a task"):
        hidden.use_ray("init")
    with pytest.raises(TypeError, match=r"increment\.remote\("):
        hidden.count(concoord.Counter.remote())
    with pytest.raises(TypeError, match="@readonly method cannot call Ray"):
        hidden.read()
    with pytest.raises(TypeError, match="Return a list"):
        Runner.remote().call(remote(lambda: (yield)))
