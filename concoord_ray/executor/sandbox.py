"""The sandbox, in which ordinary Python takes its time and its random numbers from the log.

Inside ``with SANDBOX:`` the functions of ``clocks``, ``randomness``, ``empty_arrays`` and ``thread_locks`` are
replaced. An executor stays inside for its whole life. A local ensemble enters for each slot and each read, and leaves
the test's process as it found it.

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

from concoord_ray.executor.clocks import CLOCK_FUNCTIONS, bound_clock_patch, bound_clocks, clock_patches
from concoord_ray.executor.empty_arrays import numpy_empty_patches, torch_empty_patches
from concoord_ray.executor.randomness import (
    RANDOM_FUNCTIONS,
    SEEDINGS,
    Seeding,
    draws_of,
    random_patches,
    redirect_drawing,
)
from concoord_ray.executor.sandbox_scope import Inside, sandboxed_call
from concoord_ray.executor.side_effects import torch_save_patches
from concoord_ray.executor.stdlib_patches import Assignment, Patch, Redirect
from concoord_ray.executor.thread_locks import lock_patches
from concoord_ray.pickling.random_generators import OF_RANDOM, kind_of, share, well_known
from concoord_ray.runtime.context import CallContext

#: Every import of a new module goes through ``_find_and_load`` here: the statement, ``import_module``, and C code.
_IMPORTER: Any = importlib._bootstrap
#: By the name of a library: the functions that make its patches, once it is imported.
_LIBRARY_PATCHES: dict[str, tuple[Callable[[Any], Iterable[Patch]], ...]] = {
    "numpy": (numpy_empty_patches,),
    "torch": (torch_empty_patches, torch_save_patches),
}


class Sandbox:
    """A context manager that one thread at a time can be inside. It is reentrant."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        #: The thread that is inside, or 0, and how often it has entered.
        self._thread = self._depth = 0
        self._patches: list[Patch] = []
        #: The functions that have no patch yet. One stays here for as long as a test has put a mock in its place.
        self._functions = {**CLOCK_FUNCTIONS, **RANDOM_FUNCTIONS}
        #: The libraries that have no patches yet, since nobody has imported them.
        self._libraries = _LIBRARY_PATCHES.copy()
        #: The ``id`` of each bound method among the patches.
        self._bound: set[int] = set()
        #: The size and the last module of ``sys.modules`` at the last search for bound methods and for generators. The
        #: size alone would miss a module that has taken the place of another.
        self._modules: tuple[int, object] = 0, None
        #: The generators to seed before user code runs, by their places.
        self._generators: dict[str, tuple[Any, Seeding]] = {}
        #: The states that they had before they were first seeded, to be put back on leaving.
        self._states_outside: dict[str, Any] = {}
        #: The modules that the import in progress has loaded so far.
        self._imported: list[str] = []

    def __enter__(self) -> None:
        """Replace the functions. Only this thread notices, and only while it runs replicated code."""
        self._lock.acquire()
        try:
            if not self._depth:
                self._prepare()
                for patch in self._patches:
                    patch.apply()
                Inside.thread = self._thread = threading.get_ident()
        except BaseException:
            self._lock.release()
            raise
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        """Put back the functions, and the states of the shared generators."""
        self._depth -= 1
        try:
            if not self._depth:
                Inside.thread = self._thread = 0
                for patch in self._patches:
                    patch.undo()
                states = self._states_outside
                self._states_outside = {}
                self._set_states(states)
        finally:
            self._lock.release()

    @property
    def has_this_thread(self) -> bool:
        """Whether the calling thread is inside."""
        return self._thread == threading.get_ident()

    def seed_generators(self, call: CallContext) -> None:
        """Prepare for the user code that a call is about to run. Give this to the state machine as ``on_user_code``."""
        # Seeds without a session are numbered, so every replica must take one, whatever modules it has imported.
        if (self._generators or not call.session) and Inside.thread:
            self._seed(call, self._generators)

    def _seed(self, call: CallContext, places: Iterable[str]) -> None:
        draws = draws_of(call)
        for place in places:
            generator, seeding = self._generators[place]
            if place not in self._states_outside:
                self._states_outside[place] = seeding.get_state(generator)
            seeding.seed(generator, draws.derive(f"/generator/{place}"))

    def _set_states(self, states: dict[str, Any]) -> None:
        for place, state in states.items():
            generator, seeding = self._generators[place]
            seeding.set_state(generator, state)

    def _prepare(self) -> None:
        """Make the patches, and look for what the modules that were imported outside have brought."""
        if not self._patches:
            importing = Assignment(_IMPORTER, "_find_and_load", self._noticing(_IMPORTER._find_and_load))
            self._patches = [*clock_patches(), *random_patches(), *lock_patches(), importing]
        for module, name in list(self._functions):
            function = getattr(module, name)
            if type(function) is BuiltinFunctionType and function.__name__ == name:
                self._patches.append(Redirect(function, self._functions.pop((module, name))))
                if module is random:
                    self._patches.append(redirect_drawing(function))
        modules = len(sys.modules), _last_module()
        if modules != self._modules:
            self._modules = modules
            self._add_generators(well_known())
            self._patches += self._patches_of_new_libraries()
            for method in bound_clocks():
                if id(method) not in self._bound:
                    self._bound.add(id(method))
                    self._patches.append(bound_clock_patch(method))

    def _patches_of_new_libraries(self) -> list[Patch]:
        patches: list[Patch] = []
        for name in list(self._libraries):
            library = sys.modules.get(name)
            if hasattr(library, "empty_like"):  # Otherwise it is not imported, or another thread is just importing it.
                for patches_of in self._libraries.pop(name):
                    patches += patches_of(library)
        return patches

    def _add_generators(self, found: Iterable[tuple[str, Any]]) -> list[str]:
        """Seed these generators from now on. Returns the places of those that are new."""
        new = {place: each for place, each in found if place != OF_RANDOM and place not in self._generators}
        self._generators.update((place, (each, SEEDINGS[kind_of(each)])) for place, each in new.items())
        return list(new)

    def _noticing(self, load: Callable[..., Any]) -> Callable[..., Any]:
        """Return a replacement for ``_find_and_load`` under which it makes no difference when a module is imported."""

        def find_and_load(name: str, *args: Any) -> Any:
            if name in sys.modules or not self.has_this_thread:
                return load(name, *args)
            states = self._begin_import() if Inside.thread else None
            try:
                module = load(name, *args)
                self._imported.append(name)
                return module
            finally:
                if states is not None:
                    self._end_import(states)

        return find_and_load

    def _begin_import(self) -> dict[str, Any]:
        """Give the importing thread the real clock and entropy. Returns the states of the shared generators."""
        states = {place: seeding.get_state(each) for place, (each, seeding) in self._generators.items()}
        Inside.thread = 0
        return states

    def _end_import(self, states: dict[str, Any]) -> None:
        """Undo what the import has drawn, and seed its generators as if they had been there when the call began."""
        Inside.thread = self._thread
        imported = self._imported
        self._imported = []
        self._set_states(states)
        for patch in self._patches_of_new_libraries():
            self._patches.append(patch)
            patch.apply()
        new = self._add_generators([*well_known(), *(each for module in imported for each in share(module))])
        if new and (call := sandboxed_call()) is not None:
            self._seed(call, new)


def _last_module() -> object:
    """Return the module that was imported last, or None if another thread is just importing one."""
    try:
        return next(reversed(sys.modules.values()))
    except RuntimeError:
        return None


#: The patches are those of the process, so there is one sandbox.
SANDBOX = Sandbox()
