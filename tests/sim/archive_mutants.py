"""Known mistakes in writing an archive, in ending a run, and with wall time. ``mutants`` says how they are used."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import values
from concoord_ray.paxos.log import NEVER
from concoord_ray.paxos.messages import View
from concoord_ray.paxos.replica import Replica
from concoord_ray.roles.messaging.member_directory import ArchiveReport
from concoord_ray.roles.replication.archive_gate import ArchiveGate
from concoord_ray.roles.replication.replica_core import ReplicaCore
from concoord_ray.runtime.context import current
from concoord_ray.storage.archive import manifest as manifests
from concoord_ray.storage.archive import upload_policy
from concoord_ray.storage.archive.chain import Chain, ChainEnd, key_of
from concoord_ray.storage.archive.manifest import Manifest
from concoord_ray.storage.archive.timeline import ClockReading, Span, continued
from concoord_ray.storage.archive.upload_policy import ChainWriter, NextSnapshot
from tests.sim.mutants import mutant
from tests.sim.scenario import Kind

# The archive and the end of a run.


@mutant(ChainWriter, "successor", Kind.ARCHIVE, "OneOwner FencedRunsStop", seeds=40, weekly=False)
def _sees_no_successor(self: ChainWriter) -> None:
    """A writer ignores another run's manifest."""


@mutant(Chain, "end_after", Kind.ARCHIVE, "WritersKnowTheChain", seeds=60, first_seed=90)
def _trusts_its_put(original: Any, self: Chain, *arguments: Any, is_put: bool) -> Any:
    """A put under a deleted number counts."""
    with patch.object(Chain, "_is_intact", lambda *_: True):
        return original(self, *arguments, is_put=is_put)


@mutant(Chain, "end_after", Kind.ARCHIVE, "WritersKnowTheChain OneOwner", seeds=20)
def _takes_a_taken_number_for_its_own(self: Chain, manifest: Manifest, *_: Any, **__: Any) -> ChainEnd:
    """A number that is taken counts as written."""
    return ChainEnd(manifest, is_intact=True)


@mutant(NextSnapshot, "begin_upload", Kind.ARCHIVE, "ArchiveIsRestorable", seeds=20)
def _names_before_the_upload(original: Any, self: NextSnapshot, *arguments: Any) -> Any:
    """A manifest names a snapshot before its upload."""
    named = original(self, *arguments)
    if named is not None:
        self.end_upload(0.0, has_failed=False)
    return named


@mutant(Chain, "prune", Kind.ARCHIVE, "ArchiveIsRestorable", seeds=30)
def _prunes_by_age_alone(self: Chain, last: Manifest, retention_s: float) -> None:
    """Retention goes by age alone."""
    if kept := self.search(
        self.first_number(), last.number, lambda manifest: manifest.age_s <= last.age_s - retention_s
    ):
        self.bucket.delete([key_of(number) for number in range(1, kept.number)])


@mutant(upload_policy, "_has_final_state", Kind.ARCHIVE, "ReleaseHasEverything", seeds=30)
def _releases_at_once(replica: Replica, manifest: Manifest) -> bool:
    """A release does not wait for the last view."""
    return replica.is_ending and manifest.snapshot is not None


@mutant(Replica, "_enter_view", Kind.ARCHIVE, "ReleaseHasEverything FencedRunsStop ArchiveCatchesUp", seeds=30)
def _serves_in_the_last_view(original: Any, self: Replica, view: View, now_s: float) -> None:
    """A leader serves in the last view."""
    original(self, view, now_s)
    self.is_ending = False


@mutant(ReplicaCore, "end", Kind.ARCHIVE, "FencedRunsStop", seeds=40)
def _stops_alone(self: ReplicaCore, now_s: float) -> None:
    """A fenced leader only steps down."""
    self.replica.election.is_barred = True
    self.replica.abdicate(now_s)
    self._check_leadership(now_s)


@mutant(ArchiveReport, "is_over", Kind.ARCHIVE, "FencedRunsSaveEverything", seeds=40)
def _is_over_at_once(self: ArchiveReport) -> Any:
    """A fenced run is over at once."""
    return self.is_released or bool(self.fenced)


@mutant(Chain, "missing", Kind.ARCHIVE, "ArchiveCatchesUp", seeds=100)
def _misses_nothing(*_: Any) -> Any:
    """Only the snapshot is checked."""
    return {}


@mutant(ChainWriter, "needed_slot", Kind.ARCHIVE, "Liveness", seeds=100, weekly=False)
def _keeps_the_whole_log(self: ChainWriter, _: Any) -> int:
    """The log is kept for the archive without a limit."""
    return 0 if self.last is None else self.last.next_slot


# Synchronous archiving.


@mutant(ArchiveGate, "begin_request", Kind.ARCHIVE, "RepliesAreArchived", seeds=10, weekly=False)
def _executes_during_the_upload(original: Any, self: ArchiveGate, *arguments: Any) -> None:
    """A slot executes when its upload begins."""
    original(self, *arguments)
    self.record_progress(self._replica.learner.next_slot, has_written=True)


@mutant(ArchiveGate, "update", Kind.ARCHIVE, "RepliesAreArchived", seeds=60)
def _serves_before_it_has_written(original: Any, self: ArchiveGate, now_s: float) -> Any:
    """A new leader serves before it has archived its log."""
    must_discard = original(self, now_s)
    self.is_closed &= self.executable_below != NEVER
    return must_discard


@mutant(ReplicaCore, "end", Kind.ARCHIVE, "RepliesAreArchived", seeds=60)
def _answers_while_it_ends(original: Any, self: ReplicaCore, now_s: float) -> None:
    """A leader that shuts down or hands over still answers the calls that it has accepted."""
    routes = dict(self._routes.by_call)
    original(self, now_s)
    self._routes.by_call.update(routes)


# Wall time.


@mutant(StateMachine, "apply_batch", Kind.CLOCKS, "TimeFollowsTheClocks", seeds=20)
def _keeps_the_highest_wall_time(original: Any, self: StateMachine, *arguments: Any) -> None:
    """now() is the highest wall time so far."""
    highest_ns = self.state.clock.wall_ns
    original(self, *arguments)
    self.state.clock.wall_ns = max(self.state.clock.wall_ns, highest_ns)


@mutant(values, "_now", Kind.CLOCKS, "ItemsExpireOnTime", seeds=20)
def _expires_by_wall_time() -> float:
    """Items expire by wall time."""
    return current().effects.wall_ns / 1e9


@mutant(manifests, "continued", Kind.CLOCKS, "RestoresAreOfTheirMoment", seeds=20)
def _sees_no_jump(before: Sequence[Span], manifest: int, readings: Sequence[ClockReading], **_: Any) -> Any:
    """The archive keeps the highest wall time."""
    stretches = continued(before, manifest, readings)
    return tuple(replace(first, end_ns=max(each.end_ns for each in stretches)) for first in stretches[:1])


@mutant(Chain, "prune", Kind.CLOCKS, "RetentionIsADuration", seeds=20)
def _prunes_by_wall_time(original: Any, self: Chain, last: Manifest, retention_s: float) -> None:
    """Retention goes by wall time."""
    old = self.search(
        self.first_number(), last.number, lambda manifest: manifest.wall_ns <= last.wall_ns - retention_s * 1e9
    )
    original(self, last, retention_s if old is None else last.age_s - old.age_s)
