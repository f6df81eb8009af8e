"""The figures and last calls of objects, for the metrics, ``concoord web``, ``ps`` and ``inspect``. None is saved.

A **figure** is a number about an object, such as a queue's depth. A **survey** is the request in which a replica, once
a second, fetches the figures and the call counts from its executor.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import msgspec

#: The number of named objects that are reported one by one. A family counts as one.
MAX_LISTED = 200
#: The name under which all further objects are reported together.
OTHERS = "(others)"


@dataclass(frozen=True, slots=True)
class RecentCall:
    """A call that has ended, as reported by ``inspect``. Its arguments and its result are not recorded.

    Examples:
        ```python
        concoord.Counter.options(name="visits").remote().increment()
        print([(call.method, call.outcome) for call in concoord.inspect("visits").last_calls])
        # [('increment', 'returned')]
        ```
    """

    method: str
    #: The called key, as text, if the object is a family or belongs to one. Otherwise empty.
    key: str
    #: The caller's program, pid and host. For a replicated object, its class and name.
    process: str
    #: The number of the caller's session.
    session: int
    #: The Unix time at which the call ended.
    at_s: float
    #: "returned", "raised", or "refused", which includes a call that was cancelled or lost its caller.
    outcome: str


@dataclass(frozen=True, slots=True)
class SuspendedCall:
    """A call of an async method that is suspended at an ``await``, or a queued call whose caller is gone.

    Examples:
        ```py
        for call in concoord.ps().suspended.calls:
            print(call.id, call.method, call.place, call.session)
        ```
    """

    #: The call's id, for ``cancel_call``.
    id: str
    object_id: int
    #: The object's name, or None if it is unnamed.
    name: str | None
    class_name: str
    method: str
    #: The location of the ``await``, as "Class.method at file:line". Empty if ``max_concurrency`` has queued the call.
    place: str
    #: The number of the caller's session, or None if the caller is gone: it has died, exited or stopped waiting.
    session: int | None


@dataclass(frozen=True, slots=True)
class SuspendedCalls:
    """The suspended calls of an ensemble or of one object, as reported by ``ps`` and ``inspect``.

    Examples:
        ```python
        print(concoord.ps().suspended.n_without_caller)  # 0
        ```
    """

    #: The number of suspended calls, and of those among them whose caller is gone.
    n_calls: int = 0
    n_without_caller: int = 0
    #: Up to ``limit`` calls, those without a caller first.
    calls: tuple[SuspendedCall, ...] = ()


class ChartPoint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An object at one moment of the last minutes."""

    time_s: float
    #: Its first figure, which is the most important; 0 if it has none.
    level: float
    #: The numbers of its calls and errors so far.
    n_calls: int
    n_errors: int


class ObjectFigures(msgspec.Struct, frozen=True):
    """The figures of a named object, of a whole family, or of the ``OTHERS``."""

    object_id: int
    name: str
    class_name: str
    is_family: bool
    figures: dict[str, float]
    #: The oldest point comes first. A survey omits them.
    chart: list[ChartPoint] = []


class Overview(msgspec.Struct, frozen=True):
    """The figures of all named objects."""

    objects: list[ObjectFigures] = []
    #: The number of objects that are only a part of the ``OTHERS``.
    n_left_out: int = 0


class MethodMetric(msgspec.Struct, frozen=True, array_like=True):
    """One series of a ``ray.util.metrics`` metric that a method has used."""

    kind: Literal["Counter", "Gauge", "Histogram"]
    name: str
    description: str
    boundaries: tuple[float, ...]
    tags: tuple[tuple[str, str], ...]


class SurveyResult(msgspec.Struct, frozen=True):
    """The result of a survey. Its counts are those since the previous survey."""

    #: The slot that the executor would execute next.
    next_slot: int
    #: Whether the executor is part of the way through the objects, and needs another survey even without new slots.
    is_sweeping: bool
    overview: Overview = Overview()
    #: The numbers of calls and errors, by the names in ``overview``.
    calls: dict[str, tuple[int, int]] = {}
    #: A counter's increase, a gauge's value, or a histogram's observations.
    measurements: list[tuple[MethodMetric, list[float]]] = []
    #: The number of measurements that were dropped because of a limit.
    n_dropped: int = 0


decode_overview = msgspec.msgpack.Decoder(Overview).decode
