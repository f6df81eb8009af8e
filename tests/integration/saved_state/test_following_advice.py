"""The calls that errors advise are run as printed. They keep the data, or the error has said what they lose."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import concoord_ray as concoord
from tests.executor.outgoing.programs import zeros
from tests.integration.conftest import MakeEnsemble
from tests.integration.outgoing.workers import Runner, replicated

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]

NAME = "advised"
SMALL: dict[str, Any] = {"acceptors": 1, "replicas": 1}


def count(ensemble: str = NAME) -> int:
    return int(concoord.Counter.options(name="n", ensemble=ensemble, get_if_exists=True).remote().increment())


def error_of(function: Callable[..., object], *args: Any, **kwargs: Any) -> str:
    with pytest.raises(concoord.ConcoordError) as raised:
        function(*args, **kwargs)
    return str(raised.value)


def follow(error: str, **blanks: object) -> None:
    """Run the one call that an error advises, with these values in place of its dots."""
    (call,) = re.findall(r"(concoord\.\w+\(.*?)\) \(or: ", error)
    for keyword, value in blanks.items():
        call = call.replace(f"{keyword}=...", f"{keyword}={str(value)!r}")
    exec(f"{call}, **SMALL)")


def test_an_ensemble_that_is_recovered_from_a_backup_keeps_its_storage(
    own_ensemble: MakeEnsemble, tmp_path: Path
) -> None:
    storage = tmp_path / "data"
    own_ensemble(NAME, storage=storage, **SMALL)
    assert count() == 1
    concoord.backup(tmp_path / "backup", ensemble=NAME)
    assert count() == 2
    concoord.shutdown(NAME)
    shutil.rmtree(next(storage.glob("*/*/acceptor-0")))
    error = error_of(concoord.init, NAME, storage=storage, timeout_s=5.0)
    assert "loses the calls" in error
    follow(error, source=tmp_path / "backup")
    assert count() == 2
    concoord.shutdown(NAME)
    follow(error_of(concoord.recover, NAME, storage=storage))
    assert count() == 3


def test_an_ensemble_gets_an_archive_and_outlives_the_loss_of_its_log(
    own_ensemble: MakeEnsemble, tmp_path: Path
) -> None:
    archive = tmp_path / "archive"
    own_ensemble(NAME, **SMALL)
    assert count() == 1
    concoord.backup(tmp_path / "backup", ensemble=NAME)
    follow(error_of(concoord.flush, NAME), source=tmp_path / "backup", archive=archive.as_uri())
    assert count() == 2
    concoord.shutdown(NAME)
    shutil.rmtree(archive / NAME / "log")
    error = error_of(concoord.init, NAME, archive=archive.as_uri())
    assert "loses all calls after" in error
    moved = (archive / NAME).rename(tmp_path / "moved")
    follow(error, source=max(moved.glob("snapshots/*")), archive=archive.as_uri())
    assert count() == 3
    concoord.flush(NAME)


def test_disks_go_on_without_their_archive_and_then_replace_it(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    places: dict[str, Any] = {"storage": tmp_path / "data", "archive": (tmp_path / "archive").as_uri()}
    own_ensemble(NAME, **places, **SMALL)
    assert count() == 1
    concoord.shutdown(NAME)
    follow(error_of(concoord.init, NAME, storage=places["storage"], archive=""))
    assert count() == 2
    concoord.shutdown(NAME)
    follow(error_of(concoord.init, NAME, **places), **places)
    assert count() == 3


def test_an_object_moves_to_an_ensemble_of_its_own(
    own_ensemble: MakeEnsemble, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    backup = tmp_path / "backup"
    for name in (NAME, "another"):
        own_ensemble(name, **SMALL)
    assert count() == 1
    concoord.backup(backup, ensemble=NAME)
    concoord.restore("n", source=backup, ensemble="another")
    assert count("another") == 2
    assert "overwrite its present data" in error_of(concoord.restore, "n", source=backup, ensemble="another")
    assert concoord.restore("n", source=backup, ensemble="another", to="copy").getvalue() == 1
    concoord.shutdown(NAME)
    concoord.recover(NAME, source=backup, **SMALL)
    assert "its objects end with this cluster" in caplog.text


def test_a_restart_makes_room_for_the_result_of_a_task(own_ensemble: MakeEnsemble) -> None:
    own_ensemble(NAME, max_frame_bytes=1 << 20, **SMALL)
    runner = Runner.options(ensemble=NAME).remote()
    with pytest.raises(concoord.OutcomeUnknown, match="did not catch the ResultTooLarge") as raised:
        runner.call(zeros, 1 << 20)
    assert re.search(r"too large to await.*raise max_frame_bytes", str(raised.value.__cause__))
    concoord.restart(NAME, max_frame_bytes=4 << 20)
    assert len(runner.call(zeros, 1 << 20)) == 1 << 20


def test_a_large_object_comes_back_in_a_second_ensemble_which_holds_only_calls_of_ray(
    own_ensemble: MakeEnsemble, tmp_path: Path, caplog: pytest.LogCaptureFixture, request: pytest.FixtureRequest
) -> None:
    class Large:
        def __init__(self) -> None:
            self.data = bytes(2 << 20)

        async def count_bytes(self) -> Any:
            return await concoord.get("n").increment.remote(len(self.data))

    class Loading:
        def load(self) -> None:
            zeros.remote(1)

    own_ensemble(NAME, archive=tmp_path.as_uri(), max_frame_bytes=1 << 20, **SMALL)
    request.addfinalizer(lambda: concoord.shutdown("other"))
    assert count() == 1
    replicated(Large).options(name="large", ensemble=NAME).remote()
    replicated(Loading).options(name="loading", ensemble=NAME).remote()
    concoord.flush(NAME)
    error = error_of(concoord.restore, "large", source=tmp_path.as_uri(), to="copy", ensemble=NAME)
    assert f"/{NAME} at its end" in error
    follow(error, source=f"{tmp_path.as_uri()}/{NAME}")
    assert concoord.get("large", ensemble="other").count_bytes() == 1 + (2 << 20)
    assert "'loading'" in caplog.text
    assert "'large'" not in caplog.text
