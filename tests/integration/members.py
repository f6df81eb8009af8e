"""Find members of an ensemble, kill them, and wait until it has recovered."""

from __future__ import annotations

import contextlib
import importlib
import os
import shutil
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import concoord_ray as concoord
from concoord_ray import EnsembleStatus, MemberStatus
from tests.integration.waiting import until

#: A status costs every member some CPU time, which a member that is starting needs.
_LOOK_AGAIN_S = 0.2


def await_status(name: str, holds: Callable[[EnsembleStatus], object]) -> EnsembleStatus:
    """Wait for a status of which something holds, and return it.

    A single status proves little on a busy machine: a member that takes a second to answer is shown as not alive.
    """
    return until(lambda: status if holds(status := concoord.status(name)) else None, interval_s=_LOOK_AGAIN_S)


def await_all_alive(name: str) -> EnsembleStatus:
    """Wait until every member is alive and a replica leads, and return the status."""

    def holds(status: EnsembleStatus) -> bool:
        members = (*status.replicas, *status.acceptors, *status.registries, *status.gateways)
        return status.leader is not None and all(member.alive for member in members)

    return await_status(name, holds)


def await_full_strength(name: str) -> EnsembleStatus:
    """Wait until all acceptors and replicas are alive and in the view, and one leads. Return the status."""

    def holds(status: EnsembleStatus) -> bool:
        members = (*status.replicas, *status.acceptors)
        return status.leader is not None and all(member.alive and member.in_view for member in members)

    return await_status(name, holds)


def kill(member: MemberStatus | None) -> None:
    """SIGKILL the process of a member."""
    assert member is not None
    assert member.pid is not None
    os.kill(member.pid, signal.SIGKILL)


@contextlib.contextmanager
def paused(members: tuple[MemberStatus, ...]) -> Iterator[None]:
    """Pause processes; their connections stay open."""
    pids = [member.pid for member in members if member.pid is not None]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def data_directory(member: MemberStatus) -> Path:
    """Return the directory that the process of an acceptor or replica has locked."""
    process = importlib.import_module("psutil").Process(member.pid)  # Ray brings it along, for every system.
    paths = (Path(file.path) for file in process.open_files())
    return next(path.parent for path in paths if path.match(f"{member.role}-*/lock"))


def kill_with_data(member: MemberStatus) -> None:
    """Kill a member and delete its data, as the loss of its node does."""
    directory = data_directory(member)
    assert member.pid is not None
    os.kill(member.pid, signal.SIGSTOP)  # It would write its data again.
    shutil.rmtree(directory)
    kill(member)


def leader(status: EnsembleStatus) -> MemberStatus:
    """Return the leader, which must exist."""
    assert status.leader is not None
    return status.leader


def a_follower(status: EnsembleStatus) -> MemberStatus:
    """Return a live replica that does not lead."""
    return next(replica for replica in status.replicas if replica.alive and not replica.is_leader)


def a_voter(status: EnsembleStatus) -> MemberStatus:
    """Return a live acceptor of the view."""
    return next(acceptor for acceptor in status.acceptors if acceptor.alive and acceptor.in_view)


def await_restart(name: str, role: str, old: MemberStatus) -> MemberStatus:
    """Wait until another process is alive at the index of ``old``, and return it."""

    def look() -> MemberStatus | None:
        members: tuple[MemberStatus, ...] = getattr(concoord.status(name), role)
        return next((m for m in members if m.index == old.index and m.alive and m.pid != old.pid), None)

    return until(look, interval_s=_LOOK_AGAIN_S)
