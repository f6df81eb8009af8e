"""Limits of the replicated state: commands beyond them are refused, alike on every replica."""

from __future__ import annotations

import dataclasses
import functools
import itertools
from typing import Any

import pytest

from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError, Overloaded
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Condition, Counter, Lock, Queue
from concoord_ray.protocol.applied import SessionsOverQuota
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import (
    Acknowledge,
    Cancel,
    CloseSession,
    Delete,
    Entry,
    OpenSession,
    ReadResult,
    decode_plain,
    encode_message,
)
from concoord_ray.protocol.result_pieces import ReceivedPieces, add_piece, decode_piece, next_offset
from concoord_ray.runtime.pickling.values.opaque_values import make_opaque
from tests.executor.state_machine.log import SECOND_NS, Log, calling, creation, error, refused, result
from tests.executor.state_machine.samples import Register
from tests.support.tuning import TunedConfig


def log_with(**bounds: Any) -> Log:
    """Return a log whose state machines have these limits."""
    log = Log()
    log.machines = [StateMachine("here", TunedConfig(**bounds)) for _ in log.machines]
    return log


def opening(log: Log, nonce: int) -> Reply:
    entry = Entry(0, nonce, (), encode_message(OpenSession(10 * SECOND_NS, "one more")))
    (reply,) = log.decide(entry)
    return reply


# Waiting calls.


def assert_cannot_wait(reply: Reply) -> None:
    told = error(reply)
    assert isinstance(told, Overloaded)
    assert "max_parked_calls" in str(told)


def test_waiting_calls_are_limited_but_releases_are_not() -> None:
    client = log_with(max_parked_calls=3).open()
    lock = client.create(Lock)
    client.call(lock, "acquire")
    waiting = [client.park(lock, "acquire", owner=str(n)) for n in range(3)]
    too_many = client.entry(calling(lock, "acquire", owner="one too many"))
    assert_cannot_wait(*client.log.decide(too_many))
    free = client.create(Lock)
    assert client.call(free, "acquire") is True  # Calls that need not wait are accepted.
    woken = [reply.seq for reply in client.send(calling(lock, "release"))]
    assert waiting[0] in woken
    assert_cannot_wait(*client.log.decide(too_many))  # It is resent, and keeps its answer although there is room.
    client.park(lock, "acquire", owner="again")


def test_a_refused_condition_wait_keeps_the_lock() -> None:
    """``Condition.wait`` releases its lock before it waits."""
    client = log_with(max_parked_calls=1).open()
    condition = client.create(Condition)
    client.call(condition, "acquire", owner="a")
    client.park(condition, "wait", owner="a")
    client.call(condition, "acquire", owner="b")
    assert_cannot_wait(client.ask(calling(condition, "wait", owner="b")))
    assert isinstance(error(client.ask(calling(condition, "notify", owner="c"))), RuntimeError)
    client.call(condition, "notify", owner="b")
    client.call(condition, "release", owner="b")


# Kept results.


def test_unacknowledged_results_of_a_session_are_limited() -> None:
    log = log_with(max_unacknowledged_bytes=10_000)
    client, other = log.open(), log.open()
    register = client.create(Register)
    client.call(register, "append", "x" * 4_000)
    kept = []
    while refused_or_not(reply := client.ask(calling(register, "echo", "y" * 4_000))) is None:
        kept.append(reply.seq)
        assert len(kept) < 10
    assert len(kept) == 3
    assert other.call(register, "echo", 1) == 1
    # Cancellations and acknowledgements are accepted.
    assert result(client.ask(Cancel(kept[0]))) == 2
    client.send(Acknowledge(), *((seq, seq) for seq in kept))
    assert client.call(register, "echo", 2) == 2


def test_a_session_at_its_limit_can_still_release_locks() -> None:
    client = log_with(max_unacknowledged_bytes=10_000).open()
    lock, register = client.create(Lock), client.create(Register)
    client.call(lock, "acquire")
    client.ask(calling(register, "echo", "y" * 12_000))
    assert refused(client.ask(calling(lock, "acquire"))) == "Overloaded"
    assert client.call(lock, "release") is None


def test_small_results_count_with_their_overhead() -> None:
    """A result of three bytes takes about 200 bytes of memory. A restored replica counts the same."""
    config = Config(max_unacknowledged_bytes=10_000)
    log = log_with(max_unacknowledged_bytes=10_000)
    client = log.open()
    register = client.create(Register)
    kept = []
    while refused_or_not(reply := client.ask(calling(register, "echo", 1))) is None:
        kept.append(reply.seq)
        assert len(kept) < 100
        if len(kept) == 20:
            log.machines[1] = StateMachine("here", config)
            log.machines[1].restore(log.machines[0].snapshot())
            log.machines[1].take_applied()
    assert 40 < len(kept) < 60
    assert len({machine.state.sessions.cached_bytes for machine in log.machines}) == 1
    client.send(Acknowledge(), (1, client.seq))
    assert client.call(register, "echo", 2) == 2
    client.send(Acknowledge(), (1, client.seq))
    assert [machine.state.sessions[client.session].cached_bytes for machine in log.machines] == [
        machine.state.sessions.cached_bytes for machine in log.machines
    ]
    assert log.machines[0].state.sessions.cached_bytes < 500


def refused_or_not(reply: Reply) -> str | None:
    return refused(reply) if reply.outcome.name == "REFUSED" else None


def test_kept_results_of_all_sessions_together_are_limited() -> None:
    log = log_with(max_reply_cache_bytes=25_000)
    clients = [log.open() for _ in range(4)]
    register = clients[0].create(Register)
    told = [refused_or_not(client.ask(calling(register, "echo", "y" * 9_000))) for client in clients[:3]]
    assert told == [None] * 3
    for client in clients[:3]:
        assert refused(client.ask(calling(register, "echo", 1))) == "Overloaded"
    assert clients[3].call(register, "echo", 1) == 1  # A session without kept results goes on.
    log.decide(clients[0].entry(Acknowledge(), (1, clients[0].seq)))
    assert clients[1].call(register, "echo", 1) == 1


def test_closing_a_session_drops_its_kept_results() -> None:
    log = log_with(max_reply_cache_bytes=10_000)
    client, other = log.open(), log.open()
    register = client.create(Register)
    other.ask(calling(register, "echo", "z" * 4_000))
    client.ask(calling(register, "echo", "y" * 8_000))
    assert refused(other.ask(calling(register, "echo", 1))) == "Overloaded"
    log.decide(client.entry(CloseSession()))
    assert other.call(register, "echo", 1) == 1


def test_the_size_of_kept_results_survives_a_snapshot() -> None:
    log = log_with(max_reply_cache_bytes=10_000)
    client = log.open()
    register = client.create(Register)
    client.ask(calling(register, "echo", "y" * 9_400))
    client.ask(calling(register, "echo", "z" * 900))
    restored = StateMachine("here", TunedConfig(max_reply_cache_bytes=10_000))
    restored.restore(bytes(log.machines[0].snapshot()))
    assert restored.take_applied().events_of(SessionsOverQuota) == [SessionsOverQuota((client.session,))]
    log.machines[1] = restored
    assert refused(client.ask(calling(register, "echo", 1))) == "Overloaded"
    log.decide(client.entry(Acknowledge(), (1, client.seq)))
    assert client.call(register, "echo", 1) == 1


def test_replicas_refuse_calls_by_the_batch_not_by_their_own_count() -> None:
    """Pickles of equal values differ in size between replicas, but a call must run on all of them or on none."""
    log = log_with(max_unacknowledged_bytes=10_000)
    client = log.open()
    register = client.create(Register)
    client.ask(calling(register, "echo", "y" * 12_000))
    leader, follower = log.machines
    follower.state.sessions[client.session].cached_bytes -= 5_000
    for crowded, told in (((), None), ((client.session,), "Overloaded")):
        batch = encode_message(
            Batch(log.time_ns, log.time_ns, (client.entry(calling(register, "append", 1)),), b"", crowded)
        )
        for machine in (leader, follower):
            machine.apply(machine.next_slot, batch)
            (reply,) = machine.take_applied().replies
            assert refused_or_not(reply) == told


def test_calls_beyond_the_limit_are_refused_before_they_run_within_one_batch() -> None:
    log = log_with(max_unacknowledged_bytes=10_000, max_reply_cache_bytes=20_000)
    client, other = log.open(), log.open()
    register = client.create(Register)
    calls = [client.entry(calling(register, "echo", [f"{n}" * 6_000])) for n in range(5)]
    counted = client.entry(calling(register, "append", "refused"))
    replies = log.decide(*calls, counted, other.entry(calling(register, "append", "executed")))
    assert [refused_or_not(reply) for reply in replies] == [None] * 2 + ["Overloaded"] * 4 + [None]
    assert result(other.read(register, "get")) == ["executed"]


class Report:
    def __init__(self, text: str) -> None:
        self.text = text

    @functools.cached_property
    def doubled(self) -> str:
        return self.text * 2


class Slotted:
    __slots__ = ("missing", "text")


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    text: str


class Reporter:
    def __init__(self) -> None:
        self.last = Report("y" * 6_000)

    def report(self) -> Report:
        return self.last

    def slotted(self) -> Slotted:
        slotted = Slotted()
        slotted.text = self.last.text
        return slotted

    def frozen(self) -> Frozen:
        return Frozen(self.last.text)

    def cached(self) -> Report:
        report = Report("y" * 1_500)
        assert report.doubled
        return report

    def itself(self) -> tuple[Reporter, str]:
        return self, "y" * 1_500


@pytest.mark.parametrize(
    ("method", "n_executed"), [("report", 2), ("slotted", 2), ("frozen", 2), ("cached", 5), ("itself", 5)]
)
def test_the_attributes_of_results_count_within_one_batch(method: str, n_executed: int) -> None:
    """A cached property does not count, since a read may fill it on one replica. ``self`` is sent as a handle."""
    log = log_with(max_unacknowledged_bytes=10_000)
    client = log.open()
    reporter = client.create(Reporter)
    replies = log.decide(*(client.entry(calling(reporter, method)) for _ in range(5)))
    assert [refused_or_not(reply) for reply in replies] == [None] * n_executed + ["Overloaded"] * (5 - n_executed)


def test_opaque_values_count_within_one_batch() -> None:
    log = log_with(max_unacknowledged_bytes=10_000)
    client = log.open()
    queue = client.create(Queue)
    for _ in range(5):
        client.call(queue, "put", make_opaque(Report("y" * 6_000)))
    replies = log.decide(*(client.entry(calling(queue, "get")) for _ in range(5)))
    assert [refused_or_not(reply) for reply in replies] == [None] * 2 + ["Overloaded"] * 3
    assert result(client.read(queue, "qsize")) == 3


def test_a_result_beyond_every_limit_is_kept_for_its_caller() -> None:
    log = log_with(max_frame_bytes=64 << 10, max_unacknowledged_bytes=5_000, max_reply_cache_bytes=20_000)
    client = log.open()
    register = client.create(Register)
    notice = client.ask(calling(register, "echo", "y" * 100_000))
    assert refused(notice) == "ResultTooLarge"  # For a caller that knows no pieces.
    log.machines[1].restore(bytes(log.machines[0].snapshot()))
    received: ReceivedPieces = {}
    for machine in itertools.cycle(log.machines):
        read = Entry(client.session, -1, (), encode_message(ReadResult(notice.seq, next_offset(received))))
        if (payload := add_piece(received, decode_piece(machine.read(read).payload))) is not None:
            break
    assert decode_plain(payload) == "y" * 100_000


def test_a_slot_of_rc4_drops_results_beyond_the_limits() -> None:
    log = log_with(max_frame_bytes=64 << 10, max_unacknowledged_bytes=5_000, max_reply_cache_bytes=20_000)
    client = log.open()
    register = client.create(Register)
    entries = tuple(client.entry(calling(register, "echo", "y" * size)) for size in (64 << 10, *[6_000] * 5))
    machine = log.machines[0]
    machine.apply_batch(machine.next_slot, Batch(log.time_ns, log.time_ns, entries, rules_version=13))
    told = [refused_or_not(reply) for reply in machine.take_applied().replies]
    assert told == ["ResultTooLarge", None, None, None, "OutcomeUnknown", "OutcomeUnknown"]
    assert machine.state.sessions.cached_bytes < 21_000


# Sessions and objects.


def test_the_number_of_sessions_is_limited() -> None:
    log = log_with(max_sessions=2)
    first = log.open()
    second = opening(log, 7)
    assert refused(opening(log, 8)) == "Overloaded"
    assert result(opening(log, 7)) == result(second)  # This session is open already.
    log.decide(first.entry(CloseSession()))
    assert isinstance(result(opening(log, 8)), int)


def test_the_number_of_objects_is_limited() -> None:
    client = log_with(max_objects=2).open()
    client.create(Counter, name="first")
    second = client.create(Counter)
    assert refused(client.ask(creation(Counter))) == "Overloaded"
    assert result(client.ask(creation(Counter, name="first", get_if_exists=True))).name == "first"
    client.ask(Delete(second))
    client.create(Counter)


@pytest.mark.parametrize("bound", [name for name in Config.__struct_fields__ if name.startswith("max_")])
def test_a_limit_of_zero_is_refused(bound: str) -> None:
    settings: dict[str, Any] = {bound: 0}
    with pytest.raises(ConfigurationError, match=bound):
        TunedConfig(**settings)
