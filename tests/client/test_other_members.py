"""A client whose ensemble has another version, or passes to other members."""

from __future__ import annotations

import functools

import pytest

from concoord_ray.client.client_thread import Client
from concoord_ray.errors import ConfigurationError
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.commands import ListObjects
from concoord_ray.protocol.net.handshake import PROTOCOL_VERSION, PeerIdentity
from concoord_ray.roles.messaging import messenger
from tests.support.members import PATIENCE_S, members


@pytest.mark.parametrize(
    ("version", "text"), [({"protocol": PROTOCOL_VERSION + 1}, "protocol version"), ({"python": "2.7"}, "runs Python")]
)
def test_a_client_of_another_version_is_told_just_that(
    version: dict[str, object], text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with members(quorum_timeout_s=600.0) as ensemble:
        monkeypatch.setattr(messenger, "PeerIdentity", functools.partial(PeerIdentity, **version))
        client = Client(ensemble.boot(Role.CLIENT, 0), ensemble, "of another version")
        client.start()
        try:
            with pytest.raises(ConfigurationError, match=text):
                client.wait_until_open(PATIENCE_S)
            with pytest.raises(ConfigurationError, match=f"cannot use the ensemble 'here'.*{text}") as raised:
                client.call(ListObjects(), timeout_s=PATIENCE_S)
            assert "registr" not in str(raised.value)
        finally:
            client.close()
