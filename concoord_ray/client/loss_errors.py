"""Report lost locks and permits to callers, after a session expiry or after the ensemble was stopped or replaced.

After a recovery from saved state, or a restart while it held a *grant* (a lock or permit), a process gets exactly one
SessionExpired. That loss is ``UNREPORTED`` until a method call gets the error, and ``REPORTING`` while such a call
waits for the error's details. A recovery gives the ensemble a new id, and a restart does not.
"""

from __future__ import annotations

import contextlib
import enum
from datetime import datetime, timezone

from concoord_ray.client.calls import unpack
from concoord_ray.client.pending_call import DONE, RELEASES, PendingCall
from concoord_ray.errors import LOST_BY, ConcoordError, NoSuchObject, OutcomeUnknown, QuorumLost, SessionExpired
from concoord_ray.protocol.commands import OWN, Call, HasGrants, RecoveredUntil
from concoord_ray.protocol.lineage import is_recovery
from concoord_ray.protocol.net.loop_logs import loop_safe_logger

logger = loop_safe_logger(__name__)

_EXPIRED = (
    "This process was silent for longer than its lease, or an operator ended its session, and what it held was "
    "released. This call was not sent; the next one opens a new session. Acquire again what you need. To hold the GIL "
    "for long, use 'with concoord.lease(seconds, ensemble=ENSEMBLE)'."
)
_EXPIRED_IN_BLOCK = (
    "This process was silent for longer than its lease while it was in the block, or an operator ended its session. "
    "What the block held was released then, and others may have held it since. To hold the GIL for long, use 'with "
    "concoord.lease(seconds, ensemble=ENSEMBLE)'."
)
_RESTARTED = (
    "The ensemble was stopped and started again, or got a new secret, while this process held something. That is "
    "released when its lease ends, and others may have held it since. This call was not executed. Acquire again what "
    "you need."
)


class _LossStage(enum.Enum):
    """The stages of reporting to a caller what it has lost in a recovery or a restart of the ensemble.

    Exactly one call gets a SessionExpired for that::

                 restart              it held something           a method is called
        NONE ───────────▶ POSSIBLE ─────────────────▶ UNREPORTED ─────────────────▶ REPORTING ──▶ NONE
         │ ▲                 │                             ▲  ▲                          │
         │ └─────────────────┘ it held nothing             │  └──────────────────────────┘
         └─────────────────────────────────────────────────┘      that caller has stopped waiting
                              recovery
    """

    NONE = enum.auto()
    #: A query whether the previous session held a grant is in flight. All calls wait for the reply.
    POSSIBLE = enum.auto()
    #: The next call of a method is not sent, and gets the error.
    UNREPORTED = enum.auto()
    #: That call waits for a query of the time up to which the state was recovered. Other calls continue.
    REPORTING = enum.auto()


NO_LOSS = _LossStage.NONE  # Every call checks for it, and a global is quicker than an enum's attribute.


class LossNotice:
    """The one SessionExpired that a process gets when it continues after a recovery or a restart of its ensemble.

    This class builds the reads that find out what was lost, and handles their replies. The ``CallTracker`` sends them.
    """

    def __init__(self) -> None:
        self.stage = _LossStage.NONE
        #: The id of the ensemble in which this process has had the loss; empty if it has had none.
        self.previous_ensemble = ""
        #: After a restart, the session that this process had before it; otherwise ``OWN``.
        self.previous_session = OWN

    def expect(self, previous: str, left_session: int, *, ensemble: str) -> None:
        """Record that this process has moved from the ensemble with id ``previous`` to ``ensemble``, and any loss."""
        if self.stage is not _LossStage.NONE:  # The first loss is the one to report.
            return
        if is_recovery(previous, ensemble):
            self.previous_ensemble = previous
            self.stage = _LossStage.UNREPORTED
        elif previous == ensemble and left_session != OWN:
            self.previous_ensemble = previous
            self.previous_session = left_session
            self.stage = _LossStage.POSSIBLE

    def leave_behind(self, session: int) -> None:
        """Record the session that this process had when its ensemble went away, for the process's next client."""
        if self.previous_session == OWN:
            self.previous_session = session

    @property
    def is_possible(self) -> bool:
        """Whether ``query_previous_session`` has yet to determine if there is a loss."""
        return self.stage is _LossStage.POSSIBLE

    def is_for(self, call: PendingCall) -> bool:
        """Return whether this call gets the error. ``repr`` and ``str`` never do, since a proxy would swallow it."""
        is_method = type(call.command) is Call and call.command.method not in ("__repr__", "__str__")
        return self.stage is _LossStage.UNREPORTED and is_method

    def holds_back(self, call: PendingCall) -> bool:
        """Return whether a call must not be sent, because it gets the error or may still get it."""
        # Internal commands are bound to a session. They are not held back, since the query is one of them.
        return self.is_for(call) or (self.stage is _LossStage.POSSIBLE and not call.session)

    def query_previous_session(self, session: int) -> PendingCall:
        """Return a read, to be sent in ``session``, of whether this process's session before a restart held a grant.

        A process that held none has lost nothing, and so is spared the SessionExpired.
        """

        def answered(query: PendingCall) -> None:
            assert query.outcome is not None
            self.stage = _LossStage.UNREPORTED
            with contextlib.suppress(ConcoordError):  # If the query fails, assume that a grant was lost.
                if not unpack(query.outcome):
                    self._reset()  # It held none, so there is no loss to report.

        query = PendingCall(HasGrants(self.previous_session), readonly=True)
        query.session = session
        query.on_end = answered
        return query

    def query_and_report(self, call: PendingCall, *, name: str, ensemble: str) -> PendingCall:
        """Return a read of the time up to which the state was recovered. Its reply fails ``call`` with the loss error.

        The error's message quotes that time. ``name`` and ``ensemble`` are the current ensemble's name and id.
        """
        previous = self.previous_ensemble

        def answered(query: PendingCall) -> None:
            """Fail ``call`` with the loss error, unless the query has failed or the call has already ended."""
            assert query.outcome is not None
            self.stage = _LossStage.UNREPORTED  # If this call does not get the error below, the next call will.
            try:
                kept_until_ns = unpack(query.outcome)
            except ConcoordError as error:
                call.fail(error)
                return
            if call.outcome is None:
                text = _RESTARTED if previous == ensemble else _recovery_text(name, kept_until_ns)
                logger.warning("%s", text)  # The call's ObjectRef might never be read.
                self._reset()
                call.fail(expiry_error(call, text))

        call.state = DONE  # The call itself is never sent.
        self.stage = _LossStage.REPORTING
        query = PendingCall(RecoveredUntil(previous), readonly=True)
        query.on_end = answered
        return query

    def _reset(self) -> None:
        self.stage = _LossStage.NONE
        self.previous_ensemble = ""
        self.previous_session = OWN


def _recovery_text(name: str, kept_until_ns: int) -> str:
    moment = datetime.fromtimestamp(kept_until_ns / 1e9, timezone.utc).isoformat(timespec="milliseconds")
    kept = f"Its state was kept up to {moment}, and later calls are lost" if kept_until_ns else "All its calls are lost"
    return (
        f"The ensemble {name!r} has restarted after a sudden loss or a recovery. {kept}. This process's locks and "
        f"permits were released. This call was not executed. Handles work again: reacquire your locks, and retry."
    )


def expiry_error(call: PendingCall, text: str) -> ConcoordError:
    """Return the error for a call whose session has expired. For a release it is also a GrantLost."""
    return (LOST_BY[SessionExpired] if call.flags & RELEASES else SessionExpired)(text)


def unsent_expiry_error(call: PendingCall) -> ConcoordError:
    """Return the error for a call that is not sent, since this process knows that its session has expired."""
    return expiry_error(call, _EXPIRED_IN_BLOCK if call.session else _EXPIRED)


def closed_client_error(name: str, *, is_gone: bool, may_have_run: bool) -> ConcoordError:
    """Return the error for an unfinished call of a closed client. ``is_gone`` says that its ensemble has ended."""
    advice = "Get the object again with concoord.get(...)"
    if is_gone:
        event = f"The ensemble {name!r} was shut down, recovered or given a new secret"
    else:
        event = f"This process's connection to ensemble {name!r} was closed"
    if may_have_run:  # The call was sent to a leader, so a blind retry could execute it twice.
        return OutcomeUnknown(
            f"{event} while this call waited: it may have been executed. {advice}, and check it before a retry."
        )
    return (NoSuchObject if is_gone else SessionExpired)(f"{event}; the call was not executed. {advice}.")


def replaced_ensemble_error(name: str, *, may_have_run: bool, is_release: bool) -> ConcoordError:
    """Return the error for a call that was meant for an ensemble which a recovered one has replaced."""
    event = f"The ensemble {name!r} was replaced after a sudden loss or by a recovery"
    if is_release:
        return LOST_BY[SessionExpired](f"{event}, which has released all that this process held.")
    if may_have_run:
        return OutcomeUnknown(
            f"{event} while this call waited: it may have been executed. Check the object before a retry."
        )
    return QuorumLost(f"{event}. This call was not executed: a retry is safe, with the same handle.")
