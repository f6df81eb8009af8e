"""State that cannot be restored: snapshots of it are refused if possible, and errors name the object and the cause."""

from __future__ import annotations

import builtins
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from concoord_ray.errors import StorageError
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.snapshots import SnapshotFailed, SnapshotUnusable
from tests.executor.state_machine.log import Client, calling
from tests.executor.state_machine.restored import RestoredLog
from tests.executor.state_machine.samples import Register

#: Name in ``builtins`` that makes code in state machines fail, as on a faulty machine.
_SWITCH = "concoord_test_is_out_of_order"


@pytest.fixture
def log() -> RestoredLog:
    return RestoredLog()


class Holder:
    """Gets its contents after its creation, which is when objects are checked."""

    def __init__(self) -> None:
        self.held: Any = None

    def hold(self, what: Any) -> None:
        self.held = what

    def make(self, kind: type, *args: Any) -> None:
        self.held = kind(*args) if kind.__name__ != "Bag" else kind(*args, colour="red")
        if isinstance(self.held, dict):
            self.held["a"] = 1
        elif isinstance(self.held, set):
            self.held.add(1)
        else:
            self.held.append(1)

    def count(self) -> int:
        return len(self.held)


# Subclasses of Python's containers, whose pickles ignore what the subclass needs.


class Noting(dict[str, int]):
    def __init__(self) -> None:
        super().__init__()
        self.noted: list[str] = []

    def __setitem__(self, key: str, value: int) -> None:
        self.noted.append(key)
        super().__setitem__(key, value)


class Counting(list[int]):
    def __init__(self) -> None:
        super().__init__()
        self.count_of_all = 0

    def append(self, item: int) -> None:
        self.count_of_all += 1
        super().append(item)

    def extend(self, items: Any) -> None:
        for item in items:
            self.append(item)


class Bag(set[int]):
    def __init__(self, size: int, *, colour: str) -> None:
        super().__init__()
        self.size = size


class Window(deque[int]):
    def __init__(self, size: int, colour: str) -> None:
        super().__init__()
        self.size = size


class Votes(Counter[str]):
    def __init__(self, first: dict[str, int], colour: str) -> None:
        super().__init__(first)


class Table(defaultdict[str, int]):
    def __init__(self) -> None:
        super().__init__(int)


class Sound(OrderedDict[str, int]):
    def __setitem__(self, key: str, value: int) -> None:
        super().__setitem__(key, value + 1)

    def __init__(self) -> None:
        super().__init__()


@pytest.fixture
def holder(client: Client) -> int:
    """A ``Holder`` that is created between two other objects."""
    client.create(Register, name="before")
    holder = client.create(Holder, name="held")
    client.create(Register, name="after")
    return holder


@pytest.mark.parametrize(
    ("kind", "args"),
    [(Noting, ()), (Counting, ()), (Bag, (3,)), (Window, (3, "red")), (Votes, ({}, "red")), (Table, ()), (Sound, ())],
)
def test_a_subclass_of_a_container_is_restored_without_its_own_methods(
    log: RestoredLog, client: Client, holder: int, kind: type, args: tuple[Any, ...]
) -> None:
    client.call(holder, "make", kind, *args)
    log.restore()
    original, restored = (machine.objects[holder].instance.held for machine in log.machines)
    assert (restored, vars(restored), len(restored)) == (original, vars(original), 1)


class Picky(Noting):
    """Says itself how it is pickled, so pickle fills it by its own method."""

    def __getstate__(self) -> Any:
        return vars(self)


def test_snapshots_of_containers_that_cannot_be_restored_fail(log: RestoredLog, client: Client, holder: int) -> None:
    """Otherwise the log would be truncated for a useless snapshot."""
    client.call(holder, "make", Picky)
    text = rf"Holder, object {holder} called 'held'.*raised in .*__setitem__ of"
    with pytest.raises(SnapshotFailed, match=text) as failed:
        log.machines[0].snapshot()
    assert failed.value.object_id == holder
    client.call(holder, "hold", [1])
    log.restore()
    assert client.call(holder, "count") == 1


_INSTALLED = """
class Bag(set):
    def __init__(self, size, *, colour):
        super().__init__()
        self.size = size

    def __getstate__(self):
        return vars(self)
"""


def test_snapshots_of_installed_containers_that_cannot_be_restored_fail(
    log: RestoredLog, client: Client, holder: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = tmp_path / "site-packages"
    place.mkdir()
    (place / "concoord_test_bags.py").write_text(_INSTALLED)
    monkeypatch.syspath_prepend(place)
    import concoord_test_bags

    client.call(holder, "make", concoord_test_bags.Bag, 3)
    with pytest.raises(SnapshotFailed, match="called 'held'"):
        log.machines[0].snapshot()
    del sys.modules["concoord_test_bags"]


# Code that depends on its machine.


class Kind(type):
    """A metaclass whose hash fails on a faulty machine."""

    def __hash__(cls) -> int:
        return 1 // 0 if hasattr(builtins, "concoord_test_is_out_of_order") else 7

    def __eq__(cls, other: object) -> bool:
        return cls is other


class OfKind(metaclass=Kind):
    pass


class HasSetState:
    def __getstate__(self) -> dict[str, Any]:
        return {"a": 1}

    def __setstate__(self, state: dict[str, Any]) -> None:
        if hasattr(builtins, "concoord_test_is_out_of_order"):
            raise FileNotFoundError("/etc/of/this/machine")


def rebuilt() -> Any:
    if hasattr(builtins, "concoord_test_is_out_of_order"):
        raise FileNotFoundError("/etc/of/this/machine")
    return HasReduce()


class HasReduce:
    def __reduce__(self) -> Any:
        return rebuilt, ()


class Hashed:
    def __hash__(self) -> int:
        return 1 // 0 if hasattr(builtins, "concoord_test_is_out_of_order") else 7

    def __eq__(self, other: object) -> bool:
        return self is other


PARTS = pytest.mark.parametrize(
    ("part", "code"),
    [
        (OfKind(), "ZeroDivisionError.*__hash__"),
        (OfKind, "ZeroDivisionError.*__hash__"),
        (HasSetState(), "FileNotFoundError: /etc/of/this/machine.*__setstate__"),
        (HasReduce(), "FileNotFoundError: /etc/of/this/machine.*rebuilt"),
        ({Hashed(): 1}, "ZeroDivisionError.*__hash__"),
    ],
    ids=["metaclass", "class", "setstate", "reduce", "hash"],
)  # fmt: skip


@PARTS
def test_an_object_that_cannot_be_loaded_fails_alone_and_keeps_its_bytes(
    log: RestoredLog, client: Client, holder: int, part: Any, code: str
) -> None:
    client.call(holder, "hold", [part])
    data = log.machines[0].snapshot()
    machine = StateMachine("here")
    with patch.object(builtins, _SWITCH, True, create=True):
        for _ in range(2):
            machine.restore(data)
            assert list(machine.state.unreadable) == [holder]
            assert re.search(rf"{code} of .*\)", machine.state.unreadable[holder])
            assert [info.name for info, _ in machine.objects.instances()] == ["before", "after"]
            data = machine.snapshot()
    machine.restore(data)
    assert machine.state.unreadable == {}
    assert len(machine.objects[holder].instance.held) == 1


@PARTS
def test_a_failed_snapshot_names_the_object_and_the_log_goes_on(
    log: RestoredLog, client: Client, holder: int, part: Any, code: str
) -> None:
    """The search for the object must survive types that raise whenever they are inspected."""
    client.call(holder, "hold", [part])
    with patch.object(builtins, _SWITCH, True, create=True):
        with pytest.raises(SnapshotFailed, match=rf"failed because of.*{code} of") as failed:
            log.machines[0].snapshot()
        assert failed.value.object_id == holder
    client.call(holder, "hold", None)
    log.restore()
    assert client.ask(calling(holder, "hold", 1)).outcome is not None


def test_unusable_snapshots_are_storage_errors() -> None:
    """So the role pauses and the status shows the cause, instead of endless restarts."""
    assert issubclass(SnapshotUnusable, StorageError)
