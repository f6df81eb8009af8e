"""Make user code hit the recursion limit and the memory limit in the same way on all replicas.

Replicas must agree on the outcome of user code, whichever process runs it. ``normalize_stack_limit`` gives user code
the same stack depth everywhere. ``is_out_of_memory`` distinguishes a MemoryError that every replica would raise from
one that only this process raises. After the second kind the process must stop.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Callable
from typing import Any

#: The number of nested calls that user code may make. It equals Python's default recursion limit.
DEPTH = 1000
#: The recursion limit for pickling, up to Python 3.11; later versions have a separate limit for C code. This many
#: levels use about 4 MB of a thread's 8 MB stack, so infinite recursion in a user's ``__getattr__`` still ends in a
#: RecursionError and not in a crash.
PICKLE_DEPTH = 8000


def normalize_stack_limit() -> int:
    """Set the recursion limit so that exactly ``DEPTH`` more calls fit. Return the old limit, to be restored later.

    How deeply a method can recurse depends on how much of the stack is in use when it starts. The changes that it made
    before its RecursionError are part of the state. So a replica that replays a call from deeper in its stack than the
    others would diverge from them, unless the limit is moved while user code runs.

    Counting frames does not give the depth in use, because some C calls add to it without having a frame. Python
    reveals the depth only when it refuses a limit: "cannot set the recursion limit to 1 at the recursion depth 17".
    """
    before = sys.getrecursionlimit()
    try:
        sys.setrecursionlimit(1)
    except RecursionError as refusal:
        sys.setrecursionlimit(_limit_after(refusal.args[0]))
    return before


@functools.cache
def _limit_after(refusal: str) -> int:
    """Return the recursion limit that leaves ``DEPTH`` calls. The depth in use is the larger number in the text."""
    return max(map(int, re.findall(r"\d+", refusal))) + DEPTH


class deep_stack:  # noqa: N801  # Used as a function. A generator would take longer than pickling a small object.
    """Raise the recursion limit for a ``with`` block that pickles deeply nested objects."""

    def __enter__(self) -> None:
        """Raise the limit."""
        self._before = sys.getrecursionlimit()
        sys.setrecursionlimit(max(self._before, PICKLE_DEPTH))

    def __exit__(self, *_: object) -> None:
        """Restore the previous limit."""
        sys.setrecursionlimit(self._before)


#: A process that cannot allocate this much is out of memory.
_ORDINARY_BYTES = 64 << 20


def has_memory() -> bool:
    """Return whether this process can still allocate an ordinary amount of memory (64 MB)."""
    try:
        bytearray(_ORDINARY_BYTES)
    except MemoryError:
        return False
    return True


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether ``error`` means that this process has run out of memory.

    Such an error must not become the reply to a call, because other replicas may have had enough memory for the call.

    The result is False for a MemoryError after which this process can still allocate memory. The call is then assumed
    to have asked for more than any machine has, and so to fail in the same way on all replicas.
    """
    return issubclass(type(error), MemoryError) and not has_memory()


def call_or_empty(read: Callable[..., Any], *arguments: Any) -> Any:
    """Return ``read(*arguments)``, or an empty list if that raises. Running out of memory still propagates."""
    try:
        return read(*arguments)
    except BaseException as error:  # User code may raise anything.
        if is_out_of_memory(error):
            raise
        return []
