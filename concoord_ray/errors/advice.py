"""The advice in error messages: its wording for Python and for a shell, and the parts that several errors share."""

from __future__ import annotations

import re
import shlex
import sys
from types import FunctionType
from typing import Any

#: For a class that is refused because of a helper, such as its project's ``get_logger()``.
ADVICE_ON_HELPERS = (
    "A helper from another package than the class's is neither sent nor scanned once that package is installed, here "
    "and on all nodes (pip install, without -e). It must still be deterministic in all that reaches the object's state "
    "or results. For a logger you can instead use logging.getLogger(__name__), in a global or an attribute."
)


def advise(function: str, ensemble: str, **options: object) -> str:
    """Return a Python call and its CLI form: ``concoord.shutdown('shop') (or: concoord shutdown --ensemble shop)``.

    Both name the ensemble, so that advice to stop or recover it is not applied to the default ensemble by mistake. An
    option with the value ``...`` is for the reader to fill in.
    """
    arguments = [repr(ensemble)]
    words = ["concoord", function, "--ensemble", ensemble]
    for keyword, value in options.items():
        arguments.append(f"{keyword}={'...' if value is ... else repr(value)}")
        words.append(f"--{'no-' if value == '' else ''}{keyword.replace('_', '-')}")
        if value is not True and value != "":
            words.append("..." if value is ... else str(value))
    return f"concoord.{function}({', '.join(arguments)}) (or: {shlex.join(words)})"


def with_ensemble(text: str, ensemble: str) -> str:
    """Replace the placeholder ENSEMBLE, which the state machine writes, with the quoted name (valid in a shell too)."""
    return re.sub(r"\bENSEMBLE\b", lambda _: repr(ensemble), text)


def advise_take_over(ensemble: str, archive: str) -> str:
    """Return the call and the command that move an ensemble here. A failed ``init`` leaves no record of the archive."""
    command = shlex.join(["concoord", "init", "--take-over", "--ensemble", ensemble, "--archive", archive])
    return f"concoord.take_over({ensemble!r}, archive={archive!r}) (or: {command})"


def advise_new_start(ensemble: str) -> str:
    """Return the sentence that says how to start a stopped ensemble, whose settings Ray no longer stores."""
    return (
        f"To start it again, call {advise('init', ensemble)} with the storage= or archive= that it had: without "
        f"these it begins empty."
    )


def advise_new_setting(ensemble: str, **settings: object) -> str:
    """Return the sentences that say how to change a setting which a restart cannot change."""
    return (
        f"Stop the programs that write, take a backup, and then call "
        f"{advise('recover', ensemble, source=..., force=True, **settings)}. Calls after the backup are lost, and "
        f"holders lose their locks."
    )


def advice_on_patches(*owners: Any) -> str:
    """Return advice that names the libraries that have monkey-patched these modules and classes, or "".

    It is for the error that Ray's or asyncio's internals are not as this package expects, which a patch may explain.
    """
    replaced = {}
    for owner in owners:
        for name, member in vars(owner).items():
            # A wrapt proxy holds the patch in ``_self_wrapper``. ``wraps`` fakes ``__module__``, so prefer the globals.
            code = getattr(member, "_self_wrapper", member)
            if isinstance(code, (FunctionType, type)):
                library = str(getattr(code, "__globals__", {}).get("__name__", code.__module__)).partition(".")[0]
                if library not in (*sys.stdlib_module_names, "ray", "concoord_ray"):
                    replaced[library] = f"{library} has replaced {owner.__name__}.{name}"
    if not replaced:
        return ""
    return f"{', and '.join(replaced.values())}. Try without that patch, and update concoord_ray if this does not help."
