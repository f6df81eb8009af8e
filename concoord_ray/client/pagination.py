"""Read listings page by page, so that other calls run between the pages.

The cursor is an object id, so an object that exists throughout is listed exactly once, even across a failover. The
``read`` parameters send one read and return its result.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec.structs import replace

from concoord_ray.client.client_thread import Client
from concoord_ray.client.sharded_families import ShardsReached
from concoord_ray.inputs.quoting import quoted
from concoord_ray.protocol.commands import ListLockTable, ListObjects, decode_plain
from concoord_ray.protocol.family_keys import key_of
from concoord_ray.runtime.typed import Keys

if TYPE_CHECKING:
    from concoord_ray.protocol.reports import SessionUses, Uses

_Report = TypeVar("_Report", "Uses", "SessionUses")


def list_all(read: Callable[[ListObjects], Any], command: ListObjects | None) -> Iterator[tuple[int, str]]:
    """Yield the id and name of each object, in order of creation. Objects that are created meanwhile are left out."""
    while command is not None:
        objects, command = _decode_page(command, read(command))
        yield from objects


def count_keys(read: Callable[[ListObjects], Any], family: int) -> int:
    """Return the number of a family's keys in one ensemble."""
    count = 0
    command: ListObjects | None = ListObjects(family=family, counts=True)
    while command is not None:
        page, command = _decode_page(command, read(command))
        count += page if isinstance(page, int) else len(page)
    return count


def _decode_page(command: ListObjects, result: bytes) -> tuple[Any, ListObjects | None]:
    """Return the objects of a page, or their number, and the command for the next page, if there is one."""
    objects, after, below = decode_plain(result)
    return objects, replace(command, after=after, below=below) if after else None


class KeyIterator(Keys):
    """The result of a family's ``keys()``. An unreachable ensemble's error is raised after all other keys."""

    def __init__(
        self, operation: str, families: dict[str, int], client_of: Callable[[str], Client], prefix: str | None = None
    ) -> None:
        """``families`` maps each ensemble's name, as passed to ``client_of``, to the family's id in that ensemble."""
        if not isinstance(prefix, (str, type(None))):
            raise TypeError(f"keys(prefix={quoted(prefix)}): give a string. Only string keys have prefixes.")
        #: What the text of each listed key starts with. The ensemble's own filter ignores case and position.
        self._prefix = "" if prefix is None else f"'{prefix}"
        containing = self._prefix and f"[{self._prefix}"
        #: The reads that are still to be made, each with the name of its ensemble.
        self._pages = deque(
            (name, ListObjects(family=family, containing=containing)) for name, family in families.items()
        )
        self._client_of = client_of
        self._progress = ShardsReached(operation, families)
        #: The ids and names of the keys that were read, and not yet returned.
        self._fetched: deque[tuple[int, str]] = deque()

    def __next__(self) -> str | int:
        while self._pages and not self._fetched:
            name, command = self._pages[0]
            with self._progress.step(name):
                self._add(self._client_of(name).call(command, readonly=True))
            self._pages.popleft()
        return self._pop_key(StopIteration)

    async def __anext__(self) -> str | int:
        while self._pages and not self._fetched:
            name, command = self._pages[0]
            with self._progress.step(name):
                self._add(await self._client_of(name).call_async(command, readonly=True))
            self._pages.popleft()
        return self._pop_key(StopAsyncIteration)

    def _add(self, result: bytes) -> None:
        """Buffer the result of the first read in ``_pages``, and queue the same ensemble's next page behind it."""
        name, command = self._pages[0]
        objects, following = _decode_page(command, result)
        self._fetched += (row for row in objects if row[1].startswith(self._prefix, 0, -1))
        if following is not None:
            self._pages.insert(1, (name, following))

    def _pop_key(self, end: type[Exception]) -> str | int:
        """Return the next key. After the last, raise the error of an ensemble that has failed, or else ``end``."""
        if not self._fetched:
            self._progress.check()
            raise end
        _, name = self._fetched.popleft()
        return key_of(name)


def read_lock_table(
    read: Callable[[ListLockTable], Any], command: ListLockTable, decode: Callable[[bytes], _Report]
) -> _Report:
    """Read all pages of holders and waiters, and merge them into a report of the ``limit`` most contended objects."""
    page, after = read(command)
    report: _Report = decode(page)
    while after:
        page, after = read(replace(command, after=after))
        more: _Report = decode(page)
        used = sorted((*report.used, *more.used), key=lambda use: -use.n_waiting)[: command.limit]
        report = dataclasses.replace(more, n_used=report.n_used + more.n_used, used=tuple(used))
    return report
