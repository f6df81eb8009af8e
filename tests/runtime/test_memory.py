"""A MemoryError of users' code goes to the caller, unless the replica itself is out of memory."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from concoord_ray.runtime import stack_and_memory_limits
from concoord_ray.runtime.pickling.class_versions.code_digests import digest
from concoord_ray.runtime.pickling.values.exceptions import decode_exception, encode_exception
from tests.executor.state_machine.log import Client, calling, error, no_handles


class OutOfMemory:
    """Raises MemoryError when it is pickled or printed."""

    def __reduce__(self) -> Any:
        raise MemoryError

    def __repr__(self) -> str:
        raise MemoryError


class OutOfMemoryError(Exception):
    def __reduce__(self) -> Any:
        raise MemoryError

    def __str__(self) -> str:
        raise MemoryError


class Failing:
    def give(self) -> Any:
        return OutOfMemory()

    def give_reduced(self) -> Any:
        return [OutOfMemory()]

    def fail(self) -> None:
        raise ValueError(OutOfMemory())

    def fail_itself(self) -> None:
        raise OutOfMemoryError(OutOfMemory())


class Glutton:
    """Its waiting call raises MemoryError once it is hungry."""

    def __init__(self) -> None:
        self.is_hungry = asyncio.Event()

    async def eat(self) -> None:
        await self.is_hungry.wait()
        raise MemoryError("more than any machine has")

    def grow_hungry(self) -> None:
        self.is_hungry.set()


def test_a_memory_error_of_a_woken_call_goes_to_its_caller(client: Client) -> None:
    glutton = client.create(Glutton)
    waiting = client.park(glutton, "eat")
    (told,) = [reply for reply in client.send(calling(glutton, "grow_hungry")) if reply.seq == waiting]
    assert isinstance(error(told), MemoryError)


@pytest.mark.parametrize(
    ("method", "kind"),
    [("give", TypeError), ("give_reduced", TypeError), ("fail", ValueError), ("fail_itself", OutOfMemoryError)],
)
def test_memory_errors_while_a_reply_is_encoded_do_not_stop_the_replica(
    client: Client, method: str, kind: type[Exception]
) -> None:
    assert isinstance(error(client.ask(calling(client.create(Failing), method))), kind)


def test_reused_memory_errors_are_encoded_like_new_ones() -> None:
    """Python reuses MemoryErrors with their old ``__suppress_context__``, which may differ between replicas."""
    new, used = MemoryError("too much"), MemoryError("too much")
    new.__suppress_context__, used.__suppress_context__ = False, True
    told = encode_exception(new)
    assert encode_exception(used) == told
    assert decode_exception(told, no_handles).__suppress_context__


def test_objects_that_raise_memory_errors_have_digests() -> None:
    assert digest(OutOfMemory(), budget=100, seed=1) == digest(OutOfMemory(), budget=100, seed=1)


@pytest.mark.parametrize("method", ["give", "fail", "fail_itself"])
def test_a_replica_without_free_memory_stops_when_it_encodes_a_reply(
    client: Client, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    failing = client.create(Failing)
    monkeypatch.setattr(stack_and_memory_limits, "has_memory", lambda: False)
    with pytest.raises(MemoryError):
        client.ask(calling(failing, method))


def test_a_replica_without_free_memory_stops_when_it_wakes_a_call(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    glutton = client.create(Glutton)
    client.park(glutton, "eat")
    monkeypatch.setattr(stack_and_memory_limits, "has_memory", lambda: False)
    with pytest.raises(MemoryError):
        client.send(calling(glutton, "grow_hungry"))
