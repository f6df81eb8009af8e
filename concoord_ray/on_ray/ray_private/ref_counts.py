"""Assumptions about Ray's reference counting: in which pickles it counts refs, and how it reports the last drop.

An **unnamed** replicated object is deleted with its last handle. The package counts the handles in other processes by
pickling a **token**, an ObjectRef, with each handle.
"""

from __future__ import annotations

import contextlib
import itertools
import operator
import sys
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any

import ray
from typing_extensions import override

from concoord_ray.on_ray.ray_private import find, signs_of_change
from concoord_ray.on_ray.ray_private.worker import RAYS_WORKER, RefSubclass

#: The names of this package's modules begin with this.
_OURS = "concoord_ray."
#: The functions that pickle for Ray, the innermost first.
_PICKLING = ["dump", "dumps", "_serialize_to_pickle5"]
#: The same for the code of a remote function or an actor class, and the modules that call the outermost of these.
_PICKLING_CODE = ["dump", "dumps", "pickle_dumps"]
_EXPORTING = ("ray.remote_function", "ray._private.function_manager")
#: The same for everything that Ray Client and its server send each other.
_PICKLING_FOR_CLIENT = (["dump", "dumps_from_client"], ["dump", "dumps_from_server"])
#: The method that registers a callback for when an ObjectRef goes out of scope.
_ADD_DROPPED = "global_worker.core_worker.add_object_out_of_scope_callback"


def counts_references() -> bool:
    """Inspect the stack, and return whether Ray counts the ObjectRefs in what the calling thread is pickling.

    Only then can a token track a pickled handle. Otherwise the handle's object must be pinned. Ray counts the refs that
    its own pickler serializes. It does not count refs in another pickle that is nested in Ray's, nor refs in the
    constructor arguments of an actor that may restart, which Ray unpickles again even if the refs are gone.

    If Ray's internals change: return False. An unnamed object whose handle was sent to another process then exists
    until it is deleted.
    """
    try:
        creation_method = find("ray.actor", "ActorClass._remote").__name__
        if not find(RAYS_WORKER, "global_worker.get_serialization_context")().is_in_band_serialization():
            return False  # This is not Ray's serialization of a value or of arguments.
    except signs_of_change():
        return False
    frames = _calling_frames()  # From the caller of this package, outwards.
    if [frame.f_code.co_name for frame in frames[:3]] != _PICKLING:
        return False  # User code, called by Ray's pickler, makes a pickle of its own.
    for frame in frames:
        if frame.f_code.co_name == creation_method and isinstance(frame.f_locals.get("self"), ray.actor.ActorClass):
            return frame.f_locals.get("max_restarts") == 0
    return True


def stays_in_job() -> bool:
    """Return whether the calling thread pickles for Ray itself: arguments, a value, or the code of a task or an actor.

    Ray drops such a pickle when the job ends at the latest. So even if Ray counts no token in it, an object whose
    handle it contains need only be kept until the job ends.

    If Ray's internals change: return False. An unnamed object that a task has as a global then exists until it is
    deleted.
    """
    frames = _calling_frames()  # From the caller of this package, outwards. Ray's picklers are recognized by name.
    names = [frame.f_code.co_name for frame in frames[:3]]
    is_code = names == _PICKLING_CODE and frames[3].f_globals.get("__name__") in _EXPORTING
    return names == _PICKLING or is_code or names[:2] in _PICKLING_FOR_CLIENT


def _calling_frames() -> list[FrameType]:
    """Return the frames of this thread from the one that has called into this package, outwards."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))
    return list(itertools.dropwhile(lambda frame: str(frame.f_globals.get("__name__")).startswith(_OURS), frames))


def new_token(dropped: Callable[[], None]) -> ray.ObjectRef[bytes] | None:
    """Create an ObjectRef; Ray calls ``dropped``, on a thread of its own, when no reference to it is left anywhere.

    If Ray's internals change: return None. An unnamed object whose handle was sent to another process then exists until
    it is deleted.
    """
    try:
        add = find(RAYS_WORKER, _ADD_DROPPED)
        token = ray.put(b"")
        return token if add(token, lambda _: dropped()) else None  # ``add`` registers an out-of-scope callback.
    except signs_of_change():
        return None


def on_drop(ref: ray.ObjectRef[Any], dropped: Callable[[], None]) -> None:
    """Have Ray call ``dropped``, on a thread of its own, when the last reference to ``ref`` in any process is gone.

    The ref's own future, which ``await ref`` uses, counts as a reference until the result has arrived, even if the
    waiting was cancelled.

    If Ray's internals change: ``dropped`` is never called. If the ObjectRef of an acquire is dropped, the lock or
    permit then stays held until the process ends.
    """
    with contextlib.suppress(*signs_of_change()):
        find(RAYS_WORKER, _ADD_DROPPED)(ref, lambda _: dropped())


class RefAlias(RefSubclass):
    """A second ref with the id and the owner of ``original``, so that a subclass can override ``__await__``.

    Ray's functions treat it as the original, and it is pickled as the original.

    If Ray's internals change: propagate Ray's error. An ordinary ref would leak a lock whose await was cancelled.
    """

    __slots__ = ("original",)

    def __init__(self, original: ray.ObjectRef[Any]) -> None:
        super().__init__(original.binary(), original.owner_address(), skip_adding_local_ref=False)
        self.original = original

    def shared(self) -> ray.ObjectRef[Any]:
        """Return the ref that other processes get in place of this alias."""
        return self.original

    def on_passed(self) -> None:
        """A hook that runs before another process gets the ref, and may raise to prevent that."""

    def call_site(self) -> Any:
        """Ray calls this for a top-level argument of a task, which it does not pickle.

        If Ray's internals change: an item that this process cannot unpickle may reach both a task and its queue.
        """
        self.on_passed()
        return super().call_site()

    def __reduce__(self) -> tuple[Any, ...]:
        self.on_passed()
        return operator.getitem, ((self.shared(),), 0)  # This loads as the shared ref itself.

    def __repr__(self) -> str:
        return repr(self.original)

    __str__ = __repr__


class ForwardedRef(RefAlias):
    """A ref that stands in for another with the same value, and so is equal to that ref in every process."""

    __slots__ = ("_identity",)

    def __init__(self, original: ray.ObjectRef[Any], identity: bytes) -> None:
        super().__init__(original)
        self._identity = identity

    @override
    def identity(self) -> bytes:
        return self._identity

    def __hash__(self) -> int:
        return hash(ray.ObjectRef(self._identity))

    def __reduce__(self) -> tuple[Any, ...]:
        return ForwardedRef, (self.original, self._identity)


def without_alias(ref: Any) -> Any:
    """Return the ref that another process would get, as one that a process of any release can unpickle."""
    while isinstance(ref, RefAlias):
        ref.on_passed()
        ref = ref.shared()
    return ref
