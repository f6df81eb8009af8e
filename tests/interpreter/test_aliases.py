"""``import concoord``, as objects written for ConCoord do, gives this package and no copy of it."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

from concoord_ray import objects, threadingobject
from concoord_ray.cli.classic import samples
from concoord_ray.runtime.context import CallContext
from tests.objects.calls import Story
from tests.package.test_house import ROOT


def run(folder: Path, code: str) -> str:
    """Run a program in a folder, and return its output."""
    return subprocess.run(
        [sys.executable, "-c", f"import sys; sys.path.append({str(ROOT)!r})\n{code}"],
        cwd=folder, check=True, capture_output=True, text=True, timeout=60,
    ).stdout.strip()  # fmt: skip


@pytest.mark.parametrize(
    ("package", "name"),
    [(package, name) for package in (objects, threadingobject) for name in package.__all__],
    ids=lambda each: getattr(each, "__name__", each),
)
def test_each_class_has_a_module_of_its_own_name_as_in_concoord(package: ModuleType, name: str) -> None:
    ours = import_module(f"{package.__name__}.{name.lower()}")
    original = package.__name__.replace("concoord_ray.objects", "concoord.object").replace("concoord_ray", "concoord")
    assert import_module(f"{original}.{name.lower()}") is ours
    assert getattr(ours, name) is getattr(package, name)
    assert ours.__spec__ is not None
    assert ours.__spec__.name == ours.__name__


@pytest.mark.parametrize("name", samples.__all__)
def test_concoords_samples_have_their_modules_too(name: str) -> None:
    assert getattr(import_module(f"concoord.object.{name.lower()}"), name) is getattr(samples, name)


@pytest.mark.parametrize("module", ["concoord.object.rlock", "concoord_ray.objects.rlock"])
def test_the_module_of_a_class_can_be_imported_first(module: str, tmp_path: Path) -> None:
    code = f"import concoord_ray; import {module}; print({module}.RLock.__name__)"
    assert run(tmp_path, code) == "RLock"


def test_an_unknown_module_of_concoord_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"concoord\.nothing"):
        import concoord.nothing
    with pytest.raises(ModuleNotFoundError, match=r"concoord\.object\.nothing"):
        import concoord.object.nothing  # noqa: F401


class ImportsInside:
    """An object whose methods import by the original's names, on whichever replica they run."""

    def __init__(self) -> None:
        from concoord.threadingobject.dsemaphore import DSemaphore

        self.semaphore = DSemaphore(1)

    def acquire(self, _concoord_command: CallContext) -> bool:
        import concoord.threadingobject

        assert isinstance(self.semaphore, concoord.threadingobject.DSemaphore)
        taken: bool = self.semaphore.acquire(_concoord_command)
        return taken


def test_a_replicated_method_may_import_concoord() -> None:
    story = Story(ImportsInside)
    assert story.call("a", "acquire") is True
    story.waits("b", "acquire")


@pytest.mark.parametrize("file", ["concoord.py", "concoord/__init__.py"])
def test_an_installed_module_called_concoord_comes_first(file: str, tmp_path: Path) -> None:
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text("x = 7")
    assert run(tmp_path, "import concoord_ray, concoord; print(concoord.x)") == "7"


def test_a_folder_called_concoord_is_not_taken_for_a_module(tmp_path: Path) -> None:
    (tmp_path / "concoord").mkdir()
    assert run(tmp_path, "import concoord_ray, concoord; print(concoord is concoord_ray)") == "True"


def test_the_package_can_be_imported_as_concoord(tmp_path: Path) -> None:
    code = "import concoord_ray as concoord, concoord_ray; print(concoord is concoord_ray, 'concoord' in sys.modules)"
    assert run(tmp_path, code) == "True False"
