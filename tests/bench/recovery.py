"""``python -m tests.bench.recovery``: for how long do calls pause when members are killed, and when are all back?"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import ray

import concoord_ray as concoord
from concoord_ray import EnsembleStatus, MemberStatus
from tests.integration.members import a_follower, a_voter, await_all_alive, await_status, kill, leader

_ROUNDS = 3


def _everybody(status: EnsembleStatus) -> tuple[MemberStatus, ...]:
    return (*status.replicas, *status.acceptors, *status.registries, *status.gateways)


_VICTIMS: dict[str, Callable[[EnsembleStatus], Sequence[MemberStatus]]] = {
    "the leader": lambda status: [leader(status)],
    "another replica": lambda status: [a_follower(status)],
    "an acceptor": lambda status: [a_voter(status)],
    "the registry": lambda status: status.registries,
    "the gateway": lambda status: status.gateways,
    "all members": _everybody,
}


def _longest_call_s(call: Callable[[], object], stop: threading.Event) -> float:
    longest_s = 0.0
    while not stop.wait(0.01):
        began_s = time.perf_counter()
        call()
        longest_s = max(longest_s, time.perf_counter() - began_s)
    return longest_s


def _measure(victims: Sequence[MemberStatus], call: Callable[[], object]) -> tuple[float, float]:
    """Kill members. Return the longest call, and the time until all members are alive again."""
    pids = {member.pid for member in victims}
    n_members = len(_everybody(concoord.status()))

    def is_back(status: EnsembleStatus) -> bool:
        return sum(member.alive and member.pid not in pids for member in _everybody(status)) == n_members

    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        longest = pool.submit(_longest_call_s, call, stop)
        try:
            began_s = time.perf_counter()
            for member in victims:
                kill(member)
            await_status("default", is_back)
            back_s = time.perf_counter() - began_s
        finally:
            stop.set()
        return longest.result(), back_s


def main() -> None:
    """Print one row for each kind of member."""
    ray.init(address="local", num_cpus=4, include_dashboard=False, log_to_driver=False)
    counter, never = concoord.Counter.remote(), concoord.Event.remote()

    def by_gateway() -> None:
        ray.get(never.wait.remote(timeout=0.03), timeout=60)  # A call that waits gets its ref from the gateway.

    by_gateway()
    for name, victims_of in _VICTIMS.items():
        call = by_gateway if name == "the gateway" else counter.increment
        rounds = [_measure(victims_of(await_all_alive("default")), call) for _ in range(_ROUNDS)]
        pauses, backs = (f"{min(times_s):.2f} to {max(times_s):.2f} s" for times_s in zip(*rounds, strict=True))
        print(f"{name:16} calls pause for {pauses}, and all members are back after {backs}", flush=True)
    concoord.shutdown()


if __name__ == "__main__":
    main()
