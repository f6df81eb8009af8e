"""Exactly-once execution: each seq is executed once and has one answer (rules R2 and R6)."""

from __future__ import annotations

import pytest

from concoord_ray.objects import Counter, Lock
from concoord_ray.protocol.commands import Acknowledge, Call, Entry, ExpireSession, Lookup, OpenSession, encode_message
from tests.machine.log import Client, Log, calling, refused, result
from tests.machine.samples import Register


@pytest.fixture
def counter(client: Client) -> int:
    return client.create(Counter)


def test_a_resent_command_is_answered_but_not_executed_again(log: Log, client: Client, counter: int) -> None:
    once = client.entry(calling(counter, "increment"))
    (first,) = log.decide(once)
    for _ in range(3):
        assert log.decide(once) == [first]
    assert result(client.read(counter, "getvalue")) == 1


def test_a_command_twice_in_one_batch_is_executed_once(log: Log, client: Client, counter: int) -> None:
    once = client.entry(calling(counter, "increment"))
    replies = log.decide(once, once)
    assert [result(reply) for reply in replies] == [1, 1]


def test_a_resent_command_gets_the_same_exception_again(log: Log, client: Client) -> None:
    register = client.create(Register)
    once = client.entry(calling(register, "append_and_raise", "x"))
    (first,) = log.decide(once)
    assert log.decide(once) == [first]
    assert result(client.read(register, "get")) == ["x"]


def test_a_command_resent_after_its_acknowledgement_has_an_unknown_outcome(log: Log, client: Client) -> None:
    counter = client.create(Counter)
    once = client.entry(calling(counter, "increment"))
    log.decide(once)
    client.send(Acknowledge(), (once.seq, once.seq))
    (again,) = log.decide(once)
    assert refused(again) == "OutcomeUnknown"
    assert result(client.read(counter, "getvalue")) == 1


def test_a_command_acknowledged_before_it_arrives_never_executes(log: Log, client: Client, counter: int) -> None:
    """The caller gave the call up while its request was still under way."""
    late = client.entry(calling(counter, "increment"))
    client.send(Acknowledge(), (late.seq, late.seq))
    (reply,) = log.decide(late)
    assert refused(reply) == "OutcomeUnknown"
    assert result(client.read(counter, "getvalue")) == 0


def test_a_command_can_acknowledge_the_previous_one(client: Client, counter: int) -> None:
    for expected in (1, 2, 3):
        assert result(client.ask(calling(counter, "increment"), (client.seq, client.seq))) == expected
    assert result(client.ask(calling(counter, "increment"))) == 4


def test_answers_are_kept_until_they_are_acknowledged(log: Log, client: Client, counter: int) -> None:
    for _ in range(50):
        client.call(counter, "increment")
    session = log.machines[0].state.sessions[client.session]
    assert len(session.answers) == 51
    client.send(Acknowledge(), (1, 51))
    assert session.answers == {}
    assert session.acknowledged.ranges() == ((1, 52),)


def test_acknowledge_commands_need_no_acknowledgement(log: Log, client: Client) -> None:
    for _ in range(5):
        assert result(client.ask(Acknowledge())) is None
    session = log.machines[0].state.sessions[client.session]
    assert session.answers == {}
    assert session.acknowledged.ranges() == ((1, 5),)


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


@pytest.mark.parametrize("seq", [0, -1])
def test_commands_with_a_seq_below_one_are_refused(seq: int, log: Log, client: Client, counter: int) -> None:
    (reply,) = log.decide(client.again(seq, calling(counter, "increment")))
    assert refused(reply) == "ProtocolViolation"
    assert result(client.read(counter, "getvalue")) == 0


def test_a_request_of_an_unknown_session_never_executes(log: Log, client: Client, counter: int) -> None:
    (reply,) = log.decide(Entry(999, 1, (), encode_message(calling(counter, "increment"))))
    assert refused(reply) == "SessionExpired"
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
    assert log.applied.opened == [(result(first), 10)]
    (again,) = log.decide(opening)
    assert again == first
    assert log.applied.opened == []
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
    assert log.applied.opened == []
    assert log.applied.ended == []


def test_calls_of_missing_or_private_methods_raise_an_error(client: Client) -> None:
    register = client.create(Register)
    for method in ("nope", "_hidden", "__init__", "items"):
        reply = client.ask(Call(register, method, "main", b""))
        assert reply.outcome.name == "RAISED"
