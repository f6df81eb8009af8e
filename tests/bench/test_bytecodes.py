"""The usual calls do not get slower bit by bit."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.bench.bytecodes import PYTHON, RECORDED, Counts

MOST_GROWTH = 1.03
MOST_RUNS = 4


def count_calls() -> dict[str, Counts]:
    """Count in a fresh process, since a call costs more where other tests have loaded Ray or a tracer."""
    command = [sys.executable, "-m", "tests.bench.bytecodes"]
    printed = subprocess.check_output(command, cwd=RECORDED.parents[2], timeout=100)
    counted: dict[str, Counts] = json.loads(printed)
    return counted


@pytest.mark.skipif(sys.version_info[:2] != PYTHON, reason="the counts are those of one version of Python")
@pytest.mark.timeout(400)
def test_no_role_executes_more_bytecodes_for_a_call_than_is_recorded() -> None:
    recorded: dict[str, Counts] = json.loads(RECORDED.read_text())
    counted = recorded
    too_many = {(call, role) for call, counts in recorded.items() for role in counts}
    # On a starved machine every call of a run may meet extra work. A real growth shows in all runs.
    for _ in range(MOST_RUNS):
        counted = count_calls()
        too_many = {(call, role) for call, role in too_many if counted[call][role] > MOST_GROWTH * recorded[call][role]}
        if not too_many:
            break
    grown = [f"{call}, {role}: {counted[call][role]} for {recorded[call][role]}" for call, role in sorted(too_many)]
    assert grown == [], "Make the call cheaper, or run python -m tests.bench.bytecodes --write and say why."
    assert all(counted["write"].values()), "a counter does not count"
