"""Handles of Ray actors as values.

The executor is not connected to Ray. So a handle is sent and stored as this module's ``ActorHandle``, which treats
Ray's serialized handle as opaque bytes. A caller converts it back to a Ray handle when reading a result. If that is
impossible, as for an actor in another cluster, the caller gets the ``ActorHandle``, and only calls on it fail.

A stored handle does not keep its actor alive, and neither does the handle that a caller reads back. The exception is
the stored handle of an actor that a method created: an ``OwnedHandle``.
"""

from __future__ import annotations

import sys
from typing import Any, NamedTuple

from concoord_ray.protocol.outgoing import KILL, SentRef
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import AlwaysPicklable, current, executing
from concoord_ray.runtime.pickling.ray_types.ray_tasks import WithOptions
from concoord_ray.runtime.ray_objects import ray_actors
from concoord_ray.runtime.ray_objects.ray_actors import is_method_name


@stored("ActorHandle")
class ActorHandle(AlwaysPicklable):
    """A stand-in for a Ray actor handle. Like Ray's handle, it is compared and hashed by actor id."""

    __slots__ = ("_actor_id", "_fields")  # Any public name may be a method of the actor.

    def __init__(self, actor_id: bytes, class_name: str, cluster: str, data: bytes) -> None:
        self._actor_id = actor_id
        self._fields = actor_id, class_name, cluster, data

    def __reduce__(self) -> tuple[Any, ...]:
        return ActorHandle, self._fields

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Make ``isinstance(handle, ray.actor.ActorHandle)`` true in a method, but not where Ray would use it."""
        module = None if executing() is None else sys.modules.get("ray.actor")
        return getattr(module, "ActorHandle", type(self))

    def __repr__(self) -> str:
        _, class_name, _, _ = self._fields
        return f"Actor({class_name}, {self._actor_id.hex()})"

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and other._actor_id == self._actor_id

    def __hash__(self) -> int:
        return int.from_bytes(self._actor_id, "big")  # The same in every process.

    def __getattr__(self, name: str) -> ActorMethod:
        if not is_method_name(name):
            raise AttributeError(f"{name} of an actor's handle can be used only in the caller")
        return ActorMethod(self, name)

    def concoord_kill(self, *, no_restart: bool) -> None:
        """Implement ``ray.kill`` in a replicated method."""
        current().effects.call_ray(ActorMethod(self, KILL), (), {"no_restart": no_restart}, {})


class OwnedHandle(ActorHandle):
    """The base of ``outgoing.actors.CreatedActor``, by which the picklers and the outbox recognize that class."""

    __slots__ = ()

    def concoord_reduce(self, *, is_state: bool) -> tuple[Any, ...]:
        """Return how to pickle the handle, as a part of the state or for a caller."""
        raise NotImplementedError

    def concoord_to_send(self) -> SentRef:
        """Return the ref that resolves to Ray's handle, in the form that a dispatcher needs."""
        raise NotImplementedError

    def concoord_is_killed(self) -> bool:
        """Return whether a method has called ``ray.kill`` on the actor."""
        raise NotImplementedError


class AwaitedActor:
    """A caller's lazy handle for an actor that a method has just created. Its first use blocks for Ray's handle.

    Unpickling must not block, since it may run on the Ray thread that would have to deliver the handle.
    """

    __slots__ = ("_awaited",)  # Any public name may be a method of the actor.

    def __init__(self, class_name: str, ref: Any) -> None:
        self._awaited: list[Any] = [class_name, ref, None]

    def concoord_handle(self) -> Any:
        """Return Ray's handle, or a stand-in whose calls fail if the actor was not created."""
        class_name, ref, handle = self._awaited
        if handle is None:
            outcome = ref.future()
            handle = self._awaited[2] = outcome.result() if outcome.exception() is None else dead_actor(class_name)
        return handle

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Let ``isinstance(handle, ray.actor.ActorHandle)`` be true, as ``ray.kill`` demands."""
        return sys.modules["ray.actor"].ActorHandle

    def __getattr__(self, name: str) -> Any:
        return getattr(self.concoord_handle(), name)

    def __repr__(self) -> str:
        return repr(self.concoord_handle())

    def __eq__(self, other: object) -> bool:
        return bool(self.concoord_handle() == (other.concoord_handle() if type(other) is AwaitedActor else other))

    def __hash__(self) -> int:
        return hash(self.concoord_handle())

    def __reduce__(self) -> tuple[Any, ...]:
        return next, (iter([self.concoord_handle()]),)


@stored("awaited_actor")
def awaited_actor(class_name: str, ref: Any) -> AwaitedActor:
    """Return a caller's lazy handle, given the ref that resolves to Ray's handle."""
    return AwaitedActor(class_name, ref)


def dead_actor(class_name: str) -> ActorHandle:
    """Return a handle for an actor that was never created. It belongs to no cluster, so its calls fail."""
    return ActorHandle(b"", class_name, "", b"")


class ActorMethod(NamedTuple):
    """A method of an ``ActorHandle``."""

    actor: ActorHandle
    name: str

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, tuple(self)

    def options(self, **options: Any) -> ActorMethod | WithOptions:
        """Return the method with Ray's options."""
        return self if executing() is None else WithOptions(self, options)

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """In a replicated method, make an outgoing call. In a caller, fail as the call of a dead actor does."""
        if (call := executing()) is not None:
            return call.effects.call_ray(self, args, kwargs, {})
        if ray_actors.of_ray is None:
            raise RuntimeError(f"{self.name} of {self.actor!r} cannot be called here, in a process without Ray.")
        return ray_actors.of_ray.failed_call(
            f"{self.actor!r} has ended with its job, or is not in this process's Ray cluster."
        )

    def __call__(self, *_: Any, **__: Any) -> Any:
        """Raise TypeError, as Ray does."""
        raise TypeError(f"The method of an actor cannot be called directly. Write actor.{self.name}.remote().")


def is_actor_handle(kind: type) -> bool:
    """Return whether a class is Ray's actor handle or one of our stand-ins. Their ``repr`` identifies the actor."""
    return issubclass(kind, (ActorHandle, AwaitedActor)) or (
        kind.__name__ == "ActorHandle" and kind.__module__ == "ray.actor"
    )


def reduce_of_ray(obj: Any) -> Any:
    """Return the reduction of Ray's ``ActorHandle`` or ``ActorMethod``."""
    if not is_actor_handle(type(obj)):
        state = obj.__getstate__()
        return getattr, (state["actor"], state["method_name"])
    return NotImplemented if ray_actors.of_ray is None else (ActorHandle, ray_actors.of_ray.fields_of(obj))


def for_caller(actor_id: bytes, class_name: str, cluster: str, data: bytes) -> Any:
    """Return Ray's handle for these fields, or an ``ActorHandle`` if this process cannot call the actor."""
    rays_handle = None if ray_actors.of_ray is None else ray_actors.of_ray.handle_of(cluster, data)
    return ActorHandle(actor_id, class_name, cluster, data) if rays_handle is None else rays_handle
