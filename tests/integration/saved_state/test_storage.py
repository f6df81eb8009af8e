"""With storage an ensemble survives the death of all processes, even of Ray: the same call to ``init`` restarts it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import concoord_ray as concoord
from concoord_ray.storage.disk.data_directories import is_locked
from tests.integration.conftest import MakeEnsemble
from tests.integration.drivers import Driver, Drivers
from tests.integration.members import await_full_strength
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600)]

_START = """
import os, signal, time
import ray
import concoord_ray as concoord
def say(*words):
    print("said:", *words, flush=True)
ray.init(address="local", num_cpus=2, include_dashboard=False, log_to_driver=False)
ensemble = concoord.init(storage={storage!r}, session_ttl_s=15.0, cancel_timeout_s=15.0)
"""
_KILL_EVERYTHING = """
for _ in range(30):  # On a busy machine a member may miss one status.
    status = concoord.status()
    pids = [member.pid for member in (*status.acceptors, *status.replicas, *status.registries, *status.gateways)]
    if all(pids):
        break
for pid in pids:
    os.kill(pid, signal.SIGKILL)
ray.shutdown()
say("dead")
"""


def said(driver: Driver) -> str:
    """Return the script's next line. Ray may print in between."""
    while not (line := driver.line()).startswith("said: "):
        pass
    return line.removeprefix("said: ")


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[[str], Driver]]:
    """Starts a script with a Ray cluster of its own, in which it starts an ensemble or finds it again."""
    with Drivers("") as drivers:
        yield lambda body: drivers.start(_START.format(storage=str(tmp_path)) + body, connect=False)


def test_an_ensemble_restarts_from_its_storage_after_all_processes_died(start: Callable[[str], Driver]) -> None:
    first = start(
        """
counter = concoord.Counter.options(name="counter").remote()
lock = concoord.Lock.options(name="lock").remote()
queue = concoord.Semaphore.options(name="queue").remote(0)
for _ in range(100):
    counter.increment()
token = lock.__enter__()
parked = queue.acquire.remote()
while not queue.inspect().waiting:
    time.sleep(0.05)
say(ensemble.id, token)
"""
        + _KILL_EVERYTHING,
    )
    ensemble_id, token = said(first).split()
    assert said(first) == "dead"
    first.finish()
    second = start(
        """
counter, lock, queue = (concoord.get(name) for name in ("counter", "lock", "queue"))
say(ensemble.id, counter.getvalue(), lock.locked())
queue.release()
time.sleep(0.2)
say(queue.acquire(blocking=False))  # The dead process that waits there still has a valid lease.
deadline_s = time.monotonic() + 60
while lock.locked() and time.monotonic() < deadline_s:
    time.sleep(0.2)
say(lock.__enter__(), counter.increment())
"""
        + _KILL_EVERYTHING,
    )
    assert said(second).split() == [ensemble_id, "100", "True"]
    assert said(second) == "False"
    later, count = said(second).split()
    assert int(later) > int(token)
    assert count == "101"
    assert said(second) == "dead"
    second.finish()


@pytest.mark.weekly
def test_an_acceptor_with_corrupt_data_is_replaced_without_data_loss(
    own_ensemble: MakeEnsemble, tmp_path: Path
) -> None:
    name = own_ensemble("corrupt", storage=str(tmp_path), replicas=1).name
    counter = concoord.Counter.options(name="counter", ensemble=name).remote()
    for _ in range(50):
        counter.increment()
    old = await_full_strength(name).acceptors[0]
    concoord.shutdown(name)
    (segment,) = tmp_path.glob(f"{name}/*/acceptor-0/votes-*")
    until(lambda: not is_locked(segment.parent))
    segment.write_bytes(segment.read_bytes().replace(b"increment", b"incremenu", 1))

    own_ensemble(name, storage=str(tmp_path))
    status = await_full_strength(name)
    assert concoord.get("counter", ensemble=name).increment() == 51
    assert status.epoch == 1
    assert status.acceptors[0].incarnation != old.incarnation
    assert len(list(tmp_path.glob(f"{name}/*/acceptor-0.corrupt-*"))) == 1


@pytest.mark.weekly
def test_a_second_script_names_the_first_and_leaves_its_data_alone(
    start: Callable[[str], Driver], tmp_path: Path
) -> None:
    backup = str(tmp_path / "backup")
    first = start(
        f"concoord.backup({backup!r}); say(concoord.Counter.options(name='n').remote().increment()); time.sleep(600)"
    )
    assert said(first) == "1"
    source = """
        import functools, ray, concoord_ray as concoord
        ray.init(address="local", num_cpus=2, include_dashboard=False, log_to_driver=False)
        for begin in (concoord.init, concoord.recover, functools.partial(concoord.recover, source=backup)):
            try:
                begin(storage=storage, timeout_s=3600)
            except concoord.ConfigurationError as error:
                print("said:", error)
        concoord.init(storage=storage)
        print("said:", concoord.get("n").getvalue())
    """
    with Drivers("") as drivers:
        second = drivers.start(source, connect=False, storage=str(tmp_path), backup=backup)
        for _ in range(3):
            refusal = said(second)
            assert f"under process {first.pid} " in refusal
            assert "ray start --head" in refusal
        first.kill()
        assert said(second) == "1"
        second.finish()
        assert "in case that is ending" in second.stderr()


@pytest.mark.weekly
def test_init_waits_for_the_nodes_with_the_data_if_only_the_head_is_up(
    start: Callable[[str], Driver], tmp_path: Path
) -> None:
    driver = start(
        f"""
from pathlib import Path
concoord.Counter.options(name="n").remote().increment()
concoord.shutdown()
storage = Path({str(tmp_path)!r})
on_workers = [path for path in storage.glob("default/*/*") if path.is_dir()]
for path in on_workers:
    path.rename(storage / path.name)
try:
    say(concoord.init(storage=storage, timeout_s=3))
except concoord.ConfigurationError as error:
    say(error)
for path in on_workers:
    (storage / path.name).rename(path)
concoord.init(storage=storage)
say(concoord.get("n").getvalue())
"""
    )
    assert "on the head node" in said(driver)
    assert said(driver) == "1"
    driver.finish()
