"""``load_class`` finds ``module.Class`` in the current directory, on PYTHONPATH, or among the shipped classes."""

from __future__ import annotations

import queue
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from concoord_ray import objects
from concoord_ray.cli.classic import samples
from concoord_ray.cli.classic.user_classes import load_class, locate
from concoord_ray.errors import ConfigurationError
from tests.objects.calls import Story

#: The class of ConCoord's tutorial, with its tab replaced by spaces.
TUTORIAL = """
from concoord.threadingobject.dsemaphore import DSemaphore

class Semaphore:
  def __init__(self, count=1):
    self.semaphore = DSemaphore(count)

  def __repr__(self):
    return repr(self.semaphore)

  def acquire(self, _concoord_command):
    try:
      return self.semaphore.acquire(_concoord_command)
    except Exception as e:
      raise e

  def release(self, _concoord_command):
    try:
      return self.semaphore.release(_concoord_command)
    except Exception as e:
      raise e

  def __str__(self):
    return str(self.semaphore)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The current directory. ``sys.path`` and ``sys.modules`` are restored afterwards."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    before = dict(sys.modules)
    yield tmp_path
    for name in sys.modules.keys() - before.keys():
        if str(tmp_path) in str(getattr(sys.modules[name], "__file__", "")):
            del sys.modules[name]


def refusal(name: str) -> str:
    """Return the one-line error of loading a class."""
    with pytest.raises(ConfigurationError) as refused:
        load_class(name)
    (line,) = str(refused.value).splitlines()
    return line


def test_the_semaphore_of_the_tutorial_works(folder: Path) -> None:
    (folder / "semaphore.py").write_text(TUTORIAL)
    semaphore = load_class("semaphore.Semaphore")
    assert semaphore is not objects.Semaphore
    story = Story(semaphore)
    assert story.call("a", "acquire") is True
    story.waits("b", "acquire")
    assert story.wakes("a", "release") == {"b": True}
    assert repr(story.log.machines[0].objects.instances()[0][1]) == "<DSemaphore count=0>"


@pytest.mark.parametrize("name", [*objects.__all__, *samples.__all__])
def test_shipped_classes_are_found_by_the_names_of_concoord(name: str) -> None:
    cls = getattr(samples if name in samples.__all__ else objects, name)
    names = [f"{name.lower()}.{name}", f"concoord.object.{name.lower()}.{name}", f"concoord.{name}"]
    assert [load_class(path) for path in [*names, f"{cls.__module__}.{name}"]] == [cls] * 4


def test_the_current_directory_precedes_pythonpath_and_shipped_classes(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "here").mkdir()
    (folder / "there").mkdir()
    monkeypatch.setenv("PYTHONPATH", str(folder / "there"))
    monkeypatch.chdir(folder / "here")
    (folder / "there" / "lock.py").write_text("class Lock: at = 'there'")
    (folder / "there" / "latch.py").write_text("class Latch: at = 'there'")
    (folder / "here" / "latch.py").write_text("class Latch: at = 'here'")
    assert vars(load_class("lock.Lock"))["at"] == "there"
    assert vars(load_class("latch.Latch"))["at"] == "here"
    assert locate("lock.Lock").folder == folder / "there"
    assert locate("semaphore.Semaphore").folder == folder / "here"


def test_a_module_can_be_in_a_package_and_import_its_neighbours(folder: Path) -> None:
    (folder / "shop").mkdir()
    (folder / "shop" / "prices.py").write_text(
        "from .money import Money\nfrom rates import RATE\nclass Prices(Money): r = RATE"
    )
    (folder / "shop" / "money.py").write_text("class Money: pass")
    (folder / "rates.py").write_text("RATE = 7")
    prices = load_class("shop.prices.Prices")
    assert (vars(prices)["r"], prices.__module__) == (7, "shop.prices")
    assert load_class("shop.prices.Prices") is prices


def test_a_module_can_have_the_name_of_a_standard_one(folder: Path) -> None:
    (folder / "queue.py").write_text(
        "from __future__ import annotations\nfrom dataclasses import dataclass\nfrom queue import Empty\n"
        "@dataclass\nclass Queue:\n  items: int = 0\n  def get(self): raise Empty"
    )
    found = load_class("queue.Queue")
    assert found is not queue.Queue
    assert sys.modules["queue"] is queue
    assert isinstance(Story(found).fails("a", "get"), queue.Empty)


def test_locate_does_not_run_the_module(folder: Path) -> None:
    (folder / "harm.py").write_text("1 / 0")
    assert locate("harm.Harm").source == folder / "harm.py"


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("", "names no class: give module.Class"),
        ("Semaphore", "names no class: give module.Class"),
        ("semaphore.", "names no class: give module.Class"),
        ("../semaphore.Semaphore", "names no class: give module.Class"),
        ("class.Semaphore", "Nothing in Python can be called 'class'"),
        ("semaphor.Semaphore", "Did you mean semaphore.Semaphore?"),
        ("concoord.object.lock.Luck", "has no class 'Luck'. Did you mean Lock?"),
        ("a.b.c.D", "There is no module 'a.b.c'"),
        ("good.Outer.Inner", "Move a class that is inside of another to the top"),
        ("my-shop.Shop", "Nothing in Python can be called 'my-shop'"),
        ("good.py", "has no class 'py'. It has Outer."),
        ("good.Outre", "has no class 'Outre'. Did you mean Outer?"),
        ("good.outer", "is not a class but an instance of function"),
        ("empty.Empty", "There is no module 'empty'"),
        ("syntax.X", "syntax.py, line 2: SyntaxError: "),
        ("nul.X", "cannot be imported: "),
        ("raises.X", "raises.py, line 3: ZeroDivisionError: division by zero"),
        ("ends.X", "ends.py, line 1: SystemExit: 3"),
        ("lacks.X", "lacks.py, line 1: ModuleNotFoundError: No module named 'nowhere'"),
        ("lines.X", "lines.py, line 1: ValueError: one"),
        ("silent.X", "silent.py, line 4: Silent: <__str__ raised RuntimeError>"),
    ],
)
def test_load_class_explains_errors_in_one_line(name: str, said: str, folder: Path) -> None:
    (folder / "good.py").write_text("class Outer:\n  class Inner: pass\ndef outer(): pass")
    (folder / "empty").mkdir()
    (folder / "syntax.py").write_text("x = 1\ndef f(:")
    (folder / "nul.py").write_text("x = '\0'")
    (folder / "raises.py").write_text("def f():\n  '''Doc.'''\n  1 / 0\nf()")
    (folder / "ends.py").write_text("raise SystemExit(3)")
    (folder / "lacks.py").write_text("import nowhere")
    (folder / "lines.py").write_text("raise ValueError('one\\ntwo')")
    (folder / "silent.py").write_text(
        "class Silent(Exception):\n  def __str__(self): raise RuntimeError\n\nraise Silent"
    )
    assert said in refusal(name)
