"""Serialize a method's exception for its caller, with its type, its attributes and the text of its traceback.

An exception is sent as its *parts*: its class, its ``args`` and its attributes. The caller reassembles them without
calling ``__init__``, whose parameters often differ from the ``args``. If the class customizes its pickling, as classes
written in Rust or C must, that pickle (``own_pickle``) is sent too, and the caller prefers it. Both are sent because
only the caller can find out whether the custom pickle loads.
"""

from __future__ import annotations

import contextlib
import copyreg
import queue
import sys
from collections.abc import Callable
from types import MemberDescriptorType
from typing import Any

import msgspec

from concoord_ray.errors import OutcomeUnknown
from concoord_ray.protocol.sent_exceptions import SentException
from concoord_ray.runtime.brief_repr import is_repr_affordable
from concoord_ray.runtime.exception_groups import GROUP, is_group
from concoord_ray.runtime.pickling.ray_types.task_errors import unwrapped
from concoord_ray.runtime.pickling.tracebacks import format_traceback
from concoord_ray.runtime.pickling.values.caller_classes import decode
from concoord_ray.runtime.pickling.values.unpickling import why_unreadable
from concoord_ray.runtime.pickling.values.values import encode, rebuild_error
from concoord_ray.runtime.safe_repr import ADDRESS, text_of
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory

#: These descriptors read and set an exception's attributes directly, even if a user's class overrides them.
_ARGS: Any = vars(BaseException)["args"]
_DICT: Any = vars(BaseException)["__dict__"]
_CAUSE: Any = vars(BaseException)["__cause__"]
_QUALNAME: Any = vars(type)["__qualname__"]
_MRO: Any = vars(type)["__mro__"]
#: Attributes that are not sent. ``obj`` is the whole object on which an AttributeError was raised.
#: ``__suppress_context__`` is set by the caller anyway, and may differ between replicas because Python reuses its
#: MemoryError instances.
_NOT_SENT = frozenset({"obj", "__suppress_context__"})
#: A class that defines one of these methods customizes its pickling.
_PICKLING = frozenset({"__reduce__", "__reduce_ex__", "__setstate__"})


class RemoteTraceback(Exception):
    """The traceback of an exception on the replica. In the caller it ends the exception's chain of causes."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text

    def __str__(self) -> str:
        return f'\n"""\n{self.text}"""'


def encode_exception(error: BaseException) -> bytes:
    """Encode an exception with the text of its traceback, leaving out what cannot be pickled.

    User code in the exception's class must not stop the log from being applied. So ``args`` and ``__dict__`` are read
    directly, even if the class overrides them. The parts are tried in three forms: unchanged; with a ``repr`` for each
    unpicklable value; and as a RuntimeError with the exception's text. Memory addresses are removed from the text, so
    that every replica produces the same reply.
    """
    return msgspec.msgpack.encode(_encoded(error))


def decode_exception(data: bytes, resolve: Callable[[str, Any], Any]) -> BaseException:
    """Decode an exception as an instance of the caller's own class, with its message and attributes.

    If the class is missing or does not work in this process, the result is a RuntimeError with the exception's text.
    """
    return load_exception(data, lambda pickled: decode(pickled, resolve))


def load_exception(data: bytes, load: Callable[[bytes], Any]) -> BaseException:
    """Like ``decode_exception``, but unpickle with ``load``, which chooses the classes."""
    return _decoded(msgspec.msgpack.decode(data, type=SentException), load)


def _encoded(error: BaseException) -> SentException:
    """Build the wire record for an exception, falling back to lossier forms if its parts cannot be pickled."""
    text = _traceback_of(error).encode("utf-8", "backslashreplace").decode()  # A message may hold a lone surrogate.
    error = unwrapped(error)  # If the method let a Ray task's RayTaskError escape, send its cause, as an actor does.
    custom_pickle = None
    if _pickles_itself(error):  # A custom ``__reduce__`` usually omits the notes, so they are sent beside it.
        custom_pickle = _attempt(lambda: encode((error, _DICT.__get__(error).get("__notes__"))))
    members = None
    if is_group(error):  # Each member is encoded separately, so that an unpicklable member affects no other.
        members = _attempt(lambda: tuple(map(_encoded, GROUP.exceptions.__get__(error))))
    parts = (
        _attempt(lambda: encode(_exact_parts(error)))  # ``_attempt`` returns None if the step raises.
        or _attempt(lambda: encode(_parts_with_reprs(error)))
        or encode(_parts_of_text_only(error))
    )
    sent = SentException(parts=parts, traceback=text, own_pickle=custom_pickle or b"", members=members or ())
    # Only OutcomeUnknown (a call may or may not have run) sends its cause as an object. Other causes are just text.
    cause = error.__cause__ if type(error) is OutcomeUnknown else None
    if cause is not None and type(cause) not in (RemoteTraceback, OutcomeUnknown):
        sent.cause = _attempt(lambda: _encoded(cause))
    return sent


def _attempt(step: Callable[[], Any]) -> Any:
    """Return the result of a step that runs user code, or None if it raises."""
    try:
        return step()
    except BaseException as error:  # User code may raise anything.
        if is_out_of_memory(error):
            raise
        return None


def _decoded(encoded: SentException, load: Callable[[bytes], Any]) -> BaseException:
    """Rebuild an exception from its custom pickle, else from its parts, else as a RuntimeError with its text.

    The remote traceback is attached as the ``__cause__``, so that Python prints it in the caller. A queue error becomes
    Ray's subclass of that error, for programs that were written for ``ray.util.queue``.
    """
    members = [_decoded(member, load) for member in encoded.members]
    error: BaseException | None = None
    if encoded.own_pickle:
        with contextlib.suppress(Exception, SystemExit, GeneratorExit):  # The parts may still work.
            error = _unpickled(*load(encoded.own_pickle))
    if error is None:
        try:
            cls, args, state = load(encoded.parts)
            error = _rebuilt(_ray_queue_error_class(cls), args, state, members=members)
        except (Exception, SystemExit, GeneratorExit) as another:  # A user's class must not exit the process.
            error = RuntimeError(
                f"The method raised an exception that cannot be unpickled in this process: "
                f"{why_unreadable(another)}\n{encoded.traceback.rstrip()}"
            )
    cause: BaseException = RemoteTraceback(encoded.traceback)
    if encoded.cause is not None:  # The outer traceback already includes the cause's traceback.
        cause = _decoded(msgspec.structs.replace(encoded.cause, traceback=encoded.traceback), load)
    _CAUSE.__set__(error, cause)
    return error


def _ray_queue_error_class(cls: Any) -> Any:
    """Return Ray's subclass of ``queue.Empty`` or ``queue.Full`` if this process has imported it; else ``cls``.

    This keeps ``except Empty`` working in a program that was written for ``ray.util.queue.Queue``.
    """
    if cls is queue.Empty or cls is queue.Full:
        return getattr(sys.modules.get("ray.util.queue"), cls.__name__, cls)
    return cls


def _pickles_itself(error: BaseException) -> bool:
    """Return whether an exception's class customizes its pickling.

    The standard library's classes do not count: they only adapt to their ``__init__``, and drop other attributes.
    """
    bases = (base for base in _MRO.__get__(type(error)) if not _PICKLING.isdisjoint(vars(base)))
    is_registered = any(cls is type(error) for cls in copyreg.dispatch_table)
    return is_registered or any(str(base.__module__).partition(".")[0] not in sys.stdlib_module_names for base in bases)


def _unpickled(error: Any, notes: Any) -> Exception:
    """Check the exception loaded from a custom pickle, and restore its notes, which ``__reduce__`` usually omits."""
    if not isinstance(error, Exception):
        raise TypeError(f"its pickle gives a {type(error).__name__}")
    if notes is not None:
        _DICT.__get__(error)["__notes__"] = notes
    return error


def _exact_parts(error: BaseException) -> tuple[Any, Any, Any]:
    """Return an exception's class, ``args`` and attributes. The members of an exception group are sent separately."""
    args = (GROUP.message.__get__(error),) if is_group(error) else _ARGS.__get__(error)
    return type(error), args, {**_slot_values(error), **_DICT.__get__(error)}


def _parts_with_reprs(error: BaseException) -> tuple[Any, Any, Any]:
    cls, args, state = _exact_parts(error)
    return cls, tuple(map(_or_repr, args)), {name: _or_repr(value) for name, value in state.items()}


def _parts_of_text_only(error: BaseException) -> tuple[Any, Any, Any]:
    return RuntimeError, (f"{_QUALNAME.__get__(type(error))}: {text_of(error)}",), {}


def _slots(cls: type) -> dict[str, Any]:
    """Return the descriptors of the attributes outside of ``__dict__``: ``__slots__``, an OSError's file name, ..."""
    bases = (base for base in reversed(cls.__mro__) if base is not GROUP)
    members = ((name, member) for base in bases for name, member in vars(base).items())
    return {name: member for name, member in members if type(member) is MemberDescriptorType}


def _slot_values(error: BaseException) -> dict[str, Any]:
    values = {}
    for name, slot in _slots(type(error)).items():
        with contextlib.suppress(AttributeError):  # The slot is empty.
            value = slot.__get__(error)
            # An empty slot of a builtin class reads as None, but an OSError prints a file name that was set to None.
            if slot.__objclass__.__module__ != "builtins" or (value is not None and name not in _NOT_SENT):
                values[name] = value
    return values


def _traceback_of(error: BaseException) -> str:
    try:
        text = format_traceback(error)
    except BaseException as another:  # ``traceback`` runs user code.
        if is_out_of_memory(another):
            raise
        text = f"{_QUALNAME.__get__(type(error))}: <no traceback: {type(another).__name__}>"
    return ADDRESS.sub("", text)


def _or_repr(value: Any) -> Any:
    """Return a value if it can be pickled, or else its ``repr``."""
    if _attempt(lambda: encode(value)) is not None:
        return value
    text = _attempt(lambda: repr(value) if is_repr_affordable(value) else None)
    return f"<{_QUALNAME.__get__(type(value))}>" if text is None else ADDRESS.sub("", text)


def _rebuilt(cls: Any, args: Any, state: dict[str, Any], *, members: list[BaseException]) -> BaseException:
    """Reassemble an exception from its parts, plus its decoded ``members`` if it is an exception group."""
    if members and issubclass(cls, GROUP):
        args = (*args, members)
    try:
        error: BaseException = rebuild_error(cls, args)  # This calls only the builtin base's ``__init__``.
    except TypeError:  # The class is written in C or Rust, so only its own constructor can make an instance.
        error = cls(*args)
    slots = _slots(cls)  # The descriptors of the attributes outside ``__dict__``, such as an OSError's ``errno``.
    _ARGS.__set__(error, args)  # ``_ARGS`` and ``_DICT`` are BaseException's descriptors, which bypass overrides.
    for name, value in state.items():
        if name in slots:
            with contextlib.suppress(AttributeError, TypeError):  # A read-only attribute, already set from ``args``.
                slots[name].__set__(error, value)
        else:
            _DICT.__get__(error)[name] = value
    return error


# Exceptions in ObjectRefs. ``ray.get`` raises an instance of a new class, which Ray derives from RayTaskError and the
# class of the error's cause. Ray calls that class with the cause as its one argument, and also pickles the cause.


def as_cause(error: BaseException, reduced: tuple[Any, ...]) -> BaseException:
    """Return the ``cause`` to put in a RayTaskError so that ``ray.get`` raises an instance of the class of ``error``.

    Ray subclasses the cause's class, instantiates the subclass with the cause as its only argument, and pickles the
    cause. If ``error`` supports that, return it. Otherwise, as for pydantic's ValidationError, return a stand-in.
    ``reduced`` is the ``__reduce__`` tuple that the stand-in uses, as ``error`` itself may not be picklable.
    """
    cls = type(error)
    try:
        if not is_group(error):  # Ray special-cases the constructor of exception groups.
            cls.__new__(cls, error)
        if _pickles_itself(error):
            encode(error)
    except Exception:
        difficult: BaseException = _DifficultCause(error, reduced)  # Ray's subclass of it yields the real error.
        return difficult
    return error


class _DifficultCause(Exception):
    """A stand-in for an exception inside a RayTaskError. Instantiating Ray's subclass of it yields the real error."""

    def __new__(cls, first: Any, *_: Any) -> Any:
        if cls is _DifficultCause:
            return super().__new__(cls)
        error, _reduced = first.args  # Ray calls its derived class with the cause.
        return _combined(error, cls)

    def __reduce__(self) -> Any:
        _, reduced = self.args
        return reduced


def _combined(error: BaseException, ray_class: type) -> BaseException:
    """Return a copy of ``error`` that is also a RayTaskError, or ``error`` itself if its class does not allow that.

    If Ray cannot subclass or pickle an error, it is given a ``_DifficultCause`` wrapper instead. ``ray.get`` derives
    ``ray_class`` from RayTaskError and that wrapper, and instantiating it calls this function. The copy's class has the
    same bases, with the error's class replacing the wrapper, so that ``except`` catches it as either type.
    """
    cls = type(error)
    bases = tuple(cls if base is _DifficultCause else base for base in ray_class.__bases__)
    members = {
        "__init__": lambda *_, **__: None,  # The copy gets its state below, without either base's constructor.
        "__str__": ray_class.__str__,
        "__reduce__": lambda _: error.__reduce__(),  # The new class cannot be imported, so pickle the original.
    }
    try:
        derived = type(f"RayTaskError({cls.__name__})", bases, members)
        _, args, state = _exact_parts(error)
        make, arguments, *_ = _attempt(error.__reduce__) or (cls, ())
        if getattr(make, "__self__", None) is cls:  # A class method, which makes instances of subclasses too.
            combined: BaseException = getattr(derived, make.__name__)(*arguments)
            _DICT.__get__(combined).update(_DICT.__get__(error))
        else:
            combined = _rebuilt(derived, args, state, members=[])
    except Exception:
        return error
    _DICT.__get__(combined)["cause"] = error  # As in any RayTaskError.
    return combined
