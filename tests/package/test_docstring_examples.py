"""Each public class and function has an example in its docstring, and the examples print what they say.

As in the manual, a ``python`` block is run, and a ``py`` block is not, because it needs a cluster or is a fragment.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import inspect
import re
import runpy
import textwrap
from pathlib import Path

import pytest
import ray

import concoord_ray as concoord
from concoord_ray import objects, pytest_plugin, testing
from concoord_ray.config import Config
from concoord_ray.protocol import reports
from concoord_ray.runtime.typed import Options
from tests.package.test_documents import blocks

_FIXTURES = ("concoord_local", "concoord_ensemble", "concoord_faults")
_REPORTS = ("Uses", "ObjectUse", "ObjectReport", "Inspection", "Holder", "Waiting")
_PUBLIC = {name: getattr(module, name) for module in (concoord, testing) for name in module.__all__}
_PUBLIC |= {name: getattr(pytest_plugin, name) for name in _FIXTURES} | {"Config": Config, "Options": Options}
_PUBLIC |= {name: getattr(reports, name) for name in _REPORTS} | objects.PLAIN
DOCSTRINGS = {
    name: textwrap.dedent(inspect.cleandoc(public.__doc__).split("\nExamples:\n")[-1])
    for name, public in _PUBLIC.items()
    if not (isinstance(public, type) and issubclass(public, Exception))
}


def test_each_public_class_and_function_has_an_example() -> None:
    without = {name for name, text in DOCSTRINGS.items() if not blocks("python", text) + blocks("py", text)}
    assert without <= {"when"}  # It only raises an error.


@pytest.mark.parametrize("name", [name for name, text in DOCSTRINGS.items() if blocks("python", text)])
def test_an_example_prints_what_it_says(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code = "\n".join(blocks("python", DOCSTRINGS[name]))
    script = tmp_path / "example.py"  # An async method needs its source.
    script.write_text(code)
    with contextlib.nullcontext() if "testing.local(" in code else testing.local():
        runpy.run_path(str(script), {"asyncio": asyncio, "concoord": concoord, "ray": ray}, "__main__")
    assert capsys.readouterr().out.splitlines() == re.findall(r"^ *print\(.*\)  # (.+)$", code, re.MULTILINE)


def test_the_examples_that_are_not_run_pass_arguments_that_their_functions_take() -> None:
    trees = [ast.parse(code) for text in DOCSTRINGS.values() for code in blocks("py", text)]
    calls = [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Call)]
    ours = [(match[1], call) for call in calls if (match := re.fullmatch(r"concoord\.(\w+)", ast.unparse(call.func)))]
    assert ours
    for name, call in ours:
        signature = inspect.signature(getattr(concoord, name))
        bound = signature.bind(*call.args, **{str(each.arg): each.value for each in call.keywords})
        assert bound.arguments.get("settings", {}).keys() <= Config.__annotations__.keys(), ast.unparse(call)
