"""Collect what methods record through ``ray.util.metrics``, until a survey takes it. This is not replicated state.

Every replica tracks the gauges, so that a new leader knows their values. Counters and histograms are collected only in
the slots that ``CallHistory`` counts, so that a call counts once.
"""

from __future__ import annotations

from collections import defaultdict

from msgspec.structs import replace

from concoord_ray.executor.state_machine.effects.call_history import CallHistory
from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.protocol.family_keys import shorten_name
from concoord_ray.protocol.monitoring import MethodMetric
from concoord_ray.runtime.context import CallContext

_MAX_SERIES = 1_000
#: Each key of a family has its own value of a gauge.
_MAX_GAUGE_VALUES = 10_000
#: For all histograms, between two surveys. Ray takes them one by one, in the leader's event loop.
_MAX_OBSERVATIONS = 2_000
#: A read can retract this many measurements.
_MAX_PENDING = 1_000


class MethodMetrics:
    """The measurements of all methods in one state machine."""

    def __init__(self, state: ReplicatedState, calls: CallHistory) -> None:
        self._state = state
        self._calls = calls
        #: Every series so far, since Ray never forgets a counter. The key is the metric and the object's name.
        self._series: dict[tuple[MethodMetric, str], MethodMetric] = {}
        self._gauges: dict[tuple[MethodMetric, int], float] = {}  # By series and object id.
        self._counted: dict[MethodMetric, list[float]] = {}
        self._n_observations = 0
        self._n_dropped = 0
        #: The measurements of the last read that has made any, each with its series and object id.
        self._pending: list[tuple[MethodMetric, int, float]] = []
        self._pending_read = 0, 0  # Its session and seq.

    def record(self, call: CallContext, metric: MethodMetric, value: float) -> None:
        """Record that a call has incremented a counter, set a gauge or observed a value."""
        series = self._series_of(metric, call.object_id)
        if series is None:
            self._n_dropped += 1
            return
        if (
            call.effects.is_in_log
            or (call.session, call.seq) != self._pending_read
            or len(self._pending) > _MAX_PENDING
        ):
            self._commit_read()
        if call.effects.is_in_log:
            self._add(series, call.object_id, value)
        else:
            self._pending_read = call.session, call.seq
            self._pending.append((series, call.object_id, value))

    def retract(self, read: CallContext) -> None:
        """Drop the measurements of a read that will be executed again."""
        if (read.session, read.seq) == self._pending_read:
            self._pending.clear()

    def take(self) -> tuple[list[tuple[MethodMetric, list[float]]], int]:
        """Return the gauges and the new counts and observations, and the number of dropped measurements."""
        self._commit_read()
        existing = self._state.objects.by_id
        self._gauges = {key: value for key, value in self._gauges.items() if key[1] in existing}
        sums = defaultdict[MethodMetric, float](float)
        for (series, _), value in self._gauges.items():
            sums[series] += value
        taken = [*self._counted.items(), *((series, [value]) for series, value in sums.items())], self._n_dropped
        self._counted = {}
        self._n_observations = 0
        self._n_dropped = 0
        return taken

    def _series_of(self, metric: MethodMetric, object_id: int) -> MethodMetric | None:
        """Add the label ``object``, unless the metric has such a tag. Return None if there are too many series."""
        objects = self._state.objects
        info = objects.info(objects.family_or_self(object_id))
        name = "" if info is None else shorten_name(info.name) or info.class_name
        if (metric, name) not in self._series and len(self._series) < _MAX_SERIES:
            tags = {"object": name} | dict(metric.tags)
            self._series[metric, name] = replace(metric, tags=tuple(tags.items()))
        return self._series.get((metric, name))

    def _commit_read(self) -> None:
        for measurement in self._pending:
            self._add(*measurement)
        self._pending.clear()

    def _add(self, series: MethodMetric, object_id: int, value: float) -> None:
        if series.kind == "Gauge":
            if (series, object_id) in self._gauges or len(self._gauges) < _MAX_GAUGE_VALUES:
                self._gauges[series, object_id] = value
            else:
                self._n_dropped += 1
        elif self._state.next_slot < self._calls.first_counted_slot:
            return
        elif series.kind == "Counter":
            self._counted.setdefault(series, [0.0])[0] += value
        elif self._n_observations < _MAX_OBSERVATIONS:
            self._n_observations += 1
            self._counted.setdefault(series, []).append(value)
        else:
            self._n_dropped += 1
