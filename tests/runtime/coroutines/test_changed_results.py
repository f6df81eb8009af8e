"""Inside a method, a statement that changes another object's result and drops it is refused, and no other is."""

from __future__ import annotations

import asyncio
import dataclasses
from functools import partial

import pytest

import concoord_ray as concoord
from concoord_ray.protocol.batches import OLDEST_RULES_VERSION, Batch
from concoord_ray.testing import local, replica


@dataclasses.dataclass
class Row:
    n: int = 0


class Lookalike:
    """Returns a live value from a method that is named like a handle's."""

    def __init__(self):
        self.items = []

    async def aio(self):
        await asyncio.sleep(0)
        return self.items


class Tagger:
    def __init__(self, values):
        self.values = values

    async def by_ref(self):
        (await self.values.get.remote("list")).append(2)

    async def by_aio(self):
        (await self.values.get.aio("list")).append(2)

    async def by_named_ref(self):
        ref = self.values.get.remote("dict")
        (await ref)["a"].append(await asyncio.sleep(0, 2))

    async def by_item(self):
        (await self.values.get.remote("dict"))["b"] = 1

    async def by_attribute(self):
        (await self.values.get.remote("row")).n += 1

    async def in_comprehension(self):
        return [(await self.values.get.remote(key)).append(2) for key in ["list"]]

    async def correct(self):
        items = await self.values.get.remote("list")
        items.append(2)
        await self.values.put.remote("list", items)
        await (await self.values.get.remote("handle")).add.remote(3)
        own = Lookalike()
        (await own.aio()).append(4)
        (await asyncio.sleep(0, own.items)).append(5)
        return (await self.values.get.remote("list")).pop(), (await self.values.get.aio("row")).n, own.items


@pytest.fixture(params=[False, True], ids=["running", "restarted"])
def values(request):
    with local(restart_every_call=request.param):
        yield concoord.Map.remote({"list": [1], "dict": {"a": []}, "row": Row(), "handle": concoord.Set.remote()})


def test_a_lost_change_is_refused(values):
    tagger = concoord.replicated(Tagger).remote(values)
    for method in ("by_ref", "by_aio", "by_named_ref", "by_item", "by_attribute", "in_comprehension"):
        with pytest.raises(TypeError, match=r"would be lost.*alter_and_get"):
            getattr(tagger, method)()


def test_other_statements_run(values):
    assert concoord.replicated(Tagger).remote(values).correct() == (2, 0, [4, 5])
    assert (values["list"], 3 in values["handle"]) == ([1, 2], True)


def test_an_old_slot_keeps_its_meaning(monkeypatch):
    monkeypatch.setattr(replica, "Batch", partial(Batch, rules_version=OLDEST_RULES_VERSION))
    with local():
        values = concoord.Map.remote({"list": [1]})
        assert concoord.replicated(Tagger).remote(values).by_ref() is None
