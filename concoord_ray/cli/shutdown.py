"""``concoord shutdown``: stop an ensemble."""

from __future__ import annotations

import argparse
from typing import Any

from concoord_ray.api import ensemble
from concoord_ray.cli.options import add_command, existing_plan
from concoord_ray.client_on_ray.ray_connection import connect


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand."""
    parser = add_command(
        subparsers,
        anywhere,
        "shutdown",
        _shutdown,
        help="stop an ensemble, and forget its objects unless it has storage or an archive",
        description="Stop an ensemble. The Ray cluster goes on. With storage its data stay on the disks, and 'concoord "
        "init' with the same --storage starts it again. With an archive, any cluster can start it again. Without "
        "either, all of its objects are forgotten.",
    )
    parser.add_argument("--force", action="store_true", help="stop even if the archive cannot be brought up to date")


def _shutdown(options: argparse.Namespace) -> int:
    """Stop the ensemble."""
    connect(options.address)
    existing_plan(options.name)
    ensemble.shutdown(options.name, force=options.force)
    print(f"Ensemble {options.name!r} is stopped.")
    return 0
