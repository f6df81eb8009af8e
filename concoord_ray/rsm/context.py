"""The context of user code: the executing call, with its caller, time and random numbers; and the stack and memory.

The executor enters a ``CallContext`` around all user code. Blocking objects also receive it, as ``_concoord_command``.

Replicas must agree on the outcome of user code, whatever process runs it. So ``even_stack`` leaves it the same stack
depth everywhere, and ``is_out_of_memory`` tells a MemoryError that every replica would raise from one of this process
alone, which must then stop.
"""

from __future__ import annotations

import functools
import re
import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

if TYPE_CHECKING:
    from concoord_ray.rsm.wait_queue import Effects

#: Separates the thread's name from its Ray task in an owner's name.
IN_TASK = "@"


class Scope(NamedTuple):
    """A part of a session whose holdings are released together: a Ray task, or (``task`` empty) the rest."""

    session: int
    task: str


class Owner(msgspec.Struct, frozen=True, gc=False):
    """The caller of a method: one thread or asyncio task of one session, as ``threading`` tells callers apart."""

    session: int
    name: str
    #: The caller's chosen name for ``inspect()``. It does not tell owners apart.
    label: str | None = None

    def __eq__(self, other: object) -> bool:
        return type(other) is Owner and self.session == other.session and self.name == other.name

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return zlib.crc32(self.name.encode(), self.session)  # The same in every process.

    @property
    def scope(self) -> Scope:
        """The scope that the owner belongs to."""
        return _scope_of(self.session, self.name)


@functools.lru_cache(maxsize=4096)
def _scope_of(session: int, owner: str) -> Scope:
    return Scope(session, owner.partition(IN_TASK)[2])


class CallContext:
    """One execution of one command. ``seq`` is 0 when the ensemble itself acts, on a timer or an expiry."""

    __slots__ = ("_caller", "_owner", "argument_bytes", "effects", "may_wait", "method", "object_id", "seq", "session")

    def __init__(self, effects: Effects, session: int, seq: int, caller: str, object_id: int) -> None:
        """``caller`` is the name of the call's owner."""
        self.effects = effects
        self.session = session
        self.seq = seq
        self._caller = caller
        self._owner: Owner | None = None
        self.object_id = object_id
        self.method = ""
        #: The size of the call's arguments in the log.
        self.argument_bytes = 0
        #: Whether the method may wait as its last act. Otherwise what it puts into a queue stays there if the call is
        #: cancelled.
        self.may_wait = False

    @property
    def owner(self) -> Owner:
        """The caller of the method."""
        if self._owner is None:  # Most calls never ask.
            self._owner = Owner(self.session, self._caller)
        return self._owner

    def name_caller(self, name: str | None) -> None:
        """Show the caller under this name in ``inspect()``, while it waits and while it holds what it takes now."""
        if name is None:
            return
        if not isinstance(name, str):
            raise TypeError(f"name={name!r}: the name that inspect() shows for a caller is a string")
        self._owner = Owner(self.session, self._caller, name)

    def run(self, code: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Run user code as this call, and return its result.

        Context variables begin anew. They (``decimal.getcontext().prec``, for one) belong to a thread, not to the
        replicated state: a restored replica would compute with another precision.
        """
        _current.append(self)
        try:
            return Context().run(code, *arguments)
        finally:
            _current.pop()

    def __repr__(self) -> str:
        return f"<concoord command session={self.session:016x} seq={self.seq} object={self.object_id}>"


def now() -> float:
    """Return wall time in seconds since the epoch, the same on every replica and never falling; for replicated methods.

    A ``@readonly`` method gets the leader's present time, even if nobody writes; such a read takes about as long as a
    command.
    """
    return current().effects.wall_ns / 1e9


def random() -> Random:
    """Return a ``random.Random`` that draws the same numbers on every replica; for replicated methods."""
    return current().effects.random()


_current: list[CallContext] = []


def current() -> CallContext:
    """Return the executing call. Raises RuntimeError outside of replicated code."""
    if not _current:
        raise RuntimeError(
            "This works only inside a method of a replicated object: decorate the class with @concoord.replicated "
            "and call the method through its handle."
        )
    return _current[-1]


def executing() -> CallContext | None:
    """Return the executing call, or None outside of replicated code."""
    return _current[-1] if _current else None


class entered:  # noqa: N801  # Used as a function, like contextlib's own.
    """Make ``context`` the current one for a ``with`` block.

    Not a ``contextlib.contextmanager``: that sets the traceback of exceptions, through whatever ``__setattr__`` a
    user's class has.
    """

    __slots__ = ("_context",)

    def __init__(self, context: CallContext) -> None:
        self._context = context

    def __enter__(self) -> CallContext:
        """Push the context."""
        _current.append(self._context)
        return self._context

    def __exit__(self, *_: object) -> None:
        """Restore the previous context."""
        _current.pop()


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


# Memory.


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
