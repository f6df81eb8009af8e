"""Which attributes a constructor always assigns."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from concoord_ray.runtime.constructor_attributes import constructed_attributes


class Base:
    def __init__(self) -> None:
        self.of_base = 1


class Named:
    def __init__(self) -> None:
        self.of_named = 2


class Mixed(Base, Named):
    def __init__(self, size: int, limit: int = 5) -> None:
        super().__init__()
        Named.__init__(self)
        self.sizes = [n * size for n in range(limit)]
        self.__private: dict[str, Any] = {}
        self.later = self._not_called
        self.temporary = 1
        self._reset()
        if size:
            self.either = self.sometimes = 1
        else:
            self.either = 2
        for _ in range(size):
            self.in_loop = 1
        try:
            self.tried = 1 / size
        except ZeroDivisionError:
            self.failed = 1
        if size < 0:
            raise ValueError(size)
        self.checked = self.__private
        if size > 9:
            return
        self.after_return = 1

    def _reset(self) -> None:
        self.of_helper: list[int] = []

    def _not_called(self) -> None:
        self.never = 1
        del self.temporary


def test_only_what_every_instance_gets_counts() -> None:
    expected = "of_base", "of_named", "sizes", "_Mixed__private", "later", "of_helper", "either", "checked"
    assert constructed_attributes(Mixed) == expected


def test_the_fields_of_a_dataclass_count_though_its_constructor_has_no_source() -> None:
    @dataclass
    class Till:
        notes: list[str] = field(default_factory=list)

        def __post_init__(self) -> None:
            self.total = 0

    assert constructed_attributes(Till) == ("notes", "total")


def test_what_the_setter_of_a_property_assigns_counts() -> None:
    class Till:
        @property
        def limit(self) -> int:
            return self._limit

        @limit.setter
        def limit(self, euros: int) -> None:
            self._limit = euros

        def __init__(self) -> None:
            self.limit = 5

    assert constructed_attributes(Till) == ("_limit",)
