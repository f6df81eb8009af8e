"""An object's code runs in the time zone of the process that created it, whichever zone its replica is in."""

# ruff: noqa: DTZ001, DTZ005, DTZ006, DTZ012

from __future__ import annotations

import asyncio
import os
import time
import zoneinfo
from collections.abc import Callable, Iterator
from datetime import date, datetime, timedelta
from typing import Any
from unittest import mock

import pandas as pd
import pytest
from dateutil.tz import tzlocal

import concoord_ray as concoord
from concoord_ray.interpreter.time_zones import load_zone, local_zone

SetZone = Callable[[str], None]
PACIFIC = "America/Los_Angeles"
#: Winter, summer, both passes through an hour that Los Angeles repeats, and a day under its rules of before 2007.
INSTANTS = 1_700_000_000.5, 1_720_000_000, 1_699_173_000, 1_699_176_600, 1_143_000_000


@pytest.fixture
def set_zone() -> Iterator[SetZone]:
    with pytest.MonkeyPatch.context() as patch:

        def change(zone: str) -> None:
            patch.setenv("TZ", zone)
            time.tzset()

        yield change
    time.tzset()


def hours_ahead() -> float:
    return round((datetime.now() - datetime(*time.gmtime()[:6])).total_seconds() / 900) / 4


def readings() -> list[Any]:
    found: list[Any] = [datetime(2024, 3, 10, 2, 30).timestamp()]  # Los Angeles skips this time.
    found += [time.timezone, time.altzone, time.daylight, time.tzname, time.mktime((2024, 14, 33, 25, 0, 0, 0, 0, -1))]
    for instant in INSTANTS:
        moment = datetime.fromtimestamp(instant)
        found += [moment, moment.fold, moment.timestamp(), repr(moment.astimezone()), date.fromtimestamp(instant)]
        fields = time.localtime(instant)
        found += [fields, time.mktime(fields), time.ctime(instant), time.strftime("%H %Z %z", fields)]
        found.append(str(datetime.fromtimestamp(instant, tzlocal())))
    return [*found, hours_ahead(), round((pd.Timestamp.now() - datetime.now()).total_seconds() / 900)]


@concoord.replicated
class Clock:
    def __init__(self, _: int = 0) -> None:
        self.seen = [readings()]
        concoord.call_later(1, self.look)
        self.task = asyncio.create_task(self._later())

    async def _later(self) -> None:
        await asyncio.sleep(2)
        self.look()

    def look(self) -> None:
        self.seen.append(readings())

    @concoord.readonly
    def all(self) -> list[Any]:
        return [*self.seen, readings()]


@concoord.replicated
class Coupons:
    def is_valid(self, until: datetime) -> bool:
        return datetime.now() < until

    def hours_ahead(self) -> float:
        return hours_ahead()


@pytest.mark.parametrize(
    "zone", [PACIFIC, "Europe/London", "Australia/Sydney", "EAST-13", "CET-1CEST,M3.5.0,M10.5.0/3"]
)
def test_all_code_of_an_object_has_its_creators_zone(set_zone: SetZone, zone: str) -> None:
    set_zone(zone)
    expected = readings()
    with concoord.testing.local() as ensemble:
        clock, family = Clock.remote(), Clock.options(name="clocks").keyed()
        set_zone("Asia/Tokyo")
        ensemble.restart()
        ensemble.advance(3)
        concoord.upgrade(clock, Clock, migrate=lambda self: self.look(), force=True)
        family.configure(1)
        assert clock.all() == [expected] * 5
        assert family["new"].all() == [expected] * 2
        assert (hours_ahead(), time.tzname) == (9, ("JST", "JST"))


class Stamped:
    def __reduce__(self) -> tuple[Any, ...]:
        return datetime.now, ()


@pytest.mark.usefixtures("concoord_local")
def test_a_clock_that_is_read_while_the_class_loads_leaves_the_constructor_its_zone(set_zone: SetZone) -> None:
    @concoord.replicated(determinism="ignore")
    class Shift:
        loaded_at = Stamped()

        def __init__(self) -> None:
            self.hours = hours_ahead()

        def get(self) -> float:
            return self.hours

    set_zone("Asia/Tokyo")
    assert Shift.remote().get() == 9


@pytest.mark.usefixtures("concoord_local")
def test_objects_of_different_zones_share_an_ensemble(set_zone: SetZone) -> None:
    set_zone("UTC")
    on_utc = Coupons.remote()
    set_zone(PACIFIC)
    until = datetime.now() + timedelta(hours=1)
    assert (Coupons.remote().is_valid(until), on_utc.is_valid(until)) == (True, False)


@pytest.mark.usefixtures("concoord_local")
def test_an_upgrade_changes_the_zone_only_if_asked(set_zone: SetZone) -> None:
    set_zone("UTC")
    family = Coupons.options(name="coupons").keyed()
    assert family["old"].hours_ahead() == 0
    set_zone("Asia/Kolkata")
    concoord.upgrade(family, Coupons, force=True)
    concoord.upgrade(family, Coupons, local_time_zone=True, dry_run=True)
    assert family["old"].hours_ahead() == 0
    concoord.upgrade(family, Coupons, local_time_zone=True)
    assert family["old"].hours_ahead() == family["new"].hours_ahead() == 5.5


def test_a_node_without_the_zones_name_follows_its_rule(set_zone: SetZone) -> None:
    set_zone(PACIFIC)
    name, rule = local_zone().split()
    assert name == PACIFIC
    for instant in INSTANTS[:4]:
        by_rule = datetime.fromtimestamp(instant, load_zone(f"No/Such_Zone {rule}"))
        assert str(by_rule) == str(datetime.fromtimestamp(instant, zoneinfo.ZoneInfo(PACIFIC)))


def test_a_variable_that_the_process_has_not_applied_is_ignored(set_zone: SetZone) -> None:
    set_zone("EAST-5:30")
    with mock.patch.dict(os.environ, TZ=PACIFIC):
        assert datetime.now(load_zone(local_zone())).utcoffset() == timedelta(hours=5.5)
