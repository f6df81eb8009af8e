"""Map wall times to the parts of an archive's log, for point-in-time recovery. Nothing here does I/O.

Wall time does not order the log, because clocks get set. So the log is divided into **spans**. Within a
span the wall clock has kept step with **ensemble time**, the replicated monotonic clock. A jump of the wall clock
(``protocol.clocks``) starts the next span, and so does a **stop**: a period in which the ensemble did not run. A clock
that is a day ahead for 2 s gives three spans::

    Mon 09:00:00 to 12:00:00      Tue 12:00:00 to 12:00:02      Mon 12:00:02 to now

Monday 13:00 is in one span, and can be restored. Monday 12:00:01 is in none, and Tuesday 12:00:01 will be in two.
Both are refused.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import copy
from itertools import accumulate, islice
from typing import NamedTuple

import msgspec

from concoord_ray.protocol.clocks import SKEW_NS
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.protocol.log_segments import Segment

#: A clock that has jumped away and back within this time was wrong meanwhile. A setting that lasts longer counts as
#: valid, so that a leader whose clock is off by seconds does not make days impossible to restore.
_MISTAKE_NS = 3600 * 10**9
_MILLISECOND_NS = 10**6


class Span(msgspec.Struct):
    """A span of the log in which the wall clock has not jumped, and the ensemble has not stopped."""

    #: The manifest in which the span begins, and its first slot.
    first_manifest: int = msgspec.field(name="first_link")  # The former name stays in saved manifests.
    first_slot: int
    #: Its first and last wall time.
    begin_ns: int
    end_ns: int
    #: Wall time minus ensemble time, at the last reading. None if that reading had no ensemble time.
    offset_ns: int | None
    #: The jump with which the span begins. It is 0 after a stop, because no monotonic clock has measured the stop.
    jump_ns: int = 0

    def is_same(self, other: Span) -> bool:
        """Return whether both are the same span, which a later manifest may have extended."""
        start = self.first_manifest, self.first_slot, self.begin_ns
        return start == (other.first_manifest, other.first_slot, other.begin_ns)


class ClockReading(NamedTuple):
    """The clocks at a moment at which ``next_slot`` was the next slot. ``time_ns`` is ensemble time, if it is known."""

    next_slot: int
    wall_ns: int
    time_ns: int | None = None


def readings_in(segment: Segment) -> list[ClockReading]:
    """Return the stamps of the slots that have them."""
    batches = enumerate(map(decode_outline, segment.values), segment.first_slot)
    return [ClockReading(slot, batch.wall_ns, batch.stamp_ns) for slot, batch in batches if batch.wall_ns]


def continued(
    before: Sequence[Span], manifest: int, readings: Iterable[ClockReading], *, may_have_stopped: bool = False
) -> tuple[Span, ...]:
    """Return the last span of ``before``, extended by these clock readings, and the new spans that they start.

    Each manifest (archive object) stores this result, so that a recovery finds the spans without reading the log.
    ``manifest`` is its number. A reading has a slot with its wall time and ensemble time. With ``may_have_stopped``,
    wall time that has run ahead of ensemble time is attributed to a stop, and not to a jump.
    """
    spans = [copy(span) for span in before[-1:]]
    for slot, wall_ns, time_ns in readings:
        offset_ns = None if time_ns is None else wall_ns - time_ns  # Constant while the wall clock keeps step.
        new = Span(first_manifest=manifest, first_slot=slot, begin_ns=wall_ns, end_ns=wall_ns, offset_ns=offset_ns)
        if not spans or offset_ns is None:  # Without ensemble time, the reading cannot be linked to the last span.
            spans.append(new)
            continue
        last = spans[-1]
        jump_ns = wall_ns - last.end_ns if last.offset_ns is None else offset_ns - last.offset_ns
        if abs(jump_ns) <= SKEW_NS:  # Within the tolerance for clock skew, so the span continues.
            last.end_ns = max(last.end_ns, wall_ns)
            last.offset_ns = offset_ns
            continue
        if last.offset_ns is not None:  # Without ensemble time, a jump is indistinguishable from elapsed time.
            last.end_ns, new.begin_ns = _edges_of_jump(last.end_ns, wall_ns, jump_ns)
            is_stop = may_have_stopped and jump_ns > 0
            new.jump_ns = 0 if is_stop else jump_ns
        spans.append(new)
    return tuple(spans)


def _edges_of_jump(before_ns: int, after_ns: int, jump_ns: int) -> tuple[int, int]:
    """Return the end of the span before a jump, and the beginning of the next span, from the readings around the jump.

    The jump was at an unknown moment between the readings. The state was constant then, so both spans get that period.
    """
    end_ns = after_ns - jump_ns  # The second reading, as the clock before the jump would have shown it.
    begin_ns = before_ns + jump_ns  # The first reading, as the clock after the jump would have shown it.
    # If wall time has not gone back, ensemble time may have leapt instead, as it does on a leader that still replays
    # its log. Then neither span may reach beyond the other's reading.
    if after_ns >= before_ns - SKEW_NS:
        end_ns = min(end_ns, after_ns)
        begin_ns = max(begin_ns, before_ns)
    return max(end_ns, before_ns), min(begin_ns, after_ns)  # Each span includes at least its own reading.


class Timeline:
    """The spans of an archive, in the order of the log."""

    def __init__(self, spans: Sequence[Span]) -> None:
        self.spans = spans
        #: The indexes of the spans whose clock is not known to have been wrong.
        self._trusted = set(range(len(spans))) - _mistakes(spans)

    def spans_containing(self, wall_ns: int) -> list[int]:
        """Return the indexes of the spans that contain a wall time. With several, its state may be ambiguous.

        The time of a stop, and all time after the archive's end, belongs to the span before it. The result is empty
        if only a wrong clock has shown the time, or if a jump has skipped it.
        """
        spans = self.spans
        showing = [index for index, span in enumerate(spans) if span.begin_ns <= wall_ns <= span.end_ns]
        if showing:  # ``_trusted`` are the spans whose clock is not known to have been wrong.
            return [] if self._trusted.isdisjoint(showing) else showing
        # No span contains the time. The last span that ends before it applies only if a stop or the end follows.
        ends = [(spans[index].end_ns, index) for index in self._trusted if spans[index].end_ns < wall_ns]
        if not ends:
            return []
        _, index = max(ends)
        if index == len(spans) - 1:
            return [index]
        restart = spans[index + 1]
        # If a later clock went back to before the restart, the ensemble may really have restarted before ``wall_ns``.
        is_sure = all(spans[later].begin_ns >= restart.begin_ns for later in self._trusted if later > index)
        is_during_stop = not restart.jump_ns and wall_ns < restart.begin_ns  # A span after a stop has no jump.
        return [index] if is_during_stop and is_sure else []

    def nearest(self, wall_ns: int) -> list[int]:
        """Return the nearest whole milliseconds before and after an ambiguous time that are not ambiguous, if any."""
        edges = {edge // _MILLISECOND_NS for span in self.spans for edge in (span.begin_ns, span.end_ns)}
        candidates = sorted((edge + step) * _MILLISECOND_NS for edge in edges for step in (-1, 1))
        earlier = (at_ns for at_ns in reversed(candidates) if at_ns < wall_ns and self._is_clear(at_ns))
        later = (at_ns for at_ns in candidates if at_ns > wall_ns and self._is_clear(at_ns))
        return [*islice(earlier, 1), *islice(later, 1)]

    def _is_clear(self, wall_ns: int) -> bool:
        return len(self.spans_containing(wall_ns)) == 1


def _mistakes(spans: Sequence[Span]) -> set[int]:
    """Return the indexes of the spans in which the clock was wrong: it jumped away, and soon jumped back.

    A wall time that only such spans contain must not be restored, since the state there is from another moment.
    """
    # How far each span's clock was set away from that of the first span.
    settings = list(accumulate(span.jump_ns for span in spans))
    mistakes: set[int] = set()
    last_right = None  # The latest span so far whose clock had the final setting, which is taken to be right.
    for index, setting_ns in enumerate(settings):
        if abs(setting_ns - settings[-1]) <= SKEW_NS:
            if last_right is not None and spans[index].begin_ns - spans[last_right].end_ns < _MISTAKE_NS:
                mistakes.update(range(last_right + 1, index))
            last_right = index
    return mistakes
