"""An interrupted restart is finished or undone from its records in the GCS, and nothing else removes its members."""

from __future__ import annotations

import math

import msgspec
import pytest
from msgspec.structs import replace

import concoord_ray as concoord
from concoord_ray.api.ensembles.status_warnings import restart_notices
from concoord_ray.api.operations import restart_members
from concoord_ray.on_ray.cluster import member_requests, members, named_actors
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import Phase, Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE
from tests.support.fake_cluster import Cluster, holder, state


@pytest.fixture
def runs(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> tuple[Plan, Plan]:
    """A run that serves, and the run of a restart that waits beside it."""
    concoord.init("here")
    old = restart_members._serving_run("here")
    new = restart_members._next_plan(old, {"max_objects": 5, "replicas": None}, new_secret=False)
    assert gcs.replace_secondary("here", None, Run(new))
    members.await_members(new, math.inf)
    monkeypatch.setattr(named_actors, "find_actor", lambda _: None)
    monkeypatch.setattr(restart_members, "_await_leader", lambda *_: None)
    monkeypatch.setattr(restart_members, "_CLEANUP_S", 0.0)
    monkeypatch.setattr(restart_members, "_POLL_INTERVAL_S", 0.0)
    return old.plan, new


@pytest.mark.parametrize("last_step", ["started", "put aside", "changed places", "decided the view"])
def test_the_new_run_wins_only_if_it_has_a_view(cluster: Cluster, runs: tuple[Plan, Plan], last_step: str) -> None:
    old, new = runs
    view = gcs.find_view(old)
    assert view is not None
    if last_step == "put aside":
        assert gcs.replace_secondary("here", Run(new), gcs.find_run(old))
    elif last_step != "started":
        restart_members._swap_runs(old, new, lambda run: replace(run, phase=Phase.RUNNING))
        assert gcs.find_valid_view(old) is None, "a replica of the old run that restarts must not serve"
        members.sweep("here")
        assert cluster.runs_of("here") == {old.run_id, new.run_id}
    if last_step == "decided the view":
        gcs.propose_view(new, view)

    restart_members._finish_last_restart("here", math.inf)
    winner = new if last_step == "decided the view" else old
    assert (holder(), cluster.runs_of("here"), gcs.find_secondary("here")) == (winner, {winner.run_id}, None)
    assert gcs.find_valid_view(winner) == view


@pytest.mark.parametrize("is_undone", [False, True])
def test_the_last_release_can_read_both_records_throughout_an_update(
    cluster: Cluster, runs: tuple[Plan, Plan], monkeypatch: pytest.MonkeyPatch, *, is_undone: bool
) -> None:
    old, new = runs
    view = gcs.find_view(old)
    assert view is not None
    gcs._update(old, lambda run: replace(run, release=LAST_RELEASE))
    cluster.store.records[gcs._origin_key(old)] = msgspec.msgpack.encode(gcs._Origin(LAST_RELEASE, old.config))

    def releases_as_the_old_members_read_them() -> list[str]:
        with monkeypatch.context() as patched:
            patched.setattr(gcs, "RELEASE", LAST_RELEASE)
            return [run.release for run in (gcs.find_record("here").run, gcs.find_secondary("here")) if run is not None]

    assert releases_as_the_old_members_read_them() == [LAST_RELEASE, RELEASE]
    restart_members._swap_runs(old, new, lambda run: replace(run, phase=Phase.RUNNING))
    assert releases_as_the_old_members_read_them() == [RELEASE, LAST_RELEASE]
    if not is_undone:
        gcs.propose_view(new, view)
    restart_members._finish_last_restart("here", math.inf)
    assert releases_as_the_old_members_read_them() == [LAST_RELEASE if is_undone else RELEASE]
    assert cluster.store.keys("origin:") == [gcs._origin_key(old if is_undone else new)]


@pytest.mark.usefixtures("runs")
def test_the_status_tells_of_a_restart_only_while_it_lacks_its_process(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(named_actors, "find_actor", {"restart of here": object()}.get)
        assert restart_notices("here") == []
    (note,) = restart_notices("here")
    assert "concoord restart --ensemble here" in note
    restart_members._finish_last_restart("here", math.inf)
    assert restart_notices("here") == []


def test_a_shutdown_ends_a_restart(cluster: Cluster, runs: tuple[Plan, Plan]) -> None:
    assert not gcs.replace_secondary("here", None, Run(runs[0])), "there is one restart at a time"
    assert gcs.plan_names() == ["here"]
    concoord.shutdown("here")
    assert (cluster.running, gcs.find_secondary("here"), cluster.store.keys("origin:")) == (set(), None, [])


def test_the_state_for_the_trial_comes_from_the_leader_if_the_followers_differ(
    runs: tuple[Plan, Plan], monkeypatch: pytest.MonkeyPatch
) -> None:
    old, _ = runs

    def snapshot_of(plan: Plan, index: int, applied_slot: int, _timeout_s: float) -> bytes:
        if index != 1:
            raise concoord.ConcoordError("an object differs between the replicas, and the leader's state counts")
        return state(plan.ensemble, applied_slot)

    monkeypatch.setattr(member_requests, "snapshot_of", snapshot_of)
    reports = restart_members._describe(old, [(Role.REPLICA, index) for index in range(3)])
    replicas = [replace(report, is_leader=report.member.index == 1, applied_slot=7) for report in reports]
    assert restart_members._recent_state(old, replicas, math.inf).next_slot == 7


def test_only_the_named_settings_change(runs: tuple[Plan, Plan]) -> None:
    old, new = runs
    assert (new.config, new.clients_id) == (replace(old.config, max_objects=5), old.clients_id)
    assert new.generation > old.generation
    run = restart_members._serving_run("here")
    for refused in ({"archive": "s3://other"}, {"max_frame_bytes": 1 << 20}, {"misspelt": 1}, {"session_ttl_s": 0.1}):
        with pytest.raises(concoord.ConfigurationError, match=next(iter(refused))):
            restart_members._next_plan(run, dict(refused), new_secret=False)
    with pytest.raises(concoord.OtherVersion, match=r"has release 99\.0\.0"):
        restart_members._next_plan(replace(run, release="99.0.0"), {}, new_secret=False)
