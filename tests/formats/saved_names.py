"""Describe all of the package that saved data can refer to, whether or not a golden file happens to do so.

``python -m tests.formats.saved_names [EARLIER_RELEASE]`` adds a release's facts to ``saved_names.json``. Each is about
a **subject**: ``tag:Lock``, a method as in ``tag:Map._sweep``, ``record:manifest``, or ``module:name``. ``records``
explains the paths of records, and the labels of facts.
"""

from __future__ import annotations

import ast
import enum
import functools
import importlib
import inspect
import json
import pkgutil
import sys
from collections.abc import Iterator
from pathlib import Path
from types import MemberDescriptorType, ModuleType
from typing import Any

import msgspec

import concoord_ray as concoord
from concoord_ray import objects, threadingobject
from concoord_ray.api.durable_map import map_object
from concoord_ray.protocol import tags
from concoord_ray.runtime.coroutines.compiler import compile_program
from concoord_ray.runtime.coroutines.source import read_source
from tests.formats.records import Records, absent, records_in
from tests.formats.scenes import constructs
from tests.support.releases import run_in_release

GOLDEN = Path(__file__).with_name("saved_names.json")

#: The records that are saved as MessagePack, besides those inside of these.
_ENCODED = {
    "snapshot": "executor.state_machine.snapshots.snapshot:_Core",
    "snapshot header": "protocol.snapshots:SnapshotHeader",
    "call": "protocol.commands:Call",
    "refusal": "protocol.commands:Refusal",
    "location of a value": "protocol.outgoing:ObjectLocation",
    "exception": "protocol.sent_exceptions:SentException",
    "manifest": "storage.archive.manifest:Manifest",
    "file header": "storage.disk.snapshot_format:FileHeader",
    "start of a vote log": "storage.disk.vote_log:_Start",
    "vote log": "storage.disk.vote_log:Stored",
    "data identity": "storage.disk.watermark:DataIdentity",
    "log segment": "protocol.log_segments:Segment",
    "batch": "protocol.batches:Batch",
    "settings": "config:Config",
}
#: The results that have no tag, and that a user may have stored.
_UNTAGGED_RESULTS = ("protocol.reports:Uses", "protocol.reports:SessionUses")
#: The modules whose public texts are saved, as the names of methods and the like.
_WITH_TEXTS = ("protocol.commands", "protocol.family_keys", "protocol.outgoing")
#: The folders whose async functions can be suspended. A snapshot then has their text, which a later release runs.
_SUSPENDED = ("runtime.coroutines", "executor.outgoing")


def _module(name: str) -> ModuleType:
    return importlib.import_module(f"{tags.PACKAGE}.{name}")


@functools.cache
def tagged_code() -> dict[str, Any]:
    """Return the package's classes and functions by their tags."""
    for name in (*tags._IMPORTED_ON_DEMAND, "api.shipped", "executor.state_machine.state_machine"):
        _module(name)
    return {tag: each.code for tag, each in sorted(tags._by_tag.items()) if _is_ours(each.code)}


def _is_ours(code: Any) -> bool:
    return str(getattr(code, "__module__", "")).partition(".")[0] == tags.PACKAGE


@functools.cache
def _tree_of(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[module]))


def _nodes_of(cls: type) -> Iterator[ast.AST]:
    """Yield the syntax of a class and of its bases."""
    for base in filter(_is_ours, cls.__mro__):
        for node in _tree_of(base.__module__).body:
            if isinstance(node, ast.ClassDef) and node.name == base.__name__:
                yield from ast.walk(node)


@functools.cache
def _records() -> Records:
    return records_in(_ENCODED)


# The facts.


def find(subject: str) -> Any:
    """Return a subject that is no record. Raises LookupError, AttributeError or ImportError if it is gone."""
    kind, _, name = subject.partition(":")
    if kind != "tag":
        return pkgutil.resolve_name(subject)
    tag, _, method = name.partition(".")
    return getattr(tagged_code()[tag], method) if method else tagged_code()[tag]


def facts_of(subject: str) -> list[str]:
    """Return what saved data may rely on."""
    if subject.startswith("record:"):
        return _records()[subject.removeprefix("record:")]
    found = find(subject)
    if isinstance(found, (str, bytes)):
        return [f"is {found!r}"]
    if subject.startswith(constructs.__name__):
        return list(_facts_of_awaits(found))
    if inspect.isfunction(found) and _is_ours(found):
        return list(_facts_of_call(found))
    if isinstance(found, type) and subject.startswith(("tag:", map_object.__name__)):
        return list(_facts_of_class(found))
    return []


def _facts_of_awaits(function: Any) -> Iterator[str]:
    """Yield the compiler's numbers. With other ones, a saved task might not just fail, but loop for ever."""
    source: Any = read_source(function.__code__)
    for number, site in compile_program(source).sites.items():
        yield f"await {number} in line {site.line - source.line} needs {sorted(site.saved)}"


def _facts_of_call(function: Any) -> Iterator[str]:
    single = [each for each in inspect.signature(function).parameters.values() if "VAR" not in each.kind.name]
    for place, each in enumerate(single):
        yield f"keyword {each.name}" if each.kind is each.KEYWORD_ONLY else f"parameter {place} {each.name}"
    yield f"requires {sum(each.default is each.empty for each in single)}"


def _facts_of_fields(cls: type) -> Iterator[str]:
    """Yield the facts of a class whose pickles have only values. A field's name counts if saved code may read it."""
    read = {node.attr for _, node in _saved_text() if isinstance(node, ast.Attribute)}
    is_description = cls.__module__ == f"{tags.PACKAGE}.protocol.commands"  # Users' code never gets these.
    for fact in _facts_of_call(cls):
        position, _, name = fact.rpartition(" ")
        is_label = is_description and position.startswith("parameter") and name not in read
        yield f"{position} # {name}" if is_label else fact


def _facts_of_class(cls: Any) -> Iterator[str]:
    if issubclass(cls, enum.Enum):
        yield from (f"member {each.name} = {each.value!r}" for each in cls)
        return
    if issubclass(cls, (tuple, msgspec.Struct)):
        yield from _facts_of_fields(cls)
        return
    nodes = list(_nodes_of(cls))
    if any(isinstance(node, ast.FunctionDef) and "reduce" in node.name for node in nodes):
        yield from _facts_of_call(cls.__init__)
    if getattr(cls, "__getstate__", _module).__name__ == "_dataclass_getstate":  # It saves a list of the values.
        yield from _facts_of_call(cls)
    for name in sorted(_attributes_of(cls, nodes)):
        is_slot = isinstance(getattr(cls, name, None), MemberDescriptorType)
        yield f"{'slot' if is_slot else 'attribute'} {name}"
        if hasattr(cls, name) and not is_slot:
            yield f"default {name}"


def _attributes_of(cls: type, nodes: list[ast.AST]) -> set[str]:
    """Return the names that a class declares, or assigns to in ``self``."""
    names = {name for base in filter(_is_ours, cls.__mro__) for name in vars(base).get("__slots__", ())}
    for node in nodes:
        match node:
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                names.add(name)
            case ast.ClassDef(body=body):
                targets: list[ast.expr] = [each.target for each in body if isinstance(each, ast.AnnAssign)]
                targets += [target for each in body if isinstance(each, ast.Assign) for target in each.targets]
                names.update(map(ast.unparse, targets))
    variables = (name for name in names if name.islower() and not name.endswith("__"))
    return {name for name in variables if not callable(getattr(cls, name, None))}


# The subjects.


def _public_paths() -> Iterator[str]:
    """Yield the names that a user's class can have imported, and the paths by which pickle then saves them."""
    for package in (concoord, objects, threadingobject):
        for name in package.__all__:
            yield f"{package.__name__}:{name}"
            code = getattr(package, name)
            if _is_ours(code) and tags.reduce_tagged(code) is None:
                yield f"{code.__module__}:{code.__qualname__}"


def _callbacks_of(cls: type) -> set[str]:
    """Return the methods that a class passes on, as to a timer. Such a one is saved by its name."""
    nodes = list(_nodes_of(cls))
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    called = {call.args[0] if ast.unparse(call.func) in ("map", "filter") else call.func for call in calls}
    passed = {node.attr for node in nodes if isinstance(node, ast.Attribute) and node not in called}
    return _methods_among(passed, cls)


def _methods_among(names: set[str], cls: type) -> set[str]:
    return {name for name in names if inspect.isfunction(method := getattr(cls, name, None)) and _is_ours(method)}


@functools.cache
def _saved_text() -> list[tuple[ModuleType, ast.AST]]:
    """Return the syntax of a stored map and of our suspended functions, each node with its module."""
    nodes = [(map_object, node) for node in ast.walk(_tree_of(map_object.__name__))]
    for folder in _SUSPENDED:
        for found in pkgutil.iter_modules(_module(folder).__path__):
            module = _module(f"{folder}.{found.name}")
            functions = [node for node in ast.walk(_tree_of(module.__name__)) if isinstance(node, ast.AsyncFunctionDef)]
            nodes += [(module, node) for function in functions for line in function.body for node in ast.walk(line)]
    return nodes


def _used_by_saved_text() -> Iterator[str]:
    """Yield the globals and methods that our suspended functions use, and the methods that a stored map does."""
    for module, node in _saved_text():
        match node:
            case _ if module is map_object:  # Its globals are saved with it.
                pass
            case ast.Name(name) if name in vars(module):
                yield f"{module.__name__}:{name}"
            case ast.Attribute(ast.Name(name), attribute) if name in vars(module):
                yield f"{module.__name__}:{name}.{attribute}"
    attributes = {node.attr for _, node in _saved_text() if isinstance(node, ast.Attribute)}
    for tag, code in tagged_code().items():
        if code.__module__.partition(".")[2].startswith(("runtime", *_SUSPENDED)):
            yield from (f"tag:{tag}.{name}" for name in _methods_among(attributes, code))


def _subjects() -> Iterator[str]:
    saved = {f"tag:{tag}": code for tag, code in tagged_code().items()}
    for name, cls in inspect.getmembers(map_object, inspect.isclass):  # A caller upgrades a stored map to these.
        if _is_ours(cls):
            saved[f"{map_object.__name__}:{name}"] = cls
    for subject, code in saved.items():
        yield subject
        if isinstance(code, type):
            yield from (f"{subject}.{name}" for name in _callbacks_of(code))
    yield from (f"record:{name}" for name in _records())
    for module in (*map(_module, _WITH_TEXTS), map_object):
        texts = (name for name, value in vars(module).items() if isinstance(value, (str, bytes)))
        yield from (f"{module.__name__}:{name}" for name in texts if not name.startswith("_"))
    for name, _ in inspect.getmembers(constructs, inspect.iscoroutinefunction):
        yield f"{constructs.__name__}:{name}"
    yield from _public_paths()
    yield from (f"{tags.PACKAGE}.{name}" for name in _UNTAGGED_RESULTS)
    yield from _used_by_saved_text()


def main() -> None:
    recorded = json.loads(GOLDEN.read_text(encoding="utf-8")) if GOLDEN.exists() else {}
    for subject in _subjects():
        known = recorded.get(subject, [])
        recorded[subject] = [*known, *absent(facts_of(subject), known)]
    lines = (f"{json.dumps(subject)}: {json.dumps(facts)}" for subject, facts in sorted(recorded.items()))
    GOLDEN.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


if __name__ == "__main__":
    if sys.argv[1:]:
        run_in_release(sys.argv[1], "tests.formats.saved_names")
    else:
        main()
