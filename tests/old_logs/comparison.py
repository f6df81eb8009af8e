"""Compare two releases' results of the same logs: ``python comparison.py OLD OLD_AGAIN NEW REPORT``.

This release decodes both sides, so that neither a private name nor the bytes of a pickle count. A log counts only if
the old release has played it twice with the same results.
"""

import collections
import contextlib
import json
import logging
import os
import pickle
import sys
import types
import warnings
from pathlib import Path

import msgspec

from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.executor.state_machine.snapshots.snapshot import read_stored
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.commands import ObjectInfo, decode_refusal
from concoord_ray.protocol.sent_exceptions import error_summary
from concoord_ray.protocol.snapshots import header
from concoord_ray.runtime.pickling.values import caller_classes

PLAIN = type(None), bool, int, float, complex, str, bytes, bytearray
NAMED = type, types.FunctionType, types.BuiltinFunctionType, types.ModuleType
#: The parts of the state, besides the objects, that later calls can observe.
CORE = (
    "time_ns",
    "wall_ns",
    "last_token",
    "next_session",
    "timers",
    "grants",
    "refcounts",
    "non_detached",
    "rounds",
    "size",
)
#: An attribute that leads to the whole state machine, and one that only said whether a deleted warning was printed.
IGNORED = "effects", "_has_warned"
MISSING = object()


def parts_of(value):
    """Return the named parts of a value. An attribute of ours that equals its default is left out: it may be new."""
    kind = type(value)
    parts = []
    if issubclass(kind, dict):
        parts += [("item", part) for item in dict.items(value) for part in item]
    for container in list, tuple, set, frozenset, collections.deque:
        if issubclass(kind, container):
            parts += [("item", item) for item in container.__iter__(value)]
    if kind is ObjectInfo:  # It also describes the methods, and a built-in class gains some.
        return [(name, getattr(value, name)) for name in ("object_id", "name", "class_name", "version")]
    if kind is types.MethodType:
        return [("function", value.__func__), ("self", value.__self__)]
    attributes = {}
    with contextlib.suppress(AttributeError):
        attributes |= object.__getattribute__(value, "__dict__")
    for base in kind.__mro__:
        for name, member in vars(base).items():
            if type(member) is types.MemberDescriptorType and not name.startswith("__"):
                with contextlib.suppress(AttributeError):  # An empty slot.
                    attributes[name] = member.__get__(value)
    for name, attribute in sorted(attributes.items()):
        default = getattr(kind, name, MISSING) if kind.__module__.startswith("concoord_ray") else MISSING
        is_default = type(default) is type(attribute) and type(default) in (*PLAIN, tuple) and default == attribute
        if not is_default and name not in IGNORED:
            parts.append((name, attribute))
    return parts


def lines_of(name, root):
    """Yield a line for each value that ``root`` reaches."""
    numbers, pending = {}, [(name, root)]
    while pending:
        name, value = pending.pop()
        if type(value) in PLAIN:
            yield f"{name} = {value!r}"
        elif isinstance(value, NAMED):
            yield f"{name} = {value.__name__}"
        elif id(value) in numbers and type(value) is not tuple:
            yield f"{name} = the value {numbers[id(value)][0]}"
        else:
            if type(value) is not tuple:  # Nothing depends on whether equal tuples are one.
                numbers[id(value)] = len(numbers), value
            yield f"{name}: {type(value).__name__}"
            pending += reversed(parts_of(value))


def lines_of_reply(slot, session, seq, outcome, payload):
    name = f"the reply to {session}/{seq} in slot {slot}"
    if outcome == "VALUE":
        try:
            yield from lines_of(name, caller_classes.decode(payload, lambda *handle: handle))
        except TypeError as error:  # Only a process of a Ray cluster can read an ObjectRef.
            yield f"{name}: {error}"
    elif outcome == "RAISED":  # The wording of errors is free to change.
        yield f"{name} raises {error_summary(payload).partition(':')[0].rpartition('.')[2]}"
    else:
        yield f"{name}: {outcome} {decode_refusal(payload).error if outcome == 'REFUSED' else payload}"


def lines_of_state(snapshot):
    stored = read_stored(snapshot)
    for name in CORE:
        yield f"{name} = {msgspec.to_builtins(getattr(stored, name))}"
    machine = StateMachine(header(snapshot).ensemble)
    machine.restore(snapshot)
    yield f"quarantined: {[each.object_id for each in machine.quarantined]}, {list(machine.state.unreadable)}"
    for session in machine.state.sessions.values():
        yield f"session {session.id}: {list(session.answers)}, {list(session.parked)}, {len(session.holdings)}"
    for object_id, record in sorted(machine.objects.by_id.items()):
        yield f"object {object_id}: {record.info.name}, version {record.info.version}"
        yield from lines_of(f"object {object_id}", record.instance)


def describe(result, known_replies):
    replies, digests, snapshot = result
    lines = [line for reply in replies if reply not in known_replies for line in lines_of_reply(*reply)]
    lines += [f"the digests of slot {slot}: {by_object}" for slot, by_object in digests]
    return [
        *lines,
        f"the order of the replies: {[reply[:3] for reply in replies]}",
        *lines_of_state(snapshot),
        "the end",
    ]


def first_difference(old, new):
    """Return where two results first differ, or None."""
    if isinstance(new, str):
        return {"new": new}
    if old == new:
        return None
    same_replies = set(old[0]) & set(new[0])
    old, new = describe(old, same_replies), describe(new, same_replies)
    for index, (one, other) in enumerate(zip(old, new, strict=False)):
        if one != other:
            return {"before": [line[:120] for line in old[max(0, index - 3) : index]], "old": one, "new": other}
    return None


def main(*paths):
    warnings.simplefilter("ignore")
    logging.disable()
    *results, report = map(Path, paths)
    releases, (old, old_again, new) = zip(*(pickle.loads(path.read_bytes()) for path in results), strict=True)
    compared, n_replies, differences = [], 0, {}
    with SANDBOX:
        for test, result in old.items():
            if isinstance(result, str) or first_difference(result, old_again[test]):
                continue
            compared.append(test)
            n_replies += len(result[0])
            if difference := first_difference(result, new[test]):
                differences[test] = difference
    summary = {"releases": releases, "recorded": len(old), "compared": len(compared), "replies": n_replies}
    report.write_text(json.dumps({**summary, "differences": differences}))


if __name__ == "__main__":
    main(*sys.argv[1:])
    os._exit(0)  # The tests' objects have finalizers that crash or hang.
