"""On real Ray, with the fixtures that users get: ported actors, and watches and rate limits across failovers."""

from __future__ import annotations

import importlib
import itertools
import os
import sys
import time
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.on_ray.cluster.records.gcs import plan_names
from concoord_ray.testing import Faults
from tests.integration.drivers import Drivers
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("cluster")]


@concoord.replicated
class Shelf(concoord.Typed):
    def __len__(self) -> int:
        return 3

    def __getitem__(self, key: str) -> str:
        return key * 2

    async def __call__(self, n: int) -> int:
        return -n


@pytest.mark.weekly
def test_operators_have_refs(concoord_ensemble: concoord.Ensemble) -> None:
    shelf: Any = Shelf.remote()
    refs = [shelf.__len__.remote(), shelf.__getitem__.options(num_returns=1).remote("a"), shelf.__call__.remote(1)]
    assert ray.get(refs, timeout=60) == [len(shelf), shelf["a"], shelf(1)] == [3, "aa", -1]


@pytest.mark.weekly
def test_the_handle_of_a_module_reaches_a_new_object_in_the_test(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "visited.py").write_text(
        "import concoord_ray\nvisits = concoord_ray.Counter.options(name='v').remote()"
    )
    monkeypatch.syspath_prepend(tmp_path)
    with concoord.testing.local():
        visits = importlib.import_module("visited").visits
        visits.increment()
    request.addfinalizer(lambda: sys.modules.pop("visited"))
    request.getfixturevalue("concoord_ensemble")
    assert ray.get(ray.remote(lambda counter: counter.increment()).remote(visits), timeout=60) == 1
    assert concoord.get("v") == visits


@pytest.mark.weekly
def test_namespaces_separate_names(concoord_ensemble: concoord.Ensemble) -> None:
    for value, namespace in enumerate((None, "a", "b")):
        concoord.Counter.options(name="hits", namespace=namespace).remote(value)
    assert concoord.get("hits", concoord.Counter, namespace="b").getvalue() == 2
    concoord.delete("hits", namespace="b")
    assert (concoord.list_objects(), concoord.list_objects(namespace="a")) == (["hits", "a/hits"], ["hits"])
    with pytest.raises(TypeError, match="is a Counter, not a Map"):
        concoord.get("hits", concoord.Map[str, int])


def test_a_detached_object_outlives_its_creator(concoord_ensemble: concoord.Ensemble, drivers: Drivers) -> None:
    drivers.run("concoord.Counter.options(lifetime='detached').remote(), concoord.Counter.remote()")
    until(lambda: concoord.ps().n_objects < 2)
    assert concoord.ps().n_objects == 1


@pytest.mark.weekly
def test_a_watch_and_a_rate_limit_hold_across_failovers(concoord_faults: Faults) -> None:
    def write(limiter: concoord.RateLimiter, stop: concoord.Event) -> int:
        count = concoord.get("count", concoord.AtomicLong)
        while limiter.acquire() and not stop.is_set():
            count.increment_and_get()
        return count.get_and_set(0)

    began_s = time.monotonic()
    changes, stop = concoord.AtomicLong.options(name="count").remote().watch(timeout=60), concoord.Event.remote()
    written = ray.remote(write).remote(concoord.RateLimiter.remote(rate=20), stop)
    seen: list[Any] = []
    for kill in (concoord_faults.kill_leader, concoord_faults.kill_acceptor, concoord_faults.kill_leader):
        kill()
        seen += (change.value for change in itertools.islice(changes, 30))
    stop.set()
    seen += itertools.takewhile(bool, (change.value for change in changes))
    assert seen == list(range(1, ray.get(written, timeout=60) + 1))
    assert len(seen) <= 1 + 20 * (time.monotonic() - began_s)


@pytest.mark.weekly
def test_an_expired_session_loses_its_lock(concoord_faults: Faults) -> None:
    lock = concoord.Lock.remote()
    with pytest.raises(concoord.SessionExpired), lock:
        concoord_faults.expire_session()
    assert not lock.locked()


USERS_TESTS = """
import pytest, ray
import concoord_ray as concoord

@pytest.fixture
def own_ray():
    ray.init()  # Joins the cluster that has an ensemble already.
    yield
    ray.shutdown()

def use():
    assert concoord.ps().n_objects == 0
    concoord.Lock.options(lifetime="detached").remote().acquire()
    concoord.Counter.options(name="precious").remote()
    assert ray.get(ray.remote(lambda: concoord.get("precious").increment()).remote()) == 1

def test_first(concoord_ensemble): use()
def test_after_a_test(concoord_ensemble): use()
def test_ray_starts_later(concoord_ensemble, own_ray): use()
def test_ray_starts_earlier(own_ray, concoord_ensemble): use()
def test_without_the_fixture(own_ray): assert concoord.get("precious").getvalue() == 7
"""


@pytest.mark.timeout(600)
@pytest.mark.weekly
def test_the_fixture_leaves_other_ensembles_alone(
    ensemble: concoord.Ensemble, drivers: Drivers, tmp_path: Path
) -> None:
    precious, before = concoord.Counter.options(name="precious").remote(7), plan_names()
    (tmp_path / "test_user.py").write_text(USERS_TESTS)
    assert "5 passed" in drivers.process("-m", "pytest", "-n", "2", cwd=tmp_path).finish(280)[-1]
    assert (precious.getvalue(), plan_names()) == (7, before)
    concoord.delete(precious)


def test_a_call_with_a_key_counts_once_though_its_task_and_the_leader_die(concoord_faults: Faults) -> None:
    @ray.remote(max_retries=1)
    def pay(totals: Any, runs: concoord.Counter) -> Any:
        update = totals.setdefault.options(idempotency_key="order-17")
        stored = ray.get(update.remote("tags", ray.put(set("abcdef"))))
        total = runs.increment.options(idempotency_key="order-17")(100)
        if runs.increment() == 101:
            os._exit(1)
        return stored, total

    totals, runs = concoord.Map[str, Any].remote(), concoord.Counter.remote()
    assert ray.get(pay.remote(totals, runs), timeout=120) == (set("abcdef"), 100)
    concoord_faults.kill_leader()
    assert runs.increment.options(idempotency_key="order-17")(100) == 100
    assert runs.getvalue() == 102
