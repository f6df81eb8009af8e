"""Warn once when a method changes a value that all objects of its class share.

With ``def __init__(self, items=[])``, ``items = []`` in the class body or ``self.config = DEFAULTS``, each Ray actor
has its own list or dict, since it has its own process. Replicated objects share one, as plain Python objects do.

Nothing here is part of the replicated state. Every replica checks, and the warning is output like any other, so it
shows once (``protocol.printed_text``).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping
from enum import Enum
from itertools import islice
from typing import Any

from concoord_ray.protocol.printed_text import TextKind
from concoord_ray.runtime.context import CallContext, entered
from concoord_ray.runtime.pickling.class_versions.code_digests import digest
from concoord_ray.runtime.pickling.class_versions.code_versions import received_version
from concoord_ray.runtime.pickling.user_code.code_parts import describe_variable
from concoord_ray.runtime.read_only_effects import ReadOnlyEffects

#: The values are compared after each of the first calls of a method, and from then on at most once per interval.
_FIRST_CALLS = 3
_INTERVAL_NS = 1_000_000_000
#: The work of a comparison is bounded: it covers this many variables, and this many values in each.
_MAX_VARIABLES = 64
_BUDGET = 200
_CONTAINERS = (list, dict, set, deque, bytearray)


class SharedValues:
    """The mutable variables of one class and its helpers that no method has been seen to change."""

    def __init__(self, variables: Mapping[str, Any]) -> None:
        """``variables`` has the values by the names that ``code_parts.Parts`` gives them."""
        mutable = ((name, value) for name, value in variables.items() if _is_watched(value))
        #: Each value with its first digest. While this is empty, calls need not call ``check``.
        self.unchanged = {name: (value, _digest(value)) for name, value in islice(mutable, _MAX_VARIABLES)}
        self._calls: Counter[str] = Counter()
        self._next_check_ns = 0

    def check(self, call: CallContext, method: str, time_ns: int) -> None:
        """After a call, warn its caller once about each shared value whose digest has changed. This is rate-limited."""
        if self._calls[method] < _FIRST_CALLS:  # A method's first calls are always checked.
            self._calls[method] += 1
        elif time_ns < self._next_check_ns:
            return
        self._next_check_ns = time_ns + _INTERVAL_NS
        # Replicas check after different calls, so a ``__getstate__`` must have no effect on replicated state.
        with entered(CallContext(ReadOnlyEffects(call.effects, is_in_log=False), 0, 0, "", call.object_id)):
            changed = [name for name, (value, first) in self.unchanged.items() if _digest(value) != first]
        for name in changed:
            del self.unchanged[name]
            call.effects.capture_output(call, _warning(name).encode(), is_stderr=True, kind=TextKind.WARNING)


def _is_watched(value: Any) -> bool:
    """Return whether a value is a container or of a user's class. A library's object may change by itself."""
    kind = type(value)
    return issubclass(kind, _CONTAINERS) or (received_version(kind) is not None and not issubclass(kind, Enum))


def _digest(value: Any) -> bytes:
    return digest(value, budget=_BUDGET, seed=0)


def _warning(name: str) -> str:
    return (
        f"Warning: a method has changed {describe_variable(name)}. All objects of this class share that value, while "
        f"each Ray actor would have its own. Unless they should share it, create or copy it in __init__. An "
        f"upgrade to that class drops the shared value, so read it first, and assign it in migrate.\n"
    )
