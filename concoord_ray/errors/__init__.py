"""Define every error that concoord_ray itself raises. Each message says what to do next.

An exception raised by a replicated method reaches the caller with its own type. A barrier raises ``threading``'s own
BrokenBarrierError, and a queue ``queue``'s own Empty, Full and ShutDown.
"""

from __future__ import annotations

import sys
from threading import BrokenBarrierError as BrokenBarrierError  # Exported from here too.
from typing import Any

if sys.version_info >= (3, 13):
    from queue import ShutDown as ShutDown
else:

    class ShutDown(Exception):
        """The queue was shut down. From Python 3.13 on this is ``queue.ShutDown`` itself."""


class ConcoordError(Exception):
    """Base class of all errors that come from concoord_ray and not from a replicated method."""


class ConfigurationError(ConcoordError):
    """The ensemble, the decorated class or the process is set up in a way that cannot work now.

    As a rule, a retry helps only after you have changed something. If the cause may pass by itself, the message says
    to try again.
    """


class NoEnsemble(ConfigurationError):
    """The Ray cluster has no ensemble of that name."""


class OtherVersion(ConfigurationError):
    """This process and the ensemble have different releases of this package, or different versions of Python.

    The request needs more than they have in common, and was not sent. The message names both, and says which to update.
    It is also raised for saved state that needs another release. That state is left as it was.
    """


class NoSuchObject(ConcoordError, LookupError):
    """No object of that name or id exists in the ensemble (any more).

    As in Ray, the error for an unknown name is also a ValueError, and that for a call of a deleted object is an
    ``ActorDiedError`` instead.
    """


class UnknownName(NoSuchObject, ValueError):
    """No object has the name that was looked up."""


class UnknownEnsemble(UnknownName, NoEnsemble):
    """No object has the name that was looked up, because its ensemble does not run."""


# Logs and metrics that go by an error's name get the public one.
NoEnsemble.__name__ = ConfigurationError.__name__
UnknownName.__name__ = UnknownEnsemble.__name__ = NoSuchObject.__name__


class ObjectExists(ConcoordError, ValueError):
    """The name is taken by another object. ``get_if_exists=True`` returns that object, if it has the same class."""


class ItemsFailed(ConcoordError):
    """Some items of a ``durable_map`` have failed, and all others are done. Run it again to retry only the failed."""

    def __init__(
        self, text: str = "", failures: dict[Any, str] | None = None, results: dict[Any, Any] | None = None
    ) -> None:
        super().__init__(text)
        #: The traceback of each item that has failed, by the item.
        self.failures = failures or {}
        #: The result of each other item, by the item.
        self.results = results or {}


class NotDeterministic(ConcoordError):
    """A replicated method would not give the same result on every replica."""


class UpgradeRefused(ConcoordError, TypeError):
    """The new class would break the object, so nothing has changed. The message lists all reasons, with remedies."""


class Quarantined(ConcoordError):
    """The object's code has crashed, hung or answered differently in a replay, or its state cannot be saved or loaded.

    The call was not executed, or it was waiting and has been ended. Other objects are not affected. A retry fails in
    the same way until ``concoord.upgrade`` or ``concoord.resume`` ends the quarantine.
    """


class SessionExpired(ConcoordError):
    """This process was silent for longer than the session TTL, or an operator has ended its session.

    Each process also gets this error once after a sudden loss or a recovery. It then says how much was kept.

    The session's unfinished calls were not executed, or no longer wait. The locks and other grants that the process
    held were released. The process's next call opens a new session.
    """


class OutcomeUnknown(ConcoordError):
    """The call may or may not have been executed, or may still be. Check the object before a retry.

    It is also raised if a method has begun, and has not caught an error such as NoSuchObject or CallTimeout from a call
    of its own. That error is then the ``__cause__``, and a repeat with the same idempotency key gets this one again.
    """


class GrantLost(ConcoordError, RuntimeError):
    """A lock, a permit or a delivery ended before its holder gave it back; the message says why.

    Another caller may have had it since, so the holder's last work may have overlapped with that caller's. The end of
    a ``with`` block raises this, as do a late ``release`` and a late ``extend``. Do not release again.

    If the cause is itself an error, such as SessionExpired, the exception is an instance of that class too. If it
    escapes from a replicated method, that method's caller gets only a GrantLost.
    """


class _GrantLostWithSession(GrantLost, SessionExpired):
    """The holder's session has ended."""


class _GrantLostWithObject(GrantLost, NoSuchObject):
    """The object was deleted, or its ensemble was shut down."""


class _GrantLostPerhaps(GrantLost, OutcomeUnknown):
    """The grant may have ended, and the ensemble cannot be asked."""


#: For each error that can explain the loss of a grant, the kind of GrantLost that is also such an error.
LOST_BY: dict[type, type[GrantLost]] = {
    SessionExpired: _GrantLostWithSession,
    NoSuchObject: _GrantLostWithObject,
    OutcomeUnknown: _GrantLostPerhaps,
}
for _kind in LOST_BY.values():  # Logs and metrics that go by an error's name get the public one.
    _kind.__name__ = GrantLost.__name__


def not_held(text: str) -> RuntimeError:
    """Return ``threading``'s error for the release of a lock that the caller does not hold.

    A primitive cannot always tell whether the caller ever held it. A ``with`` block can, and raises GrantLost instead.
    """
    error = RuntimeError(text)
    vars(error)["is_not_held"] = True
    return error


def inner(error: BaseException) -> BaseException:
    """Return an error, marked as that of one step of a method. ``executor.outgoing.inner_errors`` says why."""
    vars(error)["is_inner"] = True
    return error


class ObjectHeld(ConcoordError):
    """The object was not deleted or reset, because somebody holds a lock, a permit or a delivery of it."""


class QuorumLost(ConcoordError):
    """No leader was found, and the call was not proposed; the message says why. Safe to retry once a leader exists."""


class Overloaded(ConcoordError):
    """A limit of the ensemble or this process is reached. The call was not executed: safe to retry later.

    Where possible, a call first waits for room under the limit. A blocking method of your own may have been executed up
    to the point where it had to wait. So write such a method to wait first, and to change the object only afterwards.
    """


class CallCancelled(ConcoordError):
    """The call was cancelled. If it had begun or even ended by then, its method's changes are not undone."""


class CallTimeout(ConcoordError, TimeoutError):
    """No answer came within the ``timeout`` given to ``.options(timeout=...)``. The call was cancelled.

    Safe to retry if the call had not run, or if its method only waits, as ``acquire`` does. Changes that a method made
    before it began to wait are not undone: for example, ``Condition.wait`` has released its lock. The message says
    which case applies.
    """


class IdempotencyError(ConcoordError):
    """The idempotency key was used for another method or other arguments, or the method cannot have a key.

    A release also raises this error if its key is used up while its caller holds a grant, which then stays held.

    A retry fails in the same way. The call was not executed, unless the message says that its changes remain.
    """


class HistoryLost(ConcoordError):
    """The object's history lacks the changes that a watch needs next. Start a new watch, and read the object again."""


class Unauthorized(ConcoordError):
    """A peer could not prove that it knows the ensemble's secret."""


class FrameTooLarge(ConcoordError):
    """An argument or message is larger than ``max_frame_bytes``, and the call was not executed.

    This does not catch ``ResultTooLarge``, whose call was executed.
    """


class ResultTooLarge(ConcoordError):
    """The call **was executed**, and its changes stay, but its result is larger than ``max_frame_bytes``, and is lost.

    A retry executes the method again, unless the call has an idempotency key. A retry with a key also raises this error
    if the result of the first call was dropped because of ``max_idempotency_bytes``.
    """


class UnreadableValue(ConcoordError):
    """This process cannot unpickle a value that it was sent, for example because it lacks the value's library.

    If a call raises this error, the call **was executed**, and its changes stay. A ``Delivery``, a ``DeadLetter`` and a
    ``Change`` arrive all the same, and raise it only when their ``item`` or ``value`` is read.
    """

    #: If only some of a container's values are at fault, as in ``get_many``: the whole result, with an UnreadableValue
    #: in place of each of them. Otherwise None.
    result: Any = None


class ProtocolViolation(ConcoordError):
    """A peer sent bytes that are not a frame of this protocol; the connection was closed."""


class Diverged(ConcoordError):
    """A replica's state broke an invariant. The replica stopped rather than give wrong answers."""


class StorageError(ConcoordError):
    """A data directory cannot be used: it is in use, or belongs to another member or Python version."""


class StorageBusy(StorageError):
    """Another process is using the data directory."""


class StorageCorrupt(StorageError):
    """Data on disk differ from what was written, or are partly missing. None of them are used.

    Move the damaged data away, so that the member starts as a new one. The rest of the ensemble has what was lost.
    """


class ArchiveUnavailable(StorageError):
    """The object store does not answer, or refuses a request. Nothing is lost, and a retry is safe."""


class StorageFailed(StorageError):
    """The disk refused a write (full, failing, no permission). What was acknowledged before is safe.

    This process writes nothing more: after a failed fsync the kernel may report success for data that it has dropped.
    Repair the disk and start again.
    """


def error_called(name: str) -> type[ConcoordError]:
    """Return the class that a refusal names. That of a later release may be unknown here."""
    kind = globals().get(name)
    return kind if isinstance(kind, type) and issubclass(kind, ConcoordError) else ConcoordError
