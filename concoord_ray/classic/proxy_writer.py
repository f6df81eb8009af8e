"""``concoord object``: write a proxy of a replicated class, for programs without Ray. Needs no cluster."""

from __future__ import annotations

import argparse
import ast
import contextlib
import hashlib
import inspect
import keyword
import math
import os
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from concoord_ray import errors, objects
from concoord_ray.api.determinism_scan import findings
from concoord_ray.classic import user_classes
from concoord_ray.classic.user_classes import ClassLocation
from concoord_ray.errors import ConfigurationError
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.runtime import context, timer, typed
from concoord_ray.runtime import methods as runtime_methods
from concoord_ray.runtime.class_members import getter_of
from concoord_ray.runtime.methods import OPERATORS, check_names, method_flags
from concoord_ray.runtime.safe_repr import annotations_of, text_of
from concoord_ray.runtime.signatures import callers_signature

_CHECKSUM = "# Checksum of the rest: "

_HARMLESS_MODULES, _BUILTINS, _SPECIAL = (
    frozenset(names.split())
    for names in (
        """
        __future__ abc array base64 binascii bisect calendar cmath collections colorsys contextlib copy dataclasses
        datetime decimal difflib enum fractions functools graphlib hashlib heapq hmac html itertools json keyword math
        numbers operator queue random re statistics string struct textwrap time typing typing_extensions unicodedata
        uuid zlib zoneinfo
        """,
        # Builtins that run code, open files, or return the variables of modules.
        "breakpoint compile copyright credits eval exec exit globals help input license locals open quit vars",
        # Double-underscore names that are operators, or only describe their object.
        """
        abs add aenter aexit aiter all and anext annotations await bool bytes call ceil class complex concoordinit
        contains copy deepcopy delitem divmod doc enter eq exit file float floor floordiv format ge getitem getnewargs
        getstate gt hash iadd iand ifloordiv ilshift imatmul imod imul index init int invert ior ipow irshift isub iter
        itruediv ixor le len length_hint lshift lt main match_args matmul missing mod module mul name ne neg new next or
        pos post_init pow qualname radd rand rdivmod repr reversed rfloordiv rlshift rmatmul rmod rmul ror round rpow
        rrshift rshift rsub rtruediv rxor setitem setstate slots str sub truediv trunc version xor
        """,
    )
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
_INSIDES = re.compile(
    r"(ag|cr|gi|tb)_(await|code|frame|next|yieldfrom)|f_(back|builtins|code|globals|locals)|mro|attrgetter|methodcaller"
    r"|Formatter|ForwardRef|evaluate_forward_ref|get_annotations|get_type_hints|singledispatch(method)?"
)
_DUNDER = re.compile(r"__(\w+)__")
#: Attributes by which a harmless module may expose a harmful one, as ``random._os`` does.
_HARMFUL_ATTRIBUTES = frozenset({"_os", "_sys", "bltns", "builtins", "os", "sys"})

_LINE_LENGTH = 88
#: The module with the base class and decorators of proxies.
_RUNTIME = "concoord_ray.classic.proxy"
_CONSTRUCTOR = "__concoordinit__"
#: A default with more characters than this appears as ``OWN_DEFAULT`` in a proxy's signature.
_LONGEST_DEFAULT = 50
_MAY_BE_NONE = re.compile(r"\b(_*Any|None|Optional|object)\b")

#: An annotation is copied into a proxy only if it consists of these names.
_PLAIN_TYPES = frozenset({"None", "bool", "bytes", "dict", "float", "frozenset", "int", "list", "set", "str", "tuple"})


def add_parser(subparsers: Any, _: argparse.ArgumentParser) -> None:
    """Add the subcommand."""
    parser = subparsers.add_parser(
        "object",
        help="write a proxy of a class, for programs without Ray",
        description="Write <module>proxy.py beside the source of a class, with a class of the same name whose methods "
        "call the replicated object; or <module><class>proxy.py, if the first is the proxy of another class. It needs "
        "no cluster. A class is looked for in the current directory, on PYTHONPATH, and then among those that come "
        "with the package, such as semaphore.Semaphore; for these the file is written into the current directory.",
    )
    parser.add_argument("-o", "--objectname", required=True, metavar="MODULE.CLASS", help="the class")
    parser.add_argument(
        "-p",
        "--proxytype",
        type=int,
        choices=range(4),
        default=0,
        metavar="0-3",
        help="0 and 1: methods wait for their result; 2 and 3: they give a concurrent.futures.Future at once, so that "
        "many calls travel together (len(x), x[key] and the like wait); default: %(default)s",
    )
    parser.add_argument(
        "-t",
        "--token",
        help="accepted as ConCoord did, but not written into the file, which people commit: a proxy takes the security "
        "token from the environment variable CONCOORD_TOKEN, or from token=",
    )
    parser.add_argument(
        "-s",
        "--safe",
        action="store_true",
        help="refuse a class whose source could do harm, before any of it runs. This is a lint and no sandbox: a "
        "deliberate attack can bypass it",
    )
    parser.add_argument("-v", "--verbose", action="store_true", help="say what is done, and what may be wrong")
    parser.add_argument("--force", action="store_true", help="replace the file also if it was edited, or is another's")
    parser.set_defaults(run=run)


def run(options: argparse.Namespace) -> int:
    """Write the proxy, and print where it is."""

    def say(text: str, *, always: bool = False) -> None:
        if always or options.verbose:
            print(f"concoord object: {text}", file=sys.stderr)

    location = user_classes.locate(options.objectname)
    say(f"{location.name} is in {location.source or location.module}.")
    if options.safe:
        _check_harmless(location)
        say("nothing in its source is known to do harm.")
    cls = user_classes.load(location)
    try:
        methods = method_flags(cls)
        found = findings(cls, methods) if location.top is not None else []
        text = proxy_source(cls, location.name, futures=options.proxytype >= 2)
    except Exception as error:  # Inspecting a user's class may raise anything.
        raise ConfigurationError(
            f"{location.name} cannot be inspected: {type(error).__name__}: {text_of(error)}."
        ) from error
    check_names(cls, methods)
    for finding in found:
        if finding.rule.is_sure and options.safe:
            raise ConfigurationError(str(finding))
        say(f"warning: {finding}", always=finding.rule.is_sure)
    command = f"concoord object -o {location.name} -p {options.proxytype}"
    _write(location.proxy, f"# Written by: {command}\n", text, force=options.force)
    print(f"Wrote {os.path.relpath(location.proxy)}: from {location.proxy_module} import {location.class_name}")
    if options.token is not None:
        say("the token is not in it: set CONCOORD_TOKEN where the proxy is used, or give it token=.", always=True)
    return 0


def _check_harmless(location: ClassLocation) -> None:
    if location.source is not None and location.source.is_relative_to(Path(__file__).parents[1]):
        return  # The classes of this package are trusted.
    if location.source is None:
        raise ConfigurationError(f"The source of {location.name} is not available.")
    try:
        found = find_harm(location.source, location.root)
    except (OSError, SyntaxError, ValueError) as error:
        raise ConfigurationError(f"The source of {location.name} cannot be read: {error}.") from error
    if found:
        more = f" ({len(found) - 1} more)" if len(found) > 1 else ""
        raise ConfigurationError(f"{location.name} may do harm: {found[0]}{more}.")


def _write(file: Path, origin: str, text: str, *, force: bool) -> None:
    """Write a proxy's file. Without ``force``, refuse to replace a file that was edited."""
    file = file.resolve()  # Replace the target of a symbolic link, not the link.
    try:
        if file.exists() and not force and not _is_as_written(file.read_text(encoding="utf-8", errors="replace")):
            raise ConfigurationError(
                f"{file} was edited, or was not written by this command: move it away, or replace it with --force."
            )
        new = file.with_name(f".{file.name}.{os.getpid()}")
        try:
            new.write_text(f"{origin}{_CHECKSUM}{_checksum(text)}\n{text}", encoding="utf-8")
            new.replace(file)
        finally:
            new.unlink(missing_ok=True)
    except OSError as error:
        raise ConfigurationError(f"{file} cannot be written: {error.strerror}.") from error


def _is_as_written(text: str) -> bool:
    _, _, rest = text.partition("\n")
    checksum, _, rest = rest.partition("\n")
    return checksum == f"{_CHECKSUM}{_checksum(rest)}"


def _checksum(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


# Checking source code before it is imported.


class Harm(NamedTuple):
    """One line of source that could do harm."""

    file: Path
    line: int
    what: str

    def __str__(self) -> str:
        return f"{self.file}, line {self.line}: {self.what}"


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
    found: list[Harm] = []
    files = _run_by_import(folder, source.relative_to(folder).with_suffix("").parts)
    for file in files:
        finder = _HarmFinder(file, folder, ast.parse(file.read_bytes(), filename=str(file)))
        found += finder.found
        files += [each for each in dict.fromkeys(finder.others) if each not in files]
    return found


def _run_by_import(folder: Path, name: Sequence[str]) -> list[Path]:
    """Return the files under ``folder`` that importing the module ``name`` runs: its packages' files, then its own."""
    paths = [folder.joinpath(*name[: count + 1]) for count in range(len(name))]
    return [file for at in paths for file in (at / "__init__.py", at.with_suffix(".py")) if file.is_file()]


class _HarmFinder(ast.NodeVisitor):
    """Finds what could do harm in the source of one module."""

    def __init__(self, file: Path, folder: Path, tree: ast.Module) -> None:
        self.found: list[Harm] = []
        #: The files of the local modules that this module imports.
        self.others: list[Path] = []
        self._file = file
        self._folder = folder
        self.visit(tree)

    def _note(self, node: ast.AST, what: str) -> None:
        harm = Harm(self._file, getattr(node, "lineno", 1), what)
        if harm not in self.found:
            self.found.append(harm)

    # Imports.

    def visit_Import(self, node: ast.Import) -> None:
        """Check the imported modules."""
        for each in node.names:
            self._judge_module(node, each.name, self._folder)

    def visit_ImportFrom(self, node: ast.ImportFrom) -> None:
        """Check the module, and the names imported from it."""
        folder = self._file.parents[node.level - 1] if 0 < node.level <= len(self._file.parents) else self._folder
        if node.module is not None:
            self._judge_module(node, node.module, folder, is_relative=node.level > 0)
        for each in node.names:
            if node.module is None:
                self._judge_module(node, each.name, folder, is_relative=True)
            else:  # The name may be a module of a package.
                self.others += _run_by_import(folder, [*node.module.split("."), each.name])
            self._judge_name(node, each.name)
            if node.level == 0 and node.module is not None and _is_harmless(node.module):
                self._judge_imported_name(node, node.module, each.name)

    def _judge_module(self, node: ast.AST, name: str, folder: Path, *, is_relative: bool = False) -> None:
        """Check an imported module. A local module is checked as source, even if it is named like a harmless module."""
        own = _run_by_import(folder, name.split("."))
        self.others += own
        if not own and (is_relative or not _is_harmless(name)):
            self._note(node, f"imports {name}, which is not among the modules that are known to do no harm")

    def _judge_imported_name(self, node: ast.AST, module: str, name: str) -> None:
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
        elif node.id in _BUILTINS:
            self._note(node, f"uses {node.id}")
        else:
            self._judge_name(node, node.id)

    def visit_Attribute(self, node: ast.Attribute) -> None:
        """Check an attribute's name. ``self.__dict__``, ``self.os`` and the like are the object's own, and allowed."""
        is_own = isinstance(node.value, ast.Name) and node.value.id == "self"
        if not is_own or node.attr != "__dict__":
            self._judge_name(node, node.attr)
        if node.attr in _HARMFUL_ATTRIBUTES and not is_own:
            self._note(node, f"uses .{node.attr}, which may be a module that could do harm")
        self.visit(node.value)

    def visit_MatchClass(self, node: ast.MatchClass) -> None:
        """Check the attributes that a pattern names."""
        for name in node.kwd_attrs:
            self._judge_name(node, name)
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        """Check the attribute's name in a call of getattr and the like."""
        by_name = isinstance(node.func, ast.Name) and node.func.id in _BY_NAME
        if by_name and len(node.args) > 1 and isinstance(node.args[1], ast.Constant):
            as_written = ast.Attribute(node.args[0], str(node.args[1].value), ast.Load())
            self.visit(ast.copy_location(as_written, node))
            for each in (*node.args[2:], *node.keywords):
                self.visit(each)
        else:
            self.generic_visit(node)

    def visit_Constant(self, node: ast.Constant) -> None:
        """Check a string, which may be the name of an attribute, or a format string that contains such names."""
        for found in re.findall(r"__\w+__|(?<=\.)\w+", node.value) if isinstance(node.value, str) else ():
            self._judge_name(node, found)

    def visit_Expr(self, node: ast.Expr) -> None:
        """Skip docstrings."""
        if not isinstance(node.value, ast.Constant):
            self.generic_visit(node)

    def _judge_name(self, node: ast.AST, name: str) -> None:
        special = _DUNDER.fullmatch(name)
        if (special and special[1] not in _SPECIAL) or _INSIDES.fullmatch(name):
            self._note(node, f"uses {name}, which gives access to code that could do harm")


def _is_harmless(module: str) -> bool:
    """Return whether a module is known to be harmless."""
    top = module.partition(".")[0]
    return bool({top, top.strip("_")} & _HARMLESS_MODULES) or _OUR_MODULES.fullmatch(module) is not None


def _is_for_classes(name: str) -> bool:
    is_error = isinstance(getattr(errors, name, None), type)
    is_of_runtime = any(getattr(vars(each).get(name), "__module__", "") == each.__name__ for each in _RUNTIME_MODULES)
    return is_of_runtime or name == "replicated" or name in objects.__all__ or is_error


# The source of a proxy.


def proxy_source(cls: type, name: str, *, futures: bool = False) -> str:
    """Return the source of a proxy's module for a class that is known as ``name``, "module.Class".

    With ``futures``, its methods return a ``concurrent.futures.Future`` at once.

    A proxy's method sends only the arguments that its caller gave. So the object itself applies the defaults, including
    those that no literal can express. The proxy's signatures are only for people and type checkers.

    Annotations of builtin types are copied. Others become Any: their modules may be missing where the proxy runs.

    The text is formatted as ``ruff format`` and ``black`` would.
    """
    flags = method_flags(cls)
    methods = list(_in_order(cls, flags))
    own = name.rpartition(".")[2]
    names = _Names(own, methods)
    base = names.use(_RUNTIME, "Proxy")
    parts = [_docstring(inspect.cleandoc(cls.__doc__ or "") or f"A proxy of ``{name}``.")]
    if cls.__init__ is not object.__init__:  # type: ignore[misc]  # It is only looked at.
        again = "Run the constructor of the object again, for everybody: see ``Proxy``."
        parts.append(_ProxyMethod(cls, "__init__", names).text(_CONSTRUCTOR, "constructs", "None", again))
    parts += (_written(cls, method, flags, names, futures=futures) for method in methods)
    docstring = _docstring(
        f"A proxy of ``{name}``: its methods are those of the object that the ensemble has.\n\n"
        f'``{own}("127.0.0.1:14000")`` connects, and needs no Ray. If the ensemble has a security\n'
        f"token, set the environment variable CONCOORD_TOKEN. The decorators make the calls."
    )
    head = "\n\n".join([docstring, "from __future__ import annotations", *names.imports()])
    return f"{head}\n\n\nclass {own}({base}):\n{textwrap.indent(f'{chr(10)}{chr(10)}'.join(parts), '    ')}\n"


def _in_order(cls: type, methods: Mapping[str, int]) -> Iterator[str]:
    """Yield the methods in the order of their definition, those of base classes last.

    If the class has ``acquire`` and ``release``, its ``__enter__`` and ``__exit__`` are left out: ``with proxy`` then
    acquires and releases, as ``with handle`` does. The same holds for an ``__enter__`` that runs in the caller.
    """
    is_lock = "acquire" in methods and "release" in methods
    has_own_block = "__enter__" in methods and not methods["__enter__"] & MethodFlag.IN_CALLER
    unwritten = set() if has_own_block and not is_lock else {"__enter__", "__exit__"}
    for name in dict.fromkeys(name for base in cls.__mro__ for name in vars(base)):
        if name in methods and name not in unwritten and name.isidentifier() and not keyword.iskeyword(name):
            yield name


def _written(cls: type, name: str, flags: Mapping[str, int], names: _Names, *, futures: bool) -> str:
    """Return the source of one method. Operators and properties always wait for their result."""
    method = _ProxyMethod(cls, name, names)
    if name == "__enter__" and method.gives_itself():
        return method.text(name, "enters", names.own)
    result = method.annotation("return")
    if name == "__exit__":  # Unless it is annotated as None, type checkers may assume that it suppresses errors.
        return method.text(name, "leaves", "None")
    if name in ("__enter__", "__iter__"):
        return method.text(name, "enters", result)
    if flags[name] & MethodFlag.PROPERTY:
        return f"@{names.use('builtins', 'property')}\n{method.text(name, 'calls', result)}"
    if futures and not flags[name] & MethodFlag.IN_CALLER and name not in OPERATORS:
        return method.text(name, "submits", f"{names.use('concurrent.futures', 'Future')}[{result}]")
    return method.text(name, "calls", result)


class _Names:
    """The imports of the proxy's module, each with a unique local name."""

    def __init__(self, own: str, methods: Iterable[str]) -> None:
        #: The name of the proxy's class.
        self.own = own
        self._taken = {own, *methods}
        self._imported: dict[tuple[str, str], str] = {}

    def use(self, module: str, name: str) -> str:
        """Add ``from module import name`` to the proxy's imports, and return the name to use for it in the proxy."""
        if (module, name) not in self._imported:
            local = name
            while local in self._taken:
                local = f"_{local}"
            self._taken.add(local)
            self._imported[module, name] = local
        return self._imported[module, name]

    def imports(self) -> Iterator[str]:
        """Yield the import statements, in groups."""
        ours = [key for key in self._imported if key[0] == _RUNTIME]
        standard = [key for key in self._imported if key not in ours]
        yield from filter(None, map(self._lines, (standard, ours)))

    def _lines(self, keys: Iterable[tuple[str, str]]) -> str:
        lines: list[tuple[str, str]] = []
        plain: dict[str, list[str]] = {}
        for module, name in keys:
            local = self._imported[module, name]
            if local != name:
                lines.append((module, f"from {module} import {name} as {local}"))
            elif module != "builtins":
                plain.setdefault(module, []).append(name)
        for module, names in plain.items():
            names.sort(key=lambda name: (not name.isupper(), not name[:1].isupper(), name))
            line = f"from {module} import {', '.join(names)}"
            if len(line) > _LINE_LENGTH - 4:  # Leave room for an indentation.
                line = f"from {module} import (\n" + "".join(f"    {name},\n" for name in names) + ")"
            lines.append((module, line))
        return "\n".join(line for _, line in sorted(lines))


class _ProxyMethod:
    """One method of the class, to be written into the proxy."""

    def __init__(self, cls: type, name: str, names: _Names) -> None:
        method = getter_of(getattr(cls, name))
        self._cls = cls
        self._names = names
        self._doc = (inspect.getdoc(method) if method.__doc__ or name not in OPERATORS else "") or ""
        self._signature = None if name == "__exit__" else callers_signature(cls, name)
        self._annotations = {
            of: each.strip("'\"") if isinstance(each, str) else inspect.formatannotation(each)
            for of, each in (annotations_of(inspect.unwrap(method)) if callable(method) else {}).items()
        }

    def text(self, name: str, decorator: str, result: str, doc: str = "") -> str:
        """Return the source of the proxy's method."""
        header = self._header(name, result)
        body = [_docstring(doc or self._doc)] if doc or self._doc else []
        body.append("raise NotImplementedError")
        return "\n".join([f"@{self._names.use(_RUNTIME, decorator)}", header, textwrap.indent("\n".join(body), "    ")])

    def annotation(self, of: str) -> str:
        """Return the annotation in the proxy for the parameter ``of``, or for the result if ``of`` is "return"."""
        written = self._annotations.get(of, "")
        words = set(re.findall(r"\w+", written))
        if words and words <= _PLAIN_TYPES and re.fullmatch(r"[\w\[\]|,. ]+", written):
            with contextlib.suppress(SyntaxError):  # A string annotation may not be valid Python.
                written = ast.unparse(ast.parse(written, mode="eval"))
                return re.sub(r"\w+", lambda word: self._names.use("builtins", word[0]), written)
        return self._names.use("typing", "Any")

    def gives_itself(self) -> bool:
        """Return whether the method's return annotation is ``Self`` or the name of its class."""
        return self._annotations.get("return") in ("Self", "typing.Self", self._cls.__name__)

    def _header(self, name: str, result: str) -> str:
        parameters = list(self._parameters())
        line = f"def {name}({', '.join(parameters)}) -> {result}:"
        if len(line) <= _LINE_LENGTH - 4:
            return line
        lines = [f"def {name}(", *(f"    {each}," for each in parameters), f") -> {result}:"]
        # If a line is still too long, keep formatters from splitting its annotation.
        return "\n".join(lines) + ("  # fmt: skip" if max(map(len, lines)) > _LINE_LENGTH - 4 else "")

    def _parameters(self) -> Iterator[str]:
        if self._signature is None:
            unknown = self._names.use("typing", "Any")
            yield from ("self", f"*args: {unknown}", f"**kwargs: {unknown}")
            return
        given = list(self._signature.parameters.values())
        yield "_self" if any(each.name == "self" for each in given) else "self"
        before = None
        for each in given:
            if before == each.POSITIONAL_ONLY != each.kind:
                yield "/"
            if each.kind == each.KEYWORD_ONLY and before not in (each.KEYWORD_ONLY, each.VAR_POSITIONAL):
                yield "*"
            before = each.kind
            stars = "*" * (each.kind == each.VAR_POSITIONAL) + "**" * (each.kind == each.VAR_KEYWORD)
            annotation = self.annotation(each.name)
            if each.default is None and not _MAY_BE_NONE.search(annotation):
                annotation += " | None"
            default = "" if each.default is each.empty else f" = {self._default(each.default)}"
            yield f"{stars}{each.name}: {annotation}{default}"
        if before == inspect.Parameter.POSITIONAL_ONLY:
            yield "/"

    def _default(self, value: Any) -> str:
        written = literal(value)
        if written is None or len(written) > _LONGEST_DEFAULT:
            return self._names.use(_RUNTIME, "OWN_DEFAULT")
        return written


# Literals, written as ``ruff format`` and ``black`` would write them.


def literal(value: Any) -> str | None:
    """Return a value as source code, None if no literal can express it."""
    kind = type(value)
    if value is None or kind in (bool, int):
        return repr(value)
    if kind is float:
        return repr(value).replace("e+", "e") if math.isfinite(value) else None
    if kind is str:
        return _quoted(value)
    if kind is bytes:
        return None if b"'" in value or b'"' in value else f'b"{repr(value)[2:-1]}"'
    if kind in (tuple, list):
        items = [literal(each) for each in value]
        begin, end = "()" if kind is tuple else "[]"
        inside = ", ".join(map(str, items)) + ("," if kind is tuple and len(items) == 1 else "")
        return None if None in items else f"{begin}{inside}{end}"
    if kind is dict:
        entries = [(literal(key), literal(each)) for key, each in value.items()]
        is_literal = all(None not in entry for entry in entries)
        return "{" + ", ".join(f"{key}: {each}" for key, each in entries) + "}" if is_literal else None
    return None


def _quoted(text: str) -> str:
    """Return ``text`` as a string literal, with the quotes that ``ruff format`` and ``black`` would choose."""
    inside = repr(f'"{text}')[2:-1]  # The added double quote makes repr use single quotes.
    if text.count('"') > text.count("'"):
        return f"'{inside}'"
    return '"' + inside.replace("\\'", "'").replace('"', '\\"') + '"'


def _docstring(text: str) -> str:
    text = "\n".join(line.rstrip() for line in text.strip().split("\n"))
    shown = "".join(
        each if each == "\n" or (each.isprintable() and each != "\\") else _quoted(each)[1:-1] for each in text
    )
    shown = " " * shown.startswith('"') + shown.replace('"""', '\\"\\"\\"')
    return f'"""{shown}\n"""' if "\n" in shown else f'"""{shown}{" " * shown.endswith(chr(34))}"""'
