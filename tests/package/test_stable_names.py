"""The stable names accept every call that they did when they became stable.

``stable_names.json`` has the ``inspect.signature`` of each, without annotations and provisional parameters. For an
error it has the classes that catch it, for a setting its default, and for another name that is not called, nothing.
Until 2.0, entries are only added. The reference takes its levels from that file.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Iterator
from inspect import Parameter, Signature
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray import objects, pytest_plugin
from concoord_ray.config import Config
from concoord_ray.protocol.version_compatibility import RELEASE
from concoord_ray.runtime.typed import Options

STABLE = json.loads(Path(__file__).with_name("stable_names.json").read_text(encoding="utf-8"))
#: ``tests/cli/test_exit_codes.py`` checks these.
EXIT_CODES = STABLE.pop("exit codes")
#: A shipped class's own signatures are those of its plain class. The others are not at the top of the package.
ELSEWHERE = {**objects.PLAIN, "Config": Config, "Options": Options, "concoord_local": pytest_plugin.concoord_local}


def find(name: str) -> Any:
    top, *members = name.split(".")
    found: Any = ELSEWHERE.get(top) or getattr(concoord, top)
    for member in members:
        found = getattr(found, member) if hasattr(found, member) else found.__annotations__[member]
    return found


def parse(text: str) -> Signature:
    return inspect.signature(eval(f"lambda {text[1:-1]}: None"))


def broken_parameters(old: Signature, new: Signature) -> Iterator[str]:
    """Yield the parameters for which a call that suits ``old`` would fail, or mean something else."""
    for position, (name, before) in enumerate(old.parameters.items()):
        now = new.parameters.get(name)
        if now is None:
            yield name
            continue
        keeps_kind = now.kind in (before.kind, Parameter.POSITIONAL_OR_KEYWORD)
        keeps_position = before.kind >= Parameter.KEYWORD_ONLY or list(new.parameters).index(name) == position
        keeps_default = before.default in (Parameter.empty, ..., now.default)  # ``...`` stands for a private marker.
        if not (keeps_kind and keeps_position and keeps_default):
            yield name
    for name, now in new.parameters.items():
        is_optional = now.default is not Parameter.empty or now.kind in (now.VAR_POSITIONAL, now.VAR_KEYWORD)
        if name not in old.parameters and not is_optional:
            yield name


@pytest.mark.parametrize("name", STABLE)
def test_a_stable_name_works_as_it_did(name: str) -> None:
    found, recorded = find(name), STABLE[name]
    if isinstance(recorded, list):
        assert set(recorded) <= {base.__name__ for base in found.__mro__}
    elif isinstance(recorded, dict):
        assert getattr(Config(), name.removeprefix("Config.")) == recorded["default"]
    elif recorded:
        assert list(broken_parameters(parse(recorded), inspect.signature(found))) == []


@pytest.mark.parametrize(
    ("new", "broken"),
    [
        ("(a, b=1, d=0, *, e=0, c=2, **more)", ""),
        ("(a=0, b=1, c=2)", ""),
        ("(a, b=1)", "c"),
        ("(a, b=5, *, c=2)", "b"),
        ("(a, b, *, c=2)", "b"),
        ("(a, d=0, b=1, *, c=2)", "b"),
        ("(a, *, b=1, c=2)", "b"),
        ("(a, /, b=1, *, c=2)", "a"),
        ("(a, b=1, *, c=2, d)", "d"),
    ],
)
def test_only_compatible_changes_pass(new: str, broken: str) -> None:
    assert list(broken_parameters(parse("(a, b=1, *, c=2)"), parse(new))) == list(broken)


def test_the_page_lists_the_same_names() -> None:
    page = (Path(__file__).parents[2] / "docs" / "compatibility.md").read_text(encoding="utf-8")
    listed = set(re.findall(r"`(\w+)`", page.partition("### Stable")[2].partition("The methods of these")[0]))
    recorded = {name.removeprefix("Config.") for name in STABLE if not isinstance(STABLE[name], list)}
    known = {*concoord.__all__, *ELSEWHERE, *Config.__struct_fields__}
    assert listed & known == recorded & known
    assert list(map(int, re.findall(r"^\| (\d+) \|[^|]*\|$", page, re.MULTILINE))) == list(EXIT_CODES.values())


def test_the_package_tells_its_version() -> None:
    assert concoord.__version__ == RELEASE
