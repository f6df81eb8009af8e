"""Tell a caller which versions of its code an object has and had, so that it can compare them with its own."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from typing import Any

from concoord_ray.executor.state_machine.core.replies import Answer
from concoord_ray.executor.state_machine.state import ReplicatedState
from concoord_ray.executor.state_machine.tables.answers import no_such_id
from concoord_ray.executor.state_machine.tables.groups import Record
from concoord_ray.executor.state_machine.tables.object_table import ObjectTable
from concoord_ray.protocol.commands import OTHER_LIMIT, ListVersions, encode_message, named
from concoord_ray.protocol.deployments import ID_BYTES, OWN_CLASS, HeldClass, ObjectVersions
from concoord_ray.protocol.executor_results import TimedNotice
from concoord_ray.runtime.packages.installed import package_of
from concoord_ray.runtime.pickling.interface.state import Code, opaque_classes_in
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

#: The status shows the releases of this many objects.
_MAX_RELEASES = 20
#: The name and id of a class, and a function that pickles it.
_StoredClass = tuple[str, bytes, Any]


def list_versions(state: ReplicatedState, command: ListVersions) -> bytes | Answer:
    """Reply with the encoded ``ObjectVersions`` of an object, or of a family."""
    record = state.objects.record(command.object_id)
    if record is None:
        return no_such_id(command.object_id)
    # For each part, a function for each version that returns its pickle.
    held: dict[str, dict[bytes, Any]] = {OWN_CLASS: {record.info.about.class_id: record.code.pickle_class}}
    stored = _stored_classes(state, record, is_quick=command.is_quick) if command.with_stored else ()
    for name, class_id, pickled in stored:
        held.setdefault(name, {}).setdefault(class_id[:ID_BYTES], pickled)
    classes = {
        name: [
            HeldClass(class_id, (call_or_empty(pickled) or b"") if name in command.pickles else b"")
            for class_id, pickled in versions.items()
        ]
        for name, versions in held.items()
    }
    imported = record.code.imported_hash()
    return encode_message(
        ObjectVersions(
            current=record.current_fingerprints(),
            past=record.past_fingerprints(),
            classes=classes,
            variables=record.code.stored.initial_whole if command.with_stored else {},
            release=record.history.release,
            limits=(record.max_concurrency, *map(int, record.settings_history.values_of(OTHER_LIMIT))),
            imported_packages={package_of(record.code.stored.full_name): imported} if imported else {},
        )
    )


def release_notices(objects: ObjectTable) -> list[TimedNotice]:
    """Return a status notice with the releases that upgrades have given the oldest objects, if any."""
    records = [objects[object_id] for object_id in heapq.nsmallest(_MAX_RELEASES, objects.released)]
    texts = [f"{named(each.info)} has release {each.history.release_of(each.info.version)}" for each in records]
    if n_more := len(objects.released) - len(records):
        texts.append(f"'concoord inspect' shows those of {n_more:,} more objects")
    return [TimedNotice(f"{'; '.join(texts)}.")] if texts else []


def _stored_classes(state: ReplicatedState, record: Record, *, is_quick: bool) -> Iterator[_StoredClass]:
    """Yield the classes that an object, or any key of a family, was given in values."""
    for member in [record] if is_quick else state.keyed_objects.with_members(record.info.object_id):
        seen = {member.code.stored.full_name, *member.code.names}
        yield from _classes_in(member.group.codes, seen)
        if not is_quick:
            yield from _opaque_classes(member, seen)
    if record.info.is_family:
        of_keys = (code for code in state.objects.library.codes.values() if record.info.object_id in code.families)
        # The index may list versions that no key has any more, so the family's own versions take precedence.
        yield from _classes_in(of_keys, {name for code in record.group.codes for name in code.names})


def _classes_in(codes: Iterable[Code], seen: set[str]) -> Iterator[_StoredClass]:
    """Yield the classes whose names are not in ``seen``, and add those names.

    Of several versions of a class, only the first is listed, since arriving values are converted to it.
    """
    for code in codes:
        yield from code.list_classes(seen)
        seen.update((code.stored.full_name, *code.names))


def _opaque_classes(record: Record, seen: set[str]) -> Iterator[_StoredClass]:
    """Search a container's values, which it keeps as bytes. Recording their classes would slow down its calls."""
    if record.info.about.stores and record.is_usable:
        for opaque in opaque_classes_in(record.instance, record.info.object_id):
            if opaque.version.full_name and opaque.version.full_name not in seen:
                yield opaque.version.full_name, opaque.version.id, opaque.pickled
