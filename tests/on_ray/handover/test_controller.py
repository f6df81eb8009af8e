"""The controller's steps on a real archive, also if they are interrupted. ``test_ownership`` searches their order."""

from __future__ import annotations

import math
import re
import secrets
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import concoord_ray as concoord
from concoord_ray.config import Config
from concoord_ray.on_ray.cluster.records import gcs, gcs_entries
from concoord_ray.on_ray.cluster.records.gcs import Run
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.handover import claiming, guests, new_runs, observer
from concoord_ray.on_ray.handover.controller import Controller
from concoord_ray.paxos.messages import Role
from concoord_ray.protocol.net.handshake import PROTOCOL_VERSION, PYTHON_MINOR
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE
from concoord_ray.roles.persistence.archiver import run_info
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import Manifest, ManifestKind, RunInfo
from concoord_ray.storage.archive.ownership import DesiredState, OwnershipRecord, OwnershipState, Reason
from tests.support.fake_cluster import Cluster, Died, die

#: An owner that counts as silent at once, and whose clock was far ahead.
GENERATION = 4 * 10**15
OTHER_OWNER = RunInfo(
    "other", "id", GENERATION, "id", PROTOCOL_VERSION, PYTHON_MINOR, {"archive_takeover_s": 1e-9}, release=RELEASE
)


@pytest.fixture
def config(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Config:
    monkeypatch.setattr(observer, "is_cluster_shutting_down", lambda _: False)
    return Config(archive=tmp_path.as_uri())


def written_by(config: Config, owner: RunInfo) -> Chain:
    chain = Chain(config.archive, "default")
    chain.append(Manifest(1, ManifestKind.CLAIM, owner, 0, 0, 0), None)
    return chain


def guest_with(config: Config, desired: DesiredState = DesiredState.STAND_BY) -> Plan:
    plan = Plan("default", "id", secrets.token_bytes(32), config, GENERATION + 1, is_first=False)
    record = OwnershipRecord(plan.first_run_id, desired, OwnershipState.GUEST, run_info(plan.boot(Role.REPLICA, 0)))
    assert gcs.propose(Run(plan).with_ownership(record), gcs.find_record(plan.name))
    return plan


def work(plan: Plan) -> Run | None:
    """Let a new controller take a few steps."""
    it = Controller(plan)
    for _ in range(4):
        if (run := gcs.find_current(plan)) is not None:
            it.step(run, math.inf)
    return gcs.find_current(plan)


@pytest.mark.parametrize("point", ["leave", "start", "seeded", "claimed"])
def test_a_controller_that_dies_while_it_replaces_a_vanished_owner_goes_on_after_its_restart(
    cluster: Cluster, config: Config, monkeypatch: pytest.MonkeyPatch, point: str
) -> None:
    chain, guest, claim = written_by(config, OTHER_OWNER), guest_with(config), Chain.claim

    def claim_and_tell(*args: Any, **kwargs: Any) -> bool:
        is_owner = claim(*args, **kwargs)
        cluster.reach("claimed")
        return is_owner

    monkeypatch.setattr(Chain, "claim", claim_and_tell)
    cluster.at(point, die)
    with pytest.raises(Died):
        work(guest)
    run, last = work(guest), chain.end().manifest
    assert run is not None
    assert (run.is_owner, run.plan.run_id, last.number) == (True, last.owner.run_id, 2)
    assert run.plan.ensemble != OTHER_OWNER.ensemble
    assert run.plan.generation > GENERATION


def test_a_controller_that_dies_while_it_stops_its_guest_frees_the_name(cluster: Cluster, config: Config) -> None:
    guest = guest_with(config, DesiredState.LEAVE)
    cluster.at("leave", die)
    with pytest.raises(Died):
        work(guest)
    assert work(guest) is None


def test_a_drained_guest_does_not_take_over(config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    written_by(config, OTHER_OWNER)
    monkeypatch.setattr(observer, "is_cluster_shutting_down", lambda _: True)
    run = work(guest_with(config))
    assert run is not None
    assert (run.has_members, run.waits_for) == (False, Reason.VACANCY)


@pytest.mark.parametrize(
    ("other", "text"),
    [
        ({"protocol": PROTOCOL_VERSION + 1}, "with protocol version.*concoord.take_over"),
        ({"python": "2.7"}, "with Python 2.7.*concoord.take_over"),
        ({"release": "0.3.0"}, f"with a release of concoord_ray before {LAST_RELEASE}.*First update"),
    ],
)
def test_a_cluster_that_cannot_call_the_owner_is_told_so_and_how_to_take_over(
    config: Config, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, other: Any, text: str
) -> None:
    written_by(config, replace(OTHER_OWNER, **other))
    monkeypatch.setattr(claiming, "members_answer", lambda *_: True)
    with pytest.raises(concoord.ConfigurationError, match=text):
        concoord.init(archive=config.archive)
    assert work(guest_with(config)) is None
    assert re.search(text, caplog.text)


def test_a_first_use_starts_no_empty_twin_of_an_ensemble_that_has_moved_to_another_python(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    written_by(config, replace(OTHER_OWNER, python="2.7"))
    monkeypatch.setattr(claiming, "members_answer", lambda *_: True)
    assert work(guest_with(config)) is None
    with pytest.raises(concoord.ConfigurationError, match=f"has moved.*archive='{config.archive}'"):
        concoord.Lock.options(name="lock", get_if_exists=True).remote()
    assert gcs.find_plan("default") is None
    concoord.init()
    assert gcs_entries.find_departure("default") is None


@pytest.mark.parametrize(("url", "text"), [("s3://live", "is a copy of s3://live/default"), ("", "may be a copy")])
def test_a_start_from_a_copy_of_a_living_owners_archive_says_so(
    config: Config, monkeypatch: pytest.MonkeyPatch, url: str, text: str
) -> None:
    written_by(config, replace(OTHER_OWNER, url=url, settings={} if url else OTHER_OWNER.settings))
    monkeypatch.setattr(claiming, "members_answer", lambda *_: True)
    monkeypatch.setattr(guests, "_COPY_TIMEOUT_S" if url else "_ANSWER_TIMEOUT_S", 0.0)
    monkeypatch.setattr(guests, "_ASK_AGAIN_S", 0.0)
    with pytest.raises(concoord.ConfigurationError, match=rf"{text}.*recover\('default', source='{config.archive}'"):
        concoord.init(archive=config.archive, timeout_s=1000)


def test_a_start_passes_over_earlier_disks_and_refuses_later_ones(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    written_by(config, OTHER_OWNER)
    arguments: Any = "default", replace(config, storage="/disks"), {}, DesiredState.STAND_BY, math.inf
    monkeypatch.setattr(observer, "find_data", lambda *_, **__: None)
    monkeypatch.setattr(new_runs, "find_replaced", lambda *_: (GENERATION, ("archived",)))
    run = new_runs.first_run(*arguments)
    assert run is not None
    assert run.plan.generation > GENERATION
    monkeypatch.setattr(new_runs, "find_replaced", lambda *_: (GENERATION + 1, ("recovered",)))
    with pytest.raises(concoord.ConfigurationError, match="has gone on without file://"):
        new_runs.first_run(*arguments)


def test_a_mere_client_needs_an_archive_that_somebody_owns(config: Config) -> None:
    with pytest.raises(concoord.ConfigurationError, match="takeover=False is for clusters that share an archive"):
        concoord.init(takeover=False)
    with pytest.raises(concoord.ConfigurationError, match=r"No cluster runs the ensemble .* takeover=False"):
        concoord.init(archive=config.archive, takeover=False, timeout_s=0)
    assert gcs.find_plan("default") is None
