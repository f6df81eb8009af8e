"""Runs of a script that keeps its objects from one run to the next, each in a process with its own environment."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from unittest import mock

from typing_extensions import override

import concoord_ray as concoord
from concoord_ray.executor.sandbox.sandbox import SANDBOX
from concoord_ray.executor.state_machine.quarantine.quarantine import CannotExecute
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.on_ray.cluster.initial_snapshot import retry_missing_code
from concoord_ray.protocol.batches import Batch
from concoord_ray.protocol.user_code_faults import FaultRecord
from concoord_ray.testing import LocalEnsemble, in_process, local
from concoord_ray.testing.held_locks import in_sandbox
from concoord_ray.testing.replica import InProcessReplica

ROOT = Path(__file__).resolve().parents[2]
_ENSEMBLE = uuid.UUID(int=1)


def run(script: Path, *arguments: object, python: str = sys.executable, libraries: Sequence[Path] = ()) -> str:
    """Run a script in its folder, and return its output. ``libraries`` come before the installed ones."""
    variables = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (*libraries, ROOT)))}
    command = [python, script.name, *map(str, arguments)]
    done = subprocess.run(
        command, cwd=script.parent, env=variables, capture_output=True, text=True, timeout=240, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class _MachineWithFaultRecords(StateMachine):
    """Goes back, and executes a failed slot again with a fault record, as a replica and its leader would."""

    @override
    def apply_batch(self, slot: int, batch: Batch, fault_records: Sequence[FaultRecord] = ()) -> None:
        before, _ = self.save()
        try:
            super().apply_batch(slot, batch, fault_records)
        except CannotExecute as error:
            if error.fault in fault_records:
                raise
            self.restore(before)
            self.apply_batch(slot, batch, (*fault_records, error.fault))


@contextlib.contextmanager
def saved_ensemble() -> Iterator[LocalEnsemble]:
    """Run a local ensemble that starts from the file ``snapshot``, if there is one, and saves its state there."""
    file = Path("snapshot")
    machine = _MachineWithFaultRecords(_ENSEMBLE.hex, on_user_code=SANDBOX.seed_generators)
    with local() as ensemble:
        if file.exists():
            with in_sandbox():
                machine.restore(file.read_bytes())
        with (
            mock.patch.object(InProcessReplica, "_new_machine", return_value=machine),
            mock.patch.object(in_process, "uuid", mock.Mock(uuid4=lambda: _ENSEMBLE)),
        ):
            concoord.init()
        retry_missing_code(connection_to("default").client)
        yield ensemble
        with in_sandbox():
            file.write_bytes(bytes(machine.snapshot()))
