"""The scenario of one seed: members, network, disks, settings, and the frequency of faults.

All intervals are shorter than in production by one factor, and so are the faults: what matters to the protocol is their
ratio, and a second of storm then costs little.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any

import msgspec

from concoord_ray.config import Config
from tests.sim.disk import StoreProfile
from tests.sim.faults import FaultKind, FaultProfile
from tests.sim.network import Flavour, NetworkProfile
from tests.support.tuning import TunedConfig

#: In a plan of faults: the replica that leads when the fault strikes.
LEADER = "the leader"


class Kind(Enum):
    """The simulated part of the system."""

    #: Acceptors and replicas that agree on opaque values.
    PROTOCOL = "protocol"
    #: PROTOCOL with the production storage on real files, which crashes and decay damage.
    STORAGE = "storage"
    #: PROTOCOL with values that take longer than an election timeout to arrive.
    THIN = "thin"
    #: The whole system, from the clients' sessions to the executors and the disks.
    FULL = "full"
    #: FULL with clients that use the whole threading family.
    THREADING = "threading"
    #: THREADING with several locks at once, read-write locks, latches, and a buffer that gives several items.
    LOCKS = "locks"
    #: FULL with clients that take permits and jobs, and make new ones.
    GRANTS = "grants"
    #: FULL with consumers of a work queue that hang, fail, end, and finish out of order.
    WORK = "work"
    #: FULL beside an object whose methods crash and hang.
    BUGS = "bugs"
    #: BUGS that strike by chance.
    FLAKY = "flaky"
    #: FULL beside objects whose answers, states or both are random, although their classes do not say so.
    FICKLE = "fickle"
    #: BUGS with calls that have idempotency keys, which all clients repeat.
    KEYS = "keys"
    #: BUGS while the leader's executor alone is stopped now and then.
    STALLS = "stalls"
    #: FULL with an archive whose bucket fails, and with runs that end in order or are taken over.
    ARCHIVE = "archive"
    #: FULL with an archive, and with wall clocks that are wrong for a while, by up to days in either direction.
    CLOCKS = "clocks"
    #: FULL with keys that are called and read just when their ``idle_ttl`` ends.
    IDLE = "idle"
    #: FULL with clients that restore an object in place.
    RESTORES = "restores"
    #: FULL with bursts of calls that are not waited for, and often with limits that they meet.
    ORDER = "order"
    #: ORDER with more reads, and with deposed leaders whose replies arrive among those of the next.
    DEPOSED = "deposed"
    #: FULL with objects whose async methods wait in asyncio's primitives.
    ASYNC = "async"
    #: ASYNC with objects whose ``max_concurrency`` queues their calls.
    QUEUED = "queued"
    #: Objects that call Ray, and clients that take turns as their dispatcher.
    OUTBOX = "outbox"
    #: Objects that call each other, to move money under a shared semaphore. Some of their methods crash.
    TRANSFERS = "transfers"
    #: TRANSFERS with crashes that strike only in replays.
    FLAKY_TRANSFERS = "flaky-transfers"
    #: Objects whose own calls, blocks and lookups fail after their methods have had an effect.
    ERRORS = "errors"

    @property
    def has_clients(self) -> bool:
        return self not in (Kind.PROTOCOL, Kind.STORAGE, Kind.THIN)


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """The parameters of a run, but for the plan of its faults."""

    seed: int
    kind: Kind
    config: Config
    network: NetworkProfile
    store: StoreProfile
    faults: FaultProfile
    clients: int
    #: Whether half of the clients' results come through a gateway, which may die too.
    has_gateway: bool
    threads: int
    think_max_s: float
    #: Share of the values that are so large that they take a while (where there are no clients).
    large_probability: float = 0.0
    #: Additional acceptors and replicas beside those of the first view, for resizes.
    spares: int = 0
    #: Usual maximum of the executor's time for a job; and the probability and maximum of a longer one.
    execute_max_s: float = 0.002
    slow_execute_probability: float = 0.0
    slow_execute_max_s: float = 0.5
    #: Period in which no snapshot can be taken, as for lack of memory.
    unsaved_s: tuple[float, float] = (0.0, 0.0)
    #: Size of the kernels' buffers for a stream that is not read.
    window_bytes: int = 64 << 10
    #: Election timeouts after the storm until a leader leads.
    elections_until_leader: int = 10
    #: Time after the storm until every call has ended, and dead clients hold nothing.
    patience_s: float = 20.0

    def lag_s(self, rng: random.Random) -> float:
        """Return the time that a thread takes for a job."""
        if rng.random() < self.slow_execute_probability:
            return rng.uniform(0, self.slow_execute_max_s)
        return rng.uniform(0, self.execute_max_s)

    @property
    def is_synced(self) -> bool:
        """Whether the members have ``storage=``. Otherwise their data survive their processes, but not their nodes."""
        return bool(self.config.storage)

    @property
    def has_files(self) -> bool:
        """Whether the simulated disks are real files."""
        return self.kind is Kind.STORAGE or self.kind.has_clients

    @property
    def partners(self) -> tuple[tuple[str, ...], ...]:
        """Pairs that are cut off together more often than by chance: the leader with a client, or with an acceptor."""
        with_whom = [f"client{index}" for index in range(self.clients)] or [
            f"acceptor{index}" for index in range(self.config.acceptors)
        ]
        if self.kind is Kind.STORAGE:  # It tests acceptors' disks, not replicas'.
            return tuple((name, LEADER) for name in with_whom)
        return tuple((LEADER, name) for name in with_whom)

    @property
    def is_calm(self) -> bool:
        """Whether the run has no faults, so that no call may fail."""
        return not any(self.faults.weight(kind) for kind in FaultKind)


_NO_FAULTS: dict[str, Any] = {
    "partition": 0.0, "mute": 0.0, "deafen": 0.0, "clog": 0.0, "pause": 0.0, "crash": 0.0, "wipe": 0.0,
    "damage": 0.0, "blackout": 0.0, "clock_jump": 0.0, "wall_step": 0.0, "clock_drift": 0.0, "resize": 0.0, "move": 0.0,
}  # fmt: skip


def draw(seed: int, kind: Kind) -> Scenario:
    """The scenario of a seed."""
    rng = random.Random(f"{seed}/scenario/{kind.value}")
    if kind is Kind.STORAGE:
        return _storage(seed, rng)
    if kind is Kind.THIN:
        return _thin(seed, rng)
    scenario = _full(seed, kind, rng) if kind.has_clients else _protocol(seed, rng)
    if kind is Kind.DEPOSED:  # A fault has to outlast an election.
        faults = replace(scenario.faults, storm_s=5.0, mean_interval_s=1.0, duration_min_s=1.2, late_replies=40.0)
        return replace(scenario, faults=faults, think_max_s=0.2)
    if kind is Kind.STALLS:
        faults = replace(scenario.faults, storm_s=5.0, mean_interval_s=0.7, duration_min_s=0.4, duration_max_s=3.0)
        return replace(scenario, faults=replace(faults, stall=6.0))
    if kind is Kind.ARCHIVE:
        return _with_archive(scenario, rng)
    if kind is Kind.CLOCKS:  # No other fault touches the clocks, so that the checks know the right time.
        config = msgspec.structs.replace(scenario.config, archive="s3://simulated", archive_retention_s=1000.0)
        faults = replace(scenario.faults, clock_jump=0.0, clock_drift=0.0, wall_step=0.0, wrong_wall=4.0)
        # Ensemble time would wait for a synchronous archive, and the checks of expiry measure in true time.
        config = msgspec.structs.replace(config, archive_takeover_s=0.9, archive_may_lose_calls=True)
        return replace(scenario, config=config, faults=faults)
    if kind is Kind.IDLE:  # The check measures in true time.
        return replace(scenario, faults=replace(scenario.faults, clock_jump=0.0, clock_drift=0.0))
    if kind is Kind.ORDER and seed % 2 and not scenario.is_calm:  # A few results are too many, so calls are deferred.
        return replace(scenario, config=msgspec.structs.replace(scenario.config, max_unacknowledged_bytes=1500))
    if kind is Kind.ERRORS and seed % 2 and not scenario.is_calm:  # A call that has begun may find no room to wait.
        scenario = replace(scenario, config=msgspec.structs.replace(scenario.config, max_parked_calls=4))
    # Their entries are large: each would lead to a snapshot.
    if kind in (Kind.TRANSFERS, Kind.FLAKY_TRANSFERS, Kind.ERRORS):
        config = msgspec.structs.replace(scenario.config, snapshot_log_bytes=rng.choice((5000, 20_000)))
        scenario = replace(scenario, config=config)
    if kind is Kind.FULL:
        scenario = _with_unsaved_state(scenario)
    return _with_long_log(scenario) if kind in (Kind.FULL, Kind.PROTOCOL, Kind.TRANSFERS) else scenario


def _with_archive(scenario: Scenario, rng: random.Random) -> Scenario:
    """Add an archive. Its retention and the log's limit are often so small that both are reached in one storm."""
    config = msgspec.structs.replace(
        scenario.config,
        archive="s3://simulated",
        archive_may_lose_calls=scenario.seed % 4 == 3 or scenario.is_calm,  # An outage would make calls fail.
        archive_takeover_s=0.9,
        archive_retention_s=rng.choice((0.4, 1.0, 1000.0)),
        max_log_bytes=rng.choice((6000, 6000, scenario.config.max_log_bytes)),
    )
    return replace(scenario, config=config)


def _with_unsaved_state(scenario: Scenario) -> Scenario:
    """In one of four seeds, let no snapshot be taken for a while."""
    rng = random.Random(f"{scenario.seed}/unsaved")
    if rng.random() >= 1 / 4:
        return scenario
    storm_s = scenario.faults.storm_s
    return replace(scenario, unsaved_s=(rng.uniform(0, storm_s / 2), rng.uniform(storm_s / 2, storm_s)))


def _with_long_log(scenario: Scenario) -> Scenario:
    """In one of six seeds, leave absent replicas out of the view, or hold back commands."""
    rng = random.Random(f"{scenario.seed}/long log/{scenario.kind.value}")
    if rng.random() >= 1 / 6:
        return scenario
    max_log_bytes = rng.choice((2000, 6000) if scenario.kind.has_clients else (500, 1500))
    return replace(scenario, config=msgspec.structs.replace(scenario.config, max_log_bytes=max_log_bytes))


def _full(seed: int, kind: Kind, rng: random.Random) -> Scenario:
    is_synced = rng.random() < 0.5
    has_bugs = kind in (Kind.BUGS, Kind.FLAKY, Kind.FICKLE, Kind.KEYS, Kind.STALLS, Kind.OUTBOX)
    has_bugs |= kind in (Kind.TRANSFERS, Kind.FLAKY_TRANSFERS)
    calm = rng.random() < 0.04 and not has_bugs
    spares = 0 if calm else rng.choice((0, 0, 1))
    config = _whole(_config(rng, is_synced), rng)
    if calm or seed % 8 == 7:  # Only the time since a call then leads to a comparison.
        config = msgspec.structs.replace(config, digest_interval_slots=1_000_000)
    return Scenario(
        seed=seed,
        kind=kind,
        config=config,
        network=NetworkProfile() if calm else _tcp(rng),
        store=StoreProfile() if calm else _store(rng),
        faults=FaultProfile(
            storm_s=rng.uniform(2.0, 4.0),
            mean_interval_s=rng.choice((0.2, 0.35, 0.7)),
            duration_min_s=0.02,
            duration_max_s=1.5,
            max_jump_s=6.0,
            **(
                _NO_FAULTS
                if calm
                else {**_weights(rng, is_synced), "resize": 0.5 * spares, "move": rng.choice((0.0, 0.3))}
            ),
        ),
        clients=rng.choice((2, 2, 3)),
        has_gateway=rng.random() < 0.5,
        threads=rng.choice((2, 3)),
        think_max_s=rng.choice((0.1, 0.3, 0.6)),
        # An executor that falls behind the others is a fault: its replica gives up the leadership.
        slow_execute_probability=rng.choice((0.0, 0.0, 0.02, 0.1)) * (not calm),
        spares=spares,
        window_bytes=rng.choice((1 << 10, 16 << 10, 64 << 10)),
    )


def _protocol(seed: int, rng: random.Random) -> Scenario:
    kind = rng.random()
    if kind < 0.4:
        return _duel(seed, rng)
    if kind < 0.5:
        return _rebuilding(seed, rng)
    is_synced = rng.random() < 0.5
    spares = rng.choice((0, 0, 1, 2))
    return Scenario(
        seed=seed,
        kind=Kind.PROTOCOL,
        config=_config(rng, is_synced),
        network=_network(rng),
        store=_store(rng),
        faults=FaultProfile(
            storm_s=rng.uniform(2.0, 6.0),
            mean_interval_s=rng.choice((0.1, 0.2, 0.4)),
            duration_min_s=0.02,
            duration_max_s=1.5,
            max_jump_s=3.0,
            **{**_weights(rng, is_synced), "resize": 0.3 * spares},
        ),
        clients=0,
        has_gateway=False,
        threads=0,
        think_max_s=rng.choice((0.02, 0.05, 0.1)),
        spares=spares,
    )


def _duel(seed: int, rng: random.Random) -> Scenario:
    """Leaders change faster than messages arrive: many messages are of old ballots, often of the same replica."""
    return Scenario(
        seed=seed,
        kind=Kind.PROTOCOL,
        config=msgspec.structs.replace(
            _config(rng, is_synced=rng.random() < 0.3),
            replicas=2,
            heartbeat_interval_s=0.05,
            election_timeout_s=0.1,
            retransmit_interval_s=0.3,
        ),
        network=NetworkProfile(
            flavour=Flavour.DATAGRAM,
            delay_max_s=0.02,
            slow_probability=rng.choice((0.1, 0.2, 0.4)),
            slow_max_s=rng.choice((0.3, 0.8)),
            loss_probability=rng.choice((0.0, 0.05)),
            duplicate_probability=rng.choice((0.0, 0.2)),
        ),
        store=_store(rng),
        faults=FaultProfile(
            storm_s=rng.uniform(4.0, 8.0),
            mean_interval_s=0.1,
            duration_min_s=0.05,
            duration_max_s=0.4,
            **{
                **_NO_FAULTS,
                "pause": 1.0,
                "crash": 0.1,
                "wipe": 0.1,
                "clog": 0.3,
                "mute": 1.0,
                "deafen": 1.0,
                "partition": 1.0,
            },
        ),
        clients=0,
        has_gateway=False,
        threads=0,
        think_max_s=rng.choice((0.02, 0.05)),
    )


def _rebuilding(seed: int, rng: random.Random) -> Scenario:
    """With disks: members join, leave and lose their disks, and again and again all restart from the remaining data."""
    return Scenario(
        seed=seed,
        kind=Kind.PROTOCOL,
        config=msgspec.structs.replace(
            _config(rng, is_synced=True),
            replicas=rng.choice((2, 3)),
            snapshot_log_bytes=rng.choice((100, 1000)),
            truncate_slots=rng.choice((3, 20)),
        ),
        network=NetworkProfile(flavour=Flavour.CONNECTION, detect_min_s=0.02, detect_max_s=0.2),
        store=StoreProfile(),
        faults=FaultProfile(
            storm_s=rng.uniform(3.0, 6.0),
            mean_interval_s=0.15,
            duration_min_s=0.02,
            duration_max_s=0.5,
            **{
                **_NO_FAULTS,
                "crash": 1.0,
                "wipe": 0.7,
                "damage": 0.3,
                "blackout": 1.0,
                "resize": 1.5,
                "partition": 0.3,
            },
        ),
        clients=0,
        has_gateway=False,
        threads=0,
        think_max_s=rng.choice((0.02, 0.05)),
        spares=2,
    )


def _thin(seed: int, rng: random.Random) -> Scenario:
    """Large values over a slow network: no live member may be treated as dead, and nothing may be sent twice."""
    return Scenario(
        seed=seed,
        kind=Kind.THIN,
        config=msgspec.structs.replace(_config(rng, is_synced=False), max_slots_in_flight=rng.choice((1, 2, 3))),
        network=NetworkProfile(
            flavour=Flavour.CONNECTION,
            detect_min_s=0.02,
            detect_max_s=0.2,
            bytes_per_s=rng.choice((100e3, 200e3, 400e3)),
        ),
        store=StoreProfile(),
        faults=FaultProfile(
            storm_s=rng.uniform(5.0, 15.0),
            mean_interval_s=rng.choice((1.0, 3.0)),
            duration_min_s=0.02,
            duration_max_s=0.5,
            **{**_NO_FAULTS, "wipe": 1.0, "pause": 0.5, "partition": 0.3},
        ),
        clients=0,
        has_gateway=False,
        threads=0,
        think_max_s=1.0,
        large_probability=0.5,
        elections_until_leader=60,  # The values in phase 1 take long to arrive.
        patience_s=60.0,
    )


def _storage(seed: int, rng: random.Random) -> Scenario:
    """Disks fail: acceptors crash in the middle of commits, and find damaged files."""
    spares = rng.choice((0, 0, 1))
    return Scenario(
        seed=seed,
        kind=Kind.STORAGE,
        config=msgspec.structs.replace(
            _config(rng, is_synced=True),
            acceptors=rng.choice((3, 5)),
            truncate_slots=rng.choice((5, 50, 10_000)),
        ),
        network=_network(rng),
        store=StoreProfile(
            sync_max_s=rng.choice((0.002, 0.02)),
            stall_probability=rng.choice((0.0, 0.02)),
            stall_max_s=0.2,
            sync_failure_probability=rng.choice((0.0, 0.01, 0.03)),
        ),
        faults=FaultProfile(
            storm_s=rng.uniform(1.0, 3.0),
            mean_interval_s=rng.choice((0.05, 0.1, 0.2)),
            duration_min_s=0.02,
            duration_max_s=0.4,
            **{**_NO_FAULTS, "crash": 2.0, "damage": 2.0, "blackout": rng.choice((0.0, 0.5)), "pause": 0.5,
               "partition": rng.choice((0.0, 0.5)), "wipe": 0.1, "resize": 0.3 * spares},
        ),
        clients=0,
        has_gateway=False,
        threads=0,
        think_max_s=rng.choice((0.005, 0.02, 0.05)),
        spares=spares,
    )  # fmt: skip


def _config(rng: random.Random, is_synced: bool) -> Config:
    return TunedConfig(
        storage="on disk" if is_synced else "",
        snapshot_log_bytes=rng.choice((100, 1000, 10_000)),
        acceptors=rng.choice((3, 3, 3, 5)),
        replicas=rng.choice((2, 3, 3)),
        heartbeat_interval_s=0.1,
        election_timeout_s=0.5,
        retransmit_interval_s=0.15,
        session_ttl_s=rng.choice((0.5, 1.0, 2.0)),
        quorum_timeout_s=rng.choice((3.0, 8.0)),
        max_slots_in_flight=rng.choice((1, 3, 16)),
        max_queued_commands=rng.choice((3, 1000, 1000)),
        catch_up_page_bytes=rng.choice((400, 2000, 1 << 20)),
        truncate_slots=rng.choice((5, 50, 10_000)),
        digest_interval_slots=rng.choice((7, 30)),
    )


def _whole(config: Config, rng: random.Random) -> Config:
    """Draw the settings that only whole roles use."""
    return msgspec.structs.replace(
        config,
        registries=rng.choice((1, 1, 2)),
        disk_retry_s=0.3,
        method_timeout_s=0.3,
        cancel_timeout_s=rng.choice((0.5, 3.0)),
    )


def _tcp(rng: random.Random) -> NetworkProfile:
    return NetworkProfile(
        slow_probability=rng.choice((0.0, 0.01)), detect_min_s=0.02, detect_max_s=rng.choice((0.2, 1.0))
    )


def _network(rng: random.Random) -> NetworkProfile:
    if rng.random() < 0.5:
        return NetworkProfile(
            flavour=Flavour.CONNECTION,
            slow_probability=rng.choice((0.0, 0.01)),
            detect_min_s=0.02,
            detect_max_s=rng.choice((0.2, 1.0)),
        )
    return NetworkProfile(
        flavour=Flavour.DATAGRAM,
        slow_probability=rng.choice((0.0, 0.02, 0.1)),
        slow_max_s=rng.choice((0.1, 1.0)),
        loss_probability=rng.choice((0.0, 0.02, 0.15)),
        duplicate_probability=rng.choice((0.0, 0.05)),
        detect_min_s=0.1,
        detect_max_s=1.0,
    )


def _store(rng: random.Random) -> StoreProfile:
    return StoreProfile(
        stall_probability=rng.choice((0.0, 0.01)),
        stall_max_s=0.5,
        torn_probability=0.3,
        sync_failure_probability=rng.choice((0.0, 0.0, 0.01)),
    )


def _weights(rng: random.Random, is_synced: bool) -> dict[str, Any]:
    return {
        "partition": rng.choice((0.0, 1.0)),
        "mute": rng.choice((0.0, 0.5)),
        "deafen": rng.choice((0.0, 0.5)),
        "clog": rng.choice((0.0, 0.5)),
        "pause": rng.choice((0.0, 1.0)),
        "crash": rng.choice((0.5, 2.0)),
        "wipe": 0.2 if is_synced else 1.0,
        "damage": 0.2,
        "blackout": rng.choice((0.0, 0.3, 1.0)),
        "clock_jump": rng.choice((0.0, 0.0, 0.3)),
        "wall_step": rng.choice((0.0, 0.3)),
        "clock_drift": rng.choice((0.0, 0.3)),
    }
