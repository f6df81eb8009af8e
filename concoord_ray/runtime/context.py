"""The context in which user code runs: the current call, with its caller, its time and its random numbers.

The state machine enters a ``CallContext`` around all user code. A method receives it if it has a parameter called
``_concoord_command``, and ``current()`` returns it anywhere.

This module also defines the interface between the state machine and *primitives*, such as locks and queues. The state
machine calls the hooks of ``Primitive``, and a primitive calls the state machine's ``Effects``. A *grant* is what a
call acquires from a primitive. A *scope* is the callers that end together: one Ray task, or the remainder of a session.
A call that has to wait is *parked* as a ``Waiter``, and answered later. A client's session and seq identify a call.
"""

from __future__ import annotations

from _thread import get_ident
from collections.abc import Callable, Iterable, Iterator
from contextvars import Context, ContextVar
from random import Random
from typing import Any, NamedTuple, NoReturn, Protocol, TypeVar

from typing_extensions import override

from concoord_ray.protocol.callers import Owner, Scope
from concoord_ray.protocol.commands import Call, CallKey, ObjectInfo
from concoord_ray.protocol.family_keys import key_of
from concoord_ray.protocol.monitoring import MethodMetric
from concoord_ray.protocol.printed_text import TextKind
from concoord_ray.protocol.sandboxing import Sandboxing
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.class_members import user_defined_hash

#: The ``CallContext.stage`` in which values are unpickled.
UNPICKLING = "unpickling"
#: The deadline of a ``Pin``. Ensemble time never reaches it.
_NEVER_NS = (1 << 63) - 1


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
        self._site, self._block = (None, None) if origin is None else (origin.site, origin.block)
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
        self.effects.on_user_code(self)

    def run(self, code: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Run user code as this call, and return its result.

        The code starts with fresh context variables, such as the precision of ``decimal``, because snapshots store only
        the variables of tasks. If others persisted across calls, a restored replica could diverge.
        """
        _current.append(self)
        try:
            return Context().run(code, *arguments)
        finally:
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
    return executing() if Inside.thread == get_ident() else None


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


@stored("Held")
class Held(NamedTuple):
    """A report on one grant that its holder has not released yet."""

    owner: Owner
    since_ns: int
    #: The fencing token, if there is one.
    token: int | None = None
    #: How many times an RLock was acquired, or how many permits of a semaphore are held.
    depth: int = 1


class Contention(NamedTuple):
    """The calls that wait in a primitive until its holders release. This is the input of deadlock detection."""

    #: The primitive whose holders they wait for.
    granter: Primitive
    #: Each call, and how much of the holders' ``Held.depth`` must be released before it can be granted.
    needs: Iterable[tuple[Waiter, int]]
    #: Whether some grant has a ``ttl``.
    has_ttl: bool
    #: Whether the primitive may be used as a signal, which one caller acquires and another releases.
    may_be_signal: bool = False


_P = TypeVar("_P", bound="Primitive")


@stored("Primitive")
class Primitive:
    """Base class of everything that parks calls, or makes revocable grants, such as a lock.

    The state machine calls the hooks that are defined here, always with a current ``CallContext``.

    A primitive cannot be copied, because waiters and sessions refer to it by identity. If a method rolled back its
    changes by replacing the primitive with a copy, the copy's grants would never be released, nor its waiters woken.
    """

    #: The id of the replicated object that created this primitive, or 0 if no object did.
    object_id = 0
    #: For the error of a call that times out here: a sentence on the effects that the call has already had.
    _AFTER_CANCELLATION = ""
    #: Whether ``_undo_grant`` can return an item, and so matters even while the primitive ``_is_as_new``.
    _GETS_ITEMS_BACK = False

    def __new__(cls: type[_P], *_: object, **__: object) -> _P:
        """Record which object the primitive belongs to, so that its hooks and waits are attributed to that object.

        Raises TypeError if the class does not compare by identity.
        """
        # Sessions track the primitives that they hold in dicts, so two primitives must never be equal.
        if cls.__eq__ is not object.__eq__ or user_defined_hash(cls) is not object.__hash__:
            raise TypeError(
                f"{cls.__name__} cannot have its own __eq__ or __hash__: the ensemble tells locks, queues and the like "
                f"apart by identity. Remove them, or write @dataclass(eq=False)."
            )
        primitive = super().__new__(cls)
        call = executing()  # None outside of replicated code, where the primitive belongs to no object.
        if call is not None:
            primitive.object_id = call.object_id
        return primitive

    def __copy__(self) -> NoReturn:
        raise TypeError(_copy_error_text(self))

    def __deepcopy__(self, _: object) -> NoReturn:
        raise TypeError(_copy_error_text(self))

    def _held(self) -> tuple[int, Iterable[Held]]:
        """Return the number of grants that are held, and a report on each grant, the oldest first."""
        return 0, ()

    def _underlying_primitives(self) -> Iterable[Primitive]:
        """Return the other primitives whose grants callers get through this one, such as the lock of a condition."""
        return ()

    def _wait_queues(self) -> Iterable[Waiters]:
        """Return the queues of waiting calls."""
        return ()

    def _contention(self) -> Contention | None:
        """Return what the waiting calls need from holders. None if no call waits, or none depends on a holder."""
        return None

    def _head_of_line_blocker(self) -> tuple[Waiter, str] | None:
        """Return a waiter that no release can satisfy and that blocks later calls, with the reason; or else None."""
        return None

    def _timed_out(self, waiter: Waiter) -> Any:
        """Handle the timeout of a waiter, which has already been removed from its queue.

        Return the result of the waiter's call, or ``PARKED`` if the call must keep waiting.
        """
        return False

    def _gone(self, waiter: Waiter) -> None:
        """Handle a waiter that left the queue because its call was cancelled."""

    def _end_wait_early(self, waiter: Waiter) -> bool:
        """End a wait whose caller must reacquire its lock first. Return False if the call can simply be cancelled."""
        return False

    def _complete_for_exited(self, waiter: Waiter) -> None:
        """Complete a call that would otherwise lose data, since its process has exited without waiting for it.

        The waiter is still in its queue. If it stays there, it is withdrawn next.
        """

    def _abandoned(self, waiter: Waiter) -> None:
        """Handle a waiter that left the queue because its session ended."""
        self._gone(waiter)

    def _quarantined(self, waiter: Waiter) -> None:
        """Handle a waiter that left the queue because its caller or the called object was quarantined."""
        self._gone(waiter)

    def _label_of(self, waiter: Waiter) -> str | None:
        """Return the name that reports show for a waiter whose caller has given none."""
        return None

    def _is_acquiring(self, waiter: Waiter) -> bool:
        """Return whether the waiter's call waits to acquire something that must be released later, such as a lock.

        When a Ray task ends, its calls for which this is True are cancelled. The task's other calls continue to wait.
        """
        return False

    def _outlives_caller(self, waiter: Waiter) -> bool:
        """Return whether the waiter's method will start, or continue, even if its caller ends."""
        return False

    def _undo_grant(self, grant: Any) -> None:
        """Undo a grant whose call was cancelled before its reply was acknowledged."""

    def _notify_loss(self, scope: Scope) -> None:
        """Answer the calls, such as ``Lock.lost``, that wait for this scope to lose a grant.

        This hook runs just before the scope ends, when the scope's own waiting calls have not been cancelled yet.
        """

    def _release_scope(self, scope: Scope) -> None:
        """Release all grants of a scope that has ended.

        The scope's calls that waited to acquire something, such as a lock, have been cancelled already.
        """

    def _may_poll(self) -> bool:
        """Return whether ``_on_alarm`` runs user code, which may set another alarm, and so on indefinitely."""
        return False

    def _on_alarm(self, alarm: Alarm) -> None:
        """Handle an alarm of this primitive that is due."""

    def _is_as_new(self, new: Any) -> bool:
        """Return whether this primitive is indistinguishable from ``new``, an unused one with the same arguments.

        If so, a family (a keyed collection of objects) drops the key's object, which can be recreated on demand. The
        state machine checks after each slot in which a method or a hook has run. A primitive that becomes unused
        through time alone sets an alarm here to be checked again. A user's subclass may have more state, so does not
        inherit this.
        """
        return False


def _copy_error_text(primitive: Primitive) -> str:
    return (
        f"a {type(primitive).__name__} cannot be copied: waiting calls and holders refer to this instance. Copy the "
        f"other attributes of the object alone; to undo, put those back."
    )


@stored("Waiter")
class Waiter:
    """One parked call. ``note`` (a name saved in snapshots) is its payload, which only its primitive interprets."""

    __slots__ = (
        "deadline_ns",
        "method",
        "note",
        "object_id",
        "owner",
        "parked_at_ns",
        "primitive",
        "queue",
        "seq",
        "session",
    )

    def __init__(
        self,
        context: CallContext,
        queue: Waiters,
        primitive: Primitive,
        note: Any,
        parked_at_ns: int,
        deadline_ns: int | None,
    ) -> None:
        self.session = context.session
        self.seq = context.seq
        self.owner: Owner = context.owner  # The caller, which will hold whatever the call is granted.
        self.object_id = context.object_id
        self.method = context.method
        self.queue = queue
        self.primitive = primitive
        self.note = note  # The payload, which only ``primitive`` interprets. The name is saved in snapshots.
        self.parked_at_ns = parked_at_ns  # In ensemble time, the replicated monotonic clock.
        self.deadline_ns = deadline_ns  # When the wait times out; None for never.

    @property
    def has_timeout(self) -> bool:
        """Whether the ensemble or the caller's process will end the wait at some time."""
        site = self.owner.site
        return self.deadline_ns is not None or (site is not None and site.has_timeout)


class Waiters(Protocol):
    """A queue of parked calls, as the state machine sees it. ``waiting.WaitQueue`` implements it."""

    def __len__(self) -> int: ...

    def __iter__(self) -> Iterator[Waiter]: ...

    def remove(self, waiter: Waiter) -> None:
        """Remove a waiter, wherever it is in the queue."""


class AlwaysPicklable:
    """Base of values that need no trial pickling at an await. Trying a ref would pickle all calls of its object."""

    __slots__ = ()


class StoresTimes:
    """Base of the classes that store points in ensemble time, which have no meaning in another ensemble."""

    __slots__ = ()

    def _shift_times(self, by_ns: int) -> None:
        """Add ``by_ns`` to the stored times, because ``restore`` has copied this object from another ensemble."""
        raise NotImplementedError


@stored("Alarm")
class Alarm(StoresTimes):
    """A point in ensemble time at which ``primitive._on_alarm`` is called, whether or not a call waits.

    Set ``deadline_ns`` to None to cancel the alarm.
    """

    __slots__ = ("deadline_ns", "primitive")

    def __init__(self, primitive: Primitive, deadline_ns: int | None) -> None:
        self.primitive = primitive
        self.deadline_ns = deadline_ns

    @override
    def _shift_times(self, by_ns: int) -> None:
        if self.deadline_ns is not None:
            self.deadline_ns += by_ns


@stored("RepeatedAlarm")
class RepeatedAlarm(Alarm):
    """The alarm of a timer or sleep that was set not by a call, but by code that an earlier deadline has woken.

    Such a chain of alarms can continue indefinitely, so calls have priority over it (``replication.timer_slices``).
    """

    __slots__ = ("delay_ns",)

    def __init__(self, primitive: Primitive, now_ns: int, delay_ns: int) -> None:
        super().__init__(primitive, now_ns + delay_ns)
        self.delay_ns = delay_ns


@stored("Pin")
class Pin(Alarm):
    """An alarm that never fires. It marks a primitive that has a detached grant, which no session lists.

    The state tracks its alarms across snapshots, upgrades and quarantines. So ``ps`` and ``delete`` can always find the
    primitive by its pin, and its key does not count as idle.
    """

    __slots__ = ()

    def __init__(self, primitive: Primitive) -> None:
        super().__init__(primitive, _NEVER_NS)

    @override
    def _shift_times(self, by_ns: int) -> None:
        """Do nothing, since the deadline is infinite in every ensemble."""


class Effects(Protocol):
    """The services that the state machine offers to primitives.

    The state machine implements this protocol. ``ReadOnlyEffects`` implements it for code that must change nothing.
    """

    @property
    def time_ns(self) -> int:
        """Ensemble time: the monotonic clock that the leader writes into the log. It is constant within a batch."""

    @property
    def wall_ns(self) -> int:
        """The Unix time, which is the same on every replica. It may jump either way, so it measures no duration."""

    @property
    def rules_version(self) -> int:
        """The rules of the executing slot, which are older than this release's in a replay (``protocol.batches``)."""

    #: Whether the current code runs from the log, and so on every replica.
    is_in_log: bool = True
    #: Whether the current call has an idempotency key.
    is_idempotent: bool = False
    #: Seeds the generators of libraries, for the user code that a call is about to run.
    on_user_code: Callable[[CallContext], None]

    def clock_ahead_ns(self, object_id: int) -> int:
        """Return how far the clocks of an object's code are ahead of ``time_ns`` and ``wall_ns``."""

    def sandboxing(self, object_id: int) -> Sandboxing:
        """Return the sandbox's settings for an object's code."""

    def may_store(self) -> bool:
        """Return whether a cache of ``functools`` may store a result now. A read may raise NeedsLog instead."""

    def caches(self, object_id: int) -> dict[Any, Any]:
        """Return the ``Record.caches`` of an object."""

    def keeps_variable(self, variable: ContextVar[Any]) -> bool:
        """Return whether a context variable keeps its identity when the running object is restored from a snapshot."""

    def can_snapshot(self, value: Any) -> bool:
        """Return whether a value can be pickled as state. Only the beginning of a large value is tried."""

    def seed(self, call: CallContext) -> bytes:
        """Return the secret seed for the random values of a call's current stage. Call this once per stage.

        The result is empty for a read outside the log, which may draw anything.
        """

    def hash_number(self, call: CallContext, obj: object) -> int | None:
        """Draw the hash of an object that is hashed for the first time; None if other replicas do not hash it."""

    def may_write(self, read: CallContext) -> bool:
        """Return whether a ``@readonly`` method seems to write a file."""

    def check_writable(self) -> None:
        """Raise TypeError during a read. A primitive calls this before it modifies its state."""

    def random(self) -> Random:
        """Return a generator that draws the same numbers on every replica."""

    def next_token(self) -> int:
        """Return a fencing token that is greater than every token that the ensemble has issued before."""

    def new_ids(self, count: int) -> range:
        """Allocate ``count`` consecutive ids below 2**53 that are unique across calls and ensembles."""

    def alarm(self, primitive: Primitive, seconds: float) -> Alarm:
        """Set an alarm that calls ``primitive._on_alarm`` after ``seconds`` of ensemble time."""

    def pin(self, primitive: Primitive) -> Pin:
        """Record that a primitive has a detached grant, until ``cancel_alarm`` is called with the result."""

    def cancel_alarm(self, alarm: Alarm) -> None:
        """Prevent an alarm from firing."""

    def record_parked(self, waiter: Waiter) -> None:
        """Record that the current call is now parked, as ``waiter``."""

    def is_parked(self, waiter: Waiter) -> bool:
        """Return whether ``waiter`` is the real record of a parked call, and not a copy made with ``pickle``."""

    def answer(self, waiter: Waiter, result: Any) -> None:
        """Reply to the call of a waiter that was removed from its queue."""

    def check_tasks_writable(self) -> None:
        """Like ``check_writable``, for a task or callback of the event loop, which ``migrate`` may also modify."""

    def tasks_of(self, object_id: int) -> Any:
        """Return the ``coroutines.tasks.Tasks`` of an object."""

    def schedule(self, callback: Any) -> None:
        """Schedule a ``coroutines.loop.Callback`` to run before the next command."""

    def run_callbacks(self) -> None:
        """Run the callbacks that are scheduled, now."""

    def begin_queued(self, queue: Any, call: Any) -> None:
        """Remove a call from its ``coroutines.call_queue.CallQueue``, and execute it."""

    def call_ray(self, target: Any, args: tuple[Any, ...], kwargs: dict[str, Any], options: dict[str, Any]) -> Any:
        """Make an outgoing call of a task or of an actor's method, and return what its ``.remote()`` returns."""

    def sender(self) -> Any:
        """Return the ``outgoing.mailbox.Sender``, for a call of a replicated object."""

    def find_object(self, id_or_name: int | str) -> ObjectInfo | None:
        """Return the description of an object; None if it does not exist."""

    def has_had_method(self, object_id: int, method: str) -> bool:
        """Return whether an upgrade has removed this method from an object."""

    def ensemble_id(self) -> str:
        """Return the id of the ensemble."""

    def outbox_of(self, object_id: int) -> Any:
        """Return the ``outgoing.outbox.CallOutbox`` of an object."""

    def mark_outbox_changed(self, object_id: int) -> None:
        """Record that an object's outbox has new requests for its dispatcher."""

    def load_result(self, object_id: int, ref_id: str, data: bytes) -> Any:
        """Unpickle a ref's result, with the classes of an object. Raises ``outgoing.refs.FatalResult``."""

    def store_result(self, object_id: int, method: str, key: CallKey, result: Any) -> None:
        """Store the result of an async call that was suspended, for retries with the same idempotency key."""

    def record_grant(self, session: int, seq: int, primitive: Primitive, grant: Any) -> None:
        """Record a grant to a call.

        If the call is cancelled before its reply is acknowledged, ``primitive._undo_grant(grant)`` is called.
        """

    def record_holder(self, scope: Scope, primitive: Primitive) -> None:
        """Record that a scope holds a grant, so that ``primitive._release_scope`` is called when the scope ends."""

    def remove_holder(self, scope: Scope, primitive: Primitive) -> None:
        """Record that a scope no longer holds any grant of the primitive."""

    def has_task_ended(self, scope: Scope) -> bool:
        """Return whether a scope is a Ray task that has recently ended, in a session that is still open."""

    def record_release(self, since_ns: int) -> None:
        """Record for the metrics that a grant was released. ``since_ns`` is the ensemble time when it was granted."""

    def record_metric(self, call: CallContext, metric: MethodMetric, value: float) -> None:
        """Record a measurement that a call has made through ``ray.util.metrics``."""

    def audit(self, call: CallContext, action: str) -> None:
        """Have the leader write an audit line for a call's action, such as "clear of Map, object 7"."""

    def capture_output(
        self, call: CallContext, data: bytes, *, is_stderr: bool, kind: TextKind = TextKind.PLAIN
    ) -> bool:
        """Capture what a call writes to a standard stream. Return False if it belongs on this replica's console."""

    def log_level(self, call: CallContext) -> int:
        """Return the ``OpenSession.log_level`` of the process that shows a call's output; 0 if there is none."""

    def named(self, object_id: int) -> str:
        """Return the class, id and name of an object; empty if there is no such object."""

    def describe(self, session: int) -> str:
        """Return the description of a session's process."""

    def copy(self, object_id: int, value: Any) -> Any:
        """Return a deep copy of a value that an object stores. The object itself is not copied."""

    def is_object(self, object_id: int, instance: Any) -> bool:
        """Return whether ``instance`` is the replicated object ``object_id`` itself."""

    def has_idle_ttl(self, object_id: int) -> bool:
        """Return whether an object belongs to a family with an ``idle_ttl``."""

    def settings_changed(self, object_id: int) -> None:
        """Record that a call is about to change a setting, so that a family's ``configure`` does not undo that."""

    def open_opaque(self, object_id: int, opaque: Any, *, permanently: bool = True) -> Any:
        """Unpickle the value in an ``OpaqueValue``, with the classes of the object.

        With ``permanently``, the value stays unpickled from now on. Read-only code always gets a copy.
        """
