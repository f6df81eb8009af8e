"""``concoord_ray`` exports every public name, and imports Ray only for names that need it."""

from __future__ import annotations

import ast
import pkgutil
import subprocess
import sys
from pathlib import Path

import pytest

import concoord_ray as concoord
from concoord_ray import objects, threadingobject
from concoord_ray.objects.bases import BuiltinPrimitive


def run(script: str) -> str:
    """Run a script in a new process, and return its output."""
    return subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True).stdout


def test_the_public_names_are_those_that_type_checkers_see() -> None:
    stub = ast.parse(Path(concoord.__file__).with_suffix(".pyi").read_text())
    exported = [name.asname for each in stub.body if isinstance(each, ast.ImportFrom) for name in each.names]
    assert "Lock" in exported
    exported.remove("testing")  # A module, which ``import *`` should not load.
    assert sorted(exported, key=str) == concoord.__all__
    assert all(getattr(concoord, name) is not None for name in concoord.__all__)


@pytest.mark.parametrize("name", objects.__all__)
def test_a_shipped_class_is_public_and_a_primitive_has_concoords_name_too(name: str) -> None:
    plain = objects.PLAIN[name]
    assert getattr(concoord, name).__bases__ == (plain,)
    if issubclass(plain, BuiltinPrimitive):
        assert f"D{name}" in threadingobject.__all__
        assert getattr(threadingobject, f"D{name}") is plain


def test_no_module_hides_a_public_name() -> None:
    assert not {each.name for each in pkgutil.iter_modules(concoord.__path__)} & set(concoord.__all__)


def test_dir_lists_public_names_before_they_are_used() -> None:
    assert run("import concoord_ray; print(set(concoord_ray.__all__) <= set(dir(concoord_ray)))") == "True\n"


def test_an_unknown_name_raises_attribute_error_or_import_error() -> None:
    with pytest.raises(AttributeError, match="module 'concoord_ray' has no attribute 'lock'"):
        concoord.lock  # noqa: B018
    with pytest.raises(ImportError, match="cannot import name 'lock'"):
        from concoord_ray import lock  # noqa: F401


@pytest.mark.parametrize(("old", "new"), [("takes", "acquires"), ("gives_back", "releases")])
def test_the_name_by_which_a_saved_class_refers_to_a_decorator_resolves(old: str, new: str) -> None:
    assert old not in concoord.__all__
    assert getattr(concoord, old) is getattr(concoord, new)


def test_ray_is_not_imported_before_it_is_needed() -> None:
    script = """
import sys
import concoord_ray as concoord
from concoord_ray import ConcoordError, now, acquires
import concoord_ray.cli.classic.proxy
print("ray" in sys.modules)
concoord.Lock
print("ray" in sys.modules)
"""
    assert run(script) == "False\nTrue\n"
