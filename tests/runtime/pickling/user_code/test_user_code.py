"""A copy of a state reuses the names of its code's parts only while a new search would give the same."""

from __future__ import annotations

from tests.executor.state_machine.log import Log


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
