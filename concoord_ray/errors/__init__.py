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
    """The ensemble, the class or the process is configured in a way that cannot work.

    Usually, a retry helps only after you have changed something. If the cause may be temporary, the message says to try
    again.
    """


class NoEnsemble(ConfigurationError):
    """The Ray cluster has no ensemble of that name."""


class OtherVersion(ConfigurationError):
    """This process and the ensemble have incompatible releases of this package, or different Python versions.

    The request was not sent. The message names both versions, and says which to update. The error is also raised for
    saved state that only another release can read. That state is left unchanged.
    """


class NoSuchObject(ConcoordError, LookupError):
    """The object does not exist, or was deleted.

    As in Ray, the error for an unknown name is also a ValueError, and the error for a call to a deleted object is also
    an ``ActorDiedError``.
    """


class UnknownName(NoSuchObject, ValueError):
    """No object has the name that was looked up."""


class UnknownEnsemble(UnknownName, NoEnsemble):
    """No object has the name that was looked up, because its ensemble does not run."""


# Logs and metrics that use an error's class name get the public name.
NoEnsemble.__name__ = ConfigurationError.__name__
UnknownName.__name__ = UnknownEnsemble.__name__ = NoSuchObject.__name__


class ObjectExists(ConcoordError, ValueError):
    """Another object already has this name.

    To use the existing object if it has the same class, pass ``get_if_exists=True``.
    """


class ItemsFailed(ConcoordError):
    """Some items of a ``durable_map`` have failed, and all others are done.

    Call ``durable_map`` again to retry only the failed items.
    """

    def __init__(
        self, text: str = "", failures: dict[Any, str] | None = None, results: dict[Any, Any] | None = None
    ) -> None:
        super().__init__(text)
        #: A dict from each failed item, or its key, to its traceback.
        self.failures = failures or {}
        #: A dict from each successful item, or its key, to its result.
        self.results = results or {}


class NotDeterministic(ConcoordError):
    """A replicated method would not give the same result on every replica."""


class UpgradeRefused(ConcoordError, TypeError):
    """The new class would break the object, so the upgrade changed nothing.

    The message lists every reason, with its remedy.
    """


class Quarantined(ConcoordError):
    """The object is out of service because of a fault in its code or state.

    Its code has crashed, hung or returned a different result in a replay, or its state cannot be saved or loaded. The
    call was not executed, or it was waiting and has been ended. Other objects are not affected. A retry fails in the
    same way until ``concoord.upgrade`` or ``concoord.resume`` ends the quarantine.
    """


class SessionExpired(ConcoordError):
    """This process's session has ended, and its locks and other grants were released.

    The process was unresponsive for longer than ``session_ttl_s``, or an operator ended its session. Each process also
    gets this error once after a recovery or the sudden loss of a cluster, and the message then says how much state was
    kept.

    The session's unfinished calls were not executed, or are no longer waiting. The process's next call opens a new
    session.
    """


class OutcomeUnknown(ConcoordError):
    """The call may or may not have been executed, and may still be executed later.

    Retry only with an idempotency key, or after checking the object's state.

    The error is also raised if a method has started, and then failed to catch an error such as NoSuchObject or
    CallTimeout from a call of its own. That error is then the ``__cause__``, and a retry with the same idempotency key
    raises the same OutcomeUnknown.
    """


class GrantLost(ConcoordError, RuntimeError):
    """A lock, a permit or a delivery was lost before its holder released it.

    Another caller may have acquired it since, so the holder's latest work may not have been exclusive. The error is
    raised at the end of a ``with`` block, and by a late ``release`` or ``extend``. The message gives the reason. Do not
    release again.

    If the cause is itself an error, such as SessionExpired, the exception is an instance of that class too. If it
    escapes from a replicated method, that method's caller gets a plain GrantLost.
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
for _kind in LOST_BY.values():  # Logs and metrics that use an error's class name get the public name.
    _kind.__name__ = GrantLost.__name__


def not_held(text: str) -> RuntimeError:
    """Return ``threading``'s error for the release of a lock that the caller does not hold.

    A primitive cannot always tell whether the caller ever held it. A ``with`` block can, and raises GrantLost instead.
    """
    error = RuntimeError(text)
    vars(error)["is_not_held"] = True
    return error


def inner(error: BaseException) -> BaseException:
    """Mark an error as raised by one step within a method, and return it. See ``executor.outgoing.inner_errors``."""
    vars(error)["is_inner"] = True
    return error


class ObjectHeld(ConcoordError):
    """The object was not deleted or reset, because a caller holds its lock, or one of its permits or deliveries.

    ``Set.add`` raises it too, for an element that has another owner.
    """


class QuorumLost(ConcoordError):
    """The ensemble has no leader, usually because too many members are down or unreachable.

    The call was not executed, so it is safe to retry once there is a leader. The message gives the reason.
    """


class Overloaded(ConcoordError):
    """A limit of the ensemble or of this process was reached.

    The call was not executed, so it is safe to retry later. Where possible, a call first waits for capacity.

    One exception: a blocking method of your own may have run up to the point where it had to wait. Write such a method
    so that it waits first, and changes the object only afterwards.
    """


class CallCancelled(ConcoordError):
    """The call was cancelled.

    If its method had already started or finished, the method's changes are not undone.
    """


class CallTimeout(ConcoordError, TimeoutError):
    """The call did not finish within its timeout, such as that of ``.options(timeout=...)``, and was cancelled.

    It is safe to retry if the call had not started, or if its method only waits, as ``acquire`` does. Changes that a
    method made before it began to wait are not undone: for example, ``Condition.wait`` has released its lock. The
    message says which case applies.
    """


class IdempotencyError(ConcoordError):
    """The idempotency key was already used for a different call, or the method does not accept a key.

    A release also raises this error if its key was already used while its caller holds a grant, which then stays held.
    A retry fails in the same way. The call was not executed, unless the message says that its changes remain.
    """


class HistoryLost(ConcoordError):
    """A watch has fallen behind, and the changes that it needs next are no longer in the object's history.

    Start a new watch, and then read the object again.
    """


class Unauthorized(ConcoordError):
    """Authentication failed: a peer could not prove that it knows the ensemble's secret."""


class FrameTooLarge(ConcoordError):
    """An argument or message is larger than ``max_frame_bytes``, so the call was not executed.

    Catching this error does not catch ``ResultTooLarge``, whose call was executed.
    """


class ResultTooLarge(ConcoordError):
    """The call **was executed**, but its result is not available because of its size.

    This is raised for the result of a Ray task that a method awaits, if it exceeds half of ``max_frame_bytes``; for a
    library's generator that does not end; and for a retry with an idempotency key whose first result was not kept.
    The call's changes remain. A retry executes the method again, unless the call has an idempotency key.
    """


class UnreadableValue(ConcoordError):
    """This process cannot unpickle a value that it received, for example because it lacks the value's library.

    If a call raises this error, the call **was executed**, and its changes remain, except that the items of a
    ``get`` go back to their queue. A ``Delivery``, a ``DeadLetter`` or a ``Change`` still arrives, and raises the error
    only when its ``item`` or ``value`` is read.
    """

    #: If only some values in a container are unreadable, as in ``values``: the whole result, with an UnreadableValue
    #: in place of each such value. Otherwise None.
    result: Any = None


class ProtocolViolation(ConcoordError):
    """A peer sent a message that is not valid in this package's network protocol.

    The usual cause is an address that belongs to another service, so check the address. Otherwise the cause is a bug in
    this package. A retry does not help.
    """


class Diverged(ConcoordError):
    """A replica has found its log inconsistent, and has stopped rather than give wrong answers.

    This error appears in the replica's log, and means corrupted data or a bug in this package. A non-deterministic
    method of yours does not cause it.
    """


class StorageError(ConcoordError):
    """Saved state cannot be used, for example because its directory is in use or belongs to another member.

    This is the base class of all errors about disks, archives and backups.
    """


class StorageBusy(StorageError):
    """Another process is using the data directory."""


class StorageCorrupt(StorageError):
    """Saved data is damaged or incomplete, and none of it is used.

    If it is one member's data, move the directory away, so that the member starts as a new one and copies the state
    from the rest of the ensemble. If it is a backup or an archive, restore an earlier one.
    """


class ArchiveUnavailable(StorageError):
    """The object store does not answer, or refuses a request. Nothing is lost, and a retry is safe."""


class StorageFailed(StorageError):
    """A write to disk failed, because the disk is full, faulty or not writable.

    Calls that were acknowledged earlier are safe. The process stops writing, because after a failed fsync the kernel
    may report success for data that it has dropped. Repair the disk, and restart the process.
    """


def error_called(name: str) -> type[ConcoordError]:
    """Return the error class that a refusal names, or ConcoordError for an unknown name from a later release."""
    kind = globals().get(name)
    return kind if isinstance(kind, type) and issubclass(kind, ConcoordError) else ConcoordError
