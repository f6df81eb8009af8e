"""Read paths, and the paths in URLs.

An env file, a unit of systemd or a manifest of Kubernetes passes quotes and variables on as they are. A folder of such
a name would be created without complaint, in a place that nobody saves, so these spellings are refused.
"""

from __future__ import annotations

import os
import re
import shlex
from pathlib import Path
from urllib.parse import quote, unquote

from concoord_ray.errors import ConfigurationError
from concoord_ray.inputs.quoting import masked, quoted
from concoord_ray.inputs.text import BYTE_ORDER_MARK

_VARIABLE = r"\$[{(A-Za-z_]"
#: Patterns for one part of a path, each with what it finds. An apostrophe in a name is no quote.
_MISTAKES = (
    (r"""^["'\u2018\u201c]|["\u201d]$""", "a quote"),
    (_VARIABLE, "a variable that was not expanded"),
    (rf"[\x00-\x1f{BYTE_ORDER_MARK}]", "an invisible character, such as a carriage return"),
)


def local_path(value: object, setting: str) -> Path:
    """Return a path with ``~`` expanded. Raises ConfigurationError, which names ``setting``, for a likely mistake.

    An existing folder can have any name, if its path is absolute.
    """
    text = os.fspath(value) if isinstance(value, os.PathLike) else value
    if not isinstance(text, str) or not text.strip():
        raise ConfigurationError(f"{setting}={quoted(value)}: give a path.")
    path = Path(os.path.expanduser(text))  # ``Path`` raises for a user that does not exist.
    if text.startswith("~") and not path.is_absolute():
        raise ConfigurationError(f"{setting}={quoted(text)}: there is no such home directory. Give an absolute path.")
    if text[0].isspace():
        raise _mistaken_path(setting, text, "a leading space", path)
    for part in (*reversed(path.parents), path):
        if (mistake := _mistake_in(part.name)) and not (part.is_absolute() and os.path.exists(part)):
            raise _mistaken_path(setting, text, mistake, path)
    return path


def _mistake_in(name: str) -> str:
    return next((mistake for pattern, mistake in _MISTAKES if re.search(pattern, name)), "")


def _mistaken_path(setting: str, text: str, mistake: str, path: Path) -> ConfigurationError:
    if os.path.exists(path):  # ``Path`` raises if it may not look.
        advice = (
            f"There is something at {quoted(str(path.absolute()))}: move it to the path that you mean, or give that"
        )
    else:
        advice = "If you do mean that name, create it first, and give its absolute path"
    return ConfigurationError(
        f"{setting}={quoted(text)}: this path has {mistake}, as an env file may pass it on. Write it plainly. {advice}."
    )


def decoded_url_path(text: str, setting: str) -> str:
    """Return the path of a ``file://`` URL without its escapes, as of ``Path.as_uri``, and with ``~`` expanded.

    The result is unchanged by a second call. Raises ConfigurationError if the escapes may be meant literally.
    """
    decoded = unquote(text)
    if decoded == text:
        return str(local_path(text, setting))
    if unquote(decoded) != decoded or "\ufffd" in decoded:
        raise ConfigurationError(
            f"{setting}: a name in {quoted(text)} has a '%' that looks like the escape of a URL. Rename that folder, "
            f"or give the path of a symbolic link to it."
        )
    path = local_path(decoded, setting)
    literal = Path(os.path.expanduser(text))
    if _is_only_literal(literal, path):
        raise ConfigurationError(
            f"{setting}: this URL means {path}, but the data may be under the literal name {literal}. Stop any "
            f"ensemble that writes there, and move what it has to {shlex.quote(str(path))}. Nothing was changed."
        )
    return str(path)


def _is_only_literal(literal: Path, decoded: Path) -> bool:
    """Return whether a path exists, or has entries, only with its escapes. So does the first folder with an escape."""
    exists = os.path.exists  # ``Path`` raises if it may not look.
    escaped = next(part for part in (*reversed(literal.parents), literal) if unquote(part.name) != part.name)
    pairs = [(escaped, Path(unquote(str(escaped)))), (literal, decoded)]
    pairs += [(entry, decoded / entry.name) for entry in literal.glob("*")]
    return any(exists(with_escapes) and not exists(without) for with_escapes, without in pairs)


def check_object_key(url: str, setting: str) -> None:
    """Raise ConfigurationError if the URL of an object store would not name the place that its writer means."""
    if "#" in url:
        raise ConfigurationError(
            f"{setting}={quoted(url)}: a URL's path ends at '#'. Leave it out, or write %23. What was written to this "
            f"URL before is at {masked(url.partition('#')[0])}, which recover takes as source= (--source)."
        )
    for name in url.split("/"):
        if mistake := _mistake_in(name):
            raise ConfigurationError(
                f"{setting}={quoted(url)}: this URL has {mistake}, as an env file may pass it on. Write it plainly. If "
                f"you do mean that name, write {quote(name)}."
            )
