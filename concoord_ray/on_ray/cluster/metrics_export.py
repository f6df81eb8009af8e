"""Export a member's metrics through ``ray.util.metrics``."""

from __future__ import annotations

import asyncio
import logging
import random
import sys
from collections.abc import Callable
from typing import Any

from ray.util.metrics import Counter, Gauge, Histogram

from concoord_ray.protocol.monitoring import MethodMetric
from concoord_ray.roles.messaging.member_directory import MemberReport
from concoord_ray.roles.telemetry.limit_warnings import life_used
from concoord_ray.roles.telemetry.metric_definitions import CERTIFICATE_LIFE, LIMIT_USED, Meter, Metric

logger = logging.getLogger(__name__)

_INTERVAL_S = 1.0
#: Ray's histograms take values one by one. If an export has more values than this, Ray gets a random sample.
_SAMPLE_SIZE = 32
#: Ray refuses to add 0 to a counter. Adding this tiny value instead creates the series, and is later rounded away.
_ALMOST_ZERO = sys.float_info.min
#: Ray's class for each kind of metric, and its method that records a value.
_KINDS: dict[str, tuple[Any, Any]] = {
    "Counter": (Counter, Counter.inc),
    "Gauge": (Gauge, Gauge.set),
    "Histogram": (Histogram, Histogram.observe),
}


class Exporter:
    """Passes the measurements of one member to Ray, which serves them as ``ray_concoord_*``."""

    def __init__(self, ensemble: str, member: str) -> None:
        self._labels = {"ensemble": ensemble, "member": member}
        self._series: dict[tuple[Metric, str], Any] = {}
        self._rng = random.Random()
        #: The gauges of objects in the last export.
        self._object_gauges: set[tuple[Metric, str]] = set()
        #: Ray's object for each series of the methods' own metrics.
        self._of_methods: dict[MethodMetric, Any] = {}

    async def export_periodically(self, measure: Callable[[], Meter]) -> None:
        """Export the metrics every second. After an error, log it and stop exporting; the member keeps running."""
        try:
            while True:
                self.export(measure())
                await asyncio.sleep(_INTERVAL_S)
        except Exception:
            logger.exception("%s exports no more metrics", self._labels["member"])

    def export(self, meter: Meter) -> None:
        """Pass a meter's measurements to Ray, and empty the meter."""
        self._retire_object_gauges(meter)
        for key, value in meter.gauges.items():  # A key is (metric, label value).
            self._series_of(Gauge, *key).set(value)
        for key, count in meter.counts.items():
            if count or key not in self._series:  # Export a new counter even at 0, so that its first increase shows.
                self._series_of(Counter, *key).inc(count or _ALMOST_ZERO)  # Ray refuses to add 0.
        for metric, values in meter.observed.items():
            histogram = self._series_of(Histogram, metric, "", boundaries=list(metric.buckets))
            for value in self._rng.sample(values, min(len(values), _SAMPLE_SIZE)):  # Bounds the cost: one call each.
                histogram.observe(value)
        for series, measurements in meter.of_methods:
            self._export_for_method(series, measurements)
        meter.of_methods.clear()
        meter.gauges.clear()
        meter.counts.clear()
        meter.observed.clear()

    def _retire_object_gauges(self, meter: Meter) -> None:
        """Reset the gauges of deleted objects, or all after losing the leadership. Ray may repeat the last values."""
        current = {key for key in meter.gauges if key[0].label == "object"}
        for key in self._object_gauges - current:
            self._series.pop(key).set(0)
        self._object_gauges = current

    def _export_for_method(self, series: MethodMetric, measurements: list[float]) -> None:
        """Record a method's measurements in a metric of the same name, as its actor would have."""
        if series not in self._of_methods:
            tags = {"ensemble": self._labels["ensemble"]} | dict(series.tags)
            options = {"boundaries": list(series.boundaries)} if series.kind == "Histogram" else {}
            kind, _ = _KINDS[series.kind]
            metric = kind(series.name, series.description, tag_keys=tuple(tags), **options)
            self._of_methods[series] = metric.set_default_tags(tags)
        _, record = _KINDS[series.kind]
        for value in measurements:
            record(self._of_methods[series], value)

    def _series_of(self, kind: Any, metric: Metric, label_value: str, **options: Any) -> Any:
        """Get or create Ray's metric object, of the class ``kind``, for a metric and a value of its label."""
        if (metric, label_value) not in self._series:
            labels = self._labels | ({metric.label: label_value} if metric.label else {})
            series = kind(f"concoord_{metric.name}", metric.description, tag_keys=tuple(labels), **options)
            self._series[metric, label_value] = series.set_default_tags(labels)
        return self._series[metric, label_value]


def with_limits(meter: Meter, report: MemberReport) -> Meter:
    """Add the gauges that follow from a member's report, and return the meter."""
    meter.gauges.update(((LIMIT_USED, name), share) for name, share in report.limits.items())
    meter.gauges[CERTIFICATE_LIFE, ""] = life_used(report)
    return meter
