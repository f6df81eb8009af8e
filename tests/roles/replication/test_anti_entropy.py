"""The digests of replies go into the log, and followers tell the leader where they differ."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest

from concoord_ray.config import Config
from concoord_ray.objects import Counter
from concoord_ray.paxos.messages import SnapshotChunk, SnapshotComing, SnapshotPull
from concoord_ray.protocol.applied import Applied, FaultRecordsExecuted
from concoord_ray.protocol.batches import Batch, SlotDigests
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.client_messages import NotLeader, Read, Reply, Request
from concoord_ray.protocol.commands import Outcome
from concoord_ray.protocol.decoding import decode_batch
from concoord_ray.protocol.user_code_faults import FaultKind, FaultRecord
from concoord_ray.roles.replication.anti_entropy import AntiEntropy
from concoord_ray.roles.replication.repair_backoff import RepairBackoff
from concoord_ray.roles.replication.snapshot_transfer import Snapshot
from concoord_ray.roles.replication.state_replacement import StateReplacement
from concoord_ray.roles.replication.unlogged_digests import _DIGEST_BYTES, UnloggedDigests
from concoord_ray.runtime.seeded_samples import rotating_sample
from tests.paxos.pieces import follower, replica, sent
from tests.support.cluster import Client, Cluster, entry_of

# Objects that are compared in turn.


def test_successive_checkpoints_compare_all_objects() -> None:
    assert rotating_sample([1, 2, 3], 5, 3) == [1, 2, 3]
    assert rotating_sample([], 5, 3) == []
    for step in (1, 1000, 1024, 987):
        turns = [rotating_sample(range(1000), slot * step, 100) for slot in range(100)]
        assert {len(set(turn)) for turn in turns} == {100}
        assert len({number for turn in turns for number in turn}) == 1000


# Clusters with a replica whose state diverges.


CONFIG = Config(digest_interval_slots=10)


class Careless:
    """Has nondeterministic methods. Each test tells the instances which replica they are on."""

    #: Not part of the state.
    number = -1

    def __init__(self) -> None:
        self.total = 0

    def __getstate__(self) -> dict[str, Any]:
        return {"total": self.total}

    def add(self) -> int:
        self.total += 1
        return self.total

    def drift(self, replica: int) -> None:
        """Change the state on one replica, and return nothing."""
        self.total += self.number == replica

    def whoami(self) -> int:
        return self.number


def started(config: Config = CONFIG) -> tuple[Cluster, Client, int]:
    cluster = Cluster(config)
    client = cluster.client()
    careless = client.create(Careless)
    cluster.run(0.2)
    for node in cluster.nodes.values():
        ((_, instance),) = node.executor.objects.instances()
        instance.number = node.me.index
    return cluster, client, careless


def batches_since(cluster: Cluster, slot: int) -> list[Batch]:
    return [decode_batch(each.value) for each in cluster.leader.core.replica.learner.page(slot, 1 << 20)]


def at_rest() -> tuple[Cluster, Client, int]:
    cluster, client, careless = started(Config())
    cluster.run(2.0)
    return cluster, client, careless


def test_digests_go_with_the_next_call_or_follow_within_two_ticks() -> None:
    cluster, client, careless = at_rest()
    core = cluster.leader.core
    first = core.applied_slot
    for _ in range(3):
        client.call(careless, "add")
    cluster.run(0.04)
    batches = batches_since(cluster, first)
    assert [[each.slot - first for each in batch.digests] for batch in batches[:4]] == [[], [0], [1], [2]]
    cluster.run(0.2)
    assert not any(
        node.executor.state.checks.unchecked or node.core.anti_entropy.digests.unchecked
        for node in cluster.nodes.values()
    )


def test_a_leader_logs_its_last_digests_in_batches_that_fit_into_frames_before_it_ends_the_run() -> None:
    cluster = Cluster(Config(max_frame_bytes=64 << 10))
    client, core, now_s = cluster.client(), cluster.leader.core, cluster.now_s
    first, half = core.applied_slot, (cluster.config.max_frame_bytes - cluster.config.max_payload_bytes) // 2
    sizes = [each * half // _DIGEST_BYTES for each in (1, 1, 1, 3, 1)]
    replied = [SlotDigests(first + at, dict.fromkeys(range(size), 0), {}) for at, size in enumerate(sizes)]
    for digests in (replied, []):
        core.executed(Applied(first, digests=digests, unchecked_slot=first + 1), now_s)
    assert (core.checked_slot, core.is_quiescent(now_s)) == (first, False)
    core.end(now_s)
    cluster.settle()
    batches = [decode_batch(each.value) for each in core.replica.learner.page(first, 1 << 20)]
    assert [list(each.digests) for each in batches] == [replied[1:3], replied[3:4], replied[4:], []]
    core.receive_client(client.me, Request(entry_of(client, 8)), now_s)
    assert (core.replica.view.is_last, core.outbox.messages) == (True, [(client.me, NotLeader(None, True))])
    core.anti_entropy.digests.unchecked[first] = replied[0]
    assert core.checked_slot == core.applied_slot, "no leader is left to wait for"


def test_a_leader_that_is_elected_a_second_time_logs_its_lost_digests_again() -> None:
    cluster = Cluster(Config(replicas=1))
    client, node = cluster.client(), cluster.leader
    careless = client.create(Careless)
    cluster.run(0.2)
    slot = node.core.applied_slot
    client.call(careless, "add")
    cluster.cut.add(node.me)  # No acceptor gets the slots with the digests.
    cluster.run(2 * cluster.config.election_timeout_s)
    assert (node.core.replica.is_leader, slot in node.core.anti_entropy.digests.unchecked) == (False, True)
    cluster.heal()
    cluster.run(3 * cluster.config.election_timeout_s)
    assert slot in [each.slot for batch in batches_since(cluster, slot) for each in batch.digests]


def totals(cluster: Cluster, object_id: int) -> list[int]:
    return [node.executor.objects[object_id].instance.total for node in cluster.nodes.values()]


def test_a_difference_is_reported_within_a_tenth_of_a_second_and_the_leaders_state_counts() -> None:
    cluster, client, careless = at_rest()
    first = cluster.leader.core.applied_slot
    client.call(careless, "drift", cluster.leader.me.index)
    cluster.run(0.1)
    reports = {(each.objects, each.method) for batch in batches_since(cluster, first) for each in batch.differences}
    assert reports == {((careless,), "self.total")}
    cluster.run(0.5)
    assert totals(cluster, careless) == [1, 1, 1]


def test_an_object_that_differs_in_every_call_is_repaired_after_pauses_that_double() -> None:
    cluster, client, careless = at_rest()
    repaired_at_s = []
    began_s = cluster.now_s
    while cluster.now_s < began_s + 17:
        client.call(careless, "drift", cluster.leader.me.index)
        before = totals(cluster, careless)
        cluster.run(0.25)
        follower_index = (cluster.leader.me.index + 1) % 3
        if totals(cluster, careless)[follower_index] != before[follower_index]:
            repaired_at_s.append(cluster.now_s - began_s)
    assert [round(later - earlier) for earlier, later in pairwise(repaired_at_s)] == [1, 2, 4, 8]


def test_a_follower_that_differs_lets_one_that_does_not_lead(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RepairBackoff, "begin_if_due", lambda *_: False)
    cluster, client, careless = at_rest()
    old = cluster.leader.me
    client.call(careless, "drift", (old.index + 1) % 3)  # That replica would be the first to try.
    cluster.run(0.5)
    cluster.cut.add(old)
    for node in cluster.nodes.values():
        node.core.disconnected(old, cluster.now_s)
    cluster.run(0.5)
    assert cluster.nodes[(old.index + 2) % 3].core.replica.is_leader


def test_another_reply_with_the_same_state_gets_an_examination_and_nothing_else() -> None:
    cluster, client, careless = at_rest()
    first = cluster.leader.core.applied_slot
    client.call(careless, "whoami")
    cluster.run(1.0)
    batches = batches_since(cluster, first)
    assert {(batch.checksums, batch.differences) for batch in batches} == {((), ()), ((careless,), ())}
    assert not any(
        node.executor.state.checks.other_replies or node.core.anti_entropy.has_work for node in cluster.nodes.values()
    )


def test_a_lost_report_of_another_reply_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, client, careless = at_rest()
    first = cluster.leader.core.applied_slot
    with monkeypatch.context() as patch:
        patch.setattr(AntiEntropy, "receive", lambda *_: None)
        client.call(careless, "whoami")
        cluster.run(0.5)
    cluster.run(0.1)
    assert [batch.checksums for batch in batches_since(cluster, first) if batch.checksums] == [(careless,)]


def test_a_follower_whose_tokens_differ_takes_the_leaders_snapshot() -> None:
    cluster, client, careless = at_rest()
    cluster.nodes[(cluster.leader.me.index + 1) % 3].executor.state.tokens.last_token += 7
    for _ in range(2):
        client.call(careless, "add")
    cluster.run(1.0)
    assert len({node.executor.state.tokens.last_token for node in cluster.nodes.values()}) == 1


def test_calls_share_one_comparison_and_shipped_objects_need_none() -> None:
    cluster, client, careless = started(Config())
    counter = client.create(Counter)
    for object_id, method, comparisons in ((careless, "add", 1), (counter, "increment", 0)):
        first = cluster.leader.core.applied_slot
        for _ in range(5):
            client.call(object_id, method)
        cluster.run(5.0)
        assert sum(batch.compares for batch in batches_since(cluster, first)) == comparisons


def test_a_slot_is_unchecked_until_the_digests_of_its_comparison_are_checked() -> None:
    digests = UnloggedDigests(Config())
    digests.executed(Applied(5, unchecked_slot=5, compare_at_ns=0, uncompared_slot=3), 0.0)
    digests.executed(Applied(7, digests=[SlotDigests(6, {}, {}, {1: (32, b"")})], unchecked_slot=6), 0.0)
    assert min(digests.unverified_slots()) == 3
    digests.executed(Applied(8, unchecked_slot=8), 0.0)
    assert digests.unverified_slots() == []


def test_a_leader_that_is_being_stopped_compares_without_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("concoord_ray.executor.state_machine.tables.comparison_schedule._MIN_PAUSE_NS", 1_000_000_000)
    cluster, client, careless = at_rest()
    core = cluster.leader.core
    for _ in range(3):
        client.call(careless, "add")
        cluster.run(0.1)
    assert core.checked_slot < (slot := core.applied_slot)
    core.batcher.is_stopping = True
    cluster.run(0.1)
    assert core.checked_slot >= slot


# Replicas whose state contradicts a fault record.

LATE = (FaultRecord((1,), "Careless.add", "crashed"),)


def test_a_replica_that_contradicts_the_log_sends_no_snapshot() -> None:
    """Not even one that it made before the fault record."""
    one = follower(0)
    one.learner.jump(50)
    state = StateReplacement(one, CONFIG)
    pull = SnapshotPull(10, -1, 0)
    state.receive(replica(2), pull, 0.0)
    state.publish_snapshot(Snapshot(50, ChunkedBytes.of(b"wrong")), 0.1)
    assert any(isinstance(message, SnapshotChunk) and message.data for _, message in sent(one.outputs))
    state.on_fault_records(LATE, 40, is_late=True, now_s=0.2)
    state.receive(replica(2), pull, 0.3)
    state.publish_snapshot(Snapshot(50, ChunkedBytes.of(b"wrong")), 0.3)  # Begun before the fault record.
    ((_, answer),) = sent(one.outputs)
    assert isinstance(answer, SnapshotChunk)
    assert (answer.slot, answer.data) == (10, b""), "another is to be asked"
    state._consistent_from = 0
    state.receive(replica(2), pull, 0.4)
    ((_, again),) = sent(one.outputs)
    assert isinstance(again, SnapshotComing), "it is made anew, of a state that is right"


def test_a_candidate_that_contradicts_the_log_gives_up_and_asks_for_a_snapshot_with_the_fault_record() -> None:
    one = follower(0)
    one._scout(0.0)
    state = StateReplacement(one, CONFIG)
    state.on_fault_records(LATE, 40, is_late=True, now_s=0.2)
    assert not one.leader.is_scouting
    state.tick(0.3)
    assert [message.above for _, message in sent(one.outputs) if isinstance(message, SnapshotPull)] == [39]


@pytest.mark.parametrize("is_late", [False, True])
def test_a_follower_that_contradicts_the_log_reports_no_difference(is_late: bool) -> None:
    """It has executed a call that the others have skipped, which says nothing about the object's class."""
    one = follower(0)
    one.election.leader = replica(1)
    anti_entropy = AntiEntropy(CONFIG)
    difference = FaultRecord((1,), "self.total", "differs", slot=39, kind=FaultKind.STATE)
    anti_entropy.record_divergences((difference,), rollback_slot=0)
    StateReplacement(one, CONFIG).on_fault_records(LATE, 40, is_late=is_late, now_s=0.2)
    anti_entropy.executed(Applied(40, [], []), one, 0.2)
    anti_entropy.tick(one, None, 0.2)
    assert [to for to, _ in sent(one.outputs)] == ([] if is_late else [replica(1)])


def test_a_leader_that_contradicts_the_log_sends_no_results() -> None:
    cluster, client, _ = started()
    core = cluster.leader.core
    core.receive_client(client.me, Read(entry_of(client, 7, b"read")), cluster.now_s)
    core.receive_client(client.me, Request(entry_of(client, 8, b"call")), cluster.now_s)
    core.outbox.messages.clear()
    read, called = (Reply(entry_of(client, 0).session, seq, Outcome.VALUE, b"wrong") for seq in (7, 8))
    core.executed(Applied(core.applied_slot, [called], [FaultRecordsExecuted(LATE, is_late=True)]), cluster.now_s)
    core.answer(read)
    assert not any(isinstance(message, Reply) for _, message in core.outbox.messages)
    assert core.reads.ready == []
    assert any(isinstance(message, NotLeader) for _, message in core.outbox.messages)
