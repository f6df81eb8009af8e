"""``concoord init``: start an ensemble."""

from __future__ import annotations

import argparse
import sys
import time
from typing import Any

from concoord_ray.api.ensembles import ensemble
from concoord_ray.cli.options import add_command, add_settings
from concoord_ray.cli.parser import OPTIONAL_SETTINGS, add_negations
from concoord_ray.config import Config
from concoord_ray.errors import ConfigurationError
from concoord_ray.inputs.durations import parse_seconds
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.on_ray.cluster.node_disks.disk_scan import count_nodes
from concoord_ray.on_ray.cluster.node_disks.start_from_disks import has_enough_data
from concoord_ray.on_ray.cluster.placement.ray_nodes import find_nodes
from concoord_ray.on_ray.cluster.records import gcs_entries
from concoord_ray.on_ray.cluster.records.settings import config_of, parse, with_environment
from concoord_ray.storage.archive.ownership import DesiredState

_DEFAULTS = Config()
_POLL_INTERVAL_S = 0.5
#: Waiting for nodes can take an hour, so their disks are scanned less often than the nodes are counted.
_SCAN_INTERVAL_S = 5.0
#: How long ``init`` waits for members to catch up before it warns about missing members.
_SETTLING_S = 15.0


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand. ``anywhere`` is the parent parser with the options of all commands (``--address``)."""
    parser = add_command(
        subparsers,
        anywhere,
        "init",
        _init,
        help="start an ensemble",
        description="Start an ensemble, which then runs as long as the Ray cluster does. Harmless if it runs "
        "already; settings that contradict it are an error. What is not given here comes from the environment: "
        "CONCOORD_STORAGE, CONCOORD_SESSION_TTL_S, and so on for every setting.",
    )
    _add_member_options(parser)
    parser.add_argument(
        "--storage",
        metavar="DIRECTORY",
        help="keep everything on the disks of the nodes, in this directory of each, and start again from what is "
        "there; by default the data last only as long as the nodes run",
    )
    parser.add_argument(
        "--archive", metavar="URL", help="keep the state in object storage, and continue from what is there: s3://, ..."
    )
    parser.add_argument(
        "--take-over",
        action="store_true",
        help="if another cluster owns the archive, have it hand over to this one now",
    )
    parser.add_argument(
        "-l", "--log-to", metavar="HOST:PORT", help="send the logs of all members to a `concoord logdaemon`"
    )
    parser.add_argument(
        "--wait-for-nodes",
        type=int,
        default=0,
        metavar="N",
        help="first wait for N nodes that fit the label selector, or until those that have joined have enough data "
        "in --storage to continue the ensemble",
    )
    parser.add_argument(
        "--timeout",
        type=parse_seconds,
        default=600.0,
        metavar="SECONDS",
        help="give up after this long; default: %(default)g",
    )
    add_settings(parser, "other settings")  # An option for each setting that has none above.
    add_negations(parser, *OPTIONAL_SETTINGS)


def _add_member_options(parser: argparse.ArgumentParser) -> None:
    """Add the options for the number of members, and for where and how they run."""
    for role, text in (
        ("replicas", "all but one may die; "),
        ("acceptors", "a minority may die; "),
        ("registries", ""),
    ):
        parser.add_argument(f"--{role}", type=int, metavar="N", help=f"{text}default: {getattr(_DEFAULTS, role)}")
    parser.add_argument(
        "--placement",
        help="a strategy of Ray's placement groups: SPREAD works on one machine, STRICT_SPREAD insists on a node for "
        f"each acceptor and each replica; default: {_DEFAULTS.placement}",
    )
    parser.add_argument(
        "--label-selector", metavar="SELECTOR", help="the nodes that may have members: JSON, or 'disk=ssd,zone=in(a,b)'"
    )
    parser.add_argument("--failure-domain", metavar="LABEL", help="spread the members over the values of this label")
    parser.add_argument("--runtime-env", metavar="JSON", help="Ray's runtime environment for the members")
    parser.add_argument("--ports", metavar="LOW-HIGH", help="where members listen; default: among Ray's worker ports")


def _init(options: argparse.Namespace) -> int:
    """Optionally wait for nodes, start or attach to the ensemble, and print its settings and any warnings."""
    given = {name: value for name, value in vars(options).items() if name in Config.__struct_fields__}
    for name, text in given.items():
        if isinstance(text, str) and name != "storage":  # Keep a path raw: with Ray Client the cluster resolves it.
            given[name] = parse(name, text, f"--{name.replace('_', '-')}")
    config = config_of(**with_environment(given))  # Report impossible settings before waiting for nodes.
    if not options.timeout > 0:
        raise ConfigurationError(f"--timeout {options.timeout:g}: give a positive number of seconds.")
    until_s = time.monotonic() + options.timeout
    connect(options.address)
    has_all_nodes = not options.wait_for_nodes or _wait_for_nodes(options.name, options.wait_for_nodes, config, until_s)
    left_s = max(1.0, until_s - time.monotonic())
    desired = DesiredState.OWN if options.take_over else None  # Take the archive over from another cluster.
    # If the wait ended early because nodes had saved data, require that data: if they have left, do not start empty.
    started = ensemble.start_or_attach(options.name, given, {}, left_s, desired, needs_state=not has_all_nodes)
    print(f"Ensemble {started.name!r} runs: {_settings_as_text(started.config)}.")
    until_s = min(until_s, time.monotonic() + _SETTLING_S)  # Let members catch up, or the warnings would be noise.
    while not (status := started.status()).is_ready and time.monotonic() < until_s:
        time.sleep(_POLL_INTERVAL_S)
    for warning in status.warnings:
        print(f"Warning: {warning}", file=sys.stderr)
    for note in status.notes:
        print(f"Note: {note}")
    return 0


def _settings_as_text(config: Config) -> str:
    names = ("acceptors", "replicas", "registries", "placement", "storage", "archive")
    return ", ".join(f"{name} {getattr(config, name)}" for name in names if getattr(config, name))


def _wait_for_nodes(name: str, wanted: int, config: Config, until_s: float) -> bool:
    """Wait until ``wanted`` nodes match the label selector. Raises ConfigurationError at the deadline ``until_s``.

    A start before the nodes with the saved data have joined would create an empty ensemble. Return True once all nodes
    have joined, or False early if the joined nodes' disks suffice to resume the saved ensemble. Progress is printed,
    and published in the GCS so that other processes' errors about the ensemble can show it.
    """
    n_printed = -1
    scan_at_s = time.monotonic()
    try:
        while True:
            nodes = [node.id for node in find_nodes().values() if not config.label_selector or node.fits(config)]
            n_joined = len(nodes)
            if n_joined >= wanted > 1:  # A restarted Ray may list dead nodes, so count only the nodes that respond.
                n_joined = count_nodes(nodes)
            if n_joined >= wanted:
                return True
            if config.storage and time.monotonic() >= scan_at_s:
                if has_enough_data(config.storage, name):
                    print(f"{n_joined} of {wanted} nodes have joined, and their data suffice.", file=sys.stderr)
                    return False
                scan_at_s = time.monotonic() + _SCAN_INTERVAL_S  # Scanning disks costs more than counting nodes.
            if time.monotonic() > until_s:
                raise ConfigurationError(f"{n_joined} of {wanted} nodes have joined the cluster before the timeout.")
            gcs_entries.record_waiting_start(name, n_joined, wanted)
            if n_joined != n_printed:
                print(f"{n_joined} of {wanted} nodes have joined.", file=sys.stderr, flush=True)
                n_printed = n_joined
            time.sleep(_POLL_INTERVAL_S)
    finally:
        gcs_entries.clear_waiting_start(name)
