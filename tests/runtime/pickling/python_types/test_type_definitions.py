"""A user's type aliases and the like reach a process that cannot import them."""

from __future__ import annotations

import sys
from typing import Any

import pydantic
import pytest

from concoord_ray.runtime.pickling.values.class_resolution import ClassTable
from concoord_ray.runtime.pickling.values.values import encode
from tests.runtime.pickling.releases import loader

HAS_STATEMENT = pytest.mark.skipif(sys.version_info < (3, 12), reason="It has no type statement.")


def sent(source: str) -> Any:
    """Return the ``X`` of a module as a replica has it, after it was pickled once more there."""
    with loader() as load:
        pickled = encode(load(f"from typing_extensions import *\n{source}", evaluates_annotations=True).X)
    return ClassTable({}).load(encode(ClassTable({}).load(pickled)))


@pytest.mark.parametrize(
    "source",
    [
        "Id = NewType('Id', int)\nX = list[list[Id]]",
        "T = TypeVar('T')\nRow = TypeAliasType('Row', list[T], type_params=(T,))\nX = Row[Row[int]]",
        pytest.param("type X = int | list[X]", marks=HAS_STATEMENT),
        pytest.param("type Tree[T] = T | list[Tree[T]]\nX = Tree[int]", marks=HAS_STATEMENT),
    ],
)
def test_an_alias_keeps_its_meaning(source: str) -> None:
    assert pydantic.TypeAdapter(sent(source)).validate_python([["1"]]) == [[1]]


@pytest.mark.parametrize(
    "source",
    [
        "P = ParamSpec('P')\ndef X(*args: P.args, **kwargs: P.kwargs): return 1",
        "Ts = TypeVarTuple('Ts')\ndef X(*args: Unpack[Ts]): return 1",
        "P = ParamSpec('P')\nclass Base(Generic[P]): n = 1\ndef X(): return Base[[int]]().n",
        pytest.param("def X[T, **P](f: Callable[P, T] = None): return 1", marks=HAS_STATEMENT),
        pytest.param("type F[**P, *Ts] = Callable[P, tuple[*Ts]]\ndef X(f: F = None): return 1", marks=HAS_STATEMENT),
        pytest.param("type A = OnlyForTypeCheckers\ndef X(a: A = None): return 1", marks=HAS_STATEMENT),
    ],
)
def test_annotated_code_runs(source: str) -> None:
    assert sent(source)() == 1
