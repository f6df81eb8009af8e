"""The typed handles of the shipped classes have all their methods."""

from __future__ import annotations

import ast
import inspect
import re
import sys
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray import objects
from concoord_ray.api import shipped
from concoord_ray.runtime.methods import method_flags
from tests.machine.log import calling
from tests.support.members import members

TREE = ast.parse(inspect.getsource(shipped))


def typed_methods(handle: str) -> set[str]:
    """Return the method names of a class of handles that only type checkers see, with those of its bases."""
    (cls,) = [node for node in ast.walk(TREE) if isinstance(node, ast.ClassDef) and node.name == handle]
    declared = re.findall(r"^ +(?:self\.|def )?(\w+)(?: = _|: _|\(self)", ast.unparse(cls), re.MULTILINE)
    own = set(declared) - {"__init__", "__enter__"}
    bases = {ast.unparse(base).partition("[")[0] for base in cls.bases}
    return own.union(*map(typed_methods, bases.intersection(objects.__all__)))


@pytest.mark.parametrize("name", objects.__all__)
def test_a_typed_handle_has_the_methods_of_its_class(name: str) -> None:
    cls = getattr(objects, name)
    assert typed_methods(cls.__name__) == set(method_flags(cls))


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
