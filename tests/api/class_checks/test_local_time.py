"""A class that uses the local time zone gets one warning, if the process that decorates it is not on UTC."""

# ruff: noqa: DTZ001, DTZ002, DTZ005, DTZ006, DTZ011

from __future__ import annotations

import dataclasses
import linecache
import time
import warnings
from collections.abc import Callable, Iterator
from datetime import date, datetime, timezone
from typing import Any

import numpy as np
import pytest

import concoord_ray as concoord

UTC = timezone.utc
now = _dflt_clock = datetime.now
SetZone = Callable[[str], None]


@pytest.fixture(autouse=True)
def set_zone() -> Iterator[SetZone]:
    with pytest.MonkeyPatch.context() as patch:

        def change(zone: str) -> None:
            patch.setenv("TZ", zone)
            time.tzset()

        change("PST8PDT,M3.2.0,M11.1.0")
        yield change
    time.tzset()


def warnings_of(cls: type, **options: Any) -> list[warnings.WarningMessage]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        concoord.replicated(**options)(cls)
    return caught


def class_with(method: Callable[..., Any]) -> type:
    return type("Agenda", (), {"__module__": __name__, "act": method})


def read_clock(*_: object) -> datetime:
    return _dflt_clock()  # A dataclass has such names for its factories.


@dataclasses.dataclass
class Entry:
    created: datetime = dataclasses.field(default_factory=datetime.now)


@pytest.mark.parametrize(
    ("method", "text"),
    [
        (lambda _, deadline: (deadline - datetime.now()).total_seconds(), "datetime.now()"),
        (concoord.readonly(lambda _: datetime.now().hour), "datetime.now()"),
        (lambda _: now(), "datetime.now()"),
        (lambda _: date.today(), "date.today()"),
        (lambda _: datetime.today(), "today()"),
        (lambda _: time.localtime(), "localtime()"),
        (lambda _: time.strftime("%H"), "strftime()"),
        (lambda _, seconds: datetime.fromtimestamp(seconds), "datetime.fromtimestamp()"),
        (lambda _, moment: moment.astimezone().hour, "astimezone()"),
        (lambda _: datetime.now(UTC).astimezone(), "astimezone()"),
        (lambda _: datetime.now().astimezone(), "astimezone()"),
        (lambda _, fields: time.mktime(fields), "mktime()"),
        (lambda _: Entry(), "default_factory=datetime.now"),
        (lambda _: read_clock(), "datetime.now()"),
    ],
)
def test_local_time_is_reported(method: Callable[..., Any], text: str) -> None:
    (warning,) = warnings_of(class_with(method))
    assert f"{text} at {__file__}:" in str(warning.message)


@pytest.mark.parametrize(
    "method",
    [
        lambda _: datetime.now(UTC),
        lambda _: datetime.now(tz=timezone.utc).date(),
        lambda self: datetime.now(self.zone or UTC),
        lambda _, zone: datetime.now(*zone),
        lambda _: datetime.now().timestamp(),
        lambda _: datetime.now().astimezone(UTC),
        lambda _, moment: moment.astimezone(tz=UTC),
        lambda self, moment: moment.astimezone(*self.zones),
        lambda _, moment: moment.astimezone().timestamp(),
        lambda _, seconds: datetime.fromtimestamp(seconds, UTC),
        lambda _: time.strftime("%H", time.gmtime()),
        lambda _: datetime(2030, 1, 1).strftime("%H"),
        lambda _: (time.time(), concoord.now()),
        lambda self: (self.clock.now(), self.calendar.today()),
        concoord.readonly(lambda _: id(time.time())),
    ],
)
def test_an_instant_or_a_given_zone_is_not_reported(method: Callable[..., Any]) -> None:
    assert warnings_of(class_with(method)) == []


def test_the_advice_for_the_clock_of_numpy_causes_no_warning() -> None:
    with pytest.raises(concoord.NotDeterministic, match=r'numpy\.datetime64\(time\.time_ns\(\), "ns"\)'):
        warnings_of(class_with(lambda _: np.datetime64("now")))
    assert warnings_of(class_with(lambda _: np.datetime64(time.time_ns(), "ns"))) == []


@pytest.mark.parametrize(("zone", "count"), [("UTC0", 0), ("GMT0", 0), ("GMT0BST,M3.5.0/1,M10.5.0", 1), ("JST-9", 1)])
def test_a_class_gets_one_warning_unless_the_zone_is_always_utc(set_zone: SetZone, zone: str, count: int) -> None:
    class Agenda:
        async def left_s(self, deadline: datetime) -> float:
            return (deadline - datetime.now()).total_seconds()

        def is_due(self, day: date) -> bool:
            return day <= date.today()

    set_zone(zone)
    assert len(warnings_of(Agenda)) == count
    assert warnings_of(Agenda, determinism="ignore") == []


@pytest.mark.usefixtures("concoord_local")
def test_the_warning_has_the_line_and_the_remedy_also_after_calls_in_this_process() -> None:
    agenda: Any = concoord.replicated(class_with(lambda _: datetime.now(UTC).year))
    assert agenda.remote().act() > 2000
    (warning,) = warnings_of(class_with(lambda _: datetime.now()))
    assert "lambda _: datetime.now()" in linecache.getline(warning.filename, warning.lineno)
    assert "datetime.now(timezone.utc)" in str(warning.message)
