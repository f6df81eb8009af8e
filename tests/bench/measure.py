"""Interleaved measuring: what is compared runs in turn, round by round, so that the machine's moods hit all alike."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec


@dataclass(slots=True)
class Samples:
    """Seconds for each call, by round."""

    rounds: list[list[float]] = field(default_factory=list)

    @property
    def sorted_s(self) -> list[float]:
        """The times of all rounds, the shortest first."""
        return sorted(time_s for one in self.rounds for time_s in one)

    def quantile(self, share: float) -> float:
        """Return the time within which this share of all calls ended."""
        times = self.sorted_s
        return times[min(len(times) - 1, int(share * len(times)))]

    def ratio_to(self, other: Samples) -> tuple[float, float, float]:
        """Return the (lowest, median, highest) ratio of the rounds' medians."""
        medians = [[statistics.median(one) for one in samples.rounds] for samples in (self, other)]
        ratios = sorted(mine / its for mine, its in zip(*medians, strict=True))
        return ratios[0], statistics.median(ratios), ratios[-1]


class Row(msgspec.Struct, kw_only=True):
    """One line of the table: a measure, next to its counterpart from the same run."""

    measure: str
    counterpart: str
    p50_us: float
    p99_us: float
    per_s: float
    #: The measure's median time divided by the counterpart's, or for throughputs the same of calls a second.
    ratio: float
    #: The lowest and highest of the rounds.
    ratio_from: float
    ratio_to: float
    #: What the ratio should be: at most this, or at least, for throughputs. 0 if there is no target.
    target: float = 0.0
    is_throughput: bool = False

    @classmethod
    def of_count(cls, measure: str, count: float, target: int = 0) -> Row:
        """Return a row that has a count in place of the ratio, and neither times nor a counterpart."""
        ratios: dict[str, Any] = dict.fromkeys(("ratio", "ratio_from", "ratio_to"), count)
        return cls(measure=measure, counterpart="", p50_us=0, p99_us=0, per_s=0, target=target, **ratios)

    @property
    def is_met(self) -> bool:
        """Whether the ratio is as it should be."""
        return not self.target or (self.ratio >= self.target if self.is_throughput else self.ratio <= self.target)


def latencies(
    calls: Mapping[str, Callable[[], object]], *, rounds: int, calls_per_round: int, warm_up: int = 500
) -> dict[str, Samples]:
    """Time calls, one after the other. The warm-up lets Java compile ZooKeeper, and write-ahead logs grow to size."""
    samples = {name: Samples() for name in calls}
    for call in calls.values():
        for _ in range(warm_up):
            call()
    for _ in range(rounds):
        for name, call in calls.items():
            times = []
            for _ in range(calls_per_round):
                began_s = time.perf_counter()
                call()
                times.append(time.perf_counter() - began_s)
            samples[name].rounds.append(times)
    return samples


def throughputs(bursts: Mapping[str, Callable[[int], object]], *, rounds: int, calls: int) -> dict[str, Samples]:
    """Time bursts of ``calls`` that are under way at once. A sample is the time of a burst, divided by its calls."""
    samples = {name: Samples() for name in bursts}
    for burst in bursts.values():
        burst(calls // 10)
    for _ in range(rounds):
        for name, burst in bursts.items():
            began_s = time.perf_counter()
            burst(calls)
            samples[name].rounds.append([(time.perf_counter() - began_s) / calls])
    return samples


def rows(samples: Mapping[str, Samples], counterpart: str, targets: Mapping[str, float]) -> list[Row]:
    """Compare latencies with one of them."""
    base = samples[counterpart]
    return [_row(name, counterpart, each, base, targets.get(name, 0.0)) for name, each in samples.items()]


def throughput_rows(samples: Mapping[str, Samples], counterpart: str, targets: Mapping[str, float]) -> list[Row]:
    """Compare throughputs with one of them."""
    found = []
    for name, each in samples.items():
        row = _row(name, counterpart, each, samples[counterpart], targets.get(name, 0.0))
        row.ratio, row.ratio_from, row.ratio_to = 1 / row.ratio, 1 / row.ratio_to, 1 / row.ratio_from
        row.is_throughput = True
        found.append(row)
    return found


def _row(name: str, counterpart: str, samples: Samples, base: Samples, target: float) -> Row:
    low, middle, high = samples.ratio_to(base)
    return Row(
        measure=name,
        counterpart=counterpart,
        p50_us=samples.quantile(0.5) * 1e6,
        p99_us=samples.quantile(0.99) * 1e6,
        per_s=1 / statistics.mean(samples.sorted_s),
        ratio=middle,
        ratio_from=low,
        ratio_to=high,
        target=target,
    )
