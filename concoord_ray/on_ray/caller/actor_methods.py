"""``__ray_ready__`` and ``__ray_terminate__``, which a handle has because every Ray actor does."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import ray
from typing_extensions import override

from concoord_ray.client import calls
from concoord_ray.client.call_sites import current_site
from concoord_ray.client.pending_call import NO_RESULT, PARKS, PendingCall, local_reply
from concoord_ray.client.request_retries import CallOutcome
from concoord_ray.errors import NoSuchObject
from concoord_ray.on_ray.caller.actor_compatibility import check_options
from concoord_ray.on_ray.caller.methods import MethodHandle
from concoord_ray.on_ray.caller.object_refs import start_for_ref
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import READY, Delete, Lookup, MethodFlag, Outcome, any_has, queues_in_order

if TYPE_CHECKING:
    from typing_extensions import Self


class RayActorMethod(NamedTuple):
    """A method that every Ray actor has, such as ``__ray_ready__``. It runs after its caller's earlier calls."""

    handle: MethodHandle
    make_call: Callable[..., PendingCall]

    def options(self, **ray_options: Any) -> Self:
        """Accept the options of Ray that can be ignored."""
        check_options("options()", ray_options, ("name",))
        return self

    def remote(self) -> ray.ObjectRef[Any]:
        """Submit the call, and return a ref for its result."""
        call = self.make_call(is_blocked=False, about=self.handle.concoord_info())
        return start_for_ref(self.handle.concoord_connection(), call, [self.handle])


def ready_method(handle: MethodHandle) -> RayActorMethod:
    """Return ``__ray_ready__``: a lookup, or a call that queues behind the others if the object runs them in order."""
    info = handle.concoord_info()
    if queues_in_order(info.methods) and not info.is_family:
        return RayActorMethod(handle, functools.partial(_queued_ready_call, handle))
    lookup = Lookup("", info.family or info.object_id)
    return RayActorMethod(handle, functools.partial(_ReadyCall, lookup, readonly=True))


def terminate_method(handle: MethodHandle) -> RayActorMethod:
    """Return ``__ray_terminate__``, which deletes the object."""
    info = handle.concoord_info()
    deletion = Delete(info.object_id, site=current_site())
    # A deletion would overtake earlier calls that are parked or run out of order, so it has to wait for them.
    may_overtake = any_has(info.methods, MethodFlag.PARKS | MethodFlag.OUT_OF_ORDER)
    if may_overtake and info.about.module:  # Only a user's class has a ``module``.
        return RayActorMethod(handle, functools.partial(_LastCall, deletion, flags=PARKS))
    return RayActorMethod(handle, functools.partial(_TerminateCall, deletion))


class _ReadyCall(PendingCall):
    """The ``Lookup`` behind ``__ray_ready__``. Its result is replaced by True."""

    @override
    def end(self, outcome: CallOutcome) -> None:
        is_found = isinstance(outcome, Reply) and outcome.outcome is not Outcome.REFUSED
        super().end(local_reply(result=True) if is_found else outcome)


def _queued_ready_call(handle: MethodHandle, **options: Any) -> PendingCall:
    _, make = handle.concoord_caller()
    return PendingCall(make(READY, (), {}), flags=PARKS, **options)


class _TerminateCall(PendingCall):
    """A ``Delete`` that succeeds even if the object is already gone."""

    @override
    def end(self, outcome: CallOutcome) -> None:
        super().end(NO_RESULT if calls.is_refused_as(outcome, NoSuchObject) else outcome)


class _LastCall(_TerminateCall):
    """A ``Delete`` that is sent only after its caller's earlier calls have completed."""

    is_terminate = True
