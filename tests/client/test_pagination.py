"""Listings that come in several pages."""

from __future__ import annotations

import copy
from types import SimpleNamespace
from typing import Any

from concoord_ray.client.pagination import read_lock_table
from concoord_ray.protocol.commands import ListLockTable
from concoord_ray.protocol.reports import Uses


def report(n_used: int, *waiting: int) -> Any:
    used: Any = tuple(SimpleNamespace(n_waiting=each) for each in waiting)
    return Uses(9, 9, 9, n_used, used)


def test_a_report_counts_the_uses_of_all_pages_and_lists_the_most_awaited() -> None:
    pages = {0: (report(2, 4, 1), 10), 10: (report(0), 20), 20: (report(5, 7, 2), 0)}
    decode: Any = copy.copy
    assert read_lock_table(lambda command: pages.pop(command.after), ListLockTable(3), decode) == report(7, 7, 4, 2)
