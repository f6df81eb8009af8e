"""The text that replicas compile is that of the code which the caller has."""

from __future__ import annotations

import ast
import asyncio
import importlib
import sys
import textwrap
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.errors import NotDeterministic

TEXT = """
import asyncio, contextlib
import concoord_ray as concoord

class Shop:
    async def price(self):
        async def inner():
            return await asyncio.sleep(0, 0)
        try:
            with margin() as extra:
                extra += await helper() + await inner()
            extra += 0
        finally: pass
        return 1 + extra

Decorated = concoord.replicated(type("Decorated", (Shop,), {})) if DECORATES else None

async def helper():
    return await asyncio.sleep(0, 20)

@contextlib.contextmanager
def margin():
    yield 300
"""


@pytest.fixture
def module(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    name = f"shop_{uuid.uuid4().hex}"
    (tmp_path / f"{name}.py").write_text(TEXT.replace("DECORATES", str(getattr(request, "param", False))))
    monkeypatch.syspath_prepend(tmp_path)
    with concoord.testing.local():
        yield importlib.import_module(name)
    del sys.modules[name]


def edit(module: Any, old: str, new: str) -> None:
    path = Path(module.__file__)
    path.write_text(path.read_text().replace(old, new))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("return 1", "return 1000"),
        ("return 1", "return 1.0"),
        ("(0, 0)", "(0, 77)"),
        ("yield 300", "yield 3"),
        ("extra += 0", "    extra += 0"),
        ("class Shop:", "class Shop"),
    ],
)
def test_an_edited_file_is_refused_until_it_is_put_back(module: Any, old: str, new: str) -> None:
    edit(module, old, new)
    with pytest.raises(NotDeterministic, match="edited after it was imported"):
        concoord.replicated(determinism="ignore")(module.Shop)
    edit(module, new, old)
    assert concoord.replicated(module.Shop).remote().price() == 321


@pytest.mark.parametrize("module", [True], indirect=True)
def test_a_helper_below_the_class_is_checked_when_the_class_is_sent(module: Any) -> None:
    edit(module, "(0, 20)", "(0, 2000)")
    with pytest.raises(NotDeterministic, match="text of helper does not match"):
        module.Decorated.remote()
    edit(module, "(0, 2000)", "(0, 20)")
    assert module.Decorated.remote().price() == 321
    edit(module, "(0, 20)", "(0, 2000)")
    assert module.Decorated.remote().price() == 321


def test_functions_may_move_in_their_file(module: Any) -> None:
    edit(module, "\n", "\n# A comment.\n")
    assert concoord.replicated(module.Shop).remote().price() == 321


def reload_price(module: Any, file: str, text: str) -> None:
    """Do what ``%autoreload`` does: compile the method alone, from a text that is made of its syntax tree."""
    method = next(node for node in ast.walk(ast.parse(text)) if getattr(node, "name", "") == "price")
    made: dict[str, Any] = {}
    wrapped = "class Reloaded:\n" + textwrap.indent(ast.unparse(method), "    ")
    exec(compile(wrapped, file, "exec", dont_inherit=True), vars(module), made)
    module.Shop.price.__code__ = made["Reloaded"].price.__code__


@pytest.mark.parametrize("has_file_name", [True, False])
def test_a_method_that_autoreload_has_replaced_works(module: Any, has_file_name: bool) -> None:
    shop = concoord.replicated(module.Shop).remote()
    edit(module, "return 1", "return 1000")
    reload_price(module, module.__file__ if has_file_name else "<string>", Path(module.__file__).read_text())
    concoord.upgrade(shop, module.Shop)
    assert shop.price() == 1320


@pytest.mark.parametrize("has_file_name", [True, False])
def test_an_upgrade_to_code_without_its_text_is_refused(module: Any, has_file_name: bool) -> None:
    shop = concoord.replicated(module.Shop).remote()
    reload_price(module, module.__file__ if has_file_name else "<string>", TEXT.replace("return 1", "return 2"))
    with pytest.raises(NotDeterministic, match="source text"):
        concoord.upgrade(shop, module.Shop)
    assert shop.price() == 321


def test_a_nested_function_may_have_an_assert_that_pytest_has_rewritten() -> None:
    class Asserts:
        async def check(self, value: int) -> int:
            async def inner() -> int:
                assert await asyncio.sleep(0, value) == 1
                return value

            return await inner()

    with concoord.testing.local(restart_every_call=True):
        asserts = concoord.replicated(Asserts).remote()
        assert asserts.check(1) == 1
        with pytest.raises(AssertionError):
            asserts.check(2)


@pytest.mark.usefixtures("concoord_local")
def test_a_functions_body_may_have_run_as_a_module_as_in_marimo(tmp_path: Path) -> None:
    file = tmp_path / "notebook.py"
    file.write_text(
        "def cell():\n import asyncio\n class Shop:\n  async def price(self):\n   return await asyncio.sleep(0, 1)\n"
    )
    cell: Any = ast.parse(file.read_text()).body[0]
    names: dict[str, Any] = {"__name__": "notebook"}
    exec(compile(ast.Module(cell.body, []), str(file), "exec"), names)
    assert concoord.replicated(names["Shop"]).remote().price() == 1
