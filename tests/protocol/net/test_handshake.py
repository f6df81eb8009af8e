"""Both sides of a handshake prove that they know the secret, and each failure has its own error."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from concoord_ray.errors import ConcoordError, ConfigurationError, ProtocolViolation, Unauthorized
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.net import handshake
from concoord_ray.protocol.net.handshake import (
    PROTOCOL_VERSION,
    PYTHON_MINOR,
    ConnectorHandshake,
    Hello,
    ListenerHandshake,
    PeerIdentity,
    RefusalReason,
    Step,
    WrongMember,
)
from tests.protocol.net.ends import CLIENT, REPLICA, SECRET

OTHER_SECRET = b"o" * 32


def decode(payload: bytes | None) -> Any:
    """Return a message of the handshake as plain lists and dicts."""
    assert payload is not None
    return msgspec.msgpack.decode(payload)


def reply(step: Step) -> bytes:
    """Return the reply of a step that goes on."""
    assert step.error is None
    assert step.reply is not None
    return step.reply


def exchange(connector: ConnectorHandshake, listener: ListenerHandshake) -> tuple[Step, Step]:
    """Run a handshake to its end, and return the last steps of the connector and the listener."""
    at_listener = listener.receive(connector.start())
    assert at_listener.reply is not None
    at_connector = connector.receive(at_listener.reply)
    return at_connector, at_listener if at_connector.reply is None else listener.receive(at_connector.reply)


def test_both_sides_learn_the_identity_of_the_other() -> None:
    at_connector, at_listener = exchange(
        ConnectorHandshake(CLIENT, SECRET, REPLICA.member), ListenerHandshake(REPLICA, SECRET)
    )
    assert at_connector.peer == REPLICA
    assert at_listener.peer == CLIENT


def test_the_secret_is_never_on_the_wire() -> None:
    connector, listener = ConnectorHandshake(CLIENT, SECRET), ListenerHandshake(REPLICA, SECRET)
    hello = connector.start()
    challenge = reply(listener.receive(hello))
    proof = reply(connector.receive(challenge))
    assert listener.receive(proof) == Step(peer=CLIENT)
    assert SECRET not in hello + challenge + proof


def test_nonces_are_never_reused() -> None:
    nonces = {decode(ConnectorHandshake(CLIENT, SECRET).start())[2] for _ in range(100)}
    hello = ConnectorHandshake(CLIENT, SECRET).start()
    nonces |= {decode(ListenerHandshake(REPLICA, SECRET).receive(hello).reply)[2] for _ in range(100)}
    assert len(nonces) == 200
    assert {len(nonce) for nonce in nonces} == {32}


@pytest.mark.parametrize(
    ("changes", "refusal", "error", "says"),
    [
        ({"protocol": PROTOCOL_VERSION + 1}, RefusalReason.PROTOCOL, ConfigurationError, "install the same version"),
        ({"python": "2.7"}, RefusalReason.PYTHON, ConfigurationError, "same minor version of Python"),
        ({"ensemble": "other"}, RefusalReason.ENSEMBLE, ConfigurationError, "another ensemble"),
    ],
)
def test_incompatible_peers_are_refused_with_the_reason(
    changes: dict[str, Any], refusal: RefusalReason, error: type[ConcoordError], says: str
) -> None:
    stranger = msgspec.structs.replace(CLIENT, **changes)
    at_connector, at_listener = exchange(ConnectorHandshake(stranger, SECRET), ListenerHandshake(REPLICA, SECRET))
    for step in (at_connector, at_listener):
        assert step.refusal is refusal
        assert isinstance(step.error, error)
        assert says in str(step.error)
        assert step.peer is None


def test_a_refusal_contains_no_names() -> None:
    hello = ConnectorHandshake(PeerIdentity("other", CLIENT.member), SECRET).start()
    refused = ListenerHandshake(REPLICA, SECRET).receive(hello).reply
    assert decode(refused) == ["concoord.refused", "ensemble", PROTOCOL_VERSION, PYTHON_MINOR]


def test_a_connector_checks_the_listeners_versions_itself() -> None:
    future = msgspec.structs.replace(REPLICA, protocol=PROTOCOL_VERSION + 1)
    connector = ConnectorHandshake(CLIENT, SECRET)
    challenge = handshake.Challenge(future, b"n" * 32, b"p" * 32)
    step = connector.receive(msgspec.msgpack.encode(challenge))
    assert step.refusal is RefusalReason.PROTOCOL


def test_a_wrong_secret_is_unauthorized_on_both_sides() -> None:
    at_connector, at_listener = exchange(ConnectorHandshake(CLIENT, OTHER_SECRET), ListenerHandshake(REPLICA, SECRET))
    for step in (at_connector, at_listener):
        assert isinstance(step.error, Unauthorized)
        assert step.refusal is RefusalReason.UNAUTHORIZED
        assert "give this process the secret" in str(step.error)


def test_a_connector_with_a_wrong_proof_is_refused() -> None:
    listener = ListenerHandshake(REPLICA, SECRET)
    reply(listener.receive(ConnectorHandshake(CLIENT, OTHER_SECRET).start()))
    step = listener.receive(msgspec.msgpack.encode(handshake.Proof(b"p" * 32)))
    assert isinstance(step.error, Unauthorized)
    assert decode(step.reply)[:2] == ["concoord.refused", "unauthorized"]


def test_a_replayed_proof_is_refused() -> None:
    connector, listener = ConnectorHandshake(CLIENT, SECRET), ListenerHandshake(REPLICA, SECRET)
    hello = connector.start()
    proof = reply(connector.receive(reply(listener.receive(hello))))
    assert listener.receive(proof).peer == CLIENT

    again = ListenerHandshake(REPLICA, SECRET)
    reply(again.receive(hello))
    assert isinstance(again.receive(proof).error, Unauthorized)


def test_a_replayed_challenge_is_refused() -> None:
    challenge = reply(ListenerHandshake(REPLICA, SECRET).receive(ConnectorHandshake(CLIENT, SECRET).start()))
    assert isinstance(ConnectorHandshake(CLIENT, SECRET).receive(challenge).error, Unauthorized)


def test_a_listeners_own_proof_sent_back_is_refused() -> None:
    listener = ListenerHandshake(REPLICA, SECRET)
    challenge = decode(reply(listener.receive(ConnectorHandshake(CLIENT, SECRET).start())))
    step = listener.receive(msgspec.msgpack.encode(handshake.Proof(challenge[3])))
    assert isinstance(step.error, Unauthorized)


def test_a_proof_made_for_a_reflected_nonce_is_refused() -> None:
    """The attacker has another listener answer the challenge, as if it were a connector's nonce."""
    victim = ListenerHandshake(REPLICA, SECRET)
    challenge = decode(reply(victim.receive(ConnectorHandshake(CLIENT, SECRET).start())))
    oracle = ListenerHandshake(REPLICA, SECRET)
    reflected = msgspec.msgpack.encode(handshake.Hello(CLIENT, challenge[2]))
    answer = decode(reply(oracle.receive(reflected)))
    step = victim.receive(msgspec.msgpack.encode(handshake.Proof(answer[3])))
    assert isinstance(step.error, Unauthorized)


@pytest.mark.parametrize("side", ["connector", "listener"])
def test_a_proof_is_valid_for_its_own_identity_only(side: str) -> None:
    """A relay that changes a name on the way breaks the proof."""
    connector, listener = ConnectorHandshake(CLIENT, SECRET), ListenerHandshake(REPLICA, SECRET)
    other = {"ensemble": "default", "member": ["client", 7, 7], "python": PYTHON_MINOR, "protocol": PROTOCOL_VERSION}
    hello = decode(connector.start())
    if side == "connector":
        hello[1] = other
    challenge = decode(reply(listener.receive(msgspec.msgpack.encode(hello))))
    if side == "listener":
        challenge[1] = other
    assert isinstance(connector.receive(msgspec.msgpack.encode(challenge)).error, Unauthorized)


def test_proofs_are_bound_to_the_tls_connection() -> None:
    at_connector, _ = exchange(
        ConnectorHandshake(CLIENT, SECRET, binding=b"mine"), ListenerHandshake(REPLICA, SECRET, binding=b"yours")
    )
    assert isinstance(at_connector.error, Unauthorized)


def test_another_incarnation_than_expected_is_reported_and_gets_no_proof() -> None:
    earlier = Member(Role.REPLICA, 0, 0xDEAD)
    connector = ConnectorHandshake(CLIENT, SECRET, earlier)
    step = connector.receive(reply(ListenerHandshake(REPLICA, SECRET).receive(connector.start())))
    assert isinstance(step.error, WrongMember)
    assert f"dialed {earlier}, but {REPLICA.member} answered" in str(step.error)
    assert step.reply is None


def test_a_message_out_of_turn_ends_the_handshake() -> None:
    connector, listener = ConnectorHandshake(CLIENT, SECRET), ListenerHandshake(REPLICA, SECRET)
    proof = msgspec.msgpack.encode(handshake.Proof(b"p" * 32))
    for side in (connector, listener):
        step = side.receive(proof)
        assert isinstance(step.error, ProtocolViolation)
        assert "Proof where" in str(step.error)


@pytest.mark.parametrize("then", ["proof", "hello"])
def test_messages_after_the_end_of_the_handshake_are_refused(then: str) -> None:
    connector, listener = ConnectorHandshake(CLIENT, SECRET), ListenerHandshake(REPLICA, SECRET)
    exchange(connector, listener)
    late = msgspec.msgpack.encode(handshake.Proof(b"p" * 32)) if then == "proof" else connector.start()
    for side in (connector, listener):
        step = side.receive(late)
        assert isinstance(step.error, ProtocolViolation)
        assert step.peer is None


def test_a_refusal_that_no_listener_sends_is_a_protocol_violation() -> None:
    refused = msgspec.msgpack.encode(handshake.Refused(RefusalReason.TIMEOUT))
    assert isinstance(ConnectorHandshake(CLIENT, SECRET).receive(refused).error, ProtocolViolation)


@pytest.mark.parametrize("make", [ConnectorHandshake, ListenerHandshake])
def test_an_empty_secret_is_refused(make: type[ConnectorHandshake] | type[ListenerHandshake]) -> None:
    with pytest.raises(ConfigurationError, match="secret is empty"):
        make(CLIENT, b"")


@pytest.mark.parametrize("role", list(Role))
def test_only_callers_and_gateways_of_the_last_release_are_admitted(role: Role) -> None:
    of_last_release = Hello(PeerIdentity(REPLICA.ensemble, Member(role, 1, 1), protocol=PROTOCOL_VERSION), bytes(32))
    step = ListenerHandshake(REPLICA, SECRET).receive(msgspec.msgpack.encode(of_last_release))
    is_caller = role in (Role.CLIENT, Role.GATEWAY)
    assert step.refusal is (None if is_caller else RefusalReason.PROTOCOL)
    ours = ConnectorHandshake(of_last_release.identity, SECRET)
    assert (decode(ours.start())[1]["protocol"] == PROTOCOL_VERSION) is is_caller
