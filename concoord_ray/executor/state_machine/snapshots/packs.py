"""Batch many small objects of one kind in a snapshot, since the per-object setup would cost more than the values.

A snapshot normally pickles each **group** (usually one object) separately. A **pack** is one entry in the snapshot's
index (the core) for groups that are *alike* and *plain*. Its data are one pickle for each instance. These share a memo,
so a class or the name of an attribute is written once.

- Groups are **alike** if each has one object, and they are equal in all fields except the per-object fields listed
  here. So a new field of ``Group``, ``Record`` or ``ObjectInfo`` is compared automatically. Alike groups share its
  value after loading, so that value must never be mutated.
- ``groups.plain_objects`` says which objects are **plain**, and pickles them.

So no user code runs for a pack, and its data can be read without the objects' class. If an object is to be skipped, or
its class cannot be loaded, the pack is **split**: each group gets separate data, and fails or is upgraded alone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import fields
from operator import attrgetter
from typing import Any, NamedTuple

from msgspec.structs import replace

from concoord_ray.executor.state_machine.tables.groups import RUNNING, Group, Record
from concoord_ray.protocol.chunks import ChunkedBytes
from concoord_ray.protocol.commands import ObjectInfo
from concoord_ray.runtime.pickling.interface.state import Code, Writer, load_plain, split_plain
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

#: The size range of a pack. Fewer alike groups are written individually, and more go into several packs.
_MIN_GROUPS = 8
_MAX_GROUPS = 500

#: The fields in which alike groups may differ. The instance is in the data, and no snapshot has the last caller.
_PER_OBJECT_IN_INFO = "object_id", "name", "key_text"
_PER_OBJECT_IN_RECORD = "info", "group", "created_ns", "instance", "last_caller"
_PER_OBJECT_IN_GROUP = "objects", "deleted"
_SHARED_IN_INFO = [name for name in ObjectInfo.__struct_fields__ if name not in _PER_OBJECT_IN_INFO]
_SHARED_IN_RECORD = [field.name for field in fields(Record) if field.name not in _PER_OBJECT_IN_RECORD]
_SHARED_IN_GROUP = [field.name for field in fields(Group) if field.init and field.name not in _PER_OBJECT_IN_GROUP]
_shared_by = attrgetter(
    *_SHARED_IN_RECORD, *(f"info.{name}" for name in _SHARED_IN_INFO), *(f"group.{name}" for name in _SHARED_IN_GROUP)
)
#: What the core stores for each object of a pack after the first: its id, name, key and creation time.
Member = tuple[int, str | None, str, int]
member_of = attrgetter("info.object_id", "info.name", "info.key_text", "created_ns")


class Pack(NamedTuple):
    """Objects that are alike and plain, and the pickles of their instances."""

    records: list[Record]
    data: ChunkedBytes
    #: The size of each pickle, if the pack has just been written.
    sizes: Sequence[int] = ()

    def load(self) -> bool:
        """Unpickle and install the instances. False means split the pack: its code is not loaded, or would run."""
        first = self.records[0]
        if any(code.cls is None for code in first.group.codes):
            return False
        instances = load_plain(self.records, self.data)
        if instances is None:
            return False
        for record in self.records:
            record.group.install(instances, [], {}, {})  # A plain object has no waiters, caches or tasks.
        return True

    def split(self) -> None:
        """Re-pickle the pack into separate data for each group, in the format of ``group_data``."""
        for record, data in zip(self.records, split_plain(self.records, self.data), strict=True):
            record.group.set_data(data)


def restore_pack(first: Group, members: Iterable[Member], data: ChunkedBytes) -> Pack:
    """Recreate a pack's groups, still unloaded: clone ``first`` for each of ``members``, the pack's other objects.

    Call ``load`` or ``split`` on the result before anything else reads the groups' data.
    """
    (model,) = first.objects.values()
    # Pass the shared fields by position, since keywords would take twice as long. Each ``_`` is a per-object field.
    _, _, *in_group = (getattr(first, field.name) for field in fields(Group) if field.init)
    info, code, _, *in_record = (getattr(model, field.name) for field in fields(Record))
    records = [model]
    for object_id, name, key_text, created_ns in members:
        group = Group({}, {}, *in_group)
        record = Record(replace(info, object_id=object_id, name=name, key_text=key_text), code, group, *in_record)
        group.add(record, created_ns)
        records.append(record)
    return Pack(records, data)


# Writing.


def write_packs(groups: Iterable[Group], writer: Writer) -> Iterator[Pack]:
    """Yield packs of the groups that are alike and plain. Sessions and timers must not refer into any of the groups."""
    for records in _find_alike(groups):
        if len(records) < _MIN_GROUPS:
            continue
        # Whatever fails here fails again when the groups are written individually, and is then reported.
        if written := call_or_empty(writer.write_plain, records, records[0].group.codes):
            yield Pack(*written)


def _find_alike(groups: Iterable[Group]) -> list[list[Record]]:
    """Partition the running single-object groups into lists of alike objects, which are the candidates for packs."""
    found: list[list[Record]] = []
    # Objects of several kinds may be interleaved. Each is compared with the previous object of its kind.
    last: dict[tuple[Code, int], tuple[Any, list[Record]]] = {}
    for group in groups:
        record, *others = group.objects.values()
        if group.state is not RUNNING or others or group.deleted or record.caches or record.tasks is not None:
            continue  # The group is not loaded, is quarantined, links several locks, or is not plain.
        if type(record.instance) is not record.code.cls:  # A family (one object per key) stores a template instead.
            continue
        kind = record.code, record.info.family
        shared = _shared_by(record)
        last_shared, alike = last.get(kind) or (None, [])
        if shared == last_shared and len(alike) < _MAX_GROUPS:
            alike.append(record)
        else:
            found.append([record])
            last[kind] = shared, found[-1]
    return found
