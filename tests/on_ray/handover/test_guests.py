"""A guest's offers and requests reach the owner through the bucket."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from concoord_ray.config import Config
from concoord_ray.on_ray.cluster import members
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.handover import guests
from concoord_ray.on_ray.handover.guests import Inbox, Outbox
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import Successor


@pytest.fixture
def await_members(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(guests, "_READ_INTERVAL_S", 0.0)
    monkeypatch.setattr(members, "await_members", mock := Mock(return_value=[]))
    return mock


def plan_in(folder: Path) -> Plan:
    return Plan("here", "id", b"secret", Config(archive=folder.as_uri()))


@pytest.mark.usefixtures("await_members")
def test_the_owner_sees_a_request_until_it_is_withdrawn(tmp_path: Path) -> None:
    owner = plan_in(tmp_path)
    guest = plan_in(tmp_path)
    inbox = Inbox(Chain(tmp_path.as_uri(), "here"))
    outbox = Outbox(Chain(tmp_path.as_uri(), "here"))
    outbox.ask_for_hand_over(owner.run_id, guest)
    inbox.read(owner)
    successor = Successor(guest.first_run_id, guest.run_id)
    assert [inbox.asked_by, outbox.has_asked, outbox.is_request_due()] == [successor, True, False]
    outbox.withdraw_request()
    inbox.read(owner)
    assert [inbox.asked_by, outbox.has_asked, outbox.is_request_due()] == [None, False, True]


def test_an_offer_is_repeated_at_once_only_to_another_owner(tmp_path: Path, await_members: Mock) -> None:
    guest = plan_in(tmp_path)
    outbox = Outbox(Chain(tmp_path.as_uri(), "here"))
    for owner_run_id in ("blue", "blue", "green"):
        outbox.publish_members(owner_run_id, guest)
    assert await_members.call_count == 2
