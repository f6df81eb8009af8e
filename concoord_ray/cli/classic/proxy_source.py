"""Generate the source code of a *proxy*: a client stub with a replicated class's methods, for programs without Ray.

A generated method has only a signature and a docstring. A decorator from ``classic.proxy`` (``calls``, ``submits``,
``enters``, ``leaves`` or ``constructs``) replaces its body with the remote call. ``submits`` returns a Future, and
``enters`` returns the proxy if the method returns ``self``. ``names.use`` adds an import, and returns its local name.
"""

from __future__ import annotations

import ast
import contextlib
import inspect
import keyword
import math
import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from inspect import Parameter
from typing import Any

from concoord_ray.inputs.durations import Duration
from concoord_ray.protocol.commands import MethodFlag
from concoord_ray.runtime.accepted_calls import OPERATORS
from concoord_ray.runtime.class_members import getter_of
from concoord_ray.runtime.methods import method_flags
from concoord_ray.runtime.safe_repr import annotations_of
from concoord_ray.runtime.signatures import callers_signature

_LINE_LENGTH = 88
#: The module with the base class and decorators of proxies.
_RUNTIME = "concoord_ray.cli.classic.proxy"
_CONSTRUCTOR = "__concoordinit__"
#: A default with more characters than this appears as ``OWN_DEFAULT`` in a proxy's signature.
_MAX_DEFAULT_LENGTH = 50
_STARS: dict[Any, str] = {Parameter.VAR_POSITIONAL: "*", Parameter.VAR_KEYWORD: "**"}
_MAY_BE_NONE = re.compile(r"\b(_*Any|None|Optional|object)\b")
#: An annotation is copied into a proxy only if it consists of these names.
_PLAIN_TYPES = frozenset({"None", "bool", "bytes", "dict", "float", "frozenset", "int", "list", "set", "str", "tuple"})


def proxy_source(cls: type, name: str, *, futures: bool = False) -> str:
    """Return the source of a proxy's module for a class that is known as ``name``, "module.Class".

    With ``futures``, its methods return a ``concurrent.futures.Future`` at once.

    A proxy's method sends only the arguments that its caller gave. So the object itself applies the defaults, including
    those that no literal can express. The proxy's signatures are only for people and type checkers.

    Annotations of Python's builtin types are copied. Others become Any: their modules may be missing in the client.

    The text is formatted as ``ruff format`` and ``black`` would.
    """
    flags = method_flags(cls)
    methods = list(_methods_to_write(cls, flags))
    class_name = name.rpartition(".")[2]
    names = _ProxyImports(class_name, methods)
    base = names.use(_RUNTIME, "Proxy")
    parts = [_docstring(inspect.cleandoc(cls.__doc__ or "") or f"A proxy of ``{name}``.")]
    if cls.__init__ is not object.__init__:  # type: ignore[misc]  # It is only compared.
        again = "Run the constructor of the object again, for everybody: see ``Proxy``."
        # The proxy's own ``__init__`` connects, so the class's constructor becomes the method ``__concoordinit__``.
        parts.append(_ProxyMethod(cls, "__init__", names).text(_CONSTRUCTOR, "constructs", "None", again))
    parts += (_method_source(cls, method, flags, names, futures=futures) for method in methods)
    docstring = _docstring(
        f"A proxy of ``{name}``: its methods are those of the object that the ensemble has.\n\n"
        f'``{class_name}("127.0.0.1:14000")`` connects, and needs no Ray. If the ensemble has a security\n'
        f"token, set the environment variable CONCOORD_TOKEN. The decorators make the calls."
    )
    head = "\n\n".join([docstring, "from __future__ import annotations", *names.imports()])
    body = textwrap.indent("\n\n".join(parts), "    ")
    return f"{head}\n\n\nclass {class_name}({base}):\n{body}\n"


def _methods_to_write(cls: type, methods: Mapping[str, int]) -> Iterator[str]:
    """Yield the names of the methods to generate, in order of definition, with inherited methods last.

    If the class has ``acquire`` and ``release``, or its ``__enter__`` runs in the client (``IN_CALLER``), then
    ``__enter__`` and ``__exit__`` are left out: the base class ``Proxy`` implements ``with``, as handles do.
    """
    is_lock = "acquire" in methods and "release" in methods
    has_custom_enter = "__enter__" in methods and not methods["__enter__"] & MethodFlag.IN_CALLER
    omitted = set() if has_custom_enter and not is_lock else {"__enter__", "__exit__"}
    for name in dict.fromkeys(name for base in cls.__mro__ for name in vars(base)):
        if name in methods and name not in omitted and name.isidentifier() and not keyword.iskeyword(name):
            yield name


def _method_source(cls: type, name: str, flags: Mapping[str, int], names: _ProxyImports, *, futures: bool) -> str:
    """Return the source of one proxy method, with the right decorator. Operators and properties always block."""
    method = _ProxyMethod(cls, name, names)
    if name == "__enter__" and method.returns_self():
        return method.text(name, "enters", names.class_name)
    result = method.annotation("return")
    if name == "__exit__":  # Declare the result as None, or type checkers may assume that ``with`` suppresses errors.
        return method.text(name, "leaves", "None")
    if name in ("__enter__", "__iter__"):  # These often return ``self``, even without such an annotation.
        return method.text(name, "enters", result)
    if flags[name] & MethodFlag.PROPERTY:
        return f"@{names.use('builtins', 'property')}\n{method.text(name, 'calls', result)}"
    if futures and not flags[name] & MethodFlag.IN_CALLER and name not in OPERATORS:  # IN_CALLER: runs in the client.
        return method.text(name, "submits", f"{names.use('concurrent.futures', 'Future')}[{result}]")
    return method.text(name, "calls", result)


class _ProxyImports:
    """The imports of the proxy's module, each with a unique local name."""

    def __init__(self, class_name: str, methods: Iterable[str]) -> None:
        #: The name of the proxy's class.
        self.class_name = class_name
        self._taken = {class_name, *methods}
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
        """Format the import statements for these (module, name) pairs, sorted and wrapped as isort would."""
        lines: list[tuple[str, str]] = []
        plain: dict[str, list[str]] = {}
        for module, name in keys:
            local = self._imported[module, name]
            if local != name:  # The name clashes with another in the proxy, such as a method's, so it has an alias.
                lines.append((module, f"from {module} import {name} as {local}"))
            elif module != "builtins":
                plain.setdefault(module, []).append(name)
        for module, names in plain.items():
            # Constants, then classes, then functions, as isort orders them.
            names.sort(key=lambda name: (not name.isupper(), not name[:1].isupper(), name))
            line = f"from {module} import {', '.join(names)}"
            if len(line) > _LINE_LENGTH - 4:
                line = f"from {module} import (\n" + "".join(f"    {name},\n" for name in names) + ")"
            lines.append((module, line))
        return "\n".join(line for _, line in sorted(lines))


class _ProxyMethod:
    """One method of the class, to be written into the proxy."""

    def __init__(self, cls: type, name: str, names: _ProxyImports) -> None:
        """Read the docstring, signature and annotations of the method ``name``, to copy them into the proxy."""
        method = getter_of(getattr(cls, name))  # For a property, its getter.
        self._cls = cls
        self._names = names
        # An operator without a docstring would inherit Python's, such as "Return self==value."
        inherits_pythons_doc = name in OPERATORS and not method.__doc__
        self._doc = "" if inherits_pythons_doc else inspect.getdoc(method) or ""
        # Without ``self``. None makes the proxy accept any arguments: ``leaves`` needs no particular signature.
        self._signature = None if name == "__exit__" else callers_signature(cls, name)
        annotations = annotations_of(inspect.unwrap(method)) if callable(method) else {}
        self._globals = getattr(inspect.unwrap(method), "__globals__", {}) if callable(method) else {}
        #: The annotations as source code, by parameter name.
        self._annotations = {
            parameter: annotation.strip("'\"") if isinstance(annotation, str) else inspect.formatannotation(annotation)
            for parameter, annotation in annotations.items()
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
        plain_types = _PLAIN_TYPES
        if "Duration" in written and self._globals.get("Duration") is Duration:
            written = re.sub(r"\bDuration\b", "float | timedelta", written)
            plain_types |= {"timedelta"}
        words = set(re.findall(r"\w+", written))
        if words and words <= plain_types and re.fullmatch(r"[\w\[\]|,. ]+", written):
            with contextlib.suppress(SyntaxError):  # A string annotation may not be valid Python.
                written = ast.unparse(ast.parse(written, mode="eval"))
                return re.sub(r"\w+", lambda word: self._imported_type(word[0]), written)
        return self._names.use("typing", "Any")

    def _imported_type(self, name: str) -> str:
        return self._names.use("datetime" if name == "timedelta" else "builtins", name)

    def returns_self(self) -> bool:
        """Return whether the method's return annotation is ``Self`` or the name of its class."""
        return self._annotations.get("return") in ("Self", "typing.Self", self._cls.__name__)

    def _header(self, name: str, result: str) -> str:
        parameters = list(self._parameters())
        line = f"def {name}({', '.join(parameters)}) -> {result}:"
        if len(line) <= _LINE_LENGTH - 4:
            return line
        lines = [f"def {name}(", *(f"    {parameter}," for parameter in parameters), f") -> {result}:"]
        # If a line is still too long, keep formatters from splitting its annotation.
        return "\n".join(lines) + ("  # fmt: skip" if max(map(len, lines)) > _LINE_LENGTH - 4 else "")

    def _parameters(self) -> Iterator[str]:
        """Yield the items of the method's parameter list, including ``self`` and the markers "/" and "*"."""
        if self._signature is None:
            unknown = self._names.use("typing", "Any")
            yield from ("self", f"*args: {unknown}", f"**kwargs: {unknown}")
            return
        yield "_self" if "self" in self._signature.parameters else "self"  # A parameter may have taken that name.
        previous = None
        for parameter in self._signature.parameters.values():
            kind = parameter.kind
            if previous == Parameter.POSITIONAL_ONLY and kind != Parameter.POSITIONAL_ONLY:
                yield "/"
            if kind == Parameter.KEYWORD_ONLY and previous not in (Parameter.KEYWORD_ONLY, Parameter.VAR_POSITIONAL):
                yield "*"
            yield self._parameter(parameter)
            previous = kind
        if previous == Parameter.POSITIONAL_ONLY:
            yield "/"

    def _parameter(self, parameter: Parameter) -> str:
        stars = _STARS.get(parameter.kind, "")
        annotation = self.annotation(parameter.name)
        if parameter.default is None and not _MAY_BE_NONE.search(annotation):
            annotation += " | None"
        default = "" if parameter.default is Parameter.empty else f" = {self._default(parameter.default)}"
        return f"{stars}{parameter.name}: {annotation}{default}"

    def _default(self, value: Any) -> str:
        written = literal(value)
        if written is None or len(written) > _MAX_DEFAULT_LENGTH:
            return self._names.use(_RUNTIME, "OWN_DEFAULT")
        return written


def literal(value: Any) -> str | None:
    """Return a parameter's default value as source code, or None if no literal can express it."""
    kind = type(value)
    if value is None or kind in (bool, int):
        return repr(value)
    if kind is float:
        return repr(value).replace("e+", "e") if math.isfinite(value) else None  # Formatters write 1e30, not 1e+30.
    if kind is str:
        return _quoted(value)
    if kind is bytes:
        return None if b"'" in value or b'"' in value else f'b"{repr(value)[2:-1]}"'  # Avoid escaping quotes.
    if kind in (tuple, list):
        return _sequence_literal(value)
    if kind is dict:
        return _dict_literal(value)
    return None


def _sequence_literal(sequence: tuple[Any, ...] | list[Any]) -> str | None:
    items = [literal(item) for item in sequence]
    if None in items:
        return None
    inside = ", ".join(map(str, items))
    if isinstance(sequence, list):
        return f"[{inside}]"
    return f"({inside},)" if len(items) == 1 else f"({inside})"


def _dict_literal(mapping: dict[Any, Any]) -> str | None:
    entries = [(literal(key), literal(value)) for key, value in mapping.items()]
    if any(None in entry for entry in entries):
        return None
    return "{" + ", ".join(f"{key}: {value}" for key, value in entries) + "}"


def _quoted(text: str) -> str:
    """Return ``text`` as a string literal, with the quotes that ``ruff format`` and ``black`` would choose."""
    inside = repr(f'"{text}')[2:-1]  # The added double quote makes repr use single quotes.
    if text.count('"') > text.count("'"):
        return f"'{inside}'"
    return '"' + inside.replace("\\'", "'").replace('"', '\\"') + '"'


def _docstring(text: str) -> str:
    """Return ``text`` as a docstring in triple quotes, with everything escaped that would end or change it."""
    text = "\n".join(line.rstrip() for line in text.strip().split("\n"))
    escaped = "".join(map(_escape_in_docstring, text)).replace('"""', '\\"\\"\\"')
    # A space keeps a quote at either end apart from the triple quotes.
    if text.startswith('"'):
        escaped = f" {escaped}"
    if "\n" in escaped:
        escaped += "\n"  # A multi-line docstring has its closing quotes on their own line.
    elif escaped.endswith('"'):
        escaped += " "
    return f'"""{escaped}"""'


def _escape_in_docstring(character: str) -> str:
    is_plain = character == "\n" or (character.isprintable() and character != "\\")
    return character if is_plain else _quoted(character)[1:-1]
