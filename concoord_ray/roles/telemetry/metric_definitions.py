"""Define the metrics and events of an ensemble. ``cluster.metrics_export`` hands them to Ray.

Ray takes microseconds to record a value. So a role records its values in a ``Meter``, which is exported to Ray and
emptied once a second. Users choose the values of two labels: ``ensemble``, and ``object``, whose number is bounded.
"""

from __future__ import annotations

import enum
import logging
from collections import defaultdict, deque
from dataclasses import dataclass
from functools import partial

from concoord_ray import errors
from concoord_ray.errors.advice import with_ensemble
from concoord_ray.protocol.monitoring import MethodMetric

#: The maximum number of observations that a histogram keeps between two exports.
_MAX_OBSERVATIONS = 50_000
_LATENCIES_S = tuple(0.000125 * 2**n for n in range(17))
_DURATIONS_S = (0.001, 0.0025, 0.01, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0, 14400.0)
_ERRORS = tuple(
    name for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, errors.ConcoordError)
)


@dataclass(frozen=True, slots=True, eq=False)
class Metric:
    """A counter if its name ends with ``_total``, a histogram if it has buckets, and otherwise a gauge."""

    name: str
    description: str
    #: A label besides ``ensemble`` and ``member``, and for a counter its possible values.
    label: str = ""
    values: tuple[str, ...] = ("",)
    buckets: tuple[float, ...] = ()


HAS_LEADER = Metric("has_leader", "1 if this replica knows a leader, else 0.")
IS_LEADER = Metric("is_leader", "1 if this replica leads, else 0.")
ELECTIONS = Metric("elections_total", "Elections that this replica has won.")
EPOCH = Metric("epoch", "The number of this replica's view.")
NODE_FAILURES_TOLERATED = Metric("node_failures_tolerated", "How many nodes may be lost at once.")
STAYS_ON_HEAD = Metric("stays_on_head", "1 if the members stay on the head node because of an autoscaler, else 0.")
MEMBERS_DOWN = Metric("members_down", "Members that do not answer or are not in the view.")
CALLS = Metric("calls_total", "Commands and reads answered.", "outcome", ("returned", "raised", "refused"))
REFUSALS = Metric("refusals_total", "Calls refused with an error, or put off (Busy).", "reason", ("Busy", *_ERRORS))
COMMIT_DURATION = Metric("commit_duration_seconds", "Time from proposal to execution of a slot.", buckets=_LATENCIES_S)
SYNC_DURATION = Metric("sync_duration_seconds", "Time to write and sync an acceptor's votes.", buckets=_LATENCIES_S)
BUSY = Metric("executor_busy_seconds_total", "Time in which this replica's executor had work.")
LAG = Metric("replica_lag_slots", "Decided slots that a replica has not executed, as the leader knows.", "replica")
LOG_SIZE = Metric("log_size_bytes", "Size of the log that this replica keeps.")
LOG_LIMIT = Metric("log_limit_bytes", "Size of the log at which commands have to wait.")
SNAPSHOT_SIZE = Metric("snapshot_size_bytes", "Size of the last snapshot that this replica took; 0 before the first.")
ARCHIVE_LAG = Metric("archive_lag_seconds", "Age of the oldest change that the archive lacks, as the leader knows.")
ARCHIVE_FAILING = Metric("archive_failing", "1 if the leader's last request to the archive has failed, else 0.")
MEMORY_USED = Metric("memory_used_bytes", "Memory of the process that has this replica's objects.")
MEMORY_LEFT = Metric("memory_left_bytes", "Memory left on this replica's node before Ray kills workers.")
SESSIONS = Metric("sessions", "Open sessions.")
EXPIRIES = Metric("session_expiries_total", "Sessions that ended without being closed.", "cause", ("silent", "died"))
WAITERS = Metric("waiters", "Calls that wait in an object.")
WAIT_DURATION = Metric("wait_duration_seconds", "Time that a call has waited in an object.", buckets=_DURATIONS_S)
HOLD_DURATION = Metric("hold_duration_seconds", "Time that a lock or permit was held.", buckets=_DURATIONS_S)
TIMER_ERRORS = Metric("timer_errors_total", "Callbacks of timers that have raised.")
QUARANTINED = Metric("quarantined_objects", "Objects in quarantine.")
DIFFERING = Metric("objects_with_other_answers", "Objects whose states and answers differ between the replicas.")
LIMIT_USED = Metric("limit_used_ratio", "Share that is in use of a limit at which calls fail.", "limit")
CERTIFICATE_LIFE = Metric("certificate_life_used_ratio", "Share of its life that the TLS certificate has behind it.")

OBJECT_CALLS = Metric("object_calls_total", "Calls of a named object that have ended.", "object")
OBJECT_ERRORS = Metric("object_errors_total", "Calls of a named object that raised, or were refused.", "object")
OBJECTS_LEFT_OUT = Metric("objects_left_out", "Named objects without their own series.")
MEASUREMENTS_DROPPED = Metric("measurements_dropped_total", "Measurements of methods' own metrics beyond a limit.")
#: The gauges of named objects, by the name of their figure.
FIGURES = {
    figure: Metric(f"object_{figure}", description, "object")
    for figure, description in {
        "depth": "Items that are ready in a queue.",
        "oldest_item_seconds": "Age of the oldest item that is ready in a queue.",
        "in_flight": "Items of a work queue that were delivered, and not acknowledged yet.",
        "delayed": "Items of a work queue that wait for a delay or a retry.",
        "dead_letters": "Dead letters of a work queue.",
        "waiters": "Calls that wait in an object.",
        "holders": "Holders of a lock or semaphore.",
        "longest_hold_seconds": "Age of the oldest grant of a lock or semaphore.",
        "permits": "Available permits of a semaphore or rate limiter.",
        "entries": "Size of a map or set.",
        "items_done": "Items of a durable_map that have a result.",
        "items_failed": "Items of a durable_map that have failed in this run.",
        "items_running": "Items of a durable_map that are running.",
        "items_waiting": "Items of a durable_map that have yet to run.",
        "remaining_seconds": "Estimated time until a durable_map has finished.",
    }.items()
}


class Meter:
    """One member's measurements since the last export. ``gauges`` and ``counts`` are keyed by (metric, label value)."""

    def __init__(self, *counters: Metric) -> None:
        """The ``counters`` are exported even while they are zero, so that Prometheus sees their first increase."""
        self.gauges: dict[tuple[Metric, str], float] = {}
        self.counts = defaultdict[tuple[Metric, str], float](
            float, {(counter, value): 0 for counter in counters for value in counter.values}
        )
        self.observed: dict[Metric, deque[float]] = defaultdict(partial(deque, maxlen=_MAX_OBSERVATIONS))
        #: What methods have recorded through ``ray.util.metrics``.
        self.of_methods: list[tuple[MethodMetric, list[float]]] = []


class EventKind(str, enum.Enum):
    """An event that is logged for operators by default."""

    ELECTION = "election"
    VIEW_CHANGE = "view change"
    MOVE = "move"
    ARCHIVE = "archive"
    SESSION_EXPIRED = "session expired"
    OBJECT_ENDED = "object ended"
    OBJECT_STAYS = "object stays"
    QUARANTINE = "quarantine"
    TIMER_ERROR = "timer error"
    SLOW_METHOD = "slow method"
    CLOCK_JUMP = "clock jump"
    AUDIT = "audit"


event_logger = logging.getLogger("concoord_ray.events")


def log_event(kind: EventKind, ensemble: str, text: str, *, is_routine: bool = False, traceback: str = "") -> None:
    """Log an event in one line, as a warning unless it is routine. Only one member should log each event.

    A ``traceback`` follows in further lines.
    """
    text = with_ensemble(" ".join(text.split()), ensemble)
    lines = f"\n{traceback.rstrip()}" if traceback else ""
    level = logging.INFO if is_routine else logging.WARNING
    event_logger.log(level, "%s in %r: %s%s", kind.value, ensemble, text, lines, extra={"event": (kind, text)})
