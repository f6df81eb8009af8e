"""The examples in README, ARCHITECTURE and docs/ work as pasted, and the files and names in these pages exist."""

from __future__ import annotations

import importlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import concoord_ray as concoord
from concoord_ray.cli.main import SUBCOMMANDS
from concoord_ray.config import Config

ROOT = Path(__file__).resolve().parents[2]
MANUAL = sorted((ROOT / "docs").glob("*.md"))
PAGES = [*(ROOT / name for name in ("README.md", "ARCHITECTURE.md", "SECURITY.md", "examples/README.md")), *MANUAL]
TEXTS = {page: page.read_text(encoding="utf-8") for page in PAGES}
README = TEXTS[ROOT / "README.md"]

_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_EXPECTED = re.compile(r"^ *print\(.*\)  # (.+)$", re.MULTILINE)


def blocks(language: str, text: str) -> list[str]:
    """Return the code blocks in one language, in order."""
    return [code for found, code in _BLOCK.findall(text) if found == language]


def as_typed(code: str, directory: Path) -> str:
    """Return what a reader types to run a block. An async method needs its source, so its block is run from a file."""
    if "    async def " not in code:
        return code
    script = directory / f"block_{len(list(directory.iterdir()))}.py"
    script.write_text(code)
    return f"exec(compile({code!r}, {str(script)!r}, 'exec'))\n"


@pytest.mark.ray
@pytest.mark.timeout(600)
def test_pasted_examples_print_their_expected_output(tmp_path: Path) -> None:
    examples = [(text, code) for text in TEXTS.values() for code in blocks("python", text)]
    pasted = "\n".join(as_typed(code, tmp_path) for _, code in examples)
    expected = [line for _, code in examples for line in _EXPECTED.findall(code)]
    assert expected
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    # Interactive, as in a terminal: there a blank line ends a class. An empty directory, so that nothing else helps.
    done = subprocess.run(
        [sys.executable, "-i", "-q"],
        input=pasted + "\n",
        cwd=tmp_path,
        env=environment | {"PYTHONPATH": str(ROOT), "RAY_ADDRESS": "local", "RAY_USAGE_STATS_ENABLED": "0"},
        capture_output=True,
        text=True,
        timeout=230,
        check=False,
    )
    assert [line for line in done.stdout.splitlines() if line in expected] == expected, done.stdout + done.stderr
    assert "Traceback" not in done.stderr, done.stderr


def test_every_block_of_the_readme_is_run() -> None:
    """The blocks in ``py`` are the ones that no test pastes."""
    assert blocks("py", README) == []


def test_the_first_example_has_ten_lines() -> None:
    assert len([line for line in blocks("python", README)[0].splitlines() if line]) == 10


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_linked_files_and_sections_exist(page: Path) -> None:
    for link in re.findall(r"\]\((?!https?:)([^)]+)\)", TEXTS[page]):
        name, _, section = link.partition("#")
        target = (page.parent / name).resolve() if name else page
        assert target.exists(), link
        titles = re.findall(r"^#+ (.+)$", target.read_text(encoding="utf-8"), re.MULTILINE) if section else []
        assert not section or section in [title.lower().replace(" ", "-") for title in titles], link


def test_files_named_in_the_architecture_exist() -> None:
    named = set(re.findall(r"`(\w+/?[\w/]*\.py|\w+/)`", TEXTS[ROOT / "ARCHITECTURE.md"]))
    assert "paxos/leader.py" in named
    paths = [ROOT / name if name.startswith("tests/") else ROOT / "concoord_ray" / name for name in sorted(named)]
    assert [path for path in paths if not path.exists()] == []


def test_every_public_error_is_documented() -> None:
    public = {name: getattr(concoord, name) for name in concoord.__all__}
    errors = {name for name, kind in public.items() if isinstance(kind, type) and issubclass(kind, Exception)}
    between_members = {"Diverged", "ProtocolViolation"}
    explained = "".join(TEXTS.values())
    assert {name for name in errors - between_members if f"`{name}`" not in explained} == set()


def test_every_subcommand_is_documented() -> None:
    listed = set(re.findall(r"^\| `concoord ([\w-]+)", "".join(TEXTS.values()), re.MULTILINE))
    assert listed == set(SUBCOMMANDS)


def test_documented_classes_for_blocking_objects_exist() -> None:
    (named,) = re.findall(r"primitives are in `([\w.]+)`, and have names such as ([^.]+)\.", "".join(TEXTS.values()))
    module = importlib.import_module(named[0])
    built_from = re.findall(r"`(\w+)`", named[1])
    assert "DLock" in built_from
    assert set(built_from) <= set(module.__all__)


def test_documented_make_targets_exist() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    testing = TEXTS[ROOT / "docs" / "testing.md"]
    named = set(re.findall(r"^make ([\w-]+)", "".join(TEXTS.values()), re.MULTILINE))
    named |= set(re.findall(r"^\| `make ([\w-]+)` \|", testing, re.MULTILINE))
    targets = set(re.findall(r"^([\w-]+):", makefile, re.MULTILINE))
    assert {"demo", "test", "lint", "sim", "bench"} <= named <= targets


def test_the_documented_session_ttl_is_the_default() -> None:
    assert f"`session_ttl_s` ({Config().session_ttl_s:.0f} s)" in " ".join(TEXTS[ROOT / "docs" / "locks.md"].split())


def test_the_readme_links_to_every_page() -> None:
    assert [page.name for page in MANUAL if f"](docs/{page.name})" not in README.partition("## Documentation")[2]] == []


def test_the_pages_for_a_first_application_have_at_most_5_000_words() -> None:
    texts = [README, *(TEXTS[ROOT / "docs" / f"{name}.md"] for name in ("tutorial", "objects", "locks"))]
    assert sum(len(text.split()) for text in texts) <= 5_000


def test_the_manual_has_at_most_28_pages_and_40_000_words() -> None:
    assert len(MANUAL) <= 28
    assert sum(len(TEXTS[page].split()) for page in MANUAL) <= 40_000


def test_pages_that_messages_name_have_those_titles() -> None:
    sources = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "concoord_ray").rglob("*.py"))
    named = set(re.findall(r"the page '([^']+)'", sources))
    assert named
    assert named <= {text.partition("\n")[0].removeprefix("# ") for text in TEXTS.values()}
