"""Make the limits of stack and memory act alike on all replicas.

Replicas must agree on the outcome of user code, whichever process runs it. ``even_stack`` gives user code the same
stack depth everywhere. ``is_out_of_memory`` tells a MemoryError that every replica would raise from one that only this
process raises. In the second case the process must stop.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager

#: Calls left to user code: Python's default recursion limit.
DEPTH = 1000
#: Recursion limit for pickling up to Python 3.11; later versions have a separate one. It takes some 4 MB of a thread's
#: 8 MB of stack, so that infinite recursion in a user's ``__getattr__`` still ends in a RecursionError.
PICKLE_DEPTH = 8000


def even_stack() -> int:
    """Leave exactly ``DEPTH`` calls to the caller. Return the recursion limit that it must restore afterwards.

    How deep a method may recurse depends on how much of the stack its callers use, and what it changed before its
    RecursionError is part of the state. A replica that executes on its event loop would differ from one that uses a
    thread. So the recursion limit is moved while user code runs.

    Frames do not tell how much of the stack is in use, since some C calls count and have none. Python says it only when
    it refuses a limit: "cannot set the recursion limit to 1 at the recursion depth 17".
    """
    before = sys.getrecursionlimit()
    try:
        sys.setrecursionlimit(1)
    except RecursionError as refusal:
        sys.setrecursionlimit(_limit_after(refusal.args[0]))
    return before


@functools.cache
def _limit_after(refusal: str) -> int:
    return max(map(int, re.findall(r"\d+", refusal))) + DEPTH


@contextmanager
def deep_stack() -> Iterator[None]:
    """Let the body pickle deeply nested objects."""
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(max(before, PICKLE_DEPTH))
    try:
        yield
    finally:
        sys.setrecursionlimit(before)


#: A process that cannot allocate this much is out of memory.
_ORDINARY_BYTES = 64 << 20


def has_memory() -> bool:
    """Return whether this process can still allocate ordinary amounts of memory."""
    try:
        bytearray(_ORDINARY_BYTES)
    except MemoryError:
        return False
    return True


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether ``error`` is a MemoryError of this process alone, and so no answer.

    Other replicas may have had enough memory. If some is left, the call asked for more than any machine has, and fails
    alike on all replicas.
    """
    return issubclass(type(error), MemoryError) and not has_memory()
