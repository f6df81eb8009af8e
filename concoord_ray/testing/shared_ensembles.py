"""Real ensembles on Ray that the tests of one pytest process share. Each test borrows an emptied ensemble.

There is one ensemble per size. They run on the user's Ray cluster if Ray is initialized, or else on a local Ray that is
started for them. A user's fixture may start or stop Ray at any time, so ``ray.init`` and ``ray.shutdown`` are wrapped.

A **module-level handle** refers to a replicated object that one of the user's modules created at import time.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
import ray

from concoord_ray.api.ensembles import ensemble
from concoord_ray.api.objects import import_time_handles
from concoord_ray.client.pagination import list_all
from concoord_ray.config import Config
from concoord_ray.errors import NoSuchObject
from concoord_ray.on_ray.caller.ensemble_connection import connection_to, detach
from concoord_ray.on_ray.caller.ray_start import demand_token
from concoord_ray.on_ray.cluster.records import gcs_entries, settings
from concoord_ray.protocol.commands import Delete, ListObjects

_DEFAULT = settings.variable_of("ensemble")


class SharedEnsembles:
    """The shared ensembles of one pytest process. Ray's functions stay wrapped until ``close``."""

    def __init__(self) -> None:
        self._prefix = f"pytest-{secrets.token_hex(6)}"  # Makes the ensembles' names unique on a shared cluster.
        self._started: set[str] = set()  # The names of the running ensembles.
        self._owns_ray = False  # Whether this class has started Ray, and so has to stop it.
        #: The size of the ensemble that the current test uses, or 0 between tests.
        self._size = 0
        self._lent: ensemble.Ensemble | None = None  # The ensemble that the test's fixture has received.
        #: While open, module-level handles point to objects in the test's ensemble. Closing it restores the handles.
        self._module_objects = contextlib.ExitStack()
        self._init_ray = ray.init
        self._stop_ray = ray.shutdown
        self._patch = pytest.MonkeyPatch()
        self._patch.setattr(ray, "init", self._on_init)
        self._patch.setattr(ray, "shutdown", self._on_shutdown)

    def close(self) -> None:
        """Restore ``ray.init`` and ``ray.shutdown``, stop the ensembles, and stop Ray if this class started it."""
        self._patch.undo()
        self._stop_ensembles()
        if self._owns_ray:
            self._stop_ray()

    @contextlib.contextmanager
    def lend(self, size: int) -> Iterator[ensemble.Ensemble]:
        """Yield an empty ensemble with ``size`` acceptors and ``size`` replicas.

        Within the block it is the default ensemble of this process and of its Ray job.
        """
        with pytest.MonkeyPatch.context() as patch:
            # Settings in the environment are meant for the user's real ensembles, not for those of tests.
            for setting in set(Config.__struct_fields__) - {"log_level"}:
                patch.delenv(settings.variable_of(setting), raising=False)
            if not ray.is_initialized():
                demand_token()
                self._init_ray(address="local", include_dashboard=False)
                self._owns_ray = True
            patch.setenv(_DEFAULT, f"{self._prefix}-{size}")  # This variable names the process's default ensemble.
            self._size = size
            try:
                self._lent = self._start_empty()
                yield self._lent
            finally:
                self._size = 0
                self._module_objects.close()  # Restore the module-level handles that were pointed at this ensemble.
                if ray.is_initialized():
                    gcs_entries.set_job_default(ray.get_runtime_context().get_job_id(), "")

    def _start_empty(self) -> ensemble.Ensemble:
        """Start the ensemble of the current size, or delete all its objects if it is already running."""
        name = f"{self._prefix}-{self._size}"
        self._started.add(name)
        detach(name)  # End the previous test's session, and with it that test's calls.
        started = ensemble.init(name, acceptors=self._size, replicas=self._size)
        client = connection_to(name).client
        for object_id, _ in list_all(partial(client.call, readonly=True), ListObjects(unnamed=True)):
            with contextlib.suppress(NoSuchObject):  # It was deleted together with the object that stored it.
                client.call(Delete(object_id))
        gcs_entries.set_job_default(ray.get_runtime_context().get_job_id(), name)  # The default in the test's workers.
        # Recreate here the objects that modules created at import time, and point their handles at them for this test.
        self._module_objects.enter_context(import_time_handles.recreated(in_every_ensemble=False))
        return started

    def _stop_ensembles(self) -> None:
        while self._started:
            ensemble.shutdown(self._started.pop())

    def _on_init(self, *args: Any, **kwargs: Any) -> Any:
        """Replace ``ray.init``. First stop a Ray that this class started, since the user wants to start their own.

        If that happens during a test, start the test's ensemble again on the new cluster.
        """
        accepts_running_ray = self._size and kwargs.get("ignore_reinit_error")  # ``_size`` is 0 between tests.
        if self._owns_ray and not accepts_running_ray:
            self._on_shutdown()
        with pytest.MonkeyPatch.context() as patch:
            if self._size:  # Hide the variable that names the test's ensemble: Ray's workers would keep it for ever.
                patch.delenv(_DEFAULT, raising=False)
            context = self._init_ray(*args, **kwargs)
        if self._size and not self._started:
            vars(self._lent).update(vars(self._start_empty()))  # Point the test's fixture at the new ensemble.
        return context

    def _on_shutdown(self, *args: Any, **kwargs: Any) -> None:
        self._stop_ensembles()
        self._owns_ray = False
        self._stop_ray(*args, **kwargs)
