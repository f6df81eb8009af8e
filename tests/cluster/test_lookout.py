"""A cluster that is shut down stays a client unless it knows that its processes hold nothing."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

import concoord_ray as concoord
from concoord_ray.archive.standing import Reason, Wish
from concoord_ray.cluster import lookout
from concoord_ray.cluster.attachment import attachment_to
from concoord_ray.cluster.lookout import Look, Lookout
from concoord_ray.cluster.records import Run
from concoord_ray.config import Config
from concoord_ray.errors import QuorumLost

pytestmark = pytest.mark.usefixtures("concoord_local")


def look() -> Look:
    """Return the look of a cluster to which the test's process does not belong."""
    return Look(Lookout("default", Config(archive="file:///unused")), Run(attachment_to("default").plan), 0.0)


@pytest.mark.parametrize(("listed", "may_hold"), [(1, True), (2, False)])
def test_a_cluster_may_hold_the_objects_that_are_not_listed(
    monkeypatch: pytest.MonkeyPatch, listed: int, may_hold: bool
) -> None:
    monkeypatch.setattr(lookout, "_LISTED", listed)
    with concoord.Lock.remote(), concoord.Lock.remote():
        assert look().holds_here is may_hold


@pytest.mark.parametrize(("listed", "may_hold"), [(1, True), (2, False)])
def test_a_cluster_may_have_the_holders_that_are_not_listed(
    monkeypatch: pytest.MonkeyPatch, listed: int, may_hold: bool
) -> None:
    monkeypatch.setattr(lookout, "_LISTED", listed)
    semaphore = concoord.Semaphore.remote(2)
    with semaphore, semaphore:
        assert look().holds_here is may_hold


def test_a_cluster_may_hold_something_in_an_ensemble_that_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookout, "decode_uses", Mock(side_effect=QuorumLost))
    assert look().holds_here
    assert look().explain(Reason.HOLDERS, Wish.LEAVE) == "Something may still be held: the ensemble does not answer."
