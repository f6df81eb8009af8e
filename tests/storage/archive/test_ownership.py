"""Every state that clusters can reach around one archive keeps the rules S1 to S12, and the search can fail."""

from __future__ import annotations

import inspect
import textwrap
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.protocol.version_compatibility import LAST_RELEASE
from concoord_ray.storage.archive import ownership
from concoord_ray.storage.archive.manifest import Manifest, ManifestKind, RunInfo, Successor
from concoord_ray.storage.archive.ownership import (
    AskForHandOver,
    Begin,
    ClaimAfter,
    DesiredState,
    End,
    EndReason,
    Follow,
    OwnershipRecord,
    OwnershipState,
    Reason,
    Release,
    RemoteOwner,
    Secret,
    Source,
    Wait,
    WithdrawRequest,
    Writing,
)
from tests.storage.archive.clusters import REGISTRY, Breach, search

CALL, STAND_BY, OWN, RECOVER, LEAVE = DesiredState
CLIENT, GUEST, CLAIMING, OWNER, RELEASING = OwnershipState


@pytest.mark.parametrize(
    ("desired_states", "faults"),
    [
        ((STAND_BY, STAND_BY), 1),
        ((STAND_BY, STAND_BY), 2),
        ((STAND_BY, STAND_BY, CALL), 1),
        pytest.param((STAND_BY, STAND_BY, STAND_BY), 1, marks=pytest.mark.weekly),
    ],
)
@pytest.mark.timeout(600)
def test_no_order_of_steps_breaks_a_rule(desired_states: tuple[DesiredState, ...], faults: int) -> None:
    assert search(desired_states, faults) > 1000


@pytest.mark.parametrize(
    ("function", "right", "wrong", "rule"),
    [
        ("_from_outside", "(seen.is_silent and not seen.owner_answers)", "not seen.owner_answers", "S1"),
        ("_while_claiming", "number == record.after_manifest", "True", "S1"),
        ("_take_abandoned", "above_generation=generation", "above_generation=-1", "S2"),
        ("_take_abandoned", '"", Secret.NEW', "last.owner.ensemble, Secret.NEW", "S3"),
        ("_while_releasing", "if seen.writing is Writing.OVER", "if True", "S4"),
        ("is_unattended", "record.is_claiming", "record.has_members", "S4"),
        ("may_finish_claim", "is Source.NOTHING", "is not Source.RECOVERY", "S3"),
        ("_may_own", "(DesiredState.CALL, DesiredState.LEAVE)", "(DesiredState.LEAVE,)", "S5"),
        ("_begin_beside", ", least_retention_s=owner.retention_s", "", "S[68]"),
        ("_as_client", "Secret.KEPT", "Secret.NEW", "S7"),
        ("_is_reserved", "not seen.is_silent", "True", "S8"),
        ("as_owner", "(DesiredState.OWN, DesiredState.RECOVER)", "(DesiredState.RECOVER,)", "S8"),
        (
            "desired_after_request",
            "record.desired is DesiredState.LEAVE and not record.is_leaving(waits_for)",
            "True",
            "S10",
        ),
        ("desired_after_failure", "record.desired is desired is DesiredState.OWN", "False", "S10"),
        ("desired_after_failure", "replace(record, desired=earlier).as_owner().desired", "earlier", "S10"),
        ("is_fulfilled", "waits_for == Reason.SETTLED", "bool(waits_for)", "S11"),
        ("holds_up_drain", "record.has_members", "not record.is_outside", "S12"),
        ("_from_outside", "is not None and not seen.holds_here", "is not None", "S9"),
        ("_from_outside", "seen.has_asked", "False", "S10"),
        ("_beside_owner", "offers=may_succeed", "offers=True", "S8"),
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


OURS, THEIRS = RunInfo("ours", "id", 6, "ours", 1, "3"), RunInfo("theirs", "id", 5, "theirs", 1, "3")
GREEN, DAY_S = Successor("green", "guest", REGISTRY), THEIRS.retention_s
#: The last manifest: of a run that serves, that has ended, that has named a successor, and of our own generation.
LOG = Manifest(2, ManifestKind.LOG, THEIRS, 0, 0, 0, members=REGISTRY)
RELEASED = replace(LOG, kind=ManifestKind.RELEASE)
RESERVED = replace(RELEASED, successor=GREEN)
LEVEL = replace(LOG, owner=replace(THEIRS, generation=6))
USUAL = dict.fromkeys(("is_silent", "owner_answers", "is_drained", "has_asked", "has_disks", "holds_here"), False)
DRAINED = {"is_drained": True, "delays_drain": True, "writing": Writing.WORKING, "asked_by": None, "ready_guest": None}
OTHER_PROTOCOL = replace(LOG, owner=replace(THEIRS, protocol=2, secret_id="theirs", release=LAST_RELEASE))
INCOMPATIBLE = {"last": OTHER_PROTOCOL, "owner_answers": True, "can_call_owner": False}
LATER, CALLING = replace(LOG, owner=replace(THEIRS, release="99.0.0")), Begin(CLIENT, "id", Secret.ASKED, 5, DAY_S)
RECOVERY = Begin(CLAIMING, "", Secret.NEW, 5, source=Source.RECOVERY)


def blue(desired: DesiredState, state: OwnershipState | None = None, **fields: Any) -> OwnershipRecord:
    calls = RemoteOwner("theirs", REGISTRY) if state in (CLIENT, GUEST) else None
    return OwnershipRecord("blue", desired, state, OURS if state else None, calls, **fields)


@pytest.mark.parametrize(
    ("record", "facts", "step"),
    [
        # A drain waits for holders only without a successor. A drained cluster begins no run.
        (blue(STAND_BY, OWNER), DRAINED, Wait(Reason.HOLDERS)),
        (blue(STAND_BY, OWNER), DRAINED | {"ready_guest": GREEN}, Release(GREEN)),
        (blue(STAND_BY, OWNER), DRAINED | {"delays_drain": False}, Release(None)),
        (blue(STAND_BY, OWNER), DRAINED | {"ready_guest": GREEN, "writing": Writing.BLOCKED}, Wait(Reason.WRITER)),
        (blue(LEAVE, OWNER), DRAINED, Release(None)),
        (blue(RECOVER), DRAINED, End(EndReason.DRAINED)),
        (blue(STAND_BY), DRAINED | {"last": None}, End(EndReason.DRAINED)),
        # A guest keeps its members only while their generation is above the owner's.
        (blue(STAND_BY, GUEST), {"last": LOG}, Wait(Reason.SETTLED, offers=True)),
        (blue(STAND_BY, GUEST), {"last": LEVEL}, Begin(GUEST, "id", Secret.KEPT, 6, DAY_S)),
        (blue(OWN, GUEST), {"last": RELEASED}, ClaimAfter(2)),
        (blue(OWN, GUEST), {"last": replace(RELEASED, owner=OURS)}, Begin(CLAIMING, "id", Secret.KEPT, 6, DAY_S)),
        # A start prefers the disks, unless the archive is known to have everything.
        (blue(OWN), {"last": None, "has_disks": True}, Begin(CLAIMING, "", Secret.KEPT, 0, source=Source.DISKS)),
        (blue(OWN), {"last": LOG, "is_silent": True}, Begin(CLAIMING, "", Secret.NEW, 5)),
        (blue(OWN), {"last": RELEASED, "has_disks": True}, Begin(CLAIMING, "id", Secret.NEW, 5)),
        (blue(OWN), {"last": RESERVED, "is_silent": True, "successor_is_busy": True}, Wait(Reason.SUCCESSOR)),
        # A cluster that cannot call the owner starts its members before it asks. One before the last release is not.
        (blue(OWN), INCOMPATIBLE, Begin(GUEST, "id", Secret.NEW, 5, DAY_S)),
        (blue(OWN, GUEST), INCOMPATIBLE, AskForHandOver()),
        (blue(OWN), INCOMPATIBLE | {"last": LOG}, End(EndReason.OTHER_OWNER)),
        (blue(STAND_BY), INCOMPATIBLE, End(EndReason.OTHER_OWNER)),
        # It only calls an owner of a later release, whose archive it could not read.
        (blue(OWN), {"last": LATER, "owner_answers": True, "can_call_owner": True}, CALLING),
        (blue(OWN, GUEST), {"last": LATER}, Wait(Reason.SETTLED)),
        # A recovery deposes no living run but its own cluster's.
        (blue(RECOVER), {"last": None}, replace(RECOVERY, above_generation=0)),
        (blue(RECOVER), {"last": RELEASED, "owner_answers": True}, RECOVERY),
        (blue(RECOVER), {"last": RESERVED}, Wait(Reason.SUCCESSOR)),
        (blue(RECOVER), {"last": LOG}, Wait(Reason.SILENCE)),
        (blue(RECOVER), {"last": LOG, "is_silent": True}, RECOVERY),
        (blue(RECOVER), {"last": LOG, "is_silent": True, "owner_answers": True}, End(EndReason.OTHER_OWNER)),
        (blue(RECOVER, deposed="theirs"), {"last": LOG, "owner_answers": True}, RECOVERY),
        (blue(RECOVER, CLAIMING, after_manifest=1, deposed="theirs"), {"last": LOG}, ClaimAfter(2)),
        (blue(RECOVER, CLAIMING, after_manifest=1), {"last": LOG}, End(EndReason.RECOVERY_FAILED)),
        (blue(RECOVER, CLAIMING, after_manifest=1), {"last": None}, End(EndReason.RECOVERY_FAILED)),
        # While it releases, its clients follow whoever is to serve them.
        (blue(LEAVE, RELEASING), {"last": replace(RESERVED, owner=OURS)}, Follow(RemoteOwner("guest", REGISTRY))),
        (blue(LEAVE, RELEASING), {"last": LOG}, Follow(RemoteOwner("theirs", REGISTRY))),
        (blue(LEAVE, RELEASING), {"last": replace(LOG, owner=OURS), "writing": Writing.WORKING}, Release(None)),
        (blue(LEAVE, RELEASING), {"last": replace(LOG, owner=OURS), "writing": Writing.OVER}, Release(None)),
        # A cluster stays only for holders that somebody will serve. If it has none, it needs no bucket to leave.
        (blue(CALL), {"last": None}, Wait(Reason.VACANCY)),
        (blue(LEAVE, CLIENT), {"last": None, "holds_here": True}, End()),
        (blue(LEAVE, CLIENT), {"last": RESERVED, "holds_here": True}, Follow(RemoteOwner("guest", REGISTRY))),
        (blue(LEAVE, GUEST), {}, End()),
        (blue(LEAVE, GUEST), {"has_asked": True}, WithdrawRequest()),
    ],
)
def test_the_steps_that_the_search_leaves_open(record: OwnershipRecord, facts: dict[str, Any], step: Any) -> None:
    seen: Any = SimpleNamespace(**USUAL | facts)
    assert ownership.next_step(record, seen) == step


@pytest.mark.parametrize(
    ("record", "step", "owner"),
    [
        (blue(STAND_BY, OWNER), Release(GREEN), "guest"),
        (blue(LEAVE, OWNER), Release(GREEN), ""),
        (blue(STAND_BY, RELEASING), Release(GREEN), ""),
        (blue(STAND_BY, CLIENT), Begin(GUEST, "id", Secret.KEPT), "theirs"),
        (blue(CALL, CLIENT), Begin(CLIENT, "id", Secret.ASKED), ""),
    ],
)
def test_a_cluster_announces_itself_to_the_run_whose_guest_it_will_be(
    record: OwnershipRecord, step: Any, owner: str
) -> None:
    seen: Any = SimpleNamespace(last=LOG, is_drained=False)
    assert ownership.owner_to_join(record, step, seen) == owner


def test_a_take_over_lasts_until_it_is_fulfilled_or_withdrawn() -> None:
    records = blue(CALL, CLIENT), blue(STAND_BY, GUEST), blue(STAND_BY, OWNER), blue(RECOVER)
    assert [ownership.desired_after_request(each, "", OWN) for each in records] == [OWN, OWN, STAND_BY, RECOVER]
    assert [ownership.desired_after_request(each, "", STAND_BY) for each in records] == [STAND_BY] * 3 + [RECOVER]
    failures = (CLIENT, CALL), (OWNER, CALL), (CLIENT, STAND_BY)
    assert [ownership.desired_after_failure(blue(OWN, state), OWN, was) for state, was in failures] == [
        CALL,
        STAND_BY,
        STAND_BY,
    ]
    assert [ownership.is_fulfilled(each, "", OWN) for each in records] == [False, False, True, False]


def test_a_shutdown_is_taken_back_only_before_the_release_or_while_it_waits_for_holders() -> None:
    requests = (Reason.HOLDERS, None), (Reason.HOLDERS, CALL), (Reason.SUCCESSOR, None)
    assert [ownership.desired_after_request(blue(LEAVE, CLIENT), *each) for each in requests] == [STAND_BY, CALL, LEAVE]
    assert [ownership.desired_after_failure(blue(LEAVE, each), LEAVE, OWN) for each in (OWNER, RELEASING)] == [
        STAND_BY,
        LEAVE,
    ]


def test_what_a_cluster_records_before_a_step() -> None:
    assert ownership.record_of_new_run(blue(OWN), Begin(GUEST, "id", Secret.ASKED), OURS, LOG) == blue(OWN, GUEST)
    assert ownership.record_before_step(blue(CALL, CLIENT), End()).has_left
    assert not any(each.has_left for each in (blue(CALL, CLIENT), blue(LEAVE, OWNER)))


@pytest.mark.parametrize("state", OwnershipState)
def test_a_cluster_needs_the_bucket_and_holds_up_a_drain_as_long_as_it_has_members(state: OwnershipState) -> None:
    holds_up = [ownership.holds_up_drain(blue(STAND_BY, state), is_drained=is_drained) for is_drained in (True, False)]
    assert holds_up == [state is not CLIENT, state is RELEASING]
    assert [Begin(state, "id", each).needs_manifest for each in Secret] == [state is not CLIENT, True, True]


def test_any_process_finishes_a_start_that_has_no_controller_and_lacks_no_state() -> None:
    assert [ownership.is_unattended(blue(OWN, CLAIMING), has_controller=has) for has in (False, True)] == [True, False]
    assert ownership.may_finish_claim(blue(OWN, CLAIMING), has_view=True)
    assert ownership.may_finish_claim(blue(OWN, CLAIMING, source=Source.NOTHING), has_view=False)
