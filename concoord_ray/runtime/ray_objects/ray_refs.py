"""``ObjectRef``s nested in values.

The executor is not connected to Ray. So a ref is sent as a ``SentRef``, which describes where its value is. A
``SentRef`` becomes an ``outgoing.refs.Ref`` on a replica, and an ``ObjectRef`` again in a caller.
``caller.stored_refs`` keeps the value alive in transit.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, NamedTuple

from typing_extensions import override

from concoord_ray.protocol.outgoing import RefResult, SentRef
from concoord_ray.protocol.tags import stored, tagged
from concoord_ray.runtime.context import AlwaysPicklable
from concoord_ray.runtime.references import Reference

_OBJECT_REFS = frozenset(
    {
        "ObjectRef",
        "ClientObjectRef",
        "AnsweredRef",
        "AwaitedRef",
        "ForwardedRef",
        "GrantRef",
        "ItemRef",
        "PendingRef",
        "ReadyRef",
        "LocalRef",
        "LocalAwaitedRef",
        "LocalTaskRef",
    }
)


class RefFunctions(NamedTuple):
    """The functions of ``caller.stored_refs``, which this module must not import."""

    #: Turns an ``ObjectRef`` into a ``SentRef``, and back.
    describe: Callable[[Any], SentRef]
    rebuild: Callable[[SentRef], Any]
    #: Makes the named ensemble keep the values of the given refs alive. The dict maps keys to refs.
    deposit: Callable[[str, dict[str, Any]], None]


#: Injected by ``caller.handle``. None in a process that is not connected to Ray.
of_ray: RefFunctions | None = None
#: The ``SentRef.result_id`` of the refs that this process received most recently, by Ray's id. This id makes a ref that
#: returns to the ensemble compare equal to the ref that the ensemble sent.
_result_ids: OrderedDict[bytes, str] = OrderedDict()
_MAX_RESULT_IDS = 100_000


class ReplicatedRef(AlwaysPicklable):
    """The base of ``outgoing.refs.Ref``, by which the picklers recognize that class."""

    __slots__ = ()

    def reduce_to_store(self) -> tuple[Any, ...]:
        """Return how to pickle the ref as a part of the state."""
        raise NotImplementedError

    def to_send(self) -> SentRef:
        """Return the ref in the form that is sent to another process."""
        raise NotImplementedError


class PassedRef(Reference):
    """An ``ObjectRef`` that a pickler found in a caller. It is listed with the handles that the value refers to."""

    def __init__(self, key: str, ref: Any) -> None:
        self.key = key
        self.ref = ref

    @override
    def concoord_reference(self) -> tuple[str, int]:
        return "", 0


def is_ref_of_ray(kind: type) -> bool:
    """Return whether a class is an ``ObjectRef`` type. The check is by name, since an executor may lack Ray."""
    return kind.__name__ in _OBJECT_REFS and kind.__module__.partition(".")[0] in ("ray", "concoord_ray")


def reduce_ref(ref: Any, referred: list[Reference] | None) -> Any:
    """Return how to pickle an ``ObjectRef``, and add it to ``referred``. Raises TypeError without that list."""
    if referred is None or of_ray is None:
        raise TypeError(
            "An ObjectRef cannot be replicated as a part of code, since nothing would keep its value. Pass it to a "
            "method, inside of a list, or ray.get it first."
        )
    sent = of_ray.describe(ref)
    referred.append(PassedRef(sent.key, ref))
    return arriving_ref, (sent.key, sent.result, _result_ids.get(ref.binary(), ""))


def refs_among(referred: list[Reference]) -> dict[str, Any]:
    """Return the ``ObjectRef``s that a pickler found, by key."""
    return {passed.key: passed.ref for passed in referred if type(passed) is PassedRef}


def deposit_refs(referred: list[Reference], ensemble_name: str) -> None:
    """Make an ensemble keep alive the values of the refs that a call is about to send to it."""
    if of_ray is not None and (refs := refs_among(referred)):
        of_ray.deposit(ensemble_name, refs)


@stored("arriving_ref")
def arriving_ref(key: str, result: RefResult | None, result_id: str) -> Any:
    """Return the ``Ref`` for a ref that arrives on a replica. A caller uses ``ref_for_caller`` instead."""
    return tagged("Ref", 1).arrived(key, result, result_id)


def ref_for_caller(key: str, result: RefResult | None, result_id: str) -> Any:
    """Return an ``ObjectRef``. Raises TypeError in a process without Ray."""
    if of_ray is None:
        raise TypeError("it has an ObjectRef, which only a process of the Ray cluster can read")
    ref = of_ray.rebuild(SentRef(key, result, result_id))
    if result_id:
        _result_ids[ref.binary()] = result_id
        if len(_result_ids) > _MAX_RESULT_IDS:
            _result_ids.popitem(last=False)
    return ref
