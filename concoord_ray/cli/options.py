"""The options and arguments that several commands share, and how to resolve them.

The argument OBJECT is a name, '#ID', or 'FAMILY[KEY]'. A *family* is a set of objects that are addressed by key, each
created by its first call.
"""

from __future__ import annotations

import argparse
import contextlib
import re
from collections.abc import Callable
from typing import Any

from concoord_ray.api.names import or_default
from concoord_ray.api.objects import lookup
from concoord_ray.config import USER_SETTINGS
from concoord_ray.errors import ConfigurationError, NoSuchObject
from concoord_ray.inputs.durations import parse_seconds
from concoord_ray.on_ray.caller.ensemble_connection import explain_missing
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.protocol.family_keys import keyed_name, text_of_key

#: Runs a subcommand, and returns its exit code.
RunCommand = Callable[[argparse.Namespace], int]
#: ``add_command``, with its first two arguments given.
AddCommand = Callable[..., argparse.ArgumentParser]
OBJECT_HELP = "its name or its id, as 'concoord ls --all' shows them"
OBJECT_OR_KEY_HELP = "its name, or '#ID'; for a key of a family, 'NAME[KEY]'"
#: The name of a key's object. The shell removes the quotes of a string, so they may be missing.
_INTEGER = re.compile(r"0|-?[1-9][0-9]*")
_KEYED = re.compile(rf"""(?P<family>.+?)\[(?:(?P<number>{_INTEGER.pattern})|(['"]?)(?P<string>.*)\3)\]""", re.DOTALL)


def add_command(
    subparsers: Any,
    anywhere: argparse.ArgumentParser,  # The parent parser with the options of all commands (``--address``).
    name: str,
    run: RunCommand,  # ``main`` calls it with the parsed options, and exits with its result.
    *,
    takes_name: bool = True,
    **texts: str,  # argparse's ``help``, ``description`` and ``usage``.
) -> argparse.ArgumentParser:
    """Add a subcommand that needs a cluster. With ``takes_name`` it is for one ensemble, and has ``--ensemble``."""
    parser: argparse.ArgumentParser = subparsers.add_parser(name, parents=[anywhere], **texts)
    parser.set_defaults(run=run)
    if takes_name:
        add_ensemble(parser, or_default())  # The default ensemble's name. The option is stored as ``name``.
    return parser


def add_ensemble(parser: argparse.ArgumentParser, default: str | None, text: str = "default: %(default)s") -> None:
    """Add the option ``--ensemble``, with ``text`` as its help."""
    parser.add_argument("--ensemble", dest="name", default=default, help=text)


def add_settings(parser: argparse.ArgumentParser, title: str) -> None:
    """Add an option for each setting that does not have an option yet, under ``title`` in the help."""
    existing = parser.parse_args([])
    group = parser.add_argument_group(title, "as for concoord.init(); a dictionary is given as JSON")
    for name in USER_SETTINGS:
        if name not in existing:
            group.add_argument(f"--{name.replace('_', '-')}", metavar="VALUE")


def add_output_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of every command that shows a result."""
    parser.add_argument("--json", action="store_true", help="for programs: everything that is known, as JSON")
    parser.add_argument("--watch", action="store_true", help="look again and again, until Ctrl-C")
    add_number(parser, "--interval", 2.0, (0.1, 86400), "how often --watch looks")


def add_limit(parser: argparse.ArgumentParser) -> None:
    """Add the option ``--limit``: how many objects to list, and how many holders and waiters of each."""
    add_number(parser, "--limit", 10, (1, 100_000), "list so many objects, and of each so many holders and waiters")


def add_timeout(parser: argparse.ArgumentParser, text: str) -> None:
    """Add the option ``--timeout``, with ``text`` as its help."""
    add_number(parser, "--timeout", 120.0, (0, 86400), text)


def add_number(
    parser: argparse.ArgumentParser, flag: str, default: Any, bounds: tuple[float, int], help_text: str
) -> None:
    """Add an option that takes a number within ``bounds``: an integer, or seconds if ``default`` is a float.

    For an option that is None unless it is given, ``default`` is the type itself, ``int`` or ``float``.
    """
    kind = type(default)
    if kind is type:
        kind, default = default, None
    low, high = bounds

    def parse(text: str) -> Any:
        with contextlib.suppress(ValueError):
            if low <= (number := int(text) if kind is int else parse_seconds(text)) <= high:
                return number
        raise argparse.ArgumentTypeError(f"{text!r}: give a number from {low:g} to {high:g}")

    metavar = "N" if kind is int else "SECONDS"
    text = help_text if default is None else f"{help_text}; default: %(default)g"
    parser.add_argument(flag, type=parse, default=default, metavar=metavar, help=text)


def existing_plan(name: str) -> Plan:
    """Return the identity and settings of the ensemble called ``name``. Raises ConfigurationError if there is none."""
    plan = gcs.find_plan(name)
    if plan is None:
        raise explain_missing(name)
    return plan


def find_handle(options: argparse.Namespace) -> Handle[Any]:
    """Return the handle for the argument OBJECT: a name, '#ID', or 'FAMILY[KEY]'. Raises NoSuchObject.

    A key need not have an object yet, since its first call creates the object.
    """
    text: str = options.object
    if found := _family_and_key(options):
        family, key = found
        handle: Handle[Any] = family[key]
        return handle
    # '#17' is an id, unless an object has that name. A plain 17 is only a name: 'concoord lock 17' must not mean an id.
    return lookup.handle_of(meanings_of(options)[0] if text.startswith("#") else text, options.name)


def object_name(options: argparse.Namespace) -> str:
    """Return the argument OBJECT as a name, restoring the quotes that the shell removed from a family's key."""
    found = _family_and_key(options)
    if found is None:
        return str(options.object)
    family, key = found
    return keyed_name(family.concoord_info().name, text_of_key(key))


def _family_and_key(options: argparse.Namespace) -> tuple[Any, str | int] | None:
    """Return (family handle, key) if OBJECT is 'FAMILY[KEY]' for an existing family, else None.

    A number is converted to the family's type of key. In a family that takes both types, an unused integer whose string
    form is in use raises ConfigurationError.
    """
    keyed = _KEYED.fullmatch(options.object)
    if keyed is None:
        return None
    try:
        family: Any = lookup.get(keyed["family"], ensemble=options.name)
    except NoSuchObject:  # An ordinary object may have brackets in its name.
        return None
    if not family.concoord_info().is_family:
        return None
    text = keyed["number"] or keyed["string"]
    if not _INTEGER.fullmatch(text):
        return family, text
    typed, other = (text, int(text)) if keyed["number"] is None else (int(text), text)
    try:
        shards = family.concoord_shards().values()  # Ask all, since the key's own shard may have had no key yet.
        has_object = any([typed in shard for shard in shards])  # noqa: C419
    except TypeError:  # The family has the other type of key.
        return family, other
    # An older family takes both types, and the shell turns orders['42'] into orders[42].
    if type(typed) is int and not has_object and other in family:
        raise ConfigurationError(
            f"{options.object} has no object, but the key {other!r}, a string, has one. The shell has probably "
            f"""removed the quotes: write "{keyed["family"]}['{other}']"."""
        )
    return family, typed


def meanings_of(options: argparse.Namespace) -> list[str | int]:
    """Return what the argument OBJECT may mean: a name, an id, or both, if an object has a number as its name."""
    text: str = options.object
    if not text.removeprefix("#").isdecimal():
        return [object_name(options)]
    with contextlib.suppress(NoSuchObject):
        lookup.get(text, ensemble=options.name)
        return [text, int(text.removeprefix("#"))]
    return [int(text.removeprefix("#"))]
