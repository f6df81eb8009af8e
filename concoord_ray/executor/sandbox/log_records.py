"""Make ``logging`` work for a method as it does in an actor, although all objects of all jobs share one process.

- **The job's configuration.** If the caller's Ray job has a ``ray.LoggingConfig``, its level acts as the root logger's
  level, and the records go to the caller, whose handler formats them (``caller.job_logs``).
- **An object's handlers.** Three objects that each call ``addHandler`` leave three handlers on one logger. Of each
  handler class, an object uses the handlers that it has added itself. If it has added none, it uses those of one other
  object, since it may have skipped ``addHandler`` after checking ``if not logger.handlers``.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Callable, Iterator
from typing import NamedTuple

from concoord_ray.interpreter.cpython.stdlib_patches import Patch
from concoord_ray.protocol.printed_text import TextKind
from concoord_ray.runtime.context import CallContext, sandboxed_call

_real_add_handler = logging.Logger.addHandler
_real_call_handlers = logging.Logger.callHandlers
_real_is_enabled_for = logging.Logger.isEnabledFor

#: The attribute of a handler with the id of the object that added it. A handler added by an import serves all objects.
_ADDED_BY = "_concoord_added_by"
#: Marks a handler from ``basicConfig`` (which ``logging.info`` calls too). An actor with a LoggingConfig gets none.
_IS_BASIC = "_concoord_is_basic"


class _LoggerPatch(NamedTuple):
    """Replaces a method of ``logging.Logger``, but never a mock, which a test thread may start or stop at any time."""

    name: str
    real: Callable[..., object]
    replacement: Callable[..., object]

    def apply(self) -> None:
        if vars(logging.Logger)[self.name] is self.real:
            setattr(logging.Logger, self.name, self.replacement)

    def undo(self) -> None:
        if vars(logging.Logger)[self.name] is self.replacement:
            setattr(logging.Logger, self.name, self.real)


def logging_patches() -> list[Patch]:
    """Return the patches of ``logging.Logger``."""
    return [
        _LoggerPatch("addHandler", _real_add_handler, _add_handler),
        _LoggerPatch("callHandlers", _real_call_handlers, _call_handlers),
        _LoggerPatch("isEnabledFor", _real_is_enabled_for, _is_enabled_for),
    ]


def _add_handler(logger: logging.Logger, hdlr: logging.Handler) -> None:
    _real_add_handler(logger, hdlr)
    if (call := sandboxed_call()) is not None:
        vars(hdlr).setdefault(_ADDED_BY, call.object_id)
    caller = sys._getframe(1)
    if caller.f_code.co_name == "basicConfig" and not caller.f_locals.get("force"):
        setattr(hdlr, _IS_BASIC, True)


def _is_enabled_for(logger: logging.Logger, level: int) -> bool:
    call = sandboxed_call()
    job_level = 0 if call is None else call.effects.log_level(call)
    if not job_level or _has_explicit_level(logger):
        return _real_is_enabled_for(logger, level)
    return level >= job_level and level > logger.manager.disable and not logger.disabled


def _has_explicit_level(logger: logging.Logger) -> bool:
    """Return whether a logger's effective level is set below the root logger, rather than inherited from it."""
    return logger.parent is not None and (logger.level != logging.NOTSET or _has_explicit_level(logger.parent))


def _call_handlers(logger: logging.Logger, record: logging.LogRecord) -> None:
    """Replace ``Logger.callHandlers``: use the running object's handlers, and honour its caller's LoggingConfig."""
    call = sandboxed_call()
    if call is None:  # This is not replicated code.
        _real_call_handlers(logger, record)
        return
    loggers = list(_propagation(logger))
    handlers = [handler for reached in loggers for handler in _handlers_of(reached, call.object_id)]
    job_level = call.effects.log_level(call)  # 0 if the caller's job has no LoggingConfig.
    # In an actor, a LoggingConfig's handler is on the root logger and on Ray's. It replaces the handler that importing
    # Ray has added, and makes ``basicConfig`` (whose handlers have ``_IS_BASIC``) do nothing.
    if job_level and loggers[-1].name in ("root", "ray"):
        replaced = logging.getLogger("ray").handlers
        handlers = [handler for handler in handlers if handler not in replaced and not hasattr(handler, _IS_BASIC)]
        handlers.append(_ToCaller(call, job_level))
    if not handlers:  # Python then uses its handler of last resort.
        _real_call_handlers(logger, record)
    for handler in handlers:
        if record.levelno >= handler.level:
            handler.handle(record)


def _propagation(logger: logging.Logger | None) -> Iterator[logging.Logger]:
    """Yield ``logger`` and the ancestors to which its records propagate."""
    while logger is not None:
        yield logger
        logger = logger.parent if logger.propagate else None


def _handlers_of(logger: logging.Logger, object_id: int) -> Iterator[logging.Handler]:
    """Yield the handlers of a logger that one object uses."""
    chosen = {type(handler): object_id for handler in logger.handlers if vars(handler).get(_ADDED_BY) == object_id}
    for handler in logger.handlers:
        adder = vars(handler).get(_ADDED_BY)
        if adder is None or adder == chosen.setdefault(type(handler), adder):
            yield handler


class _ToCaller(logging.Handler):
    """Adds records to the output of a call."""

    def __init__(self, call: CallContext, level: int) -> None:
        super().__init__(level)
        self._call = call

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self.format(record)  # This sets ``message`` and ``exc_text``.
            attributes = vars(record) | {"msg": record.message, "args": None, "exc_info": None}
            del attributes["message"]
            line = json.dumps(attributes, default=str) + "\n"
        except Exception:  # As with any handler, a wrong format string does not fail the method.
            self.handleError(record)
        else:
            self._call.effects.capture_output(self._call, line.encode(), is_stderr=True, kind=TextKind.RECORDS)
