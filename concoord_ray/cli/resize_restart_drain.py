"""The commands that change the members while calls continue: ``resize``, ``restart`` and ``drain``."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

from concoord_ray.api.ensembles import resizing
from concoord_ray.api.operations import draining, restart_members
from concoord_ray.cli.options import AddCommand, add_command, add_number, add_settings, add_timeout, existing_plan
from concoord_ray.cli.output import NODE_CHARACTERS
from concoord_ray.cli.parser import OPTIONAL_SETTINGS, add_negations
from concoord_ray.config import USER_SETTINGS
from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.on_ray.cluster.records import gcs_entries
from concoord_ray.on_ray.cluster.records.settings import parse
from concoord_ray.protocol.version_compatibility import RELEASE


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommands."""
    add = partial(add_command, subparsers, anywhere)
    _add_resize(add)
    _add_restart(add)
    _add_drain(add)


def _add_resize(add: AddCommand) -> None:
    parser = add(
        "resize",
        _resize,
        help="change how many acceptors and replicas there are",
        description="Change how many acceptors and replicas an ensemble has, while calls continue. Safe to repeat.",
    )
    parser.add_argument("--replicas", type=int, metavar="N", help="default: as many as there are")
    parser.add_argument("--acceptors", type=int, metavar="N", help="default: as many as there are")
    add_timeout(parser, "wait for it so long")


def _resize(options: argparse.Namespace) -> int:
    """Resize the ensemble, and wait until it is done."""
    if options.replicas is None and options.acceptors is None:
        raise ConfigurationError("Say how many there should be: --replicas N, --acceptors N, or both.")
    connect(options.address)
    plan = existing_plan(options.name)
    status = resizing.resize(plan, options.replicas, options.acceptors, options.timeout)
    print(f"Ensemble {options.name!r} has acceptors {len(status.acceptors)}, replicas {len(status.replicas)}.")
    return 0


def _add_restart(add: AddCommand) -> None:
    """Add ``concoord restart``. ``add`` creates a subcommand's parser from its name and the function that runs it."""
    parser = add(
        "restart",
        _restart,
        help="replace all members, to change the release, a setting or the secret",
        description="Replace all members by new ones, which have this command's release of concoord_ray. Calls wait "
        "meanwhile, and holders keep what they hold. Settings that are not given stay. Safe to repeat.",
    )
    losers = "proxies and forked children lose what they hold"  # They cannot ask Ray for the new secret.
    parser.add_argument("--new-secret", action="store_true", help=f"give the ensemble a new secret; {losers}")
    add_number(parser, "--timeout", 600.0, (1, 86400), "give up after this long")
    add_settings(parser, "settings")
    add_negations(parser, *OPTIONAL_SETTINGS)


def _restart(options: argparse.Namespace) -> int:
    """Restart the ensemble."""
    texts = {name: getattr(options, name) for name in USER_SETTINGS}
    given = {name: parse(name, text, f"--{name.replace('_', '-')}") for name, text in texts.items() if text is not None}
    connect(options.address)
    print("Starting the new members, and trying the state on them. The old ones serve meanwhile.", flush=True)
    restart_members.restart(options.name, new_secret=options.new_secret, timeout_s=options.timeout, **given)
    print(f"Ensemble {options.name!r} has new members, of release {RELEASE}.")
    return 0


def _add_drain(add: AddCommand) -> None:
    """Add ``concoord drain``. ``add`` creates a subcommand's parser from its name and the function that runs it."""
    parser = add(
        "drain",
        _drain,
        takes_name=False,  # No ``--ensemble``: a drain applies to all ensembles.
        help="move all members off a node, and return when it may go",
        description="Move the members of all ensembles off a node while calls continue, and return when it may go. If "
        "no other node can take them, it may go once none of them leads and the others can do without them. An "
        "ensemble with an archive is handed over when its last node is drained; if no other cluster is ready for it, "
        "the drain first waits for holders of locks, permits and jobs, up to the timeout, and names them. The exit "
        "code is 1 if it is still needed after the timeout. Ray's own tasks and actors are not touched.",
    )
    parser.add_argument("node", nargs="?", metavar="NODE", help="its id, IP address or host name; default: this node")
    parser.add_argument("--undo", action="store_true", help="let the node have members again")
    add_timeout(parser, "wait so long")


def _drain(options: argparse.Namespace) -> int:
    """Drain the node, or end its drain."""
    connect(options.address)
    node_id = draining.find_node(options.node)
    if options.undo:
        gcs_entries.mark_drained(node_id, is_drained=False)
    else:
        draining.drain(node_id, options.timeout)
    print(f"Node {node_id[:NODE_CHARACTERS]} may {'have members again' if options.undo else 'go'}.")
    return 0
