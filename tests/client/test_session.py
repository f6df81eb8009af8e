"""The client's side of exactly once: numbering, finding the leader, sending again, acknowledging, giving up."""

from __future__ import annotations

import pytest

from concoord_ray.client.leader_tracking import Absence
from concoord_ray.client.request_retries import Failed, RequestSender, ToReplica
from concoord_ray.client.session import ClientSession, ClientSessions
from concoord_ray.config import Config
from concoord_ray.errors import OutcomeUnknown, Overloaded, QuorumLost
from concoord_ray.protocol.client_messages import (
    Busy,
    KeepAlive,
    Leading,
    LeaseRenewed,
    NotLeader,
    Read,
    Reply,
    Request,
)
from concoord_ray.protocol.commands import OWN, REFUSED, Cancel, Entry, OpenSession, Outcome, Refusal, encode_message
from concoord_ray.protocol.decoding import decode_command

CONFIG = Config()
#: A heartbeat less than the TTL, so that a killed process's locks are released within the TTL.
LEASE_S = CONFIG.session_ttl_s - CONFIG.heartbeat_interval_s
PATIENCE_S = CONFIG.quorum_timeout_s


def request(seq: int = 1, session: int = 5) -> Request:
    return Request(Entry(session, seq, (), b"command"))


def read(seq: int = -1) -> Read:
    return Read(Entry(5, seq, (), b"command"))


def reply(seq: int = 1, session: int = 5) -> Reply:
    return Reply(session, seq, Outcome.VALUE, b"")


def requests(leader: int | None = 0) -> RequestSender:
    one = RequestSender(
        CONFIG,
        0.0,
        lambda: Absence("this process is connected to none of its replicas", "See concoord.status(), and retry."),
    )
    if leader is not None:
        one.receive(leader, Leading(), 0.0)
    return one


def sent(one: RequestSender) -> list[ToReplica]:
    taken, one.outbox = one.outbox, []
    return taken


def ended(one: RequestSender) -> list[Reply | Failed]:
    taken, one.outcomes = one.outcomes, []
    return taken


# Leaders.


def test_nothing_is_sent_before_a_replica_says_that_it_leads() -> None:
    one = requests(leader=None)
    one.submit(request(), 0.0)
    one.receive(0, NotLeader(1, True), 0.0)
    assert sent(one) == []
    one.receive(1, Leading(), 0.1)
    assert sent(one) == [(1, request())]


def test_unanswered_requests_are_sent_unchanged_to_each_new_leader() -> None:
    one = requests()
    one.submit(request(1), 0.0)
    one.submit(request(2), 0.0)
    one.receive(0, reply(1), 0.0)
    assert sent(one) == [(0, request(1)), (0, request(2))]
    one.receive(0, NotLeader(None, True), 0.1)
    one.receive(2, Leading(), 0.2)
    assert sent(one) == [(2, request(2))]


def test_closing_the_connection_to_the_leader_loses_it() -> None:
    one = requests()
    one.submit(request(), 0.0)
    sent(one)
    leaders = []
    for index in (1, 0):
        one.disconnected(index, 0.1)
        leaders.append(one.leader)
    assert leaders == [0, None]
    one.receive(0, Leading(), 0.2)
    assert sent(one) == [(0, request())]


def test_the_latest_of_two_leaders_gets_the_requests() -> None:
    one = requests(leader=0)
    one.submit(request(), 0.0)
    one.receive(1, Leading(), 0.1)
    assert sent(one) == [(0, request()), (1, request())]


@pytest.mark.parametrize("lost", ["it resigns", "its connection is closed"])
def test_the_client_returns_to_the_previous_leader_if_the_latest_is_lost(lost: str) -> None:
    """The latest may have been a stale one. The real leader announces itself only once."""
    one = requests(leader=1)
    one.receive(0, Leading(), 0.1)
    one.submit(request(), 0.2)
    assert sent(one) == [(0, request())]
    if lost == "it resigns":
        one.receive(0, NotLeader(None, False), 0.3)
    else:
        one.disconnected(0, 0.3)
    assert one.leader == 1
    assert sent(one) == [(1, request())]


def test_requests_are_not_sent_again_to_a_leader_that_repeats_itself() -> None:
    one = requests()
    one.submit(request(), 0.0)
    sent(one)
    one.receive(0, Leading(), 0.1)
    assert sent(one) == []


# Replies.


def test_a_request_that_a_predecessor_sent_fails_with_outcome_unknown() -> None:
    """The fast path hands over the calls that it could not finish."""
    one = requests(leader=None)
    one.submit(request(), 0.0, was_sent=True)
    one.tick(PATIENCE_S + 1)
    (ending,) = ended(one)
    assert isinstance(ending, Failed)
    assert isinstance(ending.error, OutcomeUnknown)
    one.receive(0, Leading(), PATIENCE_S + 1)
    one.submit(request(2), PATIENCE_S + 1, was_sent=True)
    one.receive(0, Busy(5, 2), PATIENCE_S + 1)
    one.tick(2 * PATIENCE_S + 2)
    (ending,) = ended(one)
    assert isinstance(ending, Failed)
    assert isinstance(ending.error, OutcomeUnknown)


def test_repeated_replies_end_a_call_once() -> None:
    one = requests()
    one.submit(request(), 0.0)
    for _ in range(3):
        one.receive(0, reply(), 0.0)
    assert ended(one) == [reply()]
    assert not one._pending


def test_a_reply_of_another_replica_ends_the_call() -> None:
    one = requests()
    one.submit(request(), 0.0)
    one.receive(2, reply(), 0.0)
    assert ended(one) == [reply()]


def test_a_reply_to_a_forgotten_call_is_ignored() -> None:
    one = requests()
    one.submit(request(), 0.0)
    one.forget(5, 1)
    one.receive(0, reply(), 0.0)
    assert ended(one) == []


def test_a_refused_request_is_sent_again_after_an_interval() -> None:
    one = requests()
    one.submit(request(), 0.0)
    sent(one)
    one.receive(0, Busy(5, 1), 1.0)
    one.tick(1.0 + CONFIG.retransmit_interval_s / 2)
    assert sent(one) == []
    one.tick(1.0 + CONFIG.retransmit_interval_s)
    assert sent(one) == [(0, request())]
    one.tick(10.0)
    assert sent(one) == []


# A busy leader.


def seqs(messages: list[ToReplica]) -> list[int]:
    return [message.entry.seq for _, message in messages if isinstance(message, (Request, Read))]


def refuse(one: RequestSender, messages: list[ToReplica], now_s: float) -> None:
    for seq in seqs(messages):
        one.receive(0, Busy(5, seq), now_s)


def test_requests_to_a_busy_leader_stay_in_order() -> None:
    one = requests()
    for seq in (1, 2, 3):
        one.submit(request(seq), 0.0)
    first = sent(one)
    one.receive(0, reply(1), 0.0)
    refuse(one, first[1:], 0.0)
    one.submit(request(4), 0.1)
    assert sent(one) == []
    one.tick(CONFIG.retransmit_interval_s)
    assert seqs(sent(one)) == [2, 3, 4]


def test_each_reply_of_a_busy_leader_makes_room_for_one_request() -> None:
    one = requests()
    for seq in range(1, 7):
        one.submit(request(seq), 0.0)
    refuse(one, sent(one)[2:], 0.0)
    one.receive(0, reply(1), 0.01)
    one.receive(0, reply(2), 0.01)
    assert seqs(sent(one)) == [3, 4]


def test_the_window_halves_if_the_leader_refuses_and_doubles_if_not() -> None:
    """Otherwise a busy leader would spend its time on refusals."""
    one = requests()
    for seq in range(1, 1001):
        one.submit(request(seq), 0.0)
    refuse(one, sent(one), 0.0)
    now_s, offered = 0.0, []
    for takes_all in (False, False, False, False, True, True, True):
        now_s += CONFIG.retransmit_interval_s
        one.tick(now_s)
        messages = sent(one)
        offered.append(len(messages))
        if not takes_all:
            refuse(one, messages, now_s)
    assert offered == [8, 4, 2, 1, 1, 2, 4]


def test_a_new_leader_gets_all_unanswered_requests() -> None:
    one = requests()
    for seq in (1, 2, 3):
        one.submit(request(seq), 0.0)
    refuse(one, sent(one), 0.0)
    one.receive(1, Leading(), 0.1)
    assert seqs(sent(one)) == [1, 2, 3]


def test_a_request_that_is_always_refused_fails_with_overloaded() -> None:
    one = requests()
    one.submit(request(1), 0.0)
    now_s = 0.0
    while not one.outcomes:
        refuse(one, sent(one), now_s)
        now_s += 0.2
        one.tick(now_s)
        assert now_s < PATIENCE_S + 2
    assert now_s > PATIENCE_S
    (failed,) = ended(one)
    assert isinstance(failed, Failed)
    assert isinstance(failed.error, Overloaded)
    assert not one._pending


def test_refused_requests_wait_while_the_leader_answers_others() -> None:
    one = requests()
    for seq in range(1, 200):
        one.submit(request(seq), 0.0)
    now_s, taken = 0.0, 0
    while now_s < 3 * PATIENCE_S:
        messages = sent(one)
        refuse(one, messages[1:], now_s)
        for seq in seqs(messages[:1]):
            one.receive(0, reply(seq), now_s)
            taken += 1
        now_s += 0.5
        one.tick(now_s)
    assert taken > 50
    assert all(isinstance(ending, Reply) for ending in ended(one))


def test_a_refused_request_that_an_earlier_leader_got_has_an_unknown_outcome() -> None:
    one = requests()
    one.submit(request(1), 0.0)
    sent(one)  # To the first leader, which does not answer.
    one.receive(1, Leading(), 0.0)
    now_s = 0.0
    while not one.outcomes:
        assert now_s < PATIENCE_S + 2
        for _ in sent(one):
            one.receive(1, Busy(5, 1), now_s)
        now_s += 0.2
        one.tick(now_s)
    (failed,) = ended(one)
    assert isinstance(failed, Failed)
    assert isinstance(failed.error, OutcomeUnknown)


# Giving up.


@pytest.mark.parametrize(
    ("message", "was_sent", "error"),
    [
        (request(), False, QuorumLost),
        (request(), True, OutcomeUnknown),
        (read(), False, QuorumLost),
        (read(), True, QuorumLost),
    ],
)
def test_only_commands_that_were_sent_have_an_unknown_outcome(
    message: Request | Read, was_sent: bool, error: type[Exception]
) -> None:
    one = requests(leader=0 if was_sent else None)
    one.submit(message, 0.0)
    one.disconnected(0, 1.0)
    one.tick(PATIENCE_S)
    assert ended(one) == []
    one.tick(PATIENCE_S + 1.5)
    (failed,) = ended(one)
    assert isinstance(failed, Failed)
    assert type(failed.error) is error
    assert "concoord.status()" in str(failed.error)
    assert not one._pending


def test_each_call_has_its_own_timeout() -> None:
    one = requests(leader=None)
    one.submit(request(1), 0.0)
    one.submit(request(2), PATIENCE_S - 1)
    one.tick(PATIENCE_S + 1)
    assert [failed.seq for failed in ended(one)] == [1]
    one.tick(2 * PATIENCE_S)
    assert [failed.seq for failed in ended(one)] == [2]


def ticked(one: RequestSender, from_s: float, to_s: float, *, answers: bool = False) -> list[int]:
    """Advance the time, and return the replicas that were probed; they reply if ``answers`` is True."""
    asked = []
    for tenth in range(round(from_s * 10), round(to_s * 10)):
        one.tick(tenth / 10)
        for index, message in [each for each in one.outbox if isinstance(each[1], KeepAlive)]:
            assert isinstance(message, KeepAlive)
            one.outbox.remove((index, message))
            assert message.session == 0
            asked.append(index)
            if answers:
                one.receive(index, LeaseRenewed(0, message.sent_ns), tenth / 10)
    return asked


def test_a_call_waits_as_long_as_the_leader_answers_probes() -> None:
    one = requests()
    one.submit(request(), 0.0)
    asked = ticked(one, 0, 10 * PATIENCE_S, answers=True)
    assert ended(one) == []
    assert 50 < len(asked) <= 100


def test_the_leader_is_not_probed_without_pending_calls() -> None:
    one = requests()
    assert ticked(one, 0, 10 * PATIENCE_S) == []
    assert one.leader == 0


def test_the_leader_is_not_probed_while_other_messages_arrive() -> None:
    one = requests()
    one.submit(request(1), 0.0)
    for second in range(round(3 * PATIENCE_S)):
        one.receive(0, LeaseRenewed(5, 0), float(second))
        assert ticked(one, second, second + 1) == []
    assert one.leader == 0


def test_a_silent_leader_is_lost_until_it_answers_again() -> None:
    """Its connection stays open, as when its process is paused."""
    one = requests()
    one.submit(request(1), 0.0)
    one.submit(read(), 0.0)
    sent(one)
    assert len(ticked(one, 0, PATIENCE_S)) >= 3
    one.submit(request(2), PATIENCE_S)
    assert sent(one) == [(0, request(2))]
    ticked(one, PATIENCE_S, PATIENCE_S + 1)
    assert one.leader is None
    assert one.leadership.leaderless_s(PATIENCE_S + 1) > PATIENCE_S
    kinds = {failed.seq: type(failed.error) for failed in ended(one) if isinstance(failed, Failed)}
    assert kinds == {1: OutcomeUnknown, -1: QuorumLost}
    one.submit(request(3), PATIENCE_S + 1)
    assert sent(one) == []
    assert set(ticked(one, PATIENCE_S + 1, PATIENCE_S + 5)) == {0}
    one.receive(0, LeaseRenewed(0, 0), PATIENCE_S + 5)
    assert sent(one) == [(0, request(2)), (0, request(3))]
    ticked(one, PATIENCE_S + 5, 4 * PATIENCE_S, answers=True)
    assert ended(one) == []


def test_a_leader_that_was_silent_does_not_displace_its_successor() -> None:
    one = requests()
    one.submit(request(), 0.0)
    ticked(one, 0, PATIENCE_S + 1)
    one.receive(1, Leading(), PATIENCE_S + 1)
    one.receive(0, LeaseRenewed(0, 0), PATIENCE_S + 2)
    assert one.leader == 1
    one.disconnected(1, PATIENCE_S + 3)
    assert one.leader == 0


def test_a_pause_of_the_client_does_not_lose_the_leader() -> None:
    one = requests()
    one.submit(request(), 0.0)
    ticked(one, 0, PATIENCE_S / 2)
    one.tick(10 * PATIENCE_S)
    assert one.leader == 0
    assert ended(one) == []


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        ([], "connected to none"),
        ([NotLeader(None, has_quorum=False)], "majority of its acceptors cannot be reached"),
        ([NotLeader(None, has_quorum=True)], "none of them leads"),
        ([NotLeader(2, has_quorum=True)], "replica 2 leads, as the others say"),
        ([Leading()], "is silent though its connection is open"),
    ],
)
def test_the_error_explains_why_there_is_no_leader(said: list[NotLeader | Leading], reason: str) -> None:
    one = requests(leader=None)
    one.submit(read(), 0.0)
    for message in said:
        one.receive(0, message, 0.0)
    ticked(one, 0, PATIENCE_S + 1)
    (failed,) = ended(one)
    assert isinstance(failed, Failed)
    text = str(failed.error)
    assert reason in text
    assert "retry" in text
    assert "recover" not in text, "a caller has no evidence of a loss"


def test_the_error_has_the_given_reason_and_advice() -> None:
    one = RequestSender(CONFIG, 0.0, lambda: Absence("the network is down", "mend it, and retry"))
    one.submit(read(), 0.0)
    ticked(one, 0, PATIENCE_S + 1)
    (failed,) = ended(one)
    assert isinstance(failed, Failed)
    assert "the network is down" in str(failed.error)
    assert "mend it" in str(failed.error)


# Requests that can be taken back, since no replica executed them.


def test_only_requests_that_no_leader_took_can_be_taken_back() -> None:
    one = requests(leader=None)
    one.submit(request(1), 0.0)
    one.submit(request(2), 0.0, was_sent=True)
    assert not one.may_have_run(5, 1)
    one.forget(5, 1)
    assert one.may_have_run(5, 2)
    one.receive(0, Leading(), 0.0)
    assert seqs(sent(one)) == [2]
    one.submit(request(3), 0.0)
    assert one.may_have_run(5, 3)
    assert seqs(sent(one)) == [3]
    one.receive(0, Busy(5, 3), 0.0)
    assert not one.may_have_run(5, 3)
    one.forget(5, 3)
    one.tick(1.0)
    assert sent(one) == []


# The session.


def session(leader: int | None = 0) -> tuple[ClientSession, RequestSender]:
    one = requests(leader)
    opening = ClientSession(one, CONFIG, nonce=77, description="me", now_s=0.0)
    opening.open(0.0)
    opening.opened(5)
    sent(one)
    return opening, one


def commands(one: RequestSender) -> list[object]:
    return [
        decode_command(message.entry.command) if isinstance(message, Request) else message for _, message in sent(one)
    ]


def test_a_session_is_opened_in_the_log_under_a_nonce() -> None:
    one = requests()
    opening = ClientSession(one, CONFIG, nonce=77, description="me", now_s=0.0)
    opening.open(0.0)
    ((_, message),) = sent(one)
    assert isinstance(message, Request)
    assert (message.entry.session, message.entry.seq) == (0, 77)
    assert decode_command(message.entry.command) == OpenSession(int(LEASE_S * 1e9), "me", shows_output=True)
    assert opening.is_opened_by(reply(77, session=0))
    assert not opening.is_opened_by(reply(77, session=5))
    with pytest.raises(RuntimeError, match="not open"):
        opening.entry(Cancel(1))
    opening.opened(5)
    assert opening.entry(Cancel(1)).session == 5


def test_no_acknowledgement_is_scheduled_if_another_thread_took_them() -> None:
    """Otherwise each tick would log an empty acknowledgement."""
    one, _ = session()
    one.acknowledge(3, 0.0)
    one._unacknowledged.clear()
    one.entry(Cancel(1))
    assert one._acknowledge_at_s is None


def test_commands_are_numbered_from_1_and_reads_from_minus_1() -> None:
    one, _ = session()
    seqs = [one.entry(Cancel(0), readonly=readonly).seq for readonly in (False, True, False, True, True, False)]
    assert seqs == [1, -1, 2, -2, -3, 3]


def test_the_lease_is_renewed_ten_times_per_ttl() -> None:
    one, sender = session()
    kept = 0
    for tenth in range(round(CONFIG.session_ttl_s * 10)):
        one.tick(tenth / 10)
        kept += sum(isinstance(each, KeepAlive) and each.session == 5 for each in commands(sender))
    assert 9 <= kept <= 11


def test_the_lease_may_be_lost_once_its_last_renewal_is_too_old() -> None:
    """Its age counts from when the keepalive was sent, since its arrival is unknown."""
    one, sender = session()
    one.tick(1.0)
    ((_, keep_alive),) = sent(sender)
    assert isinstance(keep_alive, KeepAlive)
    one.on_renewed(LeaseRenewed(keep_alive.session, keep_alive.sent_ns))
    assert not one.may_be_lost(1.0 + LEASE_S)
    assert one.may_be_lost(1.1 + LEASE_S)
    one.on_renewed(LeaseRenewed(keep_alive.session + 1, int(9e9)))
    assert one.may_be_lost(1.1 + LEASE_S)


def test_no_keepalives_are_sent_without_a_leader() -> None:
    one, sender = session()
    sender.disconnected(0, 0.0)
    one.tick(100.0)
    assert commands(sender) == []


# The search for the leader, with probes.


INTERVAL_S = Config().quorum_timeout_s / 10
CALL = Request(Entry(5, 1, (), b"command"))


def sender_with_a_call() -> RequestSender:
    one = RequestSender(
        Config(),
        0.0,
        lambda: Absence("this process is connected to none of its replicas", "See concoord.status(), and retry."),
    )
    one.submit(CALL, 0.0)
    return one


def asked(one: RequestSender, now_s: float) -> list[int]:
    """Return the replicas that are probed."""
    one.tick(now_s)
    taken, one.outbox = one.outbox, []
    return [to for to, message in taken if message == KeepAlive(0, int(now_s * 1e9))]


def test_connected_replicas_are_probed_while_there_is_no_leader() -> None:
    one = sender_with_a_call()
    for index in (0, 1, 2):
        one.connected(index, 0.0)
    one.receive(1, NotLeader(None, has_quorum=True), 0.0)
    one.disconnected(2, 0.0)
    assert asked(one, INTERVAL_S / 2) == []
    assert sorted(asked(one, INTERVAL_S)) == [0, 1]
    assert asked(one, INTERVAL_S * 1.5) == []
    assert sorted(asked(one, INTERVAL_S * 2)) == [0, 1]


def test_a_replica_that_answers_a_probe_becomes_the_leader() -> None:
    one = sender_with_a_call()
    one.connected(0, 0.0)
    one.receive(0, LeaseRenewed(0, 0), 0.1)
    assert one.leader == 0
    assert one.outbox == [(0, CALL)]


def test_a_replica_that_answers_a_probe_does_not_displace_a_leader() -> None:
    one = sender_with_a_call()
    one.receive(1, Leading(), 0.0)
    one.connected(0, 0.0)
    one.receive(0, LeaseRenewed(0, 0), 0.1)
    assert one.leader == 1


def test_a_restarted_leader_gets_the_unanswered_requests_again() -> None:
    """The connection to its predecessor, which may be paused, can still be open."""
    one = sender_with_a_call()
    one.receive(0, Leading(), 0.0)
    one.outbox.clear()
    one.connected(0, 1.0)
    assert one.leader is None
    one.receive(0, Leading(), 1.0)
    assert one.outbox == [(0, CALL)]


def test_the_error_names_connected_replicas_that_do_not_answer() -> None:
    one = sender_with_a_call()
    one.connected(0, 0.0)
    text = str(one.leadership.absence())
    assert "replica 0, to which this process is connected, does not say who leads" in text
    one.disconnected(0, 0.0)
    assert "connected to none" in str(one.leadership.absence())


def keeper_with_session() -> ClientSessions:
    keeper = ClientSessions(RequestSender(Config(), 0.0, lambda: Absence("", "")), Config(), "a test")
    keeper.open(77, 0.0)
    assert keeper.is_opening
    keeper.opened(5)
    return keeper


@pytest.mark.parametrize("was_idle", [True, False])
@pytest.mark.parametrize("reaches_caller", [True, False])
def test_an_expiry_is_left_to_report_only_if_it_lost_a_grant_unnoticed(was_idle: bool, reaches_caller: bool) -> None:
    keeper = keeper_with_session()
    refusal = Reply(5, 1, REFUSED, encode_message(Refusal("SessionExpired", "", was_idle=was_idle)))
    assert keeper.expired(refusal, reaches_caller=reaches_caller) is was_idle
    is_unreported = not (was_idle or reaches_caller)
    assert (keeper.current, keeper.last_id, keeper.must_report_expiry) == (None, 5, is_unreported)
    assert keeper.id_with_grants == (5 if is_unreported else OWN)


def test_a_longer_lease_counts_once_it_is_confirmed_and_a_shorter_one_at_once() -> None:
    keeper = keeper_with_session()
    assert keeper.current is not None
    usual_s = keeper.current.lease_s
    keeper.leases.append(1000.0)
    keeper.shorten_lease()
    assert keeper.current.lease_s == usual_s
    keeper.lease_confirmed(1000.0)
    assert keeper.current.lease_s == 1000.0
    keeper.leases.clear()
    keeper.shorten_lease()
    assert keeper.current.lease_s == usual_s
