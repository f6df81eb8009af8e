"""Copy the tree, try a sample of mutants in the copy, and print those that survive."""

from __future__ import annotations

import argparse
import contextlib
import json
import multiprocessing
import os
import shutil
import signal
import sys
from collections import defaultdict
from importlib.util import cache_from_source
from itertools import islice
from pathlib import Path

import coverage

from tests.mutation.drawing import FOLDERS, Mutant, difference, draw, lines_changed_since
from tests.mutation.running import DURATIONS, FAILED, LINES, file_of, record, run

#: A fork need not import pytest again. This process never imports the package, so a fork gets the mutant.
_FORKING = multiprocessing.get_context("fork")
_QUICK_S = 0.5


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("--count", type=int, default=100, help="how many mutants to draw")
    parser.add_argument("--seed", type=int, default=0, help="the same seed draws the same mutants of the same code")
    parser.add_argument("--since", metavar="COMMIT", help="draw only from lines that were added or changed after it")
    parser.add_argument("--folder", help="draw only from this folder of the package, and run only tests/FOLDER")
    parser.add_argument("--file", default="*.py", help="draw only from the files with this name")
    arguments = parser.parse_args()
    lines = lines_changed_since(arguments.since) if arguments.since else None
    folders = [arguments.folder] if arguments.folder else FOLDERS
    enter_copy(Path("build", "mutants").resolve())
    drawn = draw(arguments.seed, folders, arguments.file, lines)
    mutants, caught = list(islice(filter(Mutant.compiles, drawn), arguments.count)), 0
    if not mutants:
        sys.exit("There is no mutant to draw. Check --since, --folder and --file.")
    recording = _FORKING.Process(target=record, args=(folders, [f"tests/{arguments.folder or ''}"]))
    recording.start()
    recording.join()
    path, tests = mutants[0].path, dict(islice(tests_of(mutants[0]).items(), 10))
    if failure := first_failure(path, path.read_text(encoding="utf-8"), tests):
        sys.exit(f"The code fails without any mutant, so all mutants would count as caught. The cause is {failure}.")
    for number, mutant in enumerate(mutants, 1):
        source, tests = mutant.path.read_text(encoding="utf-8"), tests_of(mutant)
        mutated = mutant.apply(source)
        catcher = first_failure(mutant.path, mutated, tests)
        caught += catcher is not None
        outcome = f"caught by {catcher}" if catcher else f"SURVIVED {len(tests)} tests\n{difference(source, mutated)}"
        print(f"{number:3} {mutant.path}:{mutant.line} {outcome}", flush=True)
    print(f"The tests caught {caught} of {len(mutants)} mutants.")


def enter_copy(copy: Path) -> None:
    """Work in a copy from now on, so that the tree can be edited meanwhile and never holds a mutant."""
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(".", copy, ignore=shutil.ignore_patterns(".venv*", ".git", ".*_cache", "__pycache__", "build"))
    os.chdir(copy)
    sys.path.insert(0, str(copy))
    os.environ["PYTHONPATH"] = str(copy)


def tests_of(mutant: Mutant) -> dict[str, float]:
    """Return the tests that execute a mutant's line, with their durations. Those that are quick and near come first."""
    lines = coverage.CoverageData(str(LINES))
    lines.read()
    by_line = lines.contexts_by_lineno(str(mutant.path.resolve()))
    durations_s: dict[str, float] = json.loads(DURATIONS.read_text())
    tests = durations_s.keys() & (by_line.get(mutant.line) or by_line.get(mutant.first_line, []))
    costs: defaultdict[str, float] = defaultdict(float)
    for test in tests:
        costs[file_of(test)] += durations_s[test]
    for file in costs:
        if file.startswith(f"tests/{mutant.path.parent.relative_to('concoord_ray')}/"):
            costs[file] /= 1000 if mutant.path.stem in file else 10

    def rank(test: str) -> tuple[bool, float, str, float]:
        return durations_s[test] > _QUICK_S, costs[file_of(test)], file_of(test), durations_s[test]

    return {test: durations_s[test] for test in sorted(tests, key=rank)}


def first_failure(path: Path, mutated: str, tests: dict[str, float]) -> str | None:
    """Run tests while a file has other contents. Return the first that fails or hangs, or None if all pass."""
    source = path.read_text(encoding="utf-8")
    FAILED.write_text("an error outside of any test")
    _write(path, mutated)
    process = _FORKING.Process(target=run, args=(tests,))
    process.start()
    assert process.pid is not None
    try:
        process.join(120 + 10 * sum(tests.values()))
        if process.exitcode is None:  # The state machine may catch the error by which pytest ends a test that hangs.
            return "the time limit"
        return FAILED.read_text() if process.exitcode else None
    finally:
        process.kill()
        process.join()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        _write(path, source)


def _write(path: Path, source: str) -> None:
    path.write_text(source, encoding="utf-8")
    Path(cache_from_source(str(path))).unlink(missing_ok=True)  # Python may miss a change within the same second.


if __name__ == "__main__":
    main()
