"""The socket that a replica passes to a fork, and what the replica reads about a process."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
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
        child.on_forked(0)  # There is no process to be killed.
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


@pytest.mark.skipif(sys.platform != "linux", reason="It reads /proc.")
async def test_a_process_is_starved_while_it_neither_computes_nor_sleeps() -> None:
    program = "import time\nwhile time.process_time() < 0.1: pass\ntime.sleep(60)"
    process = ExecutorProcess(lambda *_: None)
    with subprocess.Popen([sys.executable, "-S", "-c", program]) as child:  # noqa: ASYNC220
        process.pid = child.pid
        try:
            await until_async(process.is_asleep)
            child.send_signal(signal.SIGSTOP)
            await until_async(process.is_stopped)
            assert process.measure_starved_s(0.05) == 0.0, "it has computed"
            assert process.measure_starved_s(0.05) == 0.05
            child.send_signal(signal.SIGCONT)
            await until_async(process.is_asleep)
            assert process.measure_starved_s(0.05) == 0.0
        finally:
            process.kill()
