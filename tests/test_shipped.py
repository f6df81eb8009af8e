"""The typed handles of the shipped classes have all their methods."""

from __future__ import annotations

import ast
import inspect
import sys
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray import objects, shipped
from concoord_ray.rsm.methods import method_flags
from tests.members import members
from tests.rsm.log import calling

TREE = ast.parse(inspect.getsource(shipped))


def typed_methods(handle: str) -> set[str]:
    """Return the method names of a class of handles that only type checkers see, with those of its bases."""
    (cls,) = [node for node in ast.walk(TREE) if isinstance(node, ast.ClassDef) and node.name == handle]
    own = {target.id for node in cls.body if isinstance(node, ast.Assign) for target in node.targets
           if isinstance(target, ast.Name)}  # fmt: skip
    bases = [base.id for base in cls.bases if isinstance(base, ast.Name)]
    return own.union(*map(typed_methods, bases))


@pytest.mark.parametrize("name", objects.__all__)
def test_a_typed_handle_has_the_methods_of_its_class(name: str) -> None:
    (call,) = [
        node.value
        for node in TREE.body
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.Call) and name in map(ast.unparse, node.targets)
    ]
    assert typed_methods(ast.unparse(call.args[1])) == set(method_flags(getattr(objects, name)))


def test_all_shipped_classes_are_exported() -> None:
    assert set(objects.__all__) <= set(concoord.__all__)
    assert all(hasattr(concoord, name) for name in concoord.__all__)


class Modules:
    def has(self, name: str) -> bool:
        return name in sys.modules


def test_executors_run_and_save_shipped_objects_without_ray() -> None:
    counter: Any = concoord.Counter
    with members() as here:
        made = here.create(counter, 5).object_id
        assert type(here.state(load=True).objects.instance(here.ensemble, made)) is counter
        assert not here.client.call(calling(here.create(Modules).object_id, "has", "ray"))
