"""The only place in the tests that uses names which Ray does not promise to keep.

``concoord_ray/on_ray/ray_private/`` is its counterpart in the package.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import ray
from ray.cluster_utils import Cluster
from ray.experimental.internal_kv import _internal_kv_list

__all__ = [
    "ONE_ITEM_AT_A_TIME",
    "QUICK_HEALTH_CHECKS",
    "Cluster",
    "autoscaling_head",
    "before_loading_a_class",
    "count_keys",
    "fail_calls",
    "id_of_actor",
    "is_actor_dead",
    "is_in_object_store",
    "keep_gcs_on_disk",
    "launcher_config",
    "launcher_schema",
    "ray_start_options",
    "raylet_of",
    "session_directory",
    "worker_logs",
]

#: For the head of a ``Cluster``: Ray takes a silent node for dead after 6 s instead of half a minute or more.
#: A killed node refuses the checks at once, so that takes 1.5 s.
QUICK_HEALTH_CHECKS: dict[str, Any] = {
    "_system_config": {
        "health_check_initial_delay_ms": 500,
        "health_check_period_ms": 500,
        "health_check_timeout_ms": 1500,
        "health_check_failure_threshold": 3,
    }
}

#: Options of a generator task that pauses until its last item is taken.
ONE_ITEM_AT_A_TIME: dict[str, Any] = {"_generator_backpressure_num_objects": 1}


def fail_calls(percent: int) -> None:
    """Make this percentage of Ray's calls of tasks and actors fail before they are sent, and as many after the answer.

    Applies to clusters that this process starts later.
    """
    failure = {"num_failures": -1, "req_failure_prob": percent, "resp_failure_prob": percent}
    os.environ.update({"RAY_testing_rpc_failure": json.dumps({"CoreWorkerService.grpc_client.PushTask": failure})})


def id_of_actor(actor: Any) -> str:
    """Return the id of a handle's actor."""
    return str(actor._actor_id.hex())


def is_actor_dead(actor: Any) -> Callable[[], bool]:
    """Return a function that tells whether an actor, given by handle or id, is dead. It keeps no actor alive."""
    actor_id = actor if isinstance(actor, str) else id_of_actor(actor)
    return lambda: bool(ray._private.state.actors(actor_id)["State"] == "DEAD")


@contextlib.contextmanager
def before_loading_a_class(action: Callable[[], object]) -> Iterator[None]:
    """Run ``action`` whenever ``ray.get_actor`` has found an actor, and has yet to load its class."""
    worker: Any = ray._private.worker.global_worker
    load = worker.function_actor_manager.load_actor_class

    def load_late(*arguments: Any) -> Any:
        action()
        return load(*arguments)

    with mock.patch.object(worker.function_actor_manager, "load_actor_class", load_late):
        yield


def is_in_object_store(ref: ray.ObjectRef[Any]) -> bool:
    """Return whether the value of a ref is in this node's object store, and not in this process's own memory."""
    worker: Any = ray._private.worker.global_worker
    return bool(worker.core_worker.object_exists(ref) and not worker.core_worker.object_exists(ref, True))


def keep_gcs_on_disk(directory: str) -> None:
    """Make the GCS of clusters that this process starts later keep its state on disk over a restart."""
    os.environ.update({"RAY_gcs_storage": "rocksdb", "RAY_gcs_storage_path": directory})


def autoscaling_head(directory: Path, port: int, idle_s: float) -> tuple[list[str], dict[str, str]]:
    """Return arguments and variables for a ``ray start`` with Ray's real autoscaler, whose workers run on this host.

    The head has no CPUs. Up to three workers are started on demand, each with one CPU and one GPU.
    """
    from ray.autoscaler._private.fake_multi_node import node_provider as fake

    provider = {
        "type": "external",
        "module": f"{fake.__name__}.FakeMultiNodeProvider",
        "head_node_id": fake.FAKE_HEAD_NODE_ID,
        "gcs_address": f"{ray.util.get_node_ip_address()}:{port}",
    }
    flags = ("use_node_id_as_ip", "disable_node_updaters", "disable_launch_config_check", "launch_multiple")
    worker = {"CPU": 1, "GPU": 1, "object_store_memory": 100 << 20}
    config = {
        "cluster_name": "tests",
        "provider": provider | dict.fromkeys(flags, True),
        "auth": {},
        "max_workers": 3,
        "idle_timeout_minutes": idle_s / 60,
        "head_node_type": fake.FAKE_HEAD_NODE_TYPE,
        "available_node_types": {
            fake.FAKE_HEAD_NODE_TYPE: {"resources": {}, "node_config": {}, "max_workers": 0},
            "gpu": {"resources": worker, "node_config": {}, "min_workers": 0, "max_workers": 3},
        },
        "file_mounts": {},
        "cluster_synced_files": [],
        "upscaling_speed": 1.0,
    }
    steps = ("initialization", "setup", "head_setup", "worker_setup", "head_start_ray", "worker_start_ray")
    path = directory / "autoscaler.json"
    path.write_text(json.dumps(config | {f"{step}_commands": [] for step in steps}))
    variables = {
        "RAY_FAKE_CLUSTER": "1",
        "RAY_enable_autoscaler_v2": "1",
        "AUTOSCALER_UPDATE_INTERVAL_S": "1",
        "RAY_CLOUD_INSTANCE_ID": fake.FAKE_HEAD_NODE_ID,
        "RAY_OVERRIDE_NODE_ID_FOR_TESTING": fake.FAKE_HEAD_NODE_ID,
    }
    return ["--head", f"--port={port}", "--num-cpus=0", f"--autoscaling-config={path}"], variables


def raylet_of(node: Any) -> subprocess.Popen[bytes]:
    """Return the raylet process of a node of a ``Cluster``."""
    (raylet,) = node.all_processes["raylet"]
    process: subprocess.Popen[bytes] = raylet.process
    return process


def session_directory() -> Path:
    """Return the session directory of the Ray that this process started."""
    node = ray._private.worker.global_worker.node
    assert node is not None
    return Path(node.get_session_dir_path())


def worker_logs(session: Path, pattern: str = "worker-*.err") -> list[str]:
    """Return the texts of workers' log files. Ray may move those of a dead worker to ``old`` at any moment."""
    texts = {}
    for folder in (session / "logs", session / "logs" / "old"):
        for path in folder.glob(pattern):
            with contextlib.suppress(FileNotFoundError):
                texts[path.name] = path.read_text(errors="replace")
    return list(texts.values())


def launcher_schema() -> dict[str, Any]:
    """Return the JSON schema of the files that ``ray up`` takes."""
    import ray.autoscaler

    schema: dict[str, Any] = json.loads((Path(ray.autoscaler.__file__).parent / "ray-schema.json").read_text())
    return schema


def launcher_config(config: dict[str, Any]) -> dict[str, Any]:
    """Check a file as ``ray up`` does, and fill in its defaults."""
    from ray.autoscaler._private.util import prepare_config, validate_config

    prepared: dict[str, Any] = prepare_config(config)
    validate_config(prepared)
    return prepared


def ray_start_options(arguments: list[str]) -> dict[str, Any]:
    """Parse arguments as ``ray start`` does."""
    from ray.scripts.scripts import start

    options: dict[str, Any] = start.make_context("ray start", arguments).params
    return options


def count_keys(namespace: str | None) -> int:
    """Return the number of keys in a namespace of the GCS's key-value store."""
    return len(_internal_kv_list("", namespace=namespace))


def counts_of_refs() -> tuple[int, int]:
    """Return how many refs this process knows of, and how many values it has in memory."""
    worker: Any = ray._private.worker.global_worker
    return len(worker.core_worker.get_all_reference_counts()), worker.core_worker.get_memory_store_size()
