"""A local ensemble that can be saved, and can begin with what another process has saved."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import concoord_ray
from concoord_ray.api.durable_map import durable_maps
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.on_ray.caller.ensemble_connection import stand_in
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.on_ray.ray_private import remote_functions
from concoord_ray.testing import LocalEnsemble, in_process, local
from concoord_ray.testing.local_tasks import LocalTasks
from concoord_ray.testing.replica import InProcessReplica
from concoord_ray.testing.restarts import without_warnings_of_old_states

FOLDER = Path(os.environ.get("CONCOORD_GOLDEN_FILES") or Path(__file__).parent)


def replica() -> Any:
    """Return the replica of the present stage."""
    ensembles: Any = stand_in()
    return ensembles.start("default", {}).client.replica


def without_paths(pickled: bytes) -> bytes:
    """Overwrite this machine's folders, which code takes along. The lengths stay, since pickles have them."""
    folders = {sys.prefix, sys.base_prefix, str(Path(concoord_ray.__file__).parents[1]), str(Path.cwd())}
    for folder in sorted(map(os.fsencode, folders), key=len, reverse=True):
        pickled = pickled.replace(folder + b"/", b"/".ljust(len(folder), b"_") + b"/")
    return pickled


@contextlib.contextmanager
def stage(snapshot: bytes = b"", *, wakes_dispatchers: bool = True) -> Iterator[LocalEnsemble]:
    """Run the ensemble, from a snapshot or from nothing."""
    with (
        mock.patch.object(in_process, "Plan", lambda **fields: Plan(**fields | {"ensemble": "here"})),
        # Tasks are pickled as on Ray. A local ensemble would save only their addresses in this process.
        mock.patch.object(LocalTasks, "_dump_task", lambda _, task: without_paths(remote_functions.dumps(task))),
        mock.patch.object(LocalTasks, "load_task", staticmethod(remote_functions.loads)),
        mock.patch.object(durable_maps, "stand_in", return_value=None),
        mock.patch("ray.cluster_resources", return_value={"CPU": 1}),
        without_warnings_of_old_states(),
        local() as ensemble,
    ):
        if snapshot:
            _start_from(snapshot, ensemble)
        if snapshot and wakes_dispatchers:
            wake_dispatchers()
        yield ensemble


def _start_from(snapshot: bytes, ensemble: LocalEnsemble) -> None:
    new_machine = InProcessReplica._new_machine

    def restored(self: InProcessReplica) -> StateMachine:
        machine = new_machine(self)
        machine.restore(snapshot)
        assert machine.state.unreadable == {}, machine.state.unreadable
        ensemble._clock.time_ns = machine.state.clock.time_ns
        ensemble._clock.origin_ns = machine.state.clock.wall_ns - machine.state.clock.time_ns
        return machine

    with mock.patch.object(InProcessReplica, "_new_machine", restored):
        replica()


def wake_dispatchers() -> None:
    """Let the loaded objects' calls of Ray go on."""
    started = replica()
    for job in list(started.machine.state.dispatchers.jobs):
        started.on_requests(job)
