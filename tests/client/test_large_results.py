"""A result that exceeds a frame arrives in pieces."""

from __future__ import annotations

import asyncio

import pytest
import ray

import concoord_ray as concoord
from concoord_ray.protocol.commands import Outcome
from concoord_ray.protocol.result_pieces import add_piece, cut_piece, next_offset
from concoord_ray.testing import local
from tests.executor.state_machine.log import calling
from tests.support.members import members

ROWS = [bytes([n]) * 300_000 for n in range(10)]


class Rows:
    def __init__(self):
        self.rows = []
        self.n_copies = 0

    def add(self, row):
        self.rows.append(row)

    def drain(self):
        rows, self.rows = self.rows, []
        return rows

    def copy(self):
        self.n_copies += 1
        return self.n_copies, list(self.rows)

    @concoord.readonly
    def peek(self):
        return self.rows

    async def size_in(self, other):
        return sum(map(len, await other.drain.remote()))


def filled():
    buffer = concoord.replicated(Rows).remote()
    for row in ROWS:
        buffer.add(row)
    return buffer


@pytest.mark.parametrize("call", [lambda m: m(), lambda m: asyncio.run(m.aio()), lambda m: ray.get(m.remote())])
def test_drained_rows_arrive(call):
    with local(max_frame_bytes=1 << 20):
        buffer = filled()
        assert call(buffer.drain) == ROWS
        assert buffer.drain() == []


@pytest.mark.parametrize("restarts", [False, True])
def test_drained_rows_arrive_at_another_object(restarts):
    with local(max_frame_bytes=1 << 20, restart_every_call=restarts):
        assert concoord.replicated(Rows).remote().size_in(filled()) == sum(map(len, ROWS))


def test_the_items_of_get_many_arrive():
    with local(max_frame_bytes=1 << 20):
        jobs = concoord.Queue.remote()
        for row in ROWS:
            jobs.put(row)
        assert (jobs.get_many(len(ROWS)), jobs.qsize()) == (ROWS, 0)


def test_a_large_read_and_a_burst_beyond_the_quota_arrive_over_the_network():
    with members(max_frame_bytes=1 << 20, max_unacknowledged_bytes=5 << 20) as here:
        buffer = here.create(Rows).object_id
        for row in ROWS:
            here.client.call(calling(buffer, "add", row))
        assert here.client.call(calling(buffer, "peek"), readonly=True) == ROWS
        futures = [here.client.submit(calling(buffer, "copy")) for _ in range(8)]
        assert [future.result(60) for future in futures] == [(n, ROWS) for n in range(1, 9)]


def test_a_transfer_restarts_if_a_new_leader_has_another_pickle():
    received = {}
    assert add_piece(received, cut_piece(Outcome.VALUE, b"abcd", 0, 2)) is None
    assert add_piece(received, cut_piece(Outcome.VALUE, b"wxyz", 2, 2)) is None
    assert next_offset(received) == 0
    first = cut_piece(Outcome.VALUE, b"wxyz", 0, 2)
    assert [add_piece(received, first), add_piece(received, first)] == [None, None]
    assert add_piece(received, cut_piece(Outcome.VALUE, b"wxyz", 2, 2)) == b"wxyz"
