"""``concoord ls --all`` finds objects without a name, and ``inspect`` and ``delete`` take their ids."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.cli.main import make_parser

Run = Callable[..., str]


@pytest.fixture
def run(concoord_local: object, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Runs a subcommand on the local ensemble, and returns its output."""

    def run(*arguments: str) -> str:
        options = make_parser().parse_args(arguments)
        options.results = sys.stdout
        assert options.run(options) == 0
        return capsys.readouterr().out

    for module in ("inspect", "ls", "resume_and_delete"):
        monkeypatch.setattr(f"concoord_ray.cli.{module}.connect", lambda _: None)
    return run


def test_an_object_without_a_name_is_listed_inspected_and_deleted(run: Run) -> None:
    concoord.Lock.options(name="locks").keyed()["a"].acquire()
    seen, line = concoord.Set.remote(["row"]), sys._getframe().f_lineno
    _, family, key, unnamed = run("ls", "--all").splitlines()
    assert (family.split()[1:3], key.split()[1:3]) == (["locks", "Lock"], ["locks['a']", "Lock"])
    assert re.fullmatch(rf"3 +Set +\d.* test_objects_by_id.py:{line}", unnamed)
    assert json.loads(run("ls", "--all", "--json"))[2]["file"] == __file__
    assert json.loads(run("inspect", "3", "--json"))["class_name"] == concoord.inspect(3).info.class_name == "Set"
    assert run("delete", "3") == "Object 3 is deleted.\n"
    for gone in (lambda: len(seen), lambda: concoord.inspect(3), lambda: concoord.delete(3)):
        with pytest.raises(concoord.NoSuchObject, match="id 3"):
            gone()
    with pytest.raises(concoord.ObjectHeld) as refusal:
        run("delete", "locks")
    assert str(refusal.value).endswith("concoord.delete('locks', force=True) (or: concoord delete locks --force).")
    run("delete", "locks", "--force")
    assert json.loads(run("ls", "--all", "--json")) == []


def test_a_number_that_is_also_a_name_deletes_nothing(run: Run) -> None:
    unnamed = concoord.Counter.remote()
    concoord.Lock.options(name="1").remote()
    assert [json.loads(run("inspect", text, "--json"))["class_name"] for text in ("1", "#1")] == ["Lock", "Counter"]
    with pytest.raises(concoord.ConfigurationError, match="'#2' for the object called '1', or '#1' for that id"):
        run("delete", "1")
    run("delete", "#2")
    assert (concoord.list_objects(), unnamed.increment()) == ([], 1)


@pytest.mark.usefixtures("concoord_local")
@pytest.mark.parametrize(
    "options", [{}, {"name": "books", "namespace": "shop"}, {"name": "books", "ensemble": "other"}]
)
def test_the_advice_of_a_refused_deletion_can_be_pasted(options: dict[str, Any]) -> None:
    lock = concoord.Lock.options(**options).remote()
    lock.acquire()
    with pytest.raises(concoord.ObjectHeld) as refusal:
        concoord.delete(lock)
    (call,) = re.findall(r"concoord\.delete\(.*?\)", str(refusal.value))
    exec(call)
    with pytest.raises(concoord.NoSuchObject):
        lock.locked()
