"""Acknowledgements of replies: none is lost when the entry that carries it is given up."""

from __future__ import annotations

from typing import Any

import pytest

from concoord_ray.client.session import ACKNOWLEDGE_INTERVAL_S, ClientSession
from concoord_ray.protocol.client_messages import Busy, KeepAlive, Leading, NotLeader, Request
from concoord_ray.protocol.commands import Acknowledge, Cancel
from concoord_ray.protocol.decoding import decode_command
from concoord_ray.protocol.intervals import Intervals
from tests.client.test_session import CONFIG, commands, reply, sent, session


def test_the_next_command_carries_the_acknowledgements() -> None:
    one, _ = session()
    for seq in (1, 2, 3, 7):
        one.acknowledge(seq, 0.0)
    assert one.entry(Cancel(0)).acks == ((1, 3), (7, 7))
    assert one.entry(Cancel(0)).acks == ()


def test_an_interrupt_that_splits_an_acknowledgement_loses_none(monkeypatch: pytest.MonkeyPatch) -> None:
    """A signal handler can raise between any two steps of Python."""

    class Interrupting(list[int]):
        def __setitem__(self, *_: Any) -> None:
            raise KeyboardInterrupt

    one, _ = session()
    make = Intervals.__init__

    def interrupted(intervals: Intervals) -> None:
        make(intervals)
        intervals._lasts = Interrupting()

    for seq in (1, 7):
        one.acknowledge(seq, 0.0)
    with monkeypatch.context() as patched:
        patched.setattr(Intervals, "__init__", interrupted)
        with pytest.raises(KeyboardInterrupt):
            one.entry(Cancel(0))
    assert one.entry(Cancel(0)).acks == ((1, 1), (7, 7))


@pytest.mark.parametrize("given_up", ["taken back", "forgotten", "without a leader", "by a busy leader"])
def test_acknowledgements_of_an_abandoned_entry_move_to_the_next(given_up: str) -> None:
    is_leader_known = given_up != "taken back"
    one, sender = session(0 if is_leader_known else None)
    for seq in (1, 2, 3, 7):
        one.acknowledge(seq, 0.0)
    entry = one.entry(Cancel(0))
    sender.submit(Request(entry), 0.0)
    late_s = 2 * CONFIG.quorum_timeout_s
    if given_up in ("taken back", "forgotten"):
        sender.forget(5, entry.seq)
    elif given_up == "without a leader":
        sender.receive(0, NotLeader(None, True), 0.0)
        sender.tick(late_s)
    else:
        sender.receive(0, Busy(5, entry.seq), 0.0)
        sender.tick(late_s)
    sender.receive(0, Leading(), late_s)
    assert not sender.may_have_run(5, entry.seq)
    one.tick(late_s)
    assert one.entry(Cancel(0)).acks == ((1, 3), (7, 7))


def test_acknowledgements_of_a_lost_acknowledge_command_are_sent_again() -> None:
    one, sender = session()
    sender.receive(0, reply(77, session=0), 0.0)
    one.acknowledge(1, 0.0)
    now_s = ACKNOWLEDGE_INTERVAL_S
    one.tick(now_s)
    sender.receive(0, NotLeader(None, True), now_s)
    now_s += 2 * CONFIG.quorum_timeout_s
    sender.tick(now_s)
    sender.receive(0, Leading(), now_s)
    sent(sender)
    one.tick(now_s)
    one.tick(now_s + ACKNOWLEDGE_INTERVAL_S)
    (acks,) = [each.entry.acks for _, each in sent(sender) if isinstance(each, Request)]
    assert acks == ((1, 1),)


def test_a_new_session_drops_acknowledgements_of_the_old_one() -> None:
    one, sender = session()
    one.acknowledge(1, 0.0)
    entry = one.entry(Cancel(0))
    sender.submit(Request(entry), 0.0)
    sender.forget(5, entry.seq)
    other = ClientSession(sender, CONFIG, nonce=78, description="me", now_s=0.0)
    other.opened(6)
    other.tick(0.0)
    assert other.entry(Cancel(0)).acks == ()


def test_an_idle_session_sends_its_acknowledgements_after_an_interval() -> None:
    one, sender = session()
    one.tick(0.0)
    sent(sender)
    one.acknowledge(1, 0.0)
    one.tick(ACKNOWLEDGE_INTERVAL_S / 2)
    assert commands(sender) == []
    one.tick(ACKNOWLEDGE_INTERVAL_S)
    ((_, message),) = sent(sender)
    assert isinstance(message, Request)
    assert message.entry.acks == ((1, 1),)
    assert decode_command(message.entry.command) == Acknowledge()
    one.tick(ACKNOWLEDGE_INTERVAL_S * 3)
    assert all(isinstance(each, KeepAlive) for each in commands(sender))
