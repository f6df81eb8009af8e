"""A user's script, whose objects use libraries: ``python shop.py CLASS...``.

It adds an item to two objects of each class, and follows the advice of their errors. It prints what each object has
needed, and how many right items it then has.
"""

# ruff: noqa: T201

import functools
import json
import sys
import warnings

import attrs
import numpy as np
import pandas as pd
import pydantic

import concoord_ray as concoord
from tests.environments.runs import saved_ensemble


class Line(pydantic.BaseModel, frozen=True):
    sku: str = pydantic.Field(min_length=1)

    @pydantic.field_validator("sku")
    @classmethod
    def in_capitals(cls, sku):
        return sku.upper()


class Order(pydantic.BaseModel):
    amount: int
    lines: list[Line] = []


class Gift(Order):
    note: str = ""


class Draft(pydantic.BaseModel):
    amount: int
    _edits: list = pydantic.PrivateAttr(default_factory=list)


@attrs.define
class Parcel:
    grams: int = attrs.field(converter=int, validator=attrs.validators.gt(0))
    tags: list = attrs.Factory(list)


class Shelf:
    def __init__(self):
        self.items = []

    def add(self):
        self.items.append(self.make())
        return [self.show(item) for item in self.items], self.items[0]

    def show(self, item):
        return item.model_dump(), type(item) is type(self.make())


class Orders(Shelf):
    def make(self):
        return Order(amount="5", lines=[{"sku": "tea"}])


class Gifts(Shelf):
    def make(self):
        return Gift(amount=5)


class Drafts(Shelf):
    def make(self):
        return Draft(amount=5)


class Parcels(Shelf):
    def make(self):
        return attrs.evolve(Parcel("5"), tags=["fragile"])

    def show(self, item):
        return attrs.asdict(item), item == self.make()


@functools.cache
def scale():
    return 2


class Vectors(Shelf):
    def make(self):
        return np.array([3.0, 4.0]) * scale()

    def show(self, item):
        return float(np.linalg.norm(item))


class Frames(Shelf):
    def make(self):
        return pd.DataFrame({"sku": ["tea", "tea"], "n": [2, 3]}, index=[3, 7])

    def show(self, item):
        return int(item.groupby("sku").n.sum()["tea"])


def add_to_shelf(shelf, cls):
    shown, first = shelf.add()
    (expected,), own = cls.__wrapped__().add()
    assert shown == [expected] * len(shown), shown
    assert type(first) is type(own)
    return len(shown)


def add_to_map(stock, _):
    stock[Line(sku="tea")] = [*stock.get(Line(sku="TEA"), []), Draft(amount=5)]
    ((key, drafts),) = stock.items()
    assert (key, drafts) == (Line(sku="tea"), [Draft(amount=5)] * len(drafts))
    return len(drafts)


def follow_advice(name, cls, add):
    handle = cls.options(name=name, get_if_exists=True).remote()
    try:
        return "nothing", add(handle, cls)
    except (AttributeError, concoord.Quarantined) as error:
        advice = str(error)
    for words, force in (f"concoord.upgrade({name!r}, NewClass)", False), ("upgrade(..., force=True)", True):
        if words in advice:
            try:
                concoord.upgrade(name, cls, force=force, classes=[Line, Draft] if force and cls is concoord.Map else [])
            except ModuleNotFoundError as error:
                assert "go back to the earlier version" in str(error)  # noqa: PT017
            else:
                return "force" if force else "upgrade", add(handle, cls)
    assert "go back to the earlier version" in advice, advice
    return "going back", 0


def main():
    warnings.simplefilter("ignore", concoord.EditedClassWarning)
    outcomes = {}
    with saved_ensemble():
        for name in sys.argv[1:]:
            cls = concoord.Map if name == "Map" else concoord.replicated(globals()[name])
            add = add_to_map if name == "Map" else add_to_shelf
            # While the first is upgraded, the second still has the old classes.
            outcomes[name] = follow_advice(f"{name} 1", cls, add)
            assert follow_advice(f"{name} 2", cls, add) == outcomes[name]
    print(json.dumps(outcomes))


if __name__ == "__main__":
    main()
