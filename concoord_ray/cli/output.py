"""Print a command's result as text for people or as JSON for programs: once, or repeatedly with ``--watch``.

Names and reprs come from users. Control characters and line breaks in them are always escaped.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import logging
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, TypeVar

import msgspec
from rich.cells import cell_len
from rich.console import Console
from rich.live import Live
from rich.text import Text

from concoord_ray.errors import ConcoordError
from concoord_ray.logs import printable

_T = TypeVar("_T")
_UNITS = (("d", 86400), ("h", 3600), ("min", 60), ("s", 1))
#: Enough of a node's id to tell it from others.
NODE_CHARACTERS = 8


def show(
    options: argparse.Namespace,
    look: Callable[[], _T],
    as_text: Callable[[_T], str],
    as_plain: Callable[[_T], Any] = msgspec.to_builtins,
) -> _T:
    """Print the result of ``look()`` as text or as JSON, and return it. With ``--watch``, repeat until Ctrl-C."""
    logging.getLogger("concoord_ray").setLevel(logging.ERROR)  # The result itself names members that do not answer.
    found = look()
    if options.watch:
        _watch(options, _repeated(look, found, options.interval), as_text, as_plain)
    text = json.dumps(as_plain(found), indent=2) if options.json else as_text(found)
    if text:  # For an empty list, print no empty line.
        print(text, file=options.results, flush=True)
    return found


def _repeated(look: Callable[[], _T], found: _T, interval_s: float) -> Iterator[tuple[_T, str]]:
    """Call ``look`` at intervals, for ever. Yield its last good result, with the error if the latest call failed."""
    fault = ""
    while True:
        yield found, fault
        time.sleep(interval_s)
        try:
            found = look()
            fault = ""
        except ConcoordError as error:
            fault = str(error)


def _watch(
    options: argparse.Namespace,
    looks: Iterator[tuple[_T, str]],
    as_text: Callable[[_T], str],
    as_plain: Callable[[_T], Any],
) -> None:
    """Print each result in ``looks``: a line of JSON with ``--json``, else text, redrawn in place on a terminal."""
    console = Console(file=options.results, highlight=False)
    is_live = console.is_terminal and not options.json
    with Live(console=console, screen=True, auto_refresh=False) if is_live else contextlib.nullcontext() as live:
        for found, fault in looks:
            if options.json:
                print(fault or json.dumps(as_plain(found)), file=sys.stderr if fault else options.results, flush=True)
                continue
            now = time.strftime("%H:%M:%S")
            title = (
                f"{now}: {fault}\n\nAs it was before:"
                if fault
                else f"{now}, every {options.interval:g} s. Ctrl-C ends."
            )
            text = f"{title}\n\n{as_text(found)}\n"
            if live is None:
                print(text, file=options.results, flush=True)
            else:
                live.update(Text(text), refresh=True)


def columns(rows: Iterable[Sequence[str]], indent: str = "") -> list[str]:
    """Return the lines of a table, with aligned columns, and without columns that are empty in all rows."""
    table = [[printable(cell) for cell in row] for row in rows]
    widths = [max(map(cell_len, column)) for column in zip(*table, strict=True)]
    return [
        indent
        + "  ".join(
            cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True) if width
        ).rstrip()
        for row in table
    ]


def duration(seconds: float) -> str:
    """Return a duration in its two largest units: "12 s", "3 min 20 s", "2 d 4 h"."""
    if seconds < 9.95:
        return f"{max(0.0, seconds):.1f} s"
    left = round(seconds)
    parts: list[str] = []
    for unit, size in _UNITS:
        count, left = divmod(left, size)
        if count or parts:
            parts.append(f"{count} {unit}" if count else "")
        if len(parts) == 2:
            break
    return " ".join(filter(None, parts))
