"""``concoord inspect``: show one replicated object, or a family (a set of objects that are addressed by key).

The ensemble returns an ``ObjectReport``: the object's class, size and state, the *holders* of its locks or permits, and
its *waiters*, the calls that are blocked in it.
"""

from __future__ import annotations

import argparse
import dataclasses
import time
from functools import partial
from typing import Any

import msgspec
from rich.filesize import decimal

from concoord_ray.api.ensembles import ensemble
from concoord_ray.api.operations import inspection
from concoord_ray.cli.options import OBJECT_HELP, add_command, add_number, add_output_options, meanings_of
from concoord_ray.cli.output import columns, duration, show
from concoord_ray.cli.ps import deadlock_lines, object_lines, older_lines, outgoing_lines, suspended_lines
from concoord_ray.executor.creation.constructor_arguments import is_field
from concoord_ray.logs import printable
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.protocol.reports import MAX_MEASURED_BYTES, ObjectReport

#: The maximum characters shown of an object's repr, and of a key. ``--json`` shows more.
_REPR_CHARACTERS = 300
_NAME_CHARACTERS = 50


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand. ``anywhere`` is the parent parser with the options of all commands (``--address``)."""
    parser = add_command(
        subparsers,
        anywhere,
        "inspect",
        _inspect,
        help="show one object: its state, class, methods and size, who holds it and who waits in it",
        description="Show one object: its first attributes or entries, its class and where that comes from, its "
        "methods and size, who holds it and who waits in it. Its __repr__ runs on the leader.",
    )
    parser.add_argument("object", metavar="OBJECT", help=OBJECT_HELP)
    add_number(parser, "--limit", 10, (1, 100_000), "list so many attributes or entries, holders and waiters")
    add_output_options(parser)


def _inspect(options: argparse.Namespace) -> int:
    """Print the report on one object."""
    connect(options.address)
    fetch = partial(report_on, meanings_of(options)[0], options.name, options.limit)
    show(options, fetch, report_as_text, report_as_plain)
    return 0


def report_on(target: str | int, name: str, limit: int) -> ObjectReport:
    """Return an object's report. A family, or an object too large to measure, gets its size in the last snapshot."""
    report = inspection.inspect(target, ensemble=name, limit=limit)
    is_too_large = report.size_bytes is None
    if not (is_too_large or report.info.is_family):
        return report
    min_bytes = MAX_MEASURED_BYTES if is_too_large else 0  # A smaller size would be from before the object grew.
    for size in ensemble.status(name).sizes.largest:
        if size.object_id == report.info.object_id and size.size_bytes > min_bytes:
            return dataclasses.replace(report, size_bytes=size.size_bytes)
    return report


def report_as_plain(report: ObjectReport) -> dict[str, Any]:
    """Return an object's report as one flat dictionary, for ``--json``."""
    info = report.info
    use = msgspec.to_builtins(report.use)  # The object's identity, holders and waiters.
    return {
        **{name: use.pop(name) for name in ("object_id", "name", "class_name")},  # Popped, so that they come first.
        "class": report.origin,
        "source": info.about.place or None,  # The class's "file:line".
        "version": info.about.class_id.hex(),
        "version_number": info.version,
        "release": report.release or None,
        "methods": {name: _kind(flags) for name, flags in info.methods.items()},
        # The constructor's arguments. ``given`` also has entries for their parts, such as "config.size": omit those.
        "arguments": {name: text for name, text in info.given.items() if not is_field(name)},
        "size_bytes": report.size_bytes,
        "fault": report.fault or None,  # Why the object cannot be saved in a snapshot.
        "difference": report.difference or None,  # A warning if its state diverges between replicas.
        "timer_failure": None if report.timer_failure is None else dataclasses.asdict(report.timer_failure),
        "repr": report.text,
        "state": [{"name": entry.name, "value": entry.text} for entry in report.state],
        "n_state": report.n_state,  # The total number of attributes or entries; ``state`` may have only the first.
        "deadlocks": msgspec.to_builtins(report.deadlocks),
        "n_outgoing": report.n_outgoing,  # Its unfinished calls to Ray tasks and actors.
        "outgoing": msgspec.to_builtins(report.outgoing),
        "older": msgspec.to_builtins(report.older),  # Calls that still run code from before an upgrade.
        "suspended": msgspec.to_builtins(report.suspended),
        "figures": report.figures,
        "last_calls": msgspec.to_builtins(report.last_calls),
        **use,
    }


def report_as_text(report: ObjectReport) -> str:
    """Format a report for the terminal: holders, waiters and deadlocks first, then class, size, state and errors."""
    info = report.info
    kinds = {name: _kind(flags) for name, flags in sorted(info.methods.items())}
    methods = [f"{name} ({kind})" if kind else name for name, kind in kinds.items()]
    rows = [
        ("class", report.origin),
        ("source", info.about.place or "comes with concoord_ray"),  # Built-in classes record no "file:line".
        ("version", f"{info.version} ({info.about.class_id.hex()[:6]})"),
        *([("release", printable(report.release))] if report.release else []),
        ("methods", ", ".join(methods)),
        ("size", _size_as_text(report)),
    ]
    if report.figures:
        rows.append(("figures", ", ".join(_figure_as_text(name, value) for name, value in report.figures.items())))
    repeats_state = report.state and report.text.startswith(f"{info.class_name}({report.state[0].name}=")
    if report.text and not repeats_state:  # ``text`` is the repr. Omit it if it only lists the attributes again.
        rows.append(("repr", _cut(report.text, _REPR_CHARACTERS)))
    lines = columns(rows) + _last_call_lines(report) + _state_lines(report)
    if report.difference:  # A warning that the object's state diverges between replicas.
        lines = [*lines, "", printable(report.difference)]
    if (failure := report.timer_failure) is not None:
        at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(failure.at_s))
        heading = f"Exceptions in the background: {failure.count}. The last, at {at}:"
        lines = [*lines, "", heading, *map(printable, failure.traceback.splitlines())]
    _, *use_lines = object_lines([report.use])  # Without the empty line that begins a block.
    use_lines += suspended_lines(report.suspended)
    use_lines += outgoing_lines(report.outgoing, report.n_outgoing)  # Its unfinished calls to Ray tasks and actors.
    use_lines += older_lines(report.older)  # Calls that still run code from before an upgrade.
    return "\n".join([*use_lines, *deadlock_lines(report.deadlocks), "", *lines])


def _figure_as_text(name: str, value: float) -> str:
    shown = duration(value) if name.endswith("_seconds") else f"{value:,.0f}"
    return f"{name.removesuffix('_seconds').replace('_', ' ')} {shown}"


def _last_call_lines(report: ObjectReport) -> list[str]:
    """Return a block with a line for each of the object's last calls."""
    rows = [
        (
            time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(call.at_s)),
            f"[{_cut(call.key, _NAME_CHARACTERS)}].{call.method}()" if call.key else f"{call.method}()",
            call.outcome,
            f"session {call.session}: {call.process}",
        )
        for call in report.last_calls
    ]
    return ["", "Last calls:", *columns(rows, "  ")] if rows else []


def _state_lines(report: ObjectReport) -> list[str]:
    """Return a block with a line for each attribute or entry that the report has."""
    if not report.state:
        return []
    rows = [(_cut(entry.name, _NAME_CHARACTERS), entry.text) for entry in report.state]
    n_more = report.n_state - len(rows)
    return ["", "State:", *columns(rows, "  "), *([f"  ... and {n_more:,} more"] if n_more else [])]


def _cut(text: str, max_characters: int) -> str:
    return text if len(text) <= max_characters else f"{text[:max_characters]}..."


def _size_as_text(report: ObjectReport) -> str:
    if report.fault:
        return f"unknown: a part of it cannot be pickled ({report.fault})"
    if report.size_bytes is None:
        return f"more than {decimal(MAX_MEASURED_BYTES)}"
    return decimal(report.size_bytes)


def _kind(flags: int) -> str:
    """Return the label for a method with these flags: "only reads", "may wait" or ""."""
    if flags & MethodFlag.READONLY:
        return "only reads"
    return "may wait" if flags & MethodFlag.PARKS else ""
