"""Known mistakes in writing an archive, in ending a run, and with wall time. ``mutants`` says how they are used."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from unittest.mock import PropertyMock, patch

from msgspec.structs import replace

from concoord_ray.archive import upload_policy
from concoord_ray.archive.chain import Chain, ChainEnd, key_of
from concoord_ray.archive.manifest import Manifest
from concoord_ray.archive.timeline import ClockReading, Stretch, continued
from concoord_ray.archive.upload_policy import ChainWriter
from concoord_ray.machine.calls import Calls
from concoord_ray.machine.state_machine import StateMachine
from concoord_ray.paxos.messages import View
from concoord_ray.paxos.replica import Replica
from concoord_ray.roles.member_directory import ArchiveReport
from concoord_ray.serving.service import Service
from tests.sim.mutants import Mutant, replacing
from tests.sim.scenario import Kind

_append, _enter, _taken = Chain.append, Replica._enter, ChainWriter.taken
_apply_batch, _prune = StateMachine.apply_batch, Chain.prune


def _trusts_its_put(self: Chain, manifest: Manifest, *more: Any) -> ChainEnd:
    with patch.object(Chain, "_is_whole", lambda *_: True):
        return _append(self, manifest, *more)


def _takes_a_taken_number_for_its_own(self: Chain, manifest: Manifest, *more: Any) -> ChainEnd:
    _append(self, manifest, *more)
    return ChainEnd(manifest, is_whole=True)


def _serves_in_the_last_view(self: Replica, view: View, now_s: float) -> None:
    _enter(self, view, now_s)
    self.is_ending = False


def _names_before_the_upload(self: ChainWriter, *arguments: Any) -> Any:
    named = _taken(self, *arguments)
    if named is not None:
        self.uploaded(0.0, has_failed=False)
    return named


def _prunes_by_age_alone(self: Chain, last: Manifest, retention_s: float) -> None:
    if kept := self.search(
        self.first_number(), last.number, lambda manifest: manifest.age_s <= last.age_s - retention_s
    ):
        self.bucket.delete([key_of(number) for number in range(1, kept.number)])


def _releases_at_once(replica: Replica, manifest: Manifest) -> bool:
    return replica.is_ending and manifest.snapshot is not None


def _stops_alone(self: Service, now_s: float) -> None:
    self.replica.election.is_barred = True
    self.replica.abdicate(now_s)
    self._notice_leadership(now_s)


def _keeps_the_whole_log(self: ChainWriter, _: Any) -> int:
    return 0 if self.last is None else self.last.next_slot


def _keeps_the_highest_wall_time(self: StateMachine, *arguments: Any) -> None:
    highest_ns = self.state.wall_ns
    _apply_batch(self, *arguments)
    self.state.wall_ns = max(self.state.wall_ns, highest_ns)


def _sees_no_jump(before: Sequence[Stretch], manifest: int, readings: Sequence[ClockReading], **_: Any) -> Any:
    stretches = continued(before, manifest, readings)
    return tuple(replace(first, end_ns=max(each.end_ns for each in stretches)) for first in stretches[:1])


def _prunes_by_wall_time(self: Chain, last: Manifest, retention_s: float) -> None:
    old = self.search(
        self.first_number(), last.number, lambda manifest: manifest.wall_ns <= last.wall_ns - retention_s * 1e9
    )
    _prune(self, last, retention_s if old is None else last.age_s - old.age_s)


def _mutant(name: str, mistake: Any, invariants: str, seeds: int, first_seed: int = 0) -> Mutant:
    return Mutant(name, Kind.ARCHIVE, mistake, frozenset(invariants.split()), seeds, first_seed)


ARCHIVE = (
    _mutant(
        "a writer ignores another run's manifest",
        lambda: patch.object(ChainWriter, "successor", PropertyMock(return_value=None)),
        "OneOwner FencedRunsStop",
        40,
    ),
    _mutant(
        "a put under a deleted number counts", replacing(Chain, "append", _trusts_its_put), "WritersKnowTheChain", 60
    ),
    _mutant(
        "a number that is taken counts as written",
        replacing(Chain, "append", _takes_a_taken_number_for_its_own),
        "WritersKnowTheChain OneOwner",
        20,
    ),
    _mutant(
        "a manifest names a snapshot before its upload",
        replacing(ChainWriter, "taken", _names_before_the_upload),
        "ArchiveIsRestorable",
        20,
    ),
    _mutant("retention goes by age alone", replacing(Chain, "prune", _prunes_by_age_alone), "ArchiveIsRestorable", 30),
    _mutant(
        "a release does not wait for the last view",
        lambda: patch.object(upload_policy, "_has_all", _releases_at_once),
        "ReleaseHasEverything",
        30,
    ),
    _mutant(
        "a leader serves in the last view",
        replacing(Replica, "_enter", _serves_in_the_last_view),
        "ReleaseHasEverything FencedRunsStop ArchiveCatchesUp",
        30,
    ),
    _mutant("a fenced leader only steps down", replacing(Service, "end", _stops_alone), "FencedRunsStop", 40),
    _mutant(
        "a fenced run is over at once",
        lambda: patch.object(ArchiveReport, "is_over", property(lambda self: self.is_released or bool(self.fenced))),
        "FencedRunsSaveEverything",
        40,
    ),
    _mutant("only the snapshot is checked", replacing(Chain, "missing", lambda *_: {}), "ArchiveCatchesUp", 100),
    _mutant(
        "the log is kept for the archive without a limit",
        replacing(ChainWriter, "needed_slot", _keeps_the_whole_log),
        "Liveness",
        100,
    ),
)

CLOCKS = tuple(
    Mutant(name, Kind.CLOCKS, mistake, frozenset({invariant}), 20)
    for name, mistake, invariant in (
        (
            "now() is the highest wall time so far",
            replacing(StateMachine, "apply_batch", _keeps_the_highest_wall_time),
            "TimeFollowsTheClocks",
        ),
        ("items expire by wall time", replacing(Calls, "expiry_time_ns", Calls.wall_ns), "ItemsExpireOnTime"),
        (
            "the archive keeps the highest wall time",
            lambda: patch("concoord_ray.archive.manifest.continued", _sees_no_jump),
            "RestoresAreOfTheirMoment",
        ),
        ("retention goes by wall time", replacing(Chain, "prune", _prunes_by_wall_time), "RetentionIsADuration"),
    )
)
