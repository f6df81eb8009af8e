"""Reword a message for the shell, so that it says ``concoord resume books`` and ``--to``, not ``resume()`` and ``to=``.

Messages are written for Python, and many come from the members, which cannot know who will read them. What the shell
has no command or flag for stays as it is, and so does quoted text, such as the name of an object.
"""

from __future__ import annotations

import re
import shlex

from concoord_ray.api.names import or_default
from concoord_ray.config import Config

#: The functions that are commands too, each with the keywords that are flags of that command.
_COMMANDS = {
    "backup": (),
    "delete": ("force", "ensemble"),
    "init": ("name", "storage", "archive", "runtime_env", "ports", "placement", "label_selector"),
    "list_objects": (),
    "recover": ("source", "at", "storage", "archive", "force"),
    "resize": ("replicas", "acceptors"),
    "restart": Config.__struct_fields__,
    "restore": ("at", "to", "source"),
    "resume": ("discard_calls",),
    "shutdown": ("force",),
    "status": (),
    "take_over": (),
    "upgrade": ("force",),
}
_OTHER_NAMES = {"list_objects": "ls", "take_over": "init --take-over"}
#: The first argument of these is an object. That of the others is an ensemble.
_FOR_OBJECTS = frozenset({"delete", "restore", "resume", "upgrade"})
_KEYWORDS = {keyword for keywords in _COMMANDS.values() for keyword in keywords} - {"name", "ensemble"}
#: An error begins with one of these to name a bad value. The shell takes that value without a flag of that name.
_WITHOUT_FLAGS = ("name", "path")
#: Words that are neither a call nor a keyword with its value.
_PHRASES = {
    "force=True, or --force": "--force",
    "pass check=False": "pass --no-check",
    "Pass this function as migrate": "Put this function into your module, and name it in --migrate",
    "upgrade(dry_run=True)": "--dry-run",
    "with kill_session": "with 'concoord kill-session'",
    "a larger timeout_s": "a larger --timeout",
    "datetime, such as datetime.now() - timedelta(minutes=10)": "time, such as '10m ago'",
}

_STRING = r"""'[^'\n]*'|"[^"\n]*\""""
_VALUE = rf"{_STRING}|\(low, high\)|\.\.\.|True\b"
_ARGUMENT = re.compile(rf"(?:(\w+)=)?({_VALUE}|[\w.]+)")
_UNQUOTED_VALUE = re.compile(r"[\w/({\[-]")
_PART = re.compile(
    r"(?<=\n) {4,}(?:def|if|self\.).*"  # A line of Python for the user to paste.
    rf"|(?<!\w)(?:{_STRING})(?!\w)"
    rf"|(?<![\w.])(?P<function>[\w.]+)\((?P<arguments>(?:{_STRING}|\(low, high\)|[^()'\"])*)\)"
    rf"|\bconcoord\.(?P<bare>\w+)"
    rf"|(?<![\w.-])(?P<keyword>\w+)=(?P<value>{_VALUE}|)"
)


def for_shell(message: str, ensemble: str | None) -> str:
    """Return a message with commands and flags in place of functions and keywords. It is about this ``ensemble``."""

    def reword(part: re.Match[str]) -> str:
        if part["keyword"]:
            if part["keyword"] in _WITHOUT_FLAGS and part.start() == 0:
                return f"The {part['keyword']} {part['value']}"
            if part["keyword"] not in _KEYWORDS:
                return part[0]
            # Any other value, such as a number or a time, follows the match.
            space = " " if not part["value"] and _UNQUOTED_VALUE.match(part.string, part.end()) else ""
            return _flag(part["keyword"], part["value"]) + space
        function = (part["function"] or part["bare"] or "").removeprefix("concoord.")
        command = _command(function, part["arguments"] or "", ensemble) if function in _COMMANDS else None
        return command or part[0]

    for phrase, instead in _PHRASES.items():
        message = message.replace(phrase, instead)
    return _PART.sub(reword, message)


def _flag(keyword: str, value: str) -> str:
    """Return the flag for a keyword, with its value if it takes one."""
    flag = f"--{keyword.replace('_', '-')}"
    if value in ("", "True"):
        return flag
    return f"{flag} {'LOW-HIGH' if value == '(low, high)' else value}"


def _command(function: str, arguments: str, ensemble: str | None) -> str | None:
    """Return the quoted command for a call, or None if the command lacks a flag for one of its arguments."""
    words = []
    # Advice to stop or recover an ensemble must not reach the default one instead.
    name = ensemble if ensemble != or_default() or function == "list_objects" else None
    for keyword, value in _ARGUMENT.findall(arguments):
        is_string = value.startswith(("'", '"'))
        word = shlex.quote(value[1:-1]) if is_string else value
        if keyword and keyword not in _COMMANDS[function]:
            return None
        if keyword in ("name", "ensemble") or (not keyword and is_string and function not in _FOR_OBJECTS):
            name = word
        elif keyword:
            words.append(_flag(keyword, word))
        else:
            words.append("-o module.Class" if function == "upgrade" and words else word)
    line = " ".join(["concoord", _OTHER_NAMES.get(function, function), *words, *(["--name", name] if name else [])])
    return f'"{line}"' if "'" in line else f"'{line}'"
