"""Upgrades of a class whose type hints beartype enforces."""

from __future__ import annotations

import runpy
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import concoord_ray as concoord
from concoord_ray.runtime.pickling.class_versions import code_versions
from concoord_ray.testing import local

pytestmark = pytest.mark.weekly
roar = pytest.importorskip("beartype.roar")

_SOURCE = """
from typing import Annotated, NewType
from beartype import beartype
from beartype.vale import Is, IsEqual
import concoord_ray as concoord

def is_large(amount):
    return amount > 100

@concoord.replicated(determinism="ignore")  # One test changes the default.
class Account:
    @beartype
    def pay(self, amount: {hint}, seen=[]):
        {body}
"""


@pytest.fixture(autouse=True)
def _ensemble() -> Iterator[None]:
    with local():
        yield


def _account(file: Path, hint: str, body: str = "return amount") -> Any:
    file.write_text(_SOURCE.format(hint=hint, body=body))
    return runpy.run_path(str(file), run_name="__main__")["Account"]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("int", "int | float"),
        ("NewType('Amount', int)", "NewType('Amount', float)"),
        ("Annotated[float, IsEqual[1.0]]", "Annotated[float, ~IsEqual[1.0]]"),
        ("Annotated[float, Is[is_large]]", "Annotated[float, Is[lambda amount: amount > 1]]"),
    ],
)
def test_an_edited_hint_takes_effect(tmp_path: Path, old: str, new: str) -> None:
    account = _account(tmp_path / "old.py", old).remote()
    with pytest.raises(roar.BeartypeCallHintParamViolation):
        account.pay(1.5)  # beartype records something in the wrapper, which is no reason to refuse the upgrade.
    edited = _account(tmp_path / "new.py", new)
    assert edited.remote().pay(1.5) == 1.5
    assert concoord.upgrade(account, edited).pay(1.5) == 1.5


def test_migrate_does_not_run_for_the_unedited_class_of_an_object_of_rc3(tmp_path: Path) -> None:
    with mock.patch.object(code_versions, "annotations_of", return_value={}):  # Its ids ignored the hints.
        account = _account(tmp_path / "old.py", "int").remote()
    unedited = _account(tmp_path / "new.py", "int")
    assert concoord.upgrade(account, unedited, lambda _: 1 / 0).concoord_info().version == 1
    with pytest.raises(ZeroDivisionError):
        concoord.upgrade(account, _account(tmp_path / "next.py", "float"), lambda _: 1 / 0)


def test_unchanged_hints_have_one_version_in_all_processes(tmp_path: Path) -> None:
    hint = "Annotated[object, Is[is_large] | IsEqual[frozenset('abcdef')]] | list[int | str] | NewType('Id', int)"
    script = tmp_path / "account.py"
    report = "with concoord.testing.local(): print(Account.remote().concoord_info().about.class_id)"
    script.write_text(_SOURCE.format(hint=hint, body="pass") + report)
    first, second = (subprocess.check_output([sys.executable, script], timeout=120) for _ in range(2))
    assert first == second


def test_a_changed_default_of_the_method_still_prevents_an_upgrade(tmp_path: Path) -> None:
    account = _account(tmp_path / "old.py", "int", "seen.append(amount)").remote()
    account.pay(1)
    with pytest.raises(concoord.UpgradeRefused, match="changed the default or outer variable 'seen'"):
        concoord.upgrade(account, _account(tmp_path / "new.py", "int", "seen.append(2 * amount)"))
