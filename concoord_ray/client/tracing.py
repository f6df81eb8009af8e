"""OpenTelemetry spans for calls. ``PendingCall.start_span`` loads this module only once a span is recording.

A span has no arguments, no result and no error message, since any of these may contain a user's data.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from functools import partial

from opentelemetry import trace

from concoord_ray.client.request_retries import CallOutcome
from concoord_ray.errors import CallCancelled
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Call, Create, ObjectInfo, Outcome, decode_refusal
from concoord_ray.protocol.sent_exceptions import error_summary
from concoord_ray.protocol.version_compatibility import RELEASE


class CallSpan:
    """The span of one call, which begins now as a child of the current span."""

    def __init__(self, command: Call | Create, about: ObjectInfo | Create) -> None:
        method = command.method if isinstance(command, Call) else "__init__"
        attributes = {"concoord.class": about.class_name, "concoord.method": method}
        if about.name is not None:
            attributes["concoord.object"] = about.name
        tracer = trace.get_tracer("concoord_ray", RELEASE)
        #: The span, until it ends. Two threads may end it, and only one of them can pop it from a list.
        self._open = [tracer.start_span(f"{about.class_name}.{method}", None, trace.SpanKind.CLIENT, attributes)]

    def end(
        self, call_outcome: CallOutcome | None, run: Callable[[Callable[[], None]], None] = lambda step: step()
    ) -> None:
        """End the span now, unless it has ended. A ``call_outcome`` of None means that the caller stopped waiting.

        Exporters may block, so a thread that must not block passes a ``run`` that does the work on another thread.
        """
        try:
            span = self._open.pop()
        except IndexError:  # Another thread has ended the span. The atomic ``pop`` lets only one thread end it.
            return
        run(partial(_finish, span, call_outcome, time.time_ns()))


def _finish(span: trace.Span, call_outcome: CallOutcome | None, end_ns: int) -> None:
    outcome, error_type = _outcome_of(call_outcome)
    span.set_attribute("concoord.outcome", outcome)
    if error_type:
        span.set_attribute("error.type", error_type)
        span.set_status(trace.StatusCode.ERROR)
    span.end(end_ns)


def _outcome_of(call_outcome: CallOutcome | None) -> tuple[str, str]:
    """Return the span's outcome label, and the name of the error's class or "". This unpickles nothing."""
    if call_outcome is None:
        return "cancelled", ""
    if not isinstance(call_outcome, Reply):  # The call has failed in this process, without a reply.
        if isinstance(call_outcome.error, CallCancelled):
            return "cancelled", ""
        return "failed", type(call_outcome.error).__name__
    if call_outcome.outcome == Outcome.RAISED:  # The method has raised. Its summary starts with the class's name.
        return "raised", re.split(r"[:\s]", error_summary(call_outcome.payload))[0]
    if call_outcome.outcome == Outcome.REFUSED:  # The ensemble has rejected the call.
        return "failed", decode_refusal(call_outcome.payload).error
    return "returned", ""
