"""A random sample of all the mutants that there are of the functions in the pure folders."""

from __future__ import annotations

import difflib
import random
import re
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cosmic_ray.ast import ast_nodes, get_ast, get_ast_from_path
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator

FOLDERS = ("paxos", "roles/replication", "executor/state_machine", "objects", "storage/archive")

# Cosmic Ray would also turn each ``+`` into ten more operators. Most of those fail at once, and flatter the tests.
_COMPARISONS = ("Eq_NotEq", "NotEq_Eq", "Lt_LtE", "LtE_Lt", "Gt_GtE", "GtE_Gt", "Is_IsNot", "IsNot_Is")
_ARITHMETIC = ("Add_Sub", "Sub_Add", "Mul_Div", "Div_Mul", "FloorDiv_Mul", "Mod_FloorDiv", "BitOr_BitAnd")
_OPERATORS = (
    *(f"ReplaceComparisonOperator_{name}" for name in _COMPARISONS),
    *(f"ReplaceBinaryOperator_{name}" for name in _ARITHMETIC),
    *("AddNot", "ReplaceUnaryOperator_Delete_Not", "ReplaceAndWithOr", "ReplaceOrWithAnd"),
    *("ReplaceTrueWithFalse", "ReplaceFalseWithTrue", "NumberReplacer"),
    *("ReplaceBreakWithContinue", "ReplaceContinueWithBreak", "ZeroIterationForLoop", "ExceptionReplacer"),
)


class ForgetStatement:
    """The operator that Cosmic Ray lacks: leave out a call, a ``del``, a ``raise`` or a change of state."""

    def mutation_positions(self, node: Any) -> Iterator[tuple[Any, Any]]:
        if node.parent is None or node.parent.type != "simple_stmt":
            return
        if node.type == "expr_stmt":  # Without its first assignment, a local variable would only raise a NameError.
            target, sign = node.children[:2]
            if target.type == "atom_expr" or (sign.type == "operator" and sign.value != "="):
                yield node.start_pos, node.end_pos
        elif node.type in ("atom_expr", "del_stmt", "raise_stmt"):
            yield node.start_pos, node.end_pos

    def mutate(self, node: Any, index: int) -> Any:
        return get_ast(node.get_first_leaf().prefix + "pass")


@dataclass(frozen=True, slots=True)
class Mutant:
    path: Path
    line: int
    #: The line where the statement begins. Python may report that line alone as executed.
    first_line: int
    operator: Any
    #: Which of the operator's places in the file it is.
    occurrence: int

    def apply(self, source: str) -> str:
        return str(mutate_code(source, self.operator, self.occurrence))

    def compiles(self) -> bool:
        """Return False for a mutant such as ``if not x := y``. Its syntax error must not count as caught."""
        try:
            compile(self.apply(self.path.read_text(encoding="utf-8")), self.path, "exec")
        except SyntaxError:
            return False
        return True


def lines_changed_since(commit: str) -> set[tuple[Path, int]]:
    """Return the lines of the package that were added or changed after a commit. Renaming a file changes none."""
    command = ["git", "diff", "--find-renames", "--unified=0", "--no-prefix", "--no-color", commit, "concoord_ray"]
    changed: set[tuple[Path, int]] = set()
    for file in subprocess.check_output(command, encoding="utf-8").split("\n+++ ")[1:]:
        path = Path(file.partition("\n")[0])
        for first, count in re.findall(r"^@@ \S+ \+(\d+),?(\d*) @@", file, re.MULTILINE):
            changed.update((path, int(first) + offset) for offset in range(int(count or 1)))
    return changed


def draw(seed: int, folders: Sequence[str], file: str, lines: set[tuple[Path, int]] | None) -> list[Mutant]:
    """Shuffle the mutants of some folders of the package in the current directory, or only those of some lines."""
    operators = [ForgetStatement(), *(get_operator(f"core/{name}")() for name in _OPERATORS)]
    paths = [path for folder in folders for path in sorted(Path("concoord_ray", folder).rglob(file))]
    mutants = [mutant for path in paths for mutant in _mutants_of(path, operators)]
    random.Random(seed).shuffle(mutants)
    return [mutant for mutant in mutants if lines is None or (mutant.path, mutant.line) in lines]


def difference(source: str, mutated: str) -> str:
    lines = difflib.unified_diff(source.splitlines(), mutated.splitlines(), n=0, lineterm="")
    return "\n".join(f"    {line[0]} {line[1:].strip()}" for line in list(lines)[3:])


def _mutants_of(path: Path, operators: list[Any]) -> Iterator[Mutant]:
    nodes = list(ast_nodes(get_ast_from_path(path)))
    for operator in operators:
        places = ((node, start) for node in nodes for start, _ in operator.mutation_positions(node))
        for occurrence, (node, (line, _)) in enumerate(places):
            if _is_executed_by_a_function(node):
                statement = node.search_ancestor("simple_stmt")
                yield Mutant(path, line, statement.start_pos[0] if statement else line, operator, occurrence)


def _is_executed_by_a_function(node: Any) -> bool:
    """Return whether a node is in the body of a function, and not in an annotation."""
    while (parent := node.parent) is not None:
        if parent.type == "annassign" and node is parent.children[1]:
            return False
        if parent.type == "funcdef":
            return node is parent.children[-1]
        node = parent
    return False
