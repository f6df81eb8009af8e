"""Methods that create actors, in a local ensemble."""

from __future__ import annotations

import asyncio
import contextlib
import decimal
import pickle
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.cli.inspect import report_as_text
from concoord_ray.on_ray.dispatcher import created_actors, loop, ref_store
from concoord_ray.on_ray.dispatcher.created_actors import died, limit_restarts
from concoord_ray.protocol.outgoing import CallSpec
from concoord_ray.runtime.pickling.class_versions.code_versions import required_packages, version_of
from concoord_ray.testing import LocalEnsemble, local
from tests.executor.outgoing import actor_programs
from tests.executor.outgoing.actor_programs import EXPECTED, Tally
from tests.executor.outgoing.programs import refuse, remote
from tests.integration.waiting import until

replicated: Any = concoord.replicated
Creating = replicated(type("Creating", (actor_programs.Creating,), {}))
Keeper = replicated(type("Keeper", (actor_programs.Keeper,), {}))


@pytest.fixture
def ensemble(monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalEnsemble]:
    monkeypatch.setattr(loop, "_SCAN_S", 0.01)
    monkeypatch.setattr(loop, "RETRY_S", 0.01)
    with local() as started:
        yield started


def is_dead(actor: Any) -> bool:
    return isinstance(actor.pid.remote().future().exception(60), ray.exceptions.ActorDiedError)


@pytest.mark.parametrize("restarts", [False, True])
def test_programs_do_as_in_an_actor(restarts: bool) -> None:
    with local(restart_every_call=restarts):
        handle = Creating.remote()
        assert {name: ray.get(getattr(handle, name).remote(), timeout=60) for name in EXPECTED} == EXPECTED
    assert not ray.is_initialized()


def test_an_actor_lives_while_the_state_has_its_handle(ensemble: LocalEnsemble) -> None:
    keeper = Keeper.options(name="keeper").remote()
    first, second = keeper.create(Tally, 1), keeper.create(Tally, 2)
    assert isinstance(first, ray.actor.ActorHandle)
    assert ray.get(first.add.remote(3), timeout=60) == [1, 3]
    assert first == keeper.give() != second
    keeper.replace(second)  # The handle that has come back keeps it alive too.
    ensemble.restart()
    assert "calls the actor _Tally" in report_as_text(concoord.inspect("keeper"))
    keeper.drop(first)
    until(lambda: is_dead(first) and concoord.inspect("keeper").n_outgoing == 1)
    assert keeper.call(0, "add", 4) == [2, 4]
    concoord.delete(keeper)
    until(lambda: is_dead(second))


def test_a_dropped_actor_ends_gracefully(ensemble: LocalEnsemble, tmp_path: Path) -> None:
    keeper = Keeper.remote()
    writer = keeper.create(remote(actor_programs.Writer), tmp_path / "lines")
    keeper.call(0, "write", "line")
    keeper.drop(writer)
    until(lambda: (tmp_path / "lines").read_text().split() == ["line", "end"])


def test_a_dropped_actor_is_killed_if_it_stays_busy(ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(created_actors, "_EXIT_S", 0.1)
    gate = threading.Event()
    keeper = Keeper.remote()
    actor = keeper.create(remote(type("Busy", (), {"wait": lambda _: gate.wait(600)})))
    waiting = actor.wait.remote()
    keeper.drop(actor)
    assert "ray.kill" in str(waiting.future().exception(60))
    gate.set()


def test_the_handle_of_an_actor_that_a_caller_has_killed_is_still_the_states_own(ensemble: LocalEnsemble) -> None:
    keeper = Keeper.options(name="keeper").remote()
    actor = keeper.create(Tally)
    ray.kill(actor)
    until(lambda: not concoord.inspect("keeper").n_outgoing)
    with pytest.raises(ray.exceptions.ActorDiedError):
        keeper.call(0, "pid")
    keeper.drop(actor)


def test_an_actor_keeps_a_key_from_being_idle_no_longer_than_its_calls_do(ensemble: LocalEnsemble) -> None:
    actor = Keeper.options(name="sessions", idle_ttl=10).keyed()["ada"].create(Tally)
    assert not is_dead(actor)
    ensemble.advance(30)
    until(lambda: is_dead(actor))


def test_scaling_down_reports_no_error(ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch) -> None:
    @replicated
    class Scaling:
        async def run(self) -> None:
            killed, asked = actor_programs.Gate.remote(), Tally.remote()
            waiting = killed.wait.remote()
            await asked.pid.remote()
            ray.kill(killed)
            ending = asked.__ray_terminate__.remote()
            await asyncio.gather(asked.pid.remote(), killed.wait.remote(), return_exceptions=True)
            del waiting, ending
            refuse.remote(1)  # This error is reported, and not before the others would be.

    monkeypatch.setattr(ref_store, "GRACE_S", 0.0)
    Scaling.options(name="scaling").remote().run()
    failure = until(lambda: concoord.inspect("scaling").timer_failure)
    assert (failure.count, "Refused" in failure.traceback) == (1, True)


def test_wrong_options_raise_at_the_await_and_shared_actors_are_refused(ensemble: LocalEnsemble) -> None:
    keeper = Keeper.options(name="keeper").remote()
    for options in ({"lifetime": "detached"}, {"name": "one", "get_if_exists": True}):
        with pytest.raises(TypeError, match="let a task create"):
            keeper.create(Tally, **options)
    with pytest.raises(TypeError, match="let a task create"):
        keeper.create(remote(lifetime="detached")(actor_programs._Tally))
    actor = keeper.create(Tally, colour="red")
    with pytest.raises(ValueError, match="colour"):
        keeper.call(0, "pid")
    with pytest.raises(ray.exceptions.ActorDiedError):
        actor.pid.remote()


def test_what_a_method_cannot_do_with_an_actors_class_has_a_remedy(ensemble: LocalEnsemble) -> None:
    class Decorating:
        def create(self) -> Any:
            return ray.remote(actor_programs._Tally).remote()

    class Reading:
        def limit(self) -> Any:
            return Tally.LIMIT

    with pytest.raises(concoord.NotDeterministic, match=r"Worker = ray.remote\(...\)' outside of the class"):
        replicated(Decorating)
    with pytest.raises(AttributeError, match=r"not LIMIT\. Define its constants"):
        replicated(Reading).remote().limit()


def test_an_upgrade_keeps_the_actors(ensemble: LocalEnsemble) -> None:
    keeper = Keeper.options(name="keeper").remote()
    keeper.create(Tally, 1)
    concoord.upgrade(keeper, Keeper, force=True)
    other = Keeper.remote()
    other.create(Tally, keeper)
    dropped = keeper.create(Tally)
    assert not is_dead(dropped)
    keeper.drop(dropped)
    until(lambda: is_dead(dropped))
    assert keeper.call(0, "add", 2) == [1, 2]
    assert other.call(0, "pid")


def test_an_actors_class_is_a_part_of_the_version_and_its_libraries_are_not_needed() -> None:
    def creator(answer: int) -> Any:
        worker = remote(type("Worker", (), {"ask": lambda _: decimal.Decimal(answer)}))
        return type("Creator", (), {"create": lambda _: worker.remote()})

    first, same, other = (version_of(creator(answer)).id for answer in (1, 1, 2))
    assert first == same != other
    assert "decimal" not in required_packages(creator(1))


def test_a_read_can_neither_create_nor_kill(ensemble: LocalEnsemble) -> None:
    @replicated
    class Reading(actor_programs.Keeper):
        @concoord.readonly
        def act(self, kills: bool) -> None:
            ray.kill(self.actors[0]) if kills else Tally.remote()

        def kill_self(self) -> None:
            ray.kill(self)

    keeper = Reading.remote()
    keeper.create(Tally)
    for kills in (False, True):
        with pytest.raises(TypeError, match="readonly"):
            keeper.act(kills)
    with pytest.raises(TypeError, match="takes an actor's handle"):
        keeper.kill_self()
    assert keeper.call(0, "add", 1) == [1]


@pytest.mark.parametrize(
    ("max_restarts", "n_losses", "left"), [(0, 0, None), (0, 1, None), (1, 0, 1), (1, 1, 0), (1, 2, None), (-1, 9, -1)]
)
def test_a_loss_uses_up_a_restart_and_an_orderly_end_needs_one(max_restarts: int, n_losses: int, left: Any) -> None:
    call = CallSpec("Worker", b"", b"", [], [], is_repeat=True, n_losses=n_losses)
    options: dict[str, Any] = {}
    with pytest.raises(ray.exceptions.ActorDiedError) if left is None else contextlib.nullcontext():
        limit_restarts(call, {"max_restarts": max_restarts}, options)
    assert options.get("max_restarts") == left


def test_the_error_of_a_dead_actor_keeps_its_text_in_the_object_store() -> None:
    assert str(pickle.loads(pickle.dumps(died("why")))) == "why"
