"""``concoord call``: call a method of an object, and print the result."""

from __future__ import annotations

import argparse
import json
import math
import pprint
import re
import sys
from collections import deque
from collections.abc import Sequence
from typing import Any, NoReturn

import msgspec

from concoord_ray.cli.options import OBJECT_OR_KEY_HELP, add_command, find_handle
from concoord_ray.errors import ConcoordError, ConfigurationError, OutcomeUnknown
from concoord_ray.inputs.text import BYTE_ORDER_MARK, check_no_carriage_return, trimmed
from concoord_ray.logs import printable
from concoord_ray.on_ray.caller.handle import Handle
from concoord_ray.on_ray.caller.methods import Method
from concoord_ray.on_ray.caller.ray_connection import connect
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.runtime.brief_repr import attributes_of, has_repr
from concoord_ray.runtime.pickling.interface.values import RemoteTraceback

#: These are accepted in any case, since "False" and "FALSE" would be truthy as strings.
_BOOLEANS = {"true": True, "false": False}
#: The beginning of JSON, also after the comments that some editors allow.
_LIKE_JSON = r"""(?://.*\n\s*|/\*(?:[^*]|\*(?!/))*\*/\s*)*[{["]"""
#: The byte order marks of UTF-16, as Python decodes them in an argument.
_UTF_16 = ("\udcff\udcfe", "\udcfe\udcff")


def add_parser(subparsers: Any, anywhere: argparse.ArgumentParser) -> None:
    """Add the subcommand. ``anywhere`` is the parent parser with ``--address``, the option that selects the cluster."""
    parser = add_command(
        subparsers,
        anywhere,
        "call",
        _call,
        help="call a method of an object, and print the result",
        description="Call a method of an object, and print the result. The exit code is 1 if the method raises, and "
        "2 if there is no such object or method. What the call acquires is released when this command ends; to hold a "
        "lock, use 'concoord lock'.",
        epilog="True, False and None mean what they do in Python. Broken JSON is refused, and so is a number that "
        "would not print as typed, such as 3.10. With --json, an instance becomes an object of its attributes, bytes "
        "become Base64, and NaN becomes null. Examples: concoord call flags set beta true; concoord call 'orders[17]' "
        "approve by=ann",
    )
    parser.add_argument("object", metavar="OBJECT", help=OBJECT_OR_KEY_HELP)
    parser.add_argument("method", metavar="METHOD", help="one of those that 'concoord inspect' lists")
    parser.add_argument(
        "arguments",
        action="store",  # Unchecked: an argument may be empty.
        nargs="*",
        default=[],
        metavar="ARG",
        help="JSON, or else a string; KEY=VALUE for a keyword. '\"17\"' and '\"a=b\"' are strings",
    )
    parser.add_argument("--json", action="store_true", help="for programs: print the result as JSON")
    parser.set_defaults(reserves_stdout=True)  # Only the result goes to stdout. Ray's output goes to stderr.


def _call(options: argparse.Namespace) -> int:
    """Call the method and print its result. If the method raises, print the remote traceback and return 1."""
    args, kwargs = parse_arguments(options.arguments)
    connect(options.address)
    method = _method_of(find_handle(options), options.method)
    try:
        result = method(*args, **kwargs)
    except Exception as error:
        cause = error.__cause__  # An error that the method raised has its ``RemoteTraceback`` as the cause.
        # ``OutcomeUnknown`` wraps the error if a nested call was refused, and the method did not catch that.
        if isinstance(error, OutcomeUnknown) and cause is not None:
            cause = cause.__cause__ or cause
        if not isinstance(cause, RemoteTraceback):  # The error did not come from the method.
            raise
        print(printable(cause.text.rstrip(), "\n\t"), file=sys.stderr)
        return 1
    if options.json:
        print(_as_json(result), file=options.results, flush=True)  # ``results`` is the real stdout.
    elif result is not None:
        text = _as_text(result)
        # A pipe gets the raw string. A terminal would interpret its control characters, so escape them.
        print(printable(text, "\n\t") if options.results.isatty() else text, file=options.results, flush=True)
    return 0


def parse_arguments(texts: Sequence[str]) -> tuple[list[Any], dict[str, Any]]:
    """Parse command-line words into (args, kwargs). ``KEY=VALUE`` is a keyword. Raises ConfigurationError."""
    args = []
    kwargs: dict[str, Any] = {}
    for text in texts:
        keyword, equals, value = text.removeprefix(BYTE_ORDER_MARK).partition("=")
        if not (equals and keyword.isidentifier()):
            args.append(_parse_value(text))
        elif keyword in kwargs:
            raise ConfigurationError(f"The keyword {keyword!r} is given twice. Leave one out.")
        else:
            kwargs[keyword] = _parse_value(value)
    return args, kwargs


def _parse_value(text: str) -> Any:
    """Parse one argument as JSON, falling back to a string. Raises ConfigurationError if it is ambiguous."""
    word = trimmed(text)
    if word.lower() in _BOOLEANS:
        return _BOOLEANS[word.lower()]
    if word == "None":  # Results are printed in Python's spelling, so users type it too.
        return None
    if word.startswith(_UTF_16):
        raise ConfigurationError("An argument is in UTF-16. Save its file as UTF-8.")
    try:
        # As bytes, so that JSON in UTF-8 is read in any locale, and JSON in another encoding is refused.
        value = json.loads(word.encode(errors="surrogateescape"), parse_constant=_refuse_constant)
    except ValueError as error:
        return _as_string(text.removeprefix(BYTE_ORDER_MARK), error)
    # Refuse a number that does not print as it was typed: it may be a version such as 3.10, or a commit like 12e4567.
    if type(value) in (int, float) and repr(value) != word:
        raise ConfigurationError(
            f"The argument {word} would become the number {value!r}, so the method was not called. "
            f"{_how_to_write(value)} If you mean a string, write '{json.dumps(text)}'."
        )
    return value


def _as_string(text: str, error: ValueError) -> str:
    """Return an argument that is not JSON. Raises ConfigurationError if it was probably not meant as this string."""
    word = text.strip()
    # The shell has probably removed quotes, or a file has a mistake. Storing it as a string would go unnoticed.
    if re.match(_LIKE_JSON, word):
        raise ConfigurationError(  # The argument is not quoted, because settings often have secrets.
            f"""An argument begins like JSON, but is not: {error}. Put JSON into single quotes, as in '{{"a": 1}}'. """
            f"""If you mean a string, write it as JSON does, as in '"[draft]"'."""
        ) from None
    if word.lower() == "null":
        raise ConfigurationError(f"""Write null for None, or '"{word}"' for the string.""") from None
    check_no_carriage_return(text, "An argument")
    return text


def _how_to_write(number: float) -> str:
    if abs(number) == math.inf:
        return f"If you mean a number, write one up to {sys.float_info.max!r}."
    looks_like_flag = number < 0 and "e" in repr(number)
    return f"If you mean that number, write {number!r}{', with -- before the method' if looks_like_flag else ''}."


def _refuse_constant(word: str) -> NoReturn:
    raise ValueError(f"JSON has no {word}")  # Python's parser would accept "NaN" and "Infinity" as numbers.


def _method_of(handle: Handle[Any], name: str) -> Method[..., Any]:
    """Return a handle's method by name. Raises ConfigurationError if it cannot be called from the command line."""
    info = handle.concoord_info()
    if info.is_family:  # A family has one object per key, and no methods of its own to call.
        raise ConfigurationError(f"{info.name!r} is a family. Name one of its keys, as in '{info.name}[17]'.")
    if info.methods.get(name, 0) & MethodFlag.IN_CALLER:  # It runs in the client, like ``Condition.wait_for``.
        raise ConfigurationError(f"{name} works only in a Python program. To hold a lock, use 'concoord lock'.")
    try:
        return handle.__getattr__(name)  # ``getattr`` would also find the handle's own attributes, such as ``name``.
    except AttributeError as error:
        text = f"{str(error).rstrip('.')}{'' if str(error).endswith('?') else '.'}"  # It may end in "Did you mean ...?"
        raise ConfigurationError(f"{text} Its methods: {', '.join(sorted(info.methods))}.") from None


def _as_text(result: Any) -> str:
    """Return a string result unchanged, and any other result pretty-printed."""
    if isinstance(result, str):
        return result
    if not has_repr(result):
        attributes = ", ".join(f"{name}={value!r}" for name, value in attributes_of(result).items())
        return f"{type(result).__name__}({attributes})"
    return pprint.pformat(result, width=120, compact=True, sort_dicts=False)


def _as_json(result: Any) -> str:
    try:
        return msgspec.json.encode(result, enc_hook=_as_plain).decode()
    except (TypeError, ValueError, RecursionError) as error:
        raise ConcoordError(
            f"The call was executed, but its result cannot be written as JSON: {error}. It is: {_as_text(result)}"
        ) from None


def _as_plain(value: Any) -> Any:
    """Convert a value that JSON cannot encode to a list, dict or string. This is the ``enc_hook`` for ``--json``."""
    kind = type(value)
    if hasattr(kind, "tolist"):  # An array, or one of NumPy's numbers.
        return value.tolist()
    if hasattr(kind, "model_dump"):  # A pydantic model.
        return value.model_dump()
    if hasattr(kind, "to_dict"):  # A pandas table, whose repr omits rows.
        return value.to_dict()
    if hasattr(kind, "isoformat"):  # A pandas time. msgspec encodes the ``datetime`` classes, but not subclasses.
        return value.isoformat()
    if isinstance(value, deque):
        return list(value)
    return repr(value) if has_repr(value) else attributes_of(value)
