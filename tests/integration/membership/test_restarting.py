"""A restart replaces the members, and callers notice only a pause, whether it succeeds or fails."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.api.operations import restart_members
from concoord_ray.on_ray.cluster import members, named_actors
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from tests.integration.conftest import MakeEnsemble
from tests.integration.drivers import Driver
from tests.integration.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(900)]

NAME = "restarted"
SWITCH = restart_members._switch


def named(cls: Any, name: str) -> Any:
    return cls.options(name=name, ensemble=NAME, get_if_exists=True).remote()


def current_plan() -> Plan:
    plan = gcs.find_plan(NAME)
    assert plan is not None
    return plan


@contextlib.contextmanager
def noticing_nothing() -> Iterator[None]:
    """Run the block inside a lock, beside a counter under load, a waiter, a parked ref and a watch."""
    counter, lock = named(concoord.Counter, "count"), named(concoord.Lock, "lock")
    queue, values = named(concoord.Queue, "queue"), named(concoord.Map, "values")
    first, is_over, watch = counter.getvalue() + 1, threading.Event(), values.watch(timeout=PATIENCE_S)

    def count() -> list[int]:
        return [counter.increment() for _ in itertools.takewhile(lambda _: not is_over.wait(0.02), itertools.count())]

    with ThreadPoolExecutor() as threads:
        try:
            with lock as token:
                counting, parked, lost = threads.submit(count), queue.get.remote(), lock.lost.remote()
                waiter = threads.submit(lambda: (lock.acquire(timeout=900), lock.release()))
                until(lambda: lock.inspect().waiting and queue.inspect().waiting)
                yield
                assert [each.token for each in lock.inspect().holders] == [token]
        finally:
            is_over.set()
    queue.put("item")
    values["key"] = "value"
    assert (ray.get([parked, lost], timeout=PATIENCE_S), waiter.result()[0]) == (["item", False], True)
    assert next(watch).key == "key"
    assert counting.result() == list(range(first, counter.getvalue() + 1))
    assert gcs.find_secondary(NAME) is None
    assert all(map(current_plan().has_actor, named_actors.all_names(NAME)))


def test_settings_the_environment_and_the_secret_change(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    ensemble = own_ensemble(NAME, acceptors=1, replicas=2, max_idempotency_keys=1, max_frame_bytes=1 << 20)
    old, counter = current_plan(), named(concoord.Counter, "keys")
    counter.increment.options(idempotency_key="first")()
    with noticing_nothing():
        settings: dict[str, Any] = {"max_idempotency_keys": 9, "max_frame_bytes": 4 << 20, "storage": tmp_path}
        assert concoord.restart(NAME, new_secret=True, **settings).config.replicas == 2
        assert current_plan().secret != old.secret
    assert [counter.increment.options(idempotency_key=key)() for key in ("first", "second")] == [1, 2]
    named(concoord.Map, "large")["key"] = bytes(2 << 20)
    assert len(named(concoord.Map, "large")["key"]) == 2 << 20

    with noticing_nothing():
        concoord.restart(NAME, replicas=1)
    assert [each.name for each in (tmp_path / NAME).iterdir()] == [current_plan().data_name]
    ensemble.shutdown()
    assert concoord.init(NAME, storage=tmp_path, timeout_s=PATIENCE_S).config.max_idempotency_keys == 9
    assert named(concoord.Counter, "keys").getvalue() == 2


def test_a_library_comes_and_cannot_go(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    class User:
        def use(self) -> int:
            import one_more_library

            self.thing = one_more_library.Thing()
            return 1

    (installed := tmp_path / "site-packages").mkdir()  # Other code is stored with the objects that use it.
    (installed / "one_more_library.py").write_text("class Thing: ...")
    own_ensemble(NAME, acceptors=1, replicas=1, archive=(tmp_path / "archive").as_uri())
    with noticing_nothing():
        with pytest.raises(concoord.ConfigurationError, match=r"(?s)has its old members.*misspelt"):
            concoord.restart(NAME, runtime_env={"py_modules": [(tmp_path / "misspelt.zip").as_uri()]})
        concoord.restart(NAME, new_secret=True, runtime_env={"env_vars": {"PYTHONPATH": str(installed)}})
        user, plan = named(concoord.replicated(User), "user"), current_plan()
        assert user.use() == 1
        with pytest.raises(concoord.ConfigurationError, match=r"has its old members.*cannot load.*one_more_library"):
            concoord.restart(NAME, runtime_env={})
        assert (user.use(), current_plan()) == (1, plan)
        with pytest.raises(concoord.ConfigurationError, match="neither change archive"):
            concoord.restart(NAME, archive="")
    concoord.flush(NAME)


def test_a_restart_refuses_to_lose_an_object_that_is_only_in_memory(own_ensemble: MakeEnsemble) -> None:
    class Spoilable:
        def __init__(self) -> None:
            self.history = [False]

        def set_spoiled(self, *, is_spoiled: bool) -> list[bool]:
            self.history.append(is_spoiled)
            return self.history

        def __getstate__(self) -> dict[str, Any]:
            if self.history[-1]:
                raise ValueError("spoiled")
            return vars(self)

    own_ensemble(NAME, acceptors=1, replicas=1)
    kept = named(concoord.replicated(Spoilable), "kept")
    kept.set_spoiled(is_spoiled=True)
    with pytest.raises(concoord.ConfigurationError, match=r"has its old members.*would lose all data.*'kept'"):
        concoord.restart(NAME)

    def repair() -> Any:
        with contextlib.suppress(concoord.Quarantined):  # A snapshot may come between the two calls.
            return concoord.resume(kept).set_spoiled(is_spoiled=False)

    until(repair)
    concoord.restart(NAME)
    assert until(repair) == [False, True, False, False]


def test_a_second_restart_waits_for_the_first(own_ensemble: MakeEnsemble) -> None:
    own_ensemble(NAME, acceptors=1, replicas=1)
    counter = named(concoord.Counter, "count")
    counter.increment()
    with ThreadPoolExecutor() as threads:
        first = threads.submit(concoord.restart, NAME, max_objects=777)
        until(lambda: first.done() or gcs.find_secondary(NAME), interval_s=0.01)
        concoord.restart(NAME, max_sessions=888)
        first.result()
    config = current_plan().config
    assert (config.max_objects, config.max_sessions, counter.increment()) == (777, 888, 2)


def switch_and_die(*arguments: Any) -> None:
    """End the reconciler when the old members have stopped serving, and the new ones have no state yet."""
    with mock.patch.object(members, "build", side_effect=lambda *_: os._exit(1)):
        SWITCH(*arguments)


def test_a_restart_survives_the_deaths_of_those_who_do_it(own_ensemble: MakeEnsemble, cluster: str) -> None:
    def kill_command_when(is_time: Any) -> None:
        arguments = "restart", "--ensemble", NAME, "--address", cluster, "--method-timeout-s", "40"
        with contextlib.closing(Driver("-m", "concoord_ray", *arguments)) as command:
            until(is_time, interval_s=0.01)
            os.kill(command.pid, signal.SIGKILL)

    # Nobody tells callers to wait while Ray restarts the reconciler.
    own_ensemble(NAME, acceptors=1, replicas=1, session_ttl_s=PATIENCE_S, quorum_timeout_s=PATIENCE_S)
    old = current_plan()
    with noticing_nothing():
        dying = mock.patch.object(restart_members, "_switch", switch_and_die)
        with dying, pytest.raises(concoord.ConfigurationError, match="has its old members"):
            concoord.restart(NAME, new_secret=True)
        assert current_plan() == old

        kill_command_when(lambda: (run := gcs.find_secondary(NAME)) and named_actors.running_members(run.plan))
        until(lambda: any(f"concoord restart --ensemble {NAME}" in note for note in concoord.status(NAME).notes))
        kill_command_when(lambda: current_plan() != old)
        until(
            lambda: (
                gcs.find_secondary(NAME) is None and all(map(current_plan().has_actor, named_actors.all_names(NAME)))
            )
        )
    assert current_plan().config.method_timeout_s == 40
