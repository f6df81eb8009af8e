"""Each public class and function has a Google-style docstring with an example, which prints what it says.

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
#: Prefixes of the methods that only the package calls.
_INTERNAL = ("_", "concoord_", "acquire_all", "release_all", "end_processing")
_REPORTS = ("Uses", "ObjectUse", "ObjectReport", "Inspection", "Holder", "Waiting")
_PUBLIC = {name: getattr(module, name) for module in (concoord, testing) for name in module.__all__}
_PUBLIC |= {name: getattr(pytest_plugin, name) for name in _FIXTURES} | {"Config": Config, "Options": Options}
_PUBLIC |= {name: getattr(reports, name) for name in _REPORTS} | objects.PLAIN
#: The ``Examples:`` section of each docstring.
EXAMPLES = {
    name: textwrap.dedent(inspect.cleandoc(public.__doc__).partition("\nExamples:\n")[2])
    for name, public in _PUBLIC.items()
    if not (isinstance(public, type) and issubclass(public, Exception))
}


def test_each_public_class_and_function_has_an_example() -> None:
    without = {name for name, text in EXAMPLES.items() if not blocks("python", text) + blocks("py", text)}
    assert without <= {"when"}  # It only raises an error.


def test_public_docstrings_have_a_summary_line_and_list_their_arguments() -> None:
    """``make lint`` compares the sections with the signatures, but passes any docstring that has no sections."""
    functions = {name: public for name, public in _PUBLIC.items() if inspect.isfunction(public)}
    for cls in filter(inspect.isclass, _PUBLIC.values()):
        for name, member in inspect.getmembers(cls, inspect.isfunction):
            if member.__module__.startswith("concoord_ray") and not name.startswith(_INTERNAL):
                functions[f"{cls.__name__}.{name}"] = member
    wrong = []
    for name, public in (_PUBLIC | functions).items():
        summary, _, rest = inspect.cleandoc(public.__doc__ or "").partition("\n\n")
        takes_arguments = name in functions and inspect.signature(public).parameters.keys() - {"self"}
        if not summary or "\n" in summary or (rest and takes_arguments and "Args:" not in rest):
            wrong.append(name)
    assert {"init", "Lock.acquire", "Method.options"} <= functions.keys()
    assert wrong == []


@pytest.mark.parametrize("name", [name for name, text in EXAMPLES.items() if blocks("python", text)])
def test_an_example_prints_what_it_says(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code = "\n".join(blocks("python", EXAMPLES[name]))
    script = tmp_path / "example.py"  # An async method needs its source.
    script.write_text(code)
    with contextlib.nullcontext() if "testing.local(" in code else testing.local():
        runpy.run_path(str(script), {"asyncio": asyncio, "concoord": concoord, "ray": ray}, "__main__")
    assert capsys.readouterr().out.splitlines() == re.findall(r"^ *print\(.*\)  # (.+)$", code, re.MULTILINE)


def test_the_examples_that_are_not_run_pass_arguments_that_their_functions_take() -> None:
    trees = [ast.parse(code) for text in EXAMPLES.values() for code in blocks("py", text)]
    calls = [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Call)]
    ours = [(match[1], call) for call in calls if (match := re.fullmatch(r"concoord\.(\w+)", ast.unparse(call.func)))]
    assert ours
    for name, call in ours:
        signature = inspect.signature(getattr(concoord, name))
        bound = signature.bind(*call.args, **{str(each.arg): each.value for each in call.keywords})
        assert bound.arguments.get("settings", {}).keys() <= Config.__annotations__.keys(), ast.unparse(call)
