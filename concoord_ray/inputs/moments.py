"""Read points in time: "10 minutes ago", ISO 8601, or a ``datetime``."""

from __future__ import annotations

import re
from datetime import datetime, timedelta, timezone

from concoord_ray.errors import ConfigurationError
from concoord_ray.inputs.durations import parse_seconds
from concoord_ray.inputs.quoting import quoted
from concoord_ray.inputs.text import trimmed

#: ``fromisoformat`` takes any separator, and an offset after the hour. To it, 2026-03-01_14-05 is 14:00 at UTC-5.
_ISO = (
    r"(?P<local>\d{4}-?\d\d-?\d\d(?:[T ]\d\d(?:(?::?\d\d){1,2}(?:[.,]\d+)?)?)?)"
    r"(?: ?(?P<utc>Z|UTC)|(?<![T -]\d\d) ?(?P<offset>[+-]\d\d):?(?P<minutes>\d\d)?)?"
)


def parse_moment(text: str) -> datetime:
    """Return the time that a text names. It is naive if the text has no zone. Raises ConfigurationError."""
    moment = trimmed(text)
    try:
        if iso := re.fullmatch(_ISO, moment, re.IGNORECASE):
            local = datetime.fromisoformat(iso["local"])
            if iso["offset"]:
                return datetime.fromisoformat(f"{local.isoformat()}{iso['offset']}:{iso['minutes'] or '00'}")
            return local.replace(tzinfo=timezone.utc) if iso["utc"] else local
        if ago := re.fullmatch(r"(\d.*?[a-z])(?: ago)?", moment, re.IGNORECASE):
            return datetime.now(timezone.utc) - timedelta(seconds=parse_seconds(ago[1]))
    except (ValueError, OverflowError):
        pass
    raise ConfigurationError(f"{quoted(text)}: give a time such as 2026-03-01T14:05:00Z, or '10 minutes ago'.")


def unix_time_s(moment: datetime, setting: str) -> float:
    """Return a time in seconds since 1970. Raises ConfigurationError if its clocks show it twice, or never.

    A time that is shown twice is accepted if it has a zone, or has ``fold=1`` for the second time.
    """
    first_s = moment.replace(fold=0).timestamp()
    second_s = moment.replace(fold=1).timestamp()
    is_skipped = first_s > second_s
    if is_skipped or (first_s < second_s and moment.tzinfo is None and not moment.fold):
        in_utc = sorted(datetime.fromtimestamp(time_s, timezone.utc).isoformat() for time_s in (first_s, second_s))
        problem = (
            "never occurs, since the clocks go forward" if is_skipped else "occurs twice, since the clocks go back"
        )
        raise ConfigurationError(
            f"{setting}={moment.replace(tzinfo=None)}: this local time {problem}. Give UTC: {' or '.join(in_utc)}."
        )
    return moment.timestamp()
