"""Describe the MessagePack encodings of records, without the Python names that no encoding has.

A record is known by its **path**: the subject of a root, and then the tags, positions and keys that lead to it, as in
``command/tag 4/10``. Its description is a list of facts, such as ``2: Bool = ... # is_dry_run``. What follows the ``#``
is a **label**. A label may change or disappear, but must not move to another position or value, since that would be a
swap of two meanings.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Iterable, Iterator
from typing import Any

from msgspec import inspect as types

Records = dict[str, list[str]]


def records_in(roots: dict[str, str]) -> Records:
    """Return the facts of these types, given as "module:Name" by subject, and of the records and enums in them."""
    records: Records = {}
    for subject, name in roots.items():
        _text_of(types.type_info(pkgutil.resolve_name(f"concoord_ray.{name}")), subject, records, {})
    return records


def _text_of(kind: types.Type, path: str, records: Records, outer: dict[type, str]) -> str:
    """Return a type as text, and add its records and enums to ``records``. ``outer`` has those that contain it."""
    if isinstance(kind, types.Metadata):
        return _text_of(kind.type, path, records, outer)
    if isinstance(kind, types.EnumType):
        members = kind.cls.__members__.items()
        records[path] = [f"enum # {kind.cls.__name__}", *(f"{each.value}: member # {name}" for name, each in members)]
        return "Enum"
    if hasattr(kind, "fields"):
        if kind.cls in outer:
            return f"Record at {outer[kind.cls]}"
        tag = getattr(kind, "tag", None)
        path += "" if tag is None else f"/tag {tag}"
        records[path] = list(_facts_of_record(kind, path, records, outer | {kind.cls: path}))
        return "Record" if tag is None else f"Record {tag}"
    if isinstance(kind, types.UnionType):  # The encoding itself tells its members apart.
        inner = [_text_of(each, path, records, outer) for each in kind.types]
    else:
        parts = [getattr(kind, name) for name in ("key_type", "value_type", "item_type") if hasattr(kind, name)]
        parts += getattr(kind, "item_types", ())
        inner = [_text_of(each, f"{path}[{position}]", records, outer) for position, each in enumerate(parts)]
    return type(kind).__name__.removesuffix("Type") + (f"[{', '.join(inner)}]" if inner else "")


def _facts_of_record(kind: Any, path: str, records: Records, outer: dict[type, str]) -> Iterator[str]:
    is_array = getattr(kind, "array_like", isinstance(kind, types.NamedTupleType))
    yield f"{'array' if is_array else 'map'} # {kind.cls.__name__}"
    for position, field in enumerate(kind.fields):
        key = position if is_array else field.encode_name
        text = f"{key}: {_text_of(field.type, f'{path}/{key}', records, outer)}{'' if field.required else ' = ...'}"
        yield text if key == field.name else f"{text} # {field.name}"
    yield f"requires {sum(field.required for field in kind.fields)}"


def pinned(fact: str) -> str:
    """Return a fact without its label."""
    return fact.partition(" # ")[0]


def label_of(fact: str) -> str:
    """Return the Python name of a fact's subject. The label of a map's field is omitted if it equals the key."""
    return fact.partition(" # ")[2] or fact.partition(":")[0]


def absent(facts: Iterable[str], others: list[str]) -> list[str]:
    """Return the facts that ``others`` does not confirm: it lacks them, or has their label in another place."""
    confirmed = set(map(pinned, others))
    labelled = {label_of(each): pinned(each) for each in others if " # " in each}
    return [
        fact
        for fact in facts
        if pinned(fact) not in confirmed or labelled.get(label_of(fact), pinned(fact)) != pinned(fact)
    ]
