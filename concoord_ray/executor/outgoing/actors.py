"""The Ray actors that replicated methods create, and their handles.

An actor's life is one call in its object's outbox, with two results. The first is Ray's handle, and the second arrives
when the actor has ended. So the rules for a running call apply: its class, arguments and options are in the outbox, a
new dispatcher (the actor that submits calls) recreates it before its method calls, and cancelling the call or deleting
the object ends it.

The state holds a ``CreatedActor`` as the handle, which unlike Ray's handle stays the same when the actor is recreated.
As with refs, only a read checks whether Python has freed the last handle. The dispatcher then ends the actor.
"""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from weakref import WeakValueDictionary

from typing_extensions import override

from concoord_ray.executor.outgoing.outbox import CallOutbox, OutboxCall
from concoord_ray.executor.outgoing.refs import Ref
from concoord_ray.protocol.outgoing import CREATED, DispatchRequest, RefResult, ResultKind, SentRef
from concoord_ray.protocol.tags import stored
from concoord_ray.runtime.context import current
from concoord_ray.runtime.pickling.interface.values import (
    ActorHandle,
    OwnedHandle,
    RemoteClass,
    awaited_actor,
    dead_actor,
)
from concoord_ray.runtime.references import Objects
from concoord_ray.runtime.safe_repr import identity

#: The size of Ray's ids of actors.
_ID_BYTES = 16
#: An outbox still recognizes Ray's handles of this many ended or recreated actors, and more if the outbox is large.
_MAX_STALE_IDS = 1000

#: The handles that this process has not freed.
_handles: WeakValueDictionary[int, CreatedActor] = WeakValueDictionary()


@stored("ActorLife")
@dataclass(slots=True, eq=False)
class ActorLife(OutboxCall):
    """The call that creates an actor. It is unfinished until the actor has ended permanently."""

    @property
    def birth(self) -> Ref:
        """The ref of Ray's handle for the actor's current process, or of the error that prevented its creation."""
        return self.results[0]

    @property
    def outbox(self) -> CallOutbox:
        """The outbox of the object that has created the actor."""
        outbox: Any = self.birth.source
        assert isinstance(outbox, CallOutbox)
        return outbox

    @property
    @override
    def label(self) -> str:
        return f"the actor {self.name}"

    @property
    @override
    def actor_id(self) -> bytes:
        return hashlib.blake2b(self.id.encode(), digest_size=_ID_BYTES).digest()

    @override
    def request(self, object_id: int) -> DispatchRequest:
        request = OutboxCall.request(self, object_id)
        return request if request.submission is None else request.as_creation()

    @override
    def on_resubmit(self) -> None:
        self.results[0] = Ref(self.birth.id, self.name, self.outbox)
        self.birth.is_passed_on = True

    @override
    def on_result(self, index: int, result: RefResult) -> None:
        """Handle the actor's start (index 0) or its end (index 1), after which its arguments are freed.

        At the start, index the actor by Ray's id, to map Ray's handle back to a ``CreatedActor`` if it is passed in.
        """
        if index:  # A handle may outlive its actor, and must not keep the values of its arguments.
            self.arguments = self.code = b""
            self.refs = []
        elif result.kind is ResultKind.VALUE:
            self.n_fruitless_losses = 0  # The actor has started, so stop suspecting this call of killing dispatchers.
            outbox = self.outbox
            if outbox.actors is None:
                outbox.actors = {}
            outbox.actors[_rays_handle(result)._actor_id] = self
            if len(outbox.actors) > 2 * (_MAX_STALE_IDS + len(outbox)):  # Ids of ended or recreated actors pile up.
                _evict_stale_ids(outbox.actors)


def _evict_stale_ids(actors: dict[bytes, ActorLife]) -> None:
    current_ids = {life.id: actor_id for actor_id, life in actors.items() if life.code}
    stale_ids = [actor_id for actor_id, life in actors.items() if current_ids.get(life.id) != actor_id]
    for actor_id in stale_ids[:-_MAX_STALE_IDS]:
        del actors[actor_id]


def _rays_handle(birth: RefResult) -> ActorHandle:
    handle: ActorHandle = pickle.loads(birth.payload)  # It contains only bytes and strings.
    return handle


@stored("CreatedActor")
class CreatedActor(OwnedHandle):
    """The handle of an actor that a method has created. The actor lives while the state contains such a handle."""

    __slots__ = ("__weakref__", "_life")

    def __init__(self, actor_id: bytes, class_name: str) -> None:
        super().__init__(actor_id, class_name, CREATED, b"")

    def __setstate__(self, life: ActorLife) -> None:
        self._life = life
        _handles[identity(self)] = self

    def __reduce__(self) -> tuple[Any, ...]:
        """Reduce to the id only, for comparing states. Our picklers use ``concoord_reduce``."""
        return _unpickled_by_user, (self._actor_id,)

    def __copy__(self) -> CreatedActor:
        return self

    def __deepcopy__(self, _: object) -> CreatedActor:
        return self

    @override
    def concoord_reduce(self, *, is_state: bool) -> tuple[Any, ...]:
        life = self._life
        if is_state:
            return CreatedActor, (self._actor_id, life.name), life
        if life.birth.outcome is None:
            return awaited_actor, (life.name, life.birth)
        handle = dead_actor(life.name) if life.birth.has_failed else _rays_handle(life.birth.outcome)
        return handle.__reduce__()

    @override
    def concoord_to_send(self) -> SentRef:
        return self._life.birth.to_send()

    @override
    def concoord_is_killed(self) -> bool:
        return self._life.cancel is not None

    @override
    def concoord_kill(self, *, no_restart: bool) -> None:
        if not no_restart:
            super().concoord_kill(no_restart=False)
            return
        current().effects.check_writable()
        self._life.outbox.cancel(self._life.birth, {"force": False})


def _unpickled_by_user(_actor_id: bytes) -> None:
    raise TypeError("The handle of a method's actor cannot be unpickled from its own pickle. Store the handle itself.")


def _handle_for(life: ActorLife) -> CreatedActor:
    handle = CreatedActor(life.actor_id, life.name)
    handle.__setstate__(life)
    return handle


def create_actor(
    outbox: CallOutbox, cls: RemoteClass, parts: tuple[Any, Any, Any], objects: Callable[[], Objects], max_bytes: int
) -> CreatedActor:
    """Add the call that creates an actor to the outbox, and return the actor's handle.

    ``objects`` returns the replicated objects to pickle as handles, and ``max_bytes`` limits the pickled arguments.
    """
    _, _, options = parts  # (args, kwargs, options)
    chosen = cls.sharing | options  # ``sharing`` has the two options below, as given to the class's ``@ray.remote``.
    if chosen.get("lifetime") == "detached" or chosen.get("get_if_exists"):
        raise TypeError(
            f"A replicated method cannot create {cls.name} with lifetime='detached' or get_if_exists=True, since its "
            f"actors end with its object. Leave that out, or let a task create a detached actor and return its handle."
        )
    life = outbox.add_call(cls, parts, objects, max_bytes, n_results=2, kind=ActorLife)
    assert isinstance(life, ActorLife)
    for ref in life.results:
        ref.is_passed_on = True  # Do not report a failure as unread: as in Ray, calls of the actor raise it.
    return _handle_for(life)


def find_created_actor(outbox: CallOutbox, actor_id: bytes) -> CreatedActor | None:
    """Map Ray's actor id back to the outbox's handle, as when a caller passes the actor back. None for other actors."""
    life = (outbox.actors or {}).get(actor_id)
    return None if life is None else _handle_for(life)


def lives_with_handles() -> set[int]:
    """Return the identity of each ``ActorLife`` with a live handle. Non-deterministic, so only a read may call this."""
    return {identity(handle._life) for handle in list(_handles.values())}
