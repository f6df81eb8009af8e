"""Overload: calls wait or are refused, answered calls are not lost, and no member runs out of memory."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import Handle, MemberStatus
from tests.integration.conftest import INIT_TIMEOUT_S, MakeEnsemble
from tests.integration.drivers import Drivers
from tests.integration.members import await_all_alive, kill, leader
from tests.integration.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]

MIB = 1 << 20

SMALL: dict[str, Any] = {
    "max_queued_commands": 40,
    "max_parked_calls": 40,
    "max_calls_per_process": 100,
}


class DepotState:
    """Takes large values."""

    def __init__(self) -> None:
        self.taken = 0

    def take(self, what: bytes) -> int:
        self.taken += 1
        return len(what)

    @concoord.readonly
    def count(self) -> int:
        return self.taken


Depot = concoord.replicated(DepotState)


def members(name: str) -> list[MemberStatus]:
    status = await_all_alive(name)
    return [*status.replicas, *status.acceptors, *status.registries, *status.gateways]


def peak_bytes(member: MemberStatus) -> int:
    """Return the highest memory use of a member's process so far."""
    text = Path(f"/proc/{member.pid}/status").read_text()
    found = re.search(r"VmHWM:\s*(\d+) kB", text)
    assert found is not None
    return int(found[1]) << 10


def assert_no_restart(name: str, before: list[MemberStatus], peak_mib: int) -> None:
    """Check that no member was restarted, and that none used more than ``peak_mib`` of memory."""
    after = {(member.role, member.index): member for member in members(name)}
    for member in before:
        assert after[member.role, member.index].incarnation == member.incarnation
    if Path("/proc/self/status").exists():
        peaks = {f"{member.role}{member.index}": peak_bytes(member) // MIB for member in before}
        assert max(peaks.values()) < peak_mib, peaks


def ended(calls: list[Coroutine[Any, Any, Any]]) -> Counter[str]:
    """Await all calls at once, and count their outcomes."""

    async def main() -> list[Any]:
        return await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), 2 * PATIENCE_S)

    return Counter(type(each).__name__ if isinstance(each, BaseException) else "ok" for each in asyncio.run(main()))


@pytest.fixture(scope="module")
def small(cluster: str) -> Iterator[str]:
    """An ensemble with small limits."""
    yield concoord.init("overload-small", acceptors=3, replicas=2, timeout_s=INIT_TIMEOUT_S, **SMALL).name
    concoord.shutdown("overload-small")


FLOOD = """
import asyncio
from concurrent.futures import ThreadPoolExecutor

counter = concoord.get("flooded", ensemble=name)
print("ready")

async def main():
    await asyncio.gather(*(counter.increment.aio() for _ in range(calls)))

def by_ref(_):
    return len(ray.get([counter.increment.remote() for _ in range(calls // 20)]))

with ThreadPoolExecutor(6) as pool:
    direct = [pool.submit(counter.increment) for _ in range(calls // 10)]
    refs = pool.map(by_ref, range(2))
    asyncio.run(main())
    print(len([each.result() for each in direct]) + sum(refs) + calls)
"""


def test_callers_of_a_flooded_ensemble_wait_and_each_call_counts_once(small: str, drivers: Drivers) -> None:
    counter = concoord.Counter.options(name="flooded", ensemble=small).remote(0)
    counter.increment.remote()
    before = members(small)
    flooding = [drivers.start(FLOOD, name=small, calls=1500) for _ in range(3)]
    assert [driver.line() for driver in flooding] == ["ready"] * 3
    made = sum(int(driver.line(2 * PATIENCE_S)) for driver in flooding)
    assert made == 3 * (1500 + 150 + 150)
    until(lambda: counter.getvalue() == made + 1)
    assert_no_restart(small, before, 400)


def test_a_process_keeps_to_its_limit_of_concurrent_calls(small: str) -> None:
    counter = concoord.Counter.options(ensemble=small).remote(0)
    semaphore = concoord.Semaphore.options(ensemble=small).remote(0)
    bound = SMALL["max_calls_per_process"]
    # Calls that end soon are delayed: ``remote()`` returns when others have ended.
    assert len(ray.get([counter.increment.remote() for _ in range(5 * bound)], timeout=PATIENCE_S)) == 5 * bound
    # Calls that may wait are delayed too, until the ensemble has refused those beyond its own limit.
    parked = [semaphore.acquire.remote() for _ in range(2 * bound)]
    assert counter.increment() == ray.get(counter.getvalue.remote()) == 5 * bound + 1
    semaphore.release(len(parked))
    granted = 0
    for ref in parked:
        try:
            granted += ray.get(ref, timeout=PATIENCE_S)
        except concoord.Overloaded:
            continue
    assert granted == SMALL["max_parked_calls"]

    async def main() -> None:
        """Check that calls on an event loop are delayed too."""
        await asyncio.gather(*[counter.increment.remote() for _ in range(5 * bound)])
        assert await counter.getvalue.remote() == 10 * bound + 1

    asyncio.run(asyncio.wait_for(main(), PATIENCE_S))


@pytest.fixture(scope="module")
def depot(cluster: str) -> Iterator[Handle[Any]]:
    """An object in an ensemble with the default limits."""
    name = concoord.init("depot", acceptors=3, replicas=2, timeout_s=INIT_TIMEOUT_S).name
    made: Handle[Any] = Depot.options(name="depot", ensemble=name).remote()
    made.count.remote()
    yield made
    concoord.shutdown("depot")


def test_concurrent_calls_with_large_arguments_succeed_in_bounded_memory(depot: Handle[Any]) -> None:
    before = members("depot")
    taken = depot.count()
    large = b"x" * (50 * MIB)
    with ThreadPoolExecutor(2) as pool:
        refs = pool.submit(lambda: ray.get([depot.take.remote(large) for _ in range(2)], timeout=2 * PATIENCE_S))
        assert ended([depot.take.aio(large) for _ in range(4)]) == {"ok": 4}
        assert refs.result() == [50 * MIB] * 2
    assert depot.count() == taken + 6
    with pytest.raises(concoord.FrameTooLarge):
        depot.take(b"x" * (64 * MIB))
    assert_no_restart("depot", before, 1500)


#: tests/executor/state_machine/snapshots/test_snapshot.py measures the cost of 20,000 for the replicas.
PARKED = 5_000


@pytest.mark.timeout(600)
def test_thousands_of_parked_acquires_do_not_block_other_calls_and_are_all_granted(own_ensemble: MakeEnsemble) -> None:
    name = own_ensemble("many-parked", acceptors=1, replicas=2).name
    semaphore = concoord.Semaphore.options(ensemble=name).remote(0)
    counter = concoord.Counter.options(ensemble=name).remote()
    parked = [semaphore.acquire.remote() for _ in range(PARKED)]
    # The last one is parked once everything that this process submitted after it is answered.
    assert ray.get(counter.increment.remote(), timeout=120) == 1
    assert ray.wait(parked, timeout=0.1)[0] == []
    for n in range(2, 42, 2):
        assert counter.increment() == n
        assert ray.get(counter.increment.remote(), timeout=30) == n + 1
    semaphore.release(PARKED // 2)
    assert all(ray.get(parked[: PARKED // 2], timeout=120))
    assert ray.wait(parked[PARKED // 2 :], timeout=0)[0] == []
    kill(leader(await_all_alive(name)))
    semaphore.release(PARKED // 2)
    assert all(ray.get(parked, timeout=120))
    until(lambda: "count=0" in semaphore.describe())
