"""Find and import a class by the name given to a command: ``module.Class``.

The search order is: the current directory, the directories in ``PYTHONPATH``, the built-in classes, installed packages.
Built-in classes are also found by the original ConCoord's names (``semaphore.Semaphore``,
``concoord.object.rlock.RLock``). A class's *proxy* is the client stub that ``concoord object`` generates for it. A
``ClassLocation``'s ``top`` is the spec of the user's top-level package or module; None for a built-in or installed
class.

Every problem with a name or a module is raised as a ConfigurationError of one line.
"""

from __future__ import annotations

import contextlib
import difflib
import keyword
import os
import re
import sys
import traceback
from collections.abc import Iterable, Iterator
from importlib import import_module, invalidate_caches
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from concoord_ray import objects
from concoord_ray.cli.classic import samples
from concoord_ray.errors import ConfigurationError
from concoord_ray.runtime.safe_repr import text_of

_OURS = __name__.partition(".")[0]
#: Maximum number of classes that an error names.
_SHOWN_CLASSES = 10


class ClassLocation(NamedTuple):
    """The location of a class, found without running its module."""

    module: str
    class_name: str
    #: The module's source file.
    source: Path | None
    #: The spec of the top-level package or module in the name. It is None for built-in and installed classes.
    top: ModuleSpec | None

    @property
    def name(self) -> str:
        """The name, as "module.Class"."""
        return f"{self.module}.{self.class_name}"

    @property
    def folder(self) -> Path:
        """The directory for the class's proxy: next to the user's source file, or else the current directory."""
        return _current_directory() if self.top is None or self.source is None else self.source.parent

    @property
    def proxy_module(self) -> str:
        """The name of the proxy's module, in the same package as the user's own source.

        The name is ``<module>proxy``, or ``<module><class>proxy`` if the proxy of another class has taken that name.
        """
        # The proxy of a built-in or installed class goes into the current directory, so it has no package prefix.
        module = self.module.rpartition(".")[2] if self.top is None else self.module
        existing = ""
        with contextlib.suppress(OSError):  # No proxy exists yet. Other errors show when the proxy is written.
            existing = (self.folder / f"{module.rpartition('.')[2]}proxy.py").read_text("utf-8", "replace")
        header = re.match(r"# Written by: concoord object -o [\w.]+\.(\w+) ", existing)  # The header names the class.
        is_taken = header is not None and header[1] != self.class_name
        return f"{module}{self.class_name.lower() if is_taken else ''}proxy"

    @property
    def proxy(self) -> Path:
        """The path of the proxy's file."""
        return self.folder / f"{self.proxy_module.rpartition('.')[2]}.py"

    @property
    def root(self) -> Path:
        """The directory that contains the user's top-level package or module, as it would appear on ``sys.path``."""
        if self.source is None:
            return _current_directory()
        if self.top is None:
            return self.source.parent
        depth = self.module.count(".")
        if self.source.name == "__init__.py":  # The module is a package, with a directory of its own.
            depth += 1
        return self.source.parents[depth]


def _current_directory() -> Path:
    try:
        return Path.cwd()
    except FileNotFoundError as error:
        raise ConfigurationError("The current directory does not exist any more: change into another.") from error


def load_class(name: str) -> type:
    """Import the module of a class, and return the class. Raises ConfigurationError if that fails."""
    return load(locate(name))


def locate(name: str) -> ClassLocation:
    """Find the module of a class without running it. Raises ConfigurationError if there is none."""
    parts = name.split(".")
    invalid = [part for part in parts if not part.isidentifier() or keyword.iskeyword(part)]
    if len(parts) < 2 or invalid:
        reason = f" Nothing in Python can be called {invalid[0]!r}." if any(invalid) else ""
        raise ConfigurationError(f"{name!r} names no class: give module.Class, such as semaphore.Semaphore.{reason}")
    module = ".".join(parts[:-1])
    class_name = parts[-1]
    invalidate_caches()  # The module may have been written just now.
    if parts[0] != _OURS:  # This package's own modules never count as the user's.
        for folder in ("", *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))):
            top = PathFinder.find_spec(parts[0], [folder])
            user_spec = top and _find_submodule(top, parts[1:-1], name)
            if user_spec:
                return ClassLocation(module, class_name, _source(user_spec), top)
    real = _builtin_module(module, class_name) or module
    try:
        spec = find_spec(real)
    except (ImportError, AttributeError, ValueError):  # One of its packages is a module, or cannot be imported.
        spec = None
    if spec is None or spec.origin is None:
        raise ConfigurationError(
            f"There is no module {module!r} in this directory, on PYTHONPATH or among the objects that come with "
            f"concoord_ray.{_did_you_mean(name, _builtin_names())}"
        )
    return ClassLocation(module, class_name, _source(spec), None)


def load(location: ClassLocation) -> type:
    """Import the class that ``locate`` has found, and return it. Raises ConfigurationError if that fails."""
    module, attribute = _look_up(location)
    if isinstance(attribute, type):
        return attribute
    if attribute is not None:
        raise ConfigurationError(f"{location.name} is not a class but an instance of {type(attribute).__name__}.")
    classes = [name for name, member in vars(module).items() if isinstance(member, type)]
    others = f" It has {', '.join(classes[:_SHOWN_CLASSES])}." if classes else ""
    raise ConfigurationError(
        f"The module {location.module!r} ({location.source or module.__name__}) has no class {location.class_name!r}."
        f"{_did_you_mean(location.class_name, classes) or others}"
    )


def load_function(name: str) -> Any:
    """Import the module of "module.function", and return the function. Raises ConfigurationError if that fails."""
    function = _look_up(locate(name))[1] if "." in name else None
    if not callable(function):
        raise ConfigurationError(f"{name!r} names no function: give module.function.")
    return function


def _look_up(location: ClassLocation) -> tuple[ModuleType, Any]:
    """Import the module of ``location``. Return it with its attribute ``class_name``, which is None if missing."""
    real = _builtin_module(location.module, location.class_name) if location.top is None else None
    try:
        module = (
            import_module(real or location.module) if location.top is None else _import(location.module, location.top)
        )
        attribute = getattr(module, location.class_name, None)
    except KeyboardInterrupt:  # Ctrl-C is not an error of the module.
        raise
    except BaseException as error:  # User code may raise anything, also SystemExit.
        raise ConfigurationError(
            f"{location.module!r} cannot be imported: {_error_as_line(error, location)}."
        ) from error
    return module, attribute


def _find_submodule(top: ModuleSpec, inner: list[str], name: str) -> ModuleSpec | None:
    """Find the submodule of ``top`` at the path ``inner`` without running any code, as ``locate`` requires.

    Return None if it is missing or a bare directory. ``name`` is the user's "module.Class", for the error message.
    """
    spec: ModuleSpec | None = top
    for part in inner:
        if spec is None:
            return None
        if spec.submodule_search_locations is None:
            raise ConfigurationError(
                f"{name!r} names no class at the top of a module: {spec.origin} is a module, and {part!r} would be "
                f"inside of it. Move a class that is inside of another to the top, and give module.Class."
            )
        spec = PathFinder.find_spec(f"{spec.name}.{part}", list(spec.submodule_search_locations))
    return None if spec is None or spec.origin is None else spec


def _source(spec: ModuleSpec) -> Path | None:
    return Path(spec.origin) if spec.origin and spec.origin.endswith(".py") else None


def _import(name: str, top: ModuleSpec) -> ModuleType:
    """Import a user's own module, without replacing a loaded or standard-library module of the same name.

    ``folder`` becomes the directory that contains ``top``, which is a module, a package or a namespace package.
    """
    folder = str(Path(top.origin or next(iter(top.submodule_search_locations or ()))).parent)
    if top.submodule_search_locations is not None and top.origin is not None:  # ``origin`` is its ``__init__.py``.
        folder = str(Path(folder).parent)
    if folder not in sys.path:
        sys.path.append(folder)  # For its sibling modules. Append, so that no standard module is shadowed.
    if top.name in sys.stdlib_module_names:
        import_module(top.name)  # Load the standard module first, so that it keeps its name.
    loaded = sys.modules.get(top.name)
    if loaded is None:
        _execute(top, sys.modules)  # Load exactly this file: a search of ``sys.path`` could find another.
        return import_module(name)
    if getattr(loaded.__spec__, "origin", None) == top.origin:  # The loaded module is the user's own.
        return import_module(name)
    if name != top.name:  # The name is taken, and a submodule needs its package in ``sys.modules``.
        raise ImportError(f"another package is called {top.name!r}, and is loaded already; rename this one")
    return _execute(top, {})  # A user's ``queue.py``, for example, runs without an entry in ``sys.modules``.


def _execute(spec: ModuleSpec, modules: dict[str, ModuleType]) -> ModuleType:
    """Create a module, register it in ``modules``, and run it."""
    module = modules[spec.name] = module_from_spec(spec)
    try:
        if spec.loader is not None and hasattr(spec.loader, "exec_module"):
            spec.loader.exec_module(module)
    except BaseException:
        del modules[spec.name]
        raise
    return module


def _error_as_line(error: BaseException, location: ClassLocation) -> str:
    """Format an exception as one line. Begin with the traceback's last location in the user's module, if any."""
    summary = f"{type(error).__name__}: {text_of(error)}".strip().splitlines()[0].rstrip(":.")
    if isinstance(error, SyntaxError) and error.filename:
        return f"{error.filename}, line {error.lineno}: {type(error).__name__}: {error.msg}"
    lines = [
        frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == str(location.source)
    ]
    return f"{location.source}, line {lines[-1]}: {summary}" if lines else summary


# Built-in classes.


def _builtin_module(module: str, class_name: str) -> str | None:
    """Return the module that defines a built-in class, or None if the names do not refer to a built-in class.

    ``module`` may be this package's name for the module, ConCoord's name, or a bare name such as ``semaphore``.
    """
    package = next((package for package in (objects, samples) if class_name in package.__all__), None)
    if package is None:
        return None
    inner = module.removeprefix(f"{_OURS}.").removeprefix("concoord.").removeprefix("objects.").removeprefix("object.")
    defining_module: str = getattr(package, class_name).__module__
    # ConCoord had a module for each class, so the lowercase name of any class in the defining module is accepted too.
    neighbours = (name.lower() for name in package.__all__ if getattr(package, name).__module__ == defining_module)
    return defining_module if inner in (_OURS, "concoord", defining_module.rpartition(".")[2], *neighbours) else None


def _builtin_names() -> Iterator[str]:
    for name in (*objects.__all__, *samples.__all__):
        yield f"{name.lower()}.{name}"


def _did_you_mean(name: str, names: Iterable[str]) -> str:
    close = difflib.get_close_matches(name, list(names), n=1)
    return f" Did you mean {close[0]}?" if close else ""
