"""One run hands its archive to another: the shipped roles, and a client that cannot ask Ray where they are."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from concoord_ray import Counter
from concoord_ray.on_ray.cluster.initial_snapshot import open_snapshot
from concoord_ray.paxos.messages import Role
from concoord_ray.roles.persistence.archiver import contacts, run_info
from concoord_ray.roles.supervision.supervisor import Supervisor
from concoord_ray.storage.archive import upload_policy
from concoord_ray.storage.archive.bucket import Bucket
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import Manifest, ManifestKind, Successor
from tests.executor.state_machine.log import calling
from tests.integration.waiting import until
from tests.roles.persistence.test_archiver import refuse
from tests.support.members import NO_ELECTION, PATIENCE_S, Members, members


class Pair:
    """An owner with one counter, and its guest."""

    def __init__(self, blue: Members, green: Members) -> None:
        self.blue, self.green = blue, green
        self.chain = Chain(blue.config.archive, blue.name)
        self.increment = calling(blue.create(Counter).object_id, "increment")
        self.old, self.new = blue.roles[Role.REPLICA, 0], green.roles[Role.REPLICA, 0]
        until(lambda: self.last().snapshot)

    def last(self) -> Manifest:
        return self.chain.end().manifest

    def end(self) -> None:
        successor = Successor("green", "second", contacts(self.green.directory().members))
        self.blue._loop.call_soon_threadsafe(self.old.end_run, successor)

    def claim(self, release: Manifest) -> None:
        assert self.chain.claim(run_info(self.green.boot(Role.REPLICA, 0)), release)


@pytest.fixture
def pair(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    monkeypatch.setattr(upload_policy, "_INTERVAL_S", 0.02)
    monkeypatch.setattr(upload_policy, "_UPLOAD_RETRY_S", 0.01)
    settings: dict[str, Any] = {"archive": f"file://{tmp_path}", "session_ttl_s": 2.0, **NO_ELECTION}
    settings |= getattr(request, "param", {})
    with members(**settings) as blue, members(after=blue, is_guest=True, **settings) as green:
        yield Pair(blue, green)


def test_a_client_hears_of_progress_from_both_runs_and_is_answered_by_the_second(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, may_upload, upload = pair.blue.client, threading.Event(), Chain.upload
    monkeypatch.setattr(Chain, "upload", lambda *arguments: may_upload.wait(PATIENCE_S) and upload(*arguments))
    assert client.call(pair.increment) == 1
    pair.end()
    until(lambda: client.tracker.requests.leader is None)
    second = client.submit(pair.increment, wait_s=0.0)
    until(client.tracker.is_handing_over)
    may_upload.set()
    until(lambda: pair.new.messenger.me in client.tracker.messenger.peers.members())

    release, leadership, began_s = pair.last(), client.tracker.requests.leadership, time.monotonic()
    until(
        lambda: pair.green._run(pair.new.bootstrap.expect(release.number)) or (leadership._progress_at_s or 0) > began_s
    )
    pair.green._run(
        pair.new.load_bootstrap_snapshot(open_snapshot(pair.chain.state(release)).moved_to(pair.green.ensemble, 1))
    )
    pair.claim(release)
    progress_at_s = pair.new.bootstrap._progress_at_s
    pair.green._run(pair.new.bootstrap.expect(release.number))
    assert pair.new.bootstrap._progress_at_s == progress_at_s  # Another replica may lead by now, and end sessions.

    monkeypatch.delattr(Supervisor, "restore")  # The state was loaded before the claim.
    pair.green.begin(release.next_slot)
    assert second.result(PATIENCE_S) == 2


@pytest.mark.parametrize("pair", [{"archive_may_lose_calls": True}], indirect=True)
def test_a_run_that_is_asked_to_end_serves_for_as_long_as_it_cannot_write(pair: Pair) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Bucket, "create", refuse)
        assert pair.blue.client.call(pair.increment) == 1
        until(lambda: pair.old._archiver.report.error)
        pair.end()
        assert [pair.blue.client.call(pair.increment) for _ in range(2)] == [2, 3]
    until(lambda: pair.last().kind is ManifestKind.RELEASE)


def test_uploads_that_keep_failing_are_no_progress(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Chain, "upload", refuse)
    chain_writer: Any = pair.old._archiver.writer
    pair.end()
    until(lambda: chain_writer.next_snapshot.failed_uploads >= upload_policy._AWAITED_UPLOADS)
    progress_at_s, number = chain_writer.progress_at_s, pair.last().number
    until(lambda: pair.last().number > number + 2)
    assert pair.old._core.announcer.progress_at_s == progress_at_s
