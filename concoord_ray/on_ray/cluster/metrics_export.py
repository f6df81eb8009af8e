"""Export a member's metrics through ``ray.util.metrics``."""

from __future__ import annotations

import asyncio
import logging
import random
import sys
from collections.abc import Callable
from typing import Any

from ray.util.metrics import Counter, Gauge, Histogram

from concoord_ray.roles.messaging.member_directory import MemberReport
from concoord_ray.roles.telemetry.limit_warnings import life_used
from concoord_ray.roles.telemetry.metric_definitions import CERTIFICATE_LIFE, LIMIT_USED, Meter, Metric

logger = logging.getLogger(__name__)

_INTERVAL_S = 1.0
#: Ray's histograms take values one by one. If an export has more values than this, Ray gets a random sample.
_SAMPLE_SIZE = 32
#: Ray refuses to add 0 to a counter. Adding this tiny value instead creates the series, and is later rounded away.
_ALMOST_ZERO = sys.float_info.min


class Exporter:
    """Passes the measurements of one member to Ray, which serves them as ``ray_concoord_*``."""

    def __init__(self, ensemble: str, member: str) -> None:
        self._labels = {"ensemble": ensemble, "member": member}
        self._series: dict[tuple[Metric, str], Any] = {}
        self._rng = random.Random()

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
        for key, value in meter.gauges.items():  # A key is (metric, label value).
            self._series_of(Gauge, *key).set(value)
        for key, count in meter.counts.items():
            if count or key not in self._series:  # Export a new counter even at 0, so that its first increase shows.
                self._series_of(Counter, *key).inc(count or _ALMOST_ZERO)  # Ray refuses to add 0.
        for metric, values in meter.observed.items():
            histogram = self._series_of(Histogram, metric, "", boundaries=list(metric.buckets))
            for value in self._rng.sample(values, min(len(values), _SAMPLE_SIZE)):  # Bounds the cost: one call each.
                histogram.observe(value)
        meter.gauges.clear()
        meter.counts.clear()
        meter.observed.clear()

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
