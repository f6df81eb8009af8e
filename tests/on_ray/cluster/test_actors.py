"""The actors around roles: what they import, how they find the first view, and members that Ray cannot reach."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from typing import Any
from unittest.mock import Mock

import pytest
import ray

from concoord_ray.config import Config
from concoord_ray.on_ray.cluster import actors, discovery, member_requests, named_actors
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Role, View


class _Actor:
    class describe:  # noqa: N801
        @staticmethod
        def remote() -> str:
            return "a ref"


@pytest.mark.parametrize(
    "error",
    [
        ray.exceptions.ActorDiedError(),
        ray.exceptions.ActorUnavailableError("it is restarting", None),
        ray.exceptions.ActorUnschedulableError("its node is gone"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_describe_leaves_out_members_that_ray_cannot_reach(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    def get(_: Any) -> Any:
        raise error

    monkeypatch.setattr(ray, "get_actor", lambda *_, **__: _Actor())
    monkeypatch.setattr(ray, "wait", lambda refs, **_: (refs, []))
    monkeypatch.setattr(ray, "get", get)
    plan = Plan("default", "an id", b"secret", Config())
    assert member_requests.describe(plan, [(Role.ACCEPTOR, 0)]) == ({}, {})


def test_all_members_have_stopped_before_one_deletes_their_files(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = Mock()
    monkeypatch.setattr(member_requests, "running_members", lambda _: [(Role.ACCEPTOR, 0), (Role.REPLICA, 0)])
    monkeypatch.setattr(named_actors, "find_actor", lambda _: seen)
    monkeypatch.setattr(member_requests, "wait_for_all", seen.wait)
    member_requests.delete_temp_data(Plan("default", "an id", b"secret", Config()))
    expected = ["stop.remote"] * 2 + ["wait"] + ["delete_temp_data.remote"] * 2 + ["wait"]
    assert [name for name, *_ in seen.mock_calls] == expected


def test_acceptors_and_registries_import_neither_the_state_machine_nor_the_client() -> None:
    modules = "concoord_ray.on_ray.cluster.actors, concoord_ray.roles.acceptor, concoord_ray.roles.registry"
    code = f"import sys, {modules}; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60).split()
    assert not {
        "concoord_ray.executor.state_machine.state_machine",
        "concoord_ray.runtime.pickling.values.values",
        "concoord_ray.client",
    } & set(imported)


@pytest.mark.parametrize("is_announced", [True, False])
def test_a_member_finds_the_first_view(monkeypatch: pytest.MonkeyPatch, is_announced: bool) -> None:
    view = View(0, (), ())
    answers = iter((None, view))
    monkeypatch.setattr(gcs, "find_valid_view", lambda _: next(answers))
    monkeypatch.setattr(discovery, "_VIEW_POLL_S", 3600.0 if is_announced else 0.01)
    finder = discovery.RayDiscovery(Plan("default", "an id", b"secret", Config()).boot(Role.ACCEPTOR, 0))
    if is_announced:
        finder.view_announced.set()
    assert asyncio.run(asyncio.wait_for(finder.view(), 30)) == view


async def test_a_report_is_made_again_if_the_role_has_changed_what_it_reads() -> None:
    own_report = Mock(side_effect=[RuntimeError("deque mutated during iteration"), "the report"])
    actor = Mock(_role=Mock(messenger=Mock(fault=None, local_report=own_report)))
    describe: Any = actors.RoleActor.describe
    assert b"the report" in await describe(actor)
    own_report.side_effect = RuntimeError("it does not listen yet")
    with pytest.raises(RuntimeError, match="listen"):
        await describe(actor)
