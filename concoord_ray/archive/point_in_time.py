"""Find the state that an archive has for a wall time (Rule A9). ``timeline`` has the rules; this does the I/O."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from concoord_ray.archive.chain import Chain, time_text
from concoord_ray.archive.manifest import NO_STATE, Manifest, ManifestKind
from concoord_ray.archive.timeline import Stretch, Timeline, readings_in
from concoord_ray.errors import ConfigurationError, StorageCorrupt
from concoord_ray.protocol.clocks import jump_text
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.protocol.saved_state import SavedState

_OnProgress = Callable[[str, int, int], None]


class _Cut(NamedTuple):
    """A state in the archive: that of ``manifest``, plus the slots below ``next_slot`` in the next one's log."""

    manifest: Manifest
    segments: list[Segment]
    next_slot: int


def state_at(chain: Chain, wall_ns: int, progress: _OnProgress = lambda *_: None) -> SavedState:
    """Download the state as it was when the leader's clock showed ``wall_ns``.

    Raises ConfigurationError if the archive does not have that time, or a jump of the clock has made it ambiguous.
    Raises StorageCorrupt as ``Chain.state`` does.
    """
    manifest, segments, next_slot = _Search(chain, wall_ns).result()
    return chain.state(manifest, progress).extended(segments, str(chain)).below(next_slot)


class _Search:
    """One search for a wall time."""

    def __init__(self, chain: Chain, wall_ns: int) -> None:
        self._chain = chain
        self._wall_ns = wall_ns
        self._first = chain.first_number()
        self._last = chain.last_number()
        self._timeline = Timeline(self._stretches())

    def result(self) -> _Cut:
        timeline = self._timeline
        if all(self._wall_ns < each.begin_ns for each in timeline.stretches):
            raise self._too_early()
        cuts = map(self._cut, timeline.stretches_with(self._wall_ns))
        if (cut := next(cuts, None)) is None:
            raise self._ambiguous("was wrong at that time, or has skipped it")
        state = cut.manifest.owner.ensemble, cut.next_slot
        if any((each.manifest.owner.ensemble, each.next_slot) != state for each in cuts):
            raise self._ambiguous("has shown that time more than once")
        return cut

    def _stretches(self) -> list[Stretch]:
        """Collect the stretches from the last manifest backwards. That takes one request for each stretch."""
        found: list[Stretch] = []
        number = self._last
        while number >= self._first:
            manifest = self._find(number)
            if manifest is None:  # A restore that needs this manifest will name it.
                number -= 1
            elif not manifest.stretches:  # The archive has no times up to here.
                break
            else:
                known = found[0] if found else None
                found[:0] = [each for each in manifest.stretches if known is None or not each.is_same(known)]
                number = min(number - 1, found[0].first_manifest)
        return found

    def _cut(self, index: int) -> _Cut:
        """Return the state at the wall time, within the stretch that has this index."""
        chain = self._chain
        wall_ns = self._wall_ns
        stretch, *later = self._timeline.stretches[index : index + 2]
        low = max(self._first, stretch.first_manifest)
        high = later[0].first_manifest - 1 if later else self._last
        manifest = chain.search(low, high, self._is_early)
        if manifest is None and low > self._first:
            manifest = chain.read(low - 1)
        following = None
        while manifest is not None and manifest.number < self._last:
            following = chain.read(manifest.number + 1)
            if following.number > high or not self._is_early(following):
                break
            manifest, following = following, None  # The search has passed over a missing manifest.
        if manifest is None or manifest.first_manifest < self._first or manifest.next_slot == NO_STATE:
            raise self._too_early()
        if following is not None and following.follows_gap:
            raise ConfigurationError(
                f"at={time_text(wall_ns)}: {chain} has a gap from {time_text(manifest.as_of_ns)} to "
                f"{time_text(following.as_of_ns)}, when the log could not be uploaded. Choose a time outside of it."
            )
        segments = [] if following is None else following.segments(str(chain))
        ends = [segments[-1].next_slot if segments else manifest.next_slot]
        ends += (each.first_slot for each in later if segments and each.first_manifest == manifest.number + 1)
        for segment in segments:
            ends += (slot for slot, at_ns, _ in readings_in(segment) if slot >= stretch.first_slot and at_ns > wall_ns)
        # The copies of the last slots before the cut follow a moment later (Rule R28), perhaps in the next manifest.
        after = self._find(manifest.number + 2) if segments and manifest.number + 2 <= self._last else None
        if after is not None and after.kind is not ManifestKind.CLAIM and not after.follows_gap:
            segments += after.segments(str(chain))
        return _Cut(manifest, segments, min(ends))

    def _is_early(self, manifest: Manifest) -> bool:
        """Return whether a manifest ends no later than the wall time, by the clock of the stretch in which it ends."""
        return not manifest.stretches or manifest.stretches[-1].end_ns <= self._wall_ns

    def _find(self, number: int) -> Manifest | None:
        with suppress(StorageCorrupt):
            return self._chain.find(number)
        return None

    def _too_early(self) -> ConfigurationError:
        last = self._chain.last()
        has = "is empty" if last is None else f"begins at {time_text(self._chain.oldest(last).as_of_ns)}"
        return ConfigurationError(f"at={time_text(self._wall_ns)}: {self._chain} {has}.")

    def _ambiguous(self, what: str) -> ConfigurationError:
        text = f"at={time_text(self._wall_ns)} is ambiguous in {self._chain}: the leader's clock {what}."
        text += " Nothing was changed."
        if jumps := [each for each in self._timeline.stretches if each.jump_ns][-2:]:
            named = ", and ".join(f"{jump_text(each.jump_ns)} to {time_text(each.begin_ns)}" for each in jumps)
            text += f" The clock last jumped {named}."
        choices = " or ".join(f"at={time_text(each)}" for each in self._timeline.nearest(self._wall_ns))
        advice = f"The nearest that can be restored is {choices}." if choices else "Choose another time."
        return ConfigurationError(f"{text} {advice}")
