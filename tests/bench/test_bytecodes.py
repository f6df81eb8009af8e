"""The usual calls do not get slower bit by bit."""

from __future__ import annotations

import json
import sys

import pytest

from tests.bench.bytecodes import PYTHON, RECORDED, count_calls

MOST_GROWTH = 1.03


@pytest.mark.skipif(sys.version_info[:2] != PYTHON, reason="the counts are those of one version of Python")
@pytest.mark.skipif(sys.gettrace() is not None, reason="a debugger or coverage has the trace function")
def test_no_role_executes_more_bytecodes_for_a_call_than_is_recorded() -> None:
    recorded = json.loads(RECORDED.read_text())
    counted = count_calls()
    grown = [
        f"{call}, {role}: {count} for {recorded[call][role]}"
        for call, counts in counted.items()
        for role, count in counts.items()
        if count > MOST_GROWTH * recorded[call][role]
    ]
    assert grown == [], "Make the call cheaper, or run python -m tests.bench.bytecodes --write and say why."
    assert all(counted["write"].values()), "a counter does not count"
