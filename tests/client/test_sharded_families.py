"""A family in several ensembles has one object for each key, whatever lists its processes give."""

from __future__ import annotations

import asyncio
import itertools
import pickle
import re
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any
from unittest.mock import Mock, patch

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.client.client_thread import Client
from concoord_ray.client.sharded_families import in_each
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.protocol.commands import Delete
from concoord_ray.testing import LocalEnsemble

pytestmark = pytest.mark.usefixtures("concoord_local")

#: Some keys of each ensemble. Stored families depend on this choice.
KEYS = {"a": [7, 9], "b": [5, 6], "c": [0, 1]}


def counters(ensemble: Any = ("a", "b", "c")) -> Any:
    return concoord.Counter.options(name="all", ensemble=ensemble).keyed()


@contextmanager
def down(name: str) -> Iterator[None]:
    client, lost = connection_to(name).client, concoord.QuorumLost("no leader")
    with patch.object(client, "call", side_effect=lost), patch.object(client, "call_async", side_effect=lost):
        yield


def test_each_process_finds_a_key_in_the_same_ensemble(
    concoord_local: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def listed() -> list[Any]:
        await family.configure.aio(10)
        return [key async for key in family.keys() if await family.contains.aio(key)]  # noqa: SIM118

    family, keys = counters(), [key for each in KEYS.values() for key in each]
    monkeypatch.setattr("concoord_ray.executor.state_machine.inspection.object_listings._PAGE_IDS", 1)
    concoord_local.restart()
    same = [counters(), pickle.loads(pickle.dumps(family)), *(concoord.get("all", ensemble=each) for each in KEYS)]
    assert [[each[key].increment() for each in same] for key in keys] == [[1, 2, 3, 4, 5]] * 6
    assert {name: concoord.list_objects(ensemble=name)[1:] for name in KEYS} == {
        name: [f"all[{key}]" for key in own] for name, own in KEYS.items()
    }
    assert (asyncio.run(listed()), {*same}) == (keys, {family})
    assert (4 not in family, ray.get(family.contains.options(timeout=9).remote(family[5].getvalue.remote()))) == (
        True,
        True,
    )
    assert {family[key].getvalue() for key in range(20, 30)} == {10}
    ray.get(family.configure.remote(11))
    assert {family[key].getvalue() for key in range(30, 40)} == {11}


@pytest.mark.parametrize("other", ["b", ["b"], ["a", "b"], ["b", "a", "c"], ["d", "c"], ["0", "c"]], ids=str)
@pytest.mark.parametrize("is_first", [True, False])
def test_another_list_is_refused_before_any_call(other: Any, is_first: bool) -> None:
    first, second = (other, [*KEYS]) if is_first else ([*KEYS], other)
    counters(first)
    for race in (patch("concoord_ray.api.objects.spread_families._find_complete", return_value=None), nullcontext()):
        with race, pytest.raises(concoord.ConfigurationError, match="cannot be changed"):
            counters(second)
    if other == ["0", "c"]:
        left_in = "a" if is_first else "0"
        assert concoord.list_objects(ensemble=left_in) == []
        racing = patch.multiple(
            "concoord_ray.api.objects.spread_families", _find_complete=lambda *_: None, _is_name_missing=lambda *_: True
        )
        with racing, pytest.raises(concoord.ConfigurationError, match="cannot be changed"):
            counters(second)
        with pytest.raises(concoord.ConfigurationError, match="not complete"):
            concoord.get("all", ensemble=left_in)[1]
        concoord.delete("all", ensemble=left_in)
    assert counters(first)[1].increment() == 1


def test_the_loss_of_an_ensemble_stops_only_its_keys() -> None:
    with down("c"), pytest.raises(concoord.QuorumLost):
        counters()
    counters()[7].increment()
    with down("b"), down("c"):
        assert counters()[7].increment() == 2
    with down("a"):
        assert counters()[5].increment() == concoord.get("all", ensemble=[*KEYS])[6].increment() == 1
    concoord.shutdown("c")
    concoord.init("c")
    assert [counters()[key].increment() for key in (0, 7)] == [1, 3]


def test_an_operation_on_all_parts_says_how_far_it_got_and_a_repeat_completes_it() -> None:
    class Doubling(concoord.Counter):
        def double(self) -> int:
            return self.increment(self._value)

    def migrate(counter: Any) -> None:
        counter._value += 100

    family = counters()
    for key in (0, 7, 5):
        family[key].increment()
    operations: Any = (
        lambda: list(family.keys()),
        lambda: concoord.resume(family),
        lambda: family.configure(3),
        lambda: concoord.upgrade(family, Doubling, migrate),
        *[lambda: concoord.upgrade("all", Doubling, migrate, force=True, ensemble="c")] * 2,
    )
    for operation in operations:
        with down("b"), pytest.raises(concoord.QuorumLost, match=r"ensembles \['a'(, 'c')?\], but not \['b'"):
            operation()
        operation()
    assert family.concoord_info().version == 2
    assert [family[key].double() for key in (0, 7, 5, 1, 9, 6)] == [602] * 3 + [6] * 3


def test_no_part_is_upgraded_if_one_refuses() -> None:
    class Noting(concoord.Counter):
        def __init__(self) -> None:
            super().__init__()
            self.notes: list[str] = []

    family = counters()
    family[KEYS["c"][0]].increment()  # The other ensembles have no object that could lack the attribute.
    with pytest.raises(concoord.UpgradeRefused):
        concoord.upgrade(family, Noting)
    assert [concoord.inspect("all", ensemble=name).version for name in KEYS] == [1, 1, 1]


@pytest.mark.parametrize("fails_at", [2, 4, 5, 7, 9])
def test_a_name_is_free_only_when_no_part_serves_keys(fails_at: int, concoord_local: LocalEnsemble) -> None:
    def call(client: Client, command: Any, **options: Any) -> Any:
        if isinstance(command, Delete) and next(deletes) == fails_at:
            raise concoord.QuorumLost("no leader")
        return real_call(client, command, **options)

    family, real_call, deletes, serving = counters(), Client.call, itertools.count(1), []
    with patch.object(Client, "call", call), pytest.raises(concoord.QuorumLost, match="has reached the ensembles"):
        concoord.delete("all", ensemble="b")
    concoord_local.restart()
    for name, keys in KEYS.items():
        with suppress(concoord.NoSuchObject):
            serving += [name] * family[keys[0]].increment()
    assert not serving or all("all" in concoord.list_objects(ensemble=each) for each in KEYS)
    with nullcontext() if "a" in serving else pytest.raises(concoord.ConfigurationError, match="partly deleted"):
        counters()
    concoord.delete("all", ensemble="b")
    assert [concoord.list_objects(ensemble=each) for each in KEYS] == [[]] * 3


def test_mistakes_are_refused_and_change_nothing() -> None:
    locks, family = concoord.Lock.options(name="locks", ensemble=[*KEYS]).keyed(), counters()
    mistakes: list[tuple[Any, type[Exception], str]] = [
        (concoord.MultiLock([locks[7], locks[5]]).acquire, ValueError, "another ensemble"),
        (lambda: family.configure(locks[7]), ValueError, "another ensemble"),
        (lambda: family.configure("1"), TypeError, "value"),
        (lambda: concoord.delete(locks), concoord.ObjectHeld, "changed nothing"),
        (concoord.Lock.options(ensemble=[*KEYS]).remote, concoord.ConfigurationError, "keyed"),
        *(
            (lambda bad=bad: counters(bad), concoord.ConfigurationError, "give|use")
            for bad in ([], ["a", "a"], {*KEYS}, [1])
        ),
    ]
    for mistake, kind, text in mistakes:
        with locks[0], pytest.raises(kind, match=text):
            mistake()
    with concoord.MultiLock([locks[7], locks[9]]):
        assert [family[key].getvalue() for key in (0, 7, 5)] == [0] * 3


@pytest.mark.parametrize(
    ("ensembles", "outcomes", "tried", "told"),
    [
        ("a", [concoord.QuorumLost("why")], "a", r"^QuorumLost\('why"),
        ("cab", [KeyError("why")], "a", r"^KeyError\('why"),
        ("cab", [None, KeyError("why")], "ac", r"^ConcoordError.*\['a'\], but not \['b', 'c'\].*KeyError"),
        ("ba", [concoord.QuorumLost("why")], "a", r"^QuorumLost.*\[\], but not \['a', 'b'\]"),
    ],
)
def test_the_last_ensemble_is_spared_after_a_failure(ensembles: str, outcomes: Any, tried: str, told: str) -> None:
    do = Mock(side_effect=outcomes)
    with pytest.raises((concoord.ConcoordError, KeyError)) as raised:
        in_each("It", ensembles, do, last="b")
    assert re.search(told, repr(raised.value))
    assert [each.args[0] for each in do.mock_calls] == [*tried]


@pytest.mark.parametrize("order", list(itertools.permutations("abc"))[1:], ids="".join)
def test_a_refused_list_leaves_nothing_in_an_ensemble_that_has_lost_its_state(order: tuple[str, ...]) -> None:
    counters()[5].increment()
    concoord.shutdown("a")
    concoord.init("a")
    with pytest.raises(concoord.ConfigurationError, match="same order"):
        counters(order)
    assert concoord.list_objects(ensemble="a") == []
    assert [counters()[key].increment() for key in (5, 7)] == [2, 1]
