"""Give the members the cluster's environment, or the ensemble's ``runtime_env``, and never that of the calling job.

A Ray actor inherits the ``runtime_env`` of its creator, and no option removes an inherited variable. So a job that has
a ``runtime_env`` creates no member itself. It starts a short-lived driver (``launch``), which creates the reconciler,
and the reconciler creates the members.

If this package is not installed on the cluster, the members get just enough of the job's environment to import it.
"""

from __future__ import annotations

import importlib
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

from concoord_ray.cluster import actors
from concoord_ray.cluster.gcs import NAMESPACE, Plan, find_current
from concoord_ray.cluster.reconciler import create_reconciler, versions_of
from concoord_ray.errors import ConfigurationError
from concoord_ray.pickling.code_versions import required_packages
from concoord_ray.ray_private.cluster import INSTALLERS, variables_of_new_job

_PACKAGE = Path(__file__).parents[1]
#: How long a process waits for the reconciler, which may be starting.
_RECONCILER_TIMEOUT_S = 120.0
_LEAST_LAUNCH_S = 10.0


def _job_environment() -> dict[str, Any]:
    return {key: value for key, value in ray.get_runtime_context().runtime_env.items() if value}


def is_inheritable(plan: Plan) -> bool:
    """Return whether actors that this process creates have the right environment for members."""
    return not plan.config.runtime_env and not _job_environment()


def reconciler_of(plan: Plan, until_s: float) -> Any:
    """Return the reconciler's actor, which is started if there is none. Raises ConfigurationError."""
    if is_inheritable(plan):
        return create_reconciler(plan)
    if actors.find_actor(plan.reconciler_name) is None:
        _run_launcher(plan, max(_LEAST_LAUNCH_S, until_s - time.monotonic()))
    if (found := actors.find_actor(plan.reconciler_name)) is None:
        raise ConfigurationError(f"The ensemble {plan.name!r} was stopped just now. Call concoord.init({plan.name!r}).")
    return found


def with_members_environment(plan: Plan, create: Callable[..., Any], *arguments: Any) -> Any:
    """Call ``create(plan, *arguments)`` in a process that has the members' environment, and return the result.

    That is this process if ``is_inheritable``, and else the reconciler. The actors that ``create`` starts inherit the
    environment. Raises ConfigurationError.
    """
    return create(plan, *arguments) if is_inheritable(plan) else _ask(plan, "create", create, *arguments)


def start_gateway(plan: Plan, node_id: str) -> Any:
    """Return the actor of a node's gateway, which is started if there is none. Raises ConfigurationError."""
    return with_members_environment(plan, actors.gateway_on, node_id)


def learn_about_autoscaler(plan: Plan, until_s: float) -> None:
    """Make sure that the GCS records whether the cluster has an autoscaler. Raises ConfigurationError."""
    if not actors.look_for_autoscaler():  # This process is not on the head, but the reconciler is.
        reconciler_of(plan, until_s)
        _ask(plan, "look_for_autoscaler")


def _ask(plan: Plan, method: str, *arguments: Any) -> Any:
    run = find_current(plan)  # A client still has the plan of the run in which it began.
    reconciler = reconciler_of(plan if run is None else run.plan, time.monotonic() + _RECONCILER_TIMEOUT_S)
    try:
        return ray.get(getattr(reconciler, method).remote(*arguments), timeout=_RECONCILER_TIMEOUT_S)
    except ray.exceptions.RayError as error:
        raise ConfigurationError(
            f"The reconciler of {plan.name!r}, on the head node, does not answer: {error}"
        ) from error


def _run_launcher(plan: Plan, timeout_s: float) -> None:
    variables = variables_of_new_job() | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    orders = msgspec.msgpack.encode((plan, ray.get_runtime_context().gcs_address, list(_choices(plan))))
    command = [sys.executable, "-c", f"from {__name__} import launch; launch()"]
    text = f"The environment for the members of {plan.name!r} could not be set up"
    try:  # Ray puts a driver's directory on the path of its workers.
        ended = subprocess.run(
            command, input=orders, env=variables, cwd="/", capture_output=True, timeout=timeout_s, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise ConfigurationError(f"{text} within {timeout_s:.0f} s. Give init() a larger timeout_s.") from error
    if ended.returncode:
        raise ConfigurationError(f"{text}: {ended.stderr.decode(errors='replace').strip()[-2000:]}")


def _choices(plan: Plan) -> Iterator[dict[str, Any]]:
    """Yield the ``runtime_env``s to try for the members. Each takes more from the calling job than the previous one."""
    own, job = plan.config.runtime_env, _job_environment()
    yield own
    modules = own.get("py_modules", [])
    package = {"py_modules": [*modules, str(_PACKAGE)]} if _PACKAGE.is_dir() else {}
    yield own | package
    installers = {key: job[key] for key in INSTALLERS if key in job and own.keys().isdisjoint(INSTALLERS)}
    if installers and "py_executable" not in installers:  # ``uv run`` needs the job's working directory.
        yield installers | own | package
    files = {key: job[key] for key in ("working_dir",) if key in job}
    path = {name: value for name, value in job.get("env_vars", {}).items() if name == "PYTHONPATH"}
    merged = {"py_modules": [*modules, *job.get("py_modules", [])], "env_vars": path | own.get("env_vars", {})}
    yield installers | files | own | {key: value for key, value in merged.items() if value}  # Ray fails on empty ones.


def launch() -> None:
    """Start the reconciler in the first environment that can import this package. This runs as a separate driver."""
    plan, address, choices = msgspec.msgpack.decode(
        sys.stdin.buffer.read(), type=tuple[Plan, str, list[dict[str, Any]]]
    )

    def try_import() -> str:  # A local function is sent by value.
        try:
            importlib.import_module("concoord_ray.roles.replica")
        except ImportError as error:
            return str(error)
        return ""

    failure = ""
    for choice in choices:
        try:
            ray.init(address, namespace=NAMESPACE, runtime_env=choice, log_to_driver=False, logging_level=logging.ERROR)
            failure = ray.get(ray.remote(try_import).options(num_cpus=0, resources=actors.on_head()).remote())
            if not failure:
                ray.get(create_reconciler(plan).wake.remote())
                return
        except (ray.exceptions.RayError, ValueError) as error:
            sys.exit(str(error))
        finally:
            ray.shutdown()
    sys.exit(f"{failure}. Install concoord_ray on every node, or name it in init(runtime_env=...).")


# Libraries.


def differing_libraries(plan: Plan, cls: type) -> list[str]:
    """Return a message for each library used by ``cls`` that is missing on the members or has another version there."""
    if is_inheritable(plan):
        return []
    versions = versions_of(required_packages(cls) - sys.stdlib_module_names)
    here = {module: version for module, version in versions.items() if version is not None}
    there = _ask(plan, "versions_of", sorted(here)) if here else {}
    return [
        f"{module} is {here[module]} here, and {version or 'missing'} on the members"
        for module, version in there.items()
        if version != here[module]
    ]
