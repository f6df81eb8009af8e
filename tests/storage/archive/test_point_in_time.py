"""Restores to a moment after the leader's clock has jumped."""

from __future__ import annotations

import re
import time
from datetime import datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.commands import encode_message
from concoord_ray.protocol.log_segments import Segment
from concoord_ray.storage.archive.bucket import Bucket
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import ManifestKind, RunInfo
from concoord_ray.storage.archive.point_in_time import state_at
from concoord_ray.storage.archive.timeline import ClockReading, readings_in

RUN = RunInfo("run", "e", 0, "e", 1, "3.11")
DAY_S = 86_400
BEGAN_S = 1_800_000_000


def wall_ns(second: float) -> int:
    return BEGAN_S * 10**9 + round(second * 1e9)


class Story:
    """Writes an archive. A slot is stamped in the middle of each busy second, and a manifest follows every three."""

    def __init__(self, chain: Chain, monkeypatch: pytest.MonkeyPatch) -> None:
        self._chain, self._monkeypatch = chain, monkeypatch
        #: The right time, and ensemble time.
        self._right_s = self._time_s = 0
        self._values: list[bytes] = []
        self._claim(0)

    def run(self, seconds: int, ahead_s: float = 0.0, *, is_idle: bool = False) -> Story:
        for _ in range(seconds):
            if not is_idle:
                batch = Batch(round((self._time_s + 0.5) * 1e9), wall_ns(self._right_s + 0.5 + ahead_s), ())
                self._values.append(encode_message(batch))
            self._right_s, self._time_s = self._right_s + 1, self._time_s + 1
            if self._time_s % 3 == 0:
                self._write(wall_ns(self._right_s + ahead_s))
        return self

    def stop(self, seconds: int, ahead_s: float = 0.0) -> Story:
        """Start a new run after ``seconds``, with a clock that is ``ahead_s`` ahead."""
        assert not self._values
        self._right_s += seconds
        self._claim(self._right_s + ahead_s)
        return self

    def stamp_while_replaying(self) -> Story:
        """Add a slot from a leader whose ensemble time is still that of the log's beginning."""
        self._values.append(encode_message(Batch(0, wall_ns(self._right_s), ())))
        return self

    def slots_at(self, second: float) -> int:
        return state_at(self._chain, wall_ns(second)).next_slot

    def refusal_at(self, second: float) -> str:
        with pytest.raises(ConfigurationError, match="is ambiguous") as caught:
            self.slots_at(second)
        return str(caught.value)

    def _claim(self, second: float) -> None:
        with self._monkeypatch.context() as patch:
            patch.setattr(time, "time_ns", lambda: wall_ns(second))
            assert self._chain.claim(RUN, self._chain.last())

    def _write(self, now_ns: int) -> None:
        last = self._chain.end().manifest
        segment, self._values = Segment("e", last.next_slot, tuple(self._values)), []
        manifest = replace(last.following(ManifestKind.LOG, RUN, now_ns), next_slot=segment.next_slot)
        readings = [*readings_in(segment), ClockReading(segment.next_slot, now_ns, self._time_s * 10**9)]
        manifest = manifest.with_readings(readings)
        self._chain.append(manifest, last, segment if segment.values else None)


@pytest.fixture
def story(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Story:
    monkeypatch.setattr(Bucket, "_sync", lambda *_: None)
    return Story(Chain(f"file://{tmp_path}", "default"), monkeypatch)


@pytest.mark.parametrize("ahead_s", [DAY_S, 4, -4, -DAY_S])
@pytest.mark.parametrize("wrong_s", [1, 7])
def test_a_restore_is_right_or_refused_and_only_near_the_wrong_clock(story: Story, ahead_s: int, wrong_s: int) -> None:
    story.run(7).run(wrong_s, ahead_s).run(17 - wrong_s)
    for second in range(1, 25):
        try:
            assert story.slots_at(second) == second
        except ConfigurationError:
            assert any(7 <= each <= 7 + wrong_s for each in (second, second - ahead_s))
    assert story.slots_at(2 * DAY_S) == 24


def test_a_time_that_was_shown_twice_is_refused_with_times_that_work(story: Story) -> None:
    story.run(12).run(12, -5)
    refusal = story.refusal_at(9)
    assert "more than once" in refusal
    assert "back by 5.0 s" in refusal
    advised = [datetime.fromisoformat(each) for each in re.findall(r"at=(\S+\+00:00)", refusal)[1:]]
    assert [story.slots_at(each.timestamp() - BEGAN_S) for each in advised] in ([6, 18], [7, 17], [7, 18], [6, 17])


def test_a_time_that_a_corrected_clock_has_skipped_is_refused(story: Story) -> None:
    story.run(6).run(6, 100)
    assert "skipped" in story.refusal_at(50)
    assert (story.slots_at(3), story.slots_at(109)) == (3, 9)


def test_the_present_is_refused_while_the_clock_is_still_behind(story: Story) -> None:
    story.run(6).run(6, -DAY_S)
    story.refusal_at(9)
    assert story.slots_at(3) == 3


def test_small_differences_between_leaders_make_no_time_ambiguous(story: Story) -> None:
    for ahead_s in (0.0, 0.4, -0.4, 0.005, -0.3, 0.0):
        story.run(2, ahead_s)
    assert [story.slots_at(second) for second in range(13)] == list(range(13))


def test_a_jump_while_nothing_happens_leaves_the_times_around_it(story: Story) -> None:
    story.run(3).run(3, is_idle=True).run(6, DAY_S, is_idle=True).run(3, is_idle=True).run(3)
    assert [story.slots_at(second) for second in (2, 5, 13, 16)] == [2, 3, 3, 4]


def test_a_stamp_with_an_old_ensemble_time_makes_no_other_time_ambiguous(story: Story) -> None:
    story.run(9).stamp_while_replaying().run(9)
    assert [story.slots_at(second) for second in (2, 8, 10, 17)] == [2, 8, 11, 18]


def test_the_time_of_a_stop_has_the_state_before_it(story: Story) -> None:
    story.run(6).stop(100).run(3).run(3, DAY_S).run(3).stop(100).stop(10).run(3)
    assert [story.slots_at(second) for second in (3, 50, 108, 114, 160, 220, 227)] == [3, 6, 8, 14, 15, 15, 17]


@pytest.mark.parametrize("ahead_s", [DAY_S, -DAY_S])
def test_a_start_with_a_wrong_clock_is_not_taken_for_a_long_stop(story: Story, ahead_s: int) -> None:
    story.run(6).stop(10, ahead_s).run(6, ahead_s).run(6)
    story.refusal_at(19)
    assert (story.slots_at(3), story.slots_at(25)) == (3, 15)
