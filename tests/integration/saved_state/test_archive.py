"""State outlives its cluster: five clusters on one bucket of a real S3 server, and an archive beside local disks."""

from __future__ import annotations

import logging
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.on_ray.cluster import archive_requests
from concoord_ray.protocol.fencing_tokens import LOST_TOKENS
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import ManifestKind
from tests.integration.conftest import MakeEnsemble
from tests.integration.drivers import Driver, Drivers
from tests.support.s3 import s3_server

pytestmark = [pytest.mark.ray, pytest.mark.timeout(900)]

_PATIENCE_S = 240.0
_OUTAGE_S = float(os.environ.get("CONCOORD_TEST_OUTAGE_S", "2"))
_SMALL: dict[str, Any] = {"replicas": 1, "acceptors": 1, "archive_takeover_s": 3.0, "cancel_timeout_s": 15.0}
_UNCLEAN = "did not shut down gracefully"

_RAY = """
import time
import ray
from ray import shutdown
import concoord_ray as concoord

def say(*words):
    print("said:", *words, flush=True)

if address == "local":
    context = ray.init(address, num_cpus=1, include_dashboard=False, log_to_driver=False)
else:
    ray.init(address, log_to_driver=False)
"""
_WORK = """
@concoord.replicated
class Tally:
    def __init__(self):
        self.count = 0

    def add(self):
        self.count += 1
        return self.count

def until(holds):
    while not holds():
        tally.add()
        time.sleep(0.05)

concoord.init(timeout_s=200, **settings)
tally = Tally.options(name="tally", get_if_exists=True).remote()
lock = concoord.Lock.options(name="lock", get_if_exists=True).remote()
say(tally.add(), lock.acquire_fenced(blocking=False))
"""
_LAST_CALLS = "say([tally.add() for _ in range(100)][-1])\n"
_OUTAGE = """
until(lambda: ((now := concoord.status()).archive_lag_s or 0) > outage_s and "Cannot write" in " ".join(now.notes))
say("behind")
until(lambda: (now := concoord.status()).archive_lag_s is not None and "archive" not in " ".join(now.notes))
"""


def said(driver: Driver) -> list[str]:
    """Return the words of the script's next line. Ray may print in between."""
    while not (line := driver.line(_PATIENCE_S)).startswith("said: "):
        pass
    return line.split()[1:]


class Clusters:
    """Runs scripts that go on counting where the last has stopped, and take the lock that the last has held."""

    def __init__(self, drivers: Drivers, url: str) -> None:
        self.chain = Chain(url, "default")
        self._drivers, self._url = drivers, url
        self._count = self._token = 0

    def start(self, script: str, *, is_warned: bool, address: str = "local", **settings: Any) -> Driver:
        settings = {**_SMALL, "archive": self._url, **settings}
        values: dict[str, Any] = {"address": address, "settings": settings, "outage_s": _OUTAGE_S}
        driver = self._drivers.start(_RAY + _WORK + script, connect=False, **values)
        count, token = map(int, said(driver))
        assert count == self._count + 1
        assert token > self._token
        assert (_UNCLEAN in driver.stderr()) == is_warned, driver.stderr()
        self._token = token
        return driver

    def note_count(self, driver: Driver) -> None:
        self._count = int(said(driver)[0])

    def finish(self, driver: Driver, kind: ManifestKind) -> None:
        """Let a script end normally, which leaves nothing to replay."""
        self.note_count(driver)
        driver.finish(_PATIENCE_S)
        last = self.chain.end().manifest
        assert last.kind is kind
        assert last.snapshot is not None
        assert last.snapshot.slot > 100
        assert kind is not ManifestKind.RELEASE or self.chain.state(last).values == ()


def test_five_clusters_that_end_in_five_ways_keep_one_exact_count(tmp_path: Path) -> None:
    with s3_server(tmp_path) as s3, Drivers("") as drivers:
        clusters = Clusters(drivers, s3.url)

        # The server is killed for a while; later everything else is, after a flush.
        script = f"{_OUTAGE}{_LAST_CALLS}concoord.flush(); say(0); time.sleep(900)"
        first = clusters.start(script, is_warned=False, replicas=2, acceptors=3, archive_may_lose_calls=True)
        s3.kill()
        assert said(first) == ["behind"]
        s3.start()
        clusters.note_count(first)
        said(first)
        first.kill()

        clusters.finish(clusters.start(f"{_LAST_CALLS}concoord.shutdown()", is_warned=True), ManifestKind.RELEASE)
        clusters.finish(clusters.start(f"{_LAST_CALLS}shutdown()", is_warned=False), ManifestKind.RELEASE)

        # As in a RayJob: the driver ends, and then its cluster is deleted.
        head = drivers.start(f"{_RAY}say(context['address']); time.sleep(900)", connect=False, address="local")
        clusters.finish(clusters.start(_LAST_CALLS, is_warned=False, address=said(head)[0]), ManifestKind.LOG)
        head.kill()

        clusters.finish(clusters.start(_LAST_CALLS, is_warned=True), ManifestKind.RELEASE)  # The script just ends.
        clusters.start("", is_warned=False).finish(_PATIENCE_S)


@pytest.mark.weekly
def test_a_killed_cluster_loses_no_acknowledged_call(tmp_path: Path) -> None:
    with Drivers("") as drivers:
        clusters = Clusters(drivers, tmp_path.as_uri())
        first = clusters.start(f"{_LAST_CALLS}time.sleep(900)", is_warned=False)
        clusters.note_count(first)
        first.kill()
        second = clusters.start(f"concoord.restart()\n{_LAST_CALLS}", is_warned=True)
        assert "has every acknowledged call" in second.stderr()
        clusters.finish(second, ManifestKind.RELEASE)


@pytest.mark.weekly
def test_local_disks_win_only_while_the_archive_goes_on_from_them(
    own_ensemble: MakeEnsemble, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    disks, bucket = tmp_path / "disks", tmp_path / "bucket"
    settings = {**_SMALL, "archive": f"file://{bucket}"}
    name = own_ensemble(storage=str(disks), **settings).name
    counter = concoord.Counter.options(name="counter", ensemble=name).remote()

    def crash() -> None:
        with monkeypatch.context() as patch:
            patch.setattr(archive_requests, "release", lambda *_: None)
            concoord.shutdown(name, force=True)

    def add() -> int:
        handle = concoord.get("counter", ensemble=name)
        handle.increment()
        return int(handle.getvalue())

    # After an orderly end the disks name the archive, handles stay valid, and the old directory goes.
    assert add() == 1
    concoord.shutdown(name)
    concoord.init(name, storage=disks)
    assert counter.getvalue() == 1

    # The archive is put back to before a call, as if that had not been uploaded.
    concoord.flush(name)
    shutil.copytree(bucket, tmp_path / "earlier", ignore=shutil.ignore_patterns("*#*"))
    assert add() == 2
    lock = concoord.Lock.options(name="lock", ensemble=name).remote()
    with lock as old_token:
        pass
    crash()
    assert len(list((disks / name).iterdir())) == 1
    shutil.rmtree(bucket)
    (tmp_path / "earlier").rename(bucket)
    concoord.init(name, storage=disks, **settings)
    assert add() == 3
    with lock as token:  # The disks may be a copy, and their owner cut off: its tokens must stay below.
        assert 10**15 < old_token < token - LOST_TOKENS // 2 < 2**53
    concoord.flush(name)
    crash()

    # A cluster without these disks takes over. From then on they are out of date.
    with caplog.at_level(logging.WARNING):
        concoord.init(name, **settings)
    assert _UNCLEAN in caplog.text
    assert add() == 4
    concoord.flush(name)
    crash()
    concoord.init(name, storage=disks, **settings)
    assert add() == 5

    # A recovery claims the archive for its own state.
    concoord.backup(tmp_path / "backup", name)
    assert add() == 6
    concoord.recover(name, source=tmp_path / "backup", force=True)
    concoord.shutdown(name)
    last = Chain(settings["archive"], name).end().manifest
    assert last.snapshot is not None
    piece = bucket / name / last.snapshot.key
    piece.write_bytes((whole := piece.read_bytes())[:-1] + b"?")
    with pytest.raises(concoord.StorageCorrupt, match=last.snapshot.key):
        concoord.init(name, **settings)
    piece.write_bytes(whole)
    concoord.init(name, **settings)
    assert add() == 6
