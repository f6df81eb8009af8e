"""Map wall times to the parts of an archive's log. Nothing here does I/O.

Wall time does not order the log, because clocks get set. So the log is divided into **stretches**. Within a stretch the
wall clock has kept step with ensemble time. A jump of the clock (``protocol.clocks``) begins the next stretch, and so
does a stop of the ensemble. A clock that is a day ahead for 2 s gives three stretches::

    Mon 09:00:00 to 12:00:00      Tue 12:00:00 to 12:00:02      Mon 12:00:02 to now

Monday 13:00 is in one stretch, and can be restored. Monday 12:00:01 is in none, and Tuesday 12:00:01 will be in two.
Both are refused.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import copy
from itertools import accumulate
from typing import NamedTuple

import msgspec

from concoord_ray.protocol.clocks import SKEW_NS
from concoord_ray.protocol.decoding import decode_outline
from concoord_ray.protocol.log_segments import Segment

#: A clock that has jumped away and back within this time was wrong meanwhile. One that stays for longer counts as a
#: clock in its own right, so that a leader whose clock is off by seconds does not make days impossible to restore.
_MISTAKE_NS = 3600 * 10**9
_MILLISECOND_NS = 10**6


class Stretch(msgspec.Struct):
    """A part of the log in which wall time has neither jumped nor gone on without the ensemble."""

    #: The manifest in which the stretch begins, and its first slot.
    first_manifest: int = msgspec.field(name="first_link")
    first_slot: int
    #: Its first and last wall time.
    begin_ns: int
    end_ns: int
    #: Wall time minus ensemble time, at the last reading. None if that reading had no ensemble time.
    offset_ns: int | None
    #: The jump with which the stretch begins. It is 0 after a stop, because no monotonic clock has measured the stop.
    jump_ns: int = 0

    def is_same(self, other: Stretch) -> bool:
        """Return whether both are the same stretch, which a later manifest may have prolonged."""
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
    before: Sequence[Stretch], manifest: int, readings: Iterable[ClockReading], *, may_have_stopped: bool = False
) -> tuple[Stretch, ...]:
    """Return the last stretch of ``before`` as these readings prolong it, and the stretches that they begin.

    ``manifest`` is the number of the manifest that has the readings. With ``may_have_stopped``, wall time that has run
    ahead of ensemble time is put down to a stop, and not to a jump.
    """
    found = [copy(each) for each in before[-1:]]
    for slot, wall_ns, time_ns in readings:
        offset_ns = None if time_ns is None else wall_ns - time_ns
        if not found or offset_ns is None:
            found.append(Stretch(manifest, slot, wall_ns, wall_ns, offset_ns))
            continue
        last = found[-1]
        jump_ns = wall_ns - last.end_ns if last.offset_ns is None else offset_ns - last.offset_ns
        if -SKEW_NS <= jump_ns <= SKEW_NS:
            last.end_ns = max(last.end_ns, wall_ns)
            last.offset_ns = offset_ns
        elif last.offset_ns is None:
            found.append(Stretch(manifest, slot, wall_ns, wall_ns, offset_ns))
        else:
            # The jump was at some moment since the last reading. No slot is from that period, so both stretches get it.
            begin_ns = last.end_ns + jump_ns
            end_ns = wall_ns - jump_ns
            # If wall time has not gone back, ensemble time may have leapt instead, as it does on a leader that still
            # replays its log. Then neither stretch may reach beyond the other's reading.
            if wall_ns >= last.end_ns - SKEW_NS:
                begin_ns = max(begin_ns, last.end_ns)
                end_ns = min(end_ns, wall_ns)
            begin_ns = min(begin_ns, wall_ns)
            last.end_ns = max(end_ns, last.end_ns)
            is_stop = may_have_stopped and jump_ns > 0
            found.append(Stretch(manifest, slot, begin_ns, wall_ns, offset_ns, 0 if is_stop else jump_ns))
    return tuple(found)


class Timeline:
    """The stretches of an archive, in the order of the log."""

    def __init__(self, stretches: Sequence[Stretch]) -> None:
        self.stretches = stretches
        #: The indexes of the stretches whose clock is not known to have been wrong.
        self._trusted = set(range(len(stretches))) - _mistakes(stretches)

    def stretches_with(self, wall_ns: int) -> list[int]:
        """Return the indexes of the stretches that have a wall time. It is ambiguous unless they agree on the state.

        The time of a stop, and all time after the archive's end, belongs to the stretch before it. The result is empty
        if only a wrong clock has shown the time, or if a jump has skipped it.
        """
        stretches = self.stretches
        if showing := [index for index, each in enumerate(stretches) if each.begin_ns <= wall_ns <= each.end_ns]:
            return [] if self._trusted.isdisjoint(showing) else showing
        ends = [(stretches[index].end_ns, index) for index in self._trusted if stretches[index].end_ns < wall_ns]
        if not ends:
            return []
        _, index = max(ends)
        if index == len(stretches) - 1:
            return [index]
        restart = stretches[index + 1]
        # If a later clock went back to before the restart, the ensemble may really have restarted before ``wall_ns``.
        is_sure = all(stretches[each].begin_ns >= restart.begin_ns for each in self._trusted if each > index)
        return [index] if not restart.jump_ns and wall_ns < restart.begin_ns and is_sure else []

    def nearest(self, wall_ns: int) -> list[int]:
        """Return the nearest whole milliseconds before and after an ambiguous time that are not ambiguous, if any."""
        edges = {edge // _MILLISECOND_NS for each in self.stretches for edge in (each.begin_ns, each.end_ns)}
        times = sorted((edge + step) * _MILLISECOND_NS for edge in edges for step in (-1, 1))
        sides = [each for each in reversed(times) if each < wall_ns], [each for each in times if each > wall_ns]
        nearest = [next((each for each in side if len(self.stretches_with(each)) == 1), None) for side in sides]
        return [each for each in nearest if each is not None]


def _mistakes(stretches: Sequence[Stretch]) -> set[int]:
    """Return the indexes of the short runs of stretches in which the clock had left the setting that it has now."""
    settings = list(accumulate(each.jump_ns for each in stretches))
    found: set[int] = set()
    last_right = None
    for index, setting_ns in enumerate(settings):
        if abs(setting_ns - settings[-1]) <= SKEW_NS:
            if last_right is not None and stretches[index].begin_ns - stretches[last_right].end_ns < _MISTAKE_NS:
                found.update(range(last_right + 1, index))
            last_right = index
    return found
