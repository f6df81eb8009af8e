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
from functools import partial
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
#: The length of a node id prefix that is enough to distinguish nodes.
NODE_CHARACTERS = 8


def show(
    options: argparse.Namespace,
    fetch: Callable[[], _T],
    as_text: Callable[[_T], str],
    as_plain: Callable[[_T], Any] = msgspec.to_builtins,
) -> _T:
    """Print the result of ``fetch()`` as text or as JSON, and return it. With ``--watch``, repeat until Ctrl-C."""
    logging.getLogger("concoord_ray").setLevel(logging.ERROR)  # The result shows outages, so log no warnings.
    result = fetch()
    if options.watch:  # ``watch`` never returns: only Ctrl-C ends it.
        watch = partial(_watch_as_json, as_plain) if options.json else partial(_watch_as_text, as_text)
        watch(_repeated(fetch, result, options.interval), options)
    text = json.dumps(as_plain(result), indent=2) if options.json else as_text(result)
    if text:  # For an empty list, print no empty line.
        print(text, file=options.results, flush=True)  # ``results`` is the real standard output.
    return result


def _repeated(fetch: Callable[[], _T], result: _T, interval_s: float) -> Iterator[tuple[_T, str]]:
    """Poll ``fetch`` for ever. Yield (last successful result, error text of the latest attempt or "")."""
    fault = ""
    while True:
        yield result, fault
        time.sleep(interval_s)
        try:
            result = fetch()
            fault = ""
        except ConcoordError as error:
            fault = str(error)


def _watch_as_json(
    as_plain: Callable[[_T], Any], updates: Iterator[tuple[_T, str]], options: argparse.Namespace
) -> None:
    """Print a line of JSON for each result in ``updates``. An error goes to standard error instead."""
    for result, fault in updates:
        if fault:
            print(fault, file=sys.stderr, flush=True)
        else:
            print(json.dumps(as_plain(result)), file=options.results, flush=True)


def _watch_as_text(
    as_text: Callable[[_T], str], updates: Iterator[tuple[_T, str]], options: argparse.Namespace
) -> None:
    """Print each result in ``updates`` under a title with the time. On a terminal, redraw it in place."""
    console = Console(file=options.results, highlight=False)
    screen = Live(console=console, screen=True, auto_refresh=False) if console.is_terminal else contextlib.nullcontext()
    with screen as live:
        for result, fault in updates:  # If a fetch has failed, ``fault`` is its error, and ``result`` is stale.
            now = time.strftime("%H:%M:%S")
            if fault:
                title = f"{now}: {fault}\n\nAs it was before:"
            else:
                title = f"{now}, every {options.interval:g} s. Ctrl-C ends."
            text = f"{title}\n\n{as_text(result)}\n"
            if live is None:
                print(text, file=options.results, flush=True)
            else:
                live.update(Text(text), refresh=True)


def columns(rows: Iterable[Sequence[str]], indent: str = "") -> list[str]:
    """Return the lines of a table, with aligned columns, and without columns that are empty in all rows."""
    table = [[printable(cell) for cell in row] for row in rows]
    # ``cell_len`` is the width on a terminal, where a Chinese character occupies two cells.
    widths = [max(map(cell_len, column)) for column in zip(*table, strict=True)]
    lines = []
    for row in table:
        padded = [cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True) if width]
        lines.append(indent + "  ".join(padded).rstrip())
    return lines


def duration(seconds: float) -> str:
    """Return a duration in its two largest units: "12 s", "3 min 20 s", "2 d 4 h"."""
    if seconds < 9.95:  # Short durations get one decimal. Anything more would round to 10.
        return f"{max(0.0, seconds):.1f} s"
    left = round(seconds)
    units = [(unit, size) for unit, size in _UNITS if size <= left]
    parts = []
    for unit, size in units[:2]:
        count, left = divmod(left, size)
        if count:
            parts.append(f"{count} {unit}")
    return " ".join(parts)
