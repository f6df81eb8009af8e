"""The slow log: how busy a replica's executor is, and which methods, objects and callers take its time.

An ensemble executes one call at a time, so a slow method delays the calls of all objects. Calls are not timed, because
that would slow down each of them. Instead the supervisor reads the executor's marker (a shared record of the running
method) at every tick, as a sampling profiler does. So times are exact to about one tick.

Only the time in which a call computes or sleeps makes it slow. A wait for a CPU (being *starved*) is no fault of its
class. Samples are summed in *periods* of five seconds, of which the last six form a sliding window.
"""

from __future__ import annotations

from collections import ChainMap, defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from concoord_ray.protocol.execution_marker import Position
from concoord_ray.protocol.executor_results import ExecutorLoad, MethodTime
from concoord_ray.protocol.user_code_faults import FaultKind

#: The log covers the last ``_PERIODS`` periods, of which the newest is not yet complete.
_PERIOD_S = 5.0
_PERIODS = 6
#: ``load`` lists at most this many methods, objects and callers. A method must have at least this share of the time.
_LISTED = 5
_MIN_SHARE = 0.01
#: A method is reported once its slow calls add up to this time. A busy node makes any single call slow now and then.
_REPORT_FROM_S = 1.0
#: ``SlowLog.blocker`` still names a slow method for this long after the method has returned.
_BLOCKER_LINGER_S = 1.0

_STARVED = "a call that gets no CPU on the leader's node"
_ADVICE = (
    "An ensemble executes one call at a time, so all its other calls wait meanwhile. Do the slow work in the caller, "
    "or give that class an ensemble of its own: Class.options(ensemble='another'). Objects begin empty there: "
    "concoord.restore copies one from a backup."
)
_ADVICE_ON_PICKLING = (
    "Replicas read or load an object's state to compare, copy or save it, and all calls wait meanwhile. Keep that "
    "state smaller, or give its class an ensemble of its own: Class.options(ensemble='another'). Objects begin empty "
    "there: concoord.restore copies one from a backup."
)


def advice_on(method: str) -> str:
    """Return what to do about a slow method, which is named as in ``MethodTime``."""
    return _ADVICE_ON_PICKLING if method.startswith(("pickling of ", "unpickling of ")) else _ADVICE


@dataclass(slots=True)
class _Period:
    """The samples of one period. Times are in seconds, and by method."""

    length_s: float = 0.0
    busy_s: float = 0.0
    times_s: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    #: By method: the total time of its slow calls, and the duration of the longest one.
    slow_s: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    longest_s: dict[str, float] = field(default_factory=dict)
    reported: set[str] = field(default_factory=set)
    #: The times by object id and session, and the descriptions that the executor has given of these meanwhile.
    calls_s: defaultdict[tuple[int, int], float] = field(default_factory=lambda: defaultdict(float))
    objects: dict[int, str] = field(default_factory=dict)
    sessions: dict[int, str] = field(default_factory=dict)


class SlowLog:
    """The samples of one executor over the last half minute."""

    def __init__(self, slow_method_s: float) -> None:
        #: The time for which the executor has been busy since it started.
        self.busy_s = 0.0
        #: What holds up calls, for clients: the slow method that runs or has just returned, ``_STARVED``, or empty.
        self.blocker = ""
        self._slow_method_s = slow_method_s  # A call is slow from this duration on.
        self._periods = deque([_Period()], maxlen=_PERIODS)
        self._since_slow_s = 0.0  # The time since ``blocker`` was last set, so that it can be cleared after a while.
        #: For how long the running call has computed or slept, and how much of that its period has already counted.
        self._active_s = 0.0
        self._counted_s = 0.0
        self._lines: deque[str] = deque(maxlen=_LISTED)  # Warnings about slow methods that are yet to be logged.
        #: An ordered set of the newly sampled (object id, session) pairs, whose names the executor will be asked for.
        self._sampled: dict[tuple[int, int], None] = {}

    def sample(self, position: Position | None, running_s: float, elapsed_s: float, starved_s: float = 0.0) -> None:
        """Record what the executor is running at one tick, and update ``blocker``, which explains clients' timeouts.

        ``position`` is the content of its marker, or None if it is idle. ``running_s`` is the time since a tick first
        saw the executor at ``position``, and ``elapsed_s`` is the time since the previous tick. For ``starved_s`` of
        that time the executor got no CPU.
        """
        if self._periods[-1].length_s >= _PERIOD_S:
            self._periods.append(_Period())
        period = self._periods[-1]
        period.length_s += elapsed_s
        self._since_slow_s += elapsed_s
        active_s = elapsed_s - starved_s
        if running_s:  # The same call as at the previous tick.
            self._active_s += active_s
        else:
            self._active_s = self._counted_s = 0.0
        if position is not None:
            self.busy_s += elapsed_s
            period.busy_s += elapsed_s
        if position is not None and position.object_id:  # User code is running.
            period.times_s[_name_of(position)] += elapsed_s
            period.calls_s[position.object_id, position.session] += elapsed_s
            self._sampled[position.object_id, position.session] = None  # The executor will be asked for their names.
            # A call begins and ends between ticks, so on average it takes one tick longer than it is seen to run.
            if running_s and self._active_s + active_s >= self._slow_method_s:
                self._add_slow(position, max(self._active_s + active_s, self._counted_s))
            elif running_s - self._active_s >= self._slow_method_s:  # The call is late only for lack of a CPU.
                self.blocker = _STARVED
                self._since_slow_s = 0.0
        if self._since_slow_s > _BLOCKER_LINGER_S:
            self.blocker = ""

    def take_lines(self) -> list[str]:
        """Return and clear the new warnings about slow methods. Each method gets at most one in about half a minute."""
        lines = list(self._lines)
        self._lines.clear()
        return lines

    def take_sampled(self) -> list[tuple[int, int]]:
        """Return and clear the object ids and sessions of the latest samples. Only the executor knows their names."""
        if not self._sampled:
            return []
        sampled = list(reversed(self._sampled))
        self._sampled.clear()
        return sampled

    def learn_names(self, objects: dict[int, str], sessions: dict[int, str]) -> None:
        """Record the descriptions of objects and sessions that were sampled."""
        self._periods[-1].objects |= objects
        self._periods[-1].sessions |= {number: f"session {number} ({text})" for number, text in sessions.items()}

    def load(self) -> ExecutorLoad:
        """Aggregate the recent samples for the status: how busy the executor is, and its top methods and callers."""
        length_s = sum(period.length_s for period in self._periods)
        if not length_s:
            return ExecutorLoad()
        periods = self._periods
        object_names = ChainMap(*(period.objects for period in periods))
        session_names = ChainMap(*(period.sessions for period in periods))
        by_method: list[tuple[str, float]] = []
        by_object = []
        by_session = []
        for period in periods:
            by_method += period.times_s.items()
            for (object_id, session), time_s in period.calls_s.items():
                by_object.append((object_names.get(object_id, f"object {object_id}"), time_s))
                if session:  # 0 for work without a caller, such as a timer.
                    by_session.append((session_names.get(session, f"session {session}"), time_s))
        methods = tuple(
            MethodTime(self._with_object_name(name), share, self._longest_s(name))
            for name, share in _largest(by_method, length_s)
            if share >= _MIN_SHARE
        )
        return ExecutorLoad(
            period_s=length_s,
            busy=sum(period.busy_s for period in periods) / length_s,
            methods=methods,
            objects=_largest(by_object, length_s),
            callers=_largest(by_session, length_s),
        )

    def _add_slow(self, position: Position, duration_s: float) -> None:
        """Count a slow call that has run for ``duration_s`` so far, and warn of its method if that is due."""
        period = self._periods[-1]
        method = _name_of(position)
        self.blocker = self._with_object_name(method)
        self._since_slow_s = 0.0
        period.slow_s[method] += duration_s - self._counted_s  # Earlier ticks have counted part of this call.
        period.longest_s[method] = max(duration_s, period.longest_s.get(method, 0.0))
        self._counted_s = duration_s
        slow_s = sum(recent.slow_s[method] for recent in self._periods)
        # Discount a constructor's longest call, since the first one also imports the libraries that its class needs.
        counted_s = slow_s - self._longest_s(method) if position.kind is FaultKind.CONSTRUCTOR else slow_s
        if counted_s >= _REPORT_FROM_S and not any(method in recent.reported for recent in self._periods):
            period.reported.add(method)
            longest_s = self._longest_s(method)
            finding = f"{self.blocker} has run for {slow_s:.1f} s recently, up to {longest_s:.2f} s per call."
            self._lines.append(f"{finding} {advice_on(method)}")

    def _with_object_name(self, method: str) -> str:
        """Return a method's name with the description of its object in place of "object ID", once that is known."""
        activity, _, number = method.rpartition(" of object ")
        if not (activity and number.isdecimal()):
            return method
        names = ChainMap(*(period.objects for period in self._periods))
        return f"{activity} of {names.get(int(number), f'object {number}')}"

    def _longest_s(self, method: str) -> float:
        return max(period.longest_s.get(method, 0.0) for period in self._periods)


def _largest(times_s: Iterable[tuple[str, float]], length_s: float) -> tuple[tuple[str, float], ...]:
    """Add up times by name, and return the largest sums as shares of ``length_s``."""
    shares: defaultdict[str, float] = defaultdict(float)
    for name, time_s in times_s:
        shares[name] += time_s / length_s
    names = sorted(shares, key=lambda name: -shares[name])
    return tuple((name, shares[name]) for name in names[:_LISTED])


def _name_of(position: Position) -> str:
    """Return "Class.method". For a name without a class, such as "migrate" or "__del__", return "NAME of object ID"."""
    return position.method if "." in position.activity else f"{position.activity} of object {position.object_id}"
