"""``python -m tests.bench.limits [PART ...]``: the figures of docs/limits.md. Linux only; five to ten minutes."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import secrets
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, cast

import ray
import uvloop

import concoord_ray as concoord
from concoord_ray.client.calls import unpack
from concoord_ray.client.client_thread import Hints
from concoord_ray.client.leader_connection import LeaderConnection
from concoord_ray.client.request_retries import CallOutcome
from concoord_ray.client.session import ClientSession
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster import named_actors
from concoord_ray.protocol.client_messages import LeaseRenewed, Request
from concoord_ray.protocol.commands import Call
from concoord_ray.testing import Faults
from tests.integration.machines import with_descendants
from tests.integration.waiting import until

_MEASURE_S = 3.0


def _read_proc(pid: int, name: str) -> Iterator[str]:
    for each in with_descendants(pid):
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):  # An executor's standby lives for a second.
            yield Path(f"/proc/{each}/{name}").read_text()


def _cpu_s(pids: Iterable[int | None], which: slice = slice(None)) -> float:
    """Return the CPU time of processes and their children. ``which`` picks among a process and then its children."""
    stats = [stat for pid in pids if pid for stat in list(_read_proc(pid, "stat"))[which]]
    return sum(int(field) for stat in stats for field in stat.rpartition(")")[2].split()[11:15]) / 100


def _load(pids: list[int | None]) -> str:
    before_s = _cpu_s(pids)
    time.sleep(2 * _MEASURE_S)
    return f"{(_cpu_s(pids) - before_s) / (2 * _MEASURE_S):.1%} of a core"


def _leader() -> int:
    leader = Faults(concoord.init()).wait_ready().leader
    assert leader is not None
    return leader.pid or sys.exit("the leader has no pid")


def _memory_mb(pid: int) -> int:
    """Return the memory of a process and its children, with shared pages counted once."""
    return sum(int(text.partition("Pss:")[2].split()[0]) for text in _read_proc(pid, "smaps_rollup")) // 1000


def _failover(counter: concoord.Counter) -> str:
    os.kill(_leader(), signal.SIGKILL)
    began_s = time.monotonic()
    counter.increment()
    answered_s = time.monotonic()
    _leader()
    return f"failover {answered_s - began_s:.2f} s, full strength after {time.monotonic() - began_s:.1f} s"


def _per_second(call: Callable[[], object]) -> int:
    began_s, count = time.monotonic(), 0
    while time.monotonic() < began_s + _MEASURE_S:
        call()
        count += 1
    return round(count / (time.monotonic() - began_s))


def _concurrently(call: Callable[[int], Awaitable[object]], numbers: range, at_once: int = 100) -> int:
    """Make a call for each number, and return the calls a second."""
    left, began_s = iter(numbers), time.monotonic()

    async def work() -> None:
        for number in left:
            await call(number)

    async def everything() -> None:
        await asyncio.gather(*(work() for _ in range(at_once)))

    asyncio.run(everything())
    return round(len(numbers) / (time.monotonic() - began_s))


def idle() -> None:
    _leader()
    time.sleep(_MEASURE_S)
    status, reconciler = concoord.status(), named_actors.find_actor(connection_to("default").plan.reconciler_name)
    pids = [each.pid for each in (*status.replicas, *status.acceptors, *status.registries, *status.gateways)]
    pids.append(ray.get(reconciler.__ray_call__.remote(lambda _: os.getpid())))
    print(f"idle: all members {_load(pids)}, {sum(_memory_mb(pid) for pid in pids if pid)} MB")
    print(f"idle: the leader {_load([_leader()])}")


def sizes() -> None:
    def measure(data: bytes, calls: int) -> str:
        alone = _per_second(lambda: value.set(data))
        return f"{alone}/s one at a time, {_concurrently(lambda _: value.set.aio(data), range(calls))}/s 100 at once"

    value = concoord.AtomicReference.remote()
    for size, calls in ((10, 30_000), (1000, 30_000), (100_000, 2000), (1_000_000, 300)):
        print(f"{size} bytes: {measure(bytes(size), calls)}")


def _from_processes(methods: list[Any]) -> int:
    class Caller:
        def measure(self, method: Any) -> int:
            return _per_second(method())

    actor: Any = ray.remote(num_cpus=0)(Caller)
    callers = [(actor.remote(), method) for method in methods]
    rounds = [sum(ray.get([caller.measure.remote(method) for caller, method in callers])) for _ in range(2)]
    return int(rounds[-1])


def processes() -> None:
    counter, leader = concoord.Counter.options(name="hits").remote(), _leader()
    for count in (1, 2, 4, 8, 16):
        before, before_s = counter.getvalue(), _cpu_s([leader])
        rate = _from_processes([lambda: counter.increment] * count)
        cost_us = (_cpu_s([leader]) - before_s) / (counter.getvalue() - before) * 1e6
        print(f"{count} processes: {rate}/s, {cost_us:.0f} us of the leader's CPU for each")


def ensembles() -> None:
    class Slow:
        def run(self) -> None:
            sum(range(200_000))

    for name in ("a", "b"):  # With three replicas each, two cores would be full with one ensemble.
        concoord.init(name, acceptors=1, replicas=1)
    for names in ("aaaa", "abab"):
        made = [concoord.replicated(Slow).options(ensemble=name).remote() for name in names]
        print(f"{len(set(names))} ensembles: {_from_processes([lambda each=each: each.run for each in made])}/s")
    for name in ("a", "b"):
        concoord.shutdown(name)


def _cpu_by_role_s(statuses: list[concoord.EnsembleStatus]) -> dict[str, float]:
    """Return the CPU time of one process of each role, added up over the ensembles."""
    spent_s: dict[str, float] = defaultdict(float, caller=time.process_time())
    for status in statuses:
        leader_pid = status.leader and status.leader.pid
        for replica in status.replicas:
            own_s, executor_s = _cpu_s([replica.pid], slice(1)), _cpu_s([replica.pid], slice(1, None))
            role, count = ("leader", 1) if replica.pid == leader_pid else ("follower", len(status.replicas) - 1)
            spent_s[role] += own_s / count
            spent_s[f"{role}'s executor"] += executor_s / count
        spent_s["acceptor"] += _cpu_s(each.pid for each in status.acceptors) / len(status.acceptors)
    return spent_s


def costs() -> None:
    counters: Any
    locks: Any

    async def lock(number: int) -> None:
        await locks[number].acquire.aio()
        await locks[number].release.aio()

    loads = (("counter", 1, lambda number: counters[number % 1000].increment.aio()), ("lock", 2, lock))
    for names in (["default"], ["default", "b", "c"]):
        statuses = [Faults(concoord.init(name)).wait_ready() for name in names]
        counters = concoord.Counter.options(name=f"counters-{len(names)}", ensemble=names).keyed()
        locks = concoord.Lock.options(name=f"locks-{len(names)}", ensemble=names).keyed()
        _concurrently(loads[0][2], range(1000))
        for (what, calls, call), at_once in itertools.product(loads, (100, 300)):
            before_s = _cpu_by_role_s(statuses)
            rate = calls * _concurrently(call, range(20_000 // calls), at_once)
            cost_us = {role: round((s - before_s[role]) / 20_000 * 1e6) for role, s in _cpu_by_role_s(statuses).items()}
            print(f"{len(names)} ensembles, {what}, {at_once} in flight: {rate}/s, us of CPU for each {cost_us}")
    for name in ("b", "c"):
        concoord.shutdown(name)


class _Sessions(LeaderConnection):
    """The connections of one client with many sessions, each of which has one waiting call."""

    def __init__(self, count: int, wait: Call) -> None:
        client, now_s = connection_to("default").client, time.monotonic()
        super().__init__(client.boot, None, Hints(client))
        self._wait, self._ticks = wait, secrets.randbelow(10)
        self._open: dict[int, ClientSession] = {}
        self._opening = {
            nonce: ClientSession(self.requests, client.boot.config, nonce=nonce, description="bench", now_s=now_s)
            for nonce in (secrets.randbits(62) for _ in range(count))
        }
        for session in self._opening.values():
            session.open(now_s)

    def ended(self, outcome: CallOutcome) -> None:
        session = self._open[unpack(outcome)] = self._opening.pop(outcome.seq)
        session.opened(unpack(outcome))
        self.requests.submit(Request(session.entry(self._wait)), time.monotonic())

    def lease_renewed(self, message: LeaseRenewed) -> None:
        if message.session:
            self._open[message.session].on_renewed(message)

    def tick(self, now_s: float) -> None:
        self._ticks += 1
        for session in self._open.values() if self._ticks % 10 == 0 else ():
            session.tick(now_s)
        super().tick(now_s)


def sessions() -> None:
    async def hold(clients: int, each: int, event: concoord.Event) -> None:
        event.is_set()  # This process learns the directory.
        wait, made = Call(cast("Any", event).concoord_reference()[1], "wait", "1", b""), []
        for _ in range(clients):  # Each starts at once, because its wait for a leader is timed from its creation.
            made.append(_Sessions(each, wait))
            await made[-1].start()
            await asyncio.sleep(0.005)
        await asyncio.sleep(600)

    def measure(clients: int, each: int) -> None:
        task = ray.remote(lambda: uvloop.run(hold(clients, each, event))).options(max_retries=0).remote()
        until(lambda: concoord.ps().n_waiting == clients * each)
        print(f"{clients} x {each} sessions: the leader {_load([_leader()])}, {_failover(counter)}")
        assert concoord.ps().n_waiting == clients * each
        ray.cancel(task, force=True)
        until(lambda: not concoord.ps().n_waiting)

    counter, event = concoord.Counter.remote(), concoord.Event.options(name="never").remote()
    for clients, each in ((100, 1), (1000, 1), (100, 10), (100, 100)):
        measure(clients, each)


def objects() -> None:
    counter, made = concoord.Counter.remote(), 0
    for count in (1000, 10_000, 100_000):
        rate = _concurrently(lambda n: concoord.Lock.options(name=f"lock-{n}").aio(), range(made, count))
        made, calls = count, _per_second(counter.increment)
        time.sleep(_MEASURE_S)
        print(f"{count} locks: {rate}/s created, {calls} calls/s, {_memory_mb(_leader())} MB, {_failover(counter)}")


def main() -> None:
    parts = {part.__name__: part for part in (idle, sizes, processes, ensembles, costs, sessions, objects)}
    if not parts.keys() >= set(sys.argv[1:]):
        sys.exit(f"{__doc__}\nThe parts are: {', '.join(parts)}.")
    ray.init(address="local", num_cpus=4, include_dashboard=False, log_to_driver=False)
    for name in sys.argv[1:] or parts:
        concoord.init()
        parts[name]()
        concoord.shutdown()


if __name__ == "__main__":
    main()
