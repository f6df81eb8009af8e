"""A copy of a state reuses the names of its code's parts only while a new search would give the same."""

from __future__ import annotations

import pytest

from tests.pickling.releases import Load
from tests.state_machine.log import Log

SOURCE = """
import functools
TABLE, LAST = {"a": [[1], [2]], "b": [[3]], "plain": 1}, []
def counter():
    seen = []
    def count(extra=[]):
        nonlocal seen
        seen = []
    return count
count = counter()
@functools.lru_cache
def load(key): return [key]
class Shop:
    kinds = []
    def __init__(self): load(1), load(2)
    def nothing(self): self.table = TABLE["a"], load(1)
    def item(self): TABLE["plain"] = []
    def nested(self): TABLE["a"][0] = [1]
    def moved(self): TABLE["b"].insert(0, TABLE["a"].pop())
    def renamed(self): TABLE["c"] = TABLE.pop("plain")
    def attribute(self): type(self).kinds = []
    def variable(self): globals().update(LAST=[LAST])
    def closure(self): count()
    def default(self): count.__defaults__ = ([],)
    def of_function(self): count.calls = []
    def result(self): load(3)
    def cleared(self): load.cache_clear()
"""
CHANGES = "item nested moved renamed attribute variable closure default of_function result cleared"


@pytest.mark.thorough
@pytest.mark.parametrize("method", ["nothing", *CHANGES.split()])
def test_every_change_of_a_variable_outdates_the_exports(load: Load, method: str) -> None:
    client = Log().open()
    shop = client.create(load(SOURCE).Shop)
    exports = client.log.machines[0].objects[shop].code.find_exports()
    client.call(shop, method)
    assert exports.is_current() is (method == "nothing")


def test_the_variables_of_a_code_are_searched_again_only_after_an_assignment() -> None:
    count = 0

    class Shop:
        limit = 1

        def sell(self) -> None:
            nonlocal count
            count += 1

    client = Log().open()
    shop = client.create(Shop)
    code = client.log.machines[0].objects.by_id[shop].code
    assert code.find_variables() is code.find_variables()
    code.cls.limit = 5
    assert sorted(code.find_variables().by_name.values()) == [0, 5]
    code.cls().sell()
    assert sorted(code.find_variables().by_name.values()) == [1, 5]
