"""Run the last release's tests and examples against the present package, to find regressions before a release.

    python -m tests.last_release [arguments of pytest]

Without arguments, it runs the test files that have changed since then, and the code in that release's manual. The other
files still exist, so the gate and the weekly run cover them. Private names that were moved or renamed are rewritten,
and a test that uses a name that is gone is skipped. A test that relies on other internals, or on a message's wording,
may fail. Every other failure is a regression, unless the change was intended and is in the changelog.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from concoord_ray.protocol.version_compatibility import LAST_RELEASE
from tests.support.moved_names import follow_moves, follow_renames, former_definitions, infer_renames, vanished_names
from tests.support.releases import COMMITS, ROOT

_TESTS_OF_THE_MANUAL = ["tests/package/test_documents.py", "tests/package/test_tutorial_page.py"]


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, timeout=60, check=True).stdout


def _changed_test_files(commit: str) -> list[str]:
    """Return the commit's test files that were modified, moved or deleted. ``tests/examples`` needs other packages."""
    patterns = ":(glob)tests/**/test_*.py", ":(exclude)tests/examples"
    return _git("diff", "--name-only", "--no-renames", "--diff-filter=MD", commit, "--", *patterns).decode().split()


def _texts(folder: Path, pattern: str) -> list[str]:
    return [path.read_text(encoding="utf-8") for path in folder.rglob(pattern)]


def _adapt_tests(folder: Path, commit: str) -> None:
    """Rewrite the private names in an unpacked release's tests. The names in its manual's code stay as they are."""
    vanished = vanished_names(*(_texts(root / "concoord_ray", "*.py") for root in (folder, ROOT)))
    in_manual = " ".join(re.findall(r"```.*?```|`.*?`", " ".join(_texts(folder / "docs", "*.md")), re.DOTALL))
    diff = _git("diff", "-M", "-U0", "--word-diff=porcelain", "--word-diff-regex=[[:alnum:]_]+|.", commit, "--", "*.py")
    public = set(re.findall(r"\w+", in_manual))
    renames = infer_renames(diff.decode(), {name for name in vanished if name.lstrip(".") not in public})
    former = former_definitions(folder, renames)
    for path in Path(folder, "tests").rglob("*.py"):
        with contextlib.suppress(SyntaxError):  # Such a module is for a newer Python, and is not imported.
            source = follow_renames(path.read_text(encoding="utf-8"), renames)
            path.write_text(follow_moves(source, former), encoding="utf-8")


def main() -> int:
    """Return the exit code of pytest."""
    commit = COMMITS[LAST_RELEASE]
    arguments = sys.argv[1:] or sorted({*_changed_test_files(commit), *_TESTS_OF_THE_MANUAL})
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["tar", "--extract"], input=_git("archive", commit), cwd=folder, timeout=60, check=True)
        _adapt_tests(Path(folder), commit)
        shutil.rmtree(Path(folder, "concoord_ray"))
        Path(folder, "concoord_ray").symlink_to(ROOT / "concoord_ray")
        pytest = [f"{ROOT}/tests/isolated.sh", sys.executable, "-m", "pytest", "--continue-on-collection-errors"]
        # Ray's workers must import that release's test modules too.
        environment = os.environ | {"PYTHONPATH": folder}
        return subprocess.run([*pytest, *arguments], cwd=folder, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
