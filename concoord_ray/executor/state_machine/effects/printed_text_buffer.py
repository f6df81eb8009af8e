"""Buffer what user code prints, so that it can be sent to the caller with the reply (``protocol.printed_text``).

A *job* here is one request from the replica to its executor: some slots, or a read. Output that no reply has carried is
flushed when the job ends. Output is not replicated state: it may differ between replicas, and is not in snapshots.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from concoord_ray.config import Config
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import REFUSED, encode_message
from concoord_ray.protocol.printed_text import Printed, TextKind, UnattachedOutput

#: The limit on the output of all calls in one job. Across jobs, ``core.answer_limits`` bounds it.
_JOB_BYTES = 16 << 20
#: The encoded size of a ``Printed`` without its source and data.
_PRINTED_BYTES = 16


class _Part(NamedTuple):
    """A ``Printed`` to which more can be added."""

    source: str
    is_stderr: bool
    data: bytearray
    kind: TextKind


@dataclass(slots=True)
class _CallOutput:
    """The output of one call so far."""

    slot: int
    parts: list[_Part] = field(default_factory=list)
    size_bytes: int = 0
    dropped_bytes: int = 0

    def append(self, printed: Printed) -> int:
        """Add a write, merging it with the previous one if possible. Return how many bytes the output has grown."""
        grown_bytes = len(printed.data)
        last = self.parts[-1] if self.parts else None
        if last is not None and (last.source, last.is_stderr, last.kind) == (
            printed.source,
            printed.is_stderr,
            printed.kind,
        ):
            last.data.extend(printed.data)
        else:
            self.parts.append(_Part(printed.source, printed.is_stderr, bytearray(printed.data), printed.kind))
            grown_bytes += _PRINTED_BYTES + len(printed.source.encode())  # The encoding overhead of a new part.
        self.size_bytes += grown_bytes
        return grown_bytes

    def __bytes__(self) -> bytes:
        """Return the output as an encoded list of ``Printed``, with a notice if some was dropped."""
        output = [Printed(source, is_stderr, bytes(data), kind) for source, is_stderr, data, kind in self.parts]
        if self.dropped_bytes:
            notice = f"{self.dropped_bytes} more bytes of output were dropped, since too much was printed at once."
            output.append(Printed("concoord", is_stderr=True, data=notice.encode()))
        return encode_message(output)


class OutputBuffer:
    """The output of the executor's current job that has not been sent yet."""

    def __init__(self, config: Config, attachments: dict[tuple[int, int], _CallOutput]) -> None:
        #: Whether anything was printed in this job. Check it first, so that calls which print nothing pay nothing.
        self.is_used = False
        #: By the session that is to show it, and the seq of the call. The seq is 0 for output that no reply may carry.
        #: This is ``SlotOutbox.attachments``, from which the core takes the output of each call that it replies to.
        self._calls = attachments
        self._job_bytes = 0
        # A reply with the largest result must still fit into a frame.
        self._call_limit_bytes = (config.max_frame_bytes - config.max_payload_bytes) // 2

    def write(self, slot: int, session: int, seq: int, printed: Printed) -> None:
        """Add to the output of a call. What exceeds the limits is dropped and counted."""
        self.is_used = True
        written = self._calls.get((session, seq))
        if written is None:
            written = self._calls[session, seq] = _CallOutput(slot)
        free_bytes = max(0, min(self._call_limit_bytes - written.size_bytes, _JOB_BYTES - self._job_bytes))
        accepted = printed.data[:free_bytes]
        written.dropped_bytes += len(printed.data) - len(accepted)
        if accepted:
            self._job_bytes += written.append(Printed(printed.source, printed.is_stderr, accepted, printed.kind))

    def add_output_of_read(self, reply: Reply | None) -> Reply | None:
        """Attach a read's output to its reply. A deferred or refused read runs again, so its output is dropped."""
        if reply is not None and reply.outcome is not REFUSED:
            reply = replace(reply, output=bytes(self._calls.pop((reply.session, reply.seq), b"")))
        self.end_job()
        return reply

    def end_job(self) -> tuple[UnattachedOutput, ...]:
        """Remove and return the output that no reply has taken."""
        loose = tuple(
            UnattachedOutput(written.slot, session, bytes(written)) for (session, _), written in self._calls.items()
        )
        self._calls.clear()
        self._job_bytes = 0
        self.is_used = False
        return loose
