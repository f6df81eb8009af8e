"""``concoord lock``: run a program while holding a replicated lock or a semaphore permit, like ``flock(1)``."""

from __future__ import annotations

import argparse
import os
import queue
import shutil
import signal
import sys
import threading
from pathlib import PurePath
from typing import Any

from concoord_ray.api import shipped
from concoord_ray.cli.options import OBJECT_OR_KEY_HELP, add_command, add_number, existing_plan, find_handle
from concoord_ray.cli.program import GRACE_S, inherited_descriptors, running
from concoord_ray.errors import (
    ConcoordError,
    ConfigurationError,
    GrantLost,
    NoSuchObject,
    ObjectExists,
)
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.on_ray.caller.ray_connection import connect

#: The environment variable in which the program gets its fencing token.
TOKEN_VARIABLE = "CONCOORD_FENCING_TOKEN"
_USAGE = "concoord lock [options] OBJECT -- COMMAND [ARG ...]"


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand. ``main`` puts the words after "--" into the option ``program``."""
    parser = add_command(
        subparsers,
        anywhere,
        "lock",
        _lock,
        usage=_USAGE,
        help="run a program under a lock or a semaphore",
        description="Wait for a lock, run a program, and release the lock. The lock is created if it does not exist. "
        f"The program gets this command's signals, and a lock's fencing token in ${TOKEN_VARIABLE}. If the lock is "
        f"lost, it gets SIGTERM, and SIGKILL {GRACE_S:g} s later. It never outlives this command. The exit code is "
        f"the program's, or {os.EX_TEMPFAIL} if the lock did not come in time, or 1 if it was lost.",
        epilog="The program's children are stopped before the lock is released, unless they have called setsid. It "
        "can use the terminal, but cannot open /dev/tty, so ssh and sudo cannot ask for a password. Ctrl-Z is ignored.",
    )
    parser.add_argument("object", metavar="OBJECT", help=OBJECT_OR_KEY_HELP)
    parser.add_argument("misplaced", nargs="*", default=[], help=argparse.SUPPRESS)  # Words that lack the "--".
    add_number(parser, "--permits", int, (1, 1_000_000), "use a semaphore, which lets so many programs run at once")
    add_number(parser, "--timeout", float, (0, 31_536_000), "give up if the lock is not free by then; 0 does not wait")
    parser.set_defaults(reserves_stdout=True)  # Only the program may write to stdout; Ray's output goes to stderr.


def _lock(options: argparse.Namespace) -> int:
    """Acquire the lock, run the program, release the lock, and return the program's exit code.

    Return ``EX_TEMPFAIL`` if the lock is not free in time. If the lock is lost, stop the program and raise GrantLost.
    """
    if options.misplaced or not options.program:
        raise ConfigurationError(f"Write the program after two dashes: {_USAGE}")
    if shutil.which(options.program[0]) is None:
        raise ConfigurationError(f"There is no program {options.program[0]!r} that you may run. Check its path.")
    # Connecting sets variables and opens files that are not meant for the program.
    environment = dict(os.environ)
    descriptors = inherited_descriptors()
    connect(options.address)
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # Ray's handler would print a stack.
    # Prepare the acquisition. 'concoord ps' shows the name, so it omits the program's arguments, which may be secret.
    grant = _find_or_create(options).holding(options.timeout, name=PurePath(options.program[0]).name)
    if not grant.acquire():
        print(
            f"concoord lock: {options.object!r} was not free within {options.timeout:g} s, so the program was not run. "
            f"'concoord ps --ensemble {options.name}' shows who holds it.",
            file=sys.stderr,
        )
        return os.EX_TEMPFAIL
    if (token := getattr(grant, "token", None)) is not None:  # A semaphore has no fencing token.
        environment[TOKEN_VARIABLE] = str(token)
    losses: queue.SimpleQueue[str] = queue.SimpleQueue()
    threading.Thread(target=_await_loss, args=(grant, losses), name="concoord-lost", daemon=True).start()
    with running(options.program, environment, options.results, descriptors) as program:  # ``results``: stdout.
        exit_code = program.wait(until=lambda: not losses.empty())
        if exit_code is None:
            raise GrantLost(f"{options.object!r} was lost, so the program was stopped: {losses.get()}")
    _release(grant, options.object)
    if signal.SIGINT in program.signals and exit_code == 128 + signal.SIGINT:
        raise KeyboardInterrupt  # Ctrl-C has killed the program. Die of it too, so that a calling script stops.
    return exit_code


def _find_or_create(options: argparse.Namespace) -> Any:
    """Return the lock or semaphore, creating it if needed. Raises ConfigurationError for another kind of object."""
    existing_plan(options.name)  # Raises if the ensemble does not exist.
    try:
        handle = find_handle(options)
    except NoSuchObject:
        # Never create '#ID' or 'FAMILY[KEY]'. Ids are assigned by the ensemble, and a standalone lock named like a key
        # would not exclude later users of that family (a set of objects addressed by key).
        if options.object.startswith("#") or options.object.endswith("]"):
            raise
        handle = _create(options)
    info = handle.concoord_info()
    if info.is_family:
        raise ConfigurationError(f"{info.name!r} is a family. Name one of its keys, as in '{info.name}[17]'.")
    if not {"holding", "lost", "release"} <= info.methods.keys():
        raise ConfigurationError(f"{options.object!r} is a {info.class_name}, not a lock or semaphore. Name another.")
    # Check the permit count: a program that expects to be one of two must not run as one of ten.
    permits = info.given.get("value") if "resize" in info.methods else None  # Only a semaphore has ``resize``.
    if options.permits is not None and permits != str(options.permits):
        kind = f"a {info.class_name}" if permits is None else f"a semaphore that was created with {permits} permits"
        raise ConfigurationError(f"{options.object!r} is {kind}. Leave out --permits to use it, or name another.")
    return handle


def _create(options: argparse.Namespace) -> Handle[Any]:
    """Create the lock or semaphore, or return the object that another process has just created under that name."""
    cls, arguments = ("Lock", ()) if options.permits is None else ("Semaphore", (options.permits,))
    try:
        handle: Handle[Any] = (
            getattr(shipped, cls).options(name=options.object, ensemble=options.name).remote(*arguments)
        )
    except ObjectExists:
        return find_handle(options)
    return handle


def _await_loss(grant: Any, losses: queue.SimpleQueue[str]) -> None:
    """Wait until the grant has ended, and put the reason into ``losses``."""
    try:
        is_taken = grant.lost()
    except Exception as error:  # The grant can no longer be monitored, so the program must not continue.
        losses.put(str(error))
    else:
        taken = "it was taken away or deleted, or this process could not reach the ensemble for too long."
        losses.put(taken if is_taken else "another process has released it.")


def _release(grant: Any, name: str) -> None:
    """Release the grant after the program has exited. Raises GrantLost if the grant was already lost."""
    try:
        grant.release()
    except GrantLost as error:
        raise GrantLost(f"{name!r} was lost, perhaps before the program ended: {error}") from None
    except ConcoordError as error:  # The program has done its work, so its exit code still counts.
        print(f"concoord lock: {name!r} stays held until this process's session ends: {error}", file=sys.stderr)
