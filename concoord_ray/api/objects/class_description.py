"""Describe a class for an ensemble: its pickle, the flags of its methods, and its version and origin (``About``).

User classes are normally pickled by value, and built-in classes such as ``Lock`` by name.
"""

from __future__ import annotations

import hashlib
import inspect
import sys
from collections.abc import Iterable
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from concoord_ray.api.class_checks.library_classes import (
    LIBRARY,
    authors_module,
    empty_subclass,
    library_modules,
    with_package_hash,
)
from concoord_ray.api.class_checks.library_state import methods_that_lose_state
from concoord_ray.api.class_checks.timed_reads import timed_reads
from concoord_ray.api.objects.class_warnings import warn_of_settings
from concoord_ray.errors import NotDeterministic
from concoord_ray.interpreter.cpython.code_objects import PYTHON, nested_code
from concoord_ray.on_ray.caller.actor_compatibility import option_of_method, with_num_returns
from concoord_ray.protocol.commands import About, Help, MethodFlag, encode_message
from concoord_ray.protocol.deployments import OWN_CLASS, Fingerprints
from concoord_ray.runtime.class_members import OnClass, functions_in, is_builtin
from concoord_ray.runtime.coroutines.checks import async_functions, check_asyncio, without_source
from concoord_ray.runtime.methods import method_flags
from concoord_ray.runtime.packages.class_names import found_at
from concoord_ray.runtime.packages.pinned import pin
from concoord_ray.runtime.pickling.interface.classes import (
    encode_class,
    encode_with_sources,
    fingerprints_of_parts,
    goes_by_value,
    required_packages,
    sent_functions,
    version_of,
)
from concoord_ray.runtime.signatures import method_help, with_declarations
from concoord_ray.runtime.typed import Typed


class DescribedClass(NamedTuple):
    """A class, encoded to be sent to an ensemble."""

    encoded: bytes
    methods: dict[str, int]
    about: About
    uses_asyncio: bool
    #: Whether the class's code mentions ``.remote``.
    may_call_ray: bool


_last_encoded: WeakKeyDictionary[type, DescribedClass] = WeakKeyDictionary()
#: The results of ``fingerprints_for``, each with the pickle for which it holds.
_fingerprints: WeakKeyDictionary[type, tuple[bytes, dict[str, Fingerprints]]] = WeakKeyDictionary()


class _RefusedMethods(OnClass):
    """A class attribute that records why handles may not call some methods. Ray copies it to workers."""

    NAME = "_concoord_refused"

    def __init__(self, cls: type, reasons: dict[str, str]) -> None:
        super().__init__(cls, self.NAME)
        self.reasons = reasons


def set_refused_methods(cls: type, reasons: dict[str, str]) -> None:
    """Record which methods of a class cannot be called through a handle, each with the reason."""
    if reasons != _refused_methods(cls):
        setattr(cls, _RefusedMethods.NAME, _RefusedMethods(cls, reasons))
        _last_encoded.pop(cls, None)


def _refused_methods(cls: type) -> dict[str, str]:
    return getattr(vars(cls).get(_RefusedMethods.NAME), "reasons", {})


class _Lenient(OnClass):
    """A class attribute that marks a class whose ``determinism`` is not "refuse". Ray copies it to workers."""

    NAME = "_concoord_lenient"


def set_lenient(cls: type, *, is_lenient: bool) -> None:
    """Record whether a class has opted out of refusals for nondeterminism."""
    if is_lenient:
        setattr(cls, _Lenient.NAME, _Lenient(cls, _Lenient.NAME))
    elif _Lenient.NAME in vars(cls):
        delattr(cls, _Lenient.NAME)


def is_lenient(cls: type) -> bool:
    """Return whether a class has opted out of refusals for nondeterminism."""
    return _Lenient.NAME in vars(cls)


def encode_for_ensemble(cls: type) -> DescribedClass:
    """Encode a class as it is now, so that a new object sees the latest values of the class's attributes."""
    last = _last_encoded.get(cls)
    if last is not None and is_builtin(cls):  # It is sent by name, so its pickle never changes.
        return last
    pin(authors_module(cls))
    pickled = encode_class(cls)
    if last is None or last.encoded != pickled:
        last = _last_encoded[cls] = _describe(cls, pickled)
    return last


def _describe(cls: type, pickled: bytes) -> DescribedClass:
    """Compute the method flags, version and metadata of a class that is new, or whose pickle has changed.

    The result is cached, and sent with each creation or upgrade. Raises NotDeterministic for unsupported async code.
    """
    refused = _refused_methods(cls)  # Class methods that replicas cannot run. Handles get only the reason, in ``help``.
    methods = {
        name: with_num_returns(flags, option_of_method(cls, name, "num_returns"))
        for name, flags in method_flags(cls).items()
        if name not in refused
    }
    methods |= timed_reads(cls, methods)  # Flags the reads that must not run twice.
    losing = {} if is_builtin(cls) else methods_that_lose_state(cls, methods)
    methods |= {name: methods[name] | loss.flags for name, loss in losing.items()}
    uses_asyncio = needs_asyncio(cls)
    if uses_asyncio:
        check_asyncio(cls)
        if reasons := list(without_source(async_functions(cls, goes_by_value))):
            raise NotDeterministic("\n".join(reasons))
        # Even a plain method may start a task, so every method needs the event loop.
        methods = {name: flags | int(MethodFlag.ON_LOOP) for name, flags in methods.items()}
    if goes_by_value(cls):
        pickled = encode_with_sources(cls)  # Again, since the first pickle may lack sources.
        class_id = version_of(cls).id
    else:  # The pickle has only the class's name.
        class_id = hashlib.blake2b(pickled + encode_message(methods), digest_size=16).digest()
    if is_builtin(cls):  # Handles find the docstrings of ``Typed`` built-in classes locally, so those are not sent.
        about = About(class_id, help={} if issubclass(cls, Typed) else method_help(cls, methods))
    else:
        location = _location_of(cls)
        warn_of_settings(cls, location)
        helps = method_help(cls, methods)
        helps |= {
            name: replace(helps[name], doc=f"{helps[name].doc}\n\n{loss.reason}") for name, loss in losing.items()
        }
        about = About(
            class_id=class_id,
            place=with_package_hash(cls, location),
            help=helps | {name: Help(reason, None) for name, reason in refused.items()},
            module=authors_module(cls),
            source=_source_digest(cls),
            python=PYTHON[1],
        )
    # ``with_declarations`` adds what handles must know of the methods' parameters, such as which are only stored.
    return DescribedClass(pickled, methods, with_declarations(about, cls, methods), uses_asyncio, _mentions_remote(cls))


def fingerprints_for(cls: type) -> dict[str, Fingerprints]:
    """Return the fingerprints of a class that was just encoded, and of the variables that its code mutates."""
    if not goes_by_value(cls):
        return {OWN_CLASS: ()}
    encoded = _last_encoded[cls].encoded
    if cls not in _fingerprints or _fingerprints[cls][0] != encoded:
        _fingerprints[cls] = encoded, fingerprints_of_parts(cls)
    return _fingerprints[cls][1]


def _mentions_remote(cls: type) -> bool:
    functions = sent_functions(cls) if goes_by_value(cls) else []
    return any("remote" in code.co_names for function in functions for code in nested_code(function.__code__))


def may_call_ray(cls: type) -> bool:
    """Return whether a class that was just encoded may make outgoing calls."""
    return _last_encoded[cls].may_call_ray


def needs_asyncio(cls: type) -> bool:
    """Return whether a user's class uses asyncio. It may have no async method, and yet start a task."""
    if is_builtin(cls):
        return False
    packages = required_packages(cls)
    return "asyncio" in packages or "_asyncio" in packages


def _source_digest(cls: type) -> bytes:
    """Return a hash of the source code of a class and the classes it uses, or ``b""`` if its source is unavailable."""
    dependencies = version_of(cls).uses if goes_by_value(cls) else ()
    definitions = map(sys.modules.get, library_modules(cls)) if authors_module(cls) == LIBRARY else [cls]
    class_source = "".join(map(_source_text, definitions))
    if not class_source:
        return b""
    used_sources = [_source_text(found_at(*full_name.split(":"))) for full_name, _ in dependencies if full_name]
    return _digest_of([class_source, *used_sources])


def imports_unchanged(about: About, cls: type) -> bool:
    """Return whether an object stores a user's class as a library's, by its name, and that class is unedited."""
    if about.module != LIBRARY or authors_module(cls) == LIBRARY:
        return False
    modules = _digest_of(map(_source_text, map(sys.modules.get, library_modules(cls))))
    # If the package also had a decorated class, it was sent by value, and the digest covered the classes in use too.
    return about.source in (modules, _source_digest(empty_subclass(cls)))


def _digest_of(sources: Iterable[str]) -> bytes:
    return hashlib.blake2b("".join(sources).encode(errors="replace"), digest_size=16).digest()


def _source_text(cls: Any) -> str:
    try:
        return inspect.getsource(cls)
    except (OSError, TypeError, SyntaxError):  # For example in a notebook, or after its file was edited.
        return ""


def _location_of(cls: type) -> str:
    """Return the "file:line" of a class, or of its first method if the source of the class is unavailable."""
    try:
        return f"{inspect.getsourcefile(cls)}:{inspect.findsource(cls)[1] + 1}"
    except (OSError, TypeError):  # For example in a notebook or a Ray worker.
        codes = [function.__code__ for member in vars(cls).values() for function in functions_in(member)]
        return f"{codes[0].co_filename}:{codes[0].co_firstlineno}" if codes else ""
