"""Fingerprint the parts of this process's code, and the pickled classes of an object, so that both can be compared."""

from __future__ import annotations

import io
import logging
from collections.abc import Callable
from types import FunctionType
from typing import Any

from concoord_ray.protocol.deployments import OWN_CLASS, Fingerprints
from concoord_ray.runtime.packages.class_names import found_at
from concoord_ray.runtime.pickling.class_versions.code_fingerprints import (
    exact_fingerprint,
    fingerprint_of_functions,
    fingerprints_of,
    received_fingerprints,
)
from concoord_ray.runtime.pickling.class_versions.code_versions import code_used_by
from concoord_ray.runtime.pickling.class_versions.migration_ids import versions_of_migrate
from concoord_ray.runtime.pickling.class_versions.mutated_variables import fingerprint_of_digest, mutated_variables
from concoord_ray.runtime.pickling.cloudpickle_private import CopyingUnpickler
from concoord_ray.runtime.pickling.values.class_resolution import ClassTable
from concoord_ray.runtime.stack_and_memory_limits import call_or_empty

logger = logging.getLogger(__name__)


def fingerprints_of_parts(cls: type) -> dict[str, Fingerprints]:
    """Return the fingerprints of a class that is sent by value, and of each variable that its code mutates."""
    variables = {name: variable.fingerprints for name, variable in mutated_variables(cls).items()}
    return {OWN_CLASS: fingerprints_of(cls), **variables}


def fingerprints_of_tables(cls: type, initial: dict[str, bytes]) -> dict[str, bytes]:
    """Return a fingerprint for each variable of which an object has only the digest of its ``initial`` value.

    Variables whose values differ between processes even without an edit are left out.
    """
    variables = mutated_variables(cls) if initial else {}
    return {name: fingerprint_of_digest(name, digest) for name, digest in initial.items() if variables[name].is_table}


class PickledClasses:
    """Compares pickles of classes, by loading copies that replace none of this process's classes."""

    def __init__(self, pickle_of_task: Callable[[bytes], bytes]) -> None:
        """``pickle_of_task`` finds the pickle of the function and the options in the bytes of a ``RemoteTask``."""
        self._pickle_of_task = pickle_of_task

    def load(self, pickled: bytes) -> Any:
        """Return a copy of a class. Raises whatever unpickling raises."""
        return ClassTable({}).load(pickled)

    def fingerprints(self, pickled: bytes, *, with_functions: bool) -> set[bytes]:
        """Return the fingerprints of a class; none if it cannot be loaded here.

        ``with_functions`` adds a fingerprint that ignores the values of globals and defaults.
        """
        if not pickled:
            return set()
        try:
            cls = self.load(pickled)
            fingerprints = set(received_fingerprints(cls, self._copy_of_task))
            return fingerprints | {fingerprint_of_functions(cls)} if with_functions else fingerprints
        except Exception:  # Whatever unpickling raises. A class that needs other libraries is another version.
            logger.debug("A version of a class cannot be loaded here.", exc_info=True)
            return set()

    def differ_only_in_imports(self, theirs: bytes, ours: bytes) -> bool:
        """Return whether two classes are equal in all that was pickled, but have Ray tasks that import user code."""
        imported: list[Any] = []

        def load_task(data: bytes) -> Any:
            task = self._copy_of_task(data)
            used = code_used_by(task[0])
            imported.extend(each for each in used if _is_importable(each))
            return task

        def fingerprint_of(pickled: bytes) -> bytes:
            return exact_fingerprint(self.load(pickled), load_task)

        of_theirs = call_or_empty(fingerprint_of, theirs)
        return bool(imported) and of_theirs == call_or_empty(fingerprint_of, ours)

    def _copy_of_task(self, data: bytes) -> Any:
        return CopyingUnpickler(io.BytesIO(self._pickle_of_task(data))).load()


def _is_importable(code: Any) -> bool:
    return found_at(code.__module__, getattr(code, "__qualname__", "")) is code


def migrate_fingerprints(migrate: Callable[[Any], object]) -> Fingerprints:
    """Return the version of a ``migrate`` function, followed by its fingerprints."""
    # Only functions have versions. A version covers the closure, so wrap a partial or a method in a lambda.
    function: Any = migrate if isinstance(migrate, FunctionType) else lambda: migrate
    return *versions_of_migrate(function), *fingerprints_of(function)
