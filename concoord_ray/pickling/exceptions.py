"""Send a method's exception to its caller, with its type, its attributes and the text of its traceback."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from types import MemberDescriptorType
from typing import Any

import msgspec

from concoord_ray.pickling.tracebacks import format_traceback
from concoord_ray.pickling.values import builtin_base, decode, encode, rebuild_error
from concoord_ray.runtime.introspection import ADDRESS, text_of
from concoord_ray.runtime.limits import is_out_of_memory

#: These descriptors read and set an exception's attributes directly, even if a user's class overrides them.
_ARGS: Any = vars(BaseException)["args"]
_DICT: Any = vars(BaseException)["__dict__"]
_CAUSE: Any = vars(BaseException)["__cause__"]
_QUALNAME: Any = vars(type)["__qualname__"]
#: Attributes that are not sent. ``obj`` is the whole object on which an AttributeError was raised.
#: ``__suppress_context__`` is set by the caller anyway, and may differ between replicas because Python reuses its
#: MemoryError instances.
_NOT_SENT = frozenset({"obj", "__suppress_context__"})


class RemoteTraceback(Exception):
    """The traceback of an exception on the replica. It is the ``__cause__`` of the exception in the caller."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text

    def __str__(self) -> str:
        return f'\n"""\n{self.text}"""'


def encode_exception(error: BaseException) -> bytes:
    """Encode an exception with the text of its traceback, leaving out what cannot be pickled.

    User code in the exception's class must not stop the log from being applied. So its ``__init__`` is not called, and
    its ``args`` and ``__dict__`` are read directly, even if the class overrides them. There are three attempts: the
    whole exception; the exception with a ``repr`` for each value that cannot be pickled; and a RuntimeError with the
    exception's text. Memory addresses are removed from the texts, so that every replica gives the same answer.
    """
    text = _traceback_of(error)
    for attempt in (_whole, _with_reprs, _text_only):
        try:
            return _pack(encode(attempt(error)), text)
        except BaseException as another:  # User code may raise anything. The next attempt runs less user code.
            if is_out_of_memory(another):
                raise
    raise AssertionError("a string can be pickled")


def decode_exception(data: bytes, resolve: Callable[[str, Any], Any]) -> BaseException:
    """Decode an exception as an instance of the caller's own class, with its message and attributes.

    The class's ``__init__`` is not called. If the class is missing or does not work in this process, the result is a
    RuntimeError with the exception's text.
    """
    encoded, text = msgspec.msgpack.decode(data, type=tuple[bytes, str])
    try:
        error = _rebuilt(*decode(encoded, resolve))
    except (Exception, SystemExit, GeneratorExit) as another:
        last = text.rstrip().rpartition("\n")[2]
        error = RuntimeError(f"{last} (its class does not work here: {type(another).__name__}: {text_of(another)})")
    _CAUSE.__set__(error, RemoteTraceback(text))
    return error


def error_text(data: bytes) -> str:
    """Return the traceback text of an encoded exception, for readers that do not have its class."""
    return msgspec.msgpack.decode(data, type=tuple[bytes, str])[1]


def _whole(error: BaseException) -> tuple[Any, Any, Any]:
    return type(error), _ARGS.__get__(error), {**_builtin_state(error), **_DICT.__get__(error)}


def _with_reprs(error: BaseException) -> tuple[Any, Any, Any]:
    cls, args, state = _whole(error)
    return cls, tuple(map(_or_repr, args)), {name: _or_repr(value) for name, value in state.items()}


def _text_only(error: BaseException) -> tuple[Any, Any, Any]:
    return RuntimeError, (f"{_QUALNAME.__get__(type(error))}: {text_of(error)}",), {}


def _builtin_state(error: BaseException) -> dict[str, Any]:
    """Return state outside of ``args`` and ``__dict__``, such as an OSError's file name."""
    state = {}
    for base in type(error).__mro__:
        for name, member in vars(base).items() if base.__module__ == "builtins" else ():
            if isinstance(member, MemberDescriptorType) and name not in _NOT_SENT:
                state[name] = member.__get__(error)
    return {name: value for name, value in state.items() if value is not None}


def _traceback_of(error: BaseException) -> str:
    try:
        text = format_traceback(error)
    except BaseException as another:  # ``traceback`` runs user code.
        if is_out_of_memory(another):
            raise
        text = f"{_QUALNAME.__get__(type(error))}: <no traceback: {type(another).__name__}>"
    return ADDRESS.sub("", text)


def _or_repr(value: Any) -> Any:
    try:
        encode(value)
    except BaseException as error:  # User code, as above.
        if is_out_of_memory(error):
            raise
        try:
            return ADDRESS.sub("", repr(value))
        except BaseException as another:
            if is_out_of_memory(another):
                raise
            return f"<{_QUALNAME.__get__(type(value))}>"
    return value


def _pack(encoded: bytes, text: str) -> bytes:
    printable = text.encode("utf-8", "backslashreplace").decode()  # A message may hold a lone surrogate.
    return msgspec.msgpack.encode((encoded, printable))


def _rebuilt(cls: Any, args: Any, state: dict[str, Any]) -> BaseException:
    builtin = builtin_base(cls)
    error = rebuild_error(cls, args)
    _ARGS.__set__(error, args)
    for name, value in state.items():
        member = getattr(builtin, name, None)
        if isinstance(member, MemberDescriptorType):
            with contextlib.suppress(AttributeError, TypeError):  # A read-only attribute, already set from ``args``.
                member.__set__(error, value)
        else:
            _DICT.__get__(error)[name] = value
    return error
