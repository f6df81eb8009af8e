"""The submitter, with a mock in place of Ray."""

from __future__ import annotations

import enum
import gc
import importlib
import sys
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import ray

from concoord_ray.on_ray.dispatcher.poison_calls import MAX_CRASHES, MAX_UNPRODUCTIVE_LOSSES, CrashCounts
from concoord_ray.on_ray.dispatcher.ref_store import RefStore
from concoord_ray.on_ray.dispatcher.submitter import Submitter
from concoord_ray.on_ray.ray_private import remote_functions
from concoord_ray.protocol.outgoing import CallSpec, DispatchRequest, DispatchRequests, RefResult, ResultKind, SentRef
from concoord_ray.runtime.pickling.values.values import encode
from tests.executor.outgoing.programs import echo, remote


class Rig:
    def __init__(self) -> None:
        self.ledger = mock.Mock()
        self.backend = mock.Mock(load_task=remote_functions.loads)
        self.ref = self.backend.submit.return_value = mock.Mock(spec=ray.ObjectRef)
        self.submitter = Submitter("", self.ledger, RefStore(), self.backend, lambda step: step(), 1 << 20)

    def run(self, code: bytes, arguments: bytes) -> Any:
        """Submit a call that nobody awaits, and run its function on the arguments that Ray would get."""
        call = CallSpec("task", b"task", arguments, [], [False], is_repeat=False, n_losses=0)
        self.submitter.execute(DispatchRequests([DispatchRequest(1, "call", 1, call, {}, None)], {b"task": code}))
        task, args, _, _ = self.backend.submit.call_args.args
        return remote_functions.parts_of(task)[0](*args)


def pickled_call(task: Any, argument: Any) -> tuple[bytes, bytes]:
    return remote_functions.dumps(task), encode(((argument,), {}, {}))


def run_of_a_script() -> tuple[bytes, bytes]:
    class Phase(enum.Enum):
        NEW = 1

    return pickled_call(remote(lambda phase: phase is Phase.NEW), Phase.NEW)


def test_an_argument_has_the_tasks_own_copy_of_a_class() -> None:
    first, second = run_of_a_script(), run_of_a_script()
    gc.collect()  # A dispatcher lacks the script's classes.
    rig = Rig()
    assert [rig.run(*call) for call in (first, second, first)] == [True] * 3


def test_an_argument_has_the_class_of_a_module_that_is_not_imported_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "late_rows.py").write_text("class Row: ...")
    monkeypatch.syspath_prepend(tmp_path)
    call = pickled_call(echo, importlib.import_module("late_rows").Row())
    sys.modules.pop("late_rows").Row.__name__ = "Forgotten"
    assert type(Rig().run(*call)) is importlib.import_module("late_rows").Row


def test_a_result_that_the_dispatcher_cannot_unpickle_stays_in_the_object_store() -> None:
    rig = Rig()
    outcome: Future[Any] = Future()
    outcome.set_exception(ray.exceptions.RaySystemError("No module named 'torch'"))
    stored = RefResult(ResultKind.STORED, b"", "key")
    rig.backend.fetch = lambda _, then: then(outcome)
    rig.backend.measure = lambda _, then: then(10)
    rig.backend.describe.return_value = SentRef("key", stored)
    rig.run(*pickled_call(echo, 1))
    rig.ledger.add_result.assert_called_once_with(1, "call", 0, stored)


def submit_lost(crashes: CrashCounts, max_retries: int = 1, **losses: int) -> Rig:
    rig = Rig()
    rig.backend.crashes = crashes
    code, arguments = pickled_call(echo.options(max_retries=max_retries), 1)
    call = CallSpec("task", b"task", arguments, [], [True], is_repeat=True, **losses)
    rig.submitter.execute(DispatchRequests([DispatchRequest(1, "call", 1, call, {}, None)], {b"task": code}))
    return rig


def test_a_lost_task_keeps_its_retries_and_fails_if_it_has_none_or_was_lost_too_often() -> None:
    rig = submit_lost(CrashCounts(), n_losses=50, n_fruitless_losses=MAX_UNPRODUCTIVE_LOSSES - 1)
    assert rig.backend.submit.call_args.args[3] == {}
    (error,) = submit_lost(CrashCounts(), max_retries=0, n_losses=1).backend.put.call_args.args
    assert type(error) is ray.exceptions.WorkerCrashedError
    (error,) = submit_lost(
        CrashCounts(), n_losses=50, n_fruitless_losses=MAX_UNPRODUCTIVE_LOSSES
    ).backend.put.call_args.args
    assert "in a row" in str(error)


def test_a_suspect_is_given_up_only_if_dispatchers_have_died_while_they_unpickled_it() -> None:
    saved: list[bytes | None] = [None]
    survived = None
    for _ in range(MAX_CRASHES):
        assert submit_lost(CrashCounts(saved[-1], saved.append), n_losses=2).backend.submit.called
        survived = saved.pop()  # The process dies before it takes its note back.
    assert submit_lost(CrashCounts(survived), n_losses=2).backend.submit.called
    assert "have crashed" in str(submit_lost(CrashCounts(saved[-1]), n_losses=2).backend.put.call_args.args[0])


def test_ray_has_taken_up_a_call_before_it_is_cancelled() -> None:
    rig = Rig()
    rig.run(*pickled_call(echo, 1))
    rig.backend.reset_mock()
    rig.submitter.execute(DispatchRequests([DispatchRequest(1, "call", 2, None, {}, {"force": False})], deleted=[1]))
    assert [name for name, *_ in rig.backend.mock_calls] == ["flush", "cancel", "cancel"]
