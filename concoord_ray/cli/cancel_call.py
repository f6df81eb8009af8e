"""``concoord cancel-call``: cancel a suspended call, such as one whose caller has died."""

from __future__ import annotations

import argparse
from typing import Any

from concoord_ray.api.operations import sessions
from concoord_ray.cli.options import add_command
from concoord_ray.logs import printable
from concoord_ray.on_ray.caller.ray_connection import connect


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand. ``anywhere`` is the parent parser with the options of all commands (``--address``)."""
    parser = add_command(
        subparsers,
        anywhere,
        "cancel-call",
        _cancel_call,
        help="cancel a suspended call, such as a dead caller's",
        description="Cancel a suspended call of an async method, as its caller could: its await raises CancelledError. "
        "What the method did before remains in effect. A caller that still waits gets CallCancelled.",
    )
    parser.add_argument("call", metavar="ID", help="its id, as 'concoord ps' shows it, such as 3:17")


def _cancel_call(options: argparse.Namespace) -> int:
    connect(options.address)
    print(f"The call of {printable(sessions.cancel_call(options.call, ensemble=options.name))} is cancelled.")
    return 0
