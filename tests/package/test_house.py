"""Rules that linters cannot check: the core is deterministic, one place each knows the internals of Ray, of cloudpickle
and of CPython, no file names a machine.
"""

from __future__ import annotations

import ast
import dis
import gc
import inspect
import re
import subprocess
from collections import Counter
from pathlib import Path

import cloudpickle
import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "concoord_ray"
#: Packages that must be deterministic. import-linter checks their imports.
CORE = {"creation", "objects", "outgoing", "paxos", "protocol", "replication", "runtime", "state_machine"}
#: Folders with such a name, or inside of those packages, that need not be.
NOT_CORE = {"api", "coroutines", "net"}
#: Attributes that lead from Ray's public objects to its private ones.
INSIDES_OF_RAY = {"core_worker", "gcs_client", "global_worker", "_on_completed"}
#: Modules and attributes by which code reads bytecode, or reaches into an object's memory.
INSIDES_OF_CPYTHON = {
    *("dis", "opcode", "co_code", "co_exceptiontable", "opname", "argval"),
    *("pythonapi", "py_object", "__basicsize__", "__itemsize__"),
}
#: Absolute paths of one machine, and package registries.
PLACES = re.compile(
    r"(?<![\w.~$<}])/(?:root|work|home/\w|Users/\w|tmp/\w|opt/(?!homebrew)\w)[\w/.-]*"
    r"|\b(?:pypi|files\.pythonhosted|registry\.npmjs|deb\.debian|artifactory|nexus)\.[a-z]+\b"
    r"|--(?:extra-)?index-url|--find-links",
    re.IGNORECASE,
)


def files() -> list[Path]:
    """Return every file that is tracked or not ignored, relative to the root."""
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT, capture_output=True, text=True, check=True, timeout=30,
    ).stdout  # fmt: skip
    return [Path(name) for name in listed.splitlines() if (ROOT / name).is_file()]


Nodes = list[tuple[str, ast.AST]]


@pytest.fixture(scope="module")
def nodes() -> Nodes:
    """Every syntax node of the package's modules, with its place."""
    sources = {str(path.relative_to(ROOT)): path.read_bytes() for path in PACKAGE.rglob("*.py")}
    gc.disable()  # Its runs over half a million new nodes would double the time.
    try:
        return [
            (f"{name}:{getattr(node, 'lineno', 1)}", node)
            for name, source in sources.items()
            for node in ast.walk(ast.parse(source))
        ]
    finally:
        gc.enable()


def is_random(node: ast.AST) -> bool:
    """Return whether a node's result may differ between replicas."""
    if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
        return node.value.id == "random" and node.attr != "Random"
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name | ast.Attribute):
        name = node.func.id if isinstance(node.func, ast.Name) else node.func.attr
        return (name == "Random" and not node.args) or (isinstance(node.func, ast.Name) and name in ("id", "hash"))
    return False


def is_in_core(where: str) -> bool:
    folders = set(where.split("/"))
    return bool(folders & CORE) and not folders & NOT_CORE


def test_the_core_uses_no_unseeded_random_numbers_id_or_hash(nodes: Nodes) -> None:
    users = {where.partition(":")[0] for where, node in nodes if is_random(node) and is_in_core(where)}
    assert users == {
        "concoord_ray/runtime/pickling/ray_types/actor_handles.py",  # In callers, it hashes a handle as Ray does.
        "concoord_ray/protocol/result_pieces.py",  # Only the leader hashes a result, to tell its pickles apart.
        "concoord_ray/runtime/hash_numbers.py",  # It gives objects hashes that do not depend on their addresses.
        "concoord_ray/runtime/safe_repr.py",  # It fills the memo of ``copy.deepcopy``.
    }
    for breach in ("random.random()", "Random()", "hash(x)", "id(x)"):
        assert any(map(is_random, ast.walk(ast.parse(breach))))


def test_one_folder_uses_private_attributes_of_ray(nodes: Nodes) -> None:
    users = {
        where.partition(":")[0]
        for where, node in nodes
        if isinstance(node, ast.Attribute) and node.attr in INSIDES_OF_RAY
    }
    assert {Path(user).parent.name for user in users} == {"ray_private"}


def knows_cpython(node: ast.AST) -> bool:
    """Return whether a node names an instruction, or one of ``INSIDES_OF_CPYTHON``."""
    if isinstance(node, ast.Constant):
        return node.value in dis.opmap and "_" in str(node.value)
    if isinstance(node, ast.Attribute):
        return node.attr in INSIDES_OF_CPYTHON - {"opcode"}  # A DNS message has one too.
    return isinstance(node, ast.Import) and any(alias.name in INSIDES_OF_CPYTHON for alias in node.names)


def test_one_folder_knows_the_bytecode_and_the_memory_layouts_of_cpython(nodes: Nodes) -> None:
    users = {where.partition(":")[0] for where, node in nodes if knows_cpython(node)}
    assert {user for user in users if Path(user).parent.name != "cpython"} == {
        "concoord_ray/runtime/coroutines/asyncio_private.py",  # A part of the compiler of async methods.
        "concoord_ray/runtime/hash_numbers.py",
    }
    for breach in ("import dis", "op == 'LOAD_GLOBAL'", "code.co_code", "id(x) + object.__basicsize__"):
        assert any(map(knows_cpython, ast.walk(ast.parse(breach))))


def test_one_module_uses_private_names_of_cloudpickle(nodes: Nodes) -> None:
    """That includes overriding a private method of its pickler, and naming a private function in a string."""
    names = (*vars(inspect.getmodule(cloudpickle.Pickler)), *vars(cloudpickle.Pickler))
    private = {name for name in names if name.startswith("_") and not name.endswith("__")} | {"globals_ref"}
    users = {
        where.partition(":")[0]
        for where, node in nodes
        if any(getattr(node, field, None) in private for field in ("attr", "name", "value"))
    }
    assert users == {"concoord_ray/runtime/pickling/cloudpickle_private.py"}


def test_our_picklers_are_in_one_package_and_at_most_three_deep(nodes: Nodes) -> None:
    classes = {node.name: (where, node) for where, node in nodes if isinstance(node, ast.ClassDef)}
    levels = [{"CodePickler"}]
    while levels[-1]:
        levels.append({name for name, (_, cls) in classes.items() if levels[-1] & set(map(ast.unparse, cls.bases))})
    assert len(levels[:-1]) == 3
    assert [name for name in set().union(*levels) if "/runtime/pickling/" not in classes[name][0]] == []


def test_the_only_thread_pool_is_the_one_that_works_at_exit(nodes: Nodes) -> None:
    calls = ((where, ast.unparse(node.func)) for where, node in nodes if isinstance(node, ast.Call))
    assert [where for where, called in calls if called.endswith("ThreadPoolExecutor")] == []


def test_no_wait_for_a_simple_queue_has_a_timeout(nodes: Nodes) -> None:
    """Before Python 3.13, that wait has no end if its time passes before it begins to block. ``Queue`` is safe."""
    simple = {
        (where.partition(":")[0], f"{ast.unparse(node.target)}.get")
        for where, node in nodes
        if isinstance(node, ast.AnnAssign) and "SimpleQueue" in ast.unparse(node.annotation)
    }
    timed = {
        (where.partition(":")[0], ast.unparse(node.func))
        for where, node in nodes
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "get" and (node.args or node.keywords)
    }
    assert simple
    assert not simple & timed


def test_no_file_names_a_machines_paths_or_a_package_registry() -> None:
    texts = [path for path in files() if path.suffix in {".py", ".toml", ".md", ".yaml", ".txt", ".sh", ""}]
    found = [
        f"{path}:{number}: {line.strip()}"
        for path in texts
        if path.name not in ("LICENSE", "test_house.py")
        for number, line in enumerate((ROOT / path).read_text(encoding="utf-8").splitlines(), 1)
        if PLACES.search(line) and not line.startswith("#!")
    ]
    assert found == []


def test_no_two_classes_have_the_same_name(nodes: Nodes) -> None:
    names = Counter(node.name.lstrip("_") for _, node in nodes if isinstance(node, ast.ClassDef))
    assert [name for name, count in names.items() if count > 1] == []


def test_no_docstring_only_points_to_another(nodes: Nodes) -> None:
    documented = ((where, node) for where, node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
    assert [where for where, node in documented if re.fullmatch(r"See \S+", ast.get_docstring(node) or "")] == []


def test_the_tests_have_a_folder_for_each_folder_of_the_package() -> None:
    folders = [path.parent.relative_to(PACKAGE) for path in PACKAGE.rglob("__init__.py")]
    assert [folder for folder in folders if not any((ROOT / "tests" / folder).rglob("test_*.py"))] == []
    assert max(len(folder.parts) for folder in folders) <= 3
    assert list((ROOT / "tests").glob("test_*.py")) == []
