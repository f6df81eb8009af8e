"""The interface through which user code and ``primitives`` use the state machine, as ``CallContext.effects``."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from random import Random
from typing import Any, Protocol

from concoord_ray.protocol.callers import Scope
from concoord_ray.protocol.commands import CallKey, ObjectInfo
from concoord_ray.protocol.monitoring import MethodMetric
from concoord_ray.protocol.printed_text import TextKind
from concoord_ray.protocol.sandboxing import Sandboxing
from concoord_ray.runtime.context import CallContext
from concoord_ray.runtime.primitives import Alarm, Pin, Primitive, Waiter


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
