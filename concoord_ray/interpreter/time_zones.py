"""Describe the local time zone of this process as text, and load that zone in another process.

The text is "NAME RULE": the zone's name in the IANA database, and its current POSIX rule, such as
"Europe/Paris CET-1CEST,M3.5.0,M10.5.0/3". The rule serves a node without that database, and a zone without a name. UTC
is the empty text.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import struct
import time
import zoneinfo
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

_SYSTEM_ZONE = "/etc/localtime"
#: The C library's default for a ``TZ`` such as "CET-1CEST", which does not say when summer time begins and ends.
_DEFAULT_DATES = ",M3.2.0,M11.1.0"
#: A header and a data block of a TZif file (RFC 8536) without transitions, so that the rule in its footer always holds.
_EMPTY_BLOCK = b"TZif2" + bytes(15) + struct.pack(">6l", 0, 0, 0, 0, 1, 1) + bytes(7)


def local_zone() -> str:
    """Return the text for the zone of this process."""
    is_utc = not (time.timezone or time.altzone)  # London has an offset only in summer.
    return "" if is_utc else _describe(os.environ.get("TZ") or _SYSTEM_ZONE, time.tzname)


@functools.cache
def load_zone(text: str) -> zoneinfo.ZoneInfo:
    """Return the zone for a text from ``local_zone``, other than that of UTC."""
    name, _, rule = text.partition(" ")
    if name:
        with contextlib.suppress(zoneinfo.ZoneInfoNotFoundError):
            return zoneinfo.ZoneInfo(name)
    return zoneinfo.ZoneInfo.from_file(io.BytesIO(2 * _EMPTY_BLOCK + f"\n{rule}\n".encode()))


@functools.cache
def _describe(variable: str, _names: tuple[str, str]) -> str:
    """Return the first zone that agrees with the C library, which sees a new ``TZ`` only after ``time.tzset``."""
    now_s = int(time.time())
    offset_s = time.localtime(now_s).tm_gmtoff
    for text in _candidates(variable.removeprefix(":")):
        with contextlib.suppress(ValueError):  # Not a valid rule.
            if datetime.fromtimestamp(now_s, load_zone(text)).utcoffset() == timedelta(seconds=offset_s):
                return text
    hours, minutes = divmod(abs(offset_s) // 60, 60)
    return f" LOCAL{'-' if offset_s > 0 else '+'}{hours}:{minutes:02}"  # POSIX counts westwards.


def _candidates(variable: str) -> Iterator[str]:
    """Yield the zones that a ``TZ`` may mean: a file, a rule, or else the system's zone."""
    for folder in ("/", *zoneinfo.TZPATH):
        yield from _zone_in(Path(folder, variable))
    yield f" {variable}"
    yield f" {variable}{_DEFAULT_DATES}"
    yield from _zone_in(Path(_SYSTEM_ZONE))


def _zone_in(file: Path) -> Iterator[str]:
    """Yield the text for a TZif file, if it exists."""
    try:
        *_, rule, _ = file.read_bytes().rsplit(b"\n", 2)
    except (OSError, ValueError):
        return
    # Mounting the host's /etc/localtime into a container overwrites the image's file for UTC, under that name.
    name = str(file.resolve()).partition("/zoneinfo/")[2]
    yield f"{'' if name.endswith('UTC') else name} {rule.decode(errors='replace')}"
