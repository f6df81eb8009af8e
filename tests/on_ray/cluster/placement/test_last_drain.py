"""When a cluster has to hand its archive over."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.on_ray.cluster.placement.placement import Node, is_last_drain

HEAD, MEMBER, OTHER = Node("head", is_head=True), Node("member", {"for": "members"}), Node("other", {"for": "members"})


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
