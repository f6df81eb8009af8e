"""``concoord object --safe``: check the source of a class for code that could do harm, before any of it runs."""

from __future__ import annotations

import ast
import re
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from concoord_ray import errors, objects
from concoord_ray.classic.user_classes import ClassLocation
from concoord_ray.errors import ConfigurationError
from concoord_ray.runtime import context, timer, typed
from concoord_ray.runtime import methods as runtime_methods

_HARMLESS_MODULES = frozenset(
    """
    __future__ abc array base64 binascii bisect calendar cmath collections colorsys contextlib copy dataclasses
    datetime decimal difflib enum fractions functools graphlib hashlib heapq hmac html itertools json keyword math
    numbers operator queue random re statistics string struct textwrap time typing typing_extensions unicodedata
    uuid zlib zoneinfo
    """.split()  # noqa: SIM905
)
#: Builtins that run code, open files, or return the variables of modules.
_HARMFUL_BUILTINS = frozenset(
    """
    breakpoint compile copyright credits eval exec exit globals help input license locals open quit vars
    """.split()  # noqa: SIM905
)
#: Double-underscore names that are operators, or only describe their object.
_HARMLESS_DUNDERS = frozenset(
    """
    abs add aenter aexit aiter all and anext annotations await bool bytes call ceil class complex concoordinit
    contains copy deepcopy delitem divmod doc enter eq exit file float floor floordiv format ge getitem getnewargs
    getstate gt hash iadd iand ifloordiv ilshift imatmul imod imul index init int invert ior ipow irshift isub iter
    itruediv ixor le len length_hint lshift lt main match_args matmul missing mod module mul name ne neg new next or
    pos post_init pow qualname radd rand rdivmod repr reversed rfloordiv rlshift rmatmul rmod rmul ror round rpow
    rrshift rshift rsub rtruediv rxor setitem setstate slots str sub truediv trunc version xor
    """.split()  # noqa: SIM905
)
#: The modules that define what a replicated method can use, such as ``now`` and ``@readonly``.
_RUNTIME_MODULES = (context, runtime_methods, timer, typed)
#: This package's modules for replicated classes, by their names here and in ConCoord.
_OUR_MODULES = re.compile(
    r"(concoord|concoord_ray)(\.(objects?|threadingobject|errors|runtime|protocol\.(callers|reports|tags))(\..*)?)?"
)
#: Functions that take an attribute's name. The name must be a literal, so that it can be checked.
_BY_NAME = frozenset({"getattr", "setattr", "delattr"})
#: Banned names. Some are attributes that lead from a generator, traceback or frame to its caller's variables, or from a
#: class to all other classes. The rest are functions that look up attributes by name, or evaluate annotations.
_HARMFUL_NAMES = re.compile(
    r"(ag|cr|gi|tb)_(await|code|frame|next|yieldfrom)|f_(back|builtins|code|globals|locals)|mro|attrgetter|methodcaller"
    r"|Formatter|ForwardRef|evaluate_forward_ref|get_annotations|get_type_hints|singledispatch(method)?"
)
_DUNDER = re.compile(r"__(\w+)__")
#: Attributes by which a harmless module may expose a harmful one, as ``random._os`` does.
_HARMFUL_ATTRIBUTES = frozenset({"_os", "_sys", "bltns", "builtins", "os", "sys"})


class Harm(NamedTuple):
    """One line of source that could do harm."""

    file: Path
    line: int
    description: str

    def __str__(self) -> str:
        return f"{self.file}, line {self.line}: {self.description}"


def check_harmless(location: ClassLocation) -> None:
    """Raise ConfigurationError if the source of a class could do harm, or cannot be read."""
    if location.source is not None and location.source.is_relative_to(Path(__file__).parents[1]):
        return  # The classes of this package are trusted.
    if location.source is None:
        raise ConfigurationError(f"The source of {location.name} is not available.")
    try:
        harms = find_harm(location.source, location.root)
    except (OSError, SyntaxError, ValueError) as error:
        raise ConfigurationError(f"The source of {location.name} cannot be read: {error}.") from error
    if harms:
        more = f" ({len(harms) - 1} more)" if len(harms) > 1 else ""
        raise ConfigurationError(f"{location.name} may do harm: {harms[0]}{more}.")


def find_harm(source: Path, folder: Path) -> list[Harm]:
    """Return the lines that could do harm in a module, in its parent packages, and in the local modules it imports.

    This is a lint for code from elsewhere, not a sandbox: deliberate attacks can get past it. It has two rules:

    - A module may import only three kinds of modules: standard modules without access to the system or to the
      interpreter's internals, this package's modules for replicated classes, and local modules (in its own directory or
      in ``folder``), which are checked too.
    - Banned names, such as ``eval`` and ``__globals__``, are refused wherever they are written.

    The check looks at names as written, not at their values. So it misses ``queue.threading``: a harmful module that is
    reached as an attribute of a harmless one.

    ``folder`` is the directory that contains the module's top-level package, or the module itself if it has no package.
    Raises OSError or SyntaxError if a file cannot be read.
    """
    harms: list[Harm] = []
    files = _run_by_import(folder, source.relative_to(folder).with_suffix("").parts)
    for file in files:  # The list grows by the local modules that each file imports.
        finder = _HarmFinder(file, folder, ast.parse(file.read_bytes(), filename=str(file)))
        harms += finder.harms
        files += [other for other in dict.fromkeys(finder.others) if other not in files]
    return harms


def _run_by_import(folder: Path, name: Sequence[str]) -> list[Path]:
    """Return the files under ``folder`` that importing the module ``name`` runs: its packages' files, then its own."""
    paths = [folder.joinpath(*name[: count + 1]) for count in range(len(name))]
    return [file for path in paths for file in (path / "__init__.py", path.with_suffix(".py")) if file.is_file()]


class _HarmFinder(ast.NodeVisitor):
    """Finds what could do harm in the source of one module."""

    def __init__(self, file: Path, folder: Path, tree: ast.Module) -> None:
        self.harms: list[Harm] = []
        #: The files of the local modules that this module imports.
        self.others: list[Path] = []
        self._file = file
        self._folder = folder
        self.visit(tree)

    def _note(self, node: ast.AST, description: str) -> None:
        harm = Harm(self._file, getattr(node, "lineno", 1), description)
        if harm not in self.harms:
            self.harms.append(harm)

    # Imports.

    def visit_Import(self, node: ast.Import) -> None:
        """Check the imported modules."""
        for alias in node.names:
            self._check_module(node, alias.name, self._folder)

    def visit_ImportFrom(self, node: ast.ImportFrom) -> None:
        """Check the module, and the names imported from it."""
        folder = self._file.parents[node.level - 1] if 0 < node.level <= len(self._file.parents) else self._folder
        if node.module is not None:
            self._check_module(node, node.module, folder, is_relative=node.level > 0)
        for alias in node.names:
            if node.module is None:
                self._check_module(node, alias.name, folder, is_relative=True)
            else:  # The name may be a module of a package.
                self.others += _run_by_import(folder, [*node.module.split("."), alias.name])
            self._check_name(node, alias.name)
            if node.level == 0 and node.module is not None and _is_harmless(node.module):
                self._check_imported_name(node, node.module, alias.name)

    def _check_module(self, node: ast.AST, name: str, folder: Path, *, is_relative: bool = False) -> None:
        """Check an imported module. A local module is checked as source, even if it is named like a harmless module."""
        own = _run_by_import(folder, name.split("."))
        self.others += own
        if not own and (is_relative or not _is_harmless(name)):
            self._note(node, f"imports {name}, which is not among the modules that are known to do no harm")

    def _check_imported_name(self, node: ast.AST, module: str, name: str) -> None:
        """Check ``from module import name``, where the module itself is harmless."""
        member = vars(import_module(module)).get(name)  # Unlike ``getattr``, this triggers no lazy import.
        if isinstance(member, ModuleType):
            if not _is_harmless(member.__name__):
                self._note(node, f"imports {module}.{name}, a module that could do harm")
        elif name.startswith("_") and not _DUNDER.fullmatch(name):
            self._note(node, f"imports {module}.{name}, which is private")
        elif module in ("concoord", "concoord_ray") and not _is_for_classes(name):
            self._note(node, f"imports {module}.{name}, which is not for replicated classes")

    # Names.

    def visit_Name(self, node: ast.Name) -> None:
        """Report any use of a banned name, even if it is only passed as a value and not called."""
        if node.id in _BY_NAME:
            self._note(node, f"uses {node.id} without a literal attribute name")
        elif node.id in _HARMFUL_BUILTINS:
            self._note(node, f"uses {node.id}")
        else:
            self._check_name(node, node.id)

    def visit_Attribute(self, node: ast.Attribute) -> None:
        """Check an attribute's name. ``self.__dict__``, ``self.os`` and the like are the object's own, and allowed."""
        is_own = isinstance(node.value, ast.Name) and node.value.id == "self"
        if not is_own or node.attr != "__dict__":
            self._check_name(node, node.attr)
        if node.attr in _HARMFUL_ATTRIBUTES and not is_own:
            self._note(node, f"uses .{node.attr}, which may be a module that could do harm")
        self.visit(node.value)

    def visit_MatchClass(self, node: ast.MatchClass) -> None:
        """Check the attributes that a pattern names."""
        for name in node.kwd_attrs:
            self._check_name(node, name)
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        """Check the attribute's name in a call of getattr and the like."""
        by_name = isinstance(node.func, ast.Name) and node.func.id in _BY_NAME
        if by_name and len(node.args) > 1 and isinstance(node.args[1], ast.Constant):
            as_written = ast.Attribute(node.args[0], str(node.args[1].value), ast.Load())
            self.visit(ast.copy_location(as_written, node))
            for argument in (*node.args[2:], *node.keywords):
                self.visit(argument)
        else:
            self.generic_visit(node)

    def visit_Constant(self, node: ast.Constant) -> None:
        """Check a string, which may be the name of an attribute, or a format string that contains such names."""
        if isinstance(node.value, str):
            for name in re.findall(r"__\w+__|(?<=\.)\w+", node.value):
                self._check_name(node, name)

    def visit_Expr(self, node: ast.Expr) -> None:
        """Skip docstrings."""
        if not isinstance(node.value, ast.Constant):
            self.generic_visit(node)

    def _check_name(self, node: ast.AST, name: str) -> None:
        special = _DUNDER.fullmatch(name)
        if (special and special[1] not in _HARMLESS_DUNDERS) or _HARMFUL_NAMES.fullmatch(name):
            self._note(node, f"uses {name}, which gives access to code that could do harm")


def _is_harmless(module: str) -> bool:
    """Return whether a module is known to be harmless."""
    top = module.partition(".")[0]
    return bool({top, top.strip("_")} & _HARMLESS_MODULES) or _OUR_MODULES.fullmatch(module) is not None


def _is_for_classes(name: str) -> bool:
    """Return whether one of this package's public names is meant to be used in replicated classes."""
    is_error = isinstance(getattr(errors, name, None), type)
    is_of_runtime = any(
        getattr(vars(module).get(name), "__module__", "") == module.__name__ for module in _RUNTIME_MODULES
    )
    return is_of_runtime or name == "replicated" or name in objects.__all__ or is_error
