"""The rest of the package sees few names of the picklers, and the four modules explain each of them."""

from __future__ import annotations

import ast
from types import ModuleType

import pytest

from concoord_ray.runtime import pickling
from concoord_ray.runtime.pickling.interface import classes, digests, state, values
from tests.package.test_house import PACKAGE

MODULES = classes, digests, state, values
#: Before you raise this, try to move the code that needs another name into ``pickling``.
MOST_NAMES = 90


def test_other_folders_import_exactly_the_names_of_the_four_modules() -> None:
    texts = (path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py") if "pickling" not in path.parts)
    imported = {
        (node.module, alias.name)
        for text in texts
        if pickling.__name__ in text
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith(pickling.__name__)
        for alias in node.names
    }
    assert imported == {(module.__name__, name) for module in MODULES for name in module.__all__}
    assert len(imported) <= MOST_NAMES


@pytest.mark.parametrize("module", MODULES)
def test_each_module_explains_all_of_its_names(module: ModuleType) -> None:
    assert [name for name in module.__all__ if f"``{name}``" not in str(module.__doc__)] == []
