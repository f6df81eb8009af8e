"""A replicated class answers as the plain class does, through a snapshot, a failover, a restart and an upgrade."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.testing import local
from tests.integration import everyday
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_full_strength, await_restart, kill, leader

CLASSES: list[Any] = everyday.Everyday.__subclasses__()


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Any]:
    """Return a function that imports a release of the classes, with new globals, as a new process would."""

    def load(release: str) -> ModuleType:
        module = ModuleType("everyday")
        module.__file__ = everyday.__file__
        monkeypatch.setitem(sys.modules, "everyday", module)
        source = Path(everyday.__file__).read_text("utf-8").replace("first release", release)
        exec(compile(source, everyday.__file__, "exec"), vars(module))
        return module

    return load


def replicated(module: ModuleType, name: str) -> Any:
    """Decorate a class. ``Ids`` changes a global and a default, which all its objects would share, so it opts out."""
    return concoord.replicated(determinism="ignore" if name == "Ids" else "refuse")(getattr(module, name))


def compare(
    names: list[str], load: Callable[[str], Any], events: Sequence[Callable[[], object]], ensemble: str
) -> None:
    """Call a plain and a replicated object of each class, with ``events`` and upgrades between the calls."""
    plain = {name: getattr(load("plain"), name)() for name in names}
    module = load("first")
    for name in names:
        replicated(module, name).options(name=name, ensemble=ensemble).remote()

    def upgrade(release: str) -> None:
        module = load(release)
        for name in names:
            new = replicated(module, name)
            if name == "Ids":  # Its numbers would start anew, so it keeps its first release.
                with pytest.raises(concoord.UpgradeRefused):
                    concoord.upgrade(name, new, ensemble=ensemble)
            else:
                assert concoord.upgrade(name, new, ensemble=ensemble).release() == release

    steps: list[Any]
    steps = [list, *events, partial(upgrade, "second"), events[0], partial(upgrade, "third"), list]
    for n, event in enumerate(steps):
        event()
        for name, expected in plain.items():
            handle = concoord.get(name, ensemble=ensemble)
            assert (name, n, handle.step(n), handle.look()) == (name, n, expected.step(n), expected.look())


@pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: cls.__name__)
def test_a_class_answers_as_the_plain_one_in_a_local_ensemble(cls: Any, load: Callable[[str], Any]) -> None:
    for library in cls.needs:
        pytest.importorskip(library)
    with local() as ensemble:
        compare([cls.__name__], load, [ensemble.restart] * 2, "default")


@pytest.mark.weekly
@pytest.mark.ray
@pytest.mark.timeout(600)
def test_the_classes_answer_as_the_plain_ones_on_ray(
    own_ensemble: MakeEnsemble, load: Callable[[str], Any], tmp_path: Path
) -> None:
    settings: dict[str, Any] = {"replicas": 2, "acceptors": 1, "storage": str(tmp_path), "method_timeout_s": 120.0}
    name = own_ensemble(**settings).name

    def fail_over() -> None:
        kill(old := leader(await_full_strength(name)))
        await_restart(name, "replicas", old)

    def restart() -> None:
        concoord.shutdown(name)
        concoord.init(name, **settings)

    installed = [each.__name__ for each in CLASSES if all(map(importlib.util.find_spec, each.needs))]
    compare(installed, load, [lambda: concoord.backup(tmp_path / "backup", name), fail_over, restart], name)
    status = concoord.status(name)
    assert not status.quarantined
    assert not [note for note in status.notes if "different states" in note or "incomplete" in note]
    if missing := [each.__name__ for each in CLASSES if each.__name__ not in installed]:
        pytest.skip(f"all passed but {', '.join(missing)}, which need the libraries of 'make libraries'")
