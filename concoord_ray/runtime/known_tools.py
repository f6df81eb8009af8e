"""The special cases for third-party tools that decorate or rewrite users' functions.

They are recognized by their names, so none of them has to be installed. Libraries of data have their own modules:
``class_versions.pydantic_models``, and for arrays and tables ``python_types.aliasing`` and
``digests.array_and_table_parts``.
"""

from __future__ import annotations

import operator
import re
import sys
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any

from concoord_ray.interpreter.cpython.code_objects import nested_code
from concoord_ray.runtime.safe_repr import type_name
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

#: wrapt's function proxies. Replicas get each as a plain ``FunctionWrapper``, since the extras do not affect calls.
_WRAPT_TYPES = (
    "FunctionWrapper",
    "_AdapterFunctionWrapper",  # A signature.
    "_SynchronizedFunctionWrapper",  # ``with`` over the function itself.
    "_DeprecatedFunctionWrapper",  # Pickling by name, for the library Deprecated.
)
#: Tools that rewrite functions: a telltale substring of a name in their bytecode, mapped to the tool and the remedy.
_REWRITERS = {
    "beartype": ("beartype", "To exempt the method, put @typing.no_type_check directly above its def"),
    "TypeCheckMemo": (
        "typeguard",
        "Remove @typechecked from the method and its class; under the import hook, add @typing.no_type_check",
    ),
    "_cell_": ("marimo", "It renames the cell's private names, so use names without a leading underscore"),
}
#: The class that defines how tenacity's retrying calls are pickled.
RETRYING = "tenacity.BaseRetrying"


# wrapt.


def is_function_proxy(kind: type) -> bool:
    """Return whether this is the type of a function with a decorator that is built on wrapt."""
    return kind.__name__ in _WRAPT_TYPES and hasattr(kind, "_self_wrapper")


def proxy_parts(proxy: Any) -> list[Any]:
    """Return the arguments from which wrapt has built a function proxy."""
    return [proxy.__wrapped__, proxy._self_wrapper, proxy._self_enabled]


def reduce_function_proxy(proxy: Any) -> Any:
    """Return how to pickle a function proxy together with its decorator."""
    return operator.methodcaller("FunctionWrapper", *proxy_parts(proxy)), (sys.modules["wrapt"],)


# beartype, typeguard and marimo.


def is_beartype_wrapper(code: Any) -> bool:
    """Return whether a value is a function that ``@beartype`` has generated to check another one's type hints."""
    return type(code) is FunctionType and code.__code__.co_filename.startswith("<@beartype")


def parts_of_beartype_wrapper(function: FunctionType) -> list[Any]:
    """Return the values to hash for such a function. Its generated code differs in each process."""
    return [vars(function).get("__wrapped__"), sys.modules.get("beartype")]


def parts_of_hint(hint: Any) -> list[Any] | None:
    """Return what beartype checks for an alias, a ``NewType`` or a validator such as ``IsEqual[1]``; else None."""
    attribute = {"NewType": "__supertype__", "TypeAliasType": "__value__"}.get(type(hint).__name__)
    if attribute:  # Otherwise only the name would count. An alias may fail to evaluate.
        return [call_or_empty(getattr, hint, attribute)]
    if hasattr(type(hint), "_is_valid_code_locals"):  # The names of these variables end in addresses.
        return [re.sub(r"\d{6,}", "", hint._is_valid_code), *hint._is_valid_code_locals.values()]
    return None


def is_checked_by_typeguard(code: CodeType) -> bool:
    """Return whether typeguard has instrumented this bytecode, which then calls ``globals()``."""
    return "TypeCheckMemo" in code.co_varnames + code.co_names


def rewriter_of(code: CodeType) -> tuple[str, str] | None:
    """Return the name of the tool that has rewritten this bytecode, and the remedy; None if no known tool has."""
    names = " ".join(name for part in nested_code(code) for name in (*part.co_names, *part.co_varnames))
    found = ((tool, advice) for mark, (tool, advice) in _REWRITERS.items() if mark in names and tool in sys.modules)
    return next(found, None)


# tenacity.


def detach_from_thread(value: Any) -> None:
    """Make tenacity's retry state thread-independent, since a local ensemble may resume a task on any thread.

    tenacity stores that state in a ``threading.local``. ``python_types.dropped_attributes`` saves it in snapshots.
    """
    if str(type(value).__module__).startswith("tenacity.") and "_local" in getattr(value, "__dict__", ()):
        vars(value).update(retry_progress(value))


def retry_progress(retrying: Any) -> dict[str, Any]:
    """Return the attribute that has the progress of a retrying call, as a copy that belongs to no thread."""
    return {"_local": SimpleNamespace(**vars(vars(retrying)["_local"]))}


# loguru and async_lru.


def is_settings_of_logger(kind: type) -> bool:
    """Return whether this class holds loguru's settings, which are not code, and differ in each process."""
    return type_name(kind) == "loguru._logger.Core"


def is_caching_logger(kind: type) -> bool:
    """Return whether this is loguru's logger, which changes by itself: it caches which modules may log."""
    return type_name(kind) == "loguru._logger.Logger"


def is_async_cache(kind: type) -> bool:
    """Return whether this is the type of a function with ``alru_cache``."""
    return kind.__module__ == "async_lru"
