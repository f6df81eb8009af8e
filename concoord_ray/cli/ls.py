"""``concoord ls``: list the ensembles of a cluster, or the objects of one."""

from __future__ import annotations

import argparse
import time
from functools import partial
from pathlib import PurePath
from typing import Any

from rich.filesize import decimal

from concoord_ray.api import ensemble, lookup
from concoord_ray.cli.options import add_command, add_output_options
from concoord_ray.cli.output import columns, duration, show
from concoord_ray.client_on_ray.ray_connection import connect
from concoord_ray.cluster import gcs
from concoord_ray.logs import printable
from concoord_ray.protocol.executor_results import Sizes
from concoord_ray.protocol.reports import ListedObject


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand."""
    parser = add_command(
        subparsers,
        anywhere,
        "ls",
        _ls,
        is_of_one=False,
        help="list the ensembles, or the objects of one",
        description="List the ensembles of the cluster; with --name, the named objects of that ensemble.",
    )
    parser.add_argument("--name", help="list the objects of this ensemble")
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
    for each in sizes.largest:
        name = each.name or (f"#{each.object_id}" if each.object_id else "(code, caches, sessions, idempotency keys)")
        rows.append((decimal(each.size_bytes), name, each.class_name, f"{each.n_objects:,}" * (each.n_objects > 1)))
    return "\n".join([*columns(rows), f"In the last snapshot, {duration(time.time() - sizes.at_s)} ago."])


def details_as_text(objects: list[ListedObject]) -> str:
    """Return a table with a row for each object."""
    rows = [("ID", "NAME", "CLASS", "AGE", "JOB", "CREATED AT")]
    for each in objects:
        age = "" if each.created_s is None else duration(time.time() - each.created_s)
        line = f"{PurePath(each.file).name}:{each.line}" if each.file else ""
        rows.append((str(each.object_id), each.name or "", each.class_name, age, each.job, line))
    return "\n".join(columns(rows))


def _names(name: str | None) -> dict[str, bool]:
    """Return the object names of the ensemble ``name``, each mapped to whether the object is quarantined.

    If ``name`` is None, return the names of all ensembles, each mapped to False.
    """
    if name is None:
        return dict.fromkeys(gcs.plan_names(), False)
    names = lookup.list_objects(ensemble=name)
    quarantined = {each.name for each in ensemble.status(name).quarantined}
    return {each: each in quarantined for each in names}


def _names_as_text(names: dict[str, bool]) -> str:
    return "\n".join(printable(name) + "  (quarantined)" * is_quarantined for name, is_quarantined in names.items())
