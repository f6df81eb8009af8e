"""With ``storage=``, one node's disk is enough for ``recover``, and a disk that fails is named."""

from __future__ import annotations

import logging
import re
import shutil
from pathlib import Path

import pytest

import concoord_ray as concoord
from concoord_ray.storage.disk.decided_log_files import read_saved
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_full_strength, kill, kill_with_data
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly, pytest.mark.timeout(600)]


def test_one_nodes_disk_has_everything_after_a_shutdown_and_all_but_the_last_seconds_after_a_crash(
    own_ensemble: MakeEnsemble, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    name = own_ensemble("one-disk", storage=str(tmp_path), replicas=2, quorum_timeout_s=5.0).name
    counter = concoord.Counter.options(name="c", ensemble=name).remote()
    for _ in range(200):
        counter.increment()
    concoord.shutdown(name)
    for directory in tmp_path.glob("*/*/replica-?"):
        saved = read_saved(directory)
        assert saved is not None
        assert saved.first_slot > 200
    with pytest.raises(concoord.ConfigurationError, match="needs no recovery"):
        concoord.recover(name, storage=tmp_path)
    for directory in tmp_path.glob("*/*/*-[12]"):
        shutil.rmtree(directory)
    with pytest.raises(concoord.ConfigurationError, match=f"concoord recover --ensemble {name} --storage {tmp_path}"):
        concoord.init(name, storage=tmp_path, timeout_s=0.0)
    recovered = concoord.recover(name, storage=tmp_path, acceptors=1, replicas=1)
    assert recovered.config.quorum_timeout_s == 5.0
    again = concoord.get("c", ensemble=name)
    assert [again.increment() for _ in range(10)][-1] == 210

    status = await_full_strength(name)
    slot, (directory,) = status.replicas[0].applied_slot or 0, tmp_path.glob(f"*/{recovered.id}*/replica-0")
    until(lambda: (saved := read_saved(directory)) and saved.next_slot >= slot)
    kill_with_data(status.acceptors[0])
    kill(status.replicas[0])
    with caplog.at_level(logging.WARNING):
        concoord.recover(name)
    assert re.search(rf"recovered from {directory} on node \w+, as it was at slot \d+ \(20\d\d-", caplog.messages[-1])
    assert concoord.get("c", ensemble=name).getvalue() == 210


def test_a_restart_names_the_disk_on_which_too_few_members_can_start(
    own_ensemble: MakeEnsemble, tmp_path: Path
) -> None:
    name = own_ensemble("no-room", storage=str(tmp_path), acceptors=1, replicas=1).name
    assert concoord.Counter.options(name="c", ensemble=name).remote().increment() == 1
    concoord.shutdown(name)
    (lock,) = tmp_path.glob("*/*/acceptor-0/lock")
    lock.unlink()
    lock.mkdir()  # The acceptor cannot open it for writing, as on a disk that is full or read-only.
    with pytest.raises(concoord.ConfigurationError, match=rf"cannot start without acceptor 0: {lock.parent}.*Fix the"):
        concoord.init(name, storage=tmp_path)
