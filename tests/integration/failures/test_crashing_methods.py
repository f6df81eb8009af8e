"""A method that ends its process: its object is quarantined, and all others go on."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray.cli.ls import _names, _names_as_text
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_all_alive, await_full_strength, kill, leader

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600)]

NAME = "deadly"


class BombState:
    """Has a method that ends the process."""

    def __init__(self) -> None:
        self.calls = 0

    def count(self) -> int:
        self.calls += 1
        return self.calls

    def explode(self) -> None:
        os._exit(1)


class DefusedState(BombState):
    def explode(self) -> None:
        self.calls += 100


def bomb(name: str) -> Any:
    return concoord.replicated(determinism="ignore")(BombState).options(name="bomb", ensemble=name).remote()


@pytest.mark.parametrize("is_stored", [False, pytest.param(True, marks=pytest.mark.weekly)], ids=["default", "stored"])
def test_a_crash_while_the_leader_is_killed_costs_one_object_until_it_is_upgraded(
    own_ensemble: MakeEnsemble, tmp_path: Path, is_stored: bool
) -> None:
    settings: dict[str, Any] = {"acceptors": 1, "storage": str(tmp_path) if is_stored else None}
    own_ensemble(NAME, **settings)
    deadly, good = bomb(NAME), concoord.Counter.options(name="good", ensemble=NAME).remote()
    assert [(deadly.count(), good.increment()) for _ in range(50)][-1] == (50, 50)
    victim = leader(await_all_alive(NAME))
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(deadly.explode)
        assert good.getvalue() == 50
        kill(victim)
        with pytest.raises(concoord.Quarantined, match=r"BombState\.explode ended its process"):
            call.result(60)
    if is_stored:
        concoord.shutdown(NAME)
        own_ensemble(NAME, **settings)
    assert good.increment() == 51
    assert _names_as_text(_names(NAME)) == "bomb  (quarantined)\ngood"
    assert concoord.resume(deadly).count() == 51
    with pytest.raises(concoord.Quarantined):
        deadly.explode()
    concoord.upgrade(deadly, concoord.replicated(determinism="ignore")(DefusedState)).explode()
    assert deadly.count() == 152
    assert await_full_strength(NAME).quarantined == ()
