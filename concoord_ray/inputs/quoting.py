"""Show a user's value in an error message: shortened, and without the passwords of URLs."""

from __future__ import annotations

import re

_MAX_CHARACTERS = 300
#: No prose makes a line of a message longer than this.
_MAX_LINE = 5000
#: The user and password of a URL. A key of AWS may contain slashes, so the password ends only at the last "@".
_USER_INFO = r"(?<=://)(?:[^\s/:@]*:\S*|[^\s/:@]+)@"
#: The query of a URL, which may be a signature.
_QUERY = r"""(://[^\s?]*\?)[^\s'"]+"""


def masked(text: str) -> str:
    """Return a text without the credentials of the URLs in it."""
    return re.sub(_QUERY, r"\1***", re.sub(_USER_INFO, "***@", text))


def quoted(value: object) -> str:
    """Return the ``repr`` of a value for an error message, cut to a few lines, and ``masked``."""
    text = repr(value)
    # Mask beyond the cut, which may be inside of a password.
    shown = masked(text[: 10 * _MAX_CHARACTERS])[:_MAX_CHARACTERS]
    return shown if len(text) <= _MAX_CHARACTERS else f"{shown}... ({len(text):,} characters)"


def shortened(message: str) -> str:
    """Return a finished message without the middle of each line that a quoted value has made huge."""
    kept = _MAX_CHARACTERS
    return "\n".join(
        line if len(line) <= _MAX_LINE else f"{line[:kept]}... ({len(line) - 2 * kept:,} more) ...{line[-kept:]}"
        for line in message.split("\n")
    )
