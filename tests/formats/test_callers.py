"""The records that callers send, receive and unpickle only grow, and callers hold back each addition."""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Iterator
from typing import Any

import pytest

from concoord_ray.protocol.version_compatibility import ADDITIONS
from tests.formats.callers import GOLDEN, description
from tests.formats.records import absent, label_of

NOW = description()
LAST = json.loads(GOLDEN.read_text(encoding="utf-8")) if GOLDEN.exists() else NOW
after_a_release = pytest.mark.skipif(not GOLDEN.exists(), reason="no release has callers that this one must serve")
_DELETE = "command/tag 5"
_PEER_IDENTITY = "hello/tag concoord.hello/0"


def breaks(last: dict[str, Any], now: dict[str, Any]) -> Iterator[str]:
    """Yield each change that a process of the last release would misread, or fail on."""
    if now["protocol"] != last["protocol"]:
        yield "the protocol has another number"
    for path, facts in last["records"].items():
        present = now["records"].get(path, [])
        if lost := absent(facts, present):  # A new field without a default changes the fact "requires".
            yield f"{label_of(facts[0])} at {path} has lost {lost}"
        elif path == _PEER_IDENTITY and absent(present, facts):
            yield f"{label_of(facts[0])} has grown, so the handshake's proofs differ"
    for kind in ("pickled", "actors"):
        for name, shape in last[kind].items():
            present = now[kind].get(name)
            if present is None or absent(shape, present) or absent(present, shape):
                yield f"{name} has changed"
    for name, parameters in last["shipped"].items():
        if name not in now["shipped"] or [each for each in now["shipped"][name] if each in parameters] != parameters:
            yield f"{name} is gone, or has lost a parameter"


def additions(last: dict[str, Any], now: dict[str, Any]) -> Iterator[str]:
    """Yield the key in ``ADDITIONS`` of each thing that a caller can send now, and could not before."""
    for path, facts in now["records"].items():
        name = label_of(facts[0])
        if path.startswith("command/") and path in last["records"]:
            yield from (f"{name}.{label_of(fact)}" for fact in absent(facts, last["records"][path]))
        elif re.fullmatch(r"command/tag \d+", path):
            yield name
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
    assert set(additions(LAST, NOW)) == set(ADDITIONS)


@pytest.mark.parametrize(
    ("kind", "name", "removed", "added"),
    [
        ("records", _DELETE, ["1: Bool = ... # force"], ["1: Int = ... # force"]),
        ("records", _DELETE, ["requires 1"], ["5: Bool # is_soft", "requires 2"]),
        ("records", _DELETE, ["1: Bool = ... # force"], ["1: Bool = ... # is_soft", "5: Bool = ... # force"]),
        ("records", _PEER_IDENTITY, [], ["99: Str = ... # release"]),
        ("pickled", "protocol.commands:ObjectInfo", [], ["12 # size"]),
        ("actors", "on_ray.cluster.actors:GatewayActor", [], ["ping"]),
    ],
)
def test_a_break_is_noticed(kind: str, name: str, removed: list[str], added: list[str]) -> None:
    changed = copy.deepcopy(LAST)
    changed[kind][name] = [fact for fact in LAST[kind][name] if fact not in removed] + added
    assert len(list(breaks(LAST, changed))) == 1


def test_a_name_that_is_not_encoded_may_change() -> None:
    changed = json.loads(json.dumps(LAST).replace("# Delete", "# Erase").replace("# force", "# is_forced"))
    assert changed != LAST
    assert [*breaks(LAST, changed), *additions(LAST, changed)] == []


def test_an_addition_is_noticed() -> None:
    changed = copy.deepcopy(LAST)
    changed["records"][_DELETE].append("5: Bool = ... # is_soft")
    changed["records"]["command/tag 999"] = ["array # Compact", "requires 0"]
    changed["shipped"]["Map.set"].append("quietly")
    assert list(breaks(LAST, changed)) == []
    assert list(additions(LAST, changed)) == ["Delete.is_soft", "Compact", "Map.set(quietly)"]
