"""The records that callers send, receive and unpickle only grow, and callers hold back each addition."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

import pytest

from concoord_ray.protocol.version_compatibility import ADDITIONS
from tests.formats.callers import GOLDEN, description, read_golden

NOW = description()
LAST = read_golden(GOLDEN) if GOLDEN.exists() else NOW
after_a_release = pytest.mark.skipif(not GOLDEN.exists(), reason="no release has callers that this one must serve")


def breaks(last: dict[str, Any], now: dict[str, Any]) -> Iterator[str]:
    """Yield each change that a process of the last release would misread, or fail on."""
    if now["protocol"] != last["protocol"]:
        yield "the protocol has another number"
    for name, lines in last["records"].items():
        present = now["records"].get(name, [])
        added = [line for line in present if line not in lines]
        is_map = lines[0].startswith("map")
        if not (set(lines) <= set(present) if is_map else present[: len(lines)] == lines):
            yield f"{name} has changed, or lost something"
        elif added and name == "PeerIdentity":
            yield f"{name} has grown, so the handshake's proofs differ"
        elif any(": " in line and not line.endswith("= ...") for line in added):
            yield f"{name} has a new field without a default"
    for kind in ("pickled", "actors"):
        yield from (f"{name} has changed" for name, shape in last[kind].items() if now[kind].get(name) != shape)
    for name, parameters in last["shipped"].items():
        if name not in now["shipped"] or [each for each in now["shipped"][name] if each in parameters] != parameters:
            yield f"{name} is gone, or has lost a parameter"


def additions(last: dict[str, Any], now: dict[str, Any]) -> Iterator[str]:
    """Yield the key in ``ADDITIONS`` of each thing that a caller can send now, and could not before."""
    yield from set(now["commands"]) - set(last["commands"])
    for name in last["in commands"]:
        for line in set(now["records"][name]) - set(last["records"][name]):
            yield f"{name}.{line.split()[0].rstrip(':')}"
    for name, parameters in now["shipped"].items():
        if name not in last["shipped"]:
            yield name
        else:
            yield from (f"{name}({each})" for each in parameters if each not in last["shipped"][name])


@after_a_release
def test_nothing_that_the_last_release_knows_has_changed() -> None:
    assert list(breaks(LAST, NOW)) == []


@after_a_release
def test_every_addition_is_listed_for_callers_to_hold_back() -> None:
    assert sorted(additions(LAST, NOW)) == sorted(ADDITIONS)


@pytest.mark.parametrize(
    ("kind", "name", "position", "line"),
    [
        ("records", "Delete", 2, "is_soft: Bool = ..."),
        ("records", "Delete", 99, "is_soft: Bool"),
        ("records", "PeerIdentity", 99, "release: Str = ..."),
        ("pickled", "protocol.commands:ObjectInfo", 99, "size"),
        ("actors", "on_ray.cluster.actors:GatewayActor", 99, "ping"),
    ],
)
def test_a_break_is_noticed(kind: str, name: str, position: int, line: str) -> None:
    changed = copy.deepcopy(LAST)
    changed[kind][name].insert(position, line)
    assert len(list(breaks(LAST, changed))) == 1


def test_an_addition_is_noticed() -> None:
    changed = copy.deepcopy(LAST)
    changed["records"]["Delete"].append("is_soft: Bool = ...")
    changed["shipped"]["Map.set"].append("quietly")
    assert list(breaks(LAST, changed)) == []
    assert list(additions(LAST, changed)) == ["Delete.is_soft", "Map.set(quietly)"]
