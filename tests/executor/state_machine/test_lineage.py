"""Ids and times in the states that recoveries lead to."""

from __future__ import annotations

import pytest

from concoord_ray.executor.state_machine.snapshots.snapshot import for_next_run, read_stored
from concoord_ray.executor.state_machine.state_machine import StateMachine
from concoord_ray.objects import Counter, Lock
from concoord_ray.paxos.membership import Size
from concoord_ray.protocol.commands import (
    NO_SLOT_AFTER,
    Entry,
    ExpireSession,
    HasGrants,
    RecoveredUntil,
    encode_message,
)
from concoord_ray.protocol.fencing_tokens import LOST_TOKENS
from concoord_ray.protocol.lineage import recovered_id
from concoord_ray.protocol.snapshots import header
from tests.executor.state_machine.log import Log, result

FIRST = "0123456789abcdef" * 2


def moved(snapshot: bytes, before: str, after: str, generation: int) -> StateMachine:
    old, new = StateMachine(before), StateMachine(after)
    old.restore(snapshot, load=False)
    new.restore(old.moved_to(after, generation))
    return new


@pytest.fixture
def log() -> Log:
    log = Log()
    log.machines = [StateMachine(FIRST), StateMachine(FIRST)]
    log.open().create(Counter)
    return log


@pytest.mark.parametrize("generation", [5, 6])
def test_two_recoveries_of_one_state_have_no_new_id_in_common(log: Log, generation: int) -> None:
    snapshot = bytes(log.machines[0].snapshot())
    one, other = (
        moved(snapshot, FIRST, FIRST[:16] + "a" * 16, 5),
        moved(snapshot, FIRST, FIRST[:16] + "b" * 16, generation),
    )
    first, second, third = sorted(each.objects.next_id for each in (log.machines[0], one, other))
    assert min(second - first, third - second) > 10_000


def test_a_recovered_state_skips_the_tokens_of_lost_calls_even_if_its_generation_is_too_low(log: Log) -> None:
    log.machines[0].state.tokens.last_token = last = 1_800_000_000_000_000
    recovered = moved(bytes(log.machines[0].snapshot()), FIRST, recovered_id(FIRST, "2" * 32), last - 5)
    assert recovered.state.tokens.last_token >= last + 10**6
    assert last - 5 <= recovered.objects.next_id < min(last - 5 + LOST_TOKENS // 2, 2**53)


def test_a_hand_over_skips_no_ids_and_is_no_recovery(log: Log) -> None:
    same = moved(bytes(log.machines[0].snapshot()), FIRST, FIRST, 5)
    assert (same.objects.next_id, same.state.kept_until_ns) == (2, {})


def test_a_process_that_has_missed_several_losses_learns_of_the_first(log: Log) -> None:
    second_id, third_id, first_end_ns = recovered_id(FIRST, "2" * 32), recovered_id(FIRST, "3" * 32), log.time_ns
    log.machines = [moved(bytes(each.snapshot()), FIRST, second_id, 5) for each in log.machines]
    log.pass_time(60)
    third = moved(bytes(log.machines[0].snapshot()), second_id, third_id, 6)
    for ensemble, kept_until_ns in ((FIRST, first_end_ns), (second_id, log.time_ns), ("a sibling", log.time_ns)):
        reply = third.read(Entry(1, -1, (), encode_message(RecoveredUntil(ensemble))))
        assert reply is not None
        assert result(reply) == kept_until_ns


def test_a_process_can_ask_whether_its_earlier_session_held_anything(log: Log) -> None:
    holder, idle = log.open(), log.open()
    holder.call(holder.create(Lock), "acquire")
    for _ in ("while the sessions last", "after they have expired"):
        for client in (holder, idle):
            assert result(log.look(HasGrants(client.session))) is (client is holder)
            log.decide(Entry(0, 0, (), encode_message(ExpireSession(client.session, NO_SLOT_AFTER))))


def test_a_restart_rewrites_a_snapshot_as_if_it_had_opened_it(log: Log) -> None:
    holder = log.open()
    holder.call(lock := holder.create(Lock), "acquire")
    log.open().park(lock, "acquire")
    state = log.machines[0].state
    state.resize(Size(5, 5))
    state.stop_sign = b"the last view"
    state.dispatchers.former_sites = ["this site", "another"]
    snapshot = bytes(log.machines[0].snapshot(state.stop_sign))
    opened, unopened = StateMachine(FIRST), StateMachine(FIRST)
    opened.restore(snapshot, load=False)
    seed = for_next_run(snapshot, "this site")
    unopened.restore(seed, load=False)
    assert bytes(unopened.snapshot(header(seed).extra)) == opened.moved_to(FIRST, 7, "this site")
    assert read_stored(seed).size is None
