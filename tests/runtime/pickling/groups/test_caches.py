"""A cache never takes an object away, and the replicas agree on what it has lost."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest
from msgspec.structs import replace

from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.protocol.user_code_faults import FaultKind
from tests.executor.state_machine.log import Client, refused, result
from tests.executor.state_machine.quarantine.test_quarantine import JudgedLog
from tests.executor.state_machine.restored import AlwaysRestoredLog, RestoredLog
from tests.runtime.pickling.releases import Load

SOURCE = """
import concoord_ray, functools, threading
class Unloadable:
    def __reduce__(self): return int, ("x",)
class Model:
    def __init__(self, name):
        self.weights, self.uses = bytes(100_000 * (name == "large")), 0
        self.extra = threading.local() if name == "large" else Unloadable() if name == "unloadable" else None
load = functools.cache(Model)
class Scorer:
    def __init__(self): self.made, self.total = functools.lru_cache(Model), 0
    @functools.cache
    def own(self, name): return Model(name)
    @functools.cached_property
    def lazy(self): return Model("large")
    def use(self, where, name):
        model = {"shared": load, "own": self.own, "made": self.made, "lazy": lambda _: self.lazy}[where](name)
        model.uses += 1
        if name == "later": model.extra = (each for each in "ab")
        if name == "owned": model.extra = self
        return model.uses
    def keep(self): self.model = load("later")
"""


class SweptLog(JudgedLog):
    """Restores only when it is told to, since a snapshot that is not taken in a fork sweeps its own state machine."""

    decide = RestoredLog.decide

    def faults_in_a_fork(self) -> list[Any]:
        fork = StateMachine("here")
        for slot, batch in enumerate(self.batches):
            fork.apply(slot, batch)
        return fork.save().faults

    def sweep(self) -> None:
        self._carry(replace(self.faults_in_a_fork()[-1], slot=len(self.batches)), ())


def uses(client: Client, scorer: int, where: str, name: str) -> list[int]:
    return [client.call(scorer, "use", where, name) for _ in range(2)]


@pytest.mark.parametrize(
    ("where", "name"), [*product(("shared", "own"), ("large", "later", "unloadable")), ("shared", "owned")]
)
def test_all_replicas_drop_a_result_that_no_snapshot_can_hold_at_one_slot(load: Load, where: str, name: str) -> None:
    log = SweptLog()
    client, cls = log.open(), load(SOURCE).Scorer
    client.create(cls)
    scorer = client.create(cls)
    assert uses(client, scorer, where, "good") == uses(client, scorer, where, name) == [1, 2]
    assert [fault.kind for fault in log.faults_in_a_fork()] == [FaultKind.CACHE]
    log.sweep()
    assert uses(client, scorer, where, name) == [1, 1]
    assert log.machines[0].save().faults == [], "the cache does not take the result again"
    log.restore()
    assert (uses(client, scorer, where, "good"), log.quarantined()) == ([3, 4], set())


@pytest.mark.parametrize("where", ["shared", "own", "made", "lazy"])
@pytest.mark.parametrize("how", ["backup", "upgrade"])
def test_a_backup_and_an_upgrade_leave_such_a_result_out(load: Load, where: str, how: str) -> None:
    log = SweptLog()
    client = log.open()
    scorer = client.create(load(SOURCE).Scorer)
    assert uses(client, scorer, where, "large") == [1, 2]
    if how == "upgrade":
        client.upgrade(scorer, load(SOURCE.replace("self.model", "self.kept")).Scorer)
    else:
        log.restore()
    assert client.call(scorer, "use", where, "good") == 1
    assert not any(fault.kind is FaultKind.PICKLING for fault in log.machines[0].save().faults)


def test_only_an_object_that_has_stored_such_a_result_itself_is_at_fault(load: Load) -> None:
    log = SweptLog()
    client, cls = log.open(), load(SOURCE).Scorer
    one, other = client.create(cls), client.create(cls)
    client.call(one, "keep")
    client.call(other, "use", "shared", "later")
    log.sweep()
    assert [(fault.objects, fault.kind) for fault in log.machines[0].save().faults] == [((one,), FaultKind.PICKLING)]


def test_cache_clear_reaches_the_results_of_all_objects_also_across_an_upgrade(load: Load) -> None:
    source = """
        import concoord_ray, functools
        RATE = [1]
        class Account:
            def __init__(self): self.amounts = [1]
            @functools.lru_cache
            def total(self): return sum(self.amounts) * RATE[0]
            def add(self, amount, rate=1): self.amounts.append(amount); RATE[0] = rate; self.total.cache_clear()
            def add_quietly(self): self.amounts.append(100)
            def ask(self): return self.total()
            @concoord_ray.readonly
            def look(self): return self.total() + 0
    """
    client, cls = AlwaysRestoredLog().open(), load(source).Account
    b, apart = (client.create(cls) for _ in range(2))
    assert (client.call(b, "ask"), client.call(apart, "ask")) == (1, 1)
    client.call(b, "add", 2, 10)
    assert refused(client.read(apart, "look")) == "ProtocolViolation", "only a command can forget the old result"
    assert (client.call(b, "ask"), client.call(apart, "ask")) == (30, 10)
    client.call(apart, "add_quietly")
    client.upgrade(apart, load(source.replace("+ 0", "+ 5")).Account, check=False)
    assert result(client.read(apart, "look")) == 15
