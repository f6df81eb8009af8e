"""A class that uses pydantic, pandas, NumPy and PyTorch as people do keeps every value that it has answered."""

from __future__ import annotations

import datetime as dt
import random
import secrets
import shutil
import time
import uuid
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, Field

import concoord_ray as concoord
from concoord_ray.on_ray.cluster import archive_requests
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_full_strength, await_restart, kill, kill_with_data, leader

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]


class Order(BaseModel):
    id: uuid.UUID = Field(default_factory=uuid.uuid4)
    placed: dt.datetime = Field(default_factory=dt.datetime.now)
    token: str = Field(default_factory=secrets.token_hex)


class OrdersState:
    def __init__(self) -> None:
        self.rows: list[tuple[Any, ...]] = []

    def place(self) -> str:
        import numpy as np
        import pandas as pd
        import torch

        sample = pd.Series(range(1000)).sample(3).tolist()
        row: list[Any] = [Order(), pd.Timestamp.now(), sample, np.random.default_rng().random(), random.random()]
        row.append(torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.Dropout())(torch.randn(2)).tolist())
        self.rows.append((*row, time.monotonic()))
        return repr(self.rows[-1])

    @concoord.readonly
    def all(self) -> list[str]:
        return list(map(repr, self.rows))


Orders = concoord.replicated(OrdersState)


def test_answered_values_survive_kills_a_replacement_a_restart_and_the_archive(
    own_ensemble: MakeEnsemble, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("torch")
    settings: dict[str, Any] = {"replicas": 2, "acceptors": 1, "archive": f"file://{tmp_path}/bucket"}
    settings |= {"archive_takeover_s": 1.0, "method_timeout_s": 120.0}
    name = own_ensemble(storage=str(tmp_path / "disks"), **settings).name
    Orders.options(name="orders", ensemble=name).remote()
    answered: list[str] = []

    def check_and_place() -> None:
        orders = concoord.get("orders", ensemble=name)
        assert orders.all() == answered
        answered.extend(orders.place() for _ in range(3))

    def crash() -> None:
        """Stop without an orderly end, so that the next start has to replay the log."""
        concoord.flush(name)
        with monkeypatch.context() as patch:
            patch.setattr(archive_requests, "release", lambda *_: None)
            concoord.shutdown(name, force=True)

    check_and_place()
    for end in (kill, kill_with_data):
        old = leader(await_full_strength(name))
        end(old)
        check_and_place()
        await_restart(name, "replicas", old)
    crash()
    concoord.init(name, storage=tmp_path / "disks", **settings)
    check_and_place()
    crash()
    shutil.rmtree(tmp_path / "disks")
    concoord.init(name, **{**settings, "replicas": 1})
    check_and_place()
    assert len(set(answered)) == 15
