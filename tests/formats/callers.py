"""Describe all that callers send, receive and unpickle.

After a release, and before any other change, ``python -m tests.formats.callers`` writes the description to
``callers.json``. The next release is then tested against that file. ``records`` explains its paths and labels.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import pkgutil
import sys
from pathlib import Path
from typing import Any

import msgspec

from concoord_ray import objects
from concoord_ray.protocol import tags
from concoord_ray.protocol.net.handshake import PROTOCOL_VERSION
from concoord_ray.runtime.methods import method_flags
from tests.formats.records import records_in

GOLDEN = Path(__file__).with_name("callers.json")

#: The records that callers encode or decode, besides what is inside of these.
_ENCODED = {
    "command": "protocol.commands:Command",
    "service message": "protocol.client_messages:ServiceMessage",
    "result of a cancellation": "protocol.commands:CancelResult",
    "refusal": "protocol.commands:Refusal",
    "object": "protocol.commands:ObjectInfo",
    "method flag": "protocol.commands:MethodFlag",
    "lock table": "protocol.reports:Uses",
    "lock table of a session": "protocol.reports:SessionUses",
    "wait graph": "protocol.reports:WaitGraph",
    "object report": "protocol.reports:ObjectReport",
    "directory": "roles.messaging.member_directory:Directory",
    "directory request": "roles.messaging.member_directory:AskDirectory",
    "new addresses": "roles.messaging.member_directory:Moved",
    "boot": "roles.messaging.member_directory:Boot",
    "process to watch": "roles.messaging.wire:WatchProcess",
    "post": "roles.messaging.wire:Post",
    "ref update": "roles.messaging.wire:RefUpdate",
    "greeting": "roles.messaging.wire:Serving",
    "shutdown notice": "roles.messaging.wire:ShuttingDown",
    "hello": "protocol.net.handshake:Hello",
    "challenge": "protocol.net.handshake:Challenge",
    "proof": "protocol.net.handshake:Proof",
    "refused handshake": "protocol.net.handshake:Refused",
    "run": "on_ray.cluster.records.gcs:Run",
    "ownership": "storage.archive.ownership:OwnershipRecord",
}
#: The classes and functions that pickles between two processes name by their module: those of handles, of the values
#: of ObjectRefs, and of the arguments and results of our actors.
_PICKLED = (
    "on_ray.caller.handle:Handle on_ray.caller.handle:received api.ensembles.ensemble:Ensemble",
    "client.calls:_decoded client.calls:EncodedError roles.messaging.wire:Result protocol.tags:tagged",
    "protocol.commands:Outcome protocol.commands:ObjectInfo protocol.commands:About protocol.commands:Help",
    "protocol.commands:Parameter protocol.commands:Shape protocol.commands:StoredParameter",
    "protocol.commands:WaitParameters protocol.commands:BlockCalls protocol.commands:WaitLoop",
    "protocol.commands:WatchLoop protocol.reports:Holder protocol.reports:Waiting protocol.reports:Inspection",
    "protocol.deliveries:Delivery protocol.changes:Change logs:LogPosition logs:LogExcerpt",
    "on_ray.cluster.actors:gateway_on on_ray.cluster.reconciler:create_reconciler",
    "on_ray.ray_private.worker:StoredValue",
    "on_ray.ray_private.worker:ReadyRef api.shipped:MultiLock cli.classic.proxy:_connected",
    "protocol.deliveries:QueueStats",
    "runtime.pickling.values.values:_class_of runtime.pickling.values.values:_handle_of",
    "runtime.pickling.values.values:_sentinel runtime.pickling.values.values:rebuild_error",
    "runtime.pickling.values.opaque_values:_arriving runtime.pickling.values.opaque_values:_payload",
    "runtime.pickling.values.opaque_values:_itself",
)
#: ``ray.get_actor`` unpickles an actor's class, which names all its methods. If the process that asks lacks one of
#: them, none of its calls can have arguments.
_ACTORS = (
    "on_ray.cluster.actors:RoleActor on_ray.cluster.actors:ReplicaActor on_ray.cluster.actors:GatewayActor",
    "on_ray.cluster.reconciler:ReconcilerActor on_ray.handover.controller:ControllerActor",
)


def named(lines: tuple[str, ...]) -> dict[str, Any]:
    return {name: pkgutil.resolve_name(f"concoord_ray.{name}") for line in lines for name in line.split()}


def _shape_of(code: Any) -> list[str]:
    """Return the version of a class's tag, and its fields. For other code, return its required parameters.

    A pickle has only the positions of these, except for the fields of a dataclass without slots.
    """
    tagged = tags.reduce_tagged(code)
    fields: Any = getattr(code, "__struct_fields__", None) or getattr(code, "_fields", ())
    if dataclasses.is_dataclass(code):
        fields = [each.name for each in dataclasses.fields(code)]
    elif inspect.isfunction(code):
        fields = [name for name, each in inspect.signature(code).parameters.items() if each.default is each.empty]
    if not dataclasses.is_dataclass(code) or "__slots__" in vars(code):
        fields = [f"{position} # {name}" for position, name in enumerate(fields)]
    return [*([] if tagged is None else [f"version {tagged[1][1]}"]), *fields]


def _parameters(cls: type, method: str) -> list[str]:
    found = getattr(cls, method)
    return list(inspect.signature(found).parameters)[1:] if inspect.isfunction(found) else []


def description() -> dict[str, Any]:
    """Return the description of this package."""
    shipped = {name: getattr(objects, name) for name in objects.__all__}
    return {
        "protocol": PROTOCOL_VERSION,
        "records": records_in(_ENCODED),
        "pickled": {name: _shape_of(code) for name, code in (named(_PICKLED) | shipped).items()},
        "actors": {
            name: [method for method, _ in inspect.getmembers(cls, inspect.isfunction)]
            for name, cls in named(_ACTORS).items()
        },
        "shipped": {
            f"{cls.__name__}.{method}": _parameters(cls, method)
            for cls in shipped.values()
            for method in (*method_flags(cls), "__init__")
        },
    }


if __name__ == "__main__":
    text = msgspec.json.format(json.dumps(description(), sort_keys=True), indent=1)
    Path(sys.argv[1] if sys.argv[1:] else GOLDEN).write_text(text + "\n", encoding="utf-8")
