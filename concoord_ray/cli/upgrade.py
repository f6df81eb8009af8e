"""``concoord upgrade``: give an object a new version of its class."""

from __future__ import annotations

import argparse
import sys
import warnings
from functools import partial
from typing import Any

from concoord_ray import objects
from concoord_ray.api import shipped
from concoord_ray.api.names import or_default
from concoord_ray.api.objects import lookup
from concoord_ray.api.objects.upgrading import upgrade
from concoord_ray.api.outgoing_calls import as_shell
from concoord_ray.cli.classic.user_classes import load_class, load_function
from concoord_ray.cli.options import OBJECT_HELP, add_ensemble, meanings_of
from concoord_ray.errors import ConcoordError
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.runtime.safe_repr import text_of

#: The exit code if the object has a later release, and therefore keeps its version.
_EXIT_LATER_VERSION = 3


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand. ``anywhere`` is the parent parser with the options of all commands (``--address``)."""
    parser = subparsers.add_parser(
        "upgrade",
        parents=[anywhere],
        help="give an object a new version of its class",
        description="Give an object a new version of its class, while calls continue. Its state, "
        "holders and waiters stay, and suspended calls finish with the code that they began with. It is refused if it "
        f"would break the object. Safe to repeat. The exit code is {_EXIT_LATER_VERSION} if the object keeps "
        "a later release.",
    )
    parser.add_argument("object", metavar="OBJECT", help=OBJECT_HELP)
    parser.add_argument("-o", "--objectname", required=True, metavar="module.Class", help="the new class")
    parser.add_argument("--migrate", metavar="module.function", help="adapts the object's attributes, once")
    parser.add_argument(
        "--release", metavar="VERSION", help="your build number or version: a higher one is deployed, a lower one not"
    )
    parser.add_argument(
        "--classes", nargs="+", default=[], metavar="module.Class", help="more classes of the values that it stores"
    )
    parser.add_argument("--force", action="store_true", help="whatever version and release the object has")
    parser.add_argument("--no-check", dest="check", action="store_false", help="even if that would break the object")
    parser.add_argument("--dry-run", action="store_true", help="migrate and check a copy, and say what would happen")
    add_ensemble(parser, or_default())
    parser.set_defaults(run=_upgrade)


def _upgrade(options: argparse.Namespace) -> int:
    """Upgrade the object, or do a dry run. Return 0, or 3 if the object has a later release."""
    cls = load_class(options.objectname)
    if getattr(objects, cls.__name__, None) is cls:  # A plain built-in class: use its ``@replicated`` version.
        cls = getattr(shipped, cls.__name__)
    migrate = load_function(options.migrate) if options.migrate else None
    classes = [load_class(name) for name in options.classes]
    connect(options.address)
    handle = lookup.handle_of(meanings_of(options)[0], options.name)  # OBJECT as a name or an id.
    before = handle.concoord_info()
    deploy = partial(upgrade, handle, cls, release=options.release, classes=classes, check=options.check)
    try:
        # An upgrade normally moves the Ray tasks that the object submits to the upgrading job's environment. This
        # command's job is a throwaway, so ``as_shell`` allows that only if the job has uploaded code.
        with warnings.catch_warnings(record=True) as caught, as_shell():
            outcome = deploy(migrate, force=options.force, dry_run=options.dry_run)
    except ConcoordError:
        raise
    except Exception as error:  # Whatever the user's code has raised.
        raise ConcoordError(f"Nothing has changed, because of {type(error).__name__}: {text_of(error)}") from error
    for warning in caught:
        print(f"concoord upgrade: {warning.message}", file=sys.stderr)
    if options.dry_run:
        print(f"Nothing has changed: this was a dry run.\n{outcome}")
        return _EXIT_LATER_VERSION if outcome.keeps_later else 0
    after = outcome.concoord_info()  # Unless it is a dry run, ``upgrade`` returns a handle.
    verb = "stays at" if after == before else "has"
    print(f"{options.object!r} {verb} version {after.version} ({after.class_name}, {after.about.class_id.hex()[:6]}).")
    # An unchanged object means a repeated upgrade or a lower release. Only a dry run's report tells which.
    keeps_later = after == before and options.release and deploy(dry_run=True).keeps_later
    return _EXIT_LATER_VERSION if keeps_later else 0
