"""Tags: the stable names under which this package's classes and functions appear in pickles.

Pickle normally refers to a class by its module and name. Snapshots outlive releases, so our classes declare a tag
instead, as in ``@stored("Lock")``. They can then be moved and renamed freely. After a release these rules hold:

- A tag is never changed, removed, or reused.
- If a class's attributes change, increment its ``version``. The class must still accept the older attributes, through
  defaults on the class or through ``__setstate__``. Keep that support even for releases whose snapshots are no longer
  read: a quarantined object or an item passes through later releases unchanged.
- A release refuses versions that it does not know. So the version must stay if callers send the class, as they do a
  built-in one, to ensembles of the previous release. ``STATE_FORMAT`` shields that release from the new attributes.
- A new ``__setstate__`` of a built-in class must not need a call context, which ``snapshots.packs`` does not provide.
- A function keeps its parameters, and a method that is saved as a callback keeps its name.
- A public name without a tag stays importable from its module, by which users' pickles name it.
- A tag does not free what Ray pickles, or what a stored digest covers, as in ``pickling.ray_types``. Both use modules.

``tests/formats/saved_names.json`` records all that, and a test fails if it changes. A new tag needs a golden scene.
A stored value also keeps its meaning, such as its unit or its encoding. ``tests/formats/transcripts`` checks that.
"""

from __future__ import annotations

import importlib
import pickle
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

_Code = TypeVar("_Code", bound=Callable[..., Any])

PACKAGE = __name__.partition(".")[0]
#: Modules with tags that a process may not have imported yet. They are imported, in this order, to find an unknown tag.
_IMPORTED_ON_DEMAND = (
    "protocol.deliveries",
    "objects",
    "runtime.coroutines.pickles",
    "runtime.coroutines.tasks",
    "runtime.coroutines.lost_values",
    "executor.outgoing.actors",
    "executor.outgoing.handles",
    "cli.classic.samples",
    "cli.classic.endpoints",
)


class _Tagged(NamedTuple):
    """The class or function that has a tag, and its current version."""

    code: Any
    version: int


_by_tag: dict[str, _Tagged] = {}
#: The tag and version of each class or function, by its module and name.
_by_name: dict[tuple[str, str], tuple[str, int]] = {}


def stored(tag: str, *, version: int = 1) -> Callable[[_Code], _Code]:
    """Return a decorator that registers a class or function under a tag. It raises ValueError if the tag is taken."""

    def declare(code: _Code) -> _Code:
        name = code.__module__, code.__name__
        holder = _by_tag.get(tag)
        # Registering a tag again is allowed for the same module and name: that module is merely being reloaded.
        if holder is not None and _by_name.get(name) != (tag, holder.version):
            raise ValueError(f"{code.__name__} needs another tag than {tag!r}, which {holder.code!r} has.")
        _by_tag[tag] = _Tagged(code, version)
        _by_name[name] = (tag, version)
        return code

    return declare


def reduce_tagged(code: Any) -> Any:
    """Return how to pickle a class or function by its tag; None if it has none."""
    declared = _by_name.get((code.__module__, code.__name__))
    return None if declared is None else (tagged, declared)


def tagged(tag: str, version: int) -> Any:
    """Return the class or function of a tag. Raises UnpicklingError if a later release wrote the tag or its version.

    Pickles refer to this function by module and name, so it must never move.
    """
    for module in _IMPORTED_ON_DEMAND:  # Importing a module registers its tags. Import only until the tag is known.
        if tag not in _by_tag:
            importlib.import_module(f"{PACKAGE}.{module}")
    if tag not in _by_tag or version > _by_tag[tag].version:
        raise pickle.UnpicklingError(
            f"version {version} of {tag} is from another release of {PACKAGE}: use that one here"
        )
    return _by_tag[tag].code
