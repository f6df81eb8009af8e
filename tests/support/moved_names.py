"""Make an earlier release's tests import today's package, whichever private names have changed since."""

from __future__ import annotations

import ast
import functools
import io
import re
import tokenize
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from tests.support.releases import ROOT

_PACKAGE = "concoord_ray"
#: An expression for a name that is gone. It is a class, so that it can be a base or a hint, and skips whatever uses it.
_GONE = (
    "type('Gone', (type,), dict.fromkeys(('__call__', '__getattr__'), lambda _, *given, **more: "
    "getattr(None, given[0]) if given and str(given[0]).startswith('_') else "
    "__import__('pytest').skip({reason!r}, allow_module_level=True)))({name!r}, (), {{}})"
)


def _identifiers(sources: Iterable[str]) -> set[str]:
    """Return the names in the code of these modules, without those in strings and comments."""
    return {token.string for source in sources for token in _names_in(source)}


def vanished_names(old: Collection[str], new: Collection[str]) -> set[str]:
    """Return the names that only the old modules have. An attribute is also listed as ``.name``."""
    fields = set(re.findall(r"\bself\.(\w+)", " ".join(old))) - set(re.findall(r"\.(\w+)", " ".join(new)))
    return _identifiers(old) - _identifiers(new) | {f".{name}" for name in fields}


def infer_renames(word_diff: str, vanished: Collection[str]) -> dict[str, str]:
    """Return the word that has most often replaced each vanished name, in a ``git diff --word-diff=porcelain``."""
    pairs = Counter(re.findall(r"^-(\w+)\n\+(\w+)$", word_diff, re.MULTILINE))
    successors = {old: new for (old, new), _ in reversed(pairs.most_common()) if new.isidentifier()}
    return {name: successors[name.lstrip(".")] for name in vanished if name.lstrip(".") in successors}


def follow_renames(source: str, renames: Mapping[str, str]) -> str:
    """Return a module's source with these identifiers replaced."""
    lines = io.StringIO(source).readlines()
    for token in reversed(_names_in(source)):
        row, column = token.start
        line = lines[row - 1]
        if successor := renames.get(token.string) or renames.get(line[column - 1 : token.end[1]]):
            lines[row - 1] = line[:column] + successor + line[token.end[1] :]
    return "".join(lines)


def _names_in(source: str) -> list[tokenize.TokenInfo]:
    return [token for token in tokenize.generate_tokens(io.StringIO(source).readline) if token.type == tokenize.NAME]


def former_definitions(root: Path, renames: Mapping[str, str]) -> dict[str, set[str]]:
    """Return the top-level names of each module of an earlier release, as ``follow_renames`` spells them."""
    return {
        follow_renames(module, renames): {renames.get(name, name) for name in names}
        for module, names in _definitions(root).items()
    }


def follow_moves(source: str, former: Mapping[str, set[str]]) -> str:
    """Return a module's source with its imports of private names redirected. Its lines keep their numbers.

    ``former`` is the result of ``former_definitions``.
    """
    lines = io.StringIO(source).readlines()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and (module := node.module or "").startswith(f"{_PACKAGE}."):
            if all(_exists(module, alias.name) for alias in node.names):
                continue
            first, last = node.lineno - 1, node.end_lineno or node.lineno
            statements = "; ".join(_binding(module, alias, former.get(module, set())) for alias in node.names)
            lines[first:last] = [f"{' ' * node.col_offset}{statements}\n"] + ["\n"] * (last - first - 1)
    return "".join(lines)


def _binding(module: str, alias: ast.alias, neighbours: set[str]) -> str:
    """Return a statement that binds what ``module`` had as ``alias.name``."""
    name, bound = alias.name, alias.asname or alias.name
    today = _definitions(ROOT)
    homes = [module] if _exists(module, name) else [home for home, names in today.items() if name in names]
    if not homes:
        return f"{bound} = " + _GONE.format(name=name, reason=f"the private name {module}.{name} is gone")
    # Of several homes, take the one with most of the name's former neighbours, and then the most similar path.
    words = set(re.split("[._]", module))
    home = max(homes, key=lambda other: (len(neighbours & today[other]), len(words & set(re.split("[._]", other)))))
    return f"from {home} import {name} as {bound}"


def _exists(module: str, name: str) -> bool:
    try:
        exec(f"from {module} import {name}", {})
    except ImportError:
        return False
    return True


@functools.cache
def _definitions(root: Path) -> dict[str, set[str]]:
    """Return the top-level names that each module defines. Those of a package include its modules."""
    definitions: defaultdict[str, set[str]] = defaultdict(set)
    for path in sorted(Path(root, _PACKAGE).rglob("*.py")):
        module = ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
        package, _, name = module.rpartition(".")
        definitions[package].add(name)
        for node in ast.parse(path.read_bytes()).body:
            targets = getattr(node, "targets", [getattr(node, "target", node)])
            definitions[module].update(getattr(each, "id", getattr(each, "name", "")) for each in targets)
        definitions[module].discard("")
    return dict(definitions)
