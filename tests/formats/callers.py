"""Describe all that callers send, receive and unpickle.

After a release, and before any other change, ``python -m tests.formats.callers`` writes the description to
``callers.json``. The next release is then tested against that file.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import pkgutil
import re
import sys
from pathlib import Path
from typing import Any, get_args

import msgspec
from msgspec import inspect as types

from concoord_ray import objects
from concoord_ray.protocol import tags
from concoord_ray.protocol.commands import Command
from concoord_ray.protocol.net.handshake import PROTOCOL_VERSION
from concoord_ray.runtime.methods import method_flags

GOLDEN = Path(__file__).with_name("callers.json")

#: The records that callers encode or decode, besides commands and what is inside of these.
_ENCODED = (
    "protocol.client_messages:ServiceMessage protocol.commands:CancelResult",
    "protocol.commands:Refusal protocol.commands:ObjectInfo protocol.commands:MethodFlag",
    "protocol.reports:Uses protocol.reports:SessionUses protocol.reports:WaitGraph protocol.reports:ObjectReport",
    "roles.messaging.member_directory:Directory roles.messaging.member_directory:AskDirectory",
    "roles.messaging.member_directory:Moved",
    "roles.messaging.wire:WatchProcess roles.messaging.wire:Post roles.messaging.wire:RefUpdate",
    "roles.messaging.wire:Serving roles.messaging.wire:ShuttingDown",
    "protocol.net.handshake:Hello protocol.net.handshake:Challenge protocol.net.handshake:Proof",
    "protocol.net.handshake:Refused",
    "roles.messaging.member_directory:Boot on_ray.cluster.records.gcs:Run storage.archive.ownership:OwnershipRecord",
)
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
#: The present names of what the golden files call otherwise. Only names that are not encoded may be here: those of
#: records that are never pickled, and, with a colon, the fields of records that are encoded as arrays.
_RENAMED: dict[str, str] = {
    "Kept": "LeaseRenewed",
    "Stretch": "Span",
    "OwnDigests": "LocalDigests",
    "KeptRelease": "DeferredRelease",
    "KeptUntil": "RecoveredUntil",
    "examines:": "checksums:",
    "turn:": "time_slice:",
}


def read_golden(path: Path) -> Any:
    """Return the content of a golden description, with the present names."""
    text = path.read_text(encoding="utf-8")
    return json.loads(re.sub(r"\w+(?::(?= ))?", lambda word: _RENAMED.get(word[0], word[0]), text))


def named(lines: tuple[str, ...]) -> dict[str, Any]:
    return {name: pkgutil.resolve_name(f"concoord_ray.{name}") for line in lines for name in line.split()}


def text_of(kind: Any, records: dict[str, Any]) -> str:
    """Return a type as text, and add the records and enums in it to ``records``."""
    if isinstance(kind, types.Metadata):
        return text_of(kind.type, records)
    if not hasattr(kind, "cls"):
        parts = [getattr(kind, name) for name in ("key_type", "value_type", "item_type") if hasattr(kind, name)]
        parts += [*getattr(kind, "types", ()), *getattr(kind, "item_types", ())]
        inner = ", ".join(text_of(each, records) for each in parts)
        return type(kind).__name__.removesuffix("Type") + (f"[{inner}]" if inner else "")
    name: str = kind.cls.__name__
    if name not in records:
        lines = records[name] = []
        if isinstance(kind, types.EnumType):
            lines += [f"{each.name} = {each.value}" for each in kind.cls.__members__.values()]
        else:
            is_array = getattr(kind, "array_like", isinstance(kind, types.NamedTupleType))
            lines.append(f"{'array' if is_array else 'map'}, tag {getattr(kind, 'tag', None)}")
            lines += [f"{each.encode_name}: {text_of(each.type, records)}{_default(each)}" for each in kind.fields]
    return name


def _default(field: types.Field) -> str:
    return "" if field.required else " = ..."


def _shape_of(code: Any) -> list[str]:
    """Return the version of a class's tag, and its fields. For other code, return its required parameters."""
    tagged = tags.reduce_tagged(code)
    fields: Any = getattr(code, "__struct_fields__", None) or getattr(code, "_fields", ())
    if dataclasses.is_dataclass(code):
        fields = [each.name for each in dataclasses.fields(code)]
    elif inspect.isfunction(code):
        fields = [name for name, each in inspect.signature(code).parameters.items() if each.default is each.empty]
    return [*([] if tagged is None else [f"version {tagged[1][1]}"]), *fields]


def _parameters(cls: type, method: str) -> list[str]:
    found = getattr(cls, method)
    return list(inspect.signature(found).parameters)[1:] if inspect.isfunction(found) else []


def description() -> dict[str, Any]:
    """Return the description of this package."""
    records: dict[str, Any] = {}
    text_of(types.type_info(Command), records)
    sent = sorted(records)
    for each in named(_ENCODED).values():
        text_of(types.type_info(each), records)
    shipped = {name: getattr(objects, name) for name in objects.__all__}
    return {
        "protocol": PROTOCOL_VERSION,
        "commands": sorted(each.__name__ for each in get_args(Command)),
        "in commands": sent,
        "records": records,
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
