"""Untidy classes work as the plain ones do, through a failover, a restart, a backup, a restore and a hand-over."""

from __future__ import annotations

import importlib.util
import time
import warnings
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from tests.integration import untidy
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_full_strength, await_restart, kill, leader
from tests.integration.waiting import PATIENCE_S

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]

CLASSES: list[Any] = [cls for cls in untidy.Untidy.__subclasses__() if all(map(importlib.util.find_spec, cls.needs))]


class Pair:
    """A plain object, and all that its replicated twin has told."""

    def __init__(self, cls: Any, ensemble: str) -> None:
        self.name, self._plain, self._ensemble = cls.__name__, cls(), ensemble
        self._told: list[Any] = []
        self._seen: dict[int, str] = {}
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", concoord.NondeterminismWarning)
            twin: Any = concoord.replicated(type(self.name, (cls,), {}))
        twin.options(name=self.name, ensemble=ensemble).remote()

    def check(self, handle: Any) -> None:
        assert (self.name, handle.look()) == (self.name, self._seen)
        if not self._plain.differs:  # Otherwise the leader's state counts, and the leader changes.
            assert (self.name, handle.holds(self._told)) == (self.name, True)

    def step(self) -> None:
        handle, n = concoord.get(self.name, ensemble=self._ensemble), len(self._told)
        self.check(handle)
        self._told.append(handle.step(n))
        self._seen = handle.look()
        assert (self.name, self._plain.shape(self._told[-1])) == (self.name, self._plain.shape(self._plain.step(n)))


def test_what_was_answered_stays_true_and_nothing_is_quarantined(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    settings: dict[str, Any] = {"replicas": 2, "acceptors": 1, "archive": f"file://{tmp_path}/bucket"}
    settings["quorum_timeout_s"] = PATIENCE_S  # Calls wait while Ray restarts all replicas.
    name = own_ensemble(method_timeout_s=120.0, **settings).name
    await_full_strength(name)
    pairs = [Pair(cls, name) for cls in CLASSES]

    def steps() -> None:
        for pair in pairs * 2:
            pair.step()

    def is_reported(pair: Pair) -> bool:
        return concoord.inspect(pair.name, ensemble=name).difference != ""

    for pair in pairs:
        give_up_s = time.monotonic() + PATIENCE_S
        while getattr(untidy, pair.name).differs and not is_reported(pair):
            assert time.monotonic() < give_up_s, f"{pair.name} is not reported"
            pair.step()
            concoord.backup(tmp_path / "backup", name)  # This waits for the comparison.
    steps()
    concoord.backup(tmp_path / "backup", name)
    for pair in pairs:
        pair.check(concoord.restore(pair.name, source=tmp_path / "backup", to=f"{pair.name} saved", ensemble=name))
        assert (pair.name, is_reported(pair)) == (pair.name, getattr(untidy, pair.name).differs)

    old = leader(await_full_strength(name))
    steps()
    kill(old)
    steps()
    await_restart(name, "replicas", old)

    everybody = await_full_strength(name).replicas
    steps()
    for replica in everybody:
        kill(replica)
    steps()

    time.sleep(0.01)
    moment = datetime.now().astimezone()
    for pair in (each for each in pairs if each.name in ("Rooms", "Scheduler")):
        pair.check(concoord.restore(pair.name, at=moment, to=f"{pair.name} then", ensemble=name))

    steps()
    concoord.shutdown(name)  # This releases the archive, and the next run takes it over.
    concoord.init(name, method_timeout_s=120.0, **settings)
    steps()
    assert not concoord.status(name).quarantined
