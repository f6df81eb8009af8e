"""The commands that change one object: ``resume`` and ``delete``."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

from concoord_ray.api.objects import deletion, lookup
from concoord_ray.api.operations import resuming
from concoord_ray.cli.options import OBJECT_HELP, AddCommand, add_command, meanings_of
from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.caller.ray_connection import connect


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommands."""
    add = partial(add_command, subparsers, anywhere)
    _add_resume(add)
    _add_delete(add)


def _add_resume(add: AddCommand) -> None:
    parser = add(
        "resume",
        _resume,
        help="end the quarantine of an object",
        description="Let a quarantined object continue from its last good state, with the same code.",
    )
    parser.add_argument("object", metavar="OBJECT", help="its name, as 'concoord status' shows it")
    parser.add_argument("--discard-calls", action="store_true", help="lose the answered calls that cannot be replayed")


def _resume(options: argparse.Namespace) -> int:
    """End the quarantine of one object."""
    connect(options.address)
    resuming.resume(options.object, discard_calls=options.discard_calls, ensemble=options.name)
    print(f"{options.object!r} answers calls.")
    return 0


def _add_delete(add: AddCommand) -> None:
    parser = add("delete", _delete, help="delete an object", description="Delete an object, or a family with its keys.")
    parser.add_argument("object", metavar="OBJECT", help=OBJECT_HELP)
    parser.add_argument("--force", action="store_true", help="even while somebody holds a lock or the like of it")


def _delete(options: argparse.Namespace) -> int:
    """Delete one object."""
    connect(options.address)
    target, *as_id = meanings_of(options)
    if as_id:  # The number is both a name and an id. Refuse, because deleting the wrong object cannot be undone.
        named_id = lookup.get(options.object, ensemble=options.name).concoord_info().object_id
        raise ConfigurationError(f"Write '#{named_id}' for the object called {target!r}, or '#{as_id[0]}' for that id.")
    deletion.delete(target, force=options.force, ensemble=options.name)
    print(f"Object {target!r} is deleted.")
    return 0
