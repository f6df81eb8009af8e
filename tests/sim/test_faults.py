"""The nemesis, and with it the determinism of everything: a chatty toy cluster in a storm."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from concoord_ray.paxos.messages import Member, Role
from tests.sim.disk import StoreProfile
from tests.sim.faults import Fault, FaultKind, FaultProfile, Nemesis, Plan, make_plan, shrink
from tests.sim.host import Host, HostState
from tests.sim.network import Flavour, NetworkProfile
from tests.sim.world import World

NAMES = ("n0", "n1", "n2", "n3", "n4")
STORM = FaultProfile(storm_s=20.0, mean_interval_s=0.2, wipe=0.5)


class Chatter:
    """A role that persists and forwards whatever it hears, and says something now and then."""

    def __init__(self, toy: ToyCluster, index: int) -> None:
        self.toy = toy
        self.host = toy.world.hosts[NAMES[index]]
        self.member = Member(Role.REPLICA, index, index)
        self.recovered = toy.world.stores[self.host.name].recover()
        toy.world.network.attach(self.member, self.host, self)
        for peer in range(len(NAMES)):
            if peer != index:
                toy.world.network.connect(self.member, Member(Role.REPLICA, peer, peer))
        self.said = 0
        self.host.after(0.05, self.speak)

    def speak(self) -> None:
        self.said += 1
        peer = self.toy.rng.randrange(len(NAMES))
        if peer != self.member.index:
            self.toy.world.network.send(self.member, Member(Role.REPLICA, peer, peer), b"%d" % self.said)
        self.host.after(0.05, self.speak)

    def received(self, sender: Member, data: bytes) -> None:
        store = self.toy.world.stores[self.host.name]
        store.append(data)
        store.sync(lambda error: self.toy.heard(self.member))

    def opened(self, peer: Member) -> None:
        self.toy.world.trace.log(self.host.name, f"opened {peer}")

    def closed(self, peer: Member) -> None:
        self.toy.world.trace.log(self.host.name, f"closed {peer}")


class ToyCluster:
    def __init__(self, seed: int, flavour: Flavour) -> None:
        profile = NetworkProfile(flavour=flavour, loss_probability=0.05, duplicate_probability=0.05)
        self.world = World(seed, profile, StoreProfile(stall_probability=0.1, torn_probability=0.5), full_trace=True)
        self.rng = self.world.scheduler.stream("toy")
        for name in NAMES:
            self.world.host(name, drift_ppm=self.rng.randint(-100, 100))
        self.chatters = [Chatter(self, index) for index in range(len(NAMES))]
        self.heard_by: list[Member] = []

    def heard(self, member: Member) -> None:
        self.heard_by.append(member)

    def hosts(self) -> Sequence[Host]:
        return list(self.world.hosts.values())

    def members(self) -> Sequence[Host]:
        return self.hosts()

    def victim(self, name: str) -> str:
        return name

    def may_crash(self, host: Host) -> bool:
        return sum(each.state is HostState.DOWN for each in self.hosts()) < 2

    def may_wipe(self, host: Host) -> bool:
        return self.may_crash(host)

    def wipe(self, host: Host) -> None:
        self.world.stores[host.name].wipe()

    def damage(self, host: Host) -> None:
        self.wipe(host)

    def resize(self) -> None:
        raise AssertionError("no plan of this test asks for it")

    def move(self, host: Host) -> None:
        raise AssertionError("no plan of this test asks for it")

    def stall(self, host: Host) -> None:
        return None

    def restart(self, host: Host) -> None:
        host.restart()
        self.chatters[NAMES.index(host.name)] = Chatter(self, NAMES.index(host.name))


def storm(seed: int, flavour: Flavour) -> tuple[ToyCluster, Nemesis]:
    toy = ToyCluster(seed, flavour)
    nemesis = Nemesis(toy.world.network, toy)
    nemesis.start(make_plan(toy.world.scheduler.stream("nemesis"), STORM, NAMES), STORM.storm_s)
    toy.world.run(STORM.storm_s)
    return toy, nemesis


@pytest.mark.parametrize("flavour", [Flavour.DATAGRAM, Flavour.CONNECTION])
def test_the_trace_hash_follows_from_the_seed(flavour: Flavour) -> None:
    first, second, other = (storm(seed, flavour)[0].world.trace for seed in (5, 5, 6))
    assert first.count > 1000
    assert first.lines() == second.lines()
    assert first.digest() == second.digest()
    assert first.digest() != other.digest()


def outputs_by_hash_seed(program: str) -> set[str]:
    """Return a program's outputs in processes that hash strings differently: one text, if it is deterministic."""
    return {
        subprocess.run(
            [sys.executable, "-c", program],
            cwd=Path(__file__).parents[2],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=True,
            text=True,
            timeout=60,
        ).stdout
        for hash_seed in ("1", "2", "3")
    }


def test_the_trace_hash_does_not_depend_on_how_python_hashes_strings() -> None:
    program = (
        "from tests.sim.test_faults import Flavour, storm; "
        "print([storm(5, flavour)[0].world.trace.digest() for flavour in Flavour])"
    )
    assert len(outputs_by_hash_seed(program)) == 1


@pytest.mark.parametrize("flavour", [Flavour.DATAGRAM, Flavour.CONNECTION])
@pytest.mark.parametrize("seed", range(5))
def test_all_hosts_and_connections_are_up_after_the_storm(seed: int, flavour: Flavour) -> None:
    toy, nemesis = storm(seed, flavour)
    assert all(host.state is HostState.UP for host in toy.hosts())
    # Clocks that were set ahead stay ahead, so this counts in events heard, not in times.
    toy.heard_by.clear()
    assert toy.world.run(30.0, stop=lambda: len(set(toy.heard_by)) == len(NAMES))
    # Delivered, but not yet synced, events do not hide a connection that failed to come back.
    members = [Member(Role.REPLICA, index, index) for index in range(len(NAMES))]
    assert all(toy.world.network.is_open(one, two) for one in members for two in members if one != two)
    assert len([kind for kind in FaultKind if nemesis.counts[kind.value]]) >= 8, nemesis.counts


def test_a_long_plan_has_every_kind_of_fault_in_time_order() -> None:
    profile = FaultProfile(
        storm_s=300.0, mean_interval_s=0.5, wipe=1.0, damage=1.0, blackout=1.0, resize=1.0, move=1.0, stall=1.0
    )
    plan = make_plan(random.Random(1), replace(profile, wrong_wall=1.0), NAMES)
    assert {fault.kind for fault in plan} == set(FaultKind)
    assert [fault.at_s for fault in plan] == sorted(fault.at_s for fault in plan)


def test_a_plan_follows_from_its_seed_alone_and_weight_zero_means_never() -> None:
    profile = FaultProfile(crash=0.0)
    assert make_plan(random.Random(3), profile, NAMES) == make_plan(random.Random(3), profile, NAMES)
    kinds = {fault.kind for seed in range(50) for fault in make_plan(random.Random(seed), profile, NAMES)}
    assert FaultKind.CRASH not in kinds
    assert FaultKind.WIPE not in kinds


def test_a_fault_on_an_unknown_host_is_an_error() -> None:
    toy = ToyCluster(1, Flavour.DATAGRAM)
    Nemesis(toy.world.network, toy).start((Fault(0.1, 1.0, FaultKind.PAUSE, ("nobody",)),), 10.0)
    with pytest.raises(ValueError, match=r"pause nobody for 1\.000 s: no such host; there are n0"):
        toy.world.run(1.0)


def test_a_crash_that_the_cluster_refuses_is_skipped() -> None:
    toy = ToyCluster(1, Flavour.DATAGRAM)
    nemesis = Nemesis(toy.world.network, toy)
    nemesis.start(tuple(Fault(0.1, 5.0, FaultKind.CRASH, (name,)) for name in NAMES), 10.0)
    toy.world.run(1.0)
    assert nemesis.counts == {"crash": 2, "skipped crash": 3}


def test_no_fault_strikes_after_the_storm() -> None:
    toy = ToyCluster(1, Flavour.DATAGRAM)
    nemesis = Nemesis(toy.world.network, toy)
    pause, crash = (Fault(at_s, 50.0, kind, ("n0",)) for at_s, kind in ((1.0, FaultKind.PAUSE), (3.0, FaultKind.CRASH)))
    nemesis.start((pause, crash), storm_s=2.0)
    states = []
    for duration_s in (1.5, 2.5):
        toy.world.run(duration_s)
        states.append(toy.world.hosts["n0"].state)
    assert states == [HostState.PAUSED, HostState.UP]
    assert nemesis.counts == {"pause": 1}


def test_shrinking_a_plan_leaves_only_the_faults_that_matter() -> None:
    plan = make_plan(random.Random(9), FaultProfile(storm_s=60.0), NAMES)
    needed = (plan[4], plan[17], plan[-1])
    runs = 0

    def fails(part: Plan) -> bool:
        nonlocal runs
        runs += 1
        return all(fault in part for fault in needed)

    assert shrink(plan, fails) == needed
    assert runs <= 200


def test_an_invalid_fault_profile_is_refused() -> None:
    with pytest.raises(ValueError, match=r"pause=-1\.0: must not be negative"):
        FaultProfile(pause=-1.0)
    with pytest.raises(ValueError, match="need mean_interval_s > 0"):
        FaultProfile(mean_interval_s=0.0)
