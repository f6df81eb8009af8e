"""``recover`` starts an ensemble again after a lost majority, from a replica or a backup."""

from __future__ import annotations

import logging
import os
import re
import signal
from pathlib import Path

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.on_ray.caller.ensemble_connection import connection_to
from concoord_ray.storage.disk.journal import read_all_votes
from concoord_ray.storage.disk.temp_storage import find_shared_memory, tail_of
from tests.integration.conftest import MakeEnsemble
from tests.integration.members import await_all_alive, await_full_strength, data_directory, kill, kill_with_data
from tests.integration.waiting import PATIENCE_S, until

pytestmark = pytest.mark.ray


def test_recover_restarts_an_ensemble_without_a_majority_from_a_replica(
    own_ensemble: MakeEnsemble, caplog: pytest.LogCaptureFixture
) -> None:
    old = own_ensemble("recovered", session_ttl_s=7.0, quorum_timeout_s=5.0)
    counter = concoord.Counter.options(name="c", ensemble=old.name).remote(0)
    lock = concoord.Lock.options(name="l", ensemble=old.name).remote()
    token = lock.acquire_fenced()
    for _ in range(20):
        counter.increment()
    with pytest.raises(concoord.ConfigurationError, match="nothing to recover"):
        concoord.recover(old.name)
    until(lambda: len({replica.applied_slot for replica in await_all_alive(old.name).replicas}) == 1)
    for acceptor in await_all_alive(old.name).acceptors[:2]:
        kill_with_data(acceptor)
    with pytest.raises((concoord.QuorumLost, concoord.OutcomeUnknown)):
        counter.increment()
    until(lambda: not concoord.status(old.name).has_quorum)
    with caplog.at_level(logging.WARNING):
        new = concoord.recover(old.name)
    assert "whatever was acknowledged after that is lost" in caplog.text
    assert new.id != old.id
    with pytest.raises(concoord.SessionExpired, match="kept up to"):
        counter.getvalue()
    again = concoord.get("c", ensemble=new.name)
    assert again == counter
    assert counter.getvalue() in (20, 21)  # The call that failed may have been applied.
    # The lock's holder belonged to the lost ensemble.
    now = concoord.get("l", ensemble=new.name).acquire_fenced(timeout=30)
    assert 10**15 < token < now - 10**5 < 2**53
    await_full_strength(new.name)
    assert new.resize(acceptors=4).epoch >= 1


@pytest.mark.weekly
def test_recover_finds_the_calls_on_disk_when_all_acceptors_have_lost_their_last_votes(
    own_ensemble: MakeEnsemble, caplog: pytest.LogCaptureFixture
) -> None:
    """That happens if their files in shared memory are deleted, and all members are then killed."""
    name = own_ensemble().name
    counter = concoord.Counter.options(name="counter", ensemble=name).remote()
    for _ in range(50):
        counter.increment()
    concoord.Counter.options(name="the last call", ensemble=name).remote()
    status = await_full_strength(name)
    directories = [data_directory(each) for each in status.acceptors]
    # A leader may ask only a majority.
    until(lambda: sum("the last call" in repr(votes) for votes in read_all_votes(directories[0].parent)) >= 2)
    for acceptor, directory in zip(status.acceptors, directories, strict=True):
        assert acceptor.pid is not None
        os.kill(acceptor.pid, signal.SIGSTOP)  # It would write its tail again.
        tail_of(directory, find_shared_memory()).unlink()
    for replica in status.replicas:
        kill_with_data(replica)  # After a few seconds, its snapshot would have all calls too.
    for acceptor in status.acceptors:
        kill(acceptor)
    with caplog.at_level(logging.WARNING):
        concoord.recover(name)
    assert re.search(r"temporary files, as it was at slot \d+ \(20", caplog.text)
    assert concoord.get("counter", ensemble=name).getvalue() == 50


@pytest.mark.weekly
def test_recover_ends_pending_remote_calls_with_the_right_error(own_ensemble: MakeEnsemble) -> None:
    old = own_ensemble("told", quorum_timeout_s=60.0, session_ttl_s=60.0)
    counter = concoord.Counter.options(name="c", ensemble=old.name).remote(0)
    semaphore = concoord.Semaphore.options(ensemble=old.name).remote(0)
    lock = concoord.Lock.options(ensemble=old.name).remote()
    assert lock.acquire()
    parked, lost = [semaphore.acquire.remote() for _ in range(500)], lock.lost.remote()
    until(lambda: len(semaphore.inspect().waiting) == len(parked) and lock.inspect().awaiting_loss)
    for acceptor in await_all_alive(old.name).acceptors[:2]:
        kill_with_data(acceptor)
    until(lambda: connection_to(old.name).client.tracker.requests.leader is None)
    unsent = [counter.increment.remote() for _ in range(5)]
    read = counter.getvalue.remote()
    assert ray.wait([*parked, lost, *unsent, read], timeout=2.0)[0] == []
    concoord.recover(old.name)
    for ref in parked:
        with pytest.raises(concoord.OutcomeUnknown, match="recovery"):
            ray.get(ref, timeout=PATIENCE_S)
    for unmade in (*unsent, read):
        with pytest.raises(concoord.QuorumLost, match="a retry is safe"):
            ray.get(unmade, timeout=PATIENCE_S)
    assert ray.get(lost, timeout=PATIENCE_S) is True
    assert concoord.get("c", ensemble=old.name).increment() == 1


@pytest.mark.weekly
def test_recover_restores_an_ensemble_from_a_backup(
    own_ensemble: MakeEnsemble, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old = own_ensemble("restored", acceptors=1, replicas=2)
    counter = concoord.Counter.options(name="c", ensemble=old.name).remote(0)
    concoord.Lock.options(name="l", ensemble=old.name).remote()
    assert counter.increment() == 1
    concoord.backup(tmp_path / "backup", old.name)
    assert counter.increment() == 2
    concoord.shutdown(old.name)
    with pytest.raises(concoord.ConfigurationError, match="source="):
        concoord.recover(old.name)
    new = concoord.recover(old.name, source=tmp_path / "backup", acceptors=1, replicas=3)
    again = concoord.get("c", ensemble=new.name)
    assert again.increment() == 2
    kill(await_full_strength(new.name).replicas[0])
    assert again.increment() == 3
    await_full_strength(new.name)
    token = concoord.get("l", ensemble=new.name).acquire_fenced()
    assert token < 2**53
    concoord.shutdown(old.name)  # The restored ensemble is gone too, as after a restart of Ray.
    last = concoord.recover(old.name, source=tmp_path / "backup", acceptors=1, replicas=1)
    assert concoord.get("l", ensemble=new.name).acquire_fenced() > token

    check_forced_recovery_logs_the_lost_slots(last, tmp_path / "later", caplog)


def check_forced_recovery_logs_the_lost_slots(
    old: concoord.Ensemble, backup: Path, caplog: pytest.LogCaptureFixture
) -> None:
    counter = concoord.get("c", ensemble=old.name)
    caplog.clear()
    slot = concoord.backup(backup, old.name)
    for _ in range(10):
        counter.increment()
    with pytest.raises(concoord.ConfigurationError, match="no such file"):
        concoord.recover(old.name, source=backup.with_name("nothing"))
    with pytest.raises(concoord.ConfigurationError, match=r"is healthy.*force=True"):
        concoord.recover(old.name, source=backup)
    until(lambda: old.status().is_healthy)
    with caplog.at_level(logging.WARNING):
        new = concoord.recover(old.name, source=backup, force=True)
    (found,) = re.findall(r"(\d+) slots further, at slot (\d+)", caplog.text)
    further, reached = map(int, found)
    assert reached - further == slot
    assert further >= 10  # Acknowledgements take slots, too.
    assert concoord.get("c", ensemble=new.name).getvalue() == 1
