"""The sandbox, in which ordinary Python takes its time and its random numbers from the log.

Inside ``with SANDBOX:`` the functions of ``clocks``, ``randomness``, ``empty_arrays``, ``thread_locks`` and
``log_records`` are patched. An executor stays inside for its whole life. A local (in-process test) ensemble enters for
each slot and each read, and leaves the process as it found it. ``Inside.thread`` is the thread that patches affect.

The model is the sandbox of Temporal's TypeScript workflows. It is no defence against hostile code.
"""

from __future__ import annotations

import importlib
import random
import sys
import threading
from collections.abc import Callable, Iterable
from types import BuiltinFunctionType
from typing import Any

from concoord_ray.executor.sandbox.asyncio_patches import (
    asyncio_class_patches,
    asyncio_hash_patches,
    without_running_loop,
)
from concoord_ray.executor.sandbox.clocks import CLOCK_FUNCTIONS, bound_clock_patch, bound_clocks, clock_patches
from concoord_ray.executor.sandbox.empty_arrays import numpy_empty_patches, torch_empty_patches
from concoord_ray.executor.sandbox.library_generators import LibraryGenerators
from concoord_ray.executor.sandbox.log_records import logging_patches
from concoord_ray.executor.sandbox.randomness import RANDOM_FUNCTIONS, draws_of, random_patches, redirect_drawing
from concoord_ray.executor.sandbox.ray_functions import ray_patches
from concoord_ray.executor.sandbox.ray_metrics import metrics_patches
from concoord_ray.executor.sandbox.side_effects import torch_save_patches
from concoord_ray.executor.sandbox.thread_locks import lock_patches
from concoord_ray.interpreter.cpython.stdlib_patches import Assignment, IgnoredWarning, Patch, Redirect, check_effects
from concoord_ray.runtime.context import CallContext, Inside, sandboxed_call
from concoord_ray.runtime.random_generators import register_shared, well_known

#: Every import of a new module goes through ``_find_and_load`` here: the statement, ``import_module``, and C code.
_IMPORTER: Any = importlib._bootstrap
#: By the name of a library: the factories of its patches, which run once it is imported.
_LIBRARY_PATCHES: dict[str, tuple[Callable[[Any], Iterable[Patch]], ...]] = {
    "asyncio": (asyncio_hash_patches, asyncio_class_patches),
    "numpy": (numpy_empty_patches,),
    "torch": (torch_empty_patches, torch_save_patches),
    "ray": (ray_patches,),
    "ray.util.metrics": (metrics_patches,),
}
#: For each of these libraries, an attribute that is defined late in its import, and so shows that it is ready to patch.
_LATE_NAMES = {
    "asyncio": "to_thread",
    "numpy": "empty_like",
    "torch": "empty_like",
    "ray": "cancel",
    "ray.util.metrics": "Gauge",
}


class Sandbox:
    """A context manager that one thread at a time can be inside. It is reentrant."""

    def __init__(self) -> None:
        """Create the sandbox without patches. They are created lazily, on entry and when a library is imported."""
        self._lock = threading.RLock()
        #: The thread that is inside, or 0.
        self._thread = 0
        #: How often that thread has entered without leaving: the sandbox is reentrant.
        self._depth = 0
        self._patches: list[Patch] = []
        #: The functions that have no patch yet. One stays here for as long as a test has put a mock in its place.
        self._unpatched_functions = {**CLOCK_FUNCTIONS, **RANDOM_FUNCTIONS}
        #: The libraries that have no patches yet, since they have not been imported.
        self._unpatched_libraries = _LIBRARY_PATCHES.copy()
        #: The ``id`` of each patched clock method that was bound early, as in ``default_factory=datetime.now``.
        self._patched_clocks: set[int] = set()
        #: The size and the last module of ``sys.modules`` at the last search for such methods and for libraries' random
        #: generators. The size alone would miss a module that has replaced another.
        self._modules: tuple[int, object] = 0, None
        self._generators = LibraryGenerators()  # Shared random generators, such as NumPy's, to seed for each call.
        #: The modules that the import in progress has loaded so far.
        self._imported: list[str] = []

    def __enter__(self) -> None:
        """Apply the patches. They affect only this thread, and only while it runs replicated code."""
        self._lock.acquire()  # Held until ``__exit__``: the patches are global, so one thread at a time may be inside.
        try:
            if not self._depth:  # Only the outermost entry patches.
                self._prepare()
                for patch in self._patches:
                    patch.apply()
                Inside.thread = self._thread = threading.get_ident()
        except BaseException:
            self._lock.release()
            raise
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        """On the outermost exit, undo the patches, and restore the states of the shared generators."""
        self._depth -= 1
        try:
            if not self._depth:
                Inside.thread = self._thread = 0
                for patch in self._patches:
                    patch.undo()
                self._generators.restore_unseeded()
        finally:
            self._lock.release()

    @property
    def has_this_thread(self) -> bool:
        """Whether the calling thread is inside."""
        return self._thread == threading.get_ident()

    def seed_generators(self, call: CallContext) -> None:
        """Prepare for the user code that a call is about to run. Give this to the state machine as ``on_user_code``."""
        # Seeds without a session are numbered, so every replica must take one, whatever modules it has imported.
        if (self._generators.by_location or not call.session) and Inside.thread:
            self._generators.seed(draws_of(call), self._generators.by_location)

    def _prepare(self) -> None:
        """Create the missing patches. This runs on each entry, since mocks may have ended and modules been imported."""
        if not self._patches:
            check_effects()  # A self-test that patching works in this interpreter.
            importing = Assignment(_IMPORTER, "_find_and_load", self._wrap_import(_IMPORTER._find_and_load))
            self._patches = [*clock_patches(), *random_patches(), *lock_patches(), *logging_patches(), importing]
            # Under ``-W error``, this warning of Python 3.12 and 3.13 would make snapshots of iterators fail.
            self._patches.append(IgnoredWarning("Pickle, copy, and deepcopy support will be removed from itertools"))
        for module, name in list(self._unpatched_functions):
            function = getattr(module, name)
            is_mocked = type(function) is not BuiltinFunctionType or function.__name__ != name
            if not is_mocked:  # Only a builtin can be redirected. A test's mock is left until a later entry.
                self._patches.append(Redirect(function, self._unpatched_functions.pop((module, name))))
                if module is random:  # Make ``random.choice`` and the like draw through the redirected function.
                    self._patches.append(redirect_drawing(function))
        modules = len(sys.modules), _last_module()
        if modules != self._modules:  # Something was imported since the last entry, and may need patches.
            self._modules = modules
            self._adopt_outside_imports()

    def _adopt_outside_imports(self) -> None:
        """Look for the generators, libraries and bound clocks of modules that were imported outside the sandbox."""
        self._generators.add(well_known())
        self._patches += self._patches_of_new_libraries()
        for method in bound_clocks():
            if id(method) not in self._patched_clocks:
                self._patched_clocks.add(id(method))
                self._patches.append(bound_clock_patch(method))

    def _patches_of_new_libraries(self) -> list[Patch]:
        patches: list[Patch] = []
        for name in list(self._unpatched_libraries):
            library = sys.modules.get(name)
            # Without this attribute, the library is not imported, or another thread is still importing it.
            if hasattr(library, _LATE_NAMES[name]):
                for patches_of in self._unpatched_libraries.pop(name):
                    patches += patches_of(library)
        return patches

    def _patch_new_libraries(self) -> None:
        for patch in self._patches_of_new_libraries():
            self._patches.append(patch)
            patch.apply()

    def _wrap_import(self, load: Callable[..., Any]) -> Callable[..., Any]:
        """Return a replacement for importlib's ``_find_and_load`` that runs imports outside of the sandbox.

        Replicas import a module during different calls, so an import must not affect a call's random values. Newly
        imported libraries are patched, and their generators seeded.
        """

        def find_and_load(name: str, *args: Any) -> Any:
            """Import a new module with the real clock and entropy, so that it cannot affect the running call."""
            if name in sys.modules or not self.has_this_thread:
                return load(name, *args)
            is_outermost = bool(Inside.thread)  # It is 0 during an import, so nested imports skip the setup.
            states = self._begin_import() if is_outermost else None  # The saved states of the random generators.
            try:
                with without_running_loop():
                    module = load(name, *args)
                self._imported.append(name)
                if name == "asyncio":  # Patch it now, before the importing module can patch it too.
                    self._patch_new_libraries()
                return module
            finally:
                if states is not None:
                    self._end_import(states)

        return find_and_load

    def _begin_import(self) -> dict[str, Any]:
        """Give the importing thread the real clock and entropy. Returns the states of the shared generators."""
        states = self._generators.get_states()
        Inside.thread = 0
        return states

    def _end_import(self, states: dict[str, Any]) -> None:
        """Re-enter the sandbox after an import, and undo its random draws by restoring the generators' ``states``."""
        Inside.thread = self._thread
        imported = self._imported
        self._imported = []
        self._generators.set_states(states)
        self._patch_new_libraries()
        generators = list(well_known())  # The global generators of ``random``, NumPy and PyTorch.
        for module in imported:
            generators += register_shared(module)  # The generators among the module's globals.
        new_locations = self._generators.add(generators)  # The names of those that were not known yet.
        # A replica that imported the module earlier has seeded these at the start of this call, so do the same.
        if new_locations and (call := sandboxed_call()) is not None:
            self._generators.seed(draws_of(call), new_locations)


def _last_module() -> object:
    """Return the module that was imported last, or None if another thread is just importing one."""
    try:
        return next(reversed(sys.modules.values()))
    except RuntimeError:
        return None


#: The patches are those of the process, so there is one sandbox.
SANDBOX = Sandbox()
