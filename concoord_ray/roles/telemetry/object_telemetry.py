"""Turn the executor's surveys into the metrics of objects. Only the leader exports them."""

from __future__ import annotations

from concoord_ray.protocol.monitoring import MAX_LISTED, OTHERS, SurveyResult
from concoord_ray.roles.telemetry import metric_definitions as metrics
from concoord_ray.roles.telemetry.metric_definitions import Meter

#: Ray never forgets a counter, not even that of a deleted object. Beyond this many names, calls count as ``OTHERS``.
_MAX_COUNTED_NAMES = 5 * MAX_LISTED


class ObjectTelemetry:
    """The findings of one replica's surveys, until they are exported."""

    def __init__(self) -> None:
        self._unexported: list[SurveyResult] = []
        self._latest: SurveyResult | None = None
        self._counted_names: set[str] = set()

    def add(self, findings: SurveyResult) -> None:
        """Take the result of a survey."""
        self._latest = findings
        self._unexported.append(findings)

    def measure(self, meter: Meter, *, is_leader: bool) -> None:
        """Add the new counts and the latest gauges to a meter. A busy executor's gauges keep their last values."""
        for findings in self._unexported:
            for name, (n_calls, n_errors) in findings.calls.items():
                if len(self._counted_names) < _MAX_COUNTED_NAMES:
                    self._counted_names.add(name)
                label = name if name in self._counted_names else OTHERS
                meter.counts[metrics.OBJECT_CALLS, label] += n_calls
                meter.counts[metrics.OBJECT_ERRORS, label] += n_errors
            meter.counts[metrics.MEASUREMENTS_DROPPED, ""] += findings.n_dropped
            meter.of_methods += (each for each in findings.measurements if each[0].kind != "Gauge")
        self._unexported.clear()
        if not is_leader or self._latest is None:
            return
        meter.of_methods += (each for each in self._latest.measurements if each[0].kind == "Gauge")
        meter.gauges[metrics.OBJECTS_LEFT_OUT, ""] = self._latest.overview.n_left_out
        for listed in self._latest.overview.objects:
            for figure, value in listed.figures.items():
                meter.gauges[metrics.FIGURES[figure], listed.name] = value
