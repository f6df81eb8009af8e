"""All scripts are ``__main__``, but an upgrade replaces a stored class only by an edit of that class."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

import concoord_ray as concoord
from tests.api.objects.deploying import Release, release_fixture  # noqa: F401

STORE = """
    import concoord_ray as concoord

    @concoord.replicated
    class Store:
        def __init__(self):
            self.values = {}
        def set(self, key, value):
            self.values[key] = value
        def alter_and_get(self, key, function):
            return function(self.values[key])
        def version(self):
            return 1
"""
CONFIG = """
    import dataclasses

    @dataclasses.dataclass
    class Config:
        rate: int = 3
        def price(self):
            return self.rate * 10
"""
UNRELATED = "class Config:\n    def __init__(self): self.host = 'db'\n    def connect(self): ..."
EDITED = CONFIG.replace("* 10", "* 20")
Run = Callable[..., Any]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, release: Release) -> Run:
    """Return a function that runs source as the script in a file, or for None as a notebook."""

    def run(file: str | None, *sources: str) -> Any:
        monkeypatch.setitem(sys.modules, "__main__", script := ModuleType("__main__"))
        if file is not None:
            script.__file__ = file
        exec(compile("\n".join(map(textwrap.dedent, sources)), file or "<cell>", "exec"), vars(script))
        return script

    return run


@pytest.fixture(params=["map", "imported"])
def cls(request: pytest.FixtureRequest, release: Release) -> Any:
    return concoord.Map if request.param == "map" else release(STORE).Store


def _store(cls: Any, script: Any) -> Any:
    store = cls.options(name="store").remote()
    store.set("config", script.Config())
    return store


def _price(store: Any) -> int:
    """Return what the replicas' version of the class computes."""
    return store.alter_and_get("config", lambda config: vars(config).update(seen=config.price()) or config).seen


@pytest.mark.parametrize("file", ["/ops/deploy.py", "/ops/app.py", None])
def test_an_unrelated_class_replaces_nothing(run: Run, cls: Any, file: str | None) -> None:
    store = _store(cls, run("/1/app.py", CONFIG))
    run(file, UNRELATED)
    assert concoord.upgrade(store, cls, release=1).concoord_info().version == 1
    concoord.upgrade(store, cls, force=True)
    run("/1/app.py", CONFIG)
    assert _price(store) == 30


def test_nor_does_it_in_the_script_that_defines_the_objects_class(run: Run) -> None:
    store = _store(run("/app.py", STORE).Store, run("/feeder.py", CONFIG))
    script = run("/app.py", STORE.replace("return 1", "return 2"), UNRELATED)
    assert concoord.upgrade(store, script.Store).version() == 2
    assert script.Store.options(name="store", get_if_exists=True).remote().version() == 2
    run("/feeder.py", CONFIG)
    assert _price(store) == 30


@pytest.mark.parametrize(
    ("before", "after"), [("/app.py", "/app.py"), ("/1/app.py", "/2/app.py"), (None, None)], ids=str
)
def test_an_edit_of_the_same_script_is_deployed(run: Run, cls: Any, before: str | None, after: str | None) -> None:
    store = _store(cls, run(before, CONFIG))
    run(after, EDITED)
    assert _price(concoord.upgrade(store, cls)) == 60


def test_a_renamed_script_with_the_objects_class_is_the_same_program(run: Run) -> None:
    first = run("/one.py", STORE, CONFIG)
    store = _store(first.Store, first)
    assert _price(concoord.upgrade(store, run("/two.py", STORE, EDITED).Store)) == 60


def test_a_similar_class_of_another_script_must_be_named(run: Run, cls: Any) -> None:
    store = _store(cls, run("/app.py", CONFIG))
    run("/other.py", CONFIG)
    concoord.upgrade(store, cls, dry_run=True)  # The same code is no question.
    other = run("/other.py", EDITED)
    with pytest.raises(concoord.UpgradeRefused, match=r"Config.*classes=\[Config\]"):
        concoord.upgrade(store, cls, release=2)
    assert _price(concoord.upgrade(store, cls, release=2, check=False)) == 30
    assert _price(concoord.upgrade(store, cls, release=1)) == 30  # An old worker is not refused.
    assert _price(concoord.upgrade(store, cls, release=3, classes=[other.Config])) == 60
    assert concoord.upgrade(store, cls, release=3).concoord_info().version == 2


def test_an_edit_does_not_replace_another_scripts_values_in_the_same_map(run: Run) -> None:
    store = _store(concoord.Map, run("/app.py", CONFIG))
    store.set("other", run("/other.py", UNRELATED).Config())
    run("/app.py", EDITED)
    with pytest.raises(concoord.UpgradeRefused, match="another script"):
        concoord.upgrade(store, concoord.Map)
