"""When a cluster cannot be a guest, and when it has to hand its archive over."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from concoord_ray.archive.link import ChainLink, LinkKind, RunInfo
from concoord_ray.cluster.guest import guest_run
from concoord_ray.cluster.placement import Node, is_last_drain
from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.net.handshake import PROTOCOL_VERSION, PYTHON_MINOR

HEAD, MEMBER, OTHER = Node("head", is_head=True), Node("member", {"for": "members"}), Node("other", {"for": "members"})


@pytest.mark.parametrize(
    ("protocol", "python", "text"),
    [(PROTOCOL_VERSION + 1, PYTHON_MINOR, "protocol version"), (PROTOCOL_VERSION, "2.7", "Python 2.7")],
)
def test_a_cluster_of_another_version_is_told_so_and_how_to_take_over(protocol: int, python: str, text: str) -> None:
    last = ChainLink(1, LinkKind.CLAIM, RunInfo("run", "id", 0, "id", protocol, python), 0, 0, 0)
    with pytest.raises(ConfigurationError, match=f"another cluster, with {text}.*It can take over"):
        guest_run("default", Config(archive="s3://bucket"), last, 0.0)


@pytest.mark.parametrize(
    ("nodes", "drained", "selector", "is_last"),
    [
        ([HEAD], [], {}, False),
        ([HEAD], ["head"], {}, True),
        ([HEAD, MEMBER], ["head"], {}, False),
        ([replace(HEAD, is_default_node=True), MEMBER], ["head"], {}, True),
        ([HEAD, MEMBER, OTHER], ["member"], {"for": "members"}, False),
        ([HEAD, MEMBER, OTHER], ["member", "other"], {"for": "members"}, True),
        ([HEAD], ["head"], {"for": "members"}, False),
    ],
)
def test_a_drain_is_the_last_if_the_members_have_nowhere_to_go(
    nodes: list[Node], drained: list[str], selector: dict[str, str], is_last: bool
) -> None:
    by_id = {node.id: replace(node, is_draining=node.id in drained) for node in nodes}
    assert is_last_drain(by_id, Config(label_selector=selector)) is is_last
