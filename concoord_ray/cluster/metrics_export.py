"""Export a member's metrics through ``ray.util.metrics``, and keep its events and starvation in the run's record."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from ray.util.metrics import Counter, Gauge, Histogram
from typing_extensions import override

from concoord_ray.allocator import Trimmer
from concoord_ray.cluster import gcs
from concoord_ray.cluster.gcs import LoggedEvent, Starved
from concoord_ray.cluster.run_plan import Plan
from concoord_ray.roles.limit_warnings import life_used
from concoord_ray.roles.member_directory import Boot, MemberReport
from concoord_ray.roles.metric_definitions import CERTIFICATE_LIFE, LIMIT_USED, Meter, Metric, event_logger
from concoord_ray.roles.process_priority import CpuWaits

logger = logging.getLogger(__name__)

_INTERVAL_S = 1.0
#: Ray's histograms take values one by one. If an export has more values than this, Ray gets a random sample.
_SAMPLE_SIZE = 32
#: Ray refuses to add 0 to a counter. Adding this tiny value instead creates the series, and is later rounded away.
_ALMOST_ZERO = sys.float_info.min
_MAX_UNSAVED_EVENTS = 1000
_MAX_EVENT_CHARACTERS = 300
#: The period over which a member judges whether it is starved of CPU.
_STARVATION_PERIOD_S = 5.0
_TRIM_INTERVAL_S = 10.0


class Exporter:
    """Hands the measurements of one member to Ray, which serves them as ``ray_concoord_*``."""

    def __init__(self, ensemble: str, member: str) -> None:
        self._labels = {"ensemble": ensemble, "member": member}
        self._series: dict[tuple[Metric, str], Any] = {}
        self._rng = random.Random()

    async def keep_exporting(self, measure: Callable[[], Meter]) -> None:
        """Export the metrics every second. After an error, log it and stop exporting; the member keeps running."""
        try:
            while True:
                self.export(measure())
                await asyncio.sleep(_INTERVAL_S)
        except Exception:
            logger.exception("%s exports no more metrics", self._labels["member"])

    def export(self, meter: Meter) -> None:
        """Pass a meter's measurements to Ray, and empty the meter."""
        for key, value in meter.gauges.items():
            self._find(Gauge, *key).set(value)
        for key, count in meter.counts.items():
            if count or key not in self._series:
                self._find(Counter, *key).inc(count or _ALMOST_ZERO)
        for metric, values in meter.observed.items():
            histogram = self._find(Histogram, metric, "", boundaries=list(metric.buckets))
            for value in self._rng.sample(values, min(len(values), _SAMPLE_SIZE)):
                histogram.observe(value)
        meter.gauges.clear()
        meter.counts.clear()
        meter.observed.clear()

    def _find(self, kind: Any, metric: Metric, label_value: str, **options: Any) -> Any:
        if (metric, label_value) not in self._series:
            labels = self._labels | ({metric.label: label_value} if metric.label else {})
            made = kind(f"concoord_{metric.name}", metric.description, tag_keys=tuple(labels), **options)
            self._series[metric, label_value] = made.set_default_tags(labels)
        return self._series[metric, label_value]


def with_limits(meter: Meter, report: MemberReport) -> Meter:
    """Add the gauges that follow from a member's report, and return the meter."""
    meter.gauges.update(((LIMIT_USED, name), share) for name, share in report.limits.items())
    meter.gauges[CERTIFICATE_LIFE, ""] = life_used(report)
    return meter


class EventRecorder(logging.Handler):
    """Copies the events that this process logs to the ensemble's record, where they outlive the process.

    It writes from a thread of its own, at most once a second, and keeps the events while Ray's GCS is away.
    """

    def __init__(self, plan: Plan) -> None:
        super().__init__()
        self._plan = plan
        self._unsaved: deque[LoggedEvent] = deque(maxlen=_MAX_UNSAVED_EVENTS)
        self._has_events = threading.Event()

    def start(self) -> None:
        """Record events until the process ends."""
        event_logger.addHandler(self)
        threading.Thread(target=self._run, name="concoord-events", daemon=True).start()

    @override
    def emit(self, record: logging.LogRecord) -> None:
        kind, text = vars(record)["event"]
        text = text[:_MAX_EVENT_CHARACTERS].encode(errors="backslashreplace").decode()
        self._unsaved.append(LoggedEvent(record.created, kind.value, text))
        self._has_events.set()

    def _run(self) -> None:
        while self._has_events.wait():
            self._has_events.clear()
            events = [self._unsaved.popleft() for _ in range(len(self._unsaved))]
            try:
                gcs.add_events(self._plan, events)
            except Exception as error:  # Ray raises various errors while its GCS is away.
                logger.info("cannot record events (%s); trying again", error)
                self._unsaved.extend(events)
                self._has_events.set()
            time.sleep(_INTERVAL_S)


async def report_start(boot: Boot, report: MemberReport) -> None:
    """Put this member's address into the GCS, so that a new client need not ask a registry first."""
    hint = MemberReport(report.member, report.address, report.node_id, report.pid)
    try:
        await asyncio.to_thread(gcs.set_started, Plan.of(boot), hint)
    except Exception as error:  # Ray raises various errors while its GCS is away.
        logger.info("cannot record this member's address (%s); new clients get it from a registry", error)


async def keep_trimming() -> None:
    """Regularly return the memory of dropped slots and snapshots to the system."""
    trimmer = Trimmer()
    while True:
        await asyncio.sleep(_TRIM_INTERVAL_S)
        await asyncio.to_thread(trimmer.trim)


async def report_starvation(boot: Boot, node_id: str) -> None:
    """Keep the run's record up to date on whether this event loop is starved of CPU.

    The member cannot say that in its report, because a starved member does not answer in time.
    """
    before = CpuWaits.measure()
    recorded = None
    while True:
        await asyncio.sleep(_STARVATION_PERIOD_S)
        waits = CpuWaits.measure()
        is_starved = waits.is_starved_since(before)
        before = waits
        if is_starved is recorded:  # The first result is always recorded: an earlier process may have left its own.
            continue
        starved = Starved(node_id, os.getpriority(os.PRIO_PROCESS, 0)) if is_starved else None
        try:
            await asyncio.to_thread(gcs.set_starved, Plan.of(boot), boot.role, boot.index, starved)
        except Exception as error:  # Ray raises various errors while its GCS is away.
            logger.info("cannot record whether this member is starved (%s); trying again", error)
        else:
            recorded = is_starved
