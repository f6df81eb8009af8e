"""``concoord ps``: show the lock table: the holders and waiters of each object, and any deadlocks.

An ``ObjectUse`` is one object's entry. Its lists may be truncated; ``n_holders`` and ``n_waiting`` are the totals.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import PurePath
from typing import Any

from concoord_ray.api.operations import inspection
from concoord_ray.cli.options import add_command, add_limit, add_output_options
from concoord_ray.cli.output import columns, duration, show
from concoord_ray.logs import printable
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.protocol.callers import DETACHED, IN_TASK
from concoord_ray.protocol.monitoring import SuspendedCall, SuspendedCalls
from concoord_ray.protocol.object_sessions import object_of
from concoord_ray.protocol.reports import Deadlock, Holder, ObjectUse, OlderTasks, OutgoingCall, Uses, Waiting

#: The length of a Ray task id prefix that is enough to distinguish tasks. ``--json`` shows the full id.
_TASK_CHARACTERS = 16
#: The maximum number of deadlocks printed, and of waits for each deadlock. ``--json`` shows all.
_MAX_DEADLOCKS = 10
#: Matches the directories in a name like "suspended in Class.method at file:line". Only ``--json`` shows them.
_FOLDERS_OF_AWAIT = re.compile(r"(?<= at )/.*/(?=[^/]+:\d+$)")


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand. ``anywhere`` is the parent parser with the options of all commands (``--address``)."""
    parser = add_command(
        subparsers,
        anywhere,
        "ps",
        _ps,
        help="show who holds what, since when, and who waits for it",
        description="Show who holds which lock, semaphore or queue item, since when, from which line and with which "
        "fencing token, and who waits for it. Deadlocks come first, then the objects in which most calls wait. It "
        "costs the ensemble little.",
    )
    add_limit(parser)
    add_output_options(parser)


def _ps(options: argparse.Namespace) -> int:
    """Print who holds what, and who waits."""
    connect(options.address)
    show(options, partial(inspection.ps, ensemble=options.name, limit=options.limit), lock_table_as_text)
    return 0


def lock_table_as_text(lock_table: Uses) -> str:
    """Format the totals, deadlocks, objects in use, objects' outgoing calls, and calls still in pre-upgrade code."""
    lines = [
        f"Objects in use: {lock_table.n_used:,} of {lock_table.n_objects:,}. Waiting calls: {lock_table.n_waiting:,}."
    ]
    if lock_table.may_miss_deadlocks:
        lines.append("So many holders are waiting that not all were searched for deadlocks.")
    lines += deadlock_lines(lock_table.deadlocks)
    lines += object_lines(lock_table.used)
    if lock_table.n_used > len(lock_table.used):
        lines += ["", f"... and {lock_table.n_used - len(lock_table.used):,} more in use"]
    lines += suspended_lines(lock_table.suspended)
    return "\n".join(
        [*lines, *outgoing_lines(lock_table.outgoing, lock_table.n_outgoing), *older_lines(lock_table.older)]
    )


def suspended_lines(suspended: SuspendedCalls) -> list[str]:
    """Return a block with the id of each suspended call, and whether its caller is gone."""
    if not suspended.n_calls:
        return []
    heading = f"Suspended calls: {suspended.n_calls:,}"
    if suspended.n_without_caller:
        heading += (
            f". Without a caller: {suspended.n_without_caller:,}. Such a call continues; end it with "
            f"'concoord cancel-call ID --ensemble ENSEMBLE'."
        )
    rows = [
        (
            call.id,
            title_of(call),
            f"in {call.method}()",
            "CALLER IS GONE" if call.session is None else f"session {call.session}",
            _FOLDERS_OF_AWAIT.sub("", call.place) or "queued by max_concurrency",
        )
        for call in suspended.calls
    ]
    more = [f"  ... and {suspended.n_calls - len(rows):,} more"] if suspended.n_calls > len(rows) else []
    return ["", heading, *columns(rows, "  "), *more]


def older_lines(older: Sequence[OlderTasks]) -> list[str]:
    """Return a block with a line for each location where calls or tasks are suspended in pre-upgrade code."""
    rows = [(title_of(tasks), _FOLDERS_OF_AWAIT.sub("", str(tasks))) for tasks in older]
    return ["", "Running older code:", *columns(rows, "  ")] if rows else []


def outgoing_lines(calls: Sequence[OutgoingCall], count: int) -> list[str]:
    """Format objects' unfinished calls to Ray tasks, actors or objects. ``calls`` may omit some of the ``count``."""
    if not count:
        return []
    rows = [
        (
            title_of(call),  # The calling object.
            f"calls {call.target}",
            f"{call.state}, {duration(call.age_s)} old",
            f"attempt {call.attempt}",
            f"{PurePath(call.file).name}:{call.line}" if call.file else "",
        )
        for call in calls
    ]
    more = [f"  ... and {count - len(calls):,} more"] if count > len(calls) else []
    return ["", f"Outgoing calls: {count:,}", *columns(rows, "  "), *more]


def deadlock_lines(deadlocks: Sequence[Deadlock]) -> list[str]:
    """Return a block for each deadlock, with two lines for each wait: the waiter, and a holder that blocks it."""
    lines = []
    for deadlock in deadlocks[:_MAX_DEADLOCKS]:
        lines += ["", *_one_deadlock_lines(deadlock)]
    if len(deadlocks) > _MAX_DEADLOCKS:
        lines += ["", f"... and {len(deadlocks) - _MAX_DEADLOCKS:,} more cycles"]
    return lines


def _one_deadlock_lines(deadlock: Deadlock) -> list[str]:
    """Format one deadlock: a heading that says whether it is certain, then a waiter row and a holder row per wait."""
    if deadlock.doubt:  # Why the cycle may resolve itself, such as a timeout.
        heading = f"Possible deadlock, but {deadlock.doubt}."
    else:
        heading = "DEADLOCK: no caller below can proceed. End one with 'concoord kill-session ID --ensemble ENSEMBLE'."
    waits = [(use, waiting) for use in deadlock.objects for waiting in use.waiting]
    rows = []
    for use, waiting in waits[:_MAX_DEADLOCKS]:  # The limit on deadlocks also limits the waits shown of each.
        # Show a holder other than the waiter if there is one. Otherwise the waiter waits for itself.
        other_holders = [holder for holder in use.holders if _identity(holder) != _identity(waiting)]
        holder = (other_holders or use.holders)[0]
        more = f", like {use.n_holders - 1:,} more" if use.n_holders > 1 else ""
        rows.append((_name_of(waiting), f"waits for {title_of(use)}", line_of(waiting), _session_of(waiting)))
        rows.append((f"  {_name_of(holder)}", f"holds it{more}", line_of(holder), _session_of(holder)))
    lines = [heading, *columns(rows, "  ")]
    if len(waits) > _MAX_DEADLOCKS:
        lines.append(f"  ... and {len(waits) - _MAX_DEADLOCKS:,} more wait")
    return lines


def _identity(who: Holder | Waiting) -> tuple[int, str]:
    return who.session, who.owner


def object_lines(used: Iterable[ObjectUse]) -> list[str]:
    """Return a block for each object: its name, its holders, and its waiting calls."""
    used = list(used)
    rows = [row for use in used for row in (*map(_holder_row, use.holders), *map(_waiting_row, use.waiting))]
    table = iter(columns(rows, "  "))  # One table for all objects, so that their columns line up.
    lines = []
    for use in used:
        lines += ["", _heading_of(use)]
        if use.obstacle:  # A notice that a call waits for more permits than exist.
            lines.append(f"  {printable(use.obstacle)}")
        for shown, count, verb in ((use.holders, use.n_holders, "hold it"), (use.waiting, use.n_waiting, "wait")):
            lines += [next(table) for _ in shown]  # ``rows`` was built in this same order.
            if count > len(shown):
                lines.append(f"  ... and {count - len(shown):,} more {verb}")
    return lines


def title_of(use: ObjectUse | OlderTasks | OutgoingCall | SuspendedCall) -> str:
    """Return an object's name and class."""
    if not use.class_name:
        return f"what a deleted object had (id {use.object_id})"
    name = f"object {use.object_id}, without a name" if use.name is None else printable(use.name)
    return f"{name} ({printable(use.class_name)})"


def _heading_of(use: ObjectUse) -> str:
    held = {0: "not held", 1: "held"}.get(use.n_holders, f"held {use.n_holders:,} times")
    waiting = f", {use.n_waiting:,} waiting" if use.n_waiting else ""
    return f"{title_of(use)}: {held}{waiting}"


def _holder_row(holder: Holder) -> tuple[str, ...]:
    return _name_of(holder), f"held {duration(holder.for_s)}", grant_of(holder), line_of(holder), _session_of(holder)


def _waiting_row(waiting: Waiting) -> tuple[str, ...]:
    return (
        _name_of(waiting),
        f"waits {duration(waiting.for_s)}",
        call_of(waiting),
        line_of(waiting),
        _session_of(waiting),
    )


def grant_of(holder: Holder) -> str:
    """Return the table cell for a holder's grant: its fencing token, or else its ``depth`` if above 1, or else ""."""
    if holder.token is not None:
        return f"token {holder.token}"
    return f"{holder.depth} at once" if holder.depth > 1 else ""


def call_of(waiting: Waiting) -> str:
    """Return the method that a call waits in."""
    return f"in {waiting.method}()" if waiting.method else ""


def _name_of(who: Holder | Waiting) -> str:
    """Return a readable label for a holder or waiter: its ``name``, and its object, actor, task or program."""
    if object_of(who.session):
        runs_in = who.process
    elif who.actor:
        runs_in = f"actor {who.actor}"
    elif who.task:
        runs_in = f"task {who.task}"
    else:
        runs_in, _, _ = who.process.partition(", ")  # The program comes before "pid ... on ...".
    return runs_in if who.name is None else f"{_FOLDERS_OF_AWAIT.sub('', who.name)} ({runs_in})"


def line_of(who: Holder | Waiting) -> str:
    """Return the source location that acquired or waits, without directories. ``--json`` shows the full path."""
    return f"{PurePath(who.file).name}:{who.line} in {who.function}" if who.file else ""


def _session_of(who: Holder | Waiting) -> str:
    """Return the session of a holder or waiter, with its process and its thread or task in that process."""
    if who.session == DETACHED.session:
        return "detached: it ends by a call of release, or by its ttl"
    if object_of(who.session):
        return f"session {who.session}: {who.owner}"
    local_owner, _, ray_task = who.owner.partition(IN_TASK)
    thread, _, task = local_owner.partition("/")
    parts = [who.process.rpartition(", ")[2], f"thread {thread}" if thread else "", f"task {task}" if task else ""]
    parts.append(f"Ray task {ray_task[:_TASK_CHARACTERS]}" if ray_task else "")
    return f"session {who.session}: {', '.join(filter(None, parts))}"
