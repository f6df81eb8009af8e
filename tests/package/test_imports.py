"""Each kind of process loads only its own part of the package.

The linter checks the imports that are written down. These tests look at what a fresh process has really loaded.
"""

from __future__ import annotations

import os
import subprocess
import sys

from tests.package.test_house import ROOT


def loaded_by(*modules: str) -> set[str]:
    """Import modules of the package in a new process, and return the names of all modules that it has then."""
    program = f"import sys, {', '.join(f'concoord_ray.{module}' for module in modules)}; print(*sys.modules)"
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    environment.pop("COVERAGE_PROCESS_CONFIG", None)  # With it, the process would load the modules of coverage.py too.
    return set(subprocess.check_output([sys.executable, "-c", program], env=environment, text=True, timeout=60).split())


def folders_of(loaded: set[str]) -> set[str]:
    """Return the package's folders among loaded modules."""
    names = {name.split(".")[1] for name in loaded if name.startswith("concoord_ray.")}
    return {name for name in names if (ROOT / "concoord_ray" / name).is_dir()}


def test_a_caller_loads_nothing_that_only_members_need() -> None:
    """A Ray worker pays for these imports in its first call, when it unpickles a handle."""
    loaded = loaded_by("api.handle")
    assert folders_of(loaded) == {
        "api",
        "client_on_ray",
        "client",
        "cluster",
        "coroutines",
        "net",
        "paxos",
        "pickling",
        "protocol",
        "ray_private",
        "roles",
        "runtime",
    }
    of_members = (
        "cluster.gcs_reports",
        "cluster.metrics_export",
        "cluster.placement",
        "logs",
        "paxos.acceptor",
        "paxos.leader",
        "roles.metric_definitions",
        "roles.replica",
    )
    of_drivers = ("api.decorator", "api.ensemble", "cluster.members", "cluster.reconciler", "protocol.reports")
    on_demand = ("client.watch", "pickling.array_and_table_parts", "protocol.decoding")
    assert not loaded & {f"concoord_ray.{module}" for module in (*of_members, *of_drivers, *on_demand)}


def test_a_start_without_an_archive_loads_none_of_its_libraries() -> None:
    assert not loaded_by("api.ensemble", "api.recovery") & {"Cryptodome", "obstore"}


def test_a_replicas_own_process_loads_nothing_that_unpickles_or_executes() -> None:
    loaded = loaded_by("cluster.actors", "cluster.gcs_reports", "cluster.metrics_export", "logs", "roles.replica")
    own = {"archive", "cluster", "disk", "net", "paxos", "protocol", "ray_private", "replication", "roles"}
    assert folders_of(loaded) == own
    assert "obstore" not in loaded


def test_an_executor_loads_neither_ray_nor_connections() -> None:
    loaded = loaded_by("executor.process")
    assert folders_of(loaded) == {
        "coroutines",
        "executor",
        "net",
        "paxos",
        "pickling",
        "protocol",
        "runtime",
        "state_machine",
    }
    assert not loaded & {"ray", "asyncio", "ssl", "sqlite3", "concoord_ray.net.connection"}
