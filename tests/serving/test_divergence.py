"""Replicas whose states diverge: they are reported, and restored from the majority."""

from __future__ import annotations

import logging
import pickle
import random
import re
from collections.abc import Hashable
from typing import Any, TypeVar
from unittest.mock import patch

import msgspec
import pytest
from msgspec import msgpack

from concoord_ray.config import Config
from concoord_ray.machine.reply_digests import ReplyDigests, reply_digest
from concoord_ray.machine.state_machine import StateMachine
from concoord_ray.objects import Counter
from concoord_ray.paxos.messages import SnapshotChunk, SnapshotComing, SnapshotPull
from concoord_ray.pickling.digest import in_turn
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import EDITION, FIRST_EDITION, Batch, Outcome, encode_plain
from concoord_ray.protocol.messages import NotLeader, Read, Reply, Request
from concoord_ray.protocol.results import Applied, DigestReport, ObjectDigest, Reinstall, ReplyDigest
from concoord_ray.runtime.timer import call_later
from concoord_ray.serving.divergence import Comparison, Difference, compare
from concoord_ray.serving.transfer import Snapshot, StateKeeping
from concoord_ray.store.table import raised, refuse, value
from tests.machine.log import Log, calling
from tests.paxos.pieces import follower, replica, sent
from tests.support.cluster import Client, Cluster, entry_of

M = TypeVar("M", bound=Hashable)


def checkpoint(*, pay: int = 1, note: int = 1, ledger: bytes = b"a", rest: bytes = b"r") -> DigestReport:
    objects = (ObjectDigest(7, "Ledger", ledger), ObjectDigest(8, "Queue", b"a"))
    replies = (
        ReplyDigest("Ledger", "note", note, 7),
        ReplyDigest("Ledger", "pay", pay, 7),
        ReplyDigest("Queue", "get", 1, 8),
    )
    return DigestReport(2000, 1000, objects, replies, rest)


RIGHT = checkpoint()


def test_equal_checkpoints_are_no_divergence() -> None:
    assert compare({}, 3) is None
    assert compare({"a": RIGHT}, 3) is None
    assert compare({"a": RIGHT, "b": checkpoint(), "c": checkpoint()}, 3) is None


def found(checkpoints: dict[M, DigestReport], total: int = 3) -> tuple[tuple[M, ...], str]:
    difference = compare(checkpoints, total)
    assert difference is not None
    return difference


def test_the_report_names_methods_with_different_replies() -> None:
    minority, text = found({"a": RIGHT, "b": checkpoint(pay=2, ledger=b"b"), "c": RIGHT})
    assert minority == ("b",)
    assert text.startswith(
        "b differs from a majority of the replicas at slot 2000: replies of Ledger.pay in slots 1000 to 1999, by "
        "object 7 (Ledger); the state of object 7 (Ledger)."
    )


def test_the_report_names_all_called_methods_of_the_object_if_only_state_differs() -> None:
    minority, text = found({"a": checkpoint(ledger=b"b"), "b": RIGHT, "c": RIGHT})
    assert minority == ("a",)
    assert "object 7 (Ledger)" in text
    assert "one of the methods called in slots 1000 to 1999 is to blame: Ledger.note, Ledger.pay." in text
    assert "Queue" not in text


def test_the_report_names_no_method_if_none_was_called() -> None:
    one, other = (DigestReport(20, 10, (ObjectDigest(1, "Ledger", name),), (), b"") for name in (b"a", b"b"))
    assert found({"a": one, "b": other, "c": one})[1].endswith("the state of object 1 (Ledger).")


def test_the_report_names_objects_that_a_replica_lacks() -> None:
    without = DigestReport(RIGHT.slot, RIGHT.since, RIGHT.objects[:1], RIGHT.replies[:2], RIGHT.rest)
    _, text = found({"a": RIGHT, "b": without, "c": RIGHT})
    assert "replies of Queue.get in" in text
    assert "object 8 (Queue)" in text


def test_the_report_names_diverged_sessions_tokens_or_time() -> None:
    assert "at slot 2000: sessions, tokens or time." in found({"a": RIGHT, "b": checkpoint(rest=b"x"), "c": RIGHT})[1]


@pytest.mark.parametrize(
    ("reports", "total", "minority"),
    [
        ("AB", 2, ""),
        ("AB", 3, None),
        ("ABC", 3, ""),
        ("AAB", 3, "B"),
        ("AAB", 4, None),
        ("AAB", 5, None),
        ("AABB", 4, ""),
        ("AABB", 5, None),
        ("AABBC", 5, ""),
        ("AAABB", 5, "BB"),
        ("AAABC", 5, "BC"),
        ("BAAA", 5, "B"),
        ("AAABBB", 7, None),
        ("ABCD", 5, ""),
        ("ABC", 4, ""),
    ],
)
def test_a_majority_of_all_replicas_decides_which_state_is_right(
    reports: str, total: int, minority: str | None
) -> None:
    states = {letter: checkpoint(pay=n, ledger=letter.encode()) for n, letter in enumerate("ABCD")}
    checkpoints = {(n, letter): states[letter] for n, letter in enumerate(reports)}
    if minority is None:
        assert compare(checkpoints, total) is None, "others may still make a majority"
        return
    wrong, text = found(checkpoints, total)
    assert "".join(letter for _, letter in wrong) == minority
    assert ("no majority" in text) == (not minority)


def test_the_order_of_checkpoints_does_not_matter() -> None:
    reports = [("a", RIGHT), ("b", checkpoint(pay=2)), ("c", RIGHT), ("d", checkpoint(note=2)), ("e", RIGHT)]
    rng = random.Random(1)
    for _ in range(10):
        rng.shuffle(reports)
        minority, text = found(dict(reports), 5)
        assert sorted(minority) == ["b", "d"]
        assert "replies of Ledger.note, Ledger.pay in" in text


@pytest.mark.parametrize(("count", "more"), [(8, []), (9, ["1"]), (100, ["92"])])
def test_long_lists_in_the_report_are_cut(count: int, more: list[str]) -> None:
    def of(state: bytes) -> DigestReport:
        return DigestReport(20, 10, tuple(ObjectDigest(n, "Ledger", state) for n in range(count)), (), b"")

    _, text = found({"a": of(b"a"), "b": of(b"b"), "c": of(b"a")})
    assert re.findall(r"and (\S+) more", text) == more
    assert len(text) < 1000


def test_digest_reports_survive_encoding() -> None:
    assert msgpack.decode(encode_plain(RIGHT), type=DigestReport) == RIGHT
    assert encode_plain(RIGHT) == encode_plain(checkpoint())


# Replies.


def gathered(*replies: tuple[str, str, bytes], limit: int = 256) -> tuple[ReplyDigest, ...]:
    digests = ReplyDigests(limit)
    for reply in replies:
        digests.add(*reply, 1)
    return digests.take()


def test_reply_digests_are_grouped_by_method_and_depend_on_order() -> None:
    one, other, third = ("A", "f", b"1"), ("A", "f", b"2"), ("B", "f", b"1")
    assert gathered(one, other, third) == gathered(third, one, other) == gathered(one, third, other)
    assert gathered(one, other) != gathered(other, one)
    assert gathered(one) != gathered(one, one) != gathered(one, one, one)
    assert [(each.class_name, each.method) for each in gathered(third, one)] == [("A", "f"), ("B", "f")]
    assert gathered() == ()


def test_reply_digests_restart_after_a_checkpoint_and_survive_a_snapshot() -> None:
    digests = ReplyDigests()
    digests.add("A", "f", b"1", 1)
    assert digests.take() == gathered(("A", "f", b"1"))
    assert digests.take() == ()
    digests.add("A", "f", b"1", 1)
    restored = msgspec.msgpack.decode(encode_plain(digests), type=ReplyDigests)
    for each in (digests, restored):
        each.add("A", "f", b"2", 1)
    assert restored.take() == digests.take() == gathered(("A", "f", b"1"), ("A", "f", b"2"))


def test_reply_digests_merge_methods_beyond_the_limit() -> None:
    many = [("A", f"f{n}", b"1") for n in range(100)]
    digests = gathered(*many, limit=10)
    assert len(digests) == 11
    assert (digests[0].class_name, digests[0].method) == ("", "")
    assert digests != gathered(*many[:-1], ("A", "f99", b"2"), limit=10)
    ends = (gathered(*many, ("A", "g", end), limit=10) for end in (b"a", b"b"))
    assert (
        "replies of one of many methods"
        in found({n: DigestReport(1, 0, (), end, b"") for n, end in enumerate(ends)}, 2)[1]
    )


class Strange(ValueError):
    pass


class Opaque:
    def __init__(self, x: Any) -> None:
        self.x = x


def of_result(result: Any) -> bytes:
    answer = value(result)
    return reply_digest(answer.outcome, answer.payload, result, seed=1)


def of_error(error: BaseException) -> bytes:
    answer = raised(error)
    return reply_digest(answer.outcome, answer.payload, error, seed=1)


def test_plain_results_are_compared_by_their_bytes() -> None:
    assert of_result(7) == encode_plain(7)
    assert len({of_result(each) for each in (0, False, 0.0, -0.0, None, "", b"", "a", 1, 2**70)}) == 10


def test_other_results_are_compared_by_their_structure() -> None:
    shared = (1, 2)
    assert of_result([shared, shared]) == of_result([(1, 2), pickle.loads(pickle.dumps((1, 2)))])
    assert of_result({"b", "a"}) == of_result({"a", "b"})
    assert of_result(Opaque([1])) == of_result(Opaque([1])) != of_result(Opaque([2]))
    large = [[n] for n in range(1000)]
    assert of_result(large) == of_result([[n] for n in range(1000)]) != of_result(large[1:])


def test_exceptions_are_compared_by_type_and_arguments() -> None:
    assert of_error(ValueError("a", 1)) == of_error(ValueError("a", 1))
    errors = [ValueError("a"), ValueError("b"), Strange("a"), KeyError("a"), ValueError(), ValueError("a", "a")]
    assert len({of_error(error) for error in errors}) == len(errors)


def test_addresses_in_the_text_of_exceptions_are_ignored() -> None:
    assert of_error(ValueError(f"bad {object()!r}")) == of_error(ValueError("bad <object object at 0x7f0000001230>"))
    assert of_error(ValueError("bad 0x1f")) != of_error(ValueError("bad 0x2f"))


def test_refusals_are_compared_by_their_payload() -> None:
    from concoord_ray.errors import NoSuchObject

    one, other = refuse(NoSuchObject("a")), refuse(NoSuchObject("b"))
    assert one.outcome is Outcome.REFUSED
    digests = [reply_digest(each.outcome, each.payload, None, seed=1) for each in (one, other)]
    assert digests == [one.payload, other.payload]


# Objects that are compared in turn.


def test_successive_checkpoints_compare_all_objects() -> None:
    assert in_turn([1, 2, 3], 5, 3) == [1, 2, 3]
    assert in_turn([], 5, 3) == []
    for step in (1, 1000, 1024, 987):
        turns = [in_turn(range(1000), slot * step, 100) for slot in range(100)]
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

    def odd(self, replica: int) -> int:
        """Return a different result on one replica, and change nothing."""
        return int(self.number == replica)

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


def follow(cluster: Cluster, client: Client, careless: int, calls: int = 30) -> None:
    for _ in range(calls):
        client.call(careless, "add")
    cluster.run(1.0)


def test_a_diverged_follower_is_reported_and_restored(caplog: pytest.LogCaptureFixture) -> None:
    cluster, client, careless = started()
    wrong = next(index for index, node in cluster.nodes.items() if node is not cluster.leader)
    client.call(careless, "drift", wrong)
    with caplog.at_level(logging.CRITICAL):
        for _ in range(12):
            client.call(careless, "odd", 99)
        follow(cluster, client, careless)
    said = caplog.records[0].getMessage()
    assert f"replica{wrong}" in said
    assert "All replies agree" in said
    assert "Careless.drift" in said
    assert not cluster.nodes[wrong].service.state.is_wrong
    totals = {each.total for node in cluster.nodes.values() for _, each in node.executor.objects.instances()}
    assert totals == {30}


def test_a_method_with_different_results_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    cluster, client, careless = started()
    wrong = next(index for index, node in cluster.nodes.items() if node is not cluster.leader)
    client.call(careless, "odd", wrong)
    with caplog.at_level(logging.CRITICAL):
        follow(cluster, client, careless)
    assert all("Careless.odd" in record.getMessage() for record in caplog.records)
    assert caplog.records


def test_a_diverged_leader_steps_down_and_is_restored() -> None:
    cluster, client, careless = started()
    old = cluster.leader.me.index
    client.call(careless, "drift", old)
    for _ in range(30):
        client.submit(calling(careless, "add"))
        cluster.run(0.1)
    cluster.run(3.0)
    assert cluster.leader.me.index != old
    totals = {each.total for node in cluster.nodes.values() for _, each in node.executor.objects.instances()}
    assert totals == {30}


def test_equal_replicas_log_no_divergence(caplog: pytest.LogCaptureFixture) -> None:
    cluster, client, careless = started()
    with caplog.at_level(logging.CRITICAL):
        follow(cluster, client, careless, 60)
    assert not caplog.records


# Quiet ensembles with the default settings.


def notes(cluster: Cluster) -> list[str]:
    """Return the texts for the status, which every replica must have."""
    (told,) = {tuple(node.service.state.divergences) for node in cluster.nodes.values()}
    return [each.text for each in told]


def at_rest() -> tuple[Cluster, Client, int]:
    cluster, client, careless = started(Config())
    cluster.run(2.0)
    return cluster, client, careless


def test_the_replacement_of_a_leaders_state_is_told_within_two_seconds(caplog: pytest.LogCaptureFixture) -> None:
    cluster, client, careless = at_rest()
    client.call(careless, "drift", cluster.leader.me.index)
    cluster.run(2.0)
    (note,) = notes(cluster)
    assert f"object {careless} (Careless)" in note
    assert "is to blame: Careless.drift." in note
    assert "replaces the leader's" in note
    assert [each.getMessage() for each in caplog.records if each.levelno == logging.CRITICAL] == [note]
    cluster.run(5.0)
    assert client.call(careless, "add") == 1
    assert notes(cluster) == [note]


def test_a_timer_that_differs_is_named() -> None:
    cluster, client, careless = at_rest()
    client.call(careless, "drift_later", 0)
    cluster.run(7.0)
    assert "is to blame: Careless.drift." in notes(cluster)[0]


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
def test_two_replicas_that_differ_after_the_leaders_death_do_not_wait_for_it(has_proposed: bool) -> None:
    cluster, client, careless = at_rest()
    client.call(careless, "scatter")
    with patch.object(Comparison, "add", return_value=None):  # The leader dies before it has looked at the reports.
        cluster.run(1.5 * has_proposed)
    cluster.kill(cluster.leader.me.index)
    cluster.run(6.0)
    (note,) = notes(cluster)
    assert "Careless.scatter" in note
    (verdict,) = cluster.leader.service.state.verdicts.take_due(cluster.now_s)
    assert (verdict.objects, verdict.method) == ((careless,), "Careless.scatter")


def test_a_difference_waits_for_a_slow_replica_however_many_comparisons_follow() -> None:
    comparison, view = Comparison(3.0), follower(0).view
    assert comparison.add(replica(0), RIGHT, view, 0.0) is None
    assert comparison.add(replica(1), checkpoint(pay=2), view, 0.0) is None
    for slot in range(2001, 2050):
        assert comparison.add(replica(0), msgspec.structs.replace(RIGHT, slot=slot), view, 1.0) is None
    assert comparison.overdue(view, 2.9) is None
    finding = comparison.add(replica(2), RIGHT, view, 2.9)
    assert finding is not None
    assert (finding.wrong, finding.verdict) == ((replica(1),), None)
    assert comparison.overdue(view, 9.0) is None


def test_every_called_object_is_compared_also_by_a_replica_that_was_restored_meanwhile() -> None:
    log = Log()
    client = log.open()
    made = [client.create(Careless) for _ in range(100)]
    first, restored = log.machines[0], StateMachine("here")
    restored.restore(first.snapshot())
    reports = []
    for machine in (first, restored):
        assert machine.take_applied().compare_at_ns is not None
        machine.apply_batch(machine.next_slot, Batch(0, 0, (), edition=EDITION, compares=True))
        applied = machine.take_applied()
        assert applied.compare_at_ns is None
        reports += applied.digests
    assert reports[0] == reports[1]
    assert [each.object_id for each in reports[0].objects] == made


def test_replies_that_an_earlier_release_has_digested_are_not_compared() -> None:
    machines = [StateMachine("here", Config(digest_interval_slots=2)) for _ in range(2)]
    for machine in machines:
        for slot in range(2):
            machine.apply_batch(slot, Batch(0, 0, (), edition=FIRST_EDITION))
        assert machine.take_applied().digests == []
    machines[0].state.reply_digests.add("A", "f", b"from an old snapshot", 1)
    machines[0].state.digest_slot = 1
    for machine in machines:
        machine.apply_batch(2, Batch(0, 0, (), edition=EDITION, compares=True))
    assert machines[0].take_applied().digests == machines[1].take_applied().digests != []


def mark_leader_diverged(cluster: Cluster) -> int:
    """Mark the leader's state as wrong, and cut it off from the other replicas, so that no snapshot reaches it."""
    wrong = cluster.leader
    others = tuple(node.me for node in cluster.nodes.values() if node is not wrong)
    for other in others:
        cluster.cut.add(frozenset((wrong.me, other)))
    wrong.service.receive_peer(others[0], Reinstall(1, others), cluster.now_s)
    return wrong.me.index


def test_a_diverged_replica_never_leads() -> None:
    cluster, client, careless = started()
    client.call(careless, "add")
    wrong = mark_leader_diverged(cluster)
    for index in [index for index in cluster.nodes if index != wrong]:
        cluster.kill(index)
    cluster.run(20.0)
    assert not cluster.nodes[wrong].service.replica.is_leader
    assert not cluster.nodes[wrong].service.state.wants_snapshot


def test_a_diverged_replica_can_lead_again_once_it_is_restored() -> None:
    cluster, client, careless = started()
    client.call(careless, "add")
    wrong = mark_leader_diverged(cluster)
    state = cluster.nodes[wrong].service.state
    assert (state.is_wrong, state.discard_saved) == (True, True)
    cluster.heal()
    cluster.run(5.0)
    assert not state.is_wrong
    for index in [index for index in cluster.nodes if index != wrong]:
        cluster.kill(index)
    cluster.run(20.0)
    assert cluster.leader.me.index == wrong
    assert client.call(careless, "add") == 2


def test_a_diverged_replica_sends_no_snapshot() -> None:
    """Not even one that it made before the divergence was found."""
    one = follower(0)
    one.learner.jump(50)
    state = StateKeeping(one, CONFIG)
    pull = SnapshotPull(10, -1, 0)
    state.receive(replica(2), pull, 0.0)
    state.made(Snapshot(50, ChunkedBytes.of(b"wrong")), 0.1)
    assert any(isinstance(message, SnapshotChunk) and message.data for _, message in sent(one.outputs))
    state.receive(replica(1), Reinstall(40, (replica(1),)), 0.2)
    state.receive(replica(2), pull, 0.3)
    state.made(Snapshot(50, ChunkedBytes.of(b"wrong")), 0.3)  # Begun before the divergence was found.
    ((_, answer),) = sent(one.outputs)
    assert isinstance(answer, SnapshotChunk)
    assert (answer.slot, answer.data) == (10, b""), "another is to be asked"
    state._right = ()
    state.receive(replica(2), pull, 0.4)
    ((_, again),) = sent(one.outputs)
    assert isinstance(again, SnapshotComing), "it is made anew, of a state that is right"


def test_a_diverged_replica_asks_for_a_snapshot_that_has_the_slots_which_went_wrong() -> None:
    one = follower(0)
    state = StateKeeping(one, CONFIG)
    state.receive(replica(1), Reinstall(40, (replica(1),)), 0.2)
    state.tick(0.3)
    assert [message.above for _, message in sent(one.outputs) if isinstance(message, SnapshotPull)] == [39]


def test_a_diverged_candidate_gives_up_its_election() -> None:
    one = follower(0)
    one._scout(0.0)
    StateKeeping(one, CONFIG).receive(replica(1), Reinstall(40, (replica(1),)), 0.2)
    assert not one.leader.is_scouting


def test_a_diverged_leader_sends_no_results() -> None:
    cluster, client, _ = started()
    service = cluster.leader.service
    service.receive_client(client.me, Read(entry_of(client, 7, b"read")), cluster.now_s)
    service.receive_client(client.me, Request(entry_of(client, 8, b"call")), cluster.now_s)
    service.to_clients.clear()
    others = tuple(node.me for node in cluster.nodes.values() if node is not cluster.leader)
    session = entry_of(client, 0).session
    read, called = (Reply(session, seq, Outcome.VALUE, b"wrong") for seq in (7, 8))
    last = DigestReport(service.applied_slot, 0, (), (), b"")
    with patch.object(Comparison, "add", lambda *_: Difference(0, "", (service.replica.me,), others)):
        service.executed(Applied(service.applied_slot, digests=[last], replies=[called]), cluster.now_s)
    service.answer(read)
    assert not any(isinstance(message, Reply) for _, message in service.to_clients)
    assert service.readings.ready == []
    assert any(isinstance(message, NotLeader) for _, message in service.to_clients)
