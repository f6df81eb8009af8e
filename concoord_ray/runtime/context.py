"""The context in which user code runs: the current call, with its caller, its time and its random numbers.

The state machine enters a ``CallContext`` around all user code. A method receives it if it has a parameter called
``_concoord_command``, and ``current()`` returns it anywhere.
"""

from __future__ import annotations

from _thread import get_ident
from collections.abc import Callable
from contextvars import Context
from random import Random
from typing import TYPE_CHECKING, Any

from concoord_ray.protocol.callers import Owner
from concoord_ray.protocol.commands import Call
from concoord_ray.protocol.family_keys import key_of
from concoord_ray.protocol.tags import stored

if TYPE_CHECKING:
    from concoord_ray.runtime.effects import Effects


#: The ``CallContext.stage`` in which values are unpickled.
UNPICKLING = "unpickling"


@stored("CallContext")
class CallContext:
    """The context of one execution of one command.

    ``seq`` is 0 if no client sent the command, as when a timer fires or a session expires.
    """

    __slots__ = (
        "_block",
        "_caller",
        "_owner",
        "_site",
        "argument_bytes",
        "draws",
        "effects",
        "is_parked",
        "may_wait",
        "method",
        "object_id",
        "seq",
        "session",
        "stage",
    )

    def __init__(
        self, effects: Effects, session: int, seq: int, caller: str, object_id: int, origin: Call | Owner | None = None
    ) -> None:
        """``caller`` names the calling thread or task. ``origin`` supplies its source location and ``with`` block."""
        self.effects = effects
        self.session = session
        self.seq = seq
        self._caller = caller
        if origin is None:
            self._site = self._block = None
        else:
            self._site = origin.site
            self._block = origin.block
        self._owner: Owner | None = None  # The caller's identity as a holder of grants, built on first use.
        self.object_id = object_id
        self.method = ""  # The method's name, which the state machine sets later.
        #: The size of the call's arguments in the log.
        self.argument_bytes = 0
        #: Whether the method may park, and is not async. Queues read this: cancelling such a call also removes the
        #: items that it has already put into a queue. If False, those items stay in the queue.
        self.may_wait = False
        #: Whether the call has been parked in a wait queue.
        self.is_parked = False
        #: The current stage, such as "unpickling" or "running", and the state of its deterministic random numbers. Each
        #: stage restarts the random sequence, so that a method's draws do not depend on those of unpickling.
        self.stage = ""
        self.draws: Any = None

    @property
    def owner(self) -> Owner:
        """The caller. If the call names a grant that another process has passed on, that grant's original holder."""
        if self._owner is None:  # Most calls never need their caller.
            block = self._block
            if block and block.session:
                self._owner = Owner(block.session, block.holder, None, self._site, block)
            else:
                self._owner = Owner(self.session, self._caller, None, self._site, block)
        return self._owner

    @property
    def wall_ns(self) -> int:
        """The Unix time of this call, which is later than that of the previous call."""
        return self.effects.wall_ns + self.effects.clock_ahead_ns(self.object_id)

    @property
    def monotonic_ns(self) -> int:
        """The ensemble time of this call, which is later than that of the previous call."""
        return self.effects.time_ns + self.effects.clock_ahead_ns(self.object_id)

    def name_caller(self, name: str | None) -> None:
        """Set the name that ``inspect()`` shows for the caller, while this call waits and while it holds a grant."""
        if name is None:
            return
        if not isinstance(name, str):
            raise TypeError(f"name={name!r}: the name that inspect() shows for a caller is a string")
        self._owner = Owner(self.session, self._caller, label=name, site=self._site, block=self._block)

    def describe_caller(self) -> str:
        """Return the caller's session and process, and its line if that is known."""
        if not self.session:
            return "a timer"
        site = self._site
        line = f" at {site.file}:{site.line}" if site is not None and site.file else ""
        return f"session {self.session} ({self.effects.describe(self.session)}){line}"

    def begin_user_code(self, stage: str = "running") -> None:
        """Restart the random sequence for the next stage, such as running a method after unpickling its arguments.

        The method's random values then do not depend on earlier draws, which may differ between replicas.
        """
        self.stage = stage
        self.draws = None
        if self in clock_readings:  # An earlier stage of a creation has not had the object's time zone yet.
            clock_readings[self] = {}
        self.effects.on_user_code(self)

    def run(self, code: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Run user code as this call, and return its result.

        The code starts with fresh context variables, such as the precision of ``decimal``, because snapshots store only
        the variables of tasks. If others persisted across calls, a restored replica could diverge.
        """
        _current.append(self)
        clock_readings[self] = {}
        try:
            return Context().run(code, *arguments)
        finally:
            clock_readings.pop(self, None)
            _current.pop()

    def __getstate__(self) -> tuple[None, dict[str, Any]]:
        """Omit the transient fields if an object has stored its call context. The random values are also secret."""
        left_out = "draws", "is_parked", "stage"
        return None, {name: getattr(self, name) for name in self.__slots__ if name not in left_out}

    def __repr__(self) -> str:
        return f"<concoord command session={self.session:016x} seq={self.seq} object={self.object_id}>"


@stored("now")
def now() -> float:
    """Return the current time inside a replicated method. It is the same on every replica.

    In a replicated method, ``time.time()`` returns the same value. It comes from the leader's clock, and increases by
    at least a microsecond with each call. It goes backwards only if that clock is set back by more than a second, or if
    a new leader's clock is that far behind. To act after a delay regardless of clock changes, use ``call_later``.

    A ``@readonly`` method gets the leader's current time, even if the ensemble has been idle. Such a read takes about
    as long as a write.

    Returns:
        The Unix time, in seconds.

    Examples:
        ```python
        @concoord.replicated
        class Offer:
            def __init__(self, seconds):
                self.ends_at = concoord.now() + seconds

            def is_open(self):
                return concoord.now() < self.ends_at

        print(Offer.remote(3600).is_open())  # True
        ```
    """
    return current().wall_ns / 1e9


@stored("random")
def random() -> Random:
    """Return a random number generator for use inside a replicated method.

    Returns:
        A ``random.Random`` that draws the same numbers on every replica.

    Examples:
        ```python
        @concoord.replicated
        class Die:
            def roll(self):
                return concoord.random().randint(1, 6)

        print(1 <= Die.remote().roll() <= 6)  # True
        ```
    """
    return current().effects.random()


@stored("key")
def key() -> str | int:
    """Return the key of the current object in its family, inside a method or the constructor.

    Returns:
        The key, such as "Ada" for ``family["Ada"]``.

    Raises:
        RuntimeError: If the object was created with ``remote()``, not with ``keyed()``.

    Examples:
        ```python
        @concoord.replicated
        class Visitor:
            def greet(self):
                return f"Hello, {concoord.key()}"

        visitors = Visitor.options(name="visitors").keyed()
        print(visitors["Ada"].greet())  # Hello, Ada
        ```
    """
    call = current()
    info = call.effects.find_object(call.object_id)
    if info is None or not info.family:
        raise RuntimeError("concoord.key() works only in an object of a family: create it with keyed(), not remote().")
    # The family itself runs the constructor only to build a prototype of an unused object.
    return "" if info.is_family else key_of(info.key_text)


#: The calls that are executing, the innermost last.
_current: list[CallContext] = []
#: For each call that is inside ``run``, where the clocks stand still: the values that it has read, by clock.
clock_readings: dict[CallContext, dict[object, Any]] = {}


def current() -> CallContext:
    """Return the executing call. Raises RuntimeError outside of replicated code."""
    if not _current:
        raise RuntimeError(
            "This works only inside a method of a replicated object: decorate the class with @concoord.replicated "
            "and call the method through its handle. In a unit test, the fixture concoord_local does so without Ray."
        )
    return _current[-1]


def executing() -> CallContext | None:
    """Return the executing call, or None outside of replicated code."""
    return _current[-1] if _current else None


class Inside:
    """Records which thread executes slots and reads, and is therefore sandboxed."""

    #: The thread's ident. It is 0 while that thread imports a module, and if there is no such thread.
    thread = 0
    #: Whether this process is a replica's executor.
    is_executor = False


def sandboxed_call() -> CallContext | None:
    """Return the call that this thread is executing, if any. Its time and random numbers come from the log."""
    return _current[-1] if Inside.thread == get_ident() and _current else None


def unpickling_user_code() -> None:
    """Enter the ``UNPICKLING`` stage, because a pickle names user or library code that may be about to run."""
    if _current and not _current[-1].stage:
        _current[-1].begin_user_code(UNPICKLING)


class entered:  # noqa: N801  # Used as a function, like contextlib's own.
    """Make ``context`` the current one for a ``with`` block.

    This is a class because ``contextlib.contextmanager`` assigns to an exception's ``__traceback__``, which would run
    the ``__setattr__`` of a user's exception class.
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


class AlwaysPicklable:
    """Base of values that need no trial pickling at an await. Trying a ref would pickle all calls of its object."""

    __slots__ = ()
