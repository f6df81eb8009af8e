"""``make kubernetes`` touches only a cluster that the user has named, and nothing that is there already."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.deploy.hosts import ROOT

NAMED = {"CONTEXT": "trial", "NAMESPACE": "mine", "IMAGE": "image:1", "NEW_IMAGE": "image:2"}
#: Records its arguments, and knows of one volume.
KUBECTL = """#!/bin/sh
echo "$*" >> "$0.log"
case "$*" in *json) echo '{"items": []}' ;; *) echo persistentvolumeclaim/concoord-0 ;; esac
"""


def refusal(directory: Path, given: dict[str, str]) -> tuple[str, list[str]]:
    """Return the output of a run that must fail, and the arguments of each ``kubectl`` in it."""
    (directory / "kubectl").write_text(KUBECTL)
    (directory / "kubectl").chmod(0o755)
    (directory / "kubectl.log").touch()
    variables = {"DEV": "", "BIN": Path(sys.executable).parent, **given}
    command = ["make", "kubernetes", *(f"{name}={value}" for name, value in variables.items())]
    environment = NAMED | {"PATH": f"{directory}:{os.environ['PATH']}"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode != 0
    assert "drain nodes" in done.stdout
    return done.stdout, (directory / "kubectl.log").read_text().splitlines()


@pytest.mark.parametrize("missing", ["CONTEXT", "NAMESPACE"])
def test_the_command_line_must_name_the_cluster(tmp_path: Path, missing: str) -> None:
    output, calls = refusal(tmp_path, {name: value for name, value in NAMED.items() if name != missing})
    assert "Name a disposable cluster" in output
    assert calls == []


@pytest.mark.parametrize("keep", ["", "1"])
def test_a_namespace_with_our_objects_is_only_read(tmp_path: Path, keep: str) -> None:
    output, calls = refusal(tmp_path, NAMED | {"KEEP": keep})
    assert "already has persistentvolumeclaim/concoord-0" in output
    assert all(call.startswith("--context=trial --namespace=mine get ") for call in calls)
