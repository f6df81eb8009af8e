"""The commands that start an ensemble, show it and its objects, change it, and stop it.

A command prints its result as text for people or as JSON for programs: once, or repeatedly with ``--watch``.
Names and reprs come from users. Control characters and line breaks in them are always escaped.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import logging
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import PurePath
from typing import Any, TypeVar

import msgspec
from rich.cells import cell_len
from rich.console import Console
from rich.filesize import decimal
from rich.live import Live
from rich.text import Text

from concoord_ray.api import ensemble, health, resizing, restart_members
from concoord_ray.api.health import EnsembleStatus, MemberStatus
from concoord_ray.client_on_ray.ray_connection import connect
from concoord_ray.cluster import gcs
from concoord_ray.cluster.actors import find_nodes
from concoord_ray.cluster.gcs import Plan
from concoord_ray.cluster.settings import config_of, parse, with_environment
from concoord_ray.cluster.start_from_disks import count_nodes
from concoord_ray.config import Config
from concoord_ray.errors import ConcoordError, ConfigurationError, NoSuchObject
from concoord_ray.logs import printable
from concoord_ray.protocol.callers import IN_TASK
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.protocol.executor_results import Sizes
from concoord_ray.protocol.reports import (
    MOST_BYTES,
    Deadlock,
    Holder,
    ListedObject,
    ObjectReport,
    ObjectUse,
    SessionUses,
    Uses,
    Waiting,
)
from concoord_ray.protocol.version_compatibility import RELEASE

_DEFAULTS = Config()
_NODE_POLL_INTERVAL_S = 0.5
_T = TypeVar("_T")
#: Runs a subcommand, and returns its exit code.
Run = Callable[[argparse.Namespace], int]
#: ``add_command``, with its first two arguments given.
AddCommand = Callable[..., argparse.ArgumentParser]
_UNITS = (("d", 86400), ("h", 3600), ("min", 60), ("s", 1))
_HEADINGS = ("ROLE", "INDEX", "STATE", "NODE", "PID", "ADDRESS", "APPLIED")
#: Enough of a node's id to tell it from others.
_NODE_CHARACTERS = 8
#: Enough of a Ray task's id to tell it from others; ``--json`` has the whole id.
_TASK_CHARACTERS = 16
#: So many deadlocks are printed, and so many waits of each; ``--json`` has all.
_MOST_OF_DEADLOCKS = 10
_OBJECT_HELP = "its name or its id, as 'concoord ls --all' shows them"

#: How long ``init`` lets members catch up, before it warns of those that are missing.
_SETTLING_S = 15.0


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommands."""
    add = partial(add_command, subparsers, anywhere)
    for each in (
        _add_init,
        _add_status,
        _add_ls,
        _add_ps,
        _add_inspect,
        _add_resume,
        _add_delete,
        _add_resize,
        _add_restart,
        _add_drain,
        _add_kill_session,
        _add_shutdown,
    ):
        each(add)


def add_command(
    subparsers: Any, anywhere: argparse.ArgumentParser, name: str, run: Run, *, is_of_one: bool = True, **texts: str
) -> argparse.ArgumentParser:
    """Add a subcommand that needs a cluster. If it ``is_of_one`` ensemble, ``--name`` says which."""
    parser: argparse.ArgumentParser = subparsers.add_parser(name, parents=[anywhere], **texts)
    parser.set_defaults(run=run)
    if is_of_one:
        parser.add_argument("--name", default=ensemble.or_default(), help="of the ensemble; default: %(default)s")
    return parser


def _add_init(add: AddCommand) -> None:
    parser = add(
        "init",
        _init,
        help="start an ensemble",
        description="Start an ensemble, which then runs as long as the Ray cluster does. Harmless if it runs "
        "already; settings that contradict it are an error. What is not given here comes from the environment: "
        "CONCOORD_STORAGE, CONCOORD_SESSION_TTL_S, and so on for every setting.",
    )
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
        "--wait-for-nodes", type=int, default=0, metavar="N", help="first wait for N nodes that fit the label selector"
    )
    parser.add_argument(
        "--timeout", type=float, default=600.0, metavar="SECONDS", help="give up after this long; default: %(default)g"
    )


def _init(options: argparse.Namespace) -> int:
    """Start the ensemble, and print its settings."""
    given = {name: value for name, value in vars(options).items() if name in Config.__struct_fields__}
    for name in ("label_selector", "runtime_env", "ports"):
        if given[name] is not None:
            given[name] = parse(name, given[name], f"--{name.replace('_', '-')}")
    config = config_of(**with_environment(given))  # Report impossible settings before waiting for nodes.
    if not options.timeout > 0:
        raise ConfigurationError(f"--timeout {options.timeout:g}: give a positive number of seconds.")
    until_s = time.monotonic() + options.timeout
    connect(options.address)
    if options.wait_for_nodes:
        _wait_for_nodes(options.wait_for_nodes, config, until_s)
    left_s = max(1.0, until_s - time.monotonic())
    start = ensemble.take_over if options.take_over else ensemble.init
    started = start(options.name, timeout_s=left_s, **given)
    config = started.config
    print(
        f"Ensemble {started.name!r} runs: acceptors {config.acceptors}, replicas {config.replicas}, "
        f"registries {config.registries}, placement {config.placement}"
        f"{f', storage {config.storage}' if config.storage else ''}"
        f"{f', archive {config.archive}' if config.archive else ''}."
    )
    until_s = min(until_s, time.monotonic() + _SETTLING_S)
    while not (status := started.status()).is_ready and time.monotonic() < until_s:
        time.sleep(_NODE_POLL_INTERVAL_S)
    for warning in status.warnings:
        print(f"Warning: {warning}", file=sys.stderr)
    for note in status.notes:
        print(f"Note: {note}")
    return 0


def _wait_for_nodes(wanted: int, config: Config, until_s: float) -> None:
    told = -1
    while True:
        nodes = [node.id for node in find_nodes().values() if not config.label_selector or node.fits(config)]
        here = len(nodes)
        if here >= wanted > 1:  # A restarted Ray may list nodes that are gone, so count those that answer.
            here = count_nodes(nodes)
        if here >= wanted:
            return
        if time.monotonic() > until_s:
            raise ConfigurationError(f"{here} of {wanted} nodes have joined the cluster before the timeout.")
        if here != told:
            print(f"{here} of {wanted} nodes have joined.", file=sys.stderr, flush=True)
            told = here
        time.sleep(_NODE_POLL_INTERVAL_S)


def _add_status(add: AddCommand) -> None:
    parser = add(
        "status",
        _status,
        help="show the members of an ensemble",
        description="Show the members of an ensemble. The exit code is 1 if it has no leader, or no majority of its "
        "acceptors.",
    )
    add_options(parser)
    parser.add_argument(
        "--wait-ready",
        action="store_true",
        help="wait until the ensemble runs at full strength, every replica has caught up, and the members are as well "
        "spread as the cluster allows; exit with 1 if it is not in time",
    )
    _add_number(parser, "--tolerate", 0, (0, 99), "also require that it survives the loss of N nodes")
    add_timeout(parser, "--wait-ready waits so long")


def add_timeout(parser: argparse.ArgumentParser, text: str) -> None:
    """Add the option ``--timeout``, with ``text`` as its help."""
    _add_number(parser, "--timeout", 120.0, (0, 86400), text)


def _status(options: argparse.Namespace) -> int:
    """Print the status. Return 1 if no call can be executed, or if ``--wait-ready`` or ``--tolerate`` is not met."""
    connect(options.address)
    until_s = time.monotonic() + (options.timeout if options.wait_ready else 0)

    def suffices(status: EnsembleStatus) -> bool:
        is_well = status.is_ready if options.wait_ready else status.is_healthy
        return is_well and status.tolerates_node_failures >= options.tolerate

    def is_final(status: EnsembleStatus) -> bool:
        return suffices(status) or (status.is_ready and status.stays_on_head)  # No further node would be used.

    def look() -> EnsembleStatus:
        while time.monotonic() < until_s:
            plan = gcs.find_plan(options.name)
            if plan is not None and is_final(status := health.gather_status(plan)):
                return status
            time.sleep(_NODE_POLL_INTERVAL_S)
        return ensemble.status(options.name)

    return 0 if suffices(show(options, look, status_as_text, status_as_plain)) else 1


def status_as_plain(status: EnsembleStatus) -> dict[str, Any]:
    """Convert a status to a dictionary for JSON. Addresses become "host:port", and states and faults become text."""

    def plain(member: MemberStatus) -> dict[str, Any]:
        address = None if member.address is None else str(member.address)
        return dataclasses.asdict(member) | {"address": address, "state": state_of(member)}

    fields: dict[str, Any] = msgspec.to_builtins(status)
    fields.update(has_quorum=status.has_quorum, is_ready=status.is_ready)
    fields.update(problem=problem_of(status) or None, faults=faults_of(status))
    fields["leader"] = None if status.leader is None else plain(status.leader)
    for role in ("replicas", "acceptors", "registries", "gateways"):
        fields[role] = [plain(member) for member in getattr(status, role)]
    return fields


def status_as_text(status: EnsembleStatus) -> str:
    """Return a headline, a line for each member, and a line for each fault."""
    lines = columns([_HEADINGS, *(tuple(_cells(member)) for member in _members(status))])
    leader = "" if status.leader is None else f"replica {status.leader.index} leads, a majority of acceptors votes."
    headline = f"Ensemble {status.name!r}, epoch {status.epoch}: {problem_of(status) or leader}"
    if status.is_healthy:
        domains = (
            "" if status.tolerates_domain_failures is None else f"; failure domains: {status.tolerates_domain_failures}"
        )
        lines.append(f"Node failures tolerated: {status.tolerates_node_failures}{domains}.")
        lines += [f"Warning: {warning}" for warning in status.warnings]
    if status.release is not None:
        callers = ", ".join(f"{count} of {release}" for release, count in sorted(status.callers.items()))
        lines.append(f"Release {status.release}{f'; callers: {callers}' if callers else ''}.")
    if status.archive_lag_s is not None:
        lines.append(f"Lag of the archive: {status.archive_lag_s:.1f} s.")
    if (load := status.load).methods:
        shares = ", ".join(f"{printable(each.method)} {each.share:.0%}" for each in load.methods)
        lines.append(f"The executor was busy for {load.busy:.0%} of the last {load.period_s:.0f} s: {shares}.")
        for what, busiest in (("object", load.objects), ("caller", load.callers)):
            lines += [f"  {share:4.0%} {what}: {printable(it)}" for it, share in busiest if share >= busiest[0][1] / 10]
    lines += [f"Note: {printable(note)}" for note in status.notes]
    return "\n".join([headline, *lines, *map(printable, faults_of(status))])


def _members(status: EnsembleStatus) -> tuple[MemberStatus, ...]:
    return (*status.replicas, *status.acceptors, *status.registries, *status.gateways)


def faults_of(status: EnsembleStatus) -> list[str]:
    """Return a line for each distinct fault, naming the members that have it, then one for each quarantined object.

    The faults of members that cannot serve come first.
    """
    faulty: dict[str, list[str]] = {}
    for member in sorted(_members(status), key=lambda member: member.alive):
        faults = [member.fault] if member.fault else []
        if member.executing is not None:
            faults.append(f"executing for long: {member.executing}")
        if member.role == "acceptor" and member.alive and not member.in_view:
            faults.append("started without data, and does not vote before a view change")
        for fault in faults:
            faulty.setdefault(fault, []).append(f"{member.role} {member.index}")
    return [f"{', '.join(who)}: {fault}" for fault, who in faulty.items()] + list(map(str, status.quarantined))


def problem_of(status: EnsembleStatus) -> str:
    """Return why no call is answered, and what to do; empty if the ensemble is healthy."""
    recover = "concoord recover" + ("" if status.name == ensemble.or_default() else f" --name {status.name}")
    if status.is_guest and not status.is_healthy:
        return "THE OTHER CLUSTER DOES NOT SERVE, no call is executed. This one takes over if it has ended or is gone."
    if not status.has_quorum:
        return (
            f"NO MAJORITY of acceptors votes, no call is executed. Bring the others back: their last known state is "
            f"shown below. Only if they are lost for good, or started without data, go on with what is left: {recover}"
        )
    if status.leader is None:
        return "NOBODY LEADS, no call is executed. The replicas elect a leader by themselves: look again in a moment."
    return ""


def _cells(member: MemberStatus) -> Iterator[str]:
    is_gateway = member.role == "gateway"
    yield member.role
    yield "" if is_gateway else str(member.index)  # A gateway is identified by its node.
    yield state_of(member)
    yield (member.node_id or "")[:_NODE_CHARACTERS]
    yield "" if member.pid is None else str(member.pid)
    yield "" if member.address is None else str(member.address)
    yield "" if member.applied_slot is None else str(member.applied_slot)


def state_of(member: MemberStatus) -> str:
    """Return the state of a member in a few words."""
    if not member.alive:
        return "does not answer" if member.fault is None else "cannot serve"
    if member.executing is not None:
        return "is busy"
    if member.role == "replica":
        return "leads" if member.is_leader else "follows"
    if member.role == "acceptor":
        return "votes" if member.in_view else "does not vote"
    return "serves"


def _add_ls(add: AddCommand) -> None:
    parser = add(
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
    add_options(parser)


def _ls(options: argparse.Namespace) -> int:
    """Print the names of the ensembles, or of the objects of one."""
    connect(options.address)
    if options.sizes:
        show(options, lambda: ensemble.status(options.name).sizes, sizes_as_text)
    elif options.all:
        show(options, partial(ensemble.list_details, options.name), details_as_text)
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


def _meanings(options: argparse.Namespace) -> list[str | int]:
    """Return what the argument OBJECT may mean: a name, an id, or both, if an object has a number as its name."""
    text: str = options.object
    if not text.removeprefix("#").isdecimal():
        return [text]
    with contextlib.suppress(NoSuchObject):
        ensemble.get(text, ensemble=options.name)
        return [text, int(text.removeprefix("#"))]
    return [int(text.removeprefix("#"))]


def _names(name: str | None) -> dict[str, bool]:
    """Return the object names of the ensemble ``name``, each mapped to whether the object is quarantined.

    If ``name`` is None, return the names of all ensembles, each mapped to False.
    """
    if name is None:
        return dict.fromkeys(gcs.plan_names(), False)
    names = ensemble.list_objects(ensemble=name)
    quarantined = {each.name for each in ensemble.status(name).quarantined}
    return {each: each in quarantined for each in names}


def _names_as_text(names: dict[str, bool]) -> str:
    return "\n".join(printable(name) + "  (quarantined)" * is_quarantined for name, is_quarantined in names.items())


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
    ensemble.resume(options.object, discard_calls=options.discard_calls, ensemble=options.name)
    print(f"{options.object!r} answers calls.")
    return 0


def _add_delete(add: AddCommand) -> None:
    parser = add("delete", _delete, help="delete an object", description="Delete an object, or a family with its keys.")
    parser.add_argument("object", metavar="OBJECT", help=_OBJECT_HELP)
    parser.add_argument("--force", action="store_true", help="even while somebody holds a lock or the like of it")


def _delete(options: argparse.Namespace) -> int:
    """Delete one object."""
    connect(options.address)
    target, *as_id = _meanings(options)
    if as_id:
        own = ensemble.get(options.object, ensemble=options.name).concoord_info().object_id
        raise ConfigurationError(f"Write '#{own}' for the object called {target!r}, or '#{as_id[0]}' for that id.")
    ensemble.delete(target, force=options.force, ensemble=options.name)
    print(f"Object {target!r} is deleted.")
    return 0


def _add_ps(add: AddCommand) -> None:
    parser = add(
        "ps",
        _ps,
        help="show who holds what, since when, and who waits for it",
        description="Show who holds which lock, semaphore or queue item, since when, from which line and with which "
        "fencing token, and who waits for it. Deadlocks come first, then the objects in which most calls wait. It "
        "costs the ensemble little.",
    )
    add_limit(parser)
    add_options(parser)


def _ps(options: argparse.Namespace) -> int:
    """Print who holds what, and who waits."""
    connect(options.address)
    show(options, partial(ensemble.ps, ensemble=options.name, limit=options.limit), uses_as_text)
    return 0


def uses_as_text(uses: Uses) -> str:
    """Return a line of totals, then a block for each deadlock and for each object."""
    lines = [f"Objects in use: {uses.n_used:,} of {uses.n_objects:,}. Waiting calls: {uses.n_waiting:,}."]
    if uses.may_miss_deadlocks:
        lines.append("So many holders are waiting that not all were searched for deadlocks.")
    lines += deadlock_lines(uses.deadlocks)
    lines += object_lines(uses.used)
    if uses.n_used > len(uses.used):
        lines += ["", f"... and {uses.n_used - len(uses.used):,} more in use"]
    return "\n".join(lines)


def deadlock_lines(deadlocks: Sequence[Deadlock]) -> list[str]:
    """Return a block for each deadlock, with two lines for each wait: who waits for what, and who has that."""
    lines = []
    for deadlock in deadlocks[:_MOST_OF_DEADLOCKS]:
        waits = [(use, waiting) for use in deadlock.objects for waiting in use.waiting]
        rows = []
        for use, waiting in waits[:_MOST_OF_DEADLOCKS]:
            holder = next((each for each in use.holders if _identity(each) != _identity(waiting)), use.holders[0])
            others = f", like {use.n_holders - 1:,} more" if use.n_holders > 1 else ""
            rows.append((_name(waiting), f"waits for {title_of(use)}", _line(waiting), _session(waiting)))
            rows.append((f"  {_name(holder)}", f"holds it{others}", _line(holder), _session(holder)))
        certain = "DEADLOCK: none of these can go on. To free the others, end one with 'concoord kill-session'."
        lines += ["", f"Possible deadlock, but {deadlock.doubt}." if deadlock.doubt else certain, *columns(rows, "  ")]
        if len(waits) > _MOST_OF_DEADLOCKS:
            lines.append(f"  ... and {len(waits) - _MOST_OF_DEADLOCKS:,} more wait")
    if len(deadlocks) > _MOST_OF_DEADLOCKS:
        lines += ["", f"... and {len(deadlocks) - _MOST_OF_DEADLOCKS:,} more cycles"]
    return lines


def _identity(who: Holder | Waiting) -> tuple[int, str]:
    return who.session, who.owner


def object_lines(used: Iterable[ObjectUse]) -> list[str]:
    """Return a block for each object: its name, its holders, and its waiting calls."""
    used = list(used)
    rows = [row for use in used for row in (*map(_holder, use.holders), *map(_waiting, use.waiting))]
    table = iter(columns(rows, "  "))
    lines = []
    for use in used:
        lines += ["", _title(use)]
        for shown, count, what in ((use.holders, use.n_holders, "hold it"), (use.waiting, use.n_waiting, "wait")):
            lines += [next(table) for _ in shown]
            if count > len(shown):
                lines.append(f"  ... and {count - len(shown):,} more {what}")
    return lines


def title_of(use: ObjectUse) -> str:
    """Return an object's name and class."""
    if not use.class_name:
        return f"what a deleted object had (id {use.object_id})"
    name = f"object {use.object_id}, without a name" if use.name is None else printable(use.name)
    return f"{name} ({printable(use.class_name)})"


def _title(use: ObjectUse) -> str:
    held = f"held {use.n_holders:,} times" if use.n_holders > 1 else "held" if use.n_holders else "not held"
    waiting = f", {use.n_waiting:,} waiting" if use.n_waiting else ""
    return f"{title_of(use)}: {held}{waiting}"


def _holder(holder: Holder) -> tuple[str, ...]:
    return _name(holder), f"held {duration(holder.for_s)}", grant_of(holder), _line(holder), _session(holder)


def _waiting(waiting: Waiting) -> tuple[str, ...]:
    return _name(waiting), f"waits {duration(waiting.for_s)}", call_of(waiting), _line(waiting), _session(waiting)


def grant_of(holder: Holder) -> str:
    """Return the table cell for a holder's grant: its fencing token, or else its ``depth`` if above 1, or else ""."""
    if holder.token is not None:
        return f"token {holder.token}"
    return f"{holder.depth} at once" if holder.depth > 1 else ""


def call_of(waiting: Waiting) -> str:
    """Return the method that a call waits in."""
    return f"in {waiting.method}()" if waiting.method else ""


def _name(who: Holder | Waiting) -> str:
    """Return what people know a holder or waiter as: its ``name``, and its actor, its task or else its program."""
    runs_in = f"actor {who.actor}" if who.actor else f"task {who.task}" if who.task else who.process.partition(", ")[0]
    return runs_in if who.name is None else f"{who.name} ({runs_in})"


def _line(who: Holder | Waiting) -> str:
    """Return the line that acquired or waits, without the file's folders; ``--json`` has those."""
    return f"{PurePath(who.file).name}:{who.line} in {who.function}" if who.file else ""


def _session(who: Holder | Waiting) -> str:
    """Return the session of a holder or waiter, with its process and its thread or task in that process."""
    own, _, ray_task = who.owner.partition(IN_TASK)
    thread, _, task = own.partition("/")
    parts = [who.process.rpartition(", ")[2], f"thread {thread}" if thread else "", f"task {task}" if task else ""]
    parts.append(f"Ray task {ray_task[:_TASK_CHARACTERS]}" if ray_task else "")
    return f"session {who.session}: {', '.join(filter(None, parts))}"


def _add_inspect(add: AddCommand) -> None:
    parser = add(
        "inspect",
        _inspect,
        help="show one object: its class, methods, size and repr, who holds it and who waits in it",
        description="Show one object: its class and where that comes from, its methods, size and repr, who holds it "
        "and who waits in it. Its __repr__ runs on the leader.",
    )
    parser.add_argument("object", metavar="OBJECT", help=_OBJECT_HELP)
    add_limit(parser)
    add_options(parser)


def _inspect(options: argparse.Namespace) -> int:
    """Print the report on one object."""
    connect(options.address)
    show(options, partial(_report, _meanings(options)[0], options), report_as_text, report_as_plain)
    return 0


def _report(target: str | int, options: argparse.Namespace) -> ObjectReport:
    """Return the report on an object. A family, and an object that is too large to measure, have their last size."""
    report = ensemble.inspect(target, ensemble=options.name, limit=options.limit)
    least_bytes = MOST_BYTES if report.size_bytes is None else 0
    for each in ensemble.status(options.name).sizes.largest if least_bytes or report.info.is_family else ():
        if each.object_id == report.info.object_id and each.size_bytes > least_bytes:
            return dataclasses.replace(report, size_bytes=each.size_bytes)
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
        **use,
    }


def report_as_text(report: ObjectReport) -> str:
    """Return the report as text."""
    info = report.info
    size = f"more than {decimal(MOST_BYTES)}" if report.size_bytes is None else decimal(report.size_bytes)
    size = f"unknown: a part of it cannot be pickled ({report.fault})" if report.fault else size
    methods = (f"{name} ({kind})" if (kind := _kind(flags)) else name for name, flags in sorted(info.methods.items()))
    lines = columns(
        (
            ("class", report.origin),
            ("source", info.about.place or "comes with concoord_ray"),
            ("version", f"{info.version} ({info.about.class_id.hex()[:6]})"),
            ("methods", ", ".join(methods)),
            ("size", size),
            ("repr", report.text),
        )
    )
    if report.replicated_by_state:
        lines = [*lines, "", printable(report.replicated_by_state)]
    if (failure := report.timer_failure) is not None:
        at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(failure.at_s))
        heading = f"Exceptions in its timers: {failure.count}. The last, at {at}:"
        lines = [*lines, "", heading, *map(printable, failure.traceback.splitlines())]
    return "\n".join([*object_lines([report.use])[1:], *deadlock_lines(report.deadlocks), "", *lines])


def _kind(flags: int) -> str:
    """Return the label for a method with these flags: "only reads", "may wait" or ""."""
    if flags & MethodFlag.READONLY:
        return "only reads"
    return "may wait" if flags & (MethodFlag.PARKS | MethodFlag.GUARDED) else ""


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
    parser = add(
        "restart",
        _restart,
        help="replace all members, to change the release, a setting or the secret",
        description="Replace all members by new ones, which have this command's release of concoord_ray. Calls wait "
        "meanwhile, and holders keep what they hold. Settings that are not given stay. Safe to repeat.",
    )
    losers = "proxies and forked children lose what they hold"
    parser.add_argument("--new-secret", action="store_true", help=f"give the ensemble a new secret; {losers}")
    _add_number(parser, "--timeout", 600.0, (1, 86400), "give up after this long")
    settings = parser.add_argument_group("settings", "as for concoord.init(); a dictionary is given as JSON")
    for name in Config.__struct_fields__:
        settings.add_argument(f"--{name.replace('_', '-')}", metavar="VALUE")


def _restart(options: argparse.Namespace) -> int:
    """Restart the ensemble."""
    texts = {name: text for name in Config.__struct_fields__ if (text := getattr(options, name)) is not None}
    given = {name: parse(name, text, f"--{name.replace('_', '-')}") for name, text in texts.items()}
    connect(options.address)
    print("Starting the new members, and trying the state on them. The old ones serve meanwhile.", flush=True)
    restart_members.restart(options.name, new_secret=options.new_secret, timeout_s=options.timeout, **given)
    print(f"Ensemble {options.name!r} has new members, of release {RELEASE}.")
    return 0


def _add_drain(add: AddCommand) -> None:
    parser = add(
        "drain",
        _drain,
        is_of_one=False,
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
    node_id = resizing.find_node(options.node)
    if options.undo:
        gcs.mark_drained(node_id, is_drained=False)
    else:
        resizing.drain(node_id, options.timeout)
    print(f"Node {node_id[:_NODE_CHARACTERS]} may {'have members again' if options.undo else 'go'}.")
    return 0


def _add_kill_session(add: AddCommand) -> None:
    parser = add(
        "kill-session",
        _kill_session,
        help="take from a process what it holds, as if it had died",
        description="End a session, as if its process had died: what it holds is released and goes to those who wait. "
        "The process itself goes on, and its calls fail with SessionExpired; end it first if you can. A fencing token "
        "is all that keeps it from writing on until then. On a terminal you are asked before.",
    )
    parser.add_argument("session", type=int, metavar="ID", help="its number, as 'concoord ps' shows it")
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask")
    parser.add_argument("--json", action="store_true", help="for programs: what was released, as JSON")
    parser.set_defaults(watch=False)


def _kill_session(options: argparse.Namespace) -> int:
    """End the session, and print what was released. On a terminal, first ask the user, unless ``--yes`` is given."""
    connect(options.address)
    if not options.yes and sys.stdin.isatty():
        uses = ensemble.session_uses(options.session, ensemble=options.name)
        print(_session_lines(uses, "holds", "Waiting calls"), file=sys.stderr)
        print(f"End session {options.session}? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            print("Nothing was changed.", file=sys.stderr)
            return 1
    show(options, partial(ensemble.kill_session, options.session, ensemble=options.name), ended_as_text)
    return 0


def ended_as_text(uses: SessionUses) -> str:
    """Return the output of ``kill-session``: what the ended session held, and how many of its calls were waiting."""
    return _session_lines(uses, "is ended. It held", "Waiting calls that ended with SessionExpired")


def _session_lines(uses: SessionUses, verb: str, waiting: str) -> str:
    """Describe a session: its process, each object that it holds or held, and the number of its waiting calls."""
    held = [(use, holder) for use in uses.used for holder in use.holders]
    rows = [(title_of(use), f"for {duration(holder.for_s)}", grant_of(holder), _line(holder)) for use, holder in held]
    lines = [f"Session {uses.session} ({printable(uses.process)}) {verb}{':' if rows else ' nothing.'}"]
    lines += columns(rows, "  ")
    more = sum(use.n_holders for use in uses.used) - len(rows)
    if more:
        lines.append(f"  ... and {more:,} more")
    if uses.n_waiting:
        lines.append(f"{waiting}: {uses.n_waiting:,}.")
    return "\n".join(lines)


def _add_shutdown(add: AddCommand) -> None:
    parser = add(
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


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of every command that shows a result."""
    parser.add_argument("--json", action="store_true", help="for programs: everything that is known, as JSON")
    parser.add_argument("--watch", action="store_true", help="look again and again, until Ctrl-C")
    _add_number(parser, "--interval", 2.0, (0.1, 86400), "how often --watch looks")


def add_limit(parser: argparse.ArgumentParser) -> None:
    """Add the option ``--limit``: how many objects to list, and how many holders and waiters of each."""
    _add_number(parser, "--limit", 10, (1, 100_000), "list so many objects, and of each so many holders and waiters")


def _add_number(parser: argparse.ArgumentParser, flag: str, default: Any, bounds: tuple[float, int], use: str) -> None:
    """Add an option that takes a whole number within ``bounds``; or seconds, if ``default`` is a float."""
    kind = type(default)
    (least, most) = bounds

    def parse(text: str) -> Any:
        with contextlib.suppress(ValueError):
            if least <= kind(text) <= most:
                return kind(text)
        raise argparse.ArgumentTypeError(f"{text!r}: give a number from {least:g} to {most:g}")

    metavar = "N" if kind is int else "SECONDS"
    parser.add_argument(flag, type=parse, default=default, metavar=metavar, help=f"{use}; default: %(default)g")


def show(
    options: argparse.Namespace,
    look: Callable[[], _T],
    as_text: Callable[[_T], str],
    as_plain: Callable[[_T], Any] = msgspec.to_builtins,
) -> _T:
    """Print the result of ``look()`` as text or as JSON, and return it. With ``--watch``, repeat until Ctrl-C."""
    logging.getLogger("concoord_ray").setLevel(logging.ERROR)  # The result itself names members that do not answer.
    found = look()
    if options.watch:
        _watch(options, _repeated(look, found, options.interval), as_text, as_plain)
    text = json.dumps(as_plain(found), indent=2) if options.json else as_text(found)
    if text:  # For an empty list, print no empty line.
        print(text, file=options.results, flush=True)
    return found


def _repeated(look: Callable[[], _T], found: _T, interval_s: float) -> Iterator[tuple[_T, str]]:
    """Call ``look`` at intervals, for ever. Yield its last good result, with the error if the latest call failed."""
    fault = ""
    while True:
        yield found, fault
        time.sleep(interval_s)
        try:
            found = look()
            fault = ""
        except ConcoordError as error:
            fault = str(error)


def _watch(
    options: argparse.Namespace,
    looks: Iterator[tuple[_T, str]],
    as_text: Callable[[_T], str],
    as_plain: Callable[[_T], Any],
) -> None:
    """Print each result in ``looks``: a line of JSON with ``--json``, else text, redrawn in place on a terminal."""
    console = Console(file=options.results, highlight=False)
    is_live = console.is_terminal and not options.json
    with Live(console=console, screen=True, auto_refresh=False) if is_live else contextlib.nullcontext() as live:
        for found, fault in looks:
            if options.json:
                print(fault or json.dumps(as_plain(found)), file=sys.stderr if fault else options.results, flush=True)
                continue
            now = time.strftime("%H:%M:%S")
            title = (
                f"{now}: {fault}\n\nAs it was before:"
                if fault
                else f"{now}, every {options.interval:g} s. Ctrl-C ends."
            )
            text = f"{title}\n\n{as_text(found)}\n"
            if live is None:
                print(text, file=options.results, flush=True)
            else:
                live.update(Text(text), refresh=True)


def columns(rows: Iterable[Sequence[str]], indent: str = "") -> list[str]:
    """Return the lines of a table, with aligned columns, and without columns that are empty in all rows."""
    table = [[printable(cell) for cell in row] for row in rows]
    widths = [max(map(cell_len, column)) for column in zip(*table, strict=True)]
    return [
        indent
        + "  ".join(
            cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True) if width
        ).rstrip()
        for row in table
    ]


def duration(seconds: float) -> str:
    """Return a duration in its two largest units: "12 s", "3 min 20 s", "2 d 4 h"."""
    if seconds < 9.95:
        return f"{max(0.0, seconds):.1f} s"
    left = round(seconds)
    parts: list[str] = []
    for unit, size in _UNITS:
        count, left = divmod(left, size)
        if count or parts:
            parts.append(f"{count} {unit}" if count else "")
        if len(parts) == 2:
            break
    return " ".join(filter(None, parts))


# Finding an ensemble.


def existing_plan(name: str) -> Plan:
    """Return the identity and settings of the ensemble called ``name``. Raises ConfigurationError if there is none."""
    plan = gcs.find_plan(name)
    if plan is None:
        raise ConfigurationError(
            f"There is no ensemble called {name!r} on this cluster; those that exist: "
            f"{', '.join(gcs.plan_names()) or 'none'}."
        )
    return plan
