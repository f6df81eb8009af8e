"""``concoord ls``: list the ensembles of a cluster, or the objects of one ensemble."""

from __future__ import annotations

import argparse
import time
from functools import partial
from pathlib import PurePath
from typing import Any

from rich.filesize import decimal

from concoord_ray.api.ensembles import ensemble
from concoord_ray.api.objects import lookup
from concoord_ray.cli.options import add_command, add_ensemble, add_output_options
from concoord_ray.cli.output import columns, duration, show
from concoord_ray.logs import printable
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.protocol.executor_results import Sizes
from concoord_ray.protocol.reports import ListedObject


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand. ``anywhere`` is the parent parser with the options of all commands (``--address``)."""
    parser = add_command(
        subparsers,
        anywhere,
        "ls",
        _ls,
        takes_name=False,  # ``--ensemble`` is added below instead, without its usual default.
        help="list the ensembles, or the objects of one",
        description="List the ensembles of the cluster; with --ensemble, the named objects of that ensemble.",
    )
    add_ensemble(parser, None, "list the objects of this ensemble")
    parser.add_argument(
        "--all", action="store_true", help="list every object, also without a name: its id, class, age, job and line"
    )
    parser.add_argument("--sizes", action="store_true", help="list the largest objects and families")
    add_output_options(parser)


def _ls(options: argparse.Namespace) -> int:
    """Print the names of the ensembles, or of the objects of one."""
    connect(options.address)
    if options.sizes:
        show(options, lambda: ensemble.status(options.name).sizes, sizes_as_text)
    elif options.all:
        show(options, partial(lookup.list_details, options.name), details_as_text)
    else:
        show(options, partial(_names, options.name), _names_as_text, list)
    return 0


def sizes_as_text(sizes: Sizes) -> str:
    """Return a table of the largest objects and families."""
    if not sizes.largest:
        return "No sizes are known. They come with the first snapshot, and only in the cluster that runs the members."
    rows = [("SIZE", "NAME", "CLASS", "OBJECTS")]
    for size in sizes.largest:
        unnamed = f"#{size.object_id}" if size.object_id else "(code, caches, sessions, idempotency keys)"
        n_objects = f"{size.n_objects:,}" if size.n_objects > 1 else ""
        rows.append((decimal(size.size_bytes), size.name or unnamed, size.class_name, n_objects))
    return "\n".join([*columns(rows), f"In the last snapshot, {duration(time.time() - sizes.at_s)} ago."])


def details_as_text(objects: list[ListedObject]) -> str:
    """Return a table with a row for each object."""
    rows = [("ID", "NAME", "CLASS", "AGE", "JOB", "CREATED AT")]
    for listed in objects:
        age = duration(time.time() - listed.created_s)
        line = f"{PurePath(listed.file).name}:{listed.line}" if listed.file else ""
        rows.append((str(listed.object_id), listed.name or "", listed.class_name, age, listed.job, line))
    return "\n".join(columns(rows))


def _names(name: str | None) -> dict[str, bool]:
    """Return the object names of the ensemble ``name``, each mapped to whether the object is quarantined.

    If ``name`` is None, return the names of all ensembles, each mapped to False.
    """
    if name is None:
        return dict.fromkeys(gcs.plan_names(), False)
    names = lookup.list_objects(ensemble=name)
    quarantined = {quarantine.name for quarantine in ensemble.status(name).quarantined}
    return {object_name: object_name in quarantined for object_name in names}


def _names_as_text(names: dict[str, bool]) -> str:
    return "\n".join(
        printable(name) + ("  (quarantined)" if is_quarantined else "") for name, is_quarantined in names.items()
    )
