"""A lost majority: acceptors that restart without their data do not count, and all calls fail with a clear error."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import ray

import concoord_ray as concoord
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_all_alive, await_restart, await_status, kill_with_data
from tests.integration.samples import Tally

pytestmark = pytest.mark.ray


def test_calls_fail_after_a_majority_of_the_acceptors_lost_its_data(own_ensemble: MakeEnsemble) -> None:
    name = own_ensemble("majority", quorum_timeout_s=3).name
    tally = Tally.options(name="t", ensemble=name).remote()
    assert ray.get(tally.increment.remote()) == 1

    first, second = [acceptor for acceptor in await_all_alive(name).acceptors if acceptor.in_view][:2]
    kill_with_data(first)
    kill_with_data(second)
    # Soon three acceptors are alive again, two of them without their data. They are no majority.
    for error in errors_of(calls_of(tally)):
        assert isinstance(error, (concoord.QuorumLost, concoord.OutcomeUnknown))
        assert "concoord.status" in str(error)
    for lost in (first, second):
        again = await_restart(name, "acceptors", lost)
        assert again.alive
        assert not again.in_view
    status = await_status(name, lambda status: all(acceptor.alive for acceptor in status.acceptors))
    assert not status.has_quorum
    assert status.leader is None
    assert [acceptor.alive for acceptor in status.acceptors] == [True] * 3
    assert sum(acceptor.in_view for acceptor in status.acceptors) == 1
    # The error of a call that was never sent says that a retry is safe.
    looks = [lambda: concoord.get("t", ensemble=name), lambda: concoord.list_objects(ensemble=name)]
    for error in errors_of([*calls_of(tally), *looks]):
        assert isinstance(error, concoord.QuorumLost)
        assert "retry" in str(error)


def calls_of(tally: concoord.Handle[Any]) -> list[Callable[[], Any]]:
    """Writes and reads on every path."""
    return [
        tally.increment,
        tally.get,
        lambda: ray.get(tally.increment.remote(), timeout=60),
        lambda: ray.get(tally.get.remote(), timeout=60),
        lambda: asyncio.run(tally.increment.aio()),
        lambda: asyncio.run(tally.get.aio()),
    ]


def errors_of(calls: list[Callable[[], Any]]) -> list[BaseException | None]:
    """Make all calls at once, and return their errors."""
    with ThreadPoolExecutor(len(calls)) as pool:
        return [each.exception(timeout=60) for each in [pool.submit(call) for call in calls]]
