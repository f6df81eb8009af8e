"""An object that cannot be restored from a snapshot is named, and works again once it can be."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from concoord_ray import MemberStatus
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import a_follower, await_full_strength, kill
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly]


RETRY_S = 1.0


class DelicateState:
    """Cannot be restored while the file ``obstacle`` exists, except in a process that has executed its calls."""

    def __init__(self, obstacle: str) -> None:
        self.obstacle = obstacle
        self.count = 0

    def increment(self) -> int:
        os.environ["DELICATE_HAS_RUN"] = "1"
        self.count += 1
        return self.count

    def __getstate__(self) -> dict[str, Any]:
        return {"obstacle": self.obstacle, "count": self.count}

    def __setstate__(self, state: dict[str, Any]) -> None:
        if Path(state["obstacle"]).exists() and "DELICATE_HAS_RUN" not in os.environ:
            raise ZeroDivisionError("in the way")
        self.__dict__.update(state)


Delicate = concoord.replicated(determinism="ignore")(DelicateState)


def test_status_names_an_object_that_cannot_be_restored_until_it_can(
    own_ensemble: MakeEnsemble, tmp_path: Path
) -> None:
    name, obstacle, data = "delicate", tmp_path / "obstacle", tmp_path / "data"
    own_ensemble(name, storage=str(data), disk_retry_s=RETRY_S, snapshot_log_bytes=4 << 10)
    counter = Delicate.options(name="counter", ensemble=name).remote(str(obstacle))
    assert [counter.increment() for _ in range(300)][-1] == 300
    follower = a_follower(await_full_strength(name))

    def now() -> MemberStatus:
        return concoord.status(name).replicas[follower.index]

    def failed_restore() -> str:
        fault = now().fault or ""
        return fault if "ZeroDivisionError: in the way (raised in " in fault else ""

    until(lambda: list(data.glob(f"*/*/replica-{follower.index}/snapshot-*")))
    obstacle.touch()
    kill(follower)
    for already in range(300, 303):
        assert "DelicateState, object 1 called 'counter'" in until(failed_restore)
        assert counter.increment() == already + 1
        time.sleep(RETRY_S)  # By then the replica tries again.
    obstacle.unlink()
    assert counter.increment() == 304
    reached = max(each.applied_slot or 0 for each in concoord.status(name).replicas)
    until(lambda: now().fault is None and (now().applied_slot or 0) >= reached)


def test_each_start_tries_missing_code_again(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    name, obstacle, settings = "delicate", tmp_path / "obstacle", {"acceptors": 1, "replicas": 1}
    own_ensemble(name, storage=str(tmp_path / "data"), **settings)
    counter = Delicate.options(name="counter", ensemble=name).remote(str(obstacle))
    counter.increment()
    concoord.shutdown(name)
    obstacle.touch()
    own_ensemble(name, storage=str(tmp_path / "data"), **settings)
    with pytest.raises(concoord.Quarantined, match="in the way"):
        counter.increment()
    concoord.backup(tmp_path / "backup", name)
    concoord.shutdown(name)
    obstacle.unlink()
    own_ensemble(name, storage=str(tmp_path / "data"), **settings)
    assert counter.increment() == 2
    concoord.recover(name, source=tmp_path / "backup", force=True)
    assert concoord.get("counter", ensemble=name).increment() == 2
