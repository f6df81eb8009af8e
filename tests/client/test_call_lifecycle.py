"""``CallTracker``: how it reports ended tasks and a lost lease, and withdraws abandoned calls."""

from __future__ import annotations

import os
import sys
import time
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.client.call_tracker import CallTracker
from concoord_ray.client.ended_tasks import IDLE_TICKS
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.errors import (
    CallCancelled,
    CallTimeout,
    ConfigurationError,
    OutcomeUnknown,
    Overloaded,
    QuorumLost,
    SessionExpired,
)
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.client_messages import Busy, Leading, NotLeader, Read, Reply, Request
from concoord_ray.protocol.commands import (
    OWN,
    Call,
    Cancel,
    CloseSession,
    Command,
    EndTask,
    HasGrants,
    Lookup,
    MethodFlag,
    Outcome,
    RecoveredUntil,
    Refusal,
    encode_message,
    encode_plain,
)
from concoord_ray.protocol.decoding import decode_command
from concoord_ray.protocol.lineage import recovered_id
from concoord_ray.protocol.net.handshake import Address
from concoord_ray.roles.messaging.wire import Serving, ShuttingDown, WatchProcess, WireMessage
from tests.support.roles import ENSEMBLE, GATEWAY, LEADER, NoDiscovery, Sent, boot

SESSION = 7


class Process:
    """A caller with an open session, and the Ray tasks that run in its process."""

    def __init__(self, sent: Sent, **settings: Any) -> None:
        self.running: set[str] = set()
        self.sent = sent
        self.tracker = CallTracker(
            boot(Role.CLIENT, **settings),
            NoDiscovery(),
            "a test",
            gateway=GATEWAY.index,
            is_task_running=self.running.__contains__,
        )
        self.tracker.connected(LEADER)
        self.receive(Leading())
        self.tracker.open_session()
        self.tracker.flush()
        self.open(SESSION)

    def open(self, session: int) -> None:
        ((_, opening),) = self.taken()
        assert isinstance(opening, Request)
        self.receive(Reply(0, opening.entry.seq, Outcome.PLAIN, encode_plain(session)))

    def receive(self, message: WireMessage) -> None:
        self.tracker.receive(LEADER, [message])

    def answer(self, seq: int, value: object = None, session: int = SESSION) -> None:
        self.receive(Reply(session, seq, Outcome.PLAIN, encode_plain(value)))

    def begin(self, *, owner: str = "1", awaits_loss: bool = False) -> PendingCall:
        flags = MethodFlag.PARKS | MethodFlag.AWAITS_LOSS if awaits_loss else MethodFlag.PARKS
        call = PendingCall(acquire(owner), flags=flags)
        self.tracker.begin(call)
        self.tracker.flush()
        return call

    def look(self, times: int = 1) -> None:
        for _ in range(times):
            self.tracker.tick(time.monotonic())

    def taken(self) -> Sent:
        taken, self.sent[:] = list(self.sent), []
        return taken

    def commands(self) -> list[tuple[int, Command]]:
        """Return the commands that it has sent to the leader, with their numbers and without their sites."""
        entries = [message.entry for to, message in self.taken() if to == LEADER and isinstance(message, Request)]
        commands = [(entry.seq, decode_command(entry.command)) for entry in entries]
        return [(seq, replace(each, site=None) if type(each) is Call else each) for seq, each in commands]

    def acks(self) -> tuple[tuple[int, int], ...]:
        """Return the acknowledgements that it would send next."""
        call = PendingCall(CloseSession(), readonly=False)
        self.tracker.begin(call)
        self.tracker.flush()
        assert call.entry is not None
        self.sent[:] = [(to, message) for to, message in self.sent if _seq_of(message) != call.entry.seq]
        return call.entry.acks


def _seq_of(message: WireMessage) -> int | None:
    return message.entry.seq if isinstance(message, Request) else None


def acquire(owner: str) -> Call:
    return Call(1, "acquire", owner, b"")


@pytest.fixture
def process(sent: Sent) -> Process:
    return Process(sent)


# Ray tasks.


def test_end_task_is_sent_after_a_task_was_idle_for_several_ticks(process: Process) -> None:
    process.running.add("t")
    process.tracker.tasks.idle_ticks["t"] = 0
    process.look(10)
    process.running.clear()
    process.look(IDLE_TICKS - 1)
    process.running.add("t")
    process.look()
    process.running.clear()
    process.look(IDLE_TICKS - 1)
    assert process.commands() == []
    process.look()
    assert process.commands() == [(1, EndTask("t"))]
    process.answer(1)
    process.look(10)
    assert process.commands() == []


def test_the_end_of_a_task_does_not_end_another(process: Process) -> None:
    process.running.add("second")
    for task in ("first", "second"):
        process.tracker.tasks.idle_ticks[task] = 0
    process.look(10)
    assert process.commands() == [(1, EndTask("first"))]


def test_end_task_is_sent_again_until_it_is_answered(process: Process, monkeypatch: pytest.MonkeyPatch) -> None:
    process.tracker.tasks.idle_ticks["t"] = 0
    process.look(10)
    assert process.commands() == [(1, EndTask("t"))]
    process.receive(NotLeader(None, True))
    late_s = time.monotonic() + 2 * process.tracker.messenger.boot.config.quorum_timeout_s
    monkeypatch.setattr(time, "monotonic", lambda: late_s)
    process.tracker.tick(late_s)
    process.receive(Leading())
    assert process.commands() == [(1, EndTask("t"))]


# The lease.


def test_an_expired_lease_ends_the_calls_that_await_its_loss(process: Process) -> None:
    lost, acquiring = process.begin(awaits_loss=True), process.begin()
    ttl_s = process.tracker.messenger.boot.config.session_ttl_s
    process.tracker.tick(time.monotonic() + ttl_s - 1)
    assert lost.outcome is None
    process.tracker.tick(time.monotonic() + ttl_s + 1)
    assert lost.result() is True
    assert acquiring.outcome is None


def expired(seq: int, *, was_idle: bool) -> Reply:
    return Reply(SESSION, seq, Outcome.REFUSED, encode_message(Refusal("SessionExpired", "it ended", was_idle)))


def test_calls_move_in_order_from_an_idle_session_that_expired_to_a_new_one(process: Process) -> None:
    calls = [process.begin(owner="a"), process.begin(owner="b")]
    process.taken()
    process.receive(expired(1, was_idle=True))
    calls.append(process.begin(owner="c"))
    process.receive(expired(2, was_idle=True))
    process.open(SESSION + 1)
    assert process.commands()[1:] == [(1, acquire("a")), (2, acquire("b")), (3, acquire("c"))]
    assert [call.outcome for call in calls] == [None] * 3


def test_a_loss_that_only_a_cancellation_found_fails_the_next_call(process: Process) -> None:
    process.tracker.cancel(process.begin())
    process.receive(expired(2, was_idle=False))
    assert process.tracker.left_session == SESSION
    with pytest.raises(SessionExpired, match="not sent"):
        process.begin().result()
    assert (process.tracker.left_session, process.begin().outcome) == (OWN, None)


# Gateways that watch this process.


@pytest.mark.skipif(sys.platform != "linux", reason="there is no /proc to tell a process by")
def test_each_connected_gateway_is_asked_to_watch_this_process(
    process: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process.tracker.messenger.peers, "targets", lambda _: {GATEWAY: Address("127.0.0.1", 1)})

    def told() -> list[tuple[int, int]]:
        watches = [message for to, message in process.taken() if to == GATEWAY]
        assert all(isinstance(each, WatchProcess) for each in watches)
        return [(each.session, each.pid) for each in watches if isinstance(each, WatchProcess)]

    process.tracker.receive(GATEWAY, [Serving()])
    assert told() == [(SESSION, os.getpid())]
    process.tracker.disconnected(GATEWAY)
    process.tracker.receive(GATEWAY, [Serving()])
    assert told() == [(SESSION, os.getpid())]


# Abandoned calls.


@pytest.mark.parametrize("order", [1, -1])
def test_a_grant_that_its_cancelled_caller_did_not_take_is_released(process: Process, order: int) -> None:
    """The reply is still on its way, or the caller's event loop or thread has not seen it."""
    call = process.begin()
    for step in (partial(process.answer, 1, True), partial(process.tracker.cancel, call))[::order]:
        step()
        process.tracker.flush()
    assert process.commands() == [(1, acquire("1")), (2, Cancel(1))]
    process.look()
    assert process.acks() == ()
    process.answer(2, 1)
    assert process.acks() == ((1, 2),)
    process.tracker.cancel(call)
    process.tracker.flush()
    assert process.commands() == []


def test_replies_that_grant_nothing_are_acknowledged_at_once(process: Process) -> None:
    process.begin()
    process.receive(Reply(SESSION, 1, Outcome.REFUSED, encode_message(Refusal("NoSuchObject", "it was deleted"))))
    assert process.acks() == ((1, 1),)
    plain = PendingCall(acquire("1"), readonly=False)
    process.tracker.begin(plain)
    process.answer(3, 1)
    process.tracker.cancel(plain)
    assert process.acks() == ((3, 3),)


def test_a_grant_that_a_withdrawal_finds_goes_to_the_waiting_caller(process: Process) -> None:
    """The first leader's reply is lost. The next one accepts the withdrawal, but is too busy for the call."""
    call = process.begin()
    process.tracker.timeouts.time_out(call)
    process.tracker.flush()
    process.receive(Busy(SESSION, 1))
    process.answer(2, 2)
    assert process.acks() == ((2, 2),)
    process.answer(1, True)
    process.look()
    assert process.acks() == ()
    assert call.result() is True
    process.look()
    assert (process.acks(), process.tracker._answered) == (((1, 1),), {})


def test_an_abandoned_call_is_withdrawn_once_there_is_a_leader(
    process: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = process.begin()
    process.receive(NotLeader(None, True))
    late_s = time.monotonic() + 2 * process.tracker.messenger.boot.config.quorum_timeout_s
    monkeypatch.setattr(time, "monotonic", lambda: late_s)
    process.tracker.tick(late_s)
    with pytest.raises(OutcomeUnknown):
        call.result()
    process.taken()
    process.receive(Leading())
    assert process.commands() == [(2, Cancel(1, is_abandoned=True))]


def test_a_timed_out_call_without_a_reply_ends_and_is_not_sent_again(process: Process) -> None:
    """Nobody would take a grant any more."""
    grace_s = process.tracker.messenger.boot.config.cancel_timeout_s
    call = process.begin()
    process.tracker.timeouts.time_out(call)
    process.tracker.flush()
    assert process.commands() == [(1, acquire("1")), (2, Cancel(1, timed_out=True))]
    process.tracker.tick(time.monotonic() + grace_s - 1)
    assert call.outcome is None
    process.tracker.tick(time.monotonic() + grace_s)
    with pytest.raises(OutcomeUnknown, match="may yet be"):
        call.result()
    assert process.commands() == [(3, Cancel(1))]
    process.receive(NotLeader(None, True))
    process.receive(Leading())
    assert process.commands() == [(2, Cancel(1, timed_out=True)), (3, Cancel(1))]
    process.answer(1, True)  # It was granted after all.
    process.answer(2, 2)
    assert process.acks() == ((2, 2),)
    process.answer(3, 1)
    assert process.acks() == ((1, 1), (3, 3))


def test_a_call_whose_withdrawal_is_confirmed_raises_call_timeout(process: Process) -> None:
    call = process.begin()
    process.tracker.timeouts.time_out(call)
    refusal = encode_message(Refusal("CallTimeout", "withdrawn"))
    process.receive(Reply(SESSION, 1, Outcome.REFUSED, refusal))
    process.answer(2, 0)
    with pytest.raises(CallTimeout, match="withdrawn"):
        call.result()
    process.taken()
    process.tracker.tick(time.monotonic() + process.tracker.messenger.boot.config.cancel_timeout_s + 1)
    assert [command for _, command in process.commands() if isinstance(command, Cancel)] == []


def test_a_timed_out_call_that_no_leader_took_ends_at_once(process: Process) -> None:
    assert process.tracker.sessions.current is not None
    process.tracker.sessions.current.acknowledge(9, time.monotonic())
    process.receive(NotLeader(None, False))
    call = process.begin()
    process.tracker.timeouts.time_out(call)
    with pytest.raises(CallTimeout, match="majority of its acceptors"):
        call.result()
    process.taken()
    process.receive(Leading())
    assert process.commands() == []
    process.look()
    assert process.acks() == ((1, 1), (9, 9))  # The withdrawn call was to carry it.


def test_the_error_without_a_leader_names_silent_registries(sent: Sent) -> None:
    tracker = CallTracker(boot(Role.CLIENT), NoDiscovery(), "a test")
    call = PendingCall(acquire("1"), readonly=False)
    tracker.begin(call)
    tracker.flush()
    tracker.tick(time.monotonic() + 2 * tracker.messenger.boot.config.quorum_timeout_s)
    with pytest.raises(QuorumLost, match=r"heard of no replica.* registry 0, .* does not answer") as raised:
        call.result()
    assert "concoord.recover" not in str(raised.value)
    assert sent == []


def test_a_session_is_requested_before_the_replica_has_said_that_it_leads(sent: Sent) -> None:
    tracker, call = CallTracker(boot(Role.CLIENT), NoDiscovery(), "a test"), PendingCall(acquire("1"))
    tracker.begin(call)
    tracker.connected(LEADER)
    tracker.receive(LEADER, [Leading()])
    (_, early), (_, again) = sent
    assert isinstance(early, Request)
    assert early == again
    tracker.receive(LEADER, [Reply(0, early.entry.seq, Outcome.PLAIN, encode_plain(SESSION))] * 2)
    assert [getattr(message, "entry", None) for _, message in sent[2:]] == [call.entry]


def test_a_refused_session_fails_pending_calls_and_is_opened_again(sent: Sent) -> None:
    tracker = CallTracker(boot(Role.CLIENT), NoDiscovery(), "a test")
    tracker.connected(LEADER)
    tracker.receive(LEADER, [Leading()])
    call = PendingCall(acquire("1"), readonly=False)
    tracker.begin(call)
    tracker.flush()
    ((_, opening),) = sent
    assert isinstance(opening, Request)
    refusal = encode_message(Refusal("Overloaded", "max_sessions is 1"))
    tracker.receive(LEADER, [Reply(0, opening.entry.seq, Outcome.REFUSED, refusal)])
    with pytest.raises(Overloaded, match="max_sessions"):
        call.result()
    sent.clear()
    tracker.begin(PendingCall(acquire("1"), readonly=False))
    tracker.flush()
    ((_, again),) = sent
    assert isinstance(again, Request)
    assert again.entry.seq != opening.entry.seq


def test_a_call_that_is_cancelled_before_there_is_a_session_is_never_sent(sent: Sent) -> None:
    tracker = CallTracker(boot(Role.CLIENT), NoDiscovery(), "a test")
    call = PendingCall(acquire("1"), readonly=False)
    tracker.begin(call)
    tracker.cancel(call)
    with pytest.raises(CallCancelled, match="before it was sent"):
        call.result()
    assert sent == []


@pytest.mark.parametrize("name", ["\ud800", object()])
@pytest.mark.parametrize("readonly", [False, True])
def test_a_call_that_cannot_be_encoded_fails_alone(process: Process, name: Any, readonly: bool) -> None:
    first = process.begin()
    assert first.entry is not None
    process.answer(first.entry.seq, True)
    assert first.result() is True
    process.look()  # And acknowledges it with the next call.
    call = PendingCall(Lookup(name), readonly=readonly)
    process.tracker.begin(call)
    with pytest.raises(ConfigurationError, match="cannot be encoded"):
        call.result()
    following = process.begin()
    assert following.entry is not None
    assert following.entry.seq == first.entry.seq + 1
    assert following.entry.acks == ((first.entry.seq, first.entry.seq),)


def test_a_call_that_cannot_be_encoded_fails_once_the_session_is_open(sent: Sent) -> None:
    tracker = CallTracker(boot(Role.CLIENT), NoDiscovery(), "a test")
    call, following = PendingCall(Lookup("\ud800"), readonly=False), PendingCall(acquire("1"), readonly=False)
    tracker.begin(call)
    tracker.begin(following)
    tracker.connected(LEADER)
    tracker.receive(LEADER, [Leading()])
    opening = next(message for _, message in sent if isinstance(message, Request))
    tracker.receive(LEADER, [Reply(0, opening.entry.seq, Outcome.PLAIN, encode_plain(SESSION))])
    with pytest.raises(ConfigurationError, match="cannot be encoded"):
        call.result()
    assert following.entry is not None


@pytest.mark.parametrize("is_leaderless", [False, True])
def test_closing_a_client_leaves_sent_calls_with_an_unknown_outcome(sent: Sent, is_leaderless: bool) -> None:
    """As when another thread calls concoord.shutdown() or ray.shutdown()."""
    process = Process(sent)
    process.tracker.begin(read := PendingCall(acquire("1"), readonly=True))
    first = process.begin()
    if is_leaderless:
        process.tracker.disconnected(LEADER)
    second = process.begin()
    process.tracker.abandon()
    with pytest.raises(SessionExpired):
        read.result()
    with pytest.raises(OutcomeUnknown):
        first.result()
    with pytest.raises(SessionExpired if is_leaderless else OutcomeUnknown):
        second.result()


def test_a_read_that_has_to_store_something_is_sent_again_as_a_command(process: Process) -> None:
    process.tracker.begin(call := PendingCall(acquire("1"), readonly=True))
    process.tracker.flush()
    assert call.entry is not None
    process.receive(Reply(SESSION, call.entry.seq, Outcome.REFUSED, encode_message(Refusal("ProtocolViolation", ""))))
    assert process.commands() == [(1, replace(acquire("1"), was_read=True))]


# A recovery.


def test_the_report_of_a_recovery_passes_to_the_next_call_if_its_caller_has_left(process: Process) -> None:
    def answer_question() -> None:
        ((_, question),) = process.taken()
        assert isinstance(question, Read)
        process.answer(question.entry.seq, 86_400 * 10**9)

    lost = recovered_id(ENSEMBLE, "0" * 32)
    process.tracker.inherit_loss("an unrelated ensemble", SESSION)
    for former in (ENSEMBLE, lost, recovered_id(ENSEMBLE, "1" * 32)):
        process.tracker.inherit_loss(former)
    process.tracker.inherit_loss(ENSEMBLE, SESSION)
    assert process.tracker.last_used == lost, "the first loss is the one to report"
    not_told: list[Command] = [Lookup("name"), Call(1, "__repr__", "1", b"")]
    for seq, untold in enumerate(not_told, 1):
        process.tracker.begin(PendingCall(untold))
        process.tracker.flush()
        assert process.commands() == [(seq, untold)]
    process.tracker.cancel(process.begin())
    answer_question()
    told = process.begin()
    answer_question()
    with pytest.raises(SessionExpired, match="kept up to 1970-01-02T00:00:00"):
        told.result()
    process.begin()
    assert (process.commands(), process.tracker.last_used) == ([(3, acquire("1"))], ENSEMBLE)
    process.tracker.gone(lost)
    assert process.tracker.is_recovered


@pytest.mark.parametrize("has_grants", [True, False])
def test_after_a_restart_only_a_process_that_held_something_gets_an_error(process: Process, has_grants: bool) -> None:
    old = process.tracker
    old.receive(GATEWAY, [ShuttingDown(ENSEMBLE)])
    assert (old.is_gone, old.is_recovered, old.gateway.member) == (True, False, GATEWAY)
    process.tracker = CallTracker(boot(Role.CLIENT), NoDiscovery(), "the same process")
    assert process.tracker.last_used == ""
    process.tracker.inherit_loss(old.last_used, old.left_session)
    process.tracker.connected(LEADER)
    process.receive(Leading())
    process.taken()
    first = process.begin()
    process.open(SESSION + 1)
    if not has_grants:
        process.tracker.close_session(lambda: None)
    for answer in (True, 0) if has_grants else (False,):  # Nothing else goes out before the answers.
        ((_, question),) = [each for each in process.taken() if isinstance(each[1], Read | Request)]
        assert isinstance(question, Read)
        assert decode_command(question.entry.command) in (HasGrants(SESSION), RecoveredUntil(old.last_used))
        process.answer(question.entry.seq, answer, SESSION + 1)
    if has_grants:
        with pytest.raises(SessionExpired, match="started again, or got a new secret, while this process held"):
            first.result()
        process.begin()
    assert process.commands() == [(1, acquire("1")), *([] if has_grants else [(2, CloseSession())])]
