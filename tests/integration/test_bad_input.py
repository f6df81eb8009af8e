"""Invalid input from user code and from the network: the caller gets an error, and all members keep running.

``tests/machine/test_bad_input.py`` has more cases; here are those that could crash a process. At the end all replicas
must have the same state, and none may have restarted.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterator
from typing import Any, NoReturn

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import Handle
from concoord_ray.cluster import actors, gcs
from concoord_ray.machine.state_machine import StateMachine
from concoord_ray.net.connection import Connection
from concoord_ray.net.handshake import Address, PeerIdentity
from concoord_ray.net.peers import Dialer
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.pickling.digest import digest
from concoord_ray.protocol.commands import Entry
from concoord_ray.protocol.messages import KeepAlive, Read, Request
from concoord_ray.roles.wire import encode
from tests.integration.members import await_all_alive
from tests.integration.samples import Call, by_aio, by_remote, every_path

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]


class NoAttributes(Exception):
    """An exception without readable attributes."""

    def __getattribute__(self, name: str) -> Any:
        raise ZeroDivisionError(name)


class NoText(Exception):
    def __str__(self) -> str:
        raise LookupError("no text")

    __repr__ = __str__


class NoArgs(Exception):
    @property
    def args(self) -> Any:  # type: ignore[override]
        raise LookupError("no args")


class OddPickle(Exception):
    def __reduce__(self) -> Any:
        return int, ("not a number",)


class AnySay:
    """Has every attribute, and can be called."""

    def __getattr__(self, name: str) -> Any:
        return AnySay()

    def __call__(self, *_: Any) -> Any:
        return AnySay()


class MessState:
    def __init__(self) -> None:
        self.calls = 0
        self.other: Any = None

    def fail(self, kind: type[Exception]) -> NoReturn:
        self.calls += 1
        raise kind("on purpose")

    def fail_oddly(self) -> NoReturn:
        self.calls += 1
        error = SyntaxError("on purpose")
        error.text, error.lineno = 5, "none"  # type: ignore[assignment]
        raise error

    def give(self, kind: type) -> Any:
        self.calls += 1
        return kind()

    def dive(self, depth: int) -> int:
        """Count the levels of a recursion in the state."""
        self.calls += 1
        return self.dive(depth - 1) if depth else self.calls

    def keep(self, other: Any) -> None:
        self.other = other

    def give_kept(self) -> Any:
        return self.other

    @concoord.readonly
    def counted(self) -> int:
        return self.calls


Mess = concoord.replicated(determinism="ignore")(MessState)


@pytest.fixture(scope="module")
def mess(ensemble: concoord.Ensemble) -> Iterator[Handle[Any]]:
    """One object for all tests. At the end all replicas must have the same state, and none may have restarted."""
    before = [replica.incarnation for replica in await_all_alive(ensemble.name).replicas]
    made: Handle[Any] = Mess.options(name="mess", ensemble=ensemble.name).remote()
    yield made
    assert [replica.incarnation for replica in await_all_alive(ensemble.name).replicas] == before
    assert_replicas_agree(ensemble.name)
    concoord.delete(made)


@every_path
@pytest.mark.parametrize("kind", [NoAttributes, NoText, NoArgs, OddPickle])
def test_an_unusual_exception_reaches_its_caller(call: Call, kind: type[Exception], mess: Handle[Any]) -> None:
    before = call(mess.counted)
    told = error_of(call, mess.fail, kind)
    if kind is NoAttributes and call is by_remote:  # Ray cannot serialize it.
        assert told is ray.exceptions.UnserializableException
    else:
        assert kind in told.__mro__
    assert call(mess.counted) == before + 1


def error_of(call: Call, method: Any, *args: Any) -> type:
    """Return the type of a call's exception. It is caught at once, since some of these break asyncio's own tasks."""

    async def main() -> type:
        try:
            await method.aio(*args)
        except Exception as error:
            return type(error)
        raise AssertionError("nothing was raised")

    if call is by_aio:
        return asyncio.run(main())
    try:
        call(method, *args)
    except Exception as error:
        return type(error)
    raise AssertionError("nothing was raised")


@every_path
def test_an_exception_with_invalid_attributes_reaches_its_caller(call: Call, mess: Handle[Any]) -> None:
    with pytest.raises(SyntaxError):
        call(mess.fail_oddly)


@every_path
def test_recursion_ends_at_the_same_depth_on_every_replica(call: Call, mess: Handle[Any]) -> None:
    """Also after many quick calls, when a method runs on the event loop instead of the executor's thread."""
    for _ in range(40):
        mess.dive(1)
    before = call(mess.counted)
    with pytest.raises(RecursionError):
        call(mess.dive, 100_000)
    assert call(mess.counted) > before + 900
    assert_replicas_agree("default")


@every_path
def test_an_object_with_every_attribute_can_be_a_result(call: Call, mess: Handle[Any]) -> None:
    assert type(call(mess.give, AnySay)).__name__ == "AnySay"
    mess.keep(AnySay())
    assert type(call(mess.give_kept)).__name__ == "AnySay"


class Talker:
    """A handler that sends its payloads as soon as the connection is open."""

    def __init__(self, payloads: list[bytes]) -> None:
        self.payloads = payloads
        self.said = asyncio.Event()

    def opened(self, connection: Connection) -> None:
        for payload in self.payloads:
            connection.send(payload)
        connection.flush()
        self.said.set()

    def received(self, connection: Connection, payloads: list[Any]) -> None:
        """See ``Handler``."""

    def closed(self, connection: Connection, error: Exception | None) -> None:
        """See ``Handler``."""


def test_members_survive_invalid_messages_after_a_valid_handshake(mess: Handle[Any]) -> None:
    plan = gcs.find_plan("default")
    assert plan is not None
    nonsense = [
        b"\xff" * 100,
        b"\xc1",
        b"\x93\x14\x00",
        b"\x80\x05K\x01.",
        secrets.token_bytes(4096),
        encode(Request(Entry(12345, 1, (), b"\xff\xff"))),
        encode(Request(Entry(0, 77, (), b""))),
        encode(Request(Entry(0, 0, ((5, 3), (1, 1 << 62)), secrets.token_bytes(64)))),
        encode(Read(Entry(0, -1, (), b"\xc1"))),
        encode(Read(Entry(1, -1, (), secrets.token_bytes(10)))),
        encode(KeepAlive(99, 0)),
    ]

    async def main() -> None:
        assert plan is not None
        status = await_all_alive("default")
        for role, members in ((Role.REPLICA, status.replicas), (Role.ACCEPTOR, status.acceptors)):
            for member in members:
                assert member.address is not None
                assert member.incarnation is not None
                talker = Talker(nonsense)
                stranger = PeerIdentity(plan.ensemble, Member(Role.CLIENT, 0, secrets.randbits(63)))
                expected = Member(role, member.index, member.incarnation)
                dialer = Dialer(stranger, plan.secret, plan.config.max_frame_bytes, talker, expected)
                dialer.dial(Address(member.address.host, member.address.port))
                try:
                    await asyncio.wait_for(talker.said.wait(), 30)
                    await asyncio.sleep(0.1)
                finally:
                    dialer.close()
                    await dialer.wait_closed()

    before = [member.incarnation for member in await_all_alive("default").acceptors]
    asyncio.run(main())
    mess.counted()
    assert [member.incarnation for member in await_all_alive("default").acceptors] == before


def assert_replicas_agree(name: str) -> None:
    """Compare the objects in a snapshot of every replica, taken when it has executed all that the leader has."""
    plan = gcs.find_plan(name)
    assert plan is not None
    concoord.list_objects(ensemble=name)
    replicas = await_all_alive(name).replicas
    slot = max(replica.applied_slot or 0 for replica in replicas)
    states = []
    for replica in replicas:
        executor = StateMachine(plan.ensemble, plan.config)
        executor.restore(actors.snapshot_of(plan, replica.index, slot, 60.0))
        objects = executor.objects.instances()
        states.append({info.object_id: digest(instance, budget=1_000_000, seed=0) for info, instance in objects})
    assert all(state == states[0] for state in states)
