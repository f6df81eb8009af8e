"""The commands that save and restore state: ``backup``, ``recover``, ``restore`` and ``archive``.

A *backup* is one snapshot. An *archive* is a continuous copy of snapshots and log in object storage, written by one
cluster at a time, its *owner*. Each ``_add_*`` function defines a subcommand, whose parser ``add`` creates.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskID, TaskProgressColumn, TextColumn, TimeElapsedColumn

from concoord_ray.api.saved_state import backups, recovery, restore_sources, restoring
from concoord_ray.cli.options import (
    AddCommand,
    add_command,
    add_ensemble,
    add_output_options,
    add_timeout,
    existing_plan,
    object_name,
)
from concoord_ray.cli.output import columns, show
from concoord_ray.cli.parser import add_negations
from concoord_ray.errors import ConfigurationError
from concoord_ray.inputs.moments import parse_moment
from concoord_ray.logs import printable
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.on_ray.cluster.progress import OnProgress
from concoord_ray.on_ray.cluster.records.settings import read_variable, variable_of
from concoord_ray.storage.archive.bucket import checked_url
from concoord_ray.storage.archive.listing import Contents, list_archives

#: How many of the newest snapshots ``archive`` prints. ``--json`` shows all.
_SHOWN_SNAPSHOTS = 5


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommands."""
    add = partial(add_command, subparsers, anywhere)
    _add_backup(add)
    _add_recover(add)
    _add_restore(add)
    _add_archive(subparsers)


@contextmanager
def progress_bars() -> Iterator[OnProgress]:
    """Yield a progress callback that draws a bar for each step. Bars appear only if standard error is a terminal."""
    console = Console(stderr=True)
    parts = TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TimeElapsedColumn()
    bars = Progress(*parts, console=console, disable=not console.is_terminal, redirect_stdout=False)
    steps: dict[str, TaskID] = {}

    def advance(step: str, done: int, total: int) -> None:
        if step not in steps:
            steps[step] = bars.add_task(step, total=total or None)  # Without a total, the bar only pulses.
        bars.update(steps[step], completed=done, total=total or None)

    if not console.is_terminal:  # Even a disabled bar prints an empty line when it stops.
        yield advance
        return
    with bars:
        yield advance


def _add_at(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--at",
        type=parse_moment,
        metavar="TIME",
        help="a moment that the archive has: '10m ago', or as in 2026-03-01T14:05:00Z; without a zone it is local time",
    )


def _add_backup(add: AddCommand) -> None:
    parser = add(
        "backup",
        _backup,
        help="write the state of an ensemble to a file or a bucket",
        description="Write everything that an ensemble has acknowledged by now to one file of this machine, or to one "
        "object of a bucket, while calls continue. It is there as a whole or not at all. 'concoord recover --source' "
        "starts again from it.",
    )
    parser.add_argument("path", metavar="FILE_OR_URL", help="as in s3://team/monday; replaced if it is there")
    parser.add_argument("--force", action="store_true", help="write it although it lacks the state of an object")
    add_timeout(parser, "give up after this long")


def _backup(options: argparse.Namespace) -> int:
    """Write the backup."""
    connect(options.address)
    existing_plan(options.name)
    with progress_bars() as progress:
        slot = backups.backup(
            options.path, options.name, force=options.force, timeout_s=options.timeout, progress=progress
        )
    print(f"Ensemble {options.name!r} is in {options.path}, as it was at slot {slot}.")
    return 0


def _add_recover(add: AddCommand) -> None:
    parser = add(
        "recover",
        _recover,
        help="start again from what is left, from a backup, or from a moment in the past",
        description="Start again after a majority of the acceptors was lost for good, from the replica or the disk "
        "that has come furthest. Or go back to a backup, or to a moment in an archive; a healthy ensemble does that "
        "only with --force. What was acknowledged after that state is lost. Old handles work again, and fencing tokens "
        "are above all that were ever given.",
    )
    parser.add_argument("--source", metavar="FILE_OR_URL", help="a backup, an archive, or the directory of a replica")
    _add_at(parser)
    parser.add_argument(
        "--storage",
        metavar="DIRECTORY",
        help="the directory on each node in which to look for data, and to keep them; by default the old ensemble's",
    )
    parser.add_argument("--archive", metavar="URL", help="the archive to write to; by default the old ensemble's")
    add_negations(parser, "storage", "archive")
    parser.add_argument(
        "--force", action="store_true", help="recover although the ensemble does not need it, or a node does not answer"
    )
    add_timeout(parser, "give up after this long")


def _recover(options: argparse.Namespace) -> int:
    """Recover the ensemble."""
    if options.source is not None:
        restore_sources.checked_source(options.source)
    connect(options.address)
    given = {name: getattr(options, name) for name in ("source", "at", "force", "storage", "archive")}
    with progress_bars() as progress:
        recovered = recovery.recover(options.name, timeout_s=options.timeout, progress=progress, **given)
    print(f"Ensemble {options.name!r} runs again, as {recovered.id}.")
    return 0


def _add_restore(add: AddCommand) -> None:
    parser = add(
        "restore",
        _restore,
        help="bring one object back as it was, as a copy or in place",
        description="Add a copy of one object, as it was at a moment in the ensemble's archive or in a backup. All "
        "other objects go on as they are. Nothing is held in the copy, and no call waits in it.",
    )
    parser.add_argument("object", metavar="OBJECT", help="the name that it had")
    _add_at(parser)
    parser.add_argument("--to", metavar="NEW_NAME", help="by default its old name, which must be free")
    parser.add_argument("--replace", action="store_true", help="overwrite the object, key or family of that name")
    parser.add_argument("--source", metavar="FILE_OR_URL", help="a backup or an archive; by default the ensemble's")
    add_timeout(parser, "give up after this long")


def _restore(options: argparse.Namespace) -> int:
    """Add a copy of one object, as it was in a backup or at a past time in the archive, to the running ensemble."""
    if options.source is not None:
        restore_sources.checked_source(options.source)  # Reject a bad path or URL before connecting.
    connect(options.address)
    existing_plan(options.name)  # Raises if the ensemble does not exist.
    given = {name: getattr(options, name) for name in ("at", "to", "replace", "source")}
    name = object_name(options)  # For a keyed object, ``family['key']``, this restores quotes that the shell removed.
    with progress_bars() as progress:
        restoring.restore(name, ensemble=options.name, timeout_s=options.timeout, progress=progress, **given)
    print(f"Object {name!r} is back, as {options.to or name!r}.")
    return 0


def _add_archive(subparsers: Any) -> None:
    parser = subparsers.add_parser(
        "archive",
        help="list what an archive holds",
        description="List the ensembles in an archive: the times that can be restored, the snapshots, and the owner. "
        "It needs no cluster.",
    )
    parser.add_argument("url", metavar="URL", nargs="?", help=f"default: ${variable_of('archive')}")
    add_ensemble(parser, None, "only this ensemble")
    add_output_options(parser)
    parser.set_defaults(run=_archive)


def _archive(options: argparse.Namespace) -> int:
    """Print the contents of the archive. Return 1 if it is damaged."""
    url = options.url or read_variable("archive")
    if not url:
        raise ConfigurationError(f"Give the URL of an archive, or set {variable_of('archive')}.")
    url = checked_url(url, "URL")
    archives = show(options, partial(list_archives, url, options.name), _archives_as_text)
    if not archives:
        raise ConfigurationError(f"{url} has no archive{f' of {options.name!r}' if options.name else ''}.")
    return 1 if any(contents.faults for contents in archives) else 0


def _archives_as_text(archives: Iterable[Contents]) -> str:
    return "\n\n".join(map(_as_text, archives))


def _as_text(contents: Contents) -> str:
    """Format one ensemble's archive: its owner, the restorable time range with gaps, its snapshots, and damage."""
    owner = f"on {', '.join(contents.hosts)}, last heartbeat at {contents.last_written}"
    restores = f"from {contents.earliest} to {contents.latest}, which is slot {contents.next_slot}"
    shown = contents.snapshots[-_SHOWN_SNAPSHOTS:]
    rows = [
        ("owner", f"none: released at {contents.last_written}" if contents.is_released else owner),
        ("restores", restores if contents.latest else "nothing yet"),
        *(("but not", f"from {begin} to {end}") for begin, end in contents.gaps),
        ("snapshots", f"{len(contents.snapshots)}{', the newest are' if len(shown) < len(contents.snapshots) else ''}"),
        *(("", f"{snapshot.time}  slot {snapshot.slot}  {snapshot.url}".strip()) for snapshot in shown),
        *(("fenced", url) for url in contents.fenced),  # The last states of owners that were replaced while running.
        *(("damage", fault) for fault in contents.faults),
    ]
    return "\n".join([f"Ensemble {contents.name!r} in {printable(contents.url)}", *columns(rows, "  ")])
