"""The base of *primitives*, such as locks and queues, with their waiters and alarms.

The state machine calls the hooks of ``Primitive``, and a primitive calls the state machine's ``Effects``. A *grant* is
what a call acquires from a primitive. A *scope* is the callers that end together: one Ray task, or the remainder of a
session. A call that has to wait is *parked* as a ``Waiter``, and answered later. A client's session and seq identify a
call.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple, NoReturn, Protocol, TypeVar

from typing_extensions import override

from concoord_ray.protocol.callers import Owner, Scope
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.class_members import user_defined_hash
from concoord_ray.runtime.context import CallContext, executing

#: The deadline of a ``Pin``. Ensemble time never reaches it.
_NEVER_NS = (1 << 63) - 1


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
