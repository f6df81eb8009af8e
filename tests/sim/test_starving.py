"""Elections back off while members are starved of CPU, and no failover is slower for that."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest

from concoord_ray.config import Config
from concoord_ray.paxos import election
from tests.sim.disk import StoreProfile
from tests.sim.faults import FaultProfile
from tests.sim.host import Host
from tests.sim.network import NetworkProfile
from tests.sim.protocol import ProtocolOnly
from tests.sim.scenario import Kind, draw

CONFIG = Config()
#: The longest pause after a leader hangs: two timeouts, a heartbeat interval to ask the others, and phase 1.
FAILOVER_S = 2 * CONFIG.election_timeout_s + 2 * CONFIG.heartbeat_interval_s


class Starving(ProtocolOnly):
    """An ensemble with the default timeouts, in which nothing else goes wrong."""

    def __init__(self, seed: int) -> None:
        calm = replace(draw(seed, Kind.PROTOCOL), network=NetworkProfile(), store=StoreProfile())
        super().__init__(replace(calm, config=CONFIG, faults=FaultProfile(storm_s=0), think_max_s=1.0))
        self.starved: Sequence[Host] = ()
        self.start()
        self.world.run(3.0)
        for host in self.members():
            self._take_turn(host)

    def _take_turn(self, host: Host) -> None:
        """Let a host run for a moment. If it is starved it then waits, as members do beside 16 busy processes."""
        if host in self.starved:
            wait_s = self.rng.uniform(0.3, 4.0)
            host.pause()
            self.scheduler.after(wait_s, host.resume)
        else:
            wait_s = 0.5
        self.scheduler.after(wait_s + 0.02, lambda: self._take_turn(host))

    def starve(self, hosts: Sequence[Host], duration_s: float) -> None:
        """Starve these hosts from now on, and let some time pass."""
        self.starved = hosts
        self.world.run(duration_s)

    def back_off(self) -> None:
        """Starve all members until every replica has a longer timeout."""
        self.starved = self.members()
        patiences = [shell.replica.election.backoff for shell in self.replicas.values()]
        assert self.world.run(300.0, lambda: all(each.timeout_s > CONFIG.election_timeout_s for each in patiences))

    def failover_s(self) -> float:
        """Stop the leader until another replica leads, and return how long that took."""
        (leader,), began_s = self.leaders, self.scheduler.now_s
        leader.host.pause()
        assert self.world.run(CONFIG.quorum_timeout_s, lambda: bool(self.leaders))
        leader.host.resume()
        return self.scheduler.now_s - began_s


@pytest.mark.parametrize("who", ["all members", "the acceptors"])
def test_elections_that_do_not_help_back_off(who: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def elections() -> int:
        cluster = Starving(0)
        cluster.starve(cluster.members() if who == "all members" else cluster.acceptor_hosts, 150.0)
        return cluster.watch.counts["elections"] - 1

    backing_off = elections()
    monkeypatch.setattr(election, "_MAX_BACKOFF", 1)
    assert 2 * backing_off < elections()


def test_leaders_that_hang_one_after_another_are_all_replaced_as_soon_as_the_first() -> None:
    cluster = Starving(0)
    for _ in range(5):
        assert cluster.failover_s() < FAILOVER_S
        cluster.world.run(CONFIG.election_timeout_s + 0.3)


def test_failover_is_as_fast_as_ever_once_the_starvation_has_ended() -> None:
    cluster = Starving(0)
    cluster.back_off()
    cluster.starve((), 12.0)
    assert cluster.failover_s() < FAILOVER_S


def test_a_leader_that_stays_starved_after_the_others_have_recovered_is_replaced() -> None:
    cluster = Starving(0)
    cluster.back_off()
    assert cluster.world.run(60.0, lambda: bool(cluster.leaders))
    slow = max(cluster.leaders, key=lambda shell: shell.replica.leader.ballot)
    cluster.starved = [slow.host]
    assert cluster.world.run(150.0, lambda: any(shell is not slow for shell in cluster.leaders))
