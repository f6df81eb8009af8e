"""Unpickle what ``values`` has pickled, and let the reader choose the classes and objects that a pickle refers to.

The reader supplies *factories*, which replace the functions that a pickle calls. A replica gets its factories from
``class_resolution``, and a caller from ``caller_classes``.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Mapping
from operator import attrgetter
from typing import Any

from typing_extensions import override

from concoord_ray.protocol.chunks import ChunkedReader
from concoord_ray.protocol.tags import tagged
from concoord_ray.runtime.pickling.class_versions.code_versions import (
    Version,
)
from concoord_ray.runtime.pickling.cloudpickle_private import (
    import_module,
)
from concoord_ray.runtime.pickling.values.values import MissingCode, _class_of, _handle_of
from concoord_ray.runtime.safe_repr import text_of


def import_name(module: str, name: str = "") -> Any:
    """Import a module and return it, or its attribute ``name``. Raises MissingCode, with advice, if that fails."""
    try:
        imported = import_module(module)
        return attrgetter(name)(imported) if name else imported
    except (ImportError, AttributeError) as error:
        full_name = f"{module}.{name}" if name else module
        reason = str(error) if isinstance(error, ImportError) else f"{module} has no such name"
        missing = MissingCode(
            f"{full_name} cannot be imported on the replicas: {reason}. Install it on their nodes, or name it in "
            f"concoord.restart(ENSEMBLE, runtime_env=...). If an update has removed it, go back to the earlier version",
            name=module,
        )
        missing.what = full_name  # The message is for a replica. A caller builds its own from these two fields.
        missing.why = reason
        raise missing from error


def why_unreadable(error: BaseException) -> str:
    """Return sentences that say why a caller could not unpickle a value, given the error that unpickling raised."""
    if type(error) is MissingCode:
        return (
            f"{error.what} cannot be imported in the caller: {error.why}. Install it where the caller runs, or add it "
            f"to the caller's runtime_env."
        )
    return f"{type(error).__name__}: {text_of(error).rstrip('.')}."


#: Replacements for functions that a pickle calls, by the module and name of the replaced function.
Factories = Mapping[tuple[str, str], Callable[..., Any]]


class Finder:
    """Finds the classes, functions and replicated objects that a pickle refers to, for either kind of unpickler.

    ``resolve`` is called with the ensemble id and the id or ``ObjectInfo`` of each replicated object in the pickle, and
    returns the value to use for that object. ``factories`` replace functions that the pickle calls.
    """

    def __init__(
        self, factories: Factories | Callable[[], Factories], resolve: Callable[[Any, Any], Any] | None
    ) -> None:
        self._given = factories
        self._resolve = resolve

    @property
    def _factories(self) -> Factories:
        """The replacements for functions that a pickle calls. They are created on first use: most values need none."""
        if callable(self._given):
            self._given = self._given()
        return self._given

    def persistent_load(self, pid: Any) -> Any:
        """Decode a ``pid`` from a pickler's ``persistent_id``: a tuple of ids to ``resolve``, or the value itself."""
        if type(pid) is not tuple:  # An array's bytes.
            return pid
        assert self._resolve is not None
        return self._resolve(*pid)

    def find_class(self, module: str, name: str) -> Any:
        """Return the class or function that a pickle names, or its replacement from ``factories``."""
        if name == tagged.__name__ and module == tagged.__module__:
            return self._tagged
        if name == import_module.__name__ and module == import_module.__module__:
            return import_name
        replacement = self._factories.get((module, name))
        if replacement is not None:
            return replacement
        importer: Any = self._factories.get(IMPORTED, import_name)
        return importer(module, name)

    def _tagged(self, tag: str, version: int) -> Any:
        """Return our class or function with this tag, or its replacement."""
        code = tagged(tag, version)
        if code is _class_of:
            return self._class_of
        if code is _handle_of:
            return self._handle_of
        return self._factories.get((code.__module__, code.__name__), code)

    def _handle_of(self, ensemble: str, info: Any, _mark: str) -> Any:
        """Return the reader's handle. Code is unpickled without ``resolve``, and gets the handle used in methods."""
        return (self._resolve or tagged("stored_handle", 1))(ensemble, info)

    def _class_of(self, version: tuple[Any, ...], encoded: bytes | Callable[[], bytes]) -> Any:
        """Return the reader's class for a version, unpickling ``encoded`` only if the reader has no such class."""
        known = self._factories[KNOWN](Version(*version))
        if known is not None:
            return known
        pickled = encoded() if callable(encoded) else encoded  # An opaque value's callable checks the Python version.
        return Unpickler(io.BytesIO(pickled), self._factories).load()


class Unpickler(pickle.Unpickler):
    """Unpickles values with a ``Finder``."""

    def __init__(
        self,
        file: io.BytesIO | io.RawIOBase | ChunkedReader,
        factories: Factories | Callable[[], Factories],
        resolve: Callable[[Any, Any], Any] | None = None,
    ) -> None:
        super().__init__(file)
        self._finder = Finder(factories, resolve)

    @override
    def persistent_load(self, pid: Any) -> Any:
        return self._finder.persistent_load(pid)

    @override
    def find_class(self, module: str, name: str) -> Any:
        return self._finder.find_class(module, name)


#: Key in ``Factories`` of the function that returns the class for a version, or None if there is no class yet.
KNOWN = ("", "known")
#: Key in ``Factories`` of a function to call instead of ``import_name``.
IMPORTED = ("", "imported")


def version_from(sent: Any) -> Version:
    """Return the ``Version`` from the id that was pickled with a class.

    A class that plain cloudpickle has pickled has only a random id, which gives a version without a name.
    """
    return Version(*sent) if type(sent) is tuple else Version(sent, "")
