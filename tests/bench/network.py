"""``make bench ARGS=--network``: what calls cost between machines, counted in round trips. Needs Linux and root.

A head and three nodes run in network namespaces, joined by a relay that delays every packet. The caller is on the head.
The members and etcd are on the other three, and a plain async actor is on the leader's node.
"""

from __future__ import annotations

import fcntl
import multiprocessing
import os
import select
import socket
import statistics
import struct
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

import concoord_ray as concoord
from tests.bench.others import Etcd, has_etcd
from tests.bench.refs import bare_actor, by_refs, directly, first_call_s
from tests.deploy.hosts import FIRST, OWN, PATIENCE_S, Host
from tests.integration.members import await_full_strength, leader

#: The environment variables that pass the options to ``measure``, which runs in another process.
ROUND_TRIP_MS, ROUNDS = "BENCH_ROUND_TRIP_MS", "BENCH_ROUNDS"
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
_DESTINATION = slice(16, 20)  # Of an IPv4 header.
_CONTENDERS, _GRANTS = 4, 20
_CALLERS = 16
_MEGABYTES = 4


def _plug_in(host: Host, others: list[Host]) -> int:
    """Route a host's packets for the others through a new tun device, and return the device's other end."""
    name, end = f"wire{host.address.rpartition('.')[2]}", os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(end, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI))
    if host.address != FIRST:
        Host(1).run(f"ip link set {name} netns {host.pid}")
    host.run(f"ip link set {name} mtu 9000 txqueuelen 10000 up")
    for other in others:
        host.run(f"ip route add {other.address}/32 dev {name} src {host.address}")
    return end


def _relay(ends: dict[bytes, int], delay_s: Any) -> None:
    """Pass each packet to the end with its destination address, ``delay_s.value`` seconds later."""
    packets: deque[tuple[float, int, bytes]] = deque()
    while True:
        wait_s = max(0.0, packets[0][0] - time.monotonic()) if packets else None
        for end in select.select(list(ends.values()), [], [], wait_s)[0]:
            packet = os.read(end, 1 << 16)
            if packet[0] >> 4 == 4 and packet[_DESTINATION] in ends:
                packets.append((time.monotonic() + delay_s.value, ends[packet[_DESTINATION]], packet))
        while packets and packets[0][0] <= time.monotonic():
            os.write(*packets.popleft()[1:])


def join_by_relay(hosts: list[Host]) -> Any:
    """Send all packets between the hosts through a relay. Return its one-way delay, whose ``value`` is in seconds."""
    ends = {socket.inet_aton(each.address): _plug_in(each, [h for h in hosts if h is not each]) for each in hosts}
    forking = multiprocessing.get_context("fork")
    delay_s = forking.RawValue("d", 0.0)
    forking.Process(target=_relay, args=(ends, delay_s), daemon=True).start()
    return delay_s


def _took_s(call: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    call()
    return time.perf_counter() - began_s


def _grant_s(semaphore: Any, use: Callable[[Any], None]) -> float:
    """Return the time for each grant while several threads take turns with one permit."""
    with ThreadPoolExecutor(_CONTENDERS) as pool:
        return _took_s(lambda: list(pool.map(use, [semaphore] * _GRANTS))) / _GRANTS


def _among_others_s(counter: Any) -> float:
    """Return the median time of a call while those of other threads are under way, each begun at another moment."""

    def one(number: int) -> float:
        time.sleep(number % _CALLERS / 1000)
        return _took_s(counter.increment)

    with ThreadPoolExecutor(_CALLERS) as pool:
        return statistics.median(pool.map(one, range(10 * _CALLERS)))


def _failover_s(counter: Any, hosts: dict[str, Host]) -> float:
    old = leader(await_full_strength("default"))
    assert old.address is not None
    counter.increment()
    hosts[old.address.host].run(f"kill -KILL {old.pid}")
    return _took_s(counter.increment)


def _sent_for_each_byte(host: Host) -> float:
    """Return how many bytes a host sends for each byte of a call's arguments."""
    sent, value = partial(host.run, "awk '/wire/ {print $10}' /proc/net/dev"), concoord.AtomicReference[bytes].remote()
    before = int(sent())
    for _ in range(_MEGABYTES):
        value.set(os.urandom(1 << 20))
    time.sleep(2)  # The followers get the last value after the caller has its answer.
    return (int(sent()) - before) / (_MEGABYTES << 20)


def _ways(node_id: str, nodes: list[Host]) -> dict[str, partial[float]]:
    """Return the functions that each take one time, by their row in the table."""
    bare = bare_actor(scheduling_strategy=NodeAffinitySchedulingStrategy(node_id, soft=False))
    counter, semaphore = concoord.Counter.options(name="hits").remote(), concoord.Semaphore.options(name="one").remote()
    calls: dict[str, Callable[[], object]] = {
        "call: async Ray actor": lambda: ray.get(bare.increment.remote()),
        "call: direct": counter.increment,
        "call: direct, @readonly": counter.getvalue,
        "acquire and release: async Ray actor": partial(by_refs, bare),
        "acquire and release: direct": partial(directly, semaphore),
        "acquire and release: .remote()": partial(by_refs, semaphore),
    }
    if has_etcd():
        etcd = Etcd(OWN, is_durable=False, hosts=nodes)
        calls |= {"call: etcd": etcd.write, "acquire and release: etcd": etcd.lock}
    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    return {name: partial(_took_s, call) for name, call in sorted(calls.items())} | {
        "call among 16 callers: direct": partial(_among_others_s, counter),
        "each grant among four contenders: async Ray actor": partial(_grant_s, bare, by_refs),
        "each grant among four contenders: direct": partial(_grant_s, semaphore, directly),
        "each grant among four contenders: .remote()": partial(_grant_s, semaphore, by_refs),
        "first call with imports: async Ray actor": partial(first_call_s, bare, scheduling_strategy=here),
        "first call with imports: .remote()": partial(first_call_s, counter, scheduling_strategy=here),
        "first call with imports: direct": partial(first_call_s, counter, is_direct=True, scheduling_strategy=here),
    }


def measure() -> None:
    """Start the cluster, and print the table. This runs on the first host of ``run_isolated``."""
    round_trip_s, rounds = float(os.environ[ROUND_TRIP_MS]) / 1e3, int(os.environ[ROUNDS])
    head, *nodes = hosts = [Host(number) for number in range(1, 5)]
    delay_s = join_by_relay(hosts)
    head.start_ray("--head --port=6379 --num-cpus=0 --include-dashboard=false")
    for node in nodes:
        node.start_ray(f"--address={FIRST}:6379 --num-cpus=0 --labels=members=yes")
    ray.init(f"{FIRST}:6379", log_to_driver=False)
    concoord.init(label_selector={"members": "yes"}, timeout_s=PATIENCE_S)
    first, by_address = leader(await_full_strength("default")), {node.address: node for node in nodes}
    assert first.address is not None
    assert first.node_id is not None
    ways = _ways(first.node_id, nodes)
    ways["from the leader's SIGKILL to the next answer"] = partial(_failover_s, concoord.get("hits"), by_address)
    print(f"The leader sends {_sent_for_each_byte(by_address[first.address.host]):.1f} MB for each MB of arguments.")
    delay_s.value = round_trip_s / 2
    print(f"Round trips of {round_trip_s * 1e3:g} ms: the median, and the least of {rounds}")
    for name, way in ways.items():
        times = [way() / round_trip_s for _ in range(rounds)]
        print(f"{name:55} {statistics.median(times):5.1f} {min(times):5.1f}")
