"""``concoord kill-session``: end a process's session and revoke its locks and other grants, as if it had died."""

from __future__ import annotations

import argparse
import sys
from functools import partial
from typing import Any

from concoord_ray.api.operations import sessions
from concoord_ray.cli.options import add_command
from concoord_ray.cli.output import columns, duration, show
from concoord_ray.cli.ps import grant_of, line_of, title_of
from concoord_ray.logs import printable
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.protocol.object_sessions import object_of
from concoord_ray.protocol.reports import SessionUses


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand. ``anywhere`` is the parent parser with the options of all commands (``--address``)."""
    parser = add_command(
        subparsers,
        anywhere,
        "kill-session",
        _kill_session,
        help="take from a process or an object what it holds",
        description="End a session, as if its process had died: what it holds is released and goes to those who wait. "
        "The process itself goes on, and its calls fail with SessionExpired; end it first if you can. A fencing token "
        "is all that keeps it from writing on until then. A replicated object loses only its grants, and its waits "
        "for more. On a terminal you are asked before.",
    )
    parser.add_argument("session", type=int, metavar="ID", help="its number, as 'concoord ps' shows it")
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask")
    parser.add_argument("--json", action="store_true", help="for programs: what was released, as JSON")
    parser.set_defaults(watch=False)  # The shared output code reads ``--watch``, which this command does not offer.


def _kill_session(options: argparse.Namespace) -> int:
    """End the session, and print what was released. On a terminal, first ask the user, unless ``--yes`` is given."""
    connect(options.address)
    if not options.yes and sys.stdin.isatty():
        lock_table = sessions.session_lock_table(options.session, ensemble=options.name)  # Show what would be revoked.
        print(_session_lines(lock_table, "holds", "Waiting calls"), file=sys.stderr)
        print(f"End session {options.session}? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            print("Nothing was changed.", file=sys.stderr)
            return 1
    show(options, partial(sessions.kill_session, options.session, ensemble=options.name), ended_as_text)
    return 0


def ended_as_text(lock_table: SessionUses) -> str:
    """Return the output of ``kill-session``: what the ended session held, and how many of its calls were waiting."""
    if object_of(lock_table.session):
        return _session_lines(
            lock_table, "has lost", "Waiting calls, of which those for a grant ended with SessionExpired"
        )
    return _session_lines(lock_table, "is ended. It held", "Waiting calls that ended with SessionExpired")


def _session_lines(lock_table: SessionUses, verb: str, waiting_label: str) -> str:
    """Describe a session's process, held objects and waiting calls, for the confirmation prompt or the final output.

    The caller supplies the tense: ``verb`` is "holds", for example, and ``waiting_label`` precedes the number of calls.
    """
    held = [(use, holder) for use in lock_table.used for holder in use.holders]  # Each ``use`` is one object.
    rows = [(title_of(use), f"for {duration(holder.for_s)}", grant_of(holder), line_of(holder)) for use, holder in held]
    lines = [f"Session {lock_table.session} ({printable(lock_table.process)}) {verb}{':' if rows else ' nothing.'}"]
    lines += columns(rows, "  ")
    more = sum(use.n_holders for use in lock_table.used) - len(rows)  # ``holders`` may be truncated.
    if more:
        lines.append(f"  ... and {more:,} more")
    if lock_table.n_waiting:
        lines.append(f"{waiting_label}: {lock_table.n_waiting:,}.")
    return "\n".join(lines)
