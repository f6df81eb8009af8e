"""Give a proxy's caller the changes that a method has made to its arguments: *call by copy-restore*.

Both sides list the **nodes** of the arguments before the call. A node is a container, an ordinary instance, or a
**leaf**: any other mutable value, such as an array. Its **parts** are its items or attributes, each under a **step**, a
position or a name. A node's parent and step lead to the same node on both sides.

If the method has changed a node, the replica sends all nodes with the result, in one pickle. The caller then gives each
changed node the new parts, in place, and uses its own node wherever a part is the copy of one. So the caller's other
references into the arguments stay valid, as after a local call.

A suspended async method keeps its nodes in snapshots, so they are plain tuples.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator, MutableMapping, MutableSequence, MutableSet
from itertools import chain
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.runtime.class_members import user_defined_hash
from concoord_ray.runtime.pickling.cloudpickle_private import slot_names
from concoord_ray.runtime.pickling.digests.array_and_table_parts import READERS, reader_of
from concoord_ray.runtime.pickling.value_changes import contents_hash, is_shared
from concoord_ray.runtime.pickling.value_parts import is_iterator
from concoord_ray.runtime.safe_repr import identity

_MAPPINGS = frozenset({dict, OrderedDict, defaultdict, Counter})
_SEQUENCES = frozenset({list, deque, tuple})
_MISSING = object()

Step = int | str
#: A container's items, with a mapping's keys and values in turn; an instance's attributes; or a leaf's hash.
Parts = list[Any] | dict[str, Any] | bytes | None
#: The index of a node's parent, its step there, its value, and its parts before the call. The root is its own parent.
Node = tuple[int, Step, Any, Parts]


class ChangedArguments(NamedTuple):
    """The reply to a call that has changed its arguments. Callers of other releases unpickle it by this name."""

    result: Any
    #: The parent, step and value of each node.
    nodes: list[tuple[int, Step, Any]]
    #: The index of each changed node. For an instance, it has the names of the changed attributes.
    changed: dict[int, list[str]]


def nodes_of(args: tuple[Any, ...], kwargs: dict[str, Any], *, hashes_leaves: bool = True) -> list[Node]:
    """List the nodes of a call's arguments, each after its parent. Empty if no argument can change.

    Only the replica, which compares leaves, needs ``hashes_leaves``.
    """
    root = [*args, *kwargs.values()]
    nodes: list[Node] = [(0, 0, None, root)]
    seen = set()
    for index, (_, _, value, parts) in enumerate(nodes):  # The loop appends to it.
        if type(value) is set:  # Its members have no step, since their order differs between processes.
            continue
        for step, part in _mutable_among(parts):
            if identity(part) not in seen:
                seen.add(identity(part))
                nodes.append((index, step, part, _parts_of(part, hashes_leaves=hashes_leaves)))
    return nodes if any(type(value) is not tuple for _, _, value, _ in nodes[1:]) else []


def with_changes(result: Any, nodes: list[Node]) -> Any:
    """Return a method's result, in a ``ChangedArguments`` if the method has changed any of ``nodes``."""
    changed: dict[int, list[str]] = {}
    for index, (_, _, value, before) in enumerate(nodes[1:], 1):
        now = _parts_of(value)
        if isinstance(before, dict) and isinstance(now, dict):
            names = before | now
            if differing := [n for n in names if not _is_same(before.get(n, _MISSING), now.get(n, _MISSING))]:
                changed[index] = differing
        elif isinstance(before, list) and isinstance(now, list):
            if len(before) != len(now) or not all(map(_is_same, before, now)):
                changed[index] = []
        elif before != now:
            changed[index] = []
    return ChangedArguments(result, [node[:3] for node in nodes], changed) if changed else result


async def awaited_with_changes(coroutine: Any, nodes: list[Node]) -> Any:
    """Return ``with_changes`` of an async method. Snapshots refer to this function by its name."""
    return with_changes(await coroutine, nodes)


def deliver_changes(reply: Any, nodes: list[Node], method: str) -> Any:
    """Apply the changes in a reply to the caller's ``nodes``, and return the method's result.

    Raises TypeError, after applying all others, if a change cannot be applied.
    """
    if type(reply) is not ChangedArguments:
        return reply
    originals = _originals_of(reply, nodes)
    # A node that the caller lacks was made by unpickling. No change to it is missed, but it may become a new part.
    known = {identity(copy): copy if own is _MISSING else own for (_, _, copy), own in zip(reply.nodes, originals)}  # noqa: B905
    failed = []
    for index, names in reply.changed.items():
        _, _, copy = reply.nodes[index]
        if originals[index] is not _MISSING and not _assign(originals[index], copy, names, known):
            failed.append(type(copy).__name__)
    if failed:
        raise TypeError(
            f"{method} was executed, and has changed a {failed[0]} in its arguments. A proxy cannot make that change "
            f"to your own {failed[0]}. In a subclass, add a method that returns the changed value."
        )
    return _restored(reply.result, known)


def _originals_of(reply: ChangedArguments, nodes: list[Node]) -> list[Any]:
    """Return the caller's value for each of the replica's nodes, or ``_MISSING``."""
    parts_by_identity = {identity(value): parts for _, _, value, parts in nodes}
    originals: list[Any] = [None]  # The root's value.
    for parent, step, copy in reply.nodes[1:]:
        parts: Any = parts_by_identity.get(identity(originals[parent]))
        try:
            original = parts[step]
        except (LookupError, TypeError):  # Unpickling has given the parent other parts.
            original = _MISSING
        originals.append(original if type(original).__name__ == type(copy).__name__ else _MISSING)
    return originals


def _restored(value: Any, known: dict[int, Any]) -> Any:
    """Return a value of the reply, with the caller's nodes in place of their copies. ``known`` has them by identity."""
    if not _is_mutable(value):
        return value
    if identity(value) not in known:
        if type(value) is tuple:
            return tuple(_restored(item, known) for item in value)
        known[identity(value)] = value  # A value that the method has made, which may contain nodes.
        if type(value) in _MAPPINGS or type(value) in _SEQUENCES:
            _assign(value, value, [], known)
        elif _is_instance(value):
            _assign(value, value, list(_attributes_of(value)), known)
    return known[identity(value)]


def _assign(target: Any, source: Any, names: list[str], known: dict[int, Any]) -> bool:
    """Give ``target`` the items of ``source``, or its attributes ``names``. Return whether that is possible."""
    if type(source) in _MAPPINGS:
        items = [(_restored(key, known), _restored(item, known)) for key, item in source.items()]
        target.clear()
        for key, item in items:
            target[key] = item
    elif type(source) in (list, deque, set):
        items = [_restored(item, known) for item in source]
        target.clear()
        (target.update if type(source) is set else target.extend)(items)
    elif _is_instance(source):
        attributes = _attributes_of(source)
        for name in names:
            _set_attribute(target, name, _restored(attributes[name], known) if name in attributes else _MISSING)
    else:
        return _assign_leaf(target, source)
    return True


def _set_attribute(instance: Any, name: str, value: Any) -> None:
    """Set an attribute, or delete it for ``_MISSING``, without running the code that the method has already run."""
    if name in slot_names(type(instance)):
        if value is _MISSING:
            object.__delattr__(instance, name)
        else:
            object.__setattr__(instance, name, value)
    elif value is _MISSING:
        vars(instance).pop(name, None)
    else:
        vars(instance)[name] = value


def _assign_leaf(target: Any, source: Any) -> bool:
    """Give a leaf the contents of its changed copy, through the protocols that it has. Return whether that worked."""
    try:
        if hasattr(target, "__dlpack__"):  # An array or a tensor.
            target[...] = source
        elif hasattr(target, "bit_generator"):  # NumPy's random generator.
            target.bit_generator.state = source.bit_generator.state
        elif hasattr(target, "__setstate__"):
            target.__setstate__(source.__reduce_ex__(4)[2])
        elif isinstance(target, MutableSequence):
            target[:] = source
        elif isinstance(target, (MutableMapping, MutableSet)):
            target.clear()
            target.update(source)  # type: ignore[union-attr]
    except (AttributeError, LookupError, RuntimeError, TypeError, ValueError):
        return False
    return contents_hash(target) == contents_hash(source)


def _parts_of(value: Any, *, hashes_leaves: bool = True) -> Parts:
    kind = type(value)
    if kind in _MAPPINGS:
        return list(chain.from_iterable(value.items()))
    if kind in _SEQUENCES or kind is set:
        return list(value)
    if _is_instance(value):
        return _attributes_of(value)
    return contents_hash(value) if hashes_leaves else None


def _mutable_among(parts: Parts) -> Iterator[tuple[Step, Any]]:
    if isinstance(parts, dict):
        yield from ((name, part) for name, part in parts.items() if _is_mutable(part))
    elif isinstance(parts, list) and not PLAIN_TYPES.issuperset(map(type, parts)):
        yield from ((position, part) for position, part in enumerate(parts) if _is_mutable(part))


def _is_mutable(value: Any) -> bool:
    """Return whether a value is a node. Code, iterators and handles are not, nor is a leaf that hashes by its value."""
    kind: Any = type(value)
    if kind in _MAPPINGS or kind in _SEQUENCES:
        return True
    if kind in PLAIN_TYPES or kind is object or issubclass(kind, (type, FunctionType, MethodType, ModuleType)):
        return False
    is_proxy = value.__class__ is not kind
    if is_proxy or is_shared(value) or is_iterator(kind):
        return False
    return user_defined_hash(kind) in (None, object.__hash__) or hasattr(kind, "__dlpack__") or _is_instance(value)


def _is_instance(value: Any) -> bool:
    """Return whether all of a value is in its attributes."""
    kind: Any = type(value)
    if kind is SimpleNamespace:
        return True
    if kind.__reduce__ is not object.__reduce__ or kind.__reduce_ex__ is not object.__reduce_ex__:
        return False
    if any(type(vars(base).get("__new__")) is BuiltinFunctionType for base in kind.__mro__[:-1]):  # It has state in C.
        return False
    has_attributes = kind.__dictoffset__ or slot_names(kind)
    return bool(has_attributes) and reader_of(kind, READERS) is None  # A table's attributes are its library's own.


def _attributes_of(instance: Any) -> dict[str, Any]:
    attributes = dict(vars(instance)) if type(instance).__dictoffset__ else {}
    for name in slot_names(type(instance)):
        try:
            attributes[name] = object.__getattribute__(instance, name)
        except AttributeError:  # The slot is empty.
            continue
    return attributes


def _is_same(before: Any, now: Any) -> bool:
    """Return whether a part is unchanged. Plain values are compared, since a snapshot does not keep their identity."""
    if before is now:
        return True
    if type(before) not in PLAIN_TYPES or type(before) is not type(now):
        return False
    return bool(before == now or (before != before and now != now))  # noqa: PLR0124  # A NaN.
