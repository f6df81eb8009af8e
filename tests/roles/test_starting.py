"""Starts of roles: a second attempt in the same process, and a replica's start from a given state."""

from __future__ import annotations

from pathlib import Path

import pytest

from concoord_ray.errors import ConfigurationError
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.paxos.messages import Member, Role, View
from concoord_ray.roles.acceptor import AcceptorRole
from concoord_ray.roles.messaging.member_directory import ProcessInfo
from concoord_ray.roles.replica import ReplicaRole
from concoord_ray.storage.disk.data_directories import is_locked
from tests.integration.waiting import until_async
from tests.roles.test_acceptor import Undecided
from tests.support.roles import boot

#: An address that no machine has.
NOWHERE = ProcessInfo("203.0.113.1", "a node", 1)
HERE = ProcessInfo("127.0.0.1", "a node", 1)


@pytest.mark.parametrize(("role", "kind"), [(Role.ACCEPTOR, AcceptorRole), (Role.REPLICA, ReplicaRole)])
async def test_a_role_that_cannot_listen_unlocks_its_data(
    tmp_path: Path, role: Role, kind: type[AcceptorRole | ReplicaRole]
) -> None:
    """Otherwise the next attempt in the same process would find the data in use, and begin without them."""
    it = boot(role, storage=str(tmp_path))
    first = kind(it, NOWHERE, Undecided())
    with pytest.raises(ConfigurationError, match="cannot listen"):
        await first.start()
    assert not is_locked(it.data_directory())
    again = kind(it, HERE, Undecided())
    await again.start()
    if role is Role.ACCEPTOR:
        assert again.messenger.me == first.messenger.me
    await again.stop()
    assert [path.name for path in it.data_directory().parent.iterdir()] == [it.data_directory().name]


class Begun(Undecided):
    """Implements ``messaging.member_directory.Discovery``: the first view is decided."""

    async def view(self) -> View:
        return View(0, (Member(Role.ACCEPTOR, 0, 1),), (0,), 0)


async def test_seed_is_refused_once_the_replica_has_begun(tmp_path: Path) -> None:
    """The state is not kept either, or the replica would begin with it after a restart."""
    it = boot(Role.REPLICA, storage=str(tmp_path))
    replica = ReplicaRole(it, HERE, Begun())
    await replica.start()
    await until_async(lambda: replica.messenger.local_report().view is not None)
    executor = StateMachine(it.ensemble)
    executor.state.next_slot = 500
    with pytest.raises(ConfigurationError, match=r"has already started.*concoord\.recover"):
        await replica.load_bootstrap_snapshot(bytes(executor.snapshot()))
    await replica.stop()
    assert not list(it.data_directory().glob("*-*"))


async def test_a_seed_becomes_a_snapshot_once_the_replica_begins(tmp_path: Path) -> None:
    it = boot(Role.REPLICA, storage=str(tmp_path))
    executor = StateMachine(it.ensemble)
    executor.state.next_slot = 500
    given = ReplicaRole(it, HERE, Undecided())
    await given.start()
    await given.load_bootstrap_snapshot(bytes(executor.snapshot()))
    assert sorted(path.name for path in it.data_directory().iterdir()) == ["lock", f"seed-{500:020}"]
    await given.stop()
    begins = ReplicaRole(it, HERE, Begun())
    await begins.start()
    await until_async(lambda: begins.messenger.local_report().applied_slot == 500)
    await begins.stop()
    assert f"snapshot-{500:020}" in [path.name for path in it.data_directory().iterdir()]
