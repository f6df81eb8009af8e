"""The whole system with an archive, and with wall clocks that are wrong for a while. The checks know the right time."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import pairwise

from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.clocks import SKEW_NS
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.storage.archive.chain import key_of
from concoord_ray.storage.archive.point_in_time import state_at
from concoord_ray.storage.archive.timeline import ClockReading, readings_in
from tests.sim.archive import ArchivedStack
from tests.sim.invariants import Broken
from tests.sim.process import Process
from tests.sim.scenario import Scenario

#: The right wall time at the start. Clocks that are days behind still show a positive time.
_BEGAN_S = 5_000_000
_MOMENT_INTERVAL_S = 0.25


class RestoresAreOfTheirMoment:
    """A restore to a moment has every slot that was answered by then and none that was proposed later, or is refused.

    It is not refused as ambiguous if the slots before and after the moment have the right time, unless ensemble
    time has stood still between them, or the archive has a gap there.
    """


class RetentionIsADuration:
    """No manifest is deleted in a run that is shorter than ``archive_retention_s``."""


class WrongClocksStack(ArchivedStack):
    """One run, which neither ends nor is taken over."""

    def __init__(self, scenario: Scenario, *, full_trace: bool = False) -> None:
        super().__init__(scenario, full_trace=full_trace)
        self._end_at_s, self._has_rival = None, False
        self.objects.keeps_manifests = True  # Every moment is to be restored.
        #: The right time at which each wall time was read from a clock.
        self._right_ns: dict[int, int] = {}
        #: Moments of the storm: the right time, and the slot below which the leader had executed all.
        self._moments: list[tuple[int, int]] = []
        for host in self.world.hosts.values():
            host.clock.step_wall(_BEGAN_S)
            host.clock.wall = partial(self._read, host.clock.wall)
        self.scheduler.after(_MOMENT_INTERVAL_S, self._note_moment)

    def _right_now_ns(self) -> int:
        return _BEGAN_S * 10**9 + self.scheduler.now_ns

    def _read(self, wall: Callable[[], float]) -> float:
        self._right_ns[int((shown_s := wall()) * 1e9)] = self._right_now_ns()
        return shown_s

    def _note_moment(self) -> None:
        applied = (each.replica.progress.applied_slot for each in self.leaders)
        self._moments.append((self._right_now_ns(), max(applied, default=0)))
        if self.scheduler.now_s < self.scenario.faults.storm_s:
            self.scheduler.after(_MOMENT_INTERVAL_S, self._note_moment)

    def check_archive(self) -> None:
        super().check_archive()
        Process.current = self._rival
        self._chain.prune(self.objects.chain[-1], self.scenario.config.archive_retention_s)
        if key_of(1) not in self.objects.content:
            raise Broken(RetentionIsADuration(), f"manifest 1 is deleted after {self.scheduler.now_s:.0f} s")
        decided = sorted(self.watch.slots.decided.items())
        stamps = [each for slot, value in decided for each in readings_in(Segment("", slot, (value,)))]
        for at_ns, applied_slot in self._moments:
            later = [index for index, each in enumerate(stamps) if self._right_ns[each.wall_ns] > at_ns]
            if later and later[0]:
                self._check_moment(at_ns, applied_slot, stamps[later[0] - 1], stamps[later[0]])

    def _check_moment(self, at_ns: int, applied_slot: int, before: ClockReading, after: ClockReading) -> None:
        """``before`` and ``after`` are the stamps of the two batches around the moment."""
        checker, counts = RestoresAreOfTheirMoment(), self.watch.counts
        try:
            state = state_at(self._chain, at_ns)
        except ConfigurationError as error:
            counts["refused restores"] += 1
            is_right = all(abs(self._right_ns[each.wall_ns] - each.wall_ns) < SKEW_NS for each in (before, after))
            uncounted_ns = after.wall_ns - before.wall_ns - (after.time_ns or 0) + (before.time_ns or 0)
            gaps = ((last, manifest) for last, manifest in pairwise(self.objects.chain) if manifest.follows_gap)
            is_lost = any(
                last.next_slot <= after.next_slot and before.next_slot < manifest.next_slot for last, manifest in gaps
            )
            if is_right and not is_lost and abs(uncounted_ns) < SKEW_NS / 2 and "ambiguous" in str(error):
                raise Broken(checker, f"the slots around the moment have the right time, but: {error}") from None
        else:
            counts["restores"] += 1
            # The cut may have added a slot of its own, with the digests of the last replies.
            is_added = state.values and state.values[-1] != self.watch.slots.decided.get(state.next_slot - 1)
            next_slot = state.next_slot - bool(is_added)
            if not min(applied_slot, before.next_slot + 1) <= next_slot <= after.next_slot:
                raise Broken(checker, f"the state at {at_ns} has {next_slot} slots, between {before} and {after}")
