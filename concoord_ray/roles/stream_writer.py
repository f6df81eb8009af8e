"""Write output to this process's standard streams. Clients do that, and so does the leader if no client will."""

from __future__ import annotations

import contextlib
import sys

from concoord_ray.protocol.printed_text import decode_output


def write_output(output: bytes) -> None:
    """Write what replicated code has printed, each line to the stream that the code has chosen."""
    for printed in decode_output(output):
        stream = sys.stderr if printed.is_stderr else sys.stdout
        if stream is None:
            continue
        encoding = getattr(stream, "encoding", None) or "utf-8"
        # The call has taken effect, so a closed or broken stream must not cost its caller the result.
        with contextlib.suppress(OSError, ValueError):
            stream.write(printed.lines().encode(encoding, "backslashreplace").decode(encoding))
            stream.flush()
