"""``make bench``: what calls, locks, a start and a failover cost, next to Ray actors, etcd, ZooKeeper and Redis.

Prints one table, and writes its figures to ``bench.json`` and a plot to ``bench.svg``. It takes a quarter of an hour,
and means little while the machine does anything else. Some of the targets are goals that no release has reached, so
"missed" need not mean that something has become slower. To see that, compare the ratios with ``docs/speed.md``.
With ``--network`` it runs ``network.py`` instead.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import ray
import ray.util.queue

import concoord_ray as concoord
from tests.bench import event_loops, network, scaling
from tests.bench.async_methods import async_methods
from tests.bench.comparisons import comparisons
from tests.bench.durable_maps import durable_maps
from tests.bench.floor import DIRECT_CALL_TARGET, next_to_the_floor
from tests.bench.inside_methods import inside_methods
from tests.bench.interfaces import interfaces
from tests.bench.many import many_callers, many_objects
from tests.bench.measure import Row, Samples, latencies, rows, throughput_rows, throughputs
from tests.bench.object_calls import MEASURES, object_calls
from tests.bench.optuna_studies import optuna_studies
from tests.bench.others import Etcd, Redis, others
from tests.bench.outgoing_calls import awaited_tasks, outgoing_calls
from tests.bench.pollers import beside_pollers
from tests.bench.refs import awaited_calls, first_calls, remote_calls
from tests.bench.rest import at_rest
from tests.bench.values import library_results, ordinary_values
from tests.bench.workers import worker_calls
from tests.deploy.hosts import run_isolated

#: Members of a default ensemble on one node: acceptors, replicas, a registry and a gateway.
_PROCESSES = 8
_BARE = "async Ray actor"
_BARE_LOCK = "bare put and delete of etcd"


class BareSync:
    """An ordinary Ray actor: what people write without this package."""

    def __init__(self) -> None:
        self.value = 0

    def increment(self) -> int:
        """Return the new value."""
        self.value += 1
        return self.value


class BareAsync:
    """The same as an async actor."""

    def __init__(self) -> None:
        self.value = 0

    async def increment(self) -> int:
        """Return the new value."""
        self.value += 1
        return self.value


class Holder:
    """An object whose state has some size."""

    def __init__(self, size_bytes: int) -> None:
        self.data = bytes(size_bytes)
        self.count = 0

    def touch(self) -> int:
        """Change something small."""
        self.count += 1
        return self.count


def _calls(rounds: int, by_clients: dict[str, dict[int, float]]) -> tuple[list[Row], dict[str, Samples]]:
    """Measure calls on a counter, one at a time and many at once."""
    sync: Any = ray.remote(BareSync)
    bare: Any = ray.remote(BareAsync)
    sync, bare = sync.remote(), bare.remote()
    hits = concoord.Counter.options(ensemble="bench").remote()
    loop = asyncio.new_event_loop()
    own: Any = type("Repeated", (BareSync,), {})
    repeated = concoord.replicated(ensemble="bench")(own).remote()

    async def one() -> None:
        await hits.increment.aio()

    async def many(count: int) -> None:
        await asyncio.gather(*(hits.increment.aio() for _ in range(count)))

    alone = latencies(
        {
            _BARE: lambda: ray.get(bare.increment.remote()),
            "sync Ray actor": lambda: ray.get(sync.increment.remote()),
            "direct call": hits.increment,
            "direct call, @readonly": hits.getvalue,
            "direct call, a user's class": repeated.increment,
            ".aio()": lambda: loop.run_until_complete(one()),
            ".remote()": lambda: ray.get(hits.increment.remote()),
        },
        rounds=rounds,
        calls_per_round=200,
    )
    bursts: dict[str, Callable[[int], object]] = {
        _BARE: lambda n: ray.get([bare.increment.remote() for _ in range(n)]),
        ".aio()": lambda n: loop.run_until_complete(many(n)),
        ".remote()": lambda n: ray.get([hits.increment.remote() for _ in range(n)]),
    }
    together: dict[str, Samples] = {}
    for clients in (1, 10, 100, 1000):
        together = throughputs(bursts, rounds=3 * rounds, calls=clients)
        for name, samples in together.items():
            by_clients.setdefault(name, {})[clients] = 1 / samples.quantile(0.5)
    loop.close()
    targets = {"direct call": DIRECT_CALL_TARGET, "direct call, @readonly": 0.42, ".remote()": 0.85}
    targets |= {"direct call, a user's class": 0.55}
    found = rows(alone, _BARE, targets)
    named = {f"{name}, 1,000 at once": samples for name, samples in together.items()}
    goals = {".aio(), 1,000 at once": 9.0, ".remote(), 1,000 at once": 3.0}
    return [*found, *throughput_rows(named, f"{_BARE}, 1,000 at once", goals)], alone


def _next_to_others(rounds: int, directory: Path, *, is_durable: bool) -> list[Row]:
    """Measure a lock and a small write next to the other systems that are installed."""
    name = "bench-stored" if is_durable else "bench"
    lock = concoord.Lock.options(ensemble=name).remote()
    hits = concoord.Counter.options(ensemble=name).remote()

    def take() -> None:
        lock.acquire()
        lock.release()

    systems = others(directory, is_durable=is_durable)
    try:
        locks: dict[str, Callable[[], object]] = {"lock": take}
        writes: dict[str, Callable[[], object]] = {"direct call": hits.increment}
        for each in systems:
            locks[f"lock of {each.name}"] = each.lock
            writes[f"write of {each.name}"] = each.write
        kind = "with storage" if is_durable else "without storage"
        bare = {_BARE_LOCK: systems[0].bare_lock} if systems and isinstance(systems[0], Etcd) else {}
        samples = latencies(locks | bare, rounds=rounds, calls_per_round=200)
        replicating = locks.keys() - {"lock", "lock of Redis"}  # One server of Redis is no fair target.
        best = min(replicating, key=lambda each: samples[each].quantile(0.5), default="lock")
        found = rows({each: samples[each] for each in locks}, best, {"lock": 0.5 if is_durable else 0.35})
        if bare:
            found += rows({"the same lock": samples["lock"], _BARE_LOCK: samples[_BARE_LOCK]}, _BARE_LOCK, {})
        samples = latencies(writes, rounds=rounds, calls_per_round=200)
        counterpart = f"write of {systems[0].name}" if systems else "direct call"
        found += rows(samples, counterpart, {"direct call": 0.8 if is_durable else 0.0})
        for row in found:
            row.measure += f", {kind}"
        for redis in (each for each in systems if isinstance(each, Redis) and not is_durable):
            text = "ms until a dead holder's lock is taken again"
            found.append(Row.of_count(text, round(_wait_for_dead_holder_s(lock) * 1e3), 150))
            found.append(Row.of_count(f"{text}, in Redis", round(redis.wait_for_dead_holder_s() * 1e3), 10_500))
        return found
    finally:
        for each in systems:
            each.close()


class LockHolder:
    """An actor that takes a lock, and keeps it."""

    def take(self, lock: Any) -> int:
        """Take the lock for as long as this actor lives, and return the id of its process."""
        lock.acquire()
        return os.getpid()


def _wait_for_dead_holder_s(lock: Any) -> float:
    """Return the median time from the SIGKILL of a lock's holder until the next caller has the lock."""
    times_s = []
    for _ in range(5):
        holder: Any = ray.remote(LockHolder).remote()
        os.kill(ray.get(holder.take.remote(lock)), signal.SIGKILL)
        began_s = time.perf_counter()
        with lock:
            times_s.append(time.perf_counter() - began_s)
    return statistics.median(times_s)


def _sizes(rounds: int) -> list[Row]:
    """Measure whether a call takes longer with a large state, and a release with many waiters."""
    holder = concoord.replicated(Holder).options(ensemble="bench")
    small, large = holder.remote(1 << 10), holder.remote(1 << 20)
    touches = latencies({"1 KB of state": small.touch, "1 MB of state": large.touch}, rounds=rounds, calls_per_round=99)
    found = rows(touches, "1 KB of state", {"1 MB of state": 1.1})

    async def releases() -> dict[str, Samples]:
        waiters: set[asyncio.Task[Any]] = set()

        def wait(semaphore: Any) -> None:
            task = asyncio.ensure_future(semaphore.acquire.aio())
            waiters.add(task)
            task.add_done_callback(waiters.discard)

        semaphores = {}
        for count in (10, 10_000):
            semaphore = semaphores[f"release with {count:,} waiters"] = concoord.Semaphore.options(
                ensemble="bench"
            ).remote(0)
            for _ in range(count):
                wait(semaphore)
            await semaphore.inspect.aio()  # After all of them.
        samples = {name: Samples() for name in semaphores}
        for _ in range(rounds):
            for name, semaphore in semaphores.items():
                times = []
                for _ in range(50):
                    began_s = time.perf_counter()
                    await semaphore.release.aio()
                    times.append(time.perf_counter() - began_s)
                    wait(semaphore)
                samples[name].rounds.append(times)
        for task in waiters:
            task.cancel()
        await asyncio.wait(waiters)
        return samples

    waking = asyncio.run(releases())
    return [*found, *rows(waking, "release with 10 waiters", {"release with 10,000 waiters": 1.4})]


def _keys(rounds: int) -> list[Row]:
    """Measure whether a new key of a family costs more than one whose object exists, or than a named lock."""
    lock = concoord.Lock.options(name="one lock", ensemble="bench").remote()
    locks = concoord.Lock.options(name="locks", ensemble="bench").keyed()
    holders = concoord.replicated(Holder).options(name="holders", ensemble="bench").keyed(0)
    keys = itertools.count(1)

    def hold(held: concoord.Lock) -> None:
        with held:
            pass

    def touch(key: int) -> None:
        holders[key].touch()

    holds = {"with a named lock": lambda: hold(lock), "with the lock of a new key": lambda: hold(locks[next(keys)])}
    calls = {"call of an old key": lambda: touch(0), "call of a new key": lambda: touch(next(keys))}
    found = []
    for pair in (holds, calls):
        old, new = pair
        found += rows(latencies(pair, rounds=rounds, calls_per_round=200), old, {new: 1.3})
    concoord.delete(holders)
    return found


def _goals(rounds: int) -> list[Row]:
    """Measure the rows of ``--floor``."""
    return [*next_to_the_floor("bench", rounds), *awaited_calls("bench", rounds), *first_calls("bench", rounds)]


def _queues(rounds: int) -> list[Row]:
    """Measure a ``put`` and a ``get`` of a list of 1,000 small dicts, next to Ray's own queue."""
    value = [{"id": n, "name": f"row {n}", "score": n / 7} for n in range(1000)]

    def put_and_get(queue: Any) -> None:
        queue.put(value)
        queue.get()

    ours, theirs = (f"{name}, put and get of 1,000 dicts" for name in ("Queue", "Ray's queue"))
    queues = {theirs: ray.util.queue.Queue(), ours: concoord.Queue.options(ensemble="bench").remote()}
    calls = {name: partial(put_and_get, queue) for name, queue in queues.items()}
    return rows(latencies(calls, rounds=rounds, calls_per_round=50, warm_up=50), theirs, {ours: 0.7})


def _starts(rounds: int) -> list[Row]:
    """Measure ``concoord.init()`` next to the start of as many bare actors."""
    actor: Any = ray.remote(num_cpus=0)(BareAsync)
    samples = {"start of 8 Ray actors": Samples(), "concoord.init()": Samples()}
    for index in range(rounds):
        began_s = time.perf_counter()
        bare = [actor.remote() for _ in range(_PROCESSES)]
        ray.get([each.increment.remote() for each in bare])
        samples["start of 8 Ray actors"].rounds.append([time.perf_counter() - began_s])
        for each in bare:
            ray.kill(each)
        began_s = time.perf_counter()
        concoord.init(f"start-{index}")
        samples["concoord.init()"].rounds.append([time.perf_counter() - began_s])
        concoord.shutdown(f"start-{index}")
    return rows(samples, "start of 8 Ray actors", {"concoord.init()": 2.0})


def _memory() -> str:
    """Compare the resident memory of a replica with that of a bare actor's process."""
    actor: Any = ray.remote(num_cpus=0)(BareAsync)
    bare = actor.remote()
    ray.get(bare.increment.remote())
    pid = ray.get(bare.__ray_call__.remote(lambda _: os.getpid()))
    replica = concoord.status("bench").replicas[0].pid
    assert replica is not None
    mine, its = _resident_bytes(replica), _resident_bytes(pid)
    return f"memory of a replica: {mine >> 20} MiB, {mine / its:.2f} times that of a bare actor (target 1.15)"


def _resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def _fail_over(ensemble: concoord.Ensemble) -> float:
    """SIGKILL the leader, and return the seconds until the next call, begun at once, has its answer."""
    hits = concoord.Counter.options(name="failover", get_if_exists=True, ensemble=ensemble.name).remote()
    leader = _await_replicas(ensemble)
    before = hits.increment()
    os.kill(leader, signal.SIGKILL)
    began_s = time.perf_counter()
    after = hits.increment()
    took_s = time.perf_counter() - began_s
    if after != before + 1:
        sys.exit(f"a call was lost or applied twice: {before} was followed by {after}")
    _await_replicas(ensemble)
    return took_s


def _await_replicas(ensemble: concoord.Ensemble) -> int:
    """Wait until all replicas live, and return the pid of the leader."""
    for _ in range(300):
        status = ensemble.status()
        if status.leader is not None and status.leader.pid and all(replica.alive for replica in status.replicas):
            return status.leader.pid
        time.sleep(0.2)
    sys.exit("the replicas have not come back")


@contextmanager
def _ensemble(name: str, **settings: Any) -> Iterator[concoord.Ensemble]:
    ensemble = concoord.init(name, **settings)
    try:
        yield ensemble
    finally:
        concoord.shutdown(name)


def _comparison(rounds: int) -> list[Row]:
    """Measure what the README compares: calls next to actors, and next to the other systems with and without a disk."""
    with tempfile.TemporaryDirectory(prefix="bench-") as directory, _ensemble("bench"):
        found, _ = _calls(rounds, {})
        found += _next_to_others(rounds, Path(directory), is_durable=False)
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as directory,
        _ensemble("bench-stored", storage=f"{directory}/data"),
    ):
        return found + _next_to_others(rounds, Path(directory), is_durable=True)


def main() -> None:
    """Measure, print the table, and write the files."""
    parser = argparse.ArgumentParser(prog="make bench", description=__doc__)
    parser.add_argument("--rounds", type=int, default=7, help="how often each is measured (default %(default)s)")
    parser.add_argument("--failovers", type=int, default=15, help="how many leaders to kill (default %(default)s)")
    parser.add_argument("--into", type=Path, default=Path(), help="the directory for bench.json and bench.svg")
    parser.add_argument("--quick", action="store_true", help="only calls next to bare actors, in three rounds")
    parser.add_argument("--refs", action="store_true", help="only the cost at rest, and that of .remote()")
    parser.add_argument("--floor", action="store_true", help="only calls by size, awaited calls, and first calls")
    parser.add_argument("--map", action="store_true", help="only durable_map")
    parser.add_argument("--optuna", action="store_true", help="only a study through a proxy; needs optuna")
    parser.add_argument("--values", action="store_true", help="only calls with rows, dataclasses, models and arrays")
    parser.add_argument("--results", action="store_true", help="only results with tables, datetimes and UUIDs")
    parser.add_argument("--arguments", action="store_true", help="only calls with arrays of up to 10 MB")
    parser.add_argument("--tasks", action="store_true", help="only a method that awaits Ray tasks")
    parser.add_argument("--inside", action="store_true", help="only awaits, clocks and sets in a method; bulk methods")
    parser.add_argument("--workers", action="store_true", help="only .remote() in async actors and in tasks")
    parser.add_argument("--interfaces", action="store_true", help="only containers and families, by each way to call")
    parser.add_argument("--callers", action="store_true", help="only the calls of up to 16 processes")
    parser.add_argument("--keys", type=int, nargs="?", const=100_000, metavar="N", help="only a restart with N keys")
    parser.add_argument("--objects", nargs="?", const="all", choices=["all", *MEASURES], help="only objects' calls")
    parser.add_argument("--others", action="store_true", help="only calls next to actors, etcd, ZooKeeper and Redis")
    parser.add_argument("--network", type=float, nargs="?", const=40, metavar="MS", help="only a delayed network")
    parser.add_argument("--loop", nargs="*", choices=event_loops.PARTS, help="only .remote() on an event loop")
    parser.add_argument("--scaling", choices=scaling.PARTS, help="only this, next to the last release")
    options = parser.parse_args()
    if options.scaling:
        scaling.PARTS[options.scaling](options.rounds)
        return
    if options.loop is not None:
        for part in options.loop or event_loops.PARTS:
            event_loops.event_loops(options.rounds, part)
        return
    if options.network:
        os.environ.update({network.ROUND_TRIP_MS: str(options.network), network.ROUNDS: str(options.rounds)})
        with tempfile.TemporaryDirectory(prefix="bench-") as directory:
            run_isolated(network.measure, Path(directory))
        return
    rounds = 3 if options.quick else options.rounds
    ray.init(address="local", num_cpus=4, include_dashboard=False, log_to_driver=False)
    parts: dict[str, Callable[[], list[Row]]] = {
        "refs": lambda: [*at_rest("bench"), *remote_calls("bench", rounds)],
        "floor": lambda: _goals(rounds),
        "map": lambda: durable_maps("bench", rounds),
        "optuna": lambda: optuna_studies("bench", rounds),
        "values": lambda: ordinary_values("bench", rounds),
        "results": lambda: library_results("bench", rounds),
        "arguments": lambda: next_to_the_floor("bench", rounds),
        "tasks": lambda: awaited_tasks("bench", rounds),
        "inside": lambda: inside_methods("bench", rounds),
        "workers": lambda: worker_calls("bench", rounds),
        "interfaces": lambda: interfaces("bench", rounds),
        "callers": lambda: many_callers("bench", rounds),
        "objects": lambda: object_calls("bench", rounds, options.objects),
        "keys": lambda: many_objects("bench", options.keys),
    }
    if chosen := [part for flag, part in parts.items() if getattr(options, flag)]:
        with _ensemble("bench"):
            _print([row for part in chosen for row in part()])
        return
    if options.others:
        _print(_comparison(rounds))
        return
    data = Path(tempfile.mkdtemp(prefix="bench-", dir="/dev/shm" if Path("/dev/shm").is_dir() else None))
    disk = Path(tempfile.mkdtemp(prefix="bench-"))
    by_clients: dict[str, dict[int, float]] = {}
    notes = []
    try:
        with _ensemble("bench") as ensemble:
            notes.append(_memory())  # At rest: later it has room for all that was measured.
            found, alone = _calls(rounds, by_clients)
            if not options.quick:
                found += at_rest("bench")
                found += _next_to_others(rounds, data, is_durable=False)
                failovers = sorted(_fail_over(ensemble) for _ in range(options.failovers))
                middle, longest = statistics.median(failovers) * 1e3, failovers[-1] * 1e3
                notes.append(
                    f"SIGKILL of the leader to the next answer: median {middle:.0f} ms, at most {longest:.0f} ms "
                    f"(targets 60 and 150)"
                )
                found += remote_calls("bench", rounds)
                found += worker_calls("bench", rounds)
                found += _goals(rounds)
                found += ordinary_values("bench", rounds)
                found += comparisons()
                found += many_callers("bench", rounds)
                found += _keys(rounds)
                found += _queues(rounds)
                found += async_methods("bench", rounds)
                found += beside_pollers("bench", rounds)
                found += outgoing_calls("bench", rounds, is_durable=False)
                found += durable_maps("bench", rounds)
                found += _sizes(rounds)  # Last: the replicas are busy with its 10,000 cancellations afterwards.
        if not options.quick:
            with _ensemble("bench-stored", storage=str(disk / "data")):
                found += _next_to_others(rounds, disk, is_durable=True)
                found += outgoing_calls("bench-stored", rounds, is_durable=True)
            with _ensemble("bench"):
                found += object_calls("bench", rounds)
            with _ensemble("bench"):
                found += interfaces("bench", rounds)
            with _ensemble("bench"):  # Its own, since replicas that have imported NumPy seed it for every call.
                found += inside_methods("bench", rounds)
                found += library_results("bench", rounds)
                found += awaited_tasks("bench", rounds)
            found += _starts(rounds)
    finally:
        ray.shutdown()
        shutil.rmtree(data, ignore_errors=True)
        shutil.rmtree(disk, ignore_errors=True)
    _print(found)
    print(*notes, sep="\n")
    (options.into / "bench.json").write_bytes(msgspec.json.format(msgspec.json.encode({"rows": found, "notes": notes})))
    from tests.bench.plot import draw

    draw(options.into / "bench.svg", alone, by_clients)


def _print(found: list[Row]) -> None:
    print(f"{'':42} {'p50':>10} {'p99':>10} {'calls/s':>9}  ratio (lowest to highest), target")
    for row in found:
        if not row.counterpart:
            print(f"{row.measure:75} {row.ratio:g}", end="")
            print(f", at most {row.target:g}{'' if row.is_met else ': missed'}" if row.target else "")
            continue
        print(f"{row.measure:42} {row.p50_us:7.0f} us {row.p99_us:7.0f} us {row.per_s:9.0f}  ", end="")
        if row.measure.startswith(row.counterpart):
            print("1")
            continue
        print(f"{row.ratio:.2f} ({row.ratio_from:.2f} to {row.ratio_to:.2f})", end="")
        bound = "at least" if row.is_throughput else "at most"
        print(f", {bound} {row.target:.3g}{'' if row.is_met else ': missed'}" if row.target else "")


if __name__ == "__main__":
    main()
