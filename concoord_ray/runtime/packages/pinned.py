"""The packages that are always or never sent by value, regardless of whether they are installed.

``sent_by_value`` decides for all others. Every handle pins the package of its class, even if it never pickles anything.
"""

from __future__ import annotations

import sys

from concoord_ray.protocol.tags import PACKAGE

#: Packages that are never sent by value, even if they are not installed: every replica has them.
NEVER_SENT = frozenset({PACKAGE, "builtins", "cloudpickle", "msgspec", "ray"})
#: Packages of replicated classes, which are sent by value even if they are installed.
pinned: set[str] = set()


def pin(module: str) -> None:
    """Send a module's top-level package by value from now on. Updating the package on a node then changes no object."""
    package = module.partition(".")[0]
    if package not in NEVER_SENT and package not in sys.stdlib_module_names:
        pinned.add(package)
