"""The advice in an error, followed literally on an object with data, keeps the data or has said what it loses."""

from __future__ import annotations

import copy
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.testing import LocalEnsemble

pytestmark = pytest.mark.usefixtures("concoord_local")


@pytest.mark.parametrize("cls", [concoord.Queue, concoord.WorkQueue])
def test_beginning_again_after_a_shutdown_says_that_it_loses_the_items(cls: Any) -> None:
    jobs = cls.options(name="jobs").remote()
    jobs.put("a")
    jobs.shutdown()
    with pytest.raises(concoord.ShutDown, match=r"delete the queue.*loses all that is still in it"):
        jobs.put("b")
    concoord.delete(jobs)
    assert cls.options(name="jobs").remote().qsize() == 0


def test_giving_a_queue_a_visibility_timeout_keeps_its_items() -> None:
    jobs: Any = concoord.WorkQueue.remote()
    jobs.put("a")
    with pytest.raises(ValueError, match=r"one: queue\.configure\(visibility_timeout"):
        jobs.receive(detach=True)
    jobs.configure(visibility_timeout=60)
    assert jobs.receive(0, detach=True).item == "a"


def test_sharing_a_name_keeps_the_data_and_another_name_is_said_to_be_empty() -> None:
    concoord.Counter.options(name="visits").remote().increment()
    with pytest.raises(concoord.ObjectExists, match=r"get_if_exists=True.*another name for a new, empty one"):
        concoord.Counter.options(name="visits").remote()
    assert concoord.Counter.options(name="visits", get_if_exists=True).remote().getvalue() == 1


def test_an_object_that_has_the_name_of_a_key_can_be_read_before_it_is_deleted() -> None:
    concoord.Counter.options(name="visits[1]").remote().increment()
    visits = concoord.Counter.options(name="visits").keyed()
    with pytest.raises(concoord.ObjectExists, match=r"loses its data.*concoord\.get\('visits\[1\]'\)"):
        visits[1].increment()
    assert concoord.get("visits[1]").getvalue() == 1
    concoord.delete("visits[1]")
    assert visits[1].getvalue() == 0


def test_leaving_an_attribute_out_of_snapshots_says_that_it_is_lost(concoord_local: LocalEnsemble) -> None:
    class Feed:
        def __init__(self) -> None:
            self.title = "news"
            self.rows = (row for row in range(3))

    class WithoutRows(Feed):
        def __getstate__(self) -> dict[str, Any]:
            return {"title": self.title}

        def attributes(self) -> list[str]:
            return list(vars(self))

    with pytest.raises(TypeError, match="leave some out, which are then lost"):
        concoord.replicated(Feed).remote()
    feed = concoord.replicated(WithoutRows).remote()
    concoord_local.restart()
    assert feed.attributes() == ["title"]


def test_a_lock_that_is_replaced_with_its_condition_still_excludes_the_holders_of_that() -> None:
    old = concoord.RLock.options(name="lock").remote()
    changed = concoord.Condition.options(name="changed").remote(old)
    with pytest.raises(concoord.UpgradeRefused, match="each Condition and MultiLock of it anew"):
        concoord.upgrade(old, concoord.Lock)
    concoord.delete(old)
    with (new := concoord.Lock.options(name="lock").remote()):
        assert changed.acquire(blocking=False), "the old condition has the old lock"
        changed.release()
        concoord.delete(changed)
        assert not concoord.Condition.options(name="changed").remote(new).acquire(blocking=False)


def test_a_map_says_what_to_write_for_what_only_a_dict_can_do() -> None:
    stock: Any = concoord.Map.remote({"a": 1})
    other = concoord.Map.remote({"b": 2})
    with pytest.raises(AttributeError, match=r"Write map\.pop\(key\)"):
        stock.popitem()
    with pytest.raises(AttributeError, match=r"concoord\.Map\.remote\(map\.items\(\)\)"):
        stock.copy()
    for write in (stock.update, concoord.Map.remote):
        with pytest.raises(TypeError, match=r"in a dict: \{'b': "):
            write(b=2)
        with pytest.raises(TypeError, match=r"other\.items\(\)"):
            write(other)
    with pytest.raises(TypeError, match=r"list\(other\)"):
        concoord.Set.remote(other)
    before = concoord.Map.remote(stock.items())
    copy.deepcopy(stock).update(items=other.items())
    assert (before.keys(), stock.keys()) == (["a"], ["a", "b"])
