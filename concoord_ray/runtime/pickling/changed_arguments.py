"""Give a proxy's caller the changes that a method has made to its arguments: *call by copy-restore*.

Both sides list the **nodes** of the arguments before the call. A node is a container, an ordinary instance, or a
**leaf**: any other mutable value, such as an array. Its **parts** are its items or attributes, each under a **step**, a
position or a name. A node's parent and step lead to the same node on both sides.

If the method has changed a node, the replica sends all nodes with the result, in one pickle. The caller then gives each
changed node the new parts, in place, and uses its own node wherever a part is the copy of one. So the caller's other
references into the arguments stay valid, as after a local call. If the caller has meanwhile changed that node too, as
another task may, the two changes are merged, or the call raises.

A suspended async method keeps its nodes in snapshots, so they are plain tuples.
"""

from __future__ import annotations

import io
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator, MutableMapping, MutableSequence, MutableSet
from itertools import chain
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from concoord_ray.protocol.commands import PLAIN_TYPES
from concoord_ray.runtime.class_members import user_defined_hash
from concoord_ray.runtime.pickling.cloudpickle_private import slot_names
from concoord_ray.runtime.pickling.digests.array_and_table_parts import READERS, reader_of
from concoord_ray.runtime.pickling.value_changes import contents_hash, has_changed, is_shared
from concoord_ray.runtime.pickling.value_parts import is_iterator
from concoord_ray.runtime.pickling.values.values import builtin_pickle, builtin_pickle_and_memo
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
    #: By the index of each changed node: a container's parts before the call, or an instance's changed attributes.
    changed: dict[int, list[Any]]


class ArgumentsBefore:
    """A call's arguments as they are before the method runs.

    Most methods change nothing, and listing nodes is slow. So arguments of builtin types are only pickled, and their
    nodes are listed from that pickle if they are needed.
    """

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any], *, hashes_leaves: bool = True) -> None:
        """Only the replica, which compares leaves, needs ``hashes_leaves``."""
        self._root = [None if type(value) in PLAIN_TYPES else value for value in (*args, *kwargs.values())]
        has_values = any(value is not None for value in self._root)
        self._data: bytes | None
        self._memo: Any
        self._data, self._memo = builtin_pickle_and_memo(self._root) if has_values else (None, None)
        self._nodes = _nodes_of(self._root, hashes_leaves=hashes_leaves) if has_values and self._data is None else []

    @property
    def can_change(self) -> bool:
        """Whether a method may be able to change an argument."""
        return self._data is not None or bool(self._nodes)

    def nodes(self) -> list[Node]:
        """Return the nodes, with the parts that they had."""
        if self._data is None:
            return self._nodes
        unpickler = pickle.Unpickler(io.BytesIO(self._data))
        root = unpickler.load()
        copies = unpickler.memo.copy()
        originals = {identity(copies[index]): value for index, value in self._memo.copy().values()}

        def own(value: Any) -> Any:
            return originals.get(identity(value), value)

        return [
            (parent, step, own(value), list(map(own, parts)) if isinstance(parts, list) else parts)
            for parent, step, value, parts in _nodes_of(root, hashes_leaves=True)
        ]

    def with_changes(self, result: Any) -> Any:
        """Return a method's result, in a ``ChangedArguments`` if the method has changed an argument."""
        if self._data is not None:
            if builtin_pickle(self._root) == self._data:
                return result
            # Replicas must agree, but the pickles of equal values may differ. To ``has_changed``, 1.0 is 1.
            before = pickle.loads(self._data)
            if not has_changed(self._root, before) and contents_hash(self._root) == contents_hash(before):
                return result
        return _with_changes(result, self.nodes())

    def with_changes_when_awaited(self, coroutine: Any) -> Any:
        """Return a coroutine that returns ``with_changes`` of an async method's result."""
        return awaited_with_changes(coroutine, self.nodes())

    def apply_changes(self, reply: Any, method: str) -> Any:
        """Apply the changes in a reply to the caller's arguments, and return the method's result.

        Raises TypeError, after applying all others, if a change cannot be applied.
        """
        return _deliver_changes(reply, self, method) if type(reply) is ChangedArguments else reply


def _nodes_of(root: list[Any], *, hashes_leaves: bool) -> list[Node]:
    """List the nodes of a call's arguments, each after its parent. Empty if no argument can change."""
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


def _with_changes(result: Any, nodes: list[Node]) -> Any:
    """Return a method's result, in a ``ChangedArguments`` if the method has changed any of ``nodes``."""
    changed: dict[int, list[Any]] = {}
    for index, (_, _, value, before) in enumerate(nodes[1:], 1):
        now = _parts_of(value)
        if isinstance(before, dict) and isinstance(now, dict):
            names = before | now
            if differing := [n for n in names if not _is_same(before.get(n, _MISSING), now.get(n, _MISSING))]:
                changed[index] = differing
        elif isinstance(before, list) and isinstance(now, list):
            if not _are_same(before, now):
                changed[index] = before
        elif before != now:
            changed[index] = []
    return ChangedArguments(result, [node[:3] for node in nodes], changed) if changed else result


async def awaited_with_changes(coroutine: Any, nodes: list[Node]) -> Any:
    """Return ``_with_changes`` of an async method. Snapshots refer to this function by its name."""
    return _with_changes(await coroutine, nodes)


def _deliver_changes(reply: ChangedArguments, arguments: ArgumentsBefore, method: str) -> Any:
    sent_parts: dict[int, Any] = {identity(value): parts for _, _, value, parts in arguments.nodes()}
    originals = _originals_of(reply, sent_parts)
    # A node that the caller lacks was made by unpickling. No change to it is missed, but it may become a new part.
    known = {identity(copy): copy if own is _MISSING else own for (_, _, copy), own in zip(reply.nodes, originals)}  # noqa: B905
    changes = [(originals[i], reply.nodes[i][2], before) for i, before in reply.changed.items()]
    changes = [(own, copy, before) for own, copy, before in changes if own is not _MISSING]
    for own, copy, before in changes:  # The caller also keeps its own parts that are no nodes, such as a callback.
        if type(copy) in _MAPPINGS or type(copy) in _SEQUENCES:
            pairs = zip(before, sent_parts[identity(own)], strict=False)
            known |= {identity(a): b for a, b in pairs if type(a) not in PLAIN_TYPES and _have_same_class(a, b)}
    failed = [own for own, copy, before in changes if not _merge(own, sent_parts[identity(own)], copy, before, known)]
    if failed:
        kind = type(failed[0]).__name__
        raise TypeError(
            f"{method} was executed, and has changed a {kind} in its arguments. A proxy cannot make that change to "
            f"your own {kind}, or other code has changed it meanwhile. In a subclass, add a method that returns the "
            f"changed value."
        )
    return _restored(reply.result, known)


def _merge(own: Any, sent: Any, copy: Any, before: list[Any], known: dict[int, Any]) -> bool:
    """Make the change to ``own`` that took its ``copy`` from ``before`` to now. Return whether that is possible.

    ``sent`` are the parts that ``own`` had when the call was made. What the caller has changed since then is kept.
    """
    if type(copy) is set:
        removed = set(before) - copy
        if not removed.issubset(sent):  # A member that is compared by its identity.
            return False
        own -= removed
        own |= {_restored(member, known) for member in copy.difference(before)}
    elif type(copy) not in _MAPPINGS | _SEQUENCES or _are_same(sent, _parts_of(own)):
        return _assign(own, copy, before, known)
    elif type(copy) in _MAPPINGS:
        items_before = dict(zip(before[::2], before[1::2], strict=True))
        for key in items_before.keys() - copy.keys():
            own.pop(_restored(key, known), None)
        for key, item in copy.items():
            if not _is_same(items_before.get(key, _MISSING), item):
                own[_restored(key, known)] = _restored(item, known)
    elif _are_same(before, list(copy)[: len(before)]):  # The method has only appended.
        own.extend(_restored(item, known) for item in list(copy)[len(before) :])
    else:
        return False
    return True


def _originals_of(reply: ChangedArguments, sent_parts: dict[int, Parts]) -> list[Any]:
    """Return the caller's value for each of the replica's nodes, or ``_MISSING``."""
    originals: list[Any] = [None]  # The root's value.
    for parent, step, copy in reply.nodes[1:]:
        parts: Any = sent_parts.get(identity(originals[parent]))
        try:
            original = parts[step]
        except (LookupError, TypeError):  # Unpickling has given the parent other parts.
            original = _MISSING
        originals.append(original if _have_same_class(original, copy) else _MISSING)
    return originals


def _have_same_class(a: Any, b: Any) -> bool:
    """Compare by name, since a class that was pickled by value may arrive as another class."""
    return type(a).__name__ == type(b).__name__


def _restored(value: Any, known: dict[int, Any]) -> Any:
    """Return a value of the reply, with the caller's nodes in place of their copies. ``known`` has them by identity."""
    if identity(value) not in known:
        if not _is_mutable(value):
            return value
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


def _are_same(before: list[Any], now: Any) -> bool:
    return len(before) == len(now) and all(map(_is_same, before, now))


def _is_same(before: Any, now: Any) -> bool:
    """Return whether a part is unchanged. Plain values are compared, since a snapshot does not keep their identity."""
    if before is now:
        return True
    if type(before) not in PLAIN_TYPES or type(before) is not type(now):
        return False
    return bool(before == now or (before != before and now != now))  # noqa: PLR0124  # A NaN.
