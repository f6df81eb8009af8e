"""Collect the figures of named objects, for the metrics, ``concoord web`` and ``inspect``. They are not replicated.

Up to ``MAX_LISTED`` objects are **listed**: they have their own series and chart. An object stays listed, unless a
queue, a family or a running ``durable_map`` needs its place. Each survey measures the listed objects, and continues a
**sweep** through all objects. The sweep sums the keys of each family, and the objects that are not listed. So the time
that a survey takes from calls is bounded, however many objects there are.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from concoord_ray.executor.state_machine.effects.effects import LogEffects
from concoord_ray.executor.state_machine.inspection.object_figures import FigureReader, Figures, add_figures
from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.paxos.log import NEVER
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.protocol.family_keys import shorten_name
from concoord_ray.protocol.monitoring import MAX_LISTED, OTHERS, ChartPoint, ObjectFigures, Overview, SurveyResult
from concoord_ray.runtime.context import CallContext
from concoord_ray.runtime.read_only_effects import ReadOnlyEffects

T = TypeVar("T")

#: A survey advances the sweep by this many objects.
_SWEEP_STEP = 1_000
_CHART_INTERVAL_NS = 5 * 10**9
_CHART_POINTS = 60
#: The id under which the objects that are not listed are summed.
_OTHERS_ID = 0
#: The figures that change with time alone.
_TIMED = frozenset({"oldest_item_seconds", "longest_hold_seconds", "remaining_seconds", "permits"})


class _EffectsAt(ReadOnlyEffects):
    """Read-only effects at a time that the log may not have reached, since an idle ensemble has no slots."""

    time_ns = 0


@dataclass(slots=True)
class _Sweep:
    """One pass through the objects that existed at its start."""

    first_slot: int = -1
    below_id: int = 0
    last_id: int = 0
    #: By the id of a listed family, or ``_OTHERS_ID``.
    sums: dict[int, Figures] = field(default_factory=dict)
    n_left_out: int = 0


class ObjectMonitor:
    """Observes the objects of one state machine."""

    def __init__(self, effects: LogEffects) -> None:
        self._effects = effects
        self._state = effects.state
        self.calls = effects.call_history
        self._reader = FigureReader(effects.state)
        self._n_surveys = 0
        #: The chart of each listed object, by id.
        self._listed: dict[int, deque[ChartPoint]] = {}
        #: The listed objects that may lose their places, as an ordered set.
        self._displaceable: dict[int, None] = {}
        self._charted_ns = -_CHART_INTERVAL_NS
        self._sweep: _Sweep | None = None
        self._swept = _Sweep()  # The last complete sweep.

    def survey(self, number: int, now_ns: int, first_counted_slot: int) -> SurveyResult:
        """Answer the replica's survey with this ``number``, and count the calls from ``first_counted_slot`` on.

        That slot is ``NEVER`` on a follower, which reports nothing. If this executor has missed a survey, it is a
        standby that has taken over, and its predecessor has reported the counts that they share.
        """
        counts = self.calls.take_counts()
        measurements, n_dropped = self._effects.method_metrics.take()
        if number != self._n_surveys + 1:
            counts = {}
            measurements = [(metric, values) for metric, values in measurements if metric.kind == "Gauge"]
        self._n_surveys = number
        self.calls.first_counted_slot = first_counted_slot
        self._reader.now_ns = max(self._reader.now_ns, now_ns)
        self._measuring(self._advance_sweep)
        overview = self.overview(with_charts=False)
        self._extend_charts(overview)
        is_sweeping = self._sweep is not None
        if first_counted_slot == NEVER:
            return SurveyResult(self._state.next_slot, is_sweeping)
        calls = {listed.name: counts.pop(listed.object_id, (0, 0)) for listed in overview.objects}
        if counts:  # These objects are not listed, or have been deleted.
            calls[OTHERS] = sum(n for n, _ in counts.values()), sum(n for _, n in counts.values())
        return SurveyResult(self._state.next_slot, is_sweeping, overview, calls, measurements, n_dropped)

    def overview(self, *, with_charts: bool) -> Overview:
        """Return the figures of the listed objects, and the sums of the others."""
        return self._measuring(partial(self._overview, with_charts=with_charts))

    def figures_of(self, info: ObjectInfo, *, is_brief: bool) -> Figures:
        """Return the figures of one object or family. If ``is_brief``, a family gets those of the last sweep."""
        if is_brief and info.is_family:
            return self._swept.sums.get(info.object_id, {})
        total: Figures = {}
        records = self._state.keyed_objects.with_members(info.object_id)
        measured: list[Figures] = self._measuring(list, map(self._reader.measure, records))
        for figures in measured:
            add_figures(total, figures)
        return total

    def _measuring(self, measure: Callable[..., T], *arguments: Any) -> T:
        effects = _EffectsAt(self._effects, is_in_log=False)
        effects.time_ns = self._reader.now_ns = max(self._reader.now_ns, self._state.clock.time_ns)
        result: T = CallContext(effects, session=0, seq=0, caller="", object_id=0).run(measure, arguments)
        return result

    def _overview(self, *, with_charts: bool) -> Overview:
        rows = []
        for object_id, chart in self._listed.items():
            if (record := self._state.objects.record(object_id)) is not None:
                info = record.info
                figures = self._swept.sums.get(object_id, {}) if info.is_family else self._reader.measure(record)
                points = list(chart) if with_charts else []
                name = shorten_name(info.name) or ""
                rows.append(ObjectFigures(object_id, name, info.class_name, info.is_family, figures, points))
        if self._swept.n_left_out:
            others = self._swept.sums.get(_OTHERS_ID, {})
            rows.append(ObjectFigures(_OTHERS_ID, OTHERS, class_name="", is_family=False, figures=others))
        return Overview(rows, self._swept.n_left_out)

    def _extend_charts(self, overview: Overview) -> None:
        now_ns = self._reader.now_ns
        if now_ns - self._charted_ns < _CHART_INTERVAL_NS:
            return
        self._charted_ns = now_ns
        for row in overview.objects:
            if row.object_id != _OTHERS_ID:
                totals = self.calls.totals_of(row.object_id)
                level = next(iter(row.figures.values()), 0)
                self._listed[row.object_id].append(ChartPoint(now_ns / 1e9, level, totals.n_calls, totals.n_errors))

    # The sweep.

    def _advance_sweep(self) -> None:
        objects = self._state.objects
        for object_id in [each for each in self._listed if each not in objects.by_id]:
            del self._listed[object_id]
            self._displaceable.pop(object_id, None)
        if self._sweep is None:
            if not self._may_have_changed():
                return
            self._sweep = _Sweep(self._state.next_slot, objects.next_id)
        sweep = self._sweep
        ids = objects.ids_between(sweep.last_id, sweep.below_id, _SWEEP_STEP)
        for record in map(objects.by_id.get, ids):
            if record is not None and record.info.name is not None:
                self._visit(sweep, record)
        if len(ids) == _SWEEP_STEP:
            sweep.last_id = ids[-1]
        else:
            self._swept = sweep
            self._sweep = None
            self._reader.forget_deleted()

    def _may_have_changed(self) -> bool:
        """Return whether another sweep could have another result than the last."""
        is_timed = any(not _TIMED.isdisjoint(figures) for figures in self._swept.sums.values())
        return is_timed or self._swept.first_slot != self._state.next_slot

    def _visit(self, sweep: _Sweep, record: Record) -> None:
        info = record.info
        figures = self._reader.measure(record)
        if info.key_text:
            sum_id = info.family if info.family in self._listed else _OTHERS_ID
        elif self._list(info, figures):
            return
        else:
            sum_id = _OTHERS_ID
            sweep.n_left_out += 1
        if figures:
            add_figures(sweep.sums.setdefault(sum_id, {}), figures)

    def _list(self, info: ObjectInfo, figures: Figures) -> bool:
        """List an object if there is a place for it, and return whether it is listed."""
        has_priority = info.family or "depth" in figures or figures.get("items_running") or figures.get("items_waiting")
        if info.object_id not in self._listed:
            if len(self._listed) >= MAX_LISTED:
                if not (has_priority and self._displaceable):
                    return False
                displaced_id, _ = self._displaceable.popitem()
                del self._listed[displaced_id]
                assert self._sweep is not None
                self._sweep.n_left_out += displaced_id < info.object_id  # Otherwise the sweep has yet to count it.
            self._listed[info.object_id] = deque(maxlen=_CHART_POINTS)
        if has_priority:
            self._displaceable.pop(info.object_id, None)
        else:
            self._displaceable[info.object_id] = None
        return True
