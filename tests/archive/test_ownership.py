"""Every state that clusters can reach around one archive keeps the rules S1 to S9, and the search can fail."""

from __future__ import annotations

import inspect
import textwrap
from types import SimpleNamespace
from typing import Any

import pytest

from concoord_ray.archive import ownership
from concoord_ray.archive.link import ChainLink, LinkKind, RunInfo, Successor
from concoord_ray.archive.ownership import (
    Begin,
    ClaimAfter,
    End,
    Follow,
    Place,
    Reason,
    Release,
    RemoteOwner,
    Secret,
    Source,
    Standing,
    Wait,
    Wish,
    Writing,
    next_step,
)
from tests.archive.clusters import REGISTRY, Breach, search

STAND_BY, CALL = Wish.STAND_BY, Wish.CALL


@pytest.mark.parametrize(
    ("wishes", "faults"),
    [
        ((STAND_BY, STAND_BY), 1),
        pytest.param((STAND_BY, STAND_BY), 2, marks=pytest.mark.slow),
        pytest.param((STAND_BY, STAND_BY, CALL), 1, marks=pytest.mark.slow),
        pytest.param((STAND_BY, STAND_BY, STAND_BY), 1, marks=[pytest.mark.slow, pytest.mark.timeout(600)]),
    ],
)
def test_no_order_of_steps_breaks_a_rule(wishes: tuple[Wish, ...], faults: int) -> None:
    assert search(wishes, faults) > 1000


@pytest.mark.parametrize(
    ("function", "right", "wrong", "rule"),
    [
        ("next_step", "(seen.is_silent and not seen.owner_answers)", "not seen.owner_answers", "S1"),
        ("_while_claiming", "number == place.after_link", "True", "S1"),
        ("_without_owner", "Secret.KEPT, last.owner.generation if last else 0", "Secret.KEPT, -1", "S2"),
        ("_without_owner", 'owner.ensemble if is_released else ""', "owner.ensemble", "S3"),
        ("_while_releasing", "if seen.writing is Writing.OVER", "if True", "S4"),
        ("_may_own", "(Wish.CALL, Wish.LEAVE)", "(Wish.LEAVE,)", "S5"),
        ("_beside_owner", "owner.generation, owner.retention_s)", "owner.generation)", "S[68]"),
        ("_as_client", "Secret.KEPT", "Secret.NEW", "S7"),
        ("_is_reserved", "not seen.is_silent", "True", "S8"),
        ("as_owner", "(Wish.OWN, Wish.RECOVER)", "(Wish.RECOVER,)", "S8"),
        (
            "requested",
            "(place.wish, wish) == (Wish.CALL, Wish.STAND_BY) else place.wish",
            "wish is None else wish",
            "S10",
        ),
        ("withdrawn", "place.wish is wish is Wish.OWN", "False", "S10"),
        ("is_fulfilled", "waits_for == Reason.SETTLED", "bool(waits_for)", "S11"),
        ("holds_up_drain", "place.has_members", "not place.is_outside", "S12"),
        (
            "next_step",
            "place.remote_owner is not None and not seen.holds_here",
            "not (place.remote_owner and seen.holds_here)",
            "S9",
        ),
    ],
)
def test_the_search_finds_a_planted_fault(
    monkeypatch: pytest.MonkeyPatch, function: str, right: str, wrong: str, rule: str
) -> None:
    home = Place if hasattr(Place, function) else standing
    source = textwrap.dedent(inspect.getsource(getattr(home, function)))
    assert right in source
    planted: dict[str, Any] = {}
    exec(source.replace(right, wrong), vars(ownership), planted)
    monkeypatch.setattr(home, function, planted[function])
    with pytest.raises(Breach, match=f"^{rule}"):
        search((STAND_BY, CALL if rule == "S5" else STAND_BY), 2)


GUEST = Successor("green", "guest")


@pytest.mark.parametrize(
    ("wish", "facts", "step"),
    [
        (STAND_BY, {}, Wait(Reason.HOLDERS)),
        (STAND_BY, {"ready_guest": GUEST}, Release(GUEST)),
        (STAND_BY, {"delays_drain": False}, Release(None)),
        (STAND_BY, {"ready_guest": GUEST, "writing": Writing.HINDERED}, Wait(Reason.WRITER)),
        (Wish.LEAVE, {}, Release(None)),
    ],
)
def test_a_drain_waits_for_holders_only_without_a_successor(wish: Wish, facts: dict[str, Any], step: Any) -> None:
    usual = {"is_drained": True, "writing": Writing.WORKING, "asked_by": None, "ready_guest": None}
    seen: Any = SimpleNamespace(**usual | {"delays_drain": True} | facts)
    assert next_step(Place("blue", wish, Standing.OWNER), seen) == step


@pytest.mark.parametrize(
    ("wish", "part", "step", "owner"),
    [
        (STAND_BY, Standing.OWNER, Release(GUEST), "guest"),
        (Wish.LEAVE, Standing.OWNER, Release(GUEST), ""),
        (STAND_BY, Standing.RELEASING, Release(GUEST), ""),
        (STAND_BY, Standing.CLIENT, Begin(Standing.GUEST, "id", Secret.KEPT), "theirs"),
        (CALL, Standing.CLIENT, Begin(Standing.CLIENT, "id", Secret.ASKED), ""),
    ],
)
def test_a_cluster_announces_itself_to_the_run_whose_guest_it_will_be(
    wish: Wish, part: Standing, step: Any, owner: str
) -> None:
    last = ChainLink(1, LinkKind.LOG, RunInfo("theirs", "id", 0, "id", 1, "3"), 0, 0, 0)
    seen: Any = SimpleNamespace(last=last, is_drained=False)
    assert ownership.owner_to_join(Place("blue", wish, part), step, seen) == owner


@pytest.mark.parametrize(("generation", "step"), [(5, Begin), (6, ClaimAfter)])
def test_a_guests_members_claim_only_with_a_higher_generation_than_the_last_owners(generation: int, step: type) -> None:
    release = ChainLink(1, LinkKind.RELEASE, RunInfo("theirs", "id", 5, "id", 1, "3"), 0, 0, 0)
    place = Place("blue", STAND_BY, Standing.GUEST, RunInfo("ours", "id", generation, "id", 1, "3"))
    seen: Any = SimpleNamespace(last=release, is_drained=False)
    assert isinstance(next_step(place, seen), step)


def test_a_released_archive_is_left_to_a_successor_that_still_loads() -> None:
    release = ChainLink(1, LinkKind.RELEASE, RunInfo("run", "id", 0, "id", 1, "3"), 0, 0, 0, successor=GUEST)
    seen: Any = SimpleNamespace(last=release, is_silent=True, successor_is_busy=True)
    assert next_step(Place("blue", STAND_BY), seen) == Wait(Reason.SUCCESSOR)


@pytest.mark.parametrize(
    ("kind", "has_disks", "source"),
    [
        (LinkKind.LOG, True, Source.DISKS),
        (LinkKind.LOG, False, Source.ARCHIVE),
        (LinkKind.RELEASE, True, Source.ARCHIVE),
    ],
)
def test_a_start_prefers_the_disks_unless_the_archive_is_known_to_have_everything(
    kind: LinkKind, has_disks: bool, source: Source
) -> None:
    last = ChainLink(1, kind, RunInfo("run", "id", 0, "id", 1, "3"), 0, 0, 0)
    seen: Any = SimpleNamespace(last=last, is_silent=True, owner_answers=False, is_drained=False, has_disks=has_disks)
    step = next_step(Place("blue", STAND_BY), seen)
    assert isinstance(step, Begin)
    assert step.source is source


@pytest.mark.parametrize(("wish", "step"), [(CALL, Wait(Reason.VACANCY)), (Wish.LEAVE, End())])
def test_a_client_of_an_archive_without_an_owner_waits_for_one_unless_it_is_leaving(wish: Wish, step: Any) -> None:
    seen: Any = SimpleNamespace(last=None, holds_here=True)
    assert next_step(Place("blue", wish, Standing.CLIENT, remote_owner=RemoteOwner("green", ())), seen) == step


def test_a_new_guest_calls_the_owner_from_which_it_has_the_secret() -> None:
    owner = RunInfo("theirs", "id", 0, "id", 1, "3")
    last = ChainLink(1, LinkKind.LOG, owner, 0, 0, 0, members=REGISTRY)
    place = ownership.begun(Place("blue", STAND_BY), Begin(Standing.GUEST, "id", Secret.ASKED), owner, last)
    assert place.remote_owner == RemoteOwner("theirs", REGISTRY)


def test_a_drained_cluster_refuses_a_recovery_before_it_stops_anything() -> None:
    seen: Any = SimpleNamespace(is_drained=True)
    assert next_step(Place("blue", Wish.RECOVER), seen) == Wait(Reason.VACANCY)


@pytest.mark.parametrize(("writer", "step"), [("deposed", ClaimAfter(2)), ("another", End()), (None, End())])
def test_a_recovery_claims_after_a_late_link_only_if_the_deposed_run_has_written_it(
    writer: str | None, step: Any
) -> None:
    last = writer and ChainLink(2, LinkKind.LOG, RunInfo(writer, "id", 0, "id", 1, "3"), 0, 0, 0)
    seen: Any = SimpleNamespace(last=last, is_drained=False)
    assert next_step(Place("blue", Wish.RECOVER, Standing.CLAIMING, after_link=1, deposed="deposed"), seen) == step


def test_a_cluster_that_holds_nothing_leaves_without_the_bucket() -> None:
    seen: Any = SimpleNamespace(holds_here=False)
    assert next_step(Place("blue", Wish.LEAVE, Standing.GUEST, remote_owner=RemoteOwner("green", ())), seen) == End()


def test_a_cluster_that_has_missed_its_own_release_follows_the_successor_before_it_leaves() -> None:
    run = RunInfo("run", "id", 0, "id", 1, "3")
    release = ChainLink(1, LinkKind.RELEASE, run, 0, 0, 0, successor=Successor("green", "guest", REGISTRY))
    seen: Any = SimpleNamespace(last=release, is_silent=False)
    assert next_step(Place("blue", Wish.LEAVE, Standing.CLIENT, run), seen) == Follow(RemoteOwner("guest", REGISTRY))
