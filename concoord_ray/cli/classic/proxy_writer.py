"""``concoord object``: write a *proxy*, a client stub for programs without Ray. Needs no cluster.

``proxy_source`` generates the text. The file begins with a checksum, so that manual edits are not overwritten.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import sys
from pathlib import Path
from typing import Any

from concoord_ray.api.class_checks.determinism_scan import findings
from concoord_ray.cli.classic import user_classes
from concoord_ray.cli.classic.proxy_source import proxy_source
from concoord_ray.errors import ConfigurationError
from concoord_ray.runtime.methods import check_names, method_flags
from concoord_ray.runtime.safe_repr import text_of

_CHECKSUM = "# Checksum of the rest: "


def add_parser(subparsers: Any, _: argparse.ArgumentParser) -> None:
    """Add the subcommand."""
    parser = subparsers.add_parser(
        "object",
        help="write a proxy of a class, for programs without Ray",
        description="Write <module>proxy.py beside the source of a class, with a class of the same name whose methods "
        "call the replicated object; or <module><class>proxy.py, if the first is the proxy of another class. It needs "
        "no cluster. A class is looked for in the current directory, on PYTHONPATH, and then among those that come "
        "with the package, such as semaphore.Semaphore; for these the file is written into the current directory.",
    )
    parser.add_argument("-o", "--objectname", required=True, metavar="MODULE.CLASS", help="the class")
    parser.add_argument(
        "-p",
        "--proxytype",
        type=int,
        choices=range(4),
        default=0,
        metavar="0-3",
        help="0 and 1: methods wait for their result; 2 and 3: they give a concurrent.futures.Future at once, so that "
        "many calls travel together (len(x), x[key] and the like wait); default: %(default)s",
    )
    parser.add_argument(
        "-t",
        "--token",
        help="accepted as ConCoord did, but not written into the file, which people commit: a proxy takes the security "
        "token from the environment variable CONCOORD_TOKEN, or from token=",
    )
    parser.add_argument("-s", "--safe", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("-v", "--verbose", action="store_true", help="say what is done, and what may be wrong")
    parser.add_argument("--force", action="store_true", help="replace the file also if it was edited, or is another's")
    parser.set_defaults(run=run)


def run(options: argparse.Namespace) -> int:
    """Load the class, warn of nondeterministic code, write its proxy, and print the proxy's path."""

    def say(text: str, *, always: bool = False) -> None:
        if always or options.verbose:
            print(f"concoord object: {text}", file=sys.stderr)

    if options.safe:  # The original ConCoord had this flag. Ignoring it would run code that the user wanted checked.
        raise ConfigurationError(
            "--safe (-s) is not supported, since no scan can tell whether code does harm. Nothing was run. If you "
            "trust the class, leave the flag out. SECURITY.md says who is trusted."
        )
    location = user_classes.locate(options.objectname)
    say(f"{location.name} is in {location.source or location.module}.")
    cls = user_classes.load(location)
    try:
        methods = method_flags(cls)
        nondeterministic = findings(cls, methods) if location.top is not None else []  # Only for the user's own source.
        text = proxy_source(cls, location.name, futures=options.proxytype >= 2)
    except Exception as error:  # Inspecting a user's class may raise anything.
        raise ConfigurationError(
            f"{location.name} cannot be inspected: {type(error).__name__}: {text_of(error)}."
        ) from error
    check_names(cls, methods)  # Refuse method names that a handle's attributes would shadow.
    for finding in nondeterministic:
        say(f"warning: {finding}", always=finding.rule.is_certain)
    command = f"concoord object -o {location.name} -p {options.proxytype}"
    _write(location.proxy, f"# Written by: {command}\n", text, force=options.force)
    print(f"Wrote {os.path.relpath(location.proxy)}: from {location.proxy_module} import {location.class_name}")
    if options.token is not None:
        say("the token is not in it: set CONCOORD_TOKEN where the proxy is used, or give it token=.", always=True)
    return 0


def _write(file: Path, origin: str, text: str, *, force: bool) -> None:
    """Atomically write the ``origin`` comment, a checksum and ``text``. Only ``force`` replaces an edited file."""
    file = file.resolve()  # Replace the target of a symbolic link, not the link.
    try:
        if file.exists() and not force and not _is_unedited(file.read_text(encoding="utf-8", errors="replace")):
            raise ConfigurationError(
                f"{file} was edited, or was not written by this command: move it away, or replace it with --force."
            )
        new = file.with_name(f".{file.name}.{os.getpid()}")
        try:
            new.write_text(f"{origin}{_CHECKSUM}{_checksum(text)}\n{text}", encoding="utf-8")
            new.replace(file)
        finally:
            new.unlink(missing_ok=True)
    except OSError as error:
        raise ConfigurationError(f"{file} cannot be written: {error.strerror}.") from error


def _is_unedited(text: str) -> bool:
    _, _, rest = text.partition("\n")
    checksum, _, rest = rest.partition("\n")
    return checksum == f"{_CHECKSUM}{_checksum(rest)}"


def _checksum(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
