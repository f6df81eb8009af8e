"""The marker on the head node's disk, which says that an ensemble with ``storage=`` has data on some nodes.

The head is the one node that is up whenever ``init`` runs. Without the marker, an ``init`` that came before the other
nodes would find no data, and start an empty ensemble. The marker is in the ensemble's directory, so it is deleted with
the data. It holds the ensemble's generation, which orders an ensemble and its recoveries.
"""

from __future__ import annotations

import logging
from pathlib import Path

import ray

from concoord_ray.errors import StorageError
from concoord_ray.on_ray.cluster.placement import ray_nodes
from concoord_ray.on_ray.cluster.records.run_plan import Plan
from concoord_ray.storage.disk.data_directories import directory_of
from concoord_ray.storage.disk.durable_writes import make_directory, replace_file, wrap_os_errors

logger = logging.getLogger(__name__)

_FILE = "has-data"
_TIMEOUT_S = 30.0


def leave_marker(plan: Plan) -> None:
    """Write the marker of a run that has started. If that fails, as on a head without the directory, log a warning."""
    arguments = (directory_of(plan.config.storage, plan.name, plan.data_name or plan.ensemble), plan.generation)
    try:
        if ray_nodes.find_head() in (None, ray.get_runtime_context().get_node_id()):
            write_marker(*arguments)  # Callers may be waiting, and a task may need a new worker.
        else:
            task = ray.remote(num_cpus=0, resources=ray_nodes.on_head(), scheduling_strategy="DEFAULT")(write_marker)
            ray.get(task.remote(*arguments), timeout=_TIMEOUT_S)
    except (StorageError, ray.exceptions.RayError) as error:
        text = "%r leaves no marker on the head node, so start its other nodes before the next init: %s"
        logger.warning(text, plan.name, getattr(error, "cause", error))


def write_marker(directory: Path, generation: int) -> None:
    """Write the marker into an ensemble's directory. Raises StorageFailed. Sent by name as a Ray task."""
    with wrap_os_errors(directory):
        make_directory(directory)
        replace_file(directory / _FILE, [b"%d\n" % generation])


def read_marker(directory: Path) -> int | None:
    """Return the generation in the marker of an ensemble's directory, or None if it has none."""
    try:
        return int((directory / _FILE).read_bytes())
    except FileNotFoundError:
        return None
    except ValueError:  # A damaged marker still shows that there are data.
        return 0
