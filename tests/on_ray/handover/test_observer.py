"""A cluster that is shut down stays a client unless it knows that its processes hold nothing.

For their sake it also waits for a guest that is starting.
"""

from __future__ import annotations

import time
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

import concoord_ray as concoord
from concoord_ray.config import Config
from concoord_ray.errors import QuorumLost
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster import archive_requests
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.handover import claiming, desired_state, observer
from concoord_ray.on_ray.handover.observer import Observation, Observer
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.storage.archive.join_requests import submit_join_request
from concoord_ray.storage.archive.manifest import Contact, RunInfo, Successor
from concoord_ray.storage.archive.ownership import DesiredState, Reason

pytestmark = pytest.mark.usefixtures("concoord_local")


def seen() -> Observation:
    """Return the look of a cluster to which the test's process does not belong."""
    return Observation(Observer("default", Config(archive="file:///unused")), Run(connection_to("default").plan), 0.0)


@pytest.mark.parametrize(("listed", "may_hold"), [(1, True), (2, False)])
def test_a_cluster_may_hold_the_objects_that_are_not_listed(
    monkeypatch: pytest.MonkeyPatch, listed: int, may_hold: bool
) -> None:
    monkeypatch.setattr(observer, "_LISTED", listed)
    with concoord.Lock.remote(), concoord.Lock.remote():
        assert seen().holds_here is may_hold


@pytest.mark.parametrize(("listed", "may_hold"), [(1, True), (2, False)])
def test_a_cluster_may_have_the_holders_that_are_not_listed(
    monkeypatch: pytest.MonkeyPatch, listed: int, may_hold: bool
) -> None:
    monkeypatch.setattr(observer, "_LISTED", listed)
    semaphore = concoord.Semaphore.remote(2)
    with semaphore, semaphore:
        assert seen().holds_here is may_hold


def test_a_cluster_may_hold_something_in_an_ensemble_that_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(observer, "read_lock_table", Mock(side_effect=QuorumLost))
    assert seen().holds_here
    assert (
        seen().explain(Reason.HOLDERS, DesiredState.LEAVE)
        == "Something may still be held: the ensemble does not answer."
    )


@pytest.mark.parametrize(
    ("is_announced", "holds", "timeout_s", "is_awaited"),
    [(True, True, 60, True), (False, True, 60, False), (True, False, 60, False), (True, True, 0, False)],
)
def test_a_shutdown_waits_for_a_guest_only_if_that_is_starting_and_something_is_held(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_announced: bool, holds: bool, timeout_s: float, is_awaited: bool
) -> None:
    concoord.init()
    plan = replace(connection_to("default").plan, config=Config(archive=tmp_path.as_uri()))
    bucket = archive_requests.chain_of(plan).bucket
    if is_announced:
        submit_join_request(bucket, plan.run_id, Successor("green"))
    ready = Successor("green", "guest", (Contact(Member(Role.REPLICA, 0, 1), "127.0.0.1", 1),))
    monkeypatch.setattr(
        desired_state,
        "time",
        Mock(monotonic=lambda: 0.0, sleep=lambda _: submit_join_request(bucket, plan.run_id, ready)),
    )
    monkeypatch.setattr(claiming, "members_answer", lambda members, _: bool(members))
    monkeypatch.setattr(Observation, "holds_here", holds)
    assert desired_state._await_guest(Run(plan), timeout_s) is is_awaited


def test_an_outage_that_a_retry_outlasts_does_not_count_as_the_owners_silence(tmp_path: Path) -> None:
    watcher = Observer("default", Config(archive=f"file://{tmp_path}"))
    assert watcher.chain.claim(RunInfo("run", "e", 0, "e", 30, "3.11"), None)
    watcher.read_last()
    watcher._last_since_s -= 60
    watcher.read_last()
    assert watcher.is_silent
    watcher.chain.bucket.failed_at_s = time.monotonic()
    watcher.read_last()
    assert not watcher.is_silent
