"""All executors of an ensemble, and of those that go on from its state, compute the same hashes."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import Any

import pytest

from concoord_ray.paxos.messages import Role
from tests.executor.test_quarantine import call
from tests.support.members import Members, members


class Hashes:
    def tell(self) -> tuple[Any, ...]:
        return hash("text"), hash(b"bytes"), hash(None), hash((1, None))


def test_the_seed_is_random_and_stays_with_the_state(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    with members() as first, members() as unrelated:
        hashes = first.create(Hashes).object_id
        told = call(first, hashes, "tell")
        assert call(unrelated, unrelated.create(Hashes).object_id, "tell")[0] != told[0]
        with contextlib.closing(Members(after=first, is_recovery=True)) as recovered:
            assert call(recovered, hashes, "tell") == told
        first.restart(Role.REPLICA)
        assert call(first, hashes, "tell") == told


def test_modules_in_the_working_directory_do_not_hide_those_of_python(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "struct.py").write_text("raise SystemExit")
    monkeypatch.setattr(sys, "path", [str(Path(folder).resolve()) for folder in sys.path])
    monkeypatch.chdir(tmp_path)
    with members() as started:
        assert call(started, started.create(Hashes).object_id, "tell")[2] == 0xFCA86420
