"""Lost machines: their members restart on others without human help, while clients call.

``python -m tests.integration.failures.test_node_failure`` prints how long each step took.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest

import concoord_ray as concoord
from concoord_ray import EnsembleStatus
from tests.integration.machines import Ensembles, Machines, await_members, is_running, node_of, run_apart
from tests.integration.members import await_full_strength, leader

pytestmark = [pytest.mark.ray, pytest.mark.timeout(620)]


def test_the_members_of_a_lost_node_restart_on_other_nodes(tmp_path: Path) -> None:
    run_apart(lost_machines, str(tmp_path), timeout_s=600)


def lost_machines(storage: str) -> None:
    """Two ensembles, in memory and on disk, lose the machine of a leader, and then that of a registry.

    At last the one on disk is started again from its data, which must not tie its members to the machines of the data.
    """
    with Machines(5) as machines:
        both = Ensembles(machines, storage)
        first = await_full_strength("durable")

        # The spare takes its place. The file system outlives it: the durable members come back as themselves.
        lost = node_of(leader(first))
        both.call_while(lambda: both.lose(lost))
        both.await_strength(lost)
        second = await_members("durable")
        assert second.epoch == 0
        assert _incarnations(second) == _incarnations(first)

        # There is no spare left until a machine joins. The disk of this one is lost with it.
        lost = node_of(second.registries[0])
        (voter,) = [acceptor for acceptor in second.acceptors if acceptor.node_id == lost]
        members = [member for name in both.names for member in both.members_on(name, lost)]

        def lose_with_disk() -> None:
            both.lose(lost)
            for directory in Path(storage).glob(f"durable/*/*-{voter.index}"):
                directory.rename(directory.with_name(f"lost-{directory.name}"))

        both.call_while(lose_with_disk)
        assert not any(map(is_running, members))
        assert not all(each.alive for each in concoord.status("durable").acceptors)
        machines.add()
        both.await_strength(lost)
        assert await_full_strength("durable").epoch == 1
        both.call_while(lambda: None)
        both.check()

        counted = concoord.get("c", ensemble="durable").getvalue()
        for name in both.names:
            concoord.shutdown(name)
        again = Ensembles(machines, storage, names=("durable",), counter="another")
        assert concoord.get("c", ensemble="durable").getvalue() == counted
        status = await_full_strength("durable")
        assert _spread(status) == 3
        lost = node_of(leader(status))
        machines.add()
        again.call_while(lambda: again.lose(lost))
        again.await_strength(lost)
        assert _spread(await_full_strength("durable")) == 3
        again.check()


def _incarnations(status: EnsembleStatus) -> list[int | None]:
    return [acceptor.incarnation for acceptor in status.acceptors]


def _spread(status: EnsembleStatus) -> int:
    """Return the number of machines with acceptors."""
    return len(set(map(node_of, status.acceptors)))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        lost_machines(directory)
