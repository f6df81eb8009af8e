"""A guest's liaison replaces a vanished host, also if it is interrupted. The archive is a directory."""

from __future__ import annotations

import secrets
import time
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.archive.chain import Chain
from concoord_ray.archive.link import ChainLink, LinkKind, RunInfo
from concoord_ray.cluster import liaison, ownership, records
from concoord_ray.cluster.liaison import Liaison
from concoord_ray.cluster.records import HostRun, Phase, Plan, Run
from concoord_ray.config import Config
from concoord_ray.net.handshake import PROTOCOL_VERSION, PYTHON_MINOR
from tests.api.lifecycle.conftest import Cluster

HOST = RunInfo("host", "id", 0, "id", PROTOCOL_VERSION, PYTHON_MINOR)


class Death(BaseException):
    """The liaison's process ends here."""


def die() -> None:
    raise Death


@pytest.fixture
def with_liaisons(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The runs for which a liaison was started."""
    started: list[str] = []
    monkeypatch.setattr(liaison, "start_liaison", lambda plan: started.append(plan.run_id))
    monkeypatch.setattr(liaison, "is_cluster_ending", lambda _: False)
    monkeypatch.setattr(liaison, "_OWNER_INTERVAL_S", 0.0)
    return started


@pytest.fixture
def guest(cluster: Cluster, with_liaisons: list[str], tmp_path: Path) -> Plan:
    """A guest whose host is silent, and counts as gone at once."""
    plan = Plan("default", "id", secrets.token_bytes(32), Config(archive=tmp_path.as_uri()), 1)
    host = replace(HOST, settings={"archive_takeover_s": 1e-9})
    ownership.chain_of(plan).append(ChainLink(1, LinkKind.CLAIM, host, 0, 0, 0), None)
    assert records.propose(Run(plan, host=HostRun(HOST.run_id, {})), records.find_record(plan.name))
    return plan


def work(it: Liaison) -> None:
    assert not all(it._round() for _ in range(5)), "the liaison does not end"


def check_is_replaced(guest: Plan, with_liaisons: list[str]) -> None:
    run = records.find_record(guest.name).run
    assert run is not None
    assert run.phase is Phase.RUNNING
    assert with_liaisons == [run.plan.run_id] == [ownership.chain_of(guest).end().link.owner.run_id]


@pytest.mark.parametrize("point", ["start", "seeded", "claimed"])
def test_a_liaison_that_dies_while_it_replaces_the_host_goes_on_after_its_restart(
    cluster: Cluster, guest: Plan, with_liaisons: list[str], monkeypatch: pytest.MonkeyPatch, point: str
) -> None:
    claim = Chain.claim

    def claim_and_tell(*args: Any, **kwargs: Any) -> bool:
        is_owner = claim(*args, **kwargs)
        cluster.reach("claimed")
        return is_owner

    monkeypatch.setattr(Chain, "claim", claim_and_tell)
    cluster.at(point, die)
    with pytest.raises(Death):
        work(Liaison(guest))
    work(Liaison(guest))
    check_is_replaced(guest, with_liaisons)


def test_a_liaison_that_dies_while_it_stops_its_guest_frees_the_name(cluster: Cluster, guest: Plan) -> None:
    cluster.at("leave", die)
    with pytest.raises(Death):
        work(Liaison(guest))
    work(Liaison(guest))
    assert records.find_plan(guest.name) is None


def test_a_run_that_replaces_the_host_during_a_drain_gets_a_liaison_to_end_it(
    cluster: Cluster, guest: Plan, with_liaisons: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.at("seeded", lambda: monkeypatch.setattr(liaison, "is_cluster_ending", lambda _: True))
    work(Liaison(guest))
    check_is_replaced(guest, with_liaisons)


def test_a_liaison_ends_if_the_new_owner_has_another_version(
    guest: Plan, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    chain, other = ownership.chain_of(guest), replace(HOST, run_id="other", protocol=PROTOCOL_VERSION + 1)
    chain.append(ChainLink(2, LinkKind.CLAIM, other, time.time_ns(), 0, 0), chain.read(1))
    monkeypatch.setattr(ownership, "members_answer", lambda _: True)
    work(Liaison(guest))
    assert records.find_plan(guest.name) is None
    assert "with protocol version" in caplog.text
