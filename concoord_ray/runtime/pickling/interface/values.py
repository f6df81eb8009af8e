"""The arguments, results and exceptions of calls, as bytes for a process whose code may differ.

A value is pickled with the code of the user's classes in it, and with an id for each handle. The reader chooses its own
version of each class, and passes a function ``resolve``, which makes its kind of handle. Plain values (numbers,
strings, bytes, None) are sent as MessagePack, so a call that has only those never imports this module.

**To write** a value, use the function for its reader. Each raises whatever pickling raises.

- ``encode`` is for arguments, and for any other value. It lists the handles and refs that it has found.
- ``encode_result`` is for a method's result. Opaque values stay closed, and the called object becomes its handle.
- ``encode_for_task`` is for the arguments of a method's call of Ray, whose refs may not have values yet.
- ``encode_exception`` never fails on user code: it leaves out what cannot be pickled, and adds the traceback's text.

**To read** a value, choose whose classes it gets.

- ``decode_result`` and ``decode_exception`` give it the caller's classes, so that ``isinstance`` and ``except`` work.
  The exception's chain of causes ends with a ``RemoteTraceback``. ``as_cause`` makes it fit into Ray's error.
- A ``GroupTable`` gives it the classes of a replicated object, and collects those that are new to the object. Pass its
  ``load`` to ``load_exception`` to read an exception. It raises ``MissingCode`` if this replica lacks a module. Other
  replicas may have that module, so this error must not become a reply.
- ``CalleeTypes`` gives it the classes of the Ray task or actor that will receive it.
- ``why_unreadable`` explains to a user why one of these has raised.

**Opaque values** let a container store what a replica need not, or cannot, unpickle.

- An ``OpaqueValue`` is a value that is still pickled. ``make_opaque`` makes one, unless the value is cheaper as it is.
- ``make_arguments_opaque`` does so for the parameters that a method only stores, and ``make_values_opaque`` for those
  that were passed as ``ObjectRef``s.
- ``opened`` returns the value itself. ``for_reader`` opens it only if user code will see it.

**Changes in place** are found by value, so that all replicas agree about them.

- ``builtin_pickle`` is a fast way to copy a value that has only builtin types. It returns None for any other value.
- ``has_changed`` compares a value with an earlier copy.
- ``ArgumentsBefore`` records the arguments of a proxy's call. On the replica it adds the method's changes to the
  result, and in the caller it applies them.

**Stand-ins** replace what cannot exist on a replica, which is not connected to Ray. A caller reads back the originals.

- ``RemoteTask`` and ``RemoteClass`` stand for a function and a class with ``@ray.remote``.
- ``RAY_STAND_INS`` has the replacements for ``ray.cancel`` and ``ray.kill``.
- ``ActorHandle`` stands for an actor's handle, and ``dead_actor`` returns one whose calls fail. ``is_actor_handle``
  recognizes Ray's class and all of ours.
- ``OwnedHandle`` is the handle of an actor that a method has created. It is sent as a call of ``awaited_actor``, which
  gives the caller an ``AwaitedActor``: a handle whose first use waits until the actor exists.
- ``task_error`` makes the error of a failed task, alike on all replicas. ``unwrapped`` returns what that task raised.
- ``proxy_of`` is the function by which a ``concoord.proxy`` is pickled.
"""

from concoord_ray.runtime.pickling.changed_arguments import ArgumentsBefore
from concoord_ray.runtime.pickling.ray_types.actor_handles import (
    ActorHandle,
    AwaitedActor,
    OwnedHandle,
    awaited_actor,
    dead_actor,
    is_actor_handle,
)
from concoord_ray.runtime.pickling.ray_types.ray_tasks import RAY_STAND_INS, RemoteClass, RemoteTask
from concoord_ray.runtime.pickling.ray_types.task_errors import task_error, unwrapped
from concoord_ray.runtime.pickling.references import proxy_of
from concoord_ray.runtime.pickling.value_changes import has_changed
from concoord_ray.runtime.pickling.values.caller_classes import CalleeTypes
from concoord_ray.runtime.pickling.values.exceptions import (
    RemoteTraceback,
    as_cause,
    decode_exception,
    encode_exception,
    load_exception,
)
from concoord_ray.runtime.pickling.values.opaque_values import (
    GroupTable,
    OpaqueValue,
    decode_result,
    encode_result,
    for_reader,
    make_arguments_opaque,
    make_opaque,
    make_values_opaque,
    opened,
)
from concoord_ray.runtime.pickling.values.task_arguments import encode_for_task
from concoord_ray.runtime.pickling.values.unpickling import why_unreadable
from concoord_ray.runtime.pickling.values.values import MissingCode, builtin_pickle, encode

__all__ = [
    "RAY_STAND_INS",
    "ActorHandle",
    "ArgumentsBefore",
    "AwaitedActor",
    "CalleeTypes",
    "GroupTable",
    "MissingCode",
    "OpaqueValue",
    "OwnedHandle",
    "RemoteClass",
    "RemoteTask",
    "RemoteTraceback",
    "as_cause",
    "awaited_actor",
    "builtin_pickle",
    "dead_actor",
    "decode_exception",
    "decode_result",
    "encode",
    "encode_exception",
    "encode_for_task",
    "encode_result",
    "for_reader",
    "has_changed",
    "is_actor_handle",
    "load_exception",
    "make_arguments_opaque",
    "make_opaque",
    "make_values_opaque",
    "opened",
    "proxy_of",
    "task_error",
    "unwrapped",
    "why_unreadable",
]
