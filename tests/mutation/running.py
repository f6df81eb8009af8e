"""The two ways in which ``make mutants`` runs pytest, each in a process of its own in the copy of the tree."""

from __future__ import annotations

import itertools
import json
import os
import resource
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import coverage
import pytest
from hypothesis import Phase, settings

LINES = Path("lines.coverage")
DURATIONS = Path("durations.json")
FAILED = Path("failed.txt")
_MEMORY_BYTES = 4 << 30
_OPTIONS = ("-q", "-Wignore::pytest.PytestAssertRewriteWarning")  # It would warn that Hypothesis is imported already.


class Recorder:
    """Notes which lines each test executes, and how long it takes if it passes."""

    def __init__(self, lines: coverage.Coverage) -> None:
        self._lines = lines
        self.durations_s: dict[str, float] = {}

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._lines.switch_context(nodeid)
        if sys.gettrace() is None:  # The last test has used a tracer of its own.
            self._lines.stop()
            self._lines.start()
        self._began_s = time.monotonic()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" and report.passed:
            self.durations_s[report.nodeid] = time.monotonic() - self._began_s


class Chooser:
    """Runs only the given tests, in their order, and notes which one fails."""

    def __init__(self, tests: list[str]) -> None:
        self._tests = tests

    def pytest_configure(self) -> None:
        settings.register_profile("unshrunk", settings(), phases=[Phase.explicit, Phase.generate])
        settings.load_profile("unshrunk")

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        found = {item.nodeid: item for item in items}
        items[:] = [found[test] for test in self._tests if test in found]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            FAILED.write_text(report.nodeid)


def file_of(test: str) -> str:
    return test.partition("::")[0]


def record(folders: Sequence[str], tests: Sequence[str]) -> None:
    """Run those of some tests that need no Ray, and write ``LINES`` and ``DURATIONS``."""
    lines = coverage.Coverage(str(LINES), include=[f"concoord_ray/{name}/*" for name in folders], config_file=False)
    recorder = Recorder(lines)
    with lines.collect():
        pytest.main([*_OPTIONS, "--tb=line", "-m", "not (ray or weekly)", *tests], plugins=[recorder])
    lines.save()
    DURATIONS.write_text(json.dumps(recorder.durations_s))


def run(durations_s: dict[str, float]) -> None:
    """Run tests in silence, and exit with an error as soon as one fails. A file is collected when its turn comes."""
    os.setpgrp()  # So that all the processes of a test that hangs can be ended.
    resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES, _MEMORY_BYTES))  # An endless loop may fill a list.
    for descriptor in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
    for file, group in itertools.groupby(durations_s, file_of):
        tests = list(group)
        timeout_s = 20 + 5 * max(durations_s[test] for test in tests)
        if status := pytest.main([*_OPTIONS, "-x", "--tb=no", f"--timeout={timeout_s}", file], [Chooser(tests)]):
            sys.exit(status)
