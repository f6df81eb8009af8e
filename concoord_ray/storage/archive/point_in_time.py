"""Point-in-time recovery: find the state that an archive has for a wall time. ``timeline`` has the pure logic.

An archive is a chain of numbered **manifests**, each with a part of the log. Clocks get set, so the log is divided into
**spans** without a clock jump or a stop. A time is refused unless the log has exactly one state for it
(Rule A9). A **cut** identifies a state by a manifest, further log segments, and the slot at which to stop replaying
them. A ``_Search`` looks for one wall time, in the manifests from ``_first`` to ``_last``.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from concoord_ray.errors import ConfigurationError, StorageCorrupt
from concoord_ray.protocol.clocks import jump_text
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.protocol.saved_state import SavedState
from concoord_ray.storage.archive.chain import Chain, time_text
from concoord_ray.storage.archive.manifest import NO_STATE, Manifest, ManifestKind
from concoord_ray.storage.archive.timeline import Span, Timeline, readings_in

_OnProgress = Callable[[str, int, int], None]


class _Cut(NamedTuple):
    """A state in the archive: that of ``manifest``, plus the slots below ``next_slot`` in the next manifest's log."""

    manifest: Manifest
    segments: list[Segment]
    next_slot: int

    def is_same_state(self, other: _Cut) -> bool:
        """Return whether both cuts end at the same slot of the same ensemble."""
        return (self.manifest.owner.ensemble, self.next_slot) == (other.manifest.owner.ensemble, other.next_slot)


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
        self._timeline = Timeline(self._collect_spans())

    def result(self) -> _Cut:
        """Return the one state that the archive has for the time. Raises ConfigurationError."""
        if all(self._wall_ns < span.begin_ns for span in self._timeline.spans):
            raise self._too_early_error()
        indices = self._timeline.spans_containing(self._wall_ns)
        if not indices:
            raise self._ambiguous_error("was wrong at that time, or has skipped it")
        cut = self._cut(indices[0])
        if not all(self._cut(index).is_same_state(cut) for index in indices[1:]):
            raise self._ambiguous_error("has shown that time more than once")
        return cut

    def _collect_spans(self) -> list[Span]:
        """Return all spans, oldest first. Walk back from the last manifest to each span's start: one read per span."""
        spans: list[Span] = []
        number = self._last
        while number >= self._first:
            manifest = self._find(number)
            if manifest is None:  # Missing or damaged: skip it. A restore that needs it will report that.
                number -= 1
            elif not manifest.stretches:  # No clock readings were recorded up to this manifest.
                break
            else:
                # A manifest lists every span that it overlaps, so its last span may have been collected already.
                known = spans[0] if spans else None
                spans[:0] = [span for span in manifest.stretches if known is None or not span.is_same(known)]
                number = min(number - 1, spans[0].first_manifest)
        return spans

    def _cut(self, index: int) -> _Cut:
        """Return the state at the wall time, within the span that has this index. Raises if that is in a log gap."""
        span, *later = self._timeline.spans[index : index + 2]
        next_span = later[0] if later else None
        manifest, following = self._manifests_around(span, next_span)
        if following is None:
            return _Cut(manifest, [], manifest.next_slot)
        if following.follows_gap:
            raise ConfigurationError(
                f"at={time_text(self._wall_ns)}: {self._chain} has a gap from {time_text(manifest.as_of_ns)} to "
                f"{time_text(following.as_of_ns)}, when the log could not be uploaded. Choose a time outside of it."
            )
        segments = following.segments(str(self._chain))
        if not segments:
            return _Cut(manifest, [], manifest.next_slot)

        # Replay stops at the end of ``segments``, at the end of the span, or at its first slot after the wall time.
        ends = [segments[-1].next_slot]
        if next_span is not None and next_span.first_manifest == following.number:
            ends.append(next_span.first_slot)
        readings = [reading for segment in segments for reading in readings_in(segment)]  # Slots with their wall times.
        ends += [slot for slot, at_ns, _ in readings if slot >= span.first_slot and at_ns > self._wall_ns]
        # Also include the next manifest's log: the leader's digests, by which the replay of the last slots is verified,
        # are logged a moment after those slots (Rule R25).
        return _Cut(manifest, segments + self._log_after(following), min(ends))

    def _manifests_around(self, span: Span, next_span: Span | None) -> tuple[Manifest, Manifest | None]:
        """Find by bisection the span's last manifest that ends by the wall time. Return it and the next, if any.

        If the span has no such manifest, return the manifest before the span and the one after that. The state at the
        wall time is the first result's, plus a part of the second's log. Raises if the archive begins too late.
        """
        chain = self._chain
        low = max(self._first, span.first_manifest)
        high = self._last if next_span is None else next_span.first_manifest - 1
        manifest = chain.search(low, high, self._ends_by_wall_time)
        if manifest is None and low > self._first:
            manifest = chain.read(low - 1)
        following = None
        while manifest is not None and manifest.number < self._last:
            candidate = chain.read(manifest.number + 1)
            if candidate.number > high or not self._ends_by_wall_time(candidate):
                following = candidate
                break
            manifest = candidate  # Bisection stops too early near unreadable manifests, so scan forward.
        # Retention may have deleted what a restore of the manifest needs, or it may precede the first snapshot.
        if manifest is None or manifest.first_manifest < self._first or manifest.next_slot == NO_STATE:
            raise self._too_early_error()
        return manifest, following

    def _log_after(self, manifest: Manifest) -> list[Segment]:
        """Return the log in the next manifest, if that can be read and continues the log of ``manifest``."""
        after = self._find(manifest.number + 1) if manifest.number < self._last else None
        if after is None or after.kind is ManifestKind.CLAIM or after.follows_gap:
            return []
        return after.segments(str(self._chain))

    def _ends_by_wall_time(self, manifest: Manifest) -> bool:
        """Return whether a manifest ends no later than the wall time, by the clock of the span in which it ends."""
        return not manifest.stretches or manifest.stretches[-1].end_ns <= self._wall_ns

    def _find(self, number: int) -> Manifest | None:
        with suppress(StorageCorrupt):
            return self._chain.find(number)
        return None

    def _too_early_error(self) -> ConfigurationError:
        last = self._chain.last()
        extent = "is empty" if last is None else f"begins at {time_text(self._chain.oldest(last).as_of_ns)}"
        return ConfigurationError(f"at={time_text(self._wall_ns)}: {self._chain} {extent}.")

    def _ambiguous_error(self, finding: str) -> ConfigurationError:
        text = f"at={time_text(self._wall_ns)} is ambiguous in {self._chain}: the leader's clock {finding}."
        text += " Nothing was changed."
        if jumps := [span for span in self._timeline.spans if span.jump_ns][-2:]:
            named = ", and ".join(f"{jump_text(span.jump_ns)} to {time_text(span.begin_ns)}" for span in jumps)
            text += f" The clock last jumped {named}."
        choices = " or ".join(f"at={time_text(wall_ns)}" for wall_ns in self._timeline.nearest(self._wall_ns))
        advice = f"The nearest that can be restored is {choices}." if choices else "Choose another time."
        return ConfigurationError(f"{text} {advice}")
