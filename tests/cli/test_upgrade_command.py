"""``concoord upgrade``: what a script learns from its exit code."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.cli.classic.user_classes import load_class
from tests.cli.conftest import Shell

TILLS = """
import concoord_ray as concoord
class Old:
    def __init__(self): self.euros = 900
    def total(self): return self.euros
@concoord.replicated
class New:
    def total(self): return self.euros * 100
class Broken:
    def __init__(self): self.cents = 0
"""


def test_a_lower_release_has_its_own_exit_code(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "tills.py").write_text(TILLS)
    monkeypatch.syspath_prepend(tmp_path)
    old: Any = load_class("tills.Old")
    till = concoord.replicated(old).options(name="till").remote()
    deploys = ("New", "2", 0), ("New", "2", 0), ("Broken", "3", 1), ("Old", "1", 3), ("Old", "2", 1), ("Old", "x", 2)
    for cls, release, expected in deploys:
        for flags in (["--dry-run"], []):
            assert shell("upgrade", "till", "-o", f"tills.{cls}", "--release", release, *flags)[0] == expected
    assert till.total() == 90_000
    assert shell("upgrade", "till", "-o", "tills.Old", "--force")[0] == 0
    assert till.total() == 900


def test_the_upgrade_of_a_shipped_object_succeeds(shell: Shell) -> None:
    concoord.Map.options(name="prices").remote()
    assert shell("upgrade", "prices", "-o", "concoord_ray.Map")[0] == 0


def test_an_earlier_version_of_a_stored_class_is_refused(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    prices = concoord.Map.options(name="prices").remote()

    def deploy(rate: int, *flags: str) -> int:
        (tmp_path / "taxes.py").write_text(f"class Tax:\n    def rate(self): return {rate}\n")
        monkeypatch.delitem(sys.modules, "taxes", raising=False)
        prices.set(rate, load_class("taxes.Tax")())
        command = "upgrade", "prices", "-o", "concoord_ray.Map", "--classes", "taxes.Tax"
        exit_code, output, errors = shell(*command, *flags)
        assert ("--force" in output + errors) == (exit_code == 1)
        return exit_code

    assert [deploy(7), deploy(19), deploy(19), deploy(7), deploy(7, "--dry-run")] == [0, 0, 0, 1, 1]
    assert [deploy(7, "--force"), deploy(7), deploy(19)] == [0, 0, 1]
