"""Handle what editors and shells add to a value: a byte order mark, blank lines, and Windows's line endings."""

from __future__ import annotations

from concoord_ray.errors import ConfigurationError

BYTE_ORDER_MARK = "\ufeff"


def trimmed(text: str) -> str:
    """Return a text without a byte order mark, and without the white space around it."""
    return text.removeprefix(BYTE_ORDER_MARK).strip()


def check_no_carriage_return(text: str, subject: str) -> None:
    """Raise ConfigurationError if a name, or the key in ``NAME[KEY]``, ends in a carriage return."""
    if text.rstrip("]'\"").endswith("\r"):
        raise ConfigurationError(ends_in_carriage_return(subject))


def ends_in_carriage_return(subject: str) -> str:
    """Return the message that refuses a text for its last character."""
    return f"{subject} ends in a carriage return, as a line of a file from Windows does. Remove it, as with dos2unix."
