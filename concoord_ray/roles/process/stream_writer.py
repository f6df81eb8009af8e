"""Write output to this process's standard streams. Clients do that, and so does the leader if no client will."""

from __future__ import annotations

import contextlib
import sys

from concoord_ray.protocol.printed_text import decode_output


def write_output(output: bytes) -> None:
    """Write what replicated code has printed, each line to the stream that the code has chosen."""
    for printed in decode_output(output):
        write_text(printed.lines(), is_stderr=printed.is_stderr)


def write_text(text: str, *, is_stderr: bool) -> None:
    """Write to one of the two streams, whatever its encoding."""
    stream = sys.stderr if is_stderr else sys.stdout
    if stream is None:
        return
    encoding = getattr(stream, "encoding", None) or "utf-8"
    # The call has taken effect, so a closed or broken stream must not cost its caller the result.
    with contextlib.suppress(OSError, ValueError):
        stream.write(text.encode(encoding, "backslashreplace").decode(encoding))
        stream.flush()
