"""Dead members are replaced without human help, and the ensemble changes its size while it is in use."""

from __future__ import annotations

import pytest

import concoord_ray as concoord
from tests.integration.conftest import MakeEnsemble
from tests.integration.load import Load
from tests.integration.members import await_full_strength, await_restart, kill_with_data
from tests.sim.linearizability import assert_linearizable
from tests.sim.models import Counter

pytestmark = pytest.mark.ray


def test_dead_acceptors_are_replaced_one_after_the_other(own_ensemble: MakeEnsemble) -> None:
    """Each restarts without its data, as a new acceptor: after three view changes none of the first view is left."""
    name = own_ensemble("all-acceptors-anew", replicas=1).name
    load = Load(concoord.Counter.options(ensemble=name).remote(), "counter")
    for index in range(3):
        old = await_full_strength(name).acceptors[index]
        load.run(8, lambda old=old: kill_with_data(old))
        new = await_restart(name, "acceptors", old)
        status = await_full_strength(name)
        assert status.epoch == index + 1
        assert status.acceptors[index].incarnation == new.incarnation
    assert_linearizable(load.operations(), Counter())
    results = [operation.result for operation in load.operations() if operation.op == "increment"]
    assert sorted(results) == list(range(1, load.increments + 1))


@pytest.mark.weekly
def test_an_ensemble_grows_and_shrinks_while_it_is_used(own_ensemble: MakeEnsemble) -> None:
    ensemble = own_ensemble("resized")
    counter = concoord.Counter.options(ensemble=ensemble.name).remote()
    load = Load(counter, "counter")
    load.run(40, lambda: ensemble.resize(acceptors=5))
    status = await_full_strength(ensemble.name)
    assert [acceptor.index for acceptor in status.acceptors] == [0, 1, 2, 3, 4]
    for acceptor in status.acceptors[:2]:  # Two of five may die now.
        kill_with_data(acceptor)
    load.run(8, lambda: None)
    await_full_strength(ensemble.name)
    load.run(40, lambda: ensemble.resize(acceptors=1, replicas=2))
    status = await_full_strength(ensemble.name)
    assert (len(status.acceptors), len(status.replicas)) == (1, 2)
    assert_linearizable(load.operations(), Counter())
    assert counter.getvalue() == load.increments
