"""With ``archive=`` alone, a call returns only when it is archived. The simulator has the races."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter as Tally
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from concoord_ray import Lock, WorkQueue
from concoord_ray.api.ensembles.status_warnings import clock_notices
from concoord_ray.client.pending_call import PendingCall
from concoord_ray.config import Config
from concoord_ray.errors import ArchiveUnavailable, OutcomeUnknown, QuorumLost
from concoord_ray.on_ray.caller.ensemble_connection import EnsembleConnection
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.cluster.records.settings import with_environment
from concoord_ray.on_ray.handover import driver_exit
from concoord_ray.paxos.messages import Role
from concoord_ray.roles.persistence import archiver
from concoord_ray.roles.replication import archive_gate
from concoord_ray.storage.archive import upload_policy
from concoord_ray.storage.archive.bucket import Bucket
from concoord_ray.storage.archive.chain import key_of
from concoord_ray.storage.archive.manifest import RunInfo, numeric_settings
from concoord_ray.storage.archive.point_in_time import state_at
from tests.executor.state_machine.log import calling
from tests.integration.waiting import until
from tests.roles.persistence.test_archiver import Archived
from tests.support.members import PATIENCE_S, members

#: Settings with which an outage makes calls fail, and leases run out, within seconds.
_IMPATIENT = {"quorum_timeout_s": 2.0, "election_timeout_s": 0.7, "session_ttl_s": 2.0}


class Store:
    """Counts the requests for single objects, and lets puts of manifests hang or fail."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.requests: Tally[str] = Tally()
        self.answers = threading.Event()
        self.answers.set()
        self.has_waiter = threading.Event()
        self.refuses: Callable[[Bucket], bool] = lambda _: False
        create, exists = Bucket.create, Bucket.exists

        def put(bucket: Bucket, key: str, data: bytes) -> bool:
            self.requests["put"] += 1
            if self.refuses(bucket):
                raise ArchiveUnavailable("The bucket is down.")
            if not self.answers.is_set():
                self.has_waiter.set()
                self.answers.wait(PATIENCE_S)
            return create(bucket, key, data)

        def head(bucket: Bucket, key: str) -> bool:
            self.requests["head"] += 1
            return exists(bucket, key)

        monkeypatch.setattr(Bucket, "create", put)
        monkeypatch.setattr(Bucket, "exists", head)

    def hang(self) -> None:
        self.answers.clear()

    def refuse(self) -> None:
        self.refuses = lambda _: True

    def heal(self) -> None:
        self.refuses = lambda _: False
        self.answers.set()


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Store:
    return Store(monkeypatch)


@pytest.fixture
def archived(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, store: Store
) -> Iterator[Archived]:
    monkeypatch.setattr(upload_policy, "_INTERVAL_S", 0.1)
    with members(archive=f"file://{tmp_path}", **getattr(request, "param", {})) as ensemble:
        yield Archived(ensemble, tmp_path)
        store.heal()


def begin(archived: Archived, object_id: int, method: str, **kwargs: Any) -> PendingCall:
    call = PendingCall(calling(object_id, method, **kwargs))
    archived.ensemble.client.begin(call)
    return call


def read(archived: Archived, object_id: int, method: str) -> Any:
    return archived.ensemble.client.call(calling(object_id, method), readonly=True)


def await_service(archived: Archived) -> None:
    until(lambda: archived.ensemble.client.tracker.requests.leader is not None)


def test_the_archive_has_each_call_when_it_returns(archived: Archived) -> None:
    for count in range(1, 11):
        archived.add(1)
        assert archived.count() == count


@pytest.mark.parametrize("archived", [{"election_timeout_s": 10.0}], indirect=True)
def test_a_read_neither_waits_for_an_upload_nor_shows_it(archived: Archived, store: Store) -> None:
    archived.add(2)
    store.hang()
    write = begin(archived, archived.counter, "increment")
    assert store.has_waiter.wait(PATIENCE_S)
    assert [read(archived, archived.counter, "getvalue") for _ in range(20)] == [2] * 20
    assert write.outcome is None
    store.heal()
    assert write.wait(PATIENCE_S)
    assert read(archived, archived.counter, "getvalue") == 3


@pytest.mark.parametrize("archived", [{"election_timeout_s": 10.0}], indirect=True)
def test_a_write_takes_one_request_and_waiting_calls_share_one(
    archived: Archived, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "_VERIFY_INTERVAL_S", 1000.0)
    archived.flush()
    store.requests.clear()
    archived.add(50)
    assert 50 <= store.requests.total() < 60

    store.requests.clear()
    store.hang()
    calls = [begin(archived, archived.counter, "increment") for _ in range(200)]
    core = archived.ensemble.roles[Role.REPLICA, 0]._core
    until(lambda: len(core._backlog) >= len(calls))
    store.heal()
    assert all(call.wait(PATIENCE_S) for call in calls)
    assert (archived.count(), store.requests.total() < 10) == (250, True)


@pytest.mark.parametrize("archived", [_IMPATIENT, _IMPATIENT | {"replicas": 3, "acceptors": 3}], indirect=True)
@pytest.mark.parametrize("outage", [Store.refuse, Store.hang])
def test_an_outage_fails_calls_and_stops_time(
    archived: Archived, store: Store, outage: Callable[[Store], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive_gate, "_SLOW_S", 0.1)
    client = archived.ensemble.client
    lock = archived.ensemble.create(Lock).object_id
    jobs = archived.ensemble.create(WorkQueue).object_id
    client.call(calling(jobs, "configure", max_attempts=1, visibility_timeout=3))
    client.call(calling(jobs, "put", "a job"))
    delivery = client.call(calling(jobs, "receive"))
    client.call(calling(lock, "acquire", ttl=3))

    outage(store)
    with pytest.raises(OutcomeUnknown if outage is Store.hang else (OutcomeUnknown, QuorumLost), match="no writes"):
        archived.add(1)
    within_ns = time.time_ns()
    for readonly in (False, True):
        with pytest.raises(QuorumLost, match=r"its archive file://\S+ accepts no writes"):
            client.call(calling(archived.counter, "getvalue" if readonly else "increment"), readonly=readonly)
    assert archived.await_report(lambda report: report.error).holds_up_calls
    store.heal()
    await_service(archived)

    # The outage was longer than the ttl, the visibility timeout and the session's lease.
    client.call(calling(jobs, "ack", delivery.receipt))
    client.call(calling(lock, "release"))
    assert read(archived, archived.counter, "getvalue") == archived.count() <= 1
    assert not clock_notices(archived.ensemble.directory().members)
    assert archived.count_in(state_at(archived.chain, within_ns)) == archived.count()


@pytest.mark.parametrize("archived", [{"election_timeout_s": 0.5}], indirect=True)
def test_a_grant_that_has_waited_for_the_archive_still_has_its_ttl(
    archived: Archived, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive_gate, "_SLOW_S", 0.1)
    lock = archived.ensemble.create(Lock).object_id
    store.hang()
    acquire = begin(archived, lock, "acquire", ttl=2)
    assert not acquire.wait(3)
    store.heal()
    assert acquire.wait(PATIENCE_S)
    assert (acquire.result(), read(archived, lock, "locked")) == (True, True)
    until(lambda: not read(archived, lock, "locked"))  # Time goes on.


@pytest.mark.parametrize("archived", [{"replicas": 3, "acceptors": 3, "quorum_timeout_s": 6.0}], indirect=True)
def test_a_leader_that_alone_cannot_reach_the_bucket_hands_over(archived: Archived, store: Store) -> None:
    leader = archived.await_leader()
    cut_off = archived.ensemble.roles[Role.REPLICA, leader.index]._archiver._chain.bucket
    store.refuses = lambda bucket: bucket is cut_off
    archived.add(3)
    assert (archived.await_leader() != leader, archived.count()) == (True, 3)


@pytest.mark.parametrize("archived", [{"quorum_timeout_s": 0.5}], indirect=True)
def test_a_driver_that_exits_in_an_outage_warns_of_no_loss(
    archived: Archived, store: Store, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    client = archived.ensemble.client
    connection = Mock(client=client, plan=Plan.of(client.boot), directory=client.directory)
    type(connection).may_lose_calls = EnsembleConnection.may_lose_calls
    monkeypatch.setattr(driver_exit, "connections", lambda: [connection])
    monkeypatch.setattr(driver_exit, "_is_gcs_gone", lambda _: False)
    archived.add(1)
    store.refuse()
    assert not driver_exit._flush_archives("", logging.CRITICAL)
    assert not [record for record in caplog.records if record.levelno == logging.CRITICAL]


def test_calls_go_on_after_deleted_files_are_written_again(archived: Archived) -> None:
    archived.add(3)
    snapshot = until(lambda: archived.last().snapshot)
    archived.chain.bucket.delete([snapshot.key, key_of(1)])
    archived.flush()
    archived.add(2)
    assert archived.count() == 5


@pytest.mark.parametrize("archived", [{"quorum_timeout_s": 2.0}], indirect=True)
def test_a_replaced_owner_acknowledges_no_call(archived: Archived) -> None:
    archived.add(3)
    archived.take_over()
    with pytest.raises((OutcomeUnknown, QuorumLost)):
        archived.add(1)
    assert archived.count_saved_by_fenced()[0] in (3, 4)


@pytest.mark.parametrize(
    ("settings", "waits"),
    [({}, True), ({"storage": "/data"}, False), ({"archive_may_lose_calls": True}, False), ({"archive": ""}, False)],
)
def test_only_an_archive_without_disks_is_synchronous(settings: dict[str, Any], waits: bool) -> None:
    assert Config(**{"archive": "s3://bucket", **settings}).archives_synchronously is waits


def test_the_settings_of_an_earlier_release_become_synchronous() -> None:
    assert msgspec.msgpack.decode(msgspec.msgpack.encode({"archive": "s3://a"}), type=Config).archives_synchronously


@pytest.mark.parametrize(("text", "may_lose"), [("1", True), ("True", True), ("0", False), ("false", False)])
def test_the_switch_comes_from_the_environment_and_is_not_inherited(
    monkeypatch: pytest.MonkeyPatch, text: str, may_lose: bool
) -> None:
    monkeypatch.setenv("CONCOORD_ARCHIVE_MAY_LOSE_CALLS", text)
    config = Config(**with_environment({"session_ttl_s": 33}))
    assert config.archive_may_lose_calls is may_lose
    run = RunInfo("run", "here", 0, "disks", 1, "3", numeric_settings(config))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(run), type=RunInfo).config == Config(session_ttl_s=33.0)
