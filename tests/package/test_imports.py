"""Each kind of process loads only its own part of the package.

The linter checks the imports that are written down. These tests look at what a fresh process has really loaded.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from concoord_ray.protocol.deliveries import Delivery
from concoord_ray.runtime.pickling.values.exceptions import encode_exception
from concoord_ray.runtime.pickling.values.opaque_values import encode_result
from tests.package.test_house import ROOT

#: Each module costs a first call about half a millisecond. This leaves room for a few more than there are.
_MOST_MODULES_OF_A_CALLER = 145
#: The beginning of a program that encodes arguments and decodes results, as a handle does.
_CALLER = """
from concoord_ray.client import calls
from concoord_ray.executor.outgoing import call_arguments
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import PLAIN, MethodFlag, Outcome, Shape, StoredParameter, encode_plain
"""


def loaded_after(program: str) -> set[str]:
    """Run a program in a new process, and return the names of all modules that it has then."""
    command = [sys.executable, "-c", f"{program}\nimport sys; print(*sys.modules)"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    environment.pop("COVERAGE_PROCESS_CONFIG", None)  # With it, the process would load the modules of coverage.py too.
    return set(subprocess.check_output(command, env=environment, text=True, timeout=60).split())


def loaded_by(*modules: str) -> set[str]:
    """Import modules of the package in a new process, and return the names of all modules that it has then."""
    return loaded_after(f"import {', '.join(f'concoord_ray.{module}' for module in modules)}")


def folders_of(loaded: set[str]) -> set[str]:
    """Return the last names of the package's folders among loaded modules, down to the second level.

    The folders that every process loads are left out.
    """
    paths = [Path(*name.split(".")[:3]) for name in loaded if name.startswith("concoord_ray.")]
    return {path.name for path in paths if (ROOT / path).is_dir()} - {"errors", "inputs", "interpreter"}


def test_a_caller_loads_nothing_that_only_members_need() -> None:
    """A Ray worker pays for these imports in its first call, when it unpickles a handle."""
    loaded = loaded_by("on_ray.caller.handle")
    assert folders_of(loaded) == {
        "caller",
        "client",
        "cluster",
        "executor",
        "messaging",
        "net",
        "on_ray",
        "outgoing",
        "packages",
        "paxos",
        "process",
        "protocol",
        "ray_objects",
        "ray_private",
        "roles",
        "runtime",
    }
    of_members = (
        "on_ray.cluster.records.gcs_reports",
        "on_ray.cluster.metrics_export",
        "on_ray.cluster.placement.placement",
        "logs",
        "executor.outgoing.handles",
        "executor.outgoing.outbox",
        "paxos.acceptor",
        "paxos.leader",
        "roles.telemetry.metric_definitions",
        "roles.replica",
    )
    of_drivers = (
        "api.objects.decorator",
        "api.ensembles.ensemble",
        "on_ray.cluster.members",
        "on_ray.cluster.reconciler",
        "protocol.reports",
    )
    on_demand = (
        "client.pagination",
        "client.watch",
        "protocol.decoding",
        "protocol.deliveries",
        "runtime.methods",
        "runtime.signatures",
        "runtime.typed",
    )
    assert not loaded & {f"concoord_ray.{module}" for module in (*of_members, *of_drivers, *on_demand)}
    assert len({name for name in loaded if name.startswith("concoord_ray.")}) <= _MOST_MODULES_OF_A_CALLER


def test_plain_arguments_and_results_load_no_pickler() -> None:
    program = f"""{_CALLER}
stored = (StoredParameter("item", 0, Shape.WHOLE),)
assert call_arguments.sent_arguments(int(MethodFlag.BY_RECEIPT), stored, ("text",), {{"timeout": 1.5}})
assert calls.unpack(Reply(0, 0, PLAIN, encode_plain(7))) == 7
"""
    assert not loaded_after(program) & {"cloudpickle", "concoord_ray.runtime.pickling.values.values"}


def test_a_caller_loads_the_picklers_for_its_first_delivery_but_not_the_shipped_objects() -> None:
    payload = encode_result(Delivery(item=[1], id=2, attempt=1, receipt="r"), dict)
    program = f"""{_CALLER}
delivery = calls.unpack(Reply(0, 0, Outcome.VALUE, {payload!r}))
assert delivery.item == [1]
assert call_arguments.sent_arguments(int(MethodFlag.BY_RECEIPT), (), (delivery,), {{}}) == encode_plain((["r"], {{}}))
"""
    assert "concoord_ray.objects" not in loaded_after(program)


def test_a_caller_loads_the_picklers_for_its_first_exception() -> None:
    payload = encode_exception(KeyError("lost"))
    program = f"""{_CALLER}
assert repr(calls.error_of(Outcome.RAISED, {payload!r}, calls.make_handle)) == "KeyError('lost')"
"""
    assert "cloudpickle" in loaded_after(program)


def test_a_start_without_an_archive_loads_none_of_its_libraries() -> None:
    assert not loaded_by("api.ensembles.ensemble", "api.saved_state.recovery") & {"Cryptodome", "obstore"}


def test_a_replicas_own_process_loads_nothing_that_unpickles_or_executes() -> None:
    loaded = loaded_by(
        "on_ray.cluster.actors",
        "on_ray.cluster.records.gcs_reports",
        "on_ray.cluster.metrics_export",
        "logs",
        "roles.replica",
    )
    own = {"archive", "cluster", "disk", "net", "paxos", "protocol", "ray_private", "on_ray", "roles", "storage"}
    of_roles = {"messaging", "persistence", "process", "replication", "supervision", "telemetry"}
    assert folders_of(loaded) == own | of_roles
    assert "obstore" not in loaded


def test_an_executor_loads_neither_ray_nor_connections() -> None:
    loaded = loaded_by("executor.process")
    assert folders_of(loaded) == {
        "coroutines",
        "cpython",
        "creation",
        "executor",
        "net",
        "on_ray",
        "outgoing",
        "packages",
        "paxos",
        "pickling",
        "protocol",
        "ray_objects",
        "runtime",
        "sandbox",
        "state_machine",
    }
    assert {name for name in loaded if ".on_ray." in name} == {"concoord_ray.on_ray.exit_hook"}
    assert not loaded & {"ray", "asyncio", "ssl", "sqlite3", "concoord_ray.protocol.net.connection"}


#: An import hook as tracing agents have it: it asks all finders, and wraps their loader in one that has only slots.
_AGENT = """
import importlib.util, sys
calls = []
class Loader:
    __slots__ = ["inner"]
    def __init__(self, inner): self.inner = inner
    def create_module(self, spec): return None
    def exec_module(self, module):
        self.inner.exec_module(module)
        calls.append("agent")
class Agent:
    is_asking = False
    def find_spec(self, name, path, target=None):
        if name == "ray" and not self.is_asking:
            self.is_asking = True
            spec = importlib.util.find_spec(name)
            spec.loader = Loader(spec.loader)
            return spec
"""


@pytest.mark.parametrize("position", [0, 1], ids=["before ours", "after ours"])
def test_the_import_hook_of_a_tracing_agent_runs_beside_ours(position: int, tmp_path: Path) -> None:
    (tmp_path / "ray.py").write_text("shutdown = is_initialized = bool")  # The real one takes a second to import.
    loaded_after(
        f"{_AGENT}\nsys.path.insert(0, {str(tmp_path)!r})\n"
        f"from concoord_ray.on_ray import exit_hook\n"
        f"exit_hook._hook_into_ray = lambda: calls.append('ours')\n"
        f"sys.meta_path.insert({position}, Agent())\n"
        f"import ray\n"
        f"assert sorted(calls) == ['agent', 'ours'], calls"
    )


@pytest.mark.parametrize(("program", "has_traceback"), [("concoord.exe", False), ("script.py", True)])
def test_windows_is_refused_in_one_sentence(program: str, has_traceback: bool) -> None:
    # Some modules of the standard library would look for Windows's own, so they come first.
    windows = f"import shutil, sys; sys.platform = 'win32'; sys.modules['fcntl'] = None; sys.argv[0] = {program!r}"
    command = [sys.executable, "-c", f"{windows}; from concoord_ray.cli.main import main; main(['--help'])"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    *traceback, sentence = done.stderr.splitlines()
    assert "needs WSL" in sentence
    assert (done.returncode, bool(traceback)) == (1, has_traceback)
