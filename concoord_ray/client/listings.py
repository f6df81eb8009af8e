"""Read listings page by page, so that other calls run between the pages.

The pages go by object id. So an object that exists all the time is listed once, even if the leader changes meanwhile.
``read`` sends one read, and returns its result.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from msgspec.structs import replace

from concoord_ray.protocol.commands import Command, ListObjects, ListUses, decode_plain
from concoord_ray.protocol.reports import SessionUses, Uses

_Report = TypeVar("_Report", Uses, SessionUses)


def list_all(read: Callable[[Command], Any], command: ListObjects) -> Iterator[tuple[int, str]]:
    """Yield the id and name of each object, in order of creation. Objects that are created meanwhile are left out."""
    while True:
        found, after, below = decode_plain(read(command))
        yield from found
        if not after:
            return
        command = replace(command, after=after, below=below)


def all_uses(read: Callable[[Command], Any], command: ListUses, decode: Callable[[bytes], _Report]) -> _Report:
    """Return one report for all pages."""
    page, after = read(command)
    report: _Report = decode(page)
    while after:
        page, after = read(replace(command, after=after))
        more: _Report = decode(page)
        used = sorted((*report.used, *more.used), key=lambda each: -each.n_waiting)[: command.limit]
        report = dataclasses.replace(more, n_used=report.n_used + more.n_used, used=tuple(used))
    return report
