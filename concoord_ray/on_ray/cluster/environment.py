"""Give the members the cluster's environment, or the ensemble's ``runtime_env``, and never that of the calling job.

A Ray actor inherits the ``runtime_env`` of its creator, and no option removes an inherited variable. So a job that has
a ``runtime_env`` creates no member itself. It starts a short-lived driver (``launch``), which creates the reconciler
(the ensemble's control-loop actor on the head node), and the reconciler creates the members.

The members run the same release of this package as the job that starts them. If the cluster lacks the package, or has
another release, they get just enough of the job's environment to import the job's copy.
"""

from __future__ import annotations

import functools
import importlib.util
import logging
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import ray

from concoord_ray.errors import ConfigurationError
from concoord_ray.errors.advice import advise_new_start
from concoord_ray.on_ray.cluster import actors, named_actors
from concoord_ray.on_ray.cluster.placement import ray_nodes
from concoord_ray.on_ray.cluster.reconciler import create_reconciler, versions_of
from concoord_ray.on_ray.cluster.records.gcs import check_same_release, find_current, find_run
from concoord_ray.on_ray.cluster.records.run_plan import NAMESPACE, Plan
from concoord_ray.on_ray.ray_private.cluster import INSTALLERS, variables_of_new_job
from concoord_ray.on_ray.ray_private.worker import connection_id, is_ray_client, is_worker
from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.runtime.pickling.interface.classes import required_packages

_PACKAGE = Path(__file__).parents[2]
#: How long a process waits for the reconciler, which may be starting.
_RECONCILER_TIMEOUT_S = 120.0
_MIN_LAUNCH_S = 10.0
_POLL_S = 0.1


def _job_environment() -> dict[str, Any]:
    return {key: value for key, value in ray.get_runtime_context().runtime_env.items() if value}


def _has_members_environment(plan: Plan) -> bool:
    """Return whether neither the ensemble nor this job has a ``runtime_env``."""
    return not plan.config.runtime_env and not _job_environment()


def is_inheritable(plan: Plan) -> bool:
    """Return whether actors that this process creates have the right environment and release for members."""
    if not _has_members_environment(plan) or not _is_same_release(plan):
        return False
    try:  # A driver may have another package than the nodes.
        return is_worker() or not _release_import_error(connection_id(), _RECONCILER_TIMEOUT_S)
    except ray.exceptions.RayError as error:
        raise ConfigurationError(f"The head node cannot run a task, so {plan.name!r} cannot start: {error}") from error


def _is_same_release(plan: Plan) -> bool:
    return (run := find_run(plan) or find_current(plan)) is None or run.release == RELEASE


@functools.lru_cache(maxsize=1)
def _release_import_error(_: bytes, timeout_s: float | None = None) -> str:
    """Probe by a task whether actors that this job creates could import this release. Return the reason if not, or "".

    The result is cached for each connection to Ray: ``_`` is the connection's id, and serves only as the cache key.
    """

    def try_import() -> str:  # Local, so that Ray sends it by value, and it also runs where this package is missing.
        try:
            release = importlib.import_module("concoord_ray.protocol.version_compatibility").RELEASE
            importlib.import_module("concoord_ray.roles.replica")
        except ImportError as error:
            return str(error)
        return "" if release == RELEASE else f"the nodes have release {release}"

    probe = ray.remote(try_import).options(num_cpus=0, resources=ray_nodes.on_head()).remote()
    return str(ray.get(probe, timeout=timeout_s))


def reconciler_of(plan: Plan, until_s: float) -> Any:
    """Get or create the reconciler's actor, in the members' environment. Raises ConfigurationError."""
    # This process must not start the reconciler for another release. That release's registries do so within seconds.
    while (reconciler := named_actors.find_actor(plan.reconciler_name)) is None and not _is_same_release(plan):
        if time.monotonic() > until_s:
            check_same_release(plan.name, "Starting the reconciler")  # Raises, since the releases still differ.
        time.sleep(_POLL_S)
    if reconciler is not None:
        return reconciler
    if is_inheritable(plan):  # This process already has the members' environment and release.
        return create_reconciler(plan)
    _run_launcher(plan, max(_MIN_LAUNCH_S, until_s - time.monotonic()))
    if (reconciler := named_actors.find_actor(plan.reconciler_name)) is None:
        raise ConfigurationError(f"The ensemble {plan.name!r} was stopped just now. {advise_new_start(plan.name)}")
    return reconciler


def with_members_environment(plan: Plan, create: Callable[..., Any], *arguments: Any) -> Any:
    """Call ``create(plan, *arguments)`` in a process that has the members' environment, and return the result.

    That is this process if ``is_inheritable``, and else the reconciler. The actors that ``create`` starts inherit the
    environment. Raises ConfigurationError.
    """
    return create(plan, *arguments) if is_inheritable(plan) else _ask_reconciler(plan, "create", create, *arguments)


def start_gateway(plan: Plan, node_id: str) -> Any:
    """Return the actor of a node's gateway, which is started if there is none. Raises ConfigurationError.

    Like a caller, a gateway may run a different release from the members.
    """
    if _has_members_environment(plan):
        return actors.gateway_on(plan, node_id)
    return _ask_reconciler(plan, "create", actors.gateway_on, node_id)


def learn_about_autoscaler(plan: Plan, until_s: float) -> None:
    """Make sure that the GCS records whether the cluster has an autoscaler. Raises ConfigurationError."""
    if not ray_nodes.look_for_autoscaler():  # This process is not on the head, but the reconciler is.
        reconciler_of(plan, until_s)
        _ask_reconciler(plan, "look_for_autoscaler")


def _ask_reconciler(plan: Plan, method: str, *arguments: Any) -> Any:
    """Call a method of the reconciler's actor, and return its result. Raises ConfigurationError."""
    run = find_current(plan)  # A client's plan may be that of an earlier run.
    reconciler = reconciler_of(plan if run is None else run.plan, time.monotonic() + _RECONCILER_TIMEOUT_S)
    try:
        return ray.get(getattr(reconciler, method).remote(*arguments), timeout=_RECONCILER_TIMEOUT_S)
    except ray.exceptions.RayError as error:
        raise ConfigurationError(
            f"The reconciler of {plan.name!r}, on the head node, does not answer: {error}"
        ) from error


def _run_launcher(plan: Plan, timeout_s: float) -> None:
    """Run ``launch`` as a new driver, which lacks this job's ``runtime_env``. Raises ConfigurationError."""
    # The driver itself needs this process's import path, to import the same copy of this package.
    variables = variables_of_new_job() | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    request = msgspec.msgpack.encode((plan, ray.get_runtime_context().gcs_address, list(_runtime_envs_to_try(plan))))
    command = [sys.executable, "-c", f"from {__name__} import launch; launch()"]
    text = f"The environment for the members of {plan.name!r} could not be set up"
    try:  # In "/", because Ray puts a driver's working directory on the import path of its workers.
        process = subprocess.run(
            command, input=request, env=variables, cwd="/", capture_output=True, timeout=timeout_s, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise ConfigurationError(f"{text} within {timeout_s:.0f} s. Give a larger timeout_s (--timeout).") from error
    if process.returncode:
        raise ConfigurationError(f"{text}: {process.stderr.decode(errors='replace').strip()[-2000:]}")


def _runtime_envs_to_try(plan: Plan) -> Iterator[dict[str, Any]]:
    """Yield the ``runtime_env``s to try for the members. Each copies more of the calling job's than the last."""
    configured = plan.config.runtime_env
    job = _job_environment()
    yield configured

    # The nodes may lack this package.
    modules = configured.get("py_modules", [])
    package = {"py_modules": [*modules, str(_PACKAGE)]} if _PACKAGE.is_dir() else {}  # Upload this process's copy.
    yield configured | package

    # They may also lack its dependencies. Copy the job's ``pip`` or the like, unless the ensemble has such a setting.
    installers = {key: job[key] for key in INSTALLERS if key in job and configured.keys().isdisjoint(INSTALLERS)}
    if installers and "py_executable" not in installers:  # ``uv run`` needs the job's files, which the last try adds.
        yield installers | configured | package

    # The dependencies may be among the job's own files.
    files = {key: job[key] for key in ("working_dir",) if key in job}
    path = {name: value for name, value in job.get("env_vars", {}).items() if name == "PYTHONPATH"}
    merged = {"py_modules": [*modules, *job.get("py_modules", [])], "env_vars": path | configured.get("env_vars", {})}
    yield (
        installers | files | configured | {key: value for key, value in merged.items() if value}
    )  # Ray fails on an empty ``py_modules`` or ``env_vars``.


def launch() -> None:
    """Start the reconciler in the first environment that can import this release. This runs as a separate driver."""
    plan, address, choices = msgspec.msgpack.decode(  # ``choices`` are the ``runtime_env``s to try, smallest first.
        sys.stdin.buffer.read(), type=tuple[Plan, str, list[dict[str, Any]]]
    )

    failure = ""
    for choice in choices:
        try:
            ray.init(address, namespace=NAMESPACE, runtime_env=choice, log_to_driver=False, logging_level=logging.ERROR)
            if not (failure := _release_import_error(connection_id())):
                ray.get(create_reconciler(plan).wake.remote())  # Wait until the actor runs, before this driver exits.
                return
        except (ray.exceptions.RayError, ValueError) as error:  # Only a failed import leads on to the next choice.
            sys.exit(str(error))
        finally:
            ray.shutdown()
    sys.exit(f"{failure}. Install concoord_ray {RELEASE} on every node, or name it in init(runtime_env=...).")


# Libraries.


def mismatched_libraries(plan: Plan, cls: type) -> list[str]:
    """Return a message for each library that the replicated class ``cls`` uses and that differs on the members.

    The class's code runs in the members' environment, where a library may be missing or have another version.
    """
    if _has_members_environment(plan) and not is_ray_client():  # Then this process shares the members' environment.
        return []
    versions = versions_of(required_packages(cls) - sys.stdlib_module_names)
    here = {module: version for module, version in versions.items() if version is not None}
    there = _ask_reconciler(plan, "versions_of", sorted(here)) if here else {}  # It has the members' environment.
    return [
        f"{module} is {here[module]} here, and {version or 'missing'} on the members"
        for module, version in there.items()
        if version != here[module]
    ]
