"""Restarts after an interrupted resize or start: the next view is chosen, but no replica has entered it.

The state in between is written by hand to the disks of a stopped ensemble.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

import pytest

import concoord_ray as concoord
from concoord_ray.on_ray.cluster.node_disks import start_from_disks
from concoord_ray.on_ray.cluster.records import gcs
from concoord_ray.paxos.messages import Accepted, Member, Promised, PValue, Role, View, stop_sign
from concoord_ray.storage.disk.acceptor_storage import DurableStorage
from concoord_ray.storage.disk.data_directories import is_locked
from tests.integration.conftest import INIT_TIMEOUT_S, MakeEnsemble
from tests.integration.waiting import until

pytestmark = [pytest.mark.ray, pytest.mark.weekly]


def data_of(root: Path, index: int) -> DurableStorage:
    """Open the data of an acceptor, once its process has ended."""
    directory = root / f"acceptor-{index}"
    until(lambda: not is_locked(directory))
    return DurableStorage(directory, ensemble=root.name, role=Role.ACCEPTOR, index=index, incarnation=100 + index)


def choose_view(root: Path, before: Sequence[int], after: Sequence[int]) -> View:
    """Let all acceptors of epoch 0 accept a view of the acceptors in ``after``, and return that view."""
    storages = {index: data_of(root, index) for index in sorted({*before, *after})}
    records = [record for storage in storages.values() for record in storage.load()]
    ballot = max(record.ballot for record in records if isinstance(record, Promised))
    slot = max(record.pvalue.slot for record in records if isinstance(record, Accepted)) + 1
    acceptors = tuple(Member(Role.ACCEPTOR, index, storages[index].incarnation) for index in after)
    following = View(1, acceptors, (0,), slot + 1)
    for index in before:
        storages[index].append([Accepted(0, PValue(ballot, slot, stop_sign(following)))])
    for storage in storages.values():
        storage.close()
    return following


def test_a_restart_completes_a_resize_to_more_acceptors(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    first = own_ensemble("growing", storage=str(tmp_path), acceptors=1, replicas=1)
    assert concoord.Counter.options(name="c", ensemble=first.name).remote().increment() == 1
    concoord.shutdown(first.name)
    choose_view(tmp_path / first.name / first.id, [0], [0, 1, 2])

    second = own_ensemble("growing", storage=str(tmp_path))
    assert second.id == first.id
    assert concoord.get("c", ensemble=second.name).increment() == 2
    until(lambda: second.status().epoch >= 1)
    # The log has no resize, so the ensemble returns to its size.
    until(lambda: len(second.status().acceptors) == 1)
    second.resize()
    concoord.shutdown(first.name)

    found = start_from_disks.find_data(str(tmp_path), first.name, until_s=time.monotonic() + INIT_TIMEOUT_S)
    assert found is not None
    assert gcs.propose(found, gcs.find_record(first.name))  # Here the starting process died.
    third = own_ensemble("growing", storage=str(tmp_path))
    assert concoord.get("c", ensemble=third.name).increment() == 3
    assert [acceptor.index for acceptor in third.status().acceptors] == [0]
    until(lambda: third.status().has_quorum)


def test_a_restart_does_not_return_removed_acceptors_to_the_view(own_ensemble: MakeEnsemble, tmp_path: Path) -> None:
    """All acceptors with data are started, since their data may be needed, but removed ones do not vote."""
    first = own_ensemble("smaller", storage=str(tmp_path), acceptors=3, replicas=1)
    assert concoord.Counter.options(name="c", ensemble=first.name).remote().increment() == 1
    assert len(first.resize(acceptors=1).acceptors) == 1
    concoord.shutdown(first.name)
    for index in (1, 2):  # As if their nodes had been unreachable.
        directory = tmp_path / first.name / first.id / f"acceptor-{index}"
        directory.with_suffix(".retired-1").rename(directory)

    second = own_ensemble("smaller", storage=str(tmp_path))
    assert concoord.get("c", ensemble=second.name).increment() == 2
    assert second.status().voters == 1
    until(lambda: len(second.status().acceptors) == 1)
    status = second.resize(replicas=2)
    assert (len(status.acceptors), len(status.replicas), status.voters) == (1, 2, 1)
    assert concoord.get("c", ensemble=second.name).increment() == 3
