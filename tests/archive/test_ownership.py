"""Every state that clusters can reach around one archive keeps the rules S1 to S12, and the search can fail."""

from __future__ import annotations

import inspect
import textwrap
from types import SimpleNamespace
from typing import Any

import pytest

from concoord_ray.archive import ownership
from concoord_ray.archive.manifest import Manifest, ManifestKind, RunInfo, Successor
from concoord_ray.archive.ownership import (
    Begin,
    ClaimAfter,
    DesiredState,
    End,
    Ending,
    Follow,
    OwnershipRecord,
    OwnershipState,
    Reason,
    Release,
    RemoteOwner,
    Secret,
    Source,
    Wait,
    Writing,
    next_step,
)
from tests.archive.clusters import REGISTRY, Breach, search

STAND_BY, CALL = DesiredState.STAND_BY, DesiredState.CALL


@pytest.mark.parametrize(
    ("desired_states", "faults"),
    [
        ((STAND_BY, STAND_BY), 1),
        pytest.param((STAND_BY, STAND_BY), 2, marks=pytest.mark.slow),
        pytest.param((STAND_BY, STAND_BY, CALL), 1, marks=pytest.mark.slow),
        pytest.param((STAND_BY, STAND_BY, STAND_BY), 1, marks=[pytest.mark.slow, pytest.mark.timeout(600)]),
    ],
)
def test_no_order_of_steps_breaks_a_rule(desired_states: tuple[DesiredState, ...], faults: int) -> None:
    assert search(desired_states, faults) > 1000


@pytest.mark.parametrize(
    ("function", "right", "wrong", "rule"),
    [
        ("_from_outside", "(seen.is_silent and not seen.owner_answers)", "not seen.owner_answers", "S1"),
        ("_while_claiming", "number == record.after_manifest", "True", "S1"),
        ("_without_owner", "Secret.KEPT, generation", "Secret.KEPT, -1", "S2"),
        ("_without_owner", 'owner.ensemble if is_released else ""', "owner.ensemble", "S3"),
        ("_while_releasing", "if seen.writing is Writing.OVER", "if True", "S4"),
        ("_may_own", "(DesiredState.CALL, DesiredState.LEAVE)", "(DesiredState.LEAVE,)", "S5"),
        ("_beside_owner", "owner.generation, owner.retention_s)", "owner.generation)", "S[68]"),
        ("_as_client", "Secret.KEPT", "Secret.NEW", "S7"),
        ("_is_reserved", "not seen.is_silent", "True", "S8"),
        ("as_owner", "(DesiredState.OWN, DesiredState.RECOVER)", "(DesiredState.RECOVER,)", "S8"),
        ("requested", "record.desired is DesiredState.LEAVE and not record.is_leaving(waits_for)", "True", "S10"),
        ("withdrawn", "record.desired is desired is DesiredState.OWN", "False", "S10"),
        ("withdrawn", "replace(record, desired=earlier).as_owner().desired", "earlier", "S10"),
        ("is_fulfilled", "waits_for == Reason.SETTLED", "bool(waits_for)", "S11"),
        ("holds_up_drain", "record.has_members", "not record.is_outside", "S12"),
        ("_from_outside", "is not None and not seen.holds_here", "is not None", "S9"),
        pytest.param("_from_outside", "seen.has_asked", "False", "S10", marks=pytest.mark.slow),
        ("_beside_owner", "offers=state is OwnershipState.GUEST", "offers=True", "S8"),
        ("_while_claiming", "is_written=True", "is_written=False", "S8"),
    ],
)
def test_the_search_finds_a_planted_fault(
    monkeypatch: pytest.MonkeyPatch, function: str, right: str, wrong: str, rule: str
) -> None:
    home = OwnershipRecord if hasattr(OwnershipRecord, function) else ownership
    source = textwrap.dedent(inspect.getsource(getattr(home, function)))
    assert right in source
    planted: dict[str, Any] = {}
    exec(source.replace(right, wrong), vars(ownership), planted)
    monkeypatch.setattr(home, function, planted[function])
    with pytest.raises(Breach, match=f"^{rule}"):
        search((STAND_BY, CALL if rule == "S5" else STAND_BY), 2)


GUEST, FAILED = Successor("green", "guest"), End(Ending.RECOVERY_FAILED)


@pytest.mark.parametrize(
    ("desired", "facts", "step"),
    [
        (STAND_BY, {}, Wait(Reason.HOLDERS)),
        (STAND_BY, {"ready_guest": GUEST}, Release(GUEST)),
        (STAND_BY, {"delays_drain": False}, Release(None)),
        (STAND_BY, {"ready_guest": GUEST, "writing": Writing.BLOCKED}, Wait(Reason.WRITER)),
        (DesiredState.LEAVE, {}, Release(None)),
    ],
)
def test_a_drain_waits_for_holders_only_without_a_successor(
    desired: DesiredState, facts: dict[str, Any], step: Any
) -> None:
    usual = {"is_drained": True, "writing": Writing.WORKING, "asked_by": None, "ready_guest": None}
    seen: Any = SimpleNamespace(**usual | {"delays_drain": True} | facts)
    record = OwnershipRecord("blue", desired, OwnershipState.OWNER, RunInfo("ours", "id", 0, "id", 1, "3"))
    assert next_step(record, seen) == step
    assert ownership.holds_up_drain(record, seen.is_drained) is seen.is_drained


@pytest.mark.parametrize(
    ("desired", "state", "step", "owner"),
    [
        (STAND_BY, OwnershipState.OWNER, Release(GUEST), "guest"),
        (DesiredState.LEAVE, OwnershipState.OWNER, Release(GUEST), ""),
        (STAND_BY, OwnershipState.RELEASING, Release(GUEST), ""),
        (STAND_BY, OwnershipState.CLIENT, Begin(OwnershipState.GUEST, "id", Secret.KEPT), "theirs"),
        (CALL, OwnershipState.CLIENT, Begin(OwnershipState.CLIENT, "id", Secret.ASKED), ""),
    ],
)
def test_a_cluster_announces_itself_to_the_run_whose_guest_it_will_be(
    desired: DesiredState, state: OwnershipState, step: Any, owner: str
) -> None:
    last = Manifest(1, ManifestKind.LOG, RunInfo("theirs", "id", 0, "id", 1, "3"), 0, 0, 0)
    seen: Any = SimpleNamespace(last=last, is_drained=False)
    assert ownership.owner_to_join(OwnershipRecord("blue", desired, state), step, seen) == owner


@pytest.mark.parametrize(("generation", "step"), [(5, Begin), (6, ClaimAfter)])
def test_a_guests_members_claim_only_with_a_higher_generation_than_the_last_owners(generation: int, step: type) -> None:
    release = Manifest(1, ManifestKind.RELEASE, RunInfo("theirs", "id", 5, "id", 1, "3"), 0, 0, 0)
    record = OwnershipRecord("blue", STAND_BY, OwnershipState.GUEST, RunInfo("ours", "id", generation, "id", 1, "3"))
    seen: Any = SimpleNamespace(last=release, is_drained=False, has_asked=False)
    assert isinstance(next_step(record, seen), step)


@pytest.mark.parametrize(
    ("earlier", "state", "left"),
    [
        (CALL, OwnershipState.CLIENT, CALL),
        (CALL, OwnershipState.OWNER, STAND_BY),
        (STAND_BY, OwnershipState.CLIENT, STAND_BY),
    ],
)
def test_a_failed_take_over_is_withdrawn(earlier: DesiredState, state: OwnershipState, left: DesiredState) -> None:
    assert ownership.withdrawn(OwnershipRecord("blue", DesiredState.OWN, state), DesiredState.OWN, earlier) is left


def test_a_released_archive_is_left_to_a_successor_that_still_loads() -> None:
    release = Manifest(1, ManifestKind.RELEASE, RunInfo("run", "id", 0, "id", 1, "3"), 0, 0, 0, successor=GUEST)
    seen: Any = SimpleNamespace(last=release, is_silent=True, successor_is_busy=True)
    assert next_step(OwnershipRecord("blue", STAND_BY), seen) == Wait(Reason.SUCCESSOR)


@pytest.mark.parametrize(
    ("kind", "has_disks", "source"),
    [
        (ManifestKind.LOG, True, Source.DISKS),
        (ManifestKind.LOG, False, Source.ARCHIVE),
        (ManifestKind.RELEASE, True, Source.ARCHIVE),
    ],
)
def test_a_start_prefers_the_disks_unless_the_archive_is_known_to_have_everything(
    kind: ManifestKind, has_disks: bool, source: Source
) -> None:
    last = Manifest(1, kind, RunInfo("run", "id", 0, "id", 1, "3"), 0, 0, 0)
    seen: Any = SimpleNamespace(last=last, is_silent=True, owner_answers=False, is_drained=False, has_disks=has_disks)
    step = next_step(OwnershipRecord("blue", STAND_BY), seen)
    assert isinstance(step, Begin)
    assert step.source is source


@pytest.mark.parametrize(("desired", "step"), [(CALL, Wait(Reason.VACANCY)), (DesiredState.LEAVE, End())])
def test_a_client_of_an_archive_without_an_owner_waits_for_one_unless_it_is_leaving(
    desired: DesiredState, step: Any
) -> None:
    seen: Any = SimpleNamespace(last=None, holds_here=True, has_asked=False)
    record = OwnershipRecord("blue", desired, OwnershipState.CLIENT, remote_owner=RemoteOwner("green", ()))
    assert next_step(record, seen) == step


def test_a_new_guest_calls_the_owner_from_which_it_has_the_secret() -> None:
    owner = RunInfo("theirs", "id", 0, "id", 1, "3")
    last = Manifest(1, ManifestKind.LOG, owner, 0, 0, 0, members=REGISTRY)
    step = Begin(OwnershipState.GUEST, "id", Secret.ASKED)
    record = ownership.begun(OwnershipRecord("blue", STAND_BY), step, owner, last)
    assert record.remote_owner == RemoteOwner("theirs", REGISTRY)


@pytest.mark.parametrize("desired", [DesiredState.RECOVER, STAND_BY])
def test_a_drained_cluster_refuses_to_recover_or_to_start(desired: DesiredState) -> None:
    seen: Any = SimpleNamespace(last=None, is_drained=True)
    assert next_step(OwnershipRecord("blue", desired), seen) == End(Ending.DRAINED)


@pytest.mark.parametrize(("writer", "step"), [("deposed", ClaimAfter(2)), ("another", FAILED), (None, FAILED)])
def test_a_recovery_claims_after_a_late_manifest_only_if_the_deposed_run_has_written_it(
    writer: str | None, step: Any
) -> None:
    last = writer and Manifest(2, ManifestKind.LOG, RunInfo(writer, "id", 0, "id", 1, "3"), 0, 0, 0)
    seen: Any = SimpleNamespace(last=last, is_drained=False)
    record = OwnershipRecord("blue", DesiredState.RECOVER, OwnershipState.CLAIMING, after_manifest=1, deposed="deposed")
    assert next_step(record, seen) == step


def test_a_cluster_that_holds_nothing_leaves_without_the_bucket() -> None:
    seen: Any = SimpleNamespace(holds_here=False, has_asked=False)
    record = OwnershipRecord("blue", DesiredState.LEAVE, OwnershipState.GUEST, remote_owner=RemoteOwner("green", ()))
    assert next_step(record, seen) == End()


def test_a_cluster_that_has_missed_its_own_release_follows_the_successor_before_it_leaves() -> None:
    run = RunInfo("run", "id", 0, "id", 1, "3")
    release = Manifest(1, ManifestKind.RELEASE, run, 0, 0, 0, successor=Successor("green", "guest", REGISTRY))
    seen: Any = SimpleNamespace(last=release, is_silent=False, has_asked=False)
    record = OwnershipRecord("blue", DesiredState.LEAVE, OwnershipState.CLIENT, run)
    assert next_step(record, seen) == Follow(RemoteOwner("guest", REGISTRY))
