"""A caller holds back what the leader's release would misread."""

from __future__ import annotations

import pytest

from concoord_ray.client.pending_call import RELEASES, PendingCall
from concoord_ray.errors import OtherVersion, OutcomeUnknown
from concoord_ray.protocol import version_compatibility
from concoord_ray.protocol.callers import BlockId
from concoord_ray.protocol.client_messages import Leading, NotLeader
from concoord_ray.protocol.commands import (
    About,
    Call,
    CancelCall,
    Command,
    Delete,
    Flush,
    Help,
    ListFigures,
    ObjectInfo,
    RestoreObject,
)
from concoord_ray.protocol.version_compatibility import LAST_RELEASE, RELEASE, Addition, addition_in, is_older
from tests.client.test_call_lifecycle import Process
from tests.support.roles import Sent

OURS = Leading(RELEASE, LAST_RELEASE)
OLDER = Leading("0.3.0", "0.2.0")
NEW: list[Command] = [
    Flush(),
    Delete(1, is_dry_run=True),
    Call(1, "add", "1", b"", block=BlockId("main", 1, job=1)),
    Call(1, "set", "1", b"", addition="Map.set(ttl)"),
]


@pytest.fixture
def process(sent: Sent, monkeypatch: pytest.MonkeyPatch) -> Process:
    """A caller whose leader has the last release, if that had lacked a few things."""
    for key in ("Flush", "Delete.is_dry_run", "BlockId.job", "Map.set(ttl)"):
        monkeypatch.setitem(version_compatibility.ADDITIONS, key, Addition(RELEASE, "The feature"))
    monkeypatch.setitem(version_compatibility.ADDITIONS, "Delete.keeps_name", Addition(RELEASE, ""))
    process = Process(sent)
    process.receive(OLDER)
    return process


def begun(process: Process, command: Command, flags: int = 0) -> PendingCall:
    call = PendingCall(command, flags=flags)
    process.tracker.begin(call)
    process.tracker.flush()
    return call


@pytest.mark.parametrize("command", NEW)
def test_an_addition_is_sent_only_to_a_release_that_has_it(process: Process, command: Command) -> None:
    with pytest.raises(OtherVersion, match=f"The feature needs .* has 0.3.0, and this process {RELEASE}"):
        begun(process, command).result()
    assert process.commands() == []
    assert process.acks() == ((1, 1),)
    process.receive(OURS)
    begun(process, command)
    assert process.commands() == [(3, command)]


@pytest.mark.parametrize(
    ("command", "feature"),
    [
        (RestoreObject("hits", 1, b"", None, replaces=True, saved_ns=1), r"restore\(replace=True\)"),
        (CancelCall(1, 1), "cancel_call"),
        (ListFigures(), "The figures of objects"),
    ],
)
def test_1_0_0rc4_is_sent_no_repair_but_still_a_copy(sent: Sent, command: Command, feature: str) -> None:
    process = Process(sent)
    process.receive(Leading("1.0.0rc4", "1.0.0rc3"))
    with pytest.raises(OtherVersion, match=rf"{feature} needs .* has 1\.0\.0rc4"):
        begun(process, command).result()
    copy = RestoreObject("hits", 1, b"", None)
    begun(process, copy)
    assert process.commands() == [(2, copy)]


@pytest.mark.parametrize("command", [Delete(1), Delete(1, keeps_name=True)])
def test_defaults_and_harmless_fields_are_sent(process: Process, command: Command) -> None:
    begun(process, command)
    assert process.commands() == [(1, command)]


@pytest.mark.parametrize("flags", [0, RELEASES])
def test_a_call_is_not_repeated_after_a_return_to_the_last_release(process: Process, flags: int) -> None:
    process.receive(OURS)
    call = begun(process, NEW[1], flags)
    process.receive(NotLeader(None, has_quorum=True))
    process.taken()
    process.receive(OLDER)
    with pytest.raises(OutcomeUnknown, match="The feature needs"):
        call.result()
    assert NEW[1] not in dict(process.commands()).values()


def test_a_later_ensemble_is_called_while_it_serves_this_release(process: Process) -> None:
    process.receive(Leading("1.0.0", RELEASE))
    begun(process, Flush())
    assert process.commands() == [(1, Flush())]
    process.receive(Leading("1.1.0", "1.0.0"))
    with pytest.raises(OtherVersion, match=r"serves callers from 1\.0\.0"):
        begun(process, Delete(1)).result()
    assert process.commands() == []


@pytest.mark.usefixtures("process")
def test_a_keyword_counts_if_it_is_given_to_a_shipped_method() -> None:
    shipped, own = (ObjectInfo(1, None, "Map", {}, about=About(help=each)) for each in ({}, {"set": Help("", None)}))
    assert addition_in(shipped, "set", {"value": 1, "ttl": 5}) == "Map.set(ttl)"
    assert addition_in(shipped, "set", {"value": 1, "ttl": None}) == addition_in(own, "set", {"ttl": 5}) == ""


def test_releases_are_ordered_by_their_first_two_numbers() -> None:
    assert is_older("0.9.9", "0.10.0")
    assert not is_older("0.4.0.dev0", "0.4.1")


def test_a_candidate_is_a_release_of_its_own() -> None:
    in_order = ["0.9.0", "1.0.0rc1", "1.0.0rc2", "1.0.0rc10", "1.0.0", "1.1.0rc1"]
    for place, release in enumerate(in_order):
        assert [other for other in in_order if is_older(other, release)] == in_order[:place]
    assert not is_older("1.0.1rc1", "1.0.0")
