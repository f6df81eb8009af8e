"""The digests of replies go into the log, and a follower whose state differs takes the leader's."""

from __future__ import annotations

import logging
from collections import defaultdict
from typing import Any
from unittest.mock import patch

import pytest

from concoord_ray.config import Config
from concoord_ray.objects import Counter
from concoord_ray.paxos.messages import SnapshotChunk, SnapshotComing, SnapshotPull
from concoord_ray.pickling.digest import in_turn
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import Batch, FaultKind, FaultRecord, Outcome, ReplyDigests
from concoord_ray.protocol.decoding import decode_batch
from concoord_ray.protocol.executor_results import Applied, DigestReport, ObjectDigest, Reinstall
from concoord_ray.protocol.messages import NotLeader, Read, Reply, Request
from concoord_ray.replication.divergence import Comparison
from concoord_ray.replication.service import _DIGEST_BYTES
from concoord_ray.replication.snapshot_transfer import Snapshot, StateKeeping
from concoord_ray.runtime.methods import readonly
from concoord_ray.runtime.timer import call_later
from concoord_ray.state_machine.state_machine import StateMachine
from tests.paxos.pieces import follower, replica, sent
from tests.state_machine.test_reply_digests import Oracle
from tests.support.cluster import Client, Cluster, entry_of

# Objects that are compared in turn.


def test_successive_checkpoints_compare_all_objects() -> None:
    assert in_turn([1, 2, 3], 5, 3) == [1, 2, 3]
    assert in_turn([], 5, 3) == []
    for step in (1, 1000, 1024, 987):
        turns = [in_turn(range(1000), slot * step, 100) for slot in range(100)]
        assert {len(set(turn)) for turn in turns} == {100}
        assert len({number for turn in turns for number in turn}) == 1000


def test_the_reports_of_the_last_eight_slots_since_a_fault_record_are_compared() -> None:
    comparison = Comparison(replica(0))
    comparison.begin_after(1)
    assert not any(comparison.add(replica(index), DigestReport(1, (), bytes(index))) for index in (0, 1))
    assert not any(comparison.add(replica(1), DigestReport(slot, (), b"other")) for slot in range(2, 11))
    found = [comparison.add(replica(0), DigestReport(slot, (), b"own")) for slot in (2, 3)]
    assert [each and each[0] for each in found] == [None, [replica(1)]]
    assert "at slot 3 in the state of sessions, tokens or time" in str(found)
    comparison.clear()
    assert comparison.add(replica(0), DigestReport(4, (), b"own")) is None
    for ran, ending in (("abcdefgh", "C.h."), ("abcdefghi", "C.h and 1 more.")):
        told = comparison.add(replica(1), DigestReport(4, (ObjectDigest(1, "C", b"", ran=tuple(ran)),), b"own"))
        assert (ending in str(told), "@readonly" in str(told)) == (True, False)


# Clusters with a replica whose state diverges.


CONFIG = Config(digest_interval_slots=10)


class Careless:
    """Has nondeterministic methods. Each test tells the instances which replica they are on."""

    #: Not part of the state.
    number = -1

    def __init__(self) -> None:
        self.total = 0
        self.seen: dict[str, int] = defaultdict(int)

    def __getstate__(self) -> dict[str, Any]:
        return {"total": self.total, "seen": self.seen}

    def add(self) -> int:
        self.total += 1
        return self.total

    @readonly
    def look(self) -> int:
        return self.seen["key"]

    def drift(self, replica: int) -> None:
        """Change the state on one replica, and return nothing."""
        self.total += self.number == replica

    def scatter(self) -> None:
        """Give each replica another state."""
        self.total += self.number

    def drift_later(self, replica: int) -> None:
        call_later(5.0, self.drift, replica)


def started(config: Config = CONFIG) -> tuple[Cluster, Client, int]:
    cluster = Cluster(config)
    client = cluster.client()
    careless = client.create(Careless)
    cluster.run(0.2)
    for node in cluster.nodes.values():
        ((_, instance),) = node.executor.objects.instances()
        instance.number = node.me.index
    return cluster, client, careless


def totals(cluster: Cluster) -> set[int]:
    return {each.total for node in cluster.nodes.values() for _, each in node.executor.objects.instances()}


def notes(cluster: Cluster) -> list[str]:
    """Return the texts for the status, which every replica must have."""
    (told,) = {tuple(node.service.state.divergences.values()) for node in cluster.nodes.values()}
    return [each.text for each in told]


def at_rest() -> tuple[Cluster, Client, int]:
    cluster, client, careless = started(Config())
    cluster.run(2.0)
    return cluster, client, careless


def test_digests_go_with_the_next_call_or_follow_within_two_ticks() -> None:
    cluster, client, careless = at_rest()
    service = cluster.leader.service
    first = service.applied_slot
    for _ in range(3):
        client.call(careless, "add")
        service.tick(cluster.now_s)
    cluster.run(0.04)
    batches = [decode_batch(each.value) for each in service.replica.learner.page(first, 1 << 20)]
    assert [[each.slot - first for each in batch.replied] for batch in batches[:4]] == [[], [0], [1], [2]]
    cluster.run(0.2)
    assert not any(node.executor.state.unchecked or node.service.unchecked for node in cluster.nodes.values())


def test_a_leader_logs_its_last_digests_in_batches_that_fit_into_frames_before_it_ends_the_run() -> None:
    cluster = Cluster(Config(max_frame_bytes=64 << 10))
    client, service, now_s = cluster.client(), cluster.leader.service, cluster.now_s
    first, half = service.applied_slot, (cluster.config.max_frame_bytes - cluster.config.max_payload_bytes) // 2
    sizes = [each * half // _DIGEST_BYTES for each in (1, 1, 1, 3, 1)]
    replied = [ReplyDigests(first + at, dict.fromkeys(range(size), 0), {}) for at, size in enumerate(sizes)]
    for digests in (replied, []):
        service.executed(Applied(first, replied=digests, unchecked_slot=first + 1), now_s)
    assert (service.checked_slot, service.is_at_rest(now_s)) == (first + 1, False)
    service.end(now_s)
    cluster.settle()
    batches = [decode_batch(each.value) for each in service.replica.learner.page(first, 1 << 20)]
    assert [list(each.replied) for each in batches] == [replied[1:3], replied[3:4], replied[4:], []]
    service.receive_client(client.me, Request(entry_of(client, 8)), now_s)
    assert (service.replica.view.is_last, service.to_clients) == (True, [(client.me, NotLeader(None, True))])
    service.unchecked[first] = replied[0]
    assert service.checked_slot == service.applied_slot, "no leader is left to wait for"


@pytest.mark.parametrize("has_follower_drifted", [False, True])
def test_the_state_that_gave_the_answers_wins_within_two_seconds(has_follower_drifted: bool) -> None:
    cluster, client, careless = at_rest()
    leader = cluster.leader.me.index
    client.call(careless, "drift", (leader + has_follower_drifted) % 3)
    cluster.run(2.0)
    (note,) = notes(cluster)
    assert f"object {careless} (Careless)" in note
    assert note.endswith("on every replica: Careless.drift.")
    assert (cluster.leader.me.index, totals(cluster)) == (leader, {0 if has_follower_drifted else 1})


def test_equal_replicas_log_no_divergence(caplog: pytest.LogCaptureFixture) -> None:
    cluster, client, careless = started()
    for _ in range(60):
        client.call(careless, "add")
    cluster.run(1.0)
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]


@pytest.mark.parametrize("n_dead", [0, 1])
def test_a_read_that_changes_the_state_is_named(n_dead: int) -> None:
    cluster, client, careless = at_rest()
    if n_dead:
        cluster.kill((cluster.leader.me.index + 1) % 3)
    client.read(careless, "look")
    client.call(careless, "add")
    cluster.run(6.0)
    (note,) = notes(cluster)
    assert "Careless.look" in note
    assert ("Careless.add" in note) == bool(n_dead), "two followers that agree clear the other methods"
    assert cluster.leader.service.state.fault_records.take_due(cluster.now_s) == ()
    assert all(node.executor.objects[careless].instance.seen for node in cluster.nodes.values())


def test_each_class_gets_its_own_note() -> None:
    cluster, client, careless = at_rest()
    other = client.create(Oracle)
    cluster.leader.executor.objects[other].instance.answer = 1
    client.read(careless, "look")
    client.call(careless, "add")
    cluster.run(2.0)
    assert sorted(note.rpartition(": ")[2] for note in notes(cluster)) == ["Careless.look.", "Oracle.__init__."]


def test_a_lasting_difference_gets_one_note_and_ever_fewer_repairs(caplog: pytest.LogCaptureFixture) -> None:
    cluster, client, careless = at_rest()
    with patch.object(StateMachine, "restore", autospec=True, side_effect=StateMachine.restore) as restore:
        for _ in range(16):
            cluster.leader.executor.objects[careless].instance.total += 1
            client.call(careless, "drift", 9)
            cluster.run(1.2)
    assert len(notes(cluster)) == caplog.text.count("have diverged") == 1
    assert 2 * 3 <= restore.call_count <= 2 * 5


def test_a_follower_that_keeps_answering_differently_waits_longer_for_each_repair() -> None:
    one, waits_s, now_s = follower(0), [], 1000.0
    state, machine = StateKeeping(one, CONFIG), StateMachine("here")
    for pause_s, log_bytes in (*[(0, 0)] * 5, (0, CONFIG.max_log_bytes), (100, 0)):
        since_s, one.learner.log_bytes = now_s + pause_s, log_bytes
        state.fault_records.stopped_at(FaultRecord((1,), "Careless.add", "differs", 0, 0, FaultKind.REPLY), since_s)
        for now_s in (since_s + tick / 2 for tick in range(100)):
            state.tick(now_s)
            if any(isinstance(message, SnapshotPull) for _, message in sent(one.outputs)):
                break
        waits_s.append(now_s - since_s)
        machine.apply_batch(machine.next_slot, Batch(0, 0, ()))
        state.go_on_from(machine.snapshot(), now_s)
    assert [each / CONFIG.election_timeout_s for each in waits_s] == [1, 2, 4, 8, 8, 1, 1]
    assert "Careless.add of object 1 in slot 0 differs" in state.divergences["Careless.add"].text


def test_a_timer_that_differs_is_named() -> None:
    cluster, client, careless = at_rest()
    client.call(careless, "drift_later", 0)
    cluster.run(7.0)
    assert notes(cluster)[0].endswith(": Careless.drift.")


def test_calls_share_one_comparison_and_shipped_objects_need_none() -> None:
    cluster, client, careless = at_rest()
    counter = client.create(Counter)
    for object_id, method, comparisons in ((careless, "add", 1), (counter, "increment", 0)):
        for _ in range(5):
            client.call(object_id, method)
        with patch.object(Comparison, "add", return_value=None) as compared:
            cluster.run(2.0)
            assert compared.call_count == 3 * comparisons
            cluster.run(10.0)
            assert compared.call_count == 3 * comparisons, "nothing is compared at rest"


@pytest.mark.parametrize("has_proposed", [False, True])
def test_two_replicas_that_differ_after_the_leaders_death_take_the_next_leaders_state(has_proposed: bool) -> None:
    cluster, client, careless = at_rest()
    client.call(careless, "scatter")
    with patch.object(Comparison, "add", return_value=None):  # The leader dies before it has looked at the reports.
        cluster.run(1.5 * has_proposed)
    cluster.kill(cluster.leader.me.index)
    cluster.run(6.0)
    (note,) = notes(cluster)
    assert "Careless.scatter" in note
    assert totals(cluster) == {cluster.leader.me.index}


def test_a_follower_that_waits_for_the_leaders_state_can_lead() -> None:
    cluster, client, careless = at_rest()
    leader = cluster.leader.me
    cluster.kill(leader.index)
    for node in cluster.nodes.values():
        node.service.receive_peer(leader, Reinstall(1), cluster.now_s)
    cluster.run(4.0)
    assert client.call(careless, "add") == 1
    assert cluster.leader.service.state._differs_at == 0


# Replicas whose state contradicts a fault record.

LATE = (FaultRecord((1,), "Careless.add", "crashed"),)


def test_a_replica_that_is_out_of_step_sends_no_snapshot() -> None:
    """Not even one that it made before the fault record."""
    one = follower(0)
    one.learner.jump(50)
    state = StateKeeping(one, CONFIG)
    pull = SnapshotPull(10, -1, 0)
    state.receive(replica(2), pull, 0.0)
    state.made(Snapshot(50, ChunkedBytes.of(b"wrong")), 0.1)
    assert any(isinstance(message, SnapshotChunk) and message.data for _, message in sent(one.outputs))
    state.obeyed(LATE, 40, is_late=True, now_s=0.2)
    state.receive(replica(2), pull, 0.3)
    state.made(Snapshot(50, ChunkedBytes.of(b"wrong")), 0.3)  # Begun before the fault record.
    ((_, answer),) = sent(one.outputs)
    assert isinstance(answer, SnapshotChunk)
    assert (answer.slot, answer.data) == (10, b""), "another is to be asked"
    state._in_step_from = 0
    state.receive(replica(2), pull, 0.4)
    ((_, again),) = sent(one.outputs)
    assert isinstance(again, SnapshotComing), "it is made anew, of a state that is right"


def test_a_candidate_that_is_out_of_step_gives_up_and_asks_for_a_snapshot_with_the_fault_record() -> None:
    one = follower(0)
    one._scout(0.0)
    state = StateKeeping(one, CONFIG)
    state.obeyed(LATE, 40, is_late=True, now_s=0.2)
    assert not one.leader.is_scouting
    state.tick(0.3)
    assert [message.above for _, message in sent(one.outputs) if isinstance(message, SnapshotPull)] == [39]


def test_a_leader_that_is_out_of_step_sends_no_results() -> None:
    cluster, client, _ = started()
    service = cluster.leader.service
    service.receive_client(client.me, Read(entry_of(client, 7, b"read")), cluster.now_s)
    service.receive_client(client.me, Request(entry_of(client, 8, b"call")), cluster.now_s)
    service.to_clients.clear()
    read, called = (Reply(entry_of(client, 0).session, seq, Outcome.VALUE, b"wrong") for seq in (7, 8))
    service.executed(Applied(service.applied_slot, fault_records=LATE, is_late=True, replies=[called]), cluster.now_s)
    service.answer(read)
    assert not any(isinstance(message, Reply) for _, message in service.to_clients)
    assert service.readings.ready == []
    assert any(isinstance(message, NotLeader) for _, message in service.to_clients)
