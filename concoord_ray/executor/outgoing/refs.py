"""``Ref``: the ``ObjectRef`` of replicated code, for the result of an outgoing Ray call or for a caller's value.

Like Ray's refs, a ref is not a future. Each await gets a new future, and a copy of the value. So a ``wait_for`` that
times out leaves the call running, and the ref can be awaited again. Only a caller's cancellation propagates from an
await to the ref's call (``coroutines.tasks``). Results arrive through the log from the **dispatcher**, the actor that
submits the calls. A large result stays in Ray's object store (``STORED``) until it is awaited.
"""

from __future__ import annotations

import hashlib
import sys
import zlib
from collections.abc import Callable, Generator
from typing import Any, Protocol
from weakref import WeakValueDictionary

from typing_extensions import override

from concoord_ray.errors import UnreadableValue
from concoord_ray.executor.outgoing.inner_errors import mark_denials
from concoord_ray.protocol.outgoing import RefKey, RefResult, ResultKind, SentRef, keys_in
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current, executing
from concoord_ray.runtime.pickling.interface.values import encode, task_error, unwrapped
from concoord_ray.runtime.ray_objects.ray_refs import ReplicatedRef
from concoord_ray.runtime.safe_repr import ADDRESS, identity, summary_of
from concoord_ray.runtime.stack_and_memory_limits import is_out_of_memory

#: The size of Ray's ids of objects.
_ID_BYTES = 28

_AWAIT_IT = "Another object cannot get the value of this ref. Await it, and pass the value on: value = await ref"
_SHIELD_IT = (
    "A caller's timeout or cancellation also cancels the calls that its method has made and awaits. If you keep a ref "
    "for later callers, write 'await asyncio.shield(ref)'."
)
#: The refs in this process whose deallocation matters: those that pin values in the object store, or have failed.
watched: WeakValueDictionary[int, Ref] = WeakValueDictionary()


class FatalResult(Exception):
    """Unpickling a result has crashed or hung the executors. The text is the cause in the fault record."""


class RefSource(Protocol):
    """The outbox whose call has a ref as its result."""

    def key_of(self, ref: Ref) -> str:
        """Return the key under which the dispatcher holds the result."""

    def mark_read(self, ref: Ref) -> None:
        """Record that the ref's error need not be reported."""

    def cancel(self, ref: Ref, keywords: dict[str, bool]) -> None:
        """Cancel the ref's call, unless it has ended."""

    def cancel_unless_needed(self, ref: Ref) -> None:
        """Cancel the ref's call, unless it has ended or one of its results ``is_needed``."""


@stored("Ref", version=2)
class Ref(ReplicatedRef):
    """A reference to a value. It is compared and hashed by its id, which is the same on all replicas."""

    __slots__ = (
        "__weakref__",
        "_shared",
        "_waiting",
        "holder_id",
        "id",
        "is_passed_on",
        "name",
        "outcome",
        "source",
        "starter",
    )
    _IF_UNREADABLE = "Return plain data, or pass the ref on without awaiting it."
    #: Whether the call acquires something outside of a block, and becomes ``Mailbox.undoable`` when it is awaited.
    is_acquire = False

    def __init__(self, ref_id: str, name: str = "", source: RefSource | None = None) -> None:
        """Create an unresolved ref. ``settle`` later gives it a result, and wakes its awaits."""
        self.id = ref_id
        #: The task or method whose result this is, and the outbox of the call. A ref from a caller has neither.
        self.name = name
        self.source = source
        #: The task number of the async method that made this ref's call, whose cancellation propagates to it; or 0.
        self.starter = 0
        #: None while the call is unfinished.
        self.outcome: RefResult | None = None
        #: Whether the ref was passed to another outgoing call, which then inherits any error.
        self.is_passed_on = False
        #: One future for each pending await; and the single future that stands for this ref in ``asyncio.wait``.
        self._waiting: list[Any] = []
        self._shared: Any = None
        #: The id of the replicated object that holds the ref. It is only for reports, and may differ between replicas.
        call = executing()
        self.holder_id = 0 if call is None else call.object_id

    @classmethod
    def arrived(cls, key: str, result: RefResult | None, result_id: str = "") -> Ref:
        """Return the ref for a value in the object store. The arguments are the fields of a ``SentRef``."""
        if result is None:  # Only the object that has made the call will be notified of its result.
            raise TypeError(_AWAIT_IT)
        ref = cls(result_id or RefKey.parse(key).name)
        ref.settle(result)
        return ref

    # The methods of an ``ObjectRef``.

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Make ``isinstance(ref, ray.ObjectRef)`` true. Code that makes this check has imported Ray."""
        return getattr(sys.modules.get("ray"), "ObjectRef", Ref)

    def __repr__(self) -> str:
        return f"ObjectRef({self.hex()})"

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and other.id == self.id

    def __hash__(self) -> int:
        return zlib.crc32(self.id.encode())

    def __await__(self) -> Generator[Any, None, Any]:
        waiting: Generator[Any, None, Any] = self.future().__await__()
        return waiting

    def hex(self) -> str:
        """Return the ref's id as text. For a caller's ref it is Ray's id."""
        return hashlib.blake2b(self.id.encode(), digest_size=_ID_BYTES).hexdigest() if self._result_id else self.id

    @property
    def _result_id(self) -> str:
        """The id, if this is the result of an outgoing call; otherwise ""."""
        return self.id if "." in self.id else ""

    def binary(self) -> bytes:
        """Return the ref's id as bytes."""
        return bytes.fromhex(self.hex())

    def future(self) -> Any:
        """Return a new future of the value, for one await. A value in the object store is fetched by the dispatcher."""
        call = current()
        if self.outcome is not None and self.outcome.kind is ResultKind.STORED:
            return call.effects.outbox_of(call.object_id).fetch(self).future()
        future = call.effects.tasks_of(call.object_id).create_future(is_acquire=self.is_acquire)
        if self.outcome is not None:
            self._resolve(future)
            return future
        while self._waiting and self._waiting[-1].done():  # Prune, since a loop may time out on one ref for days.
            self._waiting.pop()
        self._waiting.append(future)
        if self.starter:  # An async method made the ref's call.
            future.ref = self  # If that method's caller cancels, this link lets the future cancel the ref's call too.
        return future

    #: ``Tasks.create_task`` looks for the second name, so that ``gather`` needs no task for each ref.
    as_future = concoord_future = future

    def available_value(self) -> Any:
        """Return the value, or raise the error, to pass it to another object. Raises TypeError if not available yet."""
        if self.outcome is None or self.outcome.kind is ResultKind.STORED:
            raise TypeError(_AWAIT_IT)
        return self.future().result()

    def cancel_call(self, *, force: bool = False, recursive: bool = True) -> None:
        """Implement ``ray.cancel``."""
        call = current()
        # An object's ref may have come back from a task or a caller. Its id then starts with the object's id.
        if self.source is None and not self.id.startswith(f"{call.object_id:x}_"):
            raise TypeError(f"A method can cancel only its own calls, and {self!r} is another's. Cancel it there.")
        call.effects.check_writable()
        source = call.effects.outbox_of(call.object_id) if self.source is None else self.source
        source.cancel(self, {"force": bool(force), "recursive": bool(recursive)})

    def cancel_unless_needed(self) -> None:
        """Propagate the cancellation of the async call that has made and awaited this ref's call."""
        assert self.source is not None
        self.source.cancel_unless_needed(self)

    # From Python 3.11 on, ``asyncio.wait`` treats its arguments as futures.

    def _as_shared_future(self) -> Any:
        self._shared = self._shared or self.future()
        return self._shared

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        """Call a function with a future of the value, once that future is done."""
        self._as_shared_future().add_done_callback(callback)

    def remove_done_callback(self, callback: Callable[[Any], object]) -> Any:
        """Undo ``add_done_callback``."""
        return self._as_shared_future().remove_done_callback(callback)

    def done(self) -> Any:
        """Return whether the value or the error is available."""
        return self._as_shared_future().done()

    def cancel(self, msg: object = None) -> Any:
        """Stop waiting for the value. Only ``ray.cancel`` stops the call."""
        return self._as_shared_future().cancel(msg)

    def cancelled(self) -> Any:
        """Return whether ``cancel`` has come before the value."""
        return self._as_shared_future().cancelled()

    def result(self) -> Any:
        """Return the value of a ref that is ``done``, or raise its error."""
        return self._as_shared_future().result()

    def exception(self) -> Any:
        """Return the error of a ref that is ``done``, or None."""
        return self._as_shared_future().exception()

    # For the outbox.

    @property
    def is_awaited(self) -> bool:
        """Whether some code waits for the value."""
        return not all(future.done() for future in self._waiting)

    @property
    def is_needed(self) -> bool:
        """Whether the value would wake some code. Unlike in ``is_awaited``, an abandoned future does not count."""
        return any(future.wakes_other_than(self) for future in self._waiting)

    @property
    def has_failed(self) -> bool:
        """Whether the ref has an error."""
        return self.outcome is not None and self.outcome.kind in (ResultKind.RAISED, ResultKind.FAILED)

    def pinned_keys(self) -> list[str]:
        """Return the keys of the values that the ref pins in the object store: its value, or the refs nested in it."""
        if self.outcome is None:
            return []
        return [self.outcome.text] if self.outcome.kind is ResultKind.STORED else keys_in(self.outcome.payload)

    def settle(self, result: RefResult) -> None:
        """Set the result, and wake the awaiting futures. If there are any, the result must not be ``STORED``."""
        self.outcome = result
        self._watch()
        waiting = self._waiting
        self._waiting = []
        for future in waiting:
            if not future.done():
                future.ref = None  # A cycle would hide that the object has dropped the ref.
                self._resolve(future)

    def _watch(self) -> None:
        if self.has_failed or self.pinned_keys():
            watched[identity(self)] = self

    def _resolve(self, future: Any) -> None:
        assert self.outcome is not None
        if self.has_failed:
            if self.source is not None:
                self.source.mark_read(self)
            future.set_exception(mark_denials(self._with_advice(self.error())))
            return
        try:
            future.set_result(self._load())
        except UnreadableValue as error:
            future.set_exception(error)

    def _with_advice(self, error: Any) -> Any:
        """Return the ref's error. If a caller's cancellation may have caused it, append advice to shield the ref."""
        raised: Any = unwrapped(error)
        if (
            self.starter  # An async method made the ref's call, so its caller's cancellation can reach that call.
            and type(raised).__name__ == "TaskCancelledError"  # By name, since Ray may not be imported.
            and type(raised).__module__ == "ray.exceptions"
        ):
            raised.error_message = f"{raised.error_message or ''} {_SHIELD_IT}".lstrip()
            if raised is not error:  # ``error`` is a RayTaskError around ``raised``, with a text of its own.
                error.traceback_str += f"\n{_SHIELD_IT}"
        return error

    def error(self) -> BaseException:
        """Return the exception of a ref that has failed."""
        result = self.outcome
        assert result is not None
        error: BaseException
        try:
            error = self._load()
        except UnreadableValue as unreadable:
            return task_error(self.name, f"{result.text}\n{unreadable}", unreadable)
        return task_error(self.name, result.text, error) if result.kind is ResultKind.RAISED else error

    def _load(self) -> Any:
        """Unpickle the result's payload with the classes of the running object. Raises UnreadableValue."""
        assert self.outcome is not None
        call = current()
        try:
            return call.effects.load_result(call.object_id, self.id, self.outcome.payload)
        except FatalResult as fatal:  # The log records that unpickling this result has crashed or hung the replicas.
            unreadable = self._unreadable(f"that {fatal}")
            # Replace the result, or each later await would crash or hang the executors again.
            self.outcome = RefResult(ResultKind.FAILED, encode(unreadable), str(unreadable))
        except BaseException as error:  # User code may raise anything, and a library may be missing.
            if is_out_of_memory(error):  # This is local to one replica, so it must not become the result.
                raise
            unreadable = self._unreadable(ADDRESS.sub("", summary_of(error)))  # Addresses differ between replicas.
        raise unreadable

    def _unreadable(self, reason: str) -> UnreadableValue:
        return UnreadableValue(
            f"The result of {self.name or 'this ref'} cannot be unpickled on the replicas: {reason.rstrip('.')}. "
            f"{self._IF_UNREADABLE}"
        )

    # Pickles.

    def __reduce__(self) -> tuple[Any, ...]:
        """Reduce to the id only, for comparing states. Our picklers use ``reduce_to_store`` and ``to_send``."""
        return _unpickled_by_user, (self.id,)

    @override
    def reduce_to_store(self) -> tuple[Any, ...]:
        state = self.source, self.outcome, self.is_passed_on, self._waiting, self._shared, self.starter
        return Ref, (self.id, self.name), state

    @override
    def to_send(self) -> SentRef:
        if self.outcome is not None and self.outcome.kind is ResultKind.STORED:
            return SentRef(self.outcome.text, self.outcome, self._result_id)
        # A ref from another object carries its value, so no dispatcher is ever asked for its key.
        key = str(RefKey("", "", self.id)) if self.source is None else self.source.key_of(self)
        return SentRef(key, self.outcome, self.id)

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self.source, self.outcome, self.is_passed_on, self._waiting, self._shared, *added = state
        if added:  # Version 1 has no ``starter``.
            (self.starter,) = added
        self._watch()

    def __copy__(self) -> Ref:
        return self

    def __deepcopy__(self, _: object) -> Ref:
        return self


def _unpickled_by_user(_ref_id: str) -> None:
    raise TypeError("An ObjectRef cannot be unpickled from a method's own pickle. Store the ref itself.")
