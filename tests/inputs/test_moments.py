"""A point in time is read as it was meant, or is refused."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone

import pytest

from concoord_ray.api.saved_state.restore_sources import checked_time
from concoord_ray.errors import ConfigurationError
from concoord_ray.inputs.moments import parse_moment


@pytest.fixture(autouse=True)
def in_new_york() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "EST5EDT,M3.2.0,M11.1.0")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    "clock", ["T14:05:00Z", " 14:05 UTC", "T14:05:00.000+00:00", "T09:05", "T09:05-05", " 15:05:00 +0100", "t14:05z\r"]
)
def test_the_spellings_of_a_time(clock: str) -> None:
    assert parse_moment(f"2026-03-01{clock}").astimezone() == datetime(2026, 3, 1, 14, 5, tzinfo=timezone.utc)


@pytest.mark.parametrize("text", ["90 minutes ago", "1.5h ago", "1 hour 30 min ago", "90m"])
def test_a_time_ago(text: str) -> None:
    before = datetime.now(timezone.utc)
    assert before <= parse_moment(text) + timedelta(minutes=90) <= datetime.now(timezone.utc)


@pytest.mark.parametrize(
    "text",
    ["2026-03-01_14-05", "2026-03-01T14-05", "2026-03-01T14-05-00Z", "2026-03-01-14:05", "noon", "600", "1M ago"],
)
def test_a_doubtful_time_is_refused(text: str) -> None:
    with pytest.raises(ConfigurationError, match="give a time such as"):
        parse_moment(text)


@pytest.mark.parametrize(("text", "problem"), [("2024-11-03 01:30", "occurs twice"), ("2024-03-10 02:30", "never")])
def test_a_local_time_must_occur_once(text: str, problem: str) -> None:
    with pytest.raises(ConfigurationError, match=problem):
        checked_time(parse_moment(text))


def test_a_repeated_time_is_told_apart_by_its_zone_or_its_fold() -> None:
    second = checked_time(parse_moment("2024-11-03T06:30Z"))
    assert checked_time(parse_moment("2024-11-03 01:30-05:00")) == second
    assert checked_time(parse_moment("2024-11-03 01:30").replace(fold=1)) == second
