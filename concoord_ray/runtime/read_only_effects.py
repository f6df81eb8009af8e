"""The ``Effects`` for code that must not modify the replicated state, such as a ``@readonly`` method.

A read normally runs on the leader alone, outside the log. If it turns out to need a side effect, such as filling a
cache or drawing an object's hash (``hash_numbers``), it is aborted with ``NeedsLog`` and retried through the log.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, NoReturn
from weakref import WeakValueDictionary

from typing_extensions import override

from concoord_ray.protocol.printed_text import TextKind
from concoord_ray.runtime.context import CallContext
from concoord_ray.runtime.effects import Effects
from concoord_ray.runtime.hash_numbers import rehash_keys
from concoord_ray.runtime.safe_repr import identity

#: Copying more attributes than this would slow down every read.
_MAX_ATTRIBUTES = 1000


def _refusal(action: str) -> Callable[..., NoReturn]:
    """Return a method for ``ReadOnlyEffects`` that always raises TypeError. ``action`` names what is forbidden."""

    def refuse(self: ReadOnlyEffects, *_: object, **__: object) -> NoReturn:
        self._refuse(action)

    return refuse


def _delegated(name: str) -> Callable[..., Any]:
    """Return a method for ``ReadOnlyEffects`` that delegates a side-effect-free query to the real effects."""
    return lambda self, *args: getattr(self._effects, name)(*args)


def _tracked_clock(name: str) -> Any:
    """Return a property for ``ReadOnlyEffects`` that reads a clock of the real effects, and sets ``saw_time``."""

    def read(self: ReadOnlyEffects) -> Any:
        self.saw_time = True
        return getattr(self._effects, name)

    return property(read)


class ReadOnlyEffects(Effects):
    """The effects for code that may change nothing, such as a ``@readonly`` method. Every change raises TypeError."""

    check_writable = _refusal("acquire, release or wake")
    check_tasks_writable = _refusal("cancel a task or a callback")
    next_token = _refusal("draw a token")
    new_ids = _refusal("draw ids")
    alarm = _refusal("set an alarm")
    cancel_alarm = _refusal("cancel a timer")
    record_parked = _refusal("block")
    settings_changed = has_idle_ttl = audit = _refusal("change its object")
    is_parked = answer = begin_queued = _refusal("wake a waiting call")
    tasks_of = schedule = run_callbacks = store_result = _refusal("wait, start a task or wake one")
    call_ray = outbox_of = mark_outbox_changed = load_result = _refusal("call Ray, or await a ref")
    sender = _refusal("call another object")
    record_grant = _refusal("be granted anything")
    record_holder = pin = _refusal("hold anything")
    remove_holder = has_task_ended = record_release = _refusal("release anything")
    time_ns, wall_ns = map(_tracked_clock, ("time_ns", "wall_ns"))
    clock_ahead_ns, caches, can_snapshot = map(_delegated, ("clock_ahead_ns", "caches", "can_snapshot"))
    find_object, has_had_method, ensemble_id = map(_delegated, ("find_object", "has_had_method", "ensemble_id"))
    keeps_variable, may_write, sandboxing = map(_delegated, ("keeps_variable", "may_write", "sandboxing"))
    record_metric = _delegated("record_metric")
    describe, is_object, copy, named = map(_delegated, ("describe", "is_object", "copy", "named"))

    def __init__(self, effects: Effects, *, is_in_log: bool = True) -> None:
        self._effects = effects
        self.is_in_log = is_in_log
        self.on_user_code = effects.on_user_code
        #: Whether the code has asked for the time.
        self.saw_time = False

    @property
    @override
    def rules_version(self) -> int:
        return self._effects.rules_version

    @override
    def may_store(self) -> bool:
        return self.is_in_log and self._effects.may_store()

    @override
    def seed(self, call: CallContext) -> bytes:
        return self._effects.seed(call) if self.is_in_log else b""

    @override
    def hash_number(self, call: CallContext, obj: object) -> int | None:
        return self._effects.hash_number(call, obj) if self.is_in_log else None

    @override
    def capture_output(
        self, call: CallContext, data: bytes, *, is_stderr: bool, kind: TextKind = TextKind.PLAIN
    ) -> bool:
        return self._effects.capture_output(call, data, is_stderr=is_stderr, kind=kind)

    @override
    def log_level(self, call: CallContext) -> int:
        return self._effects.log_level(call)

    @override
    def random(self) -> Random:
        self._refuse("draw random numbers")

    @override
    def open_opaque(self, object_id: int, opaque: Any, *, permanently: bool = True) -> Any:
        return self._effects.open_opaque(object_id, opaque, permanently=False)

    def _refuse(self, action: str) -> NoReturn:
        raise TypeError(f"a @readonly method cannot {action}: it runs on one replica, outside the log")


class NeedsLog(BaseException):
    """Aborts a read that has to store something. The client then retries the call through the log."""


class ReadEffects(ReadOnlyEffects):
    """The effects for a ``@readonly`` call outside the log."""

    #: Whether NeedsLog was raised. The method may have caught it.
    needs_log = False
    #: The objects that the read has hashed by their addresses, and that are still alive.
    by_address: WeakValueDictionary[int, Any] | None = None
    _has_ended = False
    #: The ``__dict__`` of the object that is read, and a copy from before the read.
    _attributes: tuple[dict[str, Any], dict[str, Any]] | None = None

    def save_attributes(self, instance: Any) -> None:
        """Save a shallow copy of an object's attributes before a read, so that ``end_read`` can roll them back."""
        if type(instance).__dictoffset__:
            attributes = object.__getattribute__(instance, "__dict__")
            if type(attributes) is dict and len(attributes) <= _MAX_ATTRIBUTES:
                self._attributes = attributes, attributes.copy()

    def end_read(self) -> None:
        """Discard the saved attributes. If the read was aborted by NeedsLog, restore them first."""
        # Otherwise the retry could mistake a half-filled ``self.index`` for a complete one.
        if self.needs_log and self._attributes is not None:
            attributes, before = self._attributes
            attributes.clear()
            attributes.update(before)
        # A read's context may outlive it. A snapshot would see this reference, and treat the ``__dict__`` as shared.
        self._attributes = None

    @override
    def may_store(self) -> bool:
        self.needs_log = True
        raise NeedsLog

    @override
    def hash_number(self, call: CallContext, obj: object) -> int | None:
        """Handle a read's first hash of ``obj``, whose deterministic hash (its *number*) only the log can supply.

        Normally the read is aborted, and retried through the log. That is unsafe if the method seems to write a file,
        which every replica would then do. For such a read, return None, which makes ``obj`` hash by its
        address.

        After the read, the keys in the state are rehashed, which calls this method again. If the read has stored
        ``obj`` as a key, return its address as its permanent number, so that lookups still find the key.
        """
        if self.by_address is None:
            if not self._effects.may_write(call):
                self.may_store()  # This raises NeedsLog.
            self.by_address = WeakValueDictionary()
        address = identity(obj)
        if self._has_ended:  # The read is over, and ``preserve_stored_hashes`` is rehashing the keys.
            return address if address in self.by_address else None
        self.by_address[address] = obj
        return None

    def preserve_stored_hashes(self, roots: list[Any]) -> None:
        """After the read, make the addresses permanent hashes for the objects that it has stored as keys."""
        self._has_ended = True
        rehash_keys(roots)
