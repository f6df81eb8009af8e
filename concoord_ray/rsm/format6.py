"""Read snapshots of state format 6: one pickle of the whole state, with its code, that names classes by their modules.

It is read as a whole or not at all, and only by the Python that wrote it. The next snapshot has the present format.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from concoord_ray.rsm.classes import changed_by, sent_version
from concoord_ray.rsm.codec import ChunkedReader, Unpickler
from concoord_ray.rsm.command import ObjectInfo
from concoord_ray.rsm.group_data import Writer, fill, loading
from concoord_ray.rsm.groups import Deleted, Group, Host, Record
from concoord_ray.rsm.identity import ClassTable, is_of_library, package_of
from concoord_ray.rsm.library import Code, Parts
from concoord_ray.rsm.objects import ObjectTable

FORMAT = 6
#: The classes that no longer exist in this form.
_FORMER = (("codec", "Types"), ("objects", "ObjectTable"), ("objects", "_Class"), ("objects", "_Object"))


def read(file: ChunkedReader, ensemble: str, host: Host) -> dict[str, Any]:
    """Return the attributes of an executor. Raises whatever unpickling raises."""
    makers = {
        **ClassTable({}).makers(),
        **{(f"concoord_ray.rsm.{module}", name): SimpleNamespace for module, name in _FORMER},
        ("concoord_ray.rsm.snapshot", "_holder"): lambda: host,
    }
    unpickler = Unpickler(file, makers)
    with loading(host, 0):
        state = unpickler.load()
        while (filling := unpickler.load()) is not None:
            fill(*filling)
    state["_ended"].idle = {}
    return {**state, "_objects": _table(state["_objects"], ensemble, host), "quarantine_state": b""}


def _table(old: Any, ensemble: str, host: Host) -> ObjectTable:
    table = ObjectTable(ensemble, host)
    codes = {class_id: _code(class_id, each.cls) for class_id, each in old._classes.items()}
    groups: dict[int, Group] = {}
    records = []
    for object_id, each in old._objects.items():
        group, code = groups.setdefault(each.group or object_id, Group()), codes[each.class_id]
        record = group.members[object_id] = Record(each.info, code, group, each.instance, each.guards)
        records.append(record)
        table.add_code(group, code)
    writer = Writer(table.library, host)
    for group in groups.values():
        _add_contents(table, group, writer)
    table.restore(records, old._next_id, old._waiting)
    return table


def _code(class_id: bytes, cls: type) -> Code:
    """Return the code of a class. The first values of its variables are lost: those count as changed that may be."""
    code = Code.of(class_id, cls)
    parts = Parts(code.classes.values())
    changing = {name for bytecode in parts.bytecode.values() for name in changed_by(bytecode)}
    for name, (_, key) in parts.variables.items():
        if key in changing:
            del code.stored.initial[name]
    return code


def _add_contents(table: ObjectTable, group: Group, writer: Writer) -> None:
    """List the classes that a group stores, and the deleted objects whose primitives it has."""
    reached = writer.reached_from(group, group.members, ())
    for object_id in sorted(reached.owners - group.members.keys() - {0}):
        group.deleted[object_id] = Deleted.of(ObjectInfo(object_id, None, "", {}))
    received = [cls for cls in reached.classes if (version := sent_version(cls)) and type(version.id) is bytes]
    installed = [cls for cls in reached.classes if sent_version(cls) is None and is_of_library(cls.__module__)]
    table.add_classes(group, received, [package_of(cls.__module__) for cls in installed])
