"""Publish in Ray's GCS what a member cannot be asked for in time: its events, its address, and its CPU starvation."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections import deque

from typing_extensions import override

from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.gcs import LoggedEvent, Starved
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.roles.messaging.member_directory import Boot, MemberReport
from concoord_ray.roles.process.process_priority import CpuWaits
from concoord_ray.roles.telemetry.metric_definitions import event_logger

logger = logging.getLogger(__name__)

_EVENTS_INTERVAL_S = 1.0
_MAX_UNSAVED_EVENTS = 1000
_MAX_EVENT_CHARACTERS = 300
#: The period over which a member judges whether it is starved of CPU.
_STARVATION_PERIOD_S = 5.0


class EventRecorder(logging.Handler):
    """Copies the events that this process logs to the ensemble's record, where they outlive the process.

    It writes from a dedicated thread, at most once a second, and buffers the events while Ray's GCS is down.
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
            except Exception as error:  # Ray raises various errors while its GCS is down.
                logger.info("cannot record events (%s); trying again", error)
                self._unsaved.extend(events)
                self._has_events.set()
            time.sleep(_EVENTS_INTERVAL_S)


async def report_start(boot: Boot, report: MemberReport) -> None:
    """Put this member's address into the GCS, so that a new client need not ask a registry first."""
    hint = MemberReport(report.member, report.address, report.node_id, report.pid)
    try:
        await asyncio.to_thread(gcs.set_started, Plan.of(boot), hint)
    except Exception as error:  # Ray raises various errors while its GCS is down.
        logger.info("cannot record this member's address (%s); new clients get it from a registry", error)


async def report_starvation(boot: Boot, node_id: str) -> None:
    """Periodically check whether this member's event loop is starved of CPU, and record each change in the GCS.

    The ensemble's status warns of it. The member's own report cannot carry this, as a starved member replies too late.
    """
    before = CpuWaits.measure()
    was_starved = None
    while True:
        await asyncio.sleep(_STARVATION_PERIOD_S)
        waits = CpuWaits.measure()
        is_starved = waits.is_starved_since(before)
        before = waits
        # The first result is always recorded, to overwrite whatever an earlier process left.
        if is_starved is was_starved:
            continue
        starved = Starved(node_id, os.getpriority(os.PRIO_PROCESS, 0)) if is_starved else None
        try:
            await asyncio.to_thread(gcs.set_starved, Plan.of(boot), boot.role, boot.index, starved)
        except Exception as error:  # Ray raises various errors while its GCS is down.
            logger.info("cannot record whether this member is starved (%s); trying again", error)
        else:
            was_starved = is_starved  # Only after a successful write, so that a failed write is retried.
