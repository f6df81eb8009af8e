"""The state that ``inspect`` shows."""

from __future__ import annotations

import datetime as dt
import tracemalloc
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.executor.state_machine.inspection.state_preview import preview, short_repr


@dataclass(slots=True)
class Login:
    user: str
    password: str = field(repr=False)


class Sour:
    def __repr__(self) -> str:
        raise ValueError("not \ud800 today")


class Box:
    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)


class Talkative(Box):
    def __repr__(self) -> str:
        return f"all of {vars(self)}"


def replicated_subclass(cls: type) -> Any:
    """The class itself stays undecorated, so that the tests can make ordinary instances of it."""
    return concoord.replicated(type(cls.__name__, (cls,), {}))


def state_of(name: str, limit: int = 10) -> tuple[list[tuple[str, str]], int]:
    report = concoord.inspect(name, limit=limit)
    return [(entry.name, entry.text) for entry in report.state], report.n_state


def test_attributes_are_shown_with_what_is_in_them(concoord_local: object) -> None:
    parts = {"login": Login("ann", "secret"), "inner": Box(pair=(1,), none=set()), "rows": list(range(30))}
    replicated_subclass(Box).options(name="box").remote(**parts, sour=Sour())
    assert state_of("box") == (
        [
            ("login", "Login(user='ann')"),
            ("inner", "Box(pair=(1,), none=set())"),
            ("rows", "[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, ... 20 more]"),
            ("sour", r"<__repr__ raised ValueError: not \ud800 today>"),
        ],
        4,
    )
    assert [entry.name for entry in preview(Login("ann", "secret"), 10)[0]] == ["user"]


def test_the_first_entries_of_a_shipped_container_are_shown(concoord_local: object) -> None:
    day = dt.date(2020, 1, 2)
    lock = concoord.Lock.remote()
    concoord.Map.options(name="map").remote({"beta": True, 2: day, "large": [b"x" * 200_000], 3: [day, lock], "z": 0})
    entries = [("'beta'", "True"), ("2", repr(day)), ("'large'", "<a pickled value>"), ("3", "<a pickled value>")]
    assert state_of("map", 4) == (entries, 5)
    concoord.Set.options(name="set").remote(["a", "b"])
    assert state_of("set", 1) == ([("'a'", "")], 2)
    concoord.AtomicReference.options(name="reference").remote(day)
    assert state_of("reference") == ([("value", repr(day))], 1)
    concoord.Lock.options(name="lock").remote()
    assert state_of("lock") == ([], 0)


def test_the_repr_of_a_large_object_is_not_called(concoord_local: object) -> None:
    talkative = replicated_subclass(Talkative)
    talkative.options(name="small").remote(text="x")
    talkative.options(name="large").remote(text="x" * 2_000_000)
    assert concoord.inspect("small").text == "all of {'text': 'x'}"
    assert concoord.inspect("large").text == f"Talkative(text='{'x' * 100}'... (2,000,000 in all))"


@pytest.mark.parametrize("kind", [list, tuple, set, dict.fromkeys, lambda keys: defaultdict(list, dict.fromkeys(keys))])
def test_a_large_value_is_neither_copied_nor_sorted(kind: Any) -> None:
    large = kind(range(100_000))
    box = Box(plain=large, inner=Talkative(large=large), buffer=bytearray(1_000_000))
    tracemalloc.start()
    try:
        entries, _ = preview(box, 10)
        short_repr(box, is_large=True)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert "... 99,990 more" in entries[0].text
    assert entries[1].text == "<Talkative>"
    assert peak_bytes < 100_000


@pytest.mark.parametrize(
    ("method", "is_used"),
    [
        (lambda self: f"own {self.count}", True),
        (lambda self: f"own {self.count} {self.items}", False),
        (lambda self: f"own {self.count} {vars(self)}", False),
        (lambda self: f"own {self.count} {self.everything}", False),
    ],
)
def test_the_repr_of_a_large_object_is_used_if_it_reads_only_small_attributes(method: Any, is_used: bool) -> None:
    large = type("Large", (), {"__repr__": method, "everything": property(lambda self: self.items)})()
    vars(large).update(count=3, items=list(range(100_000)))
    assert short_repr(large, is_large=True).startswith("own 3") is is_used
