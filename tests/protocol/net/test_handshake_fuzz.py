"""A handshake answers any input with a documented error, and never unpickles anything."""

from __future__ import annotations

import pickle
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from concoord_ray.errors import ConfigurationError, ProtocolViolation, Unauthorized
from concoord_ray.protocol.net.handshake import Challenge, ConnectorHandshake, ListenerHandshake, Step, WrongMember
from tests.protocol.net.ends import CLIENT, REPLICA, SECRET

TAGS = ["concoord.hello", "concoord.challenge", "concoord.proof", "concoord.refused"]

values: st.SearchStrategy[Any] = st.recursive(
    st.none() | st.booleans() | st.integers(-(1 << 63), (1 << 64) - 1) | st.floats() | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=8,
)
shaped = st.builds(lambda tag, rest: msgspec.msgpack.encode([tag, *rest]), st.sampled_from(TAGS), st.lists(values))


class Bomb:
    """Sets ``exploded`` when it is unpickled."""

    exploded = False

    def __reduce__(self) -> tuple[Any, ...]:
        return (setattr, (Bomb, "exploded", True))


def sides() -> list[ConnectorHandshake | ListenerHandshake]:
    """Return a handshake in each state in which it waits for a message."""
    waiting_for_proof = ListenerHandshake(REPLICA, SECRET)
    assert waiting_for_proof.receive(ConnectorHandshake(CLIENT, SECRET).start()).error is None
    return [ConnectorHandshake(CLIENT, SECRET), ListenerHandshake(REPLICA, SECRET), waiting_for_proof]


def ends_with_a_documented_error(step: Step) -> bool:
    documented = ProtocolViolation, Unauthorized, ConfigurationError, WrongMember
    return isinstance(step.error, documented) and step.peer is None


@given(st.binary(max_size=300) | values.map(msgspec.msgpack.encode))
def test_garbage_is_a_protocol_violation(payload: bytes) -> None:
    for side in sides():
        assert isinstance(side.receive(payload).error, ProtocolViolation)


@given(shaped)
def test_messages_of_the_right_shape_end_with_a_documented_error(payload: bytes) -> None:
    for side in sides():
        assert ends_with_a_documented_error(side.receive(payload))


def means(challenge: bytes) -> Challenge:
    """Decode a challenge as the receiver does: a field with a default may be absent, an unknown one is ignored."""
    return msgspec.msgpack.decode(challenge, type=Challenge)


@given(st.data())
def test_challenges_that_were_changed_are_refused(data: st.DataObject) -> None:
    connector = ConnectorHandshake(CLIENT, SECRET, REPLICA.member)
    challenge = ListenerHandshake(REPLICA, SECRET).receive(connector.start()).reply
    assert challenge is not None
    at = data.draw(st.integers(0, len(challenge) - 1))
    flip = data.draw(st.integers(1, 255))
    flipped = challenge[:at] + bytes([challenge[at] ^ flip]) + challenge[at + 1 :]
    step = connector.receive(flipped)
    assert ends_with_a_documented_error(step) or means(flipped) == means(challenge)


@given(st.integers(0, 200))
def test_a_truncated_challenge_is_a_protocol_violation(length: int) -> None:
    connector = ConnectorHandshake(CLIENT, SECRET)
    challenge = ListenerHandshake(REPLICA, SECRET).receive(connector.start()).reply
    assert challenge is not None
    assert isinstance(connector.receive(challenge[: min(length, len(challenge) - 1)]).error, ProtocolViolation)


@pytest.mark.parametrize(
    "payload",
    [
        pytest.param(b"\x91" * 4000, id="deep nesting"),
        pytest.param(msgspec.msgpack.encode(["concoord.proof"])[:-1] + b"\xff", id="broken utf-8"),
        pytest.param(b"\x93\xae" + b"concoord.hello" + b"\x91" * 4000, id="deep nesting in a field"),
        pytest.param(b"\x93\xae" + b"concoord.hello" + b"\x81\xa1x" + b"\x91" * 4000, id="nesting in an unknown field"),
        pytest.param(b"\xdd\xff\xff\xff\xff", id="huge length of an array"),
        pytest.param(b"\xc6\xff\xff\xff\xff", id="huge length of bytes"),
    ],
)
def test_malicious_messages_are_protocol_violations(payload: bytes) -> None:
    for side in sides():
        assert isinstance(side.receive(payload).error, ProtocolViolation)


def test_a_pickle_is_never_loaded() -> None:
    bomb = pickle.dumps(Bomb())
    for payload in (bomb, msgspec.msgpack.encode(["concoord.proof", bomb]), msgspec.msgpack.encode([bomb])):
        for side in sides():
            assert isinstance(side.receive(payload).error, ProtocolViolation)
    assert not Bomb.exploded
