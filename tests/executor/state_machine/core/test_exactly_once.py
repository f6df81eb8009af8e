"""Exactly-once execution: each seq is executed once and has one answer (rules R2 and R6)."""

from __future__ import annotations

import pytest

from concoord_ray.objects import Counter, Lock
from concoord_ray.protocol.applied import LeaseGranted, SessionEnded
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Acknowledge, Call, Entry, ExpireSession, Lookup, OpenSession, encode_message
from tests.executor.state_machine.log import Client, Log, calling, refused, result
from tests.executor.state_machine.restored import AlwaysRestoredLog
from tests.executor.state_machine.samples import Register


@pytest.fixture(params=[Log, AlwaysRestoredLog])
def log(request: pytest.FixtureRequest) -> Log:
    """Run each test also beside a state machine that is restored before every slot, and must give the same replies."""
    return request.param()


@pytest.fixture
def counter(client: Client) -> int:
    return client.create(Counter)


@pytest.mark.parametrize("method", ["append", "append_and_raise"])
def test_a_resent_command_is_answered_alike_but_not_executed_again(log: Log, client: Client, method: str) -> None:
    register = client.create(Register)
    once = client.entry(calling(register, method, "x"))
    first, second = log.decide(once, once)
    assert [second, *log.decide(once), *log.decide(once)] == [first] * 3
    assert result(client.read(register, "get")) == ["x"]


@pytest.mark.parametrize("has_arrived", [True, False], ids=["resent", "given up while under way"])
def test_an_acknowledged_command_does_not_execute(log: Log, client: Client, counter: int, has_arrived: bool) -> None:
    once = client.entry(calling(counter, "increment"))
    log.decide(*[once] * has_arrived, client.entry(Acknowledge(), (once.seq, once.seq)))
    assert refused(*log.decide(once)) == "OutcomeUnknown"
    assert result(client.read(counter, "getvalue")) == has_arrived


def test_a_read_runs_only_after_the_write_that_it_names(log: Log, client: Client, counter: int) -> None:
    write = client.entry(calling(counter, "increment"))

    def read(session: int) -> Reply:
        reply = log.machines[0].read(Entry(session, -1, (), encode_message(calling(counter, "getvalue")), (write.seq,)))
        assert reply is not None
        return reply

    assert refused(read(client.session)) == "OutOfOrder"
    log.decide(write)
    assert result(read(client.session)) == 1
    assert refused(read(client.session + 100)) == "OutOfOrder", "an ended session may not have executed the write"


def test_a_command_can_acknowledge_the_previous_one(client: Client, counter: int) -> None:
    for expected in (1, 2, 3):
        assert result(client.ask(calling(counter, "increment"), (client.seq, client.seq))) == expected
    assert result(client.ask(calling(counter, "increment"))) == 4


def test_answers_are_kept_until_they_are_acknowledged(log: Log, client: Client, counter: int) -> None:
    for _ in range(50):
        client.call(counter, "increment")
    session = log.machines[0].state.sessions[client.session]
    assert len(session.answers) == 51
    assert [result(client.ask(Acknowledge(), (1, 51))) for _ in range(5)] == [None] * 5
    assert (session.answers, session.acknowledged.ranges()) == ({}, ((1, 56),)), "these need no acknowledgement"


def test_calls_after_a_parked_call_can_be_acknowledged(log: Log, client: Client, other: Client) -> None:
    lock, counter = client.create(Lock), client.create(Counter)
    other.call(lock, "acquire")
    parked = client.park(lock, "acquire")
    for _ in range(10):
        client.call(counter, "increment")
    client.send(Acknowledge(), (1, parked - 1), (parked + 1, client.seq))
    session = log.machines[0].state.sessions[client.session]
    assert session.answers == {}
    replies = other.send(calling(lock, "release"))
    assert [(r.session, r.seq, result(r)) for r in replies] == [
        (client.session, parked, True),
        (other.session, other.seq, None),
    ]


def test_a_resent_parked_call_keeps_its_place_in_the_queue(log: Log) -> None:
    holder, first, second = log.open(), log.open(), log.open()
    lock = holder.create(Lock)
    holder.call(lock, "acquire")
    waiting = first.entry(calling(lock, "acquire"))
    assert log.decide(waiting) == []
    second.park(lock, "acquire")
    assert log.decide(waiting) == []
    replies = holder.send(calling(lock, "release"))
    assert [r.session for r in replies] == [first.session, holder.session]


def test_acknowledging_a_parked_call_ends_its_wait(log: Log) -> None:
    """Otherwise it would be granted a lock that nobody releases."""
    holder, given_up, next_one = log.open(), log.open(), log.open()
    lock = holder.create(Lock)
    holder.call(lock, "acquire")
    parked = given_up.park(lock, "acquire")
    next_one.park(lock, "acquire")
    replies = given_up.send(Acknowledge(), (parked, parked))
    assert [(r.seq, r.outcome.name) for r in replies if r.seq == parked] == [(parked, "REFUSED")]
    session = log.machines[0].state.sessions[given_up.session]
    assert session.parked == {}
    assert session.answers == {}
    replies = holder.send(calling(lock, "release"))
    assert [r.session for r in replies] == [next_one.session, holder.session]


@pytest.mark.parametrize(
    ("session", "seq", "told"), [(1, 0, "ProtocolViolation"), (1, -1, "ProtocolViolation"), (9, 1, "SessionExpired")]
)
def test_a_command_needs_a_session_and_a_seq(session: int, seq: int, told: str, client: Client, counter: int) -> None:
    assert refused(*client.log.decide(Client(client.log, session).again(seq, calling(counter, "increment")))) == told
    assert result(client.read(counter, "getvalue")) == 0


def test_undecodable_commands_are_refused_and_the_log_goes_on(log: Log, client: Client) -> None:
    broken = encode_message(Lookup("a name")).replace(b"a name", b"a\xffname")
    for nonsense in (b"", b"\xc1", encode_message([99]), encode_message("x"), broken):
        client.seq += 1
        entry = Entry(client.session, client.seq, (), nonsense)
        (reply,) = log.decide(entry)
        assert refused(reply) == "ProtocolViolation"
        assert log.decide(entry) == [reply]
        read = log.machines[0].read(entry)
        assert read is not None
        assert refused(read) == "ProtocolViolation"
    assert client.create(Counter) == 1


def test_a_resent_open_returns_the_same_session(log: Log) -> None:
    opening = Entry(0, 12345, (), encode_message(OpenSession(10, "me")))
    (first,) = log.decide(opening)
    assert log.applied.events == [LeaseGranted(result(first), 10)]
    (again,) = log.decide(opening)
    assert again == first
    assert log.applied.events_of(LeaseGranted) == []
    (other,) = log.decide(Entry(0, 54321, (), encode_message(OpenSession(10, "another"))))
    assert result(other) != result(first)


def test_session_numbers_are_never_reused(log: Log) -> None:
    opening = Entry(0, 12345, (), encode_message(OpenSession(10, "me")))
    (reply,) = log.decide(opening)
    first = result(reply)
    log.decide(Entry(0, 0, (), encode_message(ExpireSession(first, 1_000))))
    (reply,) = log.decide(opening)
    assert result(reply) != first


@pytest.mark.parametrize("command", [OpenSession(10, "nested"), ExpireSession(1, 1_000)])
def test_clients_cannot_send_the_ensembles_own_commands(command: OpenSession | ExpireSession, log: Log) -> None:
    client = log.open()
    assert client.session == 1
    assert refused(client.ask(command)) == "ProtocolViolation"
    assert log.applied.events_of(LeaseGranted) == []
    assert log.applied.events_of(SessionEnded) == []


def test_calls_of_missing_or_private_methods_raise_an_error(client: Client) -> None:
    register = client.create(Register)
    for method in ("nope", "_hidden", "__init__", "items"):
        reply = client.ask(Call(register, method, "main", b""))
        assert reply.outcome.name == "RAISED"
