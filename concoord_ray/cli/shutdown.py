"""``concoord shutdown``: stop an ensemble."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from concoord_ray.api.ensembles import ensemble
from concoord_ray.api.names import or_default
from concoord_ray.cli.options import add_command, existing_plan
from concoord_ray.client.pagination import list_all, read_lock_table
from concoord_ray.errors import ConcoordError, ConfigurationError
from concoord_ray.on_ray.caller.ensemble_connection import ask
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.protocol.commands import Command, ListLockTable, ListObjects
from concoord_ray.protocol.reports import decode_lock_table

#: A short timeout for each query, because an ensemble is often stopped precisely because it is unresponsive.
_QUERY_TIMEOUT_S = 5.0
_SHOWN_NAMES = 10


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand. ``anywhere`` is the parent parser with the options of all commands (``--address``)."""
    parser = add_command(
        subparsers,
        anywhere,
        "shutdown",
        _shutdown,
        help="stop an ensemble, and forget its objects unless it has storage or an archive",
        description="Stop an ensemble. The Ray cluster goes on. With storage its data stay on the disks, and 'concoord "
        "init' with the same --storage starts it again. With an archive, any cluster can start it again. Without "
        "either, all of its objects are forgotten; if it has named ones, this asks first.",
    )
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask before objects are lost")
    parser.add_argument("--force", action="store_true", help="stop even if the archive cannot be brought up to date")


def _shutdown(options: argparse.Namespace) -> int:
    """Stop the ensemble, first asking for confirmation if that would erase objects. Return 1 if the user declines."""
    connect(options.address)
    config = existing_plan(options.name).config
    may_lose_objects = not (options.yes or config.storage or config.archive)
    if may_lose_objects and (loss := _describe_loss(options.name)) and not _is_confirmed(options.name, loss):
        print(f"Ensemble {options.name!r} goes on.", file=sys.stderr)
        return 1
    ensemble.shutdown(options.name, force=options.force)
    print(f"Ensemble {options.name!r} is stopped.")
    return 0


def _describe_loss(name: str) -> str:
    """Describe what a shutdown would erase, for the confirmation prompt. Empty if no object is named or in use."""

    def read(command: Command) -> Any:
        return ask(name, command, timeout_s=_QUERY_TIMEOUT_S)[1]  # Only the result, not the connection.

    try:
        names = [object_name for _, object_name in list_all(read, ListObjects())]
        lock_table = read_lock_table(read, ListLockTable(limit=1), decode_lock_table)  # Only its totals are needed.
    except ConcoordError as error:  # An ensemble is often stopped because it is unresponsive, so still ask the user.
        return f"all of its objects, which cannot be listed now ({type(error).__name__})"
    if not (names or lock_table.n_used):  # ``n_used`` counts the objects that are held or waited for.
        return ""
    loss = f"{lock_table.n_objects:,} {'object' if lock_table.n_objects == 1 else 'objects'}"
    if names:
        shown = [repr(object_name) for object_name in names[:_SHOWN_NAMES]]
        loss += f": {', '.join(shown)}"
        if lock_table.n_objects > len(shown):
            loss += f" and {lock_table.n_objects - len(shown):,} more"
    if lock_table.n_used:
        loss += f". Held or waited for right now: {lock_table.n_used:,}"
    return loss


def _is_confirmed(name: str, loss: str) -> bool:
    """Ask the user whether to continue. Raises ConfigurationError if there is no terminal to ask on."""
    warning = f"Ensemble {name!r} has no storage or archive, so stopping it erases {loss}."
    backup = "concoord backup FILE" + ("" if name == or_default() else f" --ensemble {name}")
    if not (sys.stdin and sys.stdin.isatty()):
        raise ConfigurationError(f"{warning} Nothing was stopped. Save them with '{backup}', and add --yes to go on.")
    print(f"{warning}\n'{backup}' would save them.\nErase them? [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")
