"""A method's exception reaches the caller: same type, same message, same attributes, on every path."""

from __future__ import annotations

import asyncio
import re

import pytest
import ray

import concoord_ray as concoord
from tests.integration.members import await_full_strength
from tests.integration.samples import Call, every_path
from tests.runtime.pickling import raising

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ensemble")]


class Overdrawn(Exception):
    """An exception whose constructor takes other arguments than its base class."""

    def __init__(self, account: str, *, missing: int) -> None:
        super().__init__(f"{account} lacks {missing}")
        self.account = account
        self.missing = missing


class FaultyState:
    def __init__(self, begins_well: bool = True) -> None:
        if not begins_well:
            raise Overdrawn("at birth", missing=1)
        self.steps: list[str] = []

    def lookup(self) -> None:
        raise KeyError("a key")

    def chain(self) -> None:
        try:
            self.lookup()
        except KeyError as error:
            raise LookupError("no such thing") from error

    def raise_this(self, error: BaseException) -> None:
        raise error

    def done(self) -> list[str]:
        return self.steps


Faulty = concoord.replicated(FaultyState)


@every_path
@raising.every_case
def test_a_difficult_exception_arrives_whole(name: str, call: Call) -> None:
    raising.check_arrival(name, call)


def test_the_error_of_a_ref_from_the_gateway_shows_only_the_users_frames() -> None:
    class Late:
        def __init__(self) -> None:
            self.is_time = asyncio.Event()

        async def fail(self) -> None:
            await self.is_time.wait()
            raise KeyError("late")

        def go(self) -> None:
            self.is_time.set()

    late = concoord.replicated(Late).remote()
    ref = late.fail.remote()
    late.go()
    with pytest.raises(KeyError) as raised:
        ray.get(ref)
    assert isinstance(raised.value, ray.exceptions.RayTaskError)
    assert re.findall(r'File "(.*)", line \d+, in (\w+)', str(raised.value)) == [(__file__, "fail")]


def test_a_difficult_exception_keeps_its_type_when_its_ref_is_passed_on_or_awaited() -> None:
    async def awaited() -> None:
        await failed

    runner, fail = concoord.replicated(raising.Runner).remote(), raising.CASES["own new"].fail
    failed = runner.run.remote(fail)
    for ref in (ray.remote(lambda _: None).remote(failed), runner.run.remote(failed)):
        with pytest.raises(raising.Demanding):
            ray.get(ref, timeout=60)
    with pytest.raises(raising.Demanding):
        asyncio.run(awaited())


@every_path
def test_an_exception_shows_the_traceback_on_the_replica(call: Call) -> None:
    with pytest.raises(LookupError) as caught:
        call(Faulty.remote().chain)
    shown = "".join(map(str, (caught.value, caught.value.__cause__)))
    assert re.search(rf'File "{re.escape(__file__)}", line \d+, in chain\n +\S', shown)
    assert "concoord_ray/executor/state_machine/tables" not in shown
    assert "KeyError: 'a key'" in shown


@every_path
@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt(), GeneratorExit()], ids=repr)
def test_system_exit_in_a_method_ends_neither_the_replica_nor_the_caller(call: Call, error: BaseException) -> None:
    faulty = Faulty.remote()
    before = [replica.incarnation for replica in await_full_strength("default").replicas]
    with pytest.raises(RuntimeError, match=type(error).__name__):
        call(faulty.raise_this, error)
    assert call(faulty.done) == []
    assert [replica.incarnation for replica in await_full_strength("default").replicas] == before


@every_path
def test_an_unpicklable_argument_is_refused_before_it_is_sent(call: Call) -> None:
    faulty = Faulty.remote()
    with pytest.raises(TypeError, match="pickle"):
        call(faulty.raise_this, (n for n in range(3)))
    assert call(faulty.done) == []


def test_a_constructor_that_raises_creates_no_object() -> None:
    with pytest.raises(Overdrawn) as caught:
        Faulty.options(name="stillborn").remote(begins_well=False)
    assert type(caught.value) is Overdrawn
    assert caught.value.account == "at birth"
    assert "stillborn" not in concoord.list_objects()
    assert Faulty.options(name="stillborn").remote().done() == []
