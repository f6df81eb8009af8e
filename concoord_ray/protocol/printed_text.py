"""Output: what user code writes to ``sys.stdout`` and ``sys.stderr``, on its way to the process that shows it.

Every replica executes a method, and a restarted one executes it again, yet the caller should see each line once. So
what a call prints is part of its reply:

1. ``sandbox.captured_stdout`` replaces the two streams, and passes each write to the executing call.
2. ``effects.printed_text_buffer`` buffers the text until the call is answered. The cached reply includes it, so after a
   failover the next leader's reply has it too.
3. ``client.printed_text_display`` writes it to the caller's own streams. If the caller is a task or an actor, Ray
   forwards it to the driver of its job. On Ray, ``caller.job_logs`` applies the job's settings first.

A timer has no reply, and a waiting call has none yet. Their output goes in a separate message, which the leader sends
at most once (``replication.printed_text_forwarding``).
"""

from __future__ import annotations

from enum import IntEnum

import msgspec


class TextKind(IntEnum):
    """The kind of text in a ``Printed``."""

    PLAIN = 0
    #: A warning from this package. Like Ray's warnings, it shows in a driver even with ``log_to_driver=False``.
    WARNING = 1
    #: On each line, the attributes of a log record as JSON. The caller formats it (``sandbox.log_records``).
    RECORDS = 2


class Printed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Consecutive writes of one object's code to one stream. Output is an encoded list of these."""

    #: The name of the object's class.
    source: str
    is_stderr: bool
    data: bytes
    kind: TextKind = TextKind.PLAIN

    def lines(self) -> str:
        """Return the text in whole lines. Each begins with the source, as the lines of a Ray actor do."""
        text = self.data.decode(errors="backslashreplace").removesuffix("\n")
        prefix = f"({self.source}) " if self.source else ""
        return "".join(f"{prefix}{line}\n" for line in text.split("\n"))


decode_output = msgspec.msgpack.Decoder(list[Printed]).decode


class UnattachedOutput(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Output that no reply carries."""

    slot: int
    #: The session whose process should show it; 0 if there is none.
    session: int
    output: bytes
