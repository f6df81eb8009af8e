"""``concoord inspect``: show one object."""

from __future__ import annotations

import argparse
import dataclasses
import time
from functools import partial
from typing import Any

import msgspec
from rich.filesize import decimal

from concoord_ray.api import ensemble, inspection
from concoord_ray.cli.options import OBJECT_HELP, add_command, add_limit, add_output_options, meanings_of
from concoord_ray.cli.output import columns, show
from concoord_ray.cli.ps import deadlock_lines, object_lines, outgoing_lines
from concoord_ray.client_on_ray.ray_connection import connect
from concoord_ray.logs import printable
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.protocol.reports import MOST_BYTES, ObjectReport


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand."""
    parser = add_command(
        subparsers,
        anywhere,
        "inspect",
        _inspect,
        help="show one object: its class, methods, size and repr, who holds it and who waits in it",
        description="Show one object: its class and where that comes from, its methods, size and repr, who holds it "
        "and who waits in it. Its __repr__ runs on the leader.",
    )
    parser.add_argument("object", metavar="OBJECT", help=OBJECT_HELP)
    add_limit(parser)
    add_output_options(parser)


def _inspect(options: argparse.Namespace) -> int:
    """Print the report on one object."""
    connect(options.address)
    show(options, partial(_report, meanings_of(options)[0], options), report_as_text, report_as_plain)
    return 0


def _report(target: str | int, options: argparse.Namespace) -> ObjectReport:
    """Return the report on an object. A family, and an object that is too large to measure, have their last size."""
    report = inspection.inspect(target, ensemble=options.name, limit=options.limit)
    is_too_large = report.size_bytes is None
    if not (is_too_large or report.info.is_family):
        return report
    least_bytes = MOST_BYTES if is_too_large else 0  # A smaller size would be from before the object grew.
    for size in ensemble.status(options.name).sizes.largest:
        if size.object_id == report.info.object_id and size.size_bytes > least_bytes:
            return dataclasses.replace(report, size_bytes=size.size_bytes)
    return report


def report_as_plain(report: ObjectReport) -> dict[str, Any]:
    """Return the report as a dictionary, for JSON."""
    info = report.info
    use = msgspec.to_builtins(report.use)
    return {
        **{name: use.pop(name) for name in ("object_id", "name", "class_name")},
        "class": report.origin,
        "source": info.about.place or None,
        "version": info.about.class_id.hex(),
        "version_number": info.version,
        "methods": {name: _kind(flags) for name, flags in info.methods.items()},
        "arguments": info.given,
        "size_bytes": report.size_bytes,
        "fault": report.fault or None,
        "replicated_by_state": report.replicated_by_state or None,
        "timer_failure": None if report.timer_failure is None else dataclasses.asdict(report.timer_failure),
        "repr": report.text,
        "deadlocks": msgspec.to_builtins(report.deadlocks),
        "n_outgoing": report.n_outgoing,
        "outgoing": msgspec.to_builtins(report.outgoing),
        **use,
    }


def report_as_text(report: ObjectReport) -> str:
    """Return the report as text."""
    info = report.info
    kinds = {name: _kind(flags) for name, flags in sorted(info.methods.items())}
    methods = [f"{name} ({kind})" if kind else name for name, kind in kinds.items()]
    lines = columns(
        (
            ("class", report.origin),
            ("source", info.about.place or "comes with concoord_ray"),
            ("version", f"{info.version} ({info.about.class_id.hex()[:6]})"),
            ("methods", ", ".join(methods)),
            ("size", _size_as_text(report)),
            ("repr", report.text),
        )
    )
    if report.replicated_by_state:
        lines = [*lines, "", printable(report.replicated_by_state)]
    if (failure := report.timer_failure) is not None:
        at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(failure.at_s))
        heading = f"Exceptions in its timers: {failure.count}. The last, at {at}:"
        lines = [*lines, "", heading, *map(printable, failure.traceback.splitlines())]
    _, *use_lines = object_lines([report.use])  # Without the empty line that begins a block.
    use_lines += outgoing_lines(report.outgoing, report.n_outgoing)
    return "\n".join([*use_lines, *deadlock_lines(report.deadlocks), "", *lines])


def _size_as_text(report: ObjectReport) -> str:
    if report.fault:
        return f"unknown: a part of it cannot be pickled ({report.fault})"
    if report.size_bytes is None:
        return f"more than {decimal(MOST_BYTES)}"
    return decimal(report.size_bytes)


def _kind(flags: int) -> str:
    """Return the label for a method with these flags: "only reads", "may wait" or ""."""
    if flags & MethodFlag.READONLY:
        return "only reads"
    return "may wait" if flags & (MethodFlag.PARKS | MethodFlag.GUARDED) else ""
