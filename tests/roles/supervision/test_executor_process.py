"""The socket that a replica passes to a fork stays open until it has arrived, as macOS needs, and no longer."""

from __future__ import annotations

import socket
from unittest.mock import patch

import pytest

from concoord_ray.roles.supervision.executor_process import ExecutorProcess
from tests.integration.waiting import until_async


@pytest.mark.parametrize("is_forked", [True, False])
async def test_a_passed_socket_is_closed_when_the_fork_has_succeeded_or_failed(is_forked: bool) -> None:
    dead = []
    parent = ExecutorProcess(lambda process, _: dead.append(process))
    child = parent.fork()
    assert child._other_end.fileno() >= 0
    parent.kill()  # The copy that was on its way goes with it.
    if is_forked:
        child.note_forked(0)  # There is no process to be killed.
        await until_async(lambda: dead == [child])
    else:
        child.kill()
    assert child._other_end.fileno() == -1


async def test_a_socket_that_cannot_be_passed_is_closed() -> None:
    parent = ExecutorProcess(lambda *_: None)
    ends = socket.socketpair()
    with (
        patch.object(socket, "socketpair", return_value=ends),
        patch.object(socket, "send_fds", side_effect=BlockingIOError),
        pytest.raises(BlockingIOError),
    ):
        parent.fork()
    parent.kill()
    assert [end.fileno() for end in ends] == [-1, -1]
